//! Identifies the arguments of a command that are pub/sub channels.

/// How a command uses channels. Unsubscribing needs no permission, so it has no variant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChannelUsage {
    /// The command publishes to its first argument.
    Published,
    /// Every argument is a channel to subscribe to.
    Subscribed,
    /// Every argument is a pattern, which must equal an allowed pattern literally.
    Patterns,
}

impl ChannelUsage {
    pub fn for_command(name: &str) -> Option<ChannelUsage> {
        match name {
            "publish" | "spublish" => Some(ChannelUsage::Published),
            "subscribe" | "ssubscribe" => Some(ChannelUsage::Subscribed),
            "psubscribe" => Some(ChannelUsage::Patterns),
            _ => None,
        }
    }

    /// The indices of the channel arguments in a command with `args` arguments.
    pub fn arg_indices(self, args: usize) -> std::ops::Range<usize> {
        match self {
            ChannelUsage::Published => 1..args.min(2),
            ChannelUsage::Subscribed | ChannelUsage::Patterns => 1..args,
        }
    }
}
