//! The commands that Lockgate implements.

/// Lockgate answers `SENTINEL` itself, but only the discovery subcommands, which reveal nothing except addresses.
pub(super) const SENTINEL_COMMAND: &str = "sentinel";

/// Whether Lockgate implements this command itself, rather than the upstream server.
pub(crate) fn is_lockgate_command(name: &str) -> bool {
    name.starts_with("lock.") || name == SENTINEL_COMMAND
}
