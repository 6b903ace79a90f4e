//! `LOCK.HELP`, generated from the same command specifications as `COMMAND DOCS`.

use lockgate_engine::LockReply;
use lockgate_resp::commands::LOCK_COMMANDS;
use lockgate_resp::commands::lock_spec::{ArgumentDoc, ArgumentKind, LockSpec};

/// An array with a usage line and a summary line per command, like the `HELP` subcommands of Redis.
pub fn lock_help_reply() -> LockReply {
    let mut lines = vec!["LOCK.<command> [<arg> [value] [opt] ...]. Commands are:".to_owned()];
    for spec in LOCK_COMMANDS {
        lines.push(usage_line(spec));
        lines.push(format!("    {}", spec.summary));
    }
    LockReply::Array(lines.into_iter().map(LockReply::Simple).collect())
}

fn usage_line(spec: &LockSpec) -> String {
    let argv = std::iter::once(spec.name.to_ascii_uppercase()).chain(spec.arguments.iter().map(format_argument));
    argv.collect::<Vec<_>>().join(" ")
}

fn format_argument(argument: &ArgumentDoc) -> String {
    let join_arguments = |all: &[ArgumentDoc], by: &str| all.iter().map(format_argument).collect::<Vec<_>>().join(by);
    let value = match argument.kind {
        ArgumentKind::Token => None,
        ArgumentKind::OneOf(choices) => Some(join_arguments(choices, "|")),
        ArgumentKind::Block(arguments) => Some(join_arguments(arguments, " ")),
        _ => Some(format!("<{}>", argument.display_text)),
    };
    let mut text = match (argument.keyword, value) {
        (Some(token), Some(value)) => format!("{token} {value}"),
        (Some(token), None) => token.to_owned(),
        (None, value) => value.unwrap_or_default(),
    };
    if argument.is_repeatable {
        text = format!("{text} [{text} ...]");
    }
    if argument.is_optional { format!("[{text}]") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_matches_the_command_syntax() {
        for (name, line) in [
            ("lock.release", "LOCK.RELEASE <key> <owner> [FENCE <fence>]"),
            ("lock.promote", "LOCK.PROMOTE <key> <owner> LOW|NORMAL|HIGH|CRITICAL"),
            ("lock.releaseall", "LOCK.RELEASEALL <numkeys> <key> [<key> ...] <owner>"),
            ("lock.guard", "LOCK.GUARD <key> <fence> <command> [<arg> [<arg> ...]]"),
            ("lock.slowlog", "LOCK.SLOWLOG GET [<count>]|RESET|LEN"),
            (
                "lock.config",
                "LOCK.CONFIG GET <pattern> [<pattern> ...]|SET <name> <value> [<name> <value> ...]|SETALL <name> <value> [<name> <value> ...]",
            ),
            ("lock.stats", "LOCK.STATS"),
        ] {
            let spec = LOCK_COMMANDS.iter().find(|spec| spec.name == name).expect("a lock command");
            assert_eq!(usage_line(spec), line);
        }
    }
}
