//! `--fair`, the default rules, and rules that hide others.

use super::{SourcesBuilder, file, repository};
use lockgate_config::{LiveConfig, LoadedConfig, dump_config, dump_defaults};

const DEFAULT_PATTERNS: [&str; 4] = ["lock:*", "locks:*", "redlock:*", "*:lock"];

fn with_fair(sources: SourcesBuilder, patterns: &[&str]) -> LoadedConfig {
    sources.with_flags(|flags| flags.fair = patterns.iter().map(ToString::to_string).collect()).load()
}

fn fair_rules(patterns: &[&str]) -> String {
    patterns.iter().map(|pattern| format!("\n[[lock_keys]]\nmatch = '{pattern}'\nfair = true\n")).collect()
}

fn patterns(loaded: &LoadedConfig) -> Vec<&str> {
    loaded.config.lock_keys.iter().map(|rule| rule.pattern.as_str()).collect()
}

fn warns_of_rules(loaded: &LoadedConfig) -> bool {
    loaded.warnings.iter().any(|warning| warning.contains("lock_keys"))
}

fn installed_file() -> String {
    std::fs::read_to_string(repository().join("configs/lockgate.toml")).unwrap()
}

#[test]
fn the_flag_and_the_same_rule_in_a_file_mean_the_same() {
    for patterns in [&["*"][..], &["job:*"], &["*", "job:*"], &["lock*"], &["lock:*"]] {
        let expected = with_fair(SourcesBuilder::new(), patterns).config.lock_keys;
        for start in [String::new(), installed_file(), dump_defaults()] {
            for split in 0..=patterns.len() {
                let (in_file, in_flags) = patterns.split_at(split);
                let loaded = with_fair(file(&(start.clone() + &fair_rules(in_file))), in_flags);
                assert_eq!(loaded.config.lock_keys, expected, "{in_file:?} and --fair {in_flags:?}");
                assert!(loaded.warnings.iter().all(|warning| !warning.contains("lock_keys")), "{:?}", loaded.warnings);
                assert_eq!(file(&dump_config(&loaded)).load().config.lock_keys, expected);
            }
        }
    }
    let live = LiveConfig::new(SourcesBuilder::new().load().config);
    live.set(&[("lock_keys", "[{ match = '*', fair = true }]")]).unwrap();
    assert_eq!(live.read(|config| config.lock_keys.clone()), with_fair(SourcesBuilder::new(), &["*"]).config.lock_keys);
}

#[test]
fn the_default_rules_apply_after_any_others() {
    for start in [String::new(), dump_defaults()] {
        for setting in
            ["", "fair = true", "wait = '1s'", "users = ['ann']", "percent = 10", "mode = 'off'", "data = true"]
        {
            let loaded = file(&format!("{start}\n[[lock_keys]]\nmatch = 'job:*'\n{setting}")).load();
            assert_eq!(patterns(&loaded), [&["job:*"][..], &DEFAULT_PATTERNS].concat(), "{setting}");
            assert!(!warns_of_rules(&loaded), "{setting}: {:?}", loaded.warnings);
            assert_eq!(file(&dump_config(&loaded)).load().config.lock_keys, loaded.config.lock_keys, "{setting}");
        }
    }
}

#[test]
fn an_empty_list_and_a_quorum_have_no_default_rules() {
    assert_eq!(patterns(&file("lock_keys = []").load()), [""; 0]);
    let on_quorum = file(&fair_rules(&["job:*"])).with_env("LOCKGATE_UPSTREAM", "redis-quorum://a,b,c");
    assert_eq!(patterns(&on_quorum.load()), ["job:*"]);
    for flag in ["*", "job:*"] {
        let emptied = with_fair(file("lock_keys = []"), &[flag]);
        let dumped = file(&dump_config(&emptied)).load();
        assert!(emptied.config.lock_keys[1..].iter().all(|rule| rule.data) && !warns_of_rules(&dumped));
        assert_eq!(dumped.config.lock_keys, emptied.config.lock_keys);
    }
}

#[test]
fn a_rule_for_data_has_no_other_setting() {
    for setting in ["fair = true", "max_ttl = '1s'", "users = ['ann']"] {
        file(&format!("[[lock_keys]]\nmatch = 'x'\ndata = true\n{setting}")).assert_refused("keep only match and data");
    }
}

#[test]
fn a_rule_that_an_earlier_one_hides_gets_a_warning() {
    for (rules, flags, warning) in [
        ("{ match = 'lock:*' }", &["*"][..], Some("'lock:*' is not served in order, because it hides its keys from")),
        ("{ match = 'a*' }", &["ab*"], Some("--fair: lock_keys.match: 'ab*' is unreachable: the rule in line 1")),
        ("", &["a*", "ab*"], Some("'ab*' is unreachable: the rule of --fair ('a*')")),
        ("{ match = '*', users = ['a', 'b'] }, { match = 'x', users = ['b'] }", &[], Some("'x' is unreachable")),
        ("{ match = '*', users = ['a'] }, { match = 'x', users = ['a', 'b'] }", &[], None),
        ("{ match = '*', fair = true }, { match = 'x', wait = '1s' }", &[], Some("'x' is unreachable")),
        ("{ match = '*', fair = true }, { match = 'x', fair = true, reclaim = 'all' }", &[], None),
        ("{ match = 'lock:*', wait = '1s' }", &["*"], None),
    ] {
        let warnings = with_fair(file(&format!("lock_keys = [{rules}]")), flags).warnings;
        assert_eq!(warnings.len(), usize::from(warning.is_some()), "{rules}: {warnings:?}");
        assert!(warning.is_none_or(|warning| warnings[0].contains(warning)), "{rules}: {warnings:?}");
    }
}

/// Comparing each pair of rules, or counting lines for each value, would take minutes.
#[test]
fn the_one_hidden_rule_among_twenty_thousand_is_found() {
    let rule = |number: usize| match number % 4 {
        0 => format!("{{ match = 'é:{number}:*' }},"),
        1 => format!("{{ match = '*:{number}' }},"),
        2 => format!("{{ match = '*-{number}-*' }},"),
        _ => format!("{{ match = '*', users = ['{number}'] }},"),
    };
    let start = format!("lock_keys = [{}", (0..20_000).map(rule).collect::<String>());
    let warnings = file(&format!("\n{start}{{ match = 'x-6-y' }}]")).load().warnings;
    let expected = format!(":2:{}: lock_keys.match: 'x-6-y' is unreachable", start.chars().count() + 1);
    assert!(warnings.len() == 1 && warnings[0].contains(&expected), "{warnings:?}");
}

#[test]
fn the_installed_file_is_short_and_each_of_its_settings_has_an_effect() {
    let installed = installed_file();
    let defaults = SourcesBuilder::new().load().config;
    let loaded = file(&installed).load();
    assert!(installed.lines().count() < 30 && loaded.warnings.is_empty() && loaded.config == defaults);
    let enabled: Vec<&str> =
        installed.lines().filter(|line| !line.starts_with("# ")).map(|line| line.trim_start_matches('#')).collect();
    let loaded = file(&enabled.join("\n")).with_env("REDIS_PASSWORD", "a").with_env("ADMIN_TOKEN", "b").load();
    assert!(loaded.warnings.iter().all(|warning| !warning.contains("no effect")), "{:?}", loaded.warnings);
    assert_eq!(loaded.config.lock_keys, with_fair(SourcesBuilder::new(), &["*"]).config.lock_keys);
}
