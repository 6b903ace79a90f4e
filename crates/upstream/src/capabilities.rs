//! What the upstream offers. Managed services lack some of what a stock server has, and every part of Lockgate asks here which way is left.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use lockgate_core::text::escape;

/// How long a lock call waits for probes that are under way.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capability {
    /// A script may name keys of different slots. A cluster is never asked.
    CrossSlotScripts,
    /// Scripts may call `TIME`.
    ScriptTime,
    /// One connection can both run commands and receive messages.
    Resp3,
    Tracking,
    PubSub,
    Reset,
    /// Lockgate may create upstream users.
    UserCreation,
    /// `INFO` tells one run of the server from the next.
    RunId,
}

/// What a missing capability means for the operator.
#[derive(Debug, Clone, Copy)]
pub struct CapabilityLoss {
    /// The reason's code in health reports.
    pub code: &'static str,
    /// The topic in `lockgate check`.
    pub topic: &'static str,
    pub effect: &'static str,
    pub fix: &'static str,
    /// Locks are less safe or less fair, and not merely slower.
    pub is_serious: bool,
}

impl Capability {
    const ALL: [Capability; 8] = {
        use Capability::*;
        [CrossSlotScripts, ScriptTime, Resp3, Tracking, PubSub, Reset, UserCreation, RunId]
    };

    pub fn loss(self) -> CapabilityLoss {
        let (code, topic, is_serious, effect, fix) = match self {
            Capability::CrossSlotScripts => (
                "sharded_endpoint",
                "sharding",
                false,
                "the endpoint is sharded: lock calls are not batched, and Lockgate cannot see a failover of one shard",
                "turn on the service's cluster API and use redis-cluster://, so that each shard's locks are restored",
            ),
            Capability::ScriptTime => (
                "no_script_time",
                "time",
                false,
                "scripts cannot read TIME: fences and the order of waiters follow the nodes' clocks",
                "allow TIME, or run NTP on all nodes",
            ),
            Capability::Resp3 => (
                "no_resp3",
                "RESP3",
                false,
                "the upstream has no working RESP3: node messages take a second connection, and there is no tracking",
                "turn RESP3 on if the service has it",
            ),
            Capability::Tracking => (
                "no_tracking",
                "tracking",
                false,
                "no change notifications from the upstream: locks with waiters are polled, so a release that bypasses \
                 Lockgate is noticed up to 500 ms later",
                "allow CLIENT TRACKING, or release through Lockgate",
            ),
            Capability::PubSub => (
                "no_pubsub",
                "pub/sub",
                true,
                "node messages are unavailable: lists, events and deadlock detection cover only this node",
                "allow SUBSCRIBE and PUBLISH on lockgate:*",
            ),
            Capability::Reset => (
                "no_reset",
                "reset",
                false,
                "the upstream has no RESET: a connection that was used for a subscription or a login is closed instead of reused",
                "allow RESET if the service has it",
            ),
            Capability::UserCreation => (
                "no_user_creation",
                "users",
                true,
                "the upstream does not let Lockgate create users: a restricted user's scripts are refused unless they \
                 visibly keep to their KEYS",
                "grant acl|setuser to the URL's user, or set acl.upstream_auth = \"passthrough\"",
            ),
            Capability::RunId => (
                "no_run_id",
                "run ID",
                true,
                "INFO reports neither a run ID nor a replication ID: Lockgate may miss a restart or a failover, and then \
                 restores no lock",
                "let the upstream persist every write, and fence what the locks protect",
            ),
        };
        CapabilityLoss { code, topic, effect, fix, is_serious }
    }

    /// A command that has no effect and shows whether the capability exists. The others are noticed when they are used.
    pub fn probe_command(self) -> Option<&'static [&'static [u8]]> {
        const UNKNOWN_SCRIPT: &[u8] = b"0000000000000000000000000000000000000000";
        Some(match self {
            // Some services compare shards instead of slots, so two keys could pass by chance.
            Capability::CrossSlotScripts => &[
                b"EVALSHA",
                UNKNOWN_SCRIPT,
                b"6",
                b"lockgate:fence",
                b"lockgate:0",
                b"lockgate:1",
                b"lockgate:2",
                b"lockgate:3",
                b"lockgate:4",
            ],
            Capability::ScriptTime => &[b"EVAL", b"return redis.pcall('TIME').err or 1", b"1", b"lockgate:fence"],
            Capability::Tracking => &[b"CLIENT", b"TRACKING", b"OFF"],
            Capability::UserCreation => &[b"ACL", b"SETUSER", b"lockgate:probe", b"no-such-rule"],
            _ => return None,
        })
    }
}

/// The capabilities that the upstream is known to lack, shared by all threads. Until then it counts as a stock server.
#[derive(Debug, Default)]
pub struct Capabilities {
    missing_mask: AtomicU8,
    /// The upstream's error for each missing capability.
    refusals: Mutex<[String; Capability::ALL.len()]>,
    is_probing: AtomicBool,
    probes_ended: Notify,
    /// Notified when a lock script has failed in a way that a lost capability would explain.
    pub probes_requested: Notify,
}

impl Capabilities {
    #[inline]
    pub fn lacks(&self, capability: Capability) -> bool {
        self.missing_mask.load(Ordering::Relaxed) & (1 << capability as u8) != 0
    }

    /// Records that the upstream has answered a use of `capability` with `refusal`, and logs that once.
    pub fn mark_missing(&self, capability: Capability, refusal: &[u8]) {
        let refusal = escape(refusal.strip_prefix(b"-").unwrap_or(refusal).trim_ascii());
        self.refusals.lock()[capability as usize].clone_from(&refusal);
        if self.missing_mask.fetch_or(1 << capability as u8, Ordering::Relaxed) & (1 << capability as u8) == 0 {
            let CapabilityLoss { effect, fix, .. } = capability.loss();
            tracing::warn!(upstream = %refusal, "{effect}; {fix}");
        }
    }

    pub fn mark_present(&self, capability: Capability) {
        self.missing_mask.fetch_and(!(1 << capability as u8), Ordering::Relaxed);
    }

    /// Records the raw reply to [`Capability::probe_command`]. An error that says nothing about the capability changes nothing.
    pub fn record_probe_reply(&self, capability: Capability, reply: &[u8]) {
        let starts_with = |starts: &[&str]| starts.iter().any(|start| reply.starts_with(start.as_bytes()));
        match capability {
            // Nodes must agree on the names of their keys, so an endpoint stays sharded.
            Capability::CrossSlotScripts if is_cross_slot_error(reply) => self.mark_missing(capability, reply),
            Capability::CrossSlotScripts => {}
            Capability::ScriptTime if reply.starts_with(b"$") => {
                self.mark_missing(capability, reply.splitn(2, |byte| *byte == b'\n').last().unwrap_or_default())
            }
            Capability::UserCreation if starts_with(&["-ERR Error in ACL SETUSER"]) => self.mark_present(capability),
            _ if !reply.starts_with(b"-") => self.mark_present(capability),
            Capability::ScriptTime => {}
            _ if starts_with(&["-ERR ", "-NOPERM "]) => self.mark_missing(capability, reply),
            _ => {}
        }
    }

    /// Each missing capability with the upstream's error.
    pub fn missing(&self) -> Vec<(Capability, String)> {
        let refusals = self.refusals.lock();
        let missing = Capability::ALL.into_iter().filter(|capability| self.lacks(*capability));
        missing.map(|capability| (capability, refusals[capability as usize].clone())).collect()
    }

    #[inline]
    pub fn is_probing(&self) -> bool {
        self.is_probing.load(Ordering::Acquire)
    }

    /// Lock calls wait while this is set, because the results decide how they are sent.
    pub fn set_probing(&self, is_probing: bool) {
        self.is_probing.store(is_probing, Ordering::Release);
        self.probes_ended.notify_waiters();
    }

    pub async fn wait_for_probes(&self) {
        let ended = self.probes_ended.notified();
        if self.is_probing() && tokio::time::timeout(PROBE_TIMEOUT, ended).await.is_err() {
            self.set_probing(false);
        }
    }
}

/// Whether a server has refused a command because of the slots of its keys. Some services put `ERR` before the code.
pub fn is_cross_slot_error(line: &[u8]) -> bool {
    let line = line.strip_prefix(b"-").unwrap_or(line);
    line.strip_prefix(b"ERR ").unwrap_or(line).starts_with(b"CROSSSLOT")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reply_about_the_capability_counts() {
        use Capability::*;
        for (capability, reply, is_missing) in [
            (CrossSlotScripts, "-CROSSSLOT Keys in request don't hash to the same slot", true),
            (CrossSlotScripts, "-ERR CROSSSLOT Keys in request don't hash to the same slot", true),
            (CrossSlotScripts, "-NOSCRIPT No matching script", false),
            (ScriptTime, "$6\r\nNOPERM\r\n", true),
            (ScriptTime, ":1", false),
            (ScriptTime, "-NOPERM no permissions to run the 'eval' command", false),
            (Tracking, "-ERR unknown subcommand 'TRACKING'", true),
            (Tracking, "-LOADING Redis is loading the dataset in memory", false),
            (UserCreation, "-ERR Error in ACL SETUSER modifier 'no-such-rule': Syntax error", false),
            (UserCreation, "-ERR unknown command 'ACL'", true),
        ] {
            let capabilities = Capabilities::default();
            capabilities.record_probe_reply(capability, reply.as_bytes());
            assert_eq!(capabilities.lacks(capability), is_missing, "{reply}");
            assert_eq!(capabilities.missing().len(), usize::from(is_missing));
        }
    }
}
