//! The `[failover]` section.

use super::{SourcesBuilder, file};
use lockgate_config::LiveConfig;
use lockgate_engine::FailoverSettings;

fn settings(sources: &SourcesBuilder) -> FailoverSettings {
    lockgate_proxy::lock_settings(&sources.load().config, "here:7379").failover
}

#[test]
fn the_file_and_the_environment_reach_the_engine() {
    let expected = |recovers, grace_ms, memory_bytes| FailoverSettings {
        recovers,
        is_strict: false,
        grace_ms,
        cold_start_wait_ms: grace_ms,
        memory_bytes,
    };
    assert_eq!(settings(&SourcesBuilder::new()), FailoverSettings::default());
    let sources = file("[failover]\nreclaim = false\ngrace = '1.5s'\nmemory = '64Mi'\n");
    assert_eq!(settings(&sources), expected(false, 1500, 64 << 20));
    let sources = sources
        .with_env("LOCKGATE_FAILOVER__RECLAIM", "true")
        .with_env("LOCKGATE_FAILOVER__GRACE", "10s")
        .with_env("LOCKGATE_FAILOVER__MEMORY", "2gb");
    assert_eq!(settings(&sources), expected(true, 10_000, 2 << 30));
}

#[test]
fn a_bad_value_is_refused_with_its_key_and_the_fix() {
    for (line, message) in [
        ("reclaim = 'maybe'", "failover.reclaim: invalid value 'maybe'"),
        ("grace = 3", "failover.grace: "),
        ("grace = '0s'", "failover.grace: \"0s\" is out of range; use \"100ms\" to"),
        ("memory = 512", "failover.memory: \"512b\" is out of range; use \"1kb\" to"),
        ("strict = true\nreclaim = false", "failover.strict: needs failover.reclaim"),
        ("memroy = '1gb'", "memory?"),
    ] {
        file(&format!("[failover]\n{line}\n")).assert_refused(message);
    }
}

#[test]
fn a_key_without_effect_gets_a_warning() {
    for (text, warning) in [
        ("failover = { reclaim = false, grace = '5s' }", "failover.grace: has no effect because failover.reclaim"),
        (
            "upstream = 'redis-quorum://a,b,c'\nfailover.memory = '1gb'",
            "failover.memory: has no effect because a quorum",
        ),
        (
            "upstream = 'redis-quorum://a,b,c'\nfailover.strict = true",
            "failover.strict: has no effect because a quorum",
        ),
    ] {
        let warnings = file(text).load().warnings;
        assert!(matches!(&warnings[..], [only] if only.contains(warning)), "{warnings:?}");
    }
}

#[test]
fn the_keys_are_reported_and_change_only_with_a_restart() {
    let live = LiveConfig::default();
    for (key, value) in [("failover.reclaim", "true"), ("failover.grace", "3s"), ("failover.memory", "512mb")] {
        assert!(live.formatted_settings().contains(&(key, value.to_owned())), "{key}");
        assert!(
            live.set(&[(key, value)]).unwrap_err().to_string().ends_with("change the configuration file and restart")
        );
    }
}
