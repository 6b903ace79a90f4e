//! Identifies the arguments of a command that are pub/sub channels.

/// How a command uses channels. Unsubscribing needs no permission, so it has no variant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Channels {
    /// The command publishes to its first argument.
    Published,
    /// Every argument is a channel to subscribe to.
    Subscribed,
    /// Every argument is a pattern, which must equal an allowed pattern literally.
    Patterns,
}

impl Channels {
    /// Returns the channel usage for a lowercase command name, if any.
    pub fn of(name: &str) -> Option<Channels> {
        match name {
            "publish" | "spublish" => Some(Channels::Published),
            "subscribe" | "ssubscribe" => Some(Channels::Subscribed),
            "psubscribe" => Some(Channels::Patterns),
            _ => None,
        }
    }

    /// The indices of the channel arguments in a command with `args` arguments.
    pub fn places(self, args: usize) -> std::ops::Range<usize> {
        match self {
            Channels::Published => 1..args.min(2),
            Channels::Subscribed | Channels::Patterns => 1..args,
        }
    }
}
