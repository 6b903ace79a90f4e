//! Compares what the cases have sent with the command reference.

use std::collections::BTreeSet;

use lockgate_testkit::tools::source_dir;

use crate::exclusions::is_excluded;
use crate::upstream::UpstreamKind;

/// Commands, and commands with one option each: `LOCK.ACQUIRE`, `LOCK.ACQUIRE TTL` and so on.
pub type Usages = BTreeSet<String>;

/// The usages in a command line, or in the syntax of a command. Options and subcommands are the words in upper case.
pub fn usages(line: &str) -> Usages {
    let mut words = line.split_whitespace().map(|word| word.trim_matches(['[', ']']));
    let Some(command) = words.next() else { return Usages::new() };
    let options = words.filter(|word| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_uppercase()));
    options.map(|option| format!("{command} {option}")).chain([command.to_owned()]).collect()
}

/// The usages in the headings and code spans of the reference.
pub fn documented() -> Usages {
    let text = std::fs::read_to_string(source_dir().join("docs/reference/commands.md")).unwrap();
    let headings = text.lines().filter_map(|line| line.strip_prefix("### "));
    let spans = text.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
    let is_command = |text: &&str| (text.starts_with("LOCK.") && *text != "LOCK.*") || text.starts_with("SET ");
    headings.chain(spans).filter(is_command).flat_map(usages).collect()
}

fn missing(kind: UpstreamKind, accepted: &Usages) -> Vec<String> {
    let is_supported = |usage: &String| !usage.split(' ').any(|word| is_excluded(kind, word));
    documented().into_iter().filter(|usage| is_supported(usage) && !accepted.contains(usage)).collect()
}

pub fn assert_covered(kind: UpstreamKind, accepted: &Usages) {
    let missing = missing(kind, accepted);
    assert!(
        missing.is_empty(),
        "the command reference has {missing:?}, which no case has run without an error on {kind:?}"
    );
}

#[test]
fn a_command_or_option_that_no_case_sends_is_noticed() {
    for usage in [
        "LOCK.ACQUIRE ASYNC",
        "LOCK.ACQUIRE EPHEMERAL",
        "LOCK.ACQUIRE FENCE",
        "LOCK.ACQUIRE PERMITS",
        "LOCK.CONFIG SETALL",
        "LOCK.QUEUE COUNT",
        "LOCK.REFRESH",
        "LOCK.STATS",
        "SET NX",
    ] {
        let mut accepted = documented();
        accepted.remove(usage);
        assert_eq!(missing(UpstreamKind::OneServer, &accepted), [usage]);
        assert_eq!(missing(UpstreamKind::Quorum, &accepted).is_empty(), usage.ends_with("PERMITS"), "{usage}");
    }
}
