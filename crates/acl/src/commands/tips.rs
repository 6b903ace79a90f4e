//! The tips with which `COMMAND` says where a command runs in a cluster, and how the replies are combined.

/// Which masters get a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestPolicy {
    /// `all_shards` or `all_nodes`. Lockgate sends no command to a replica.
    AllMasters,
    /// `multi_shard`: the command can be split by the slots of its keys.
    MultiShard,
}

/// How the replies of several masters become one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResponsePolicy {
    OneSucceeded,
    AllSucceeded,
    LogicalAnd,
    LogicalOr,
    Min,
    Max,
    Sum,
    /// `special`, or a policy that is newer than Lockgate.
    Special,
}

/// Servers before Redis 7.0 give no tips.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Tips {
    pub request: Option<RequestPolicy>,
    pub response: Option<ResponsePolicy>,
}

impl Tips {
    pub(crate) fn add(&mut self, tip: &[u8]) {
        let tip = tip.to_ascii_lowercase();
        if let Some(policy) = tip.strip_prefix(b"request_policy:") {
            self.request = match policy {
                b"all_shards" | b"all_nodes" => Some(RequestPolicy::AllMasters),
                b"multi_shard" => Some(RequestPolicy::MultiShard),
                _ => None,
            };
        } else if let Some(policy) = tip.strip_prefix(b"response_policy:") {
            self.response = Some(match policy {
                b"one_succeeded" => ResponsePolicy::OneSucceeded,
                b"all_succeeded" => ResponsePolicy::AllSucceeded,
                b"agg_logical_and" => ResponsePolicy::LogicalAnd,
                b"agg_logical_or" => ResponsePolicy::LogicalOr,
                b"agg_min" => ResponsePolicy::Min,
                b"agg_max" => ResponsePolicy::Max,
                b"agg_sum" => ResponsePolicy::Sum,
                _ => ResponsePolicy::Special,
            });
        }
    }
}
