//! The flags that `COMMAND` reports for a command.

/// The subset of `COMMAND` flags that Lockgate uses.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct CommandFlags(u16);

impl CommandFlags {
    pub(crate) const NONE: CommandFlags = CommandFlags(0);
    pub(crate) const WRITE: CommandFlags = CommandFlags(1);
    pub const READONLY: CommandFlags = CommandFlags(1 << 1);
    /// The key positions depend on other arguments; `COMMAND GETKEYS` finds them.
    pub const MOVABLE_KEYS: CommandFlags = CommandFlags(1 << 2);
    pub(crate) const BLOCKING: CommandFlags = CommandFlags(1 << 3);
    pub(crate) const PUBSUB: CommandFlags = CommandFlags(1 << 4);
    /// Not allowed in scripts.
    pub(crate) const NO_SCRIPT: CommandFlags = CommandFlags(1 << 5);
    pub(crate) const ADMIN: CommandFlags = CommandFlags(1 << 6);
    /// Not allowed in transactions.
    pub(crate) const NO_MULTI: CommandFlags = CommandFlags(1 << 7);
    /// Allowed before `AUTH`.
    pub const NO_AUTH: CommandFlags = CommandFlags(1 << 8);
    /// The command is provided by a module.
    pub const MODULE: CommandFlags = CommandFlags(1 << 9);
    /// The command runs in constant or logarithmic time.
    pub(crate) const FAST: CommandFlags = CommandFlags(1 << 10);
    /// A read that may be propagated to replicas, so `CLIENT PAUSE … WRITE` blocks it. `COMMAND` does not report this flag.
    pub(crate) const MAY_REPLICATE: CommandFlags = CommandFlags(1 << 11);

    /// Whether all flags in `other` are set.
    pub const fn contains(self, other: CommandFlags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether a command with these flags neither uses data nor administers the server. A module's flags are too sparse to tell.
    pub const fn affect_only_connection(self) -> bool {
        !self.intersects(Self::WRITE.union(Self::READONLY).union(Self::ADMIN).union(Self::PUBSUB).union(Self::MODULE))
    }

    /// Whether any flag in `other` is set.
    pub(crate) const fn intersects(self, other: CommandFlags) -> bool {
        self.0 & other.0 != 0
    }

    #[must_use]
    pub(crate) const fn intersection(self, others: CommandFlags) -> CommandFlags {
        CommandFlags(self.0 & others.0)
    }

    #[must_use]
    pub const fn union(self, other: CommandFlags) -> CommandFlags {
        CommandFlags(self.0 | other.0)
    }

    /// Adds the flag that `COMMAND` reports as `name`, if Lockgate uses it.
    pub(super) fn with_named_flag(self, name: &[u8]) -> CommandFlags {
        self.union(match name {
            b"write" => CommandFlags::WRITE,
            b"readonly" => CommandFlags::READONLY,
            b"movablekeys" => CommandFlags::MOVABLE_KEYS,
            b"blocking" => CommandFlags::BLOCKING,
            b"pubsub" => CommandFlags::PUBSUB,
            b"noscript" => CommandFlags::NO_SCRIPT,
            b"admin" => CommandFlags::ADMIN,
            b"no_multi" => CommandFlags::NO_MULTI,
            b"no_auth" => CommandFlags::NO_AUTH,
            b"module" => CommandFlags::MODULE,
            b"fast" => CommandFlags::FAST,
            _ => CommandFlags::NONE,
        })
    }
}
