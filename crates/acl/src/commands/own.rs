//! The commands that Lockgate implements.

/// Lockgate answers `SENTINEL` itself, but only the discovery subcommands, which reveal nothing except addresses.
pub(super) const SENTINEL_COMMAND: &str = "sentinel";

/// Whether Lockgate implements this command itself, rather than the upstream server.
pub(crate) fn is_lockgate_command(name: &str) -> bool {
    name.starts_with("lock.") || name == SENTINEL_COMMAND
}

/// What a command does with the keys of a pattern in its first argument.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PatternUse {
    /// The user must be allowed to write every key that matches.
    Changes,
    /// With the option `GLOB`, it searches those that the user may read.
    MaySearch,
}

impl PatternUse {
    pub fn for_command(name: &str) -> Option<PatternUse> {
        match name {
            "lock.freeze" | "lock.thaw" | "lock.forget" => Some(PatternUse::Changes),
            "lock.history" => Some(PatternUse::MaySearch),
            _ => None,
        }
    }
}
