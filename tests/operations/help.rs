//! What the help and the man pages list.

use lockgate_testkit::tools;
use std::process::{Command, Output};

fn lockgate(line: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_lockgate")).args(line.split_whitespace()).output().unwrap()
}

#[test]
fn help_lists_only_the_flags_with_an_effect() {
    let all = ["--config", "--listen", "--admin", "--upstream", "--default-db", "--fair"];
    for (subcommand, expected) in [
        ("", &all[..]),
        ("serve", &all),
        ("config check", &all),
        ("exec", &["--config", "--listen"]),
        ("status", &["--config", "--listen"]),
        ("check", &["--config", "--listen", "--upstream", "--default-db", "--fair"]),
        ("locks list", &["--config", "--listen", "--upstream", "--default-db", "--fair"]),
        ("locks history", &["--config", "--listen"]),
        ("audit verify", &[]),
        ("completions", &[]),
    ] {
        let output = lockgate(&format!("{subcommand} {} x --help", all.join(" x ")));
        assert!(output.status.success(), "{subcommand}: {output:?}");
        let help = String::from_utf8(output.stdout).unwrap();
        let listed: Vec<&str> = all.into_iter().filter(|flag| help.contains(&format!("  {flag} <"))).collect();
        assert_eq!(listed, expected, "{help}");
    }
}

#[test]
fn a_flag_that_would_be_ignored_is_refused() {
    let node = format!("127.0.0.1:{}", lockgate_testkit::server::free_port());
    for (line, flag) in [
        ("exec k --listen NODE --upstream redis://NODE -- true", "--upstream"),
        ("--fair * status --listen NODE", "--fair"),
        ("locks --upstream redis://NODE freeze k why --listen NODE", "--upstream"),
        ("locks acquire k --owner ann --default-db 1 --listen NODE", "--default-db"),
        ("locks list --connect NODE --upstream redis://NODE", "--upstream"),
        ("locks export --connect NODE --fair *", "--fair"),
        ("locks list --upstream redis://NODE --connect-ca ca.pem", "--connect-ca"),
        ("status --connect NODE --connect-ca ca.pem", "--connect-ca"),
        ("status --connect NODE --listen NODE", "--listen"),
        ("check --connect NODE --upstream redis://NODE", "--upstream"),
        ("check --upstream redis://NODE --admin off", "--admin"),
        ("ping --strict --listen NODE --upstream redis://NODE", "--upstream"),
        ("learn --connect NODE --upstream redis://NODE", "--upstream"),
        ("top --connect NODE --every 2s", "--every"),
        ("bench --connect NODE --rate 0", "--rate"),
        ("locks list --connect NODE --owner=", "--owner"),
        ("config dump --defaults --listen NODE", "--listen"),
        ("--listen NODE config dump --listen NODE", "--listen"),
        ("completions bash --config x", "--config"),
    ] {
        let output = lockgate(&line.replace("NODE", &node));
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && said.contains(flag), "{line}: {output:?}");
    }
}

#[test]
fn a_flag_wins_over_the_environment_and_rules_add_up() {
    let fixture = lockgate_testkit::Fixture::new();
    let mut ping = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    ping.env("LOCKGATE_CONNECT", format!("127.0.0.1:{}", lockgate_testkit::server::free_port()));
    assert!(
        ping.args(["ping", "--live", "--listen", &fixture.lockgate.addr().to_string()])
            .output()
            .unwrap()
            .status
            .success()
    );
    let dump = String::from_utf8(lockgate("--fair one:* config dump --fair two:*").stdout).unwrap();
    assert!(dump.contains("one:*") && dump.contains("two:*"), "{dump}");
}

fn help(subcommand: &str) -> String {
    String::from_utf8(lockgate(&format!("{subcommand} --help")).stdout).unwrap()
}

/// The arguments of each example in a help text.
fn examples(help: &str) -> Vec<&str> {
    help.lines().filter_map(|line| line.strip_prefix("  lockgate ")).collect()
}

fn first_words<'a>(lines: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
    lines.into_iter().filter_map(|line| line.split_whitespace().next()).collect()
}

#[test]
fn the_common_subcommands_come_first_and_their_examples_use_existing_flags() {
    let overview = help("");
    let common = first_words(examples(&overview));
    assert_eq!(common, ["serve", "check", "status", "top", "locks", "exec", "learn", "config"]);
    let listed = first_words(overview.split_once("Commands:").unwrap().1.lines());
    assert!(listed.starts_with(&common), "{overview}");

    for subcommand in common {
        for example in examples(&help(subcommand)) {
            // The arguments before `--help` are parsed, and nothing runs.
            let flags = example.split(" -- ").next().unwrap();
            let output = lockgate(&format!("{flags} --help"));
            assert!(output.status.success(), "{example}: {output:?}");
        }
    }
}

#[test]
fn the_common_settings_are_valid_and_the_same_in_the_help_and_the_reference() {
    let text = help("config");
    let lines = text.split_once("Common settings:\n").unwrap().1.trim_end().lines();
    let settings: String = lines.map(|line| format!("{}\n", line.trim_start())).collect();
    let reference = std::fs::read_to_string(tools::source_dir().join("docs/reference/configuration.md")).unwrap();
    assert!(reference.contains(&format!("```toml\n{settings}```")), "the reference should start with:\n{settings}");

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("lockgate.toml");
    std::fs::write(&file, settings).unwrap();
    let mut check = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    check.args(["config", "check", "--config"]).arg(file);
    check.envs(["REDIS_PASSWORD", "ADMIN_TOKEN", "NODES_SECRET"].map(|name| (name, format!("a-long-value-of-{name}"))));
    let output = check.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn man_pages_show_examples_and_common_settings_before_the_options() {
    let folder = tempfile::tempdir().unwrap();
    assert!(lockgate(&format!("man {}", folder.path().display())).status.success());
    for (page, section) in [
        ("lockgate.1", "EXAMPLES"),
        ("lockgate-locks-force.1", "EXAMPLES"),
        ("lockgate-config.1", "\"COMMON SETTINGS\""),
    ] {
        let text = std::fs::read_to_string(folder.path().join(page)).unwrap();
        let before_options = text.split_once(".SH OPTIONS").unwrap().0;
        assert!(before_options.contains(&format!(".SH {section}")) && !text.contains(".SH EXTRA"), "{text}");
    }
}

#[test]
fn a_configuration_flag_counts_before_between_and_after_subcommands() {
    let flag = "--listen 127.0.0.1:1234";
    for line in [format!("{flag} config dump"), format!("config {flag} dump"), format!("config dump {flag}")] {
        assert!(String::from_utf8_lossy(&lockgate(&line).stdout).contains("127.0.0.1:1234"), "{line}");
    }
}
