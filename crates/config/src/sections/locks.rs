//! Which keys and scripts are locks, and how they are queued.

use std::time::Duration;

use lockgate_core::domain::PriorityLevel;
use lockgate_resp::commands::lock_scripts::LockScriptReply;

/// The locking mode, ordered from most to least active. If the global mode and a rule's mode differ, the less active one applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// Lock requests are queued.
    #[default]
    On,
    /// `SET NX` is only observed and counted, not queued.
    Shadow,
    /// Nothing is queued.
    Off,
}

impl Mode {
    /// The value of the `mode` metric: 2 for on, 1 for shadow, 0 for off.
    pub fn level(self) -> u64 {
        match self {
            Mode::On => 2,
            Mode::Shadow => 1,
            Mode::Off => 0,
        }
    }

    /// The value's name in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Mode::On => "on",
            Mode::Shadow => "shadow",
            Mode::Off => "off",
        }
    }
}

/// A `[[lock_keys]]` rule: which keys are locks, and their settings. Empty or `None` fields use the global setting.
#[derive(Clone, Debug, PartialEq)]
pub struct RuleConfig {
    /// A glob as in `KEYS`.
    pub pattern: String,
    /// How long a `SET NX` on a held lock waits before it returns nil.
    pub wait: Option<Duration>,
    /// The default priority of calls on these keys.
    pub priority: Option<PriorityLevel>,
    /// Whether the rule is active, only observes, or is disabled.
    pub mode: Mode,
    /// The percentage of matching keys that the rule applies to, chosen by hash.
    pub percent: usize,
    /// How long a client keeps its queue position after a failed `SET NX`.
    pub poll_ticket: Option<Duration>,
    /// Lets a connection that holds a lock wait for another.
    pub wait_while_holding: bool,
    /// Lets a `SET NX` overtake waiters.
    pub barge: bool,
    /// A waiting `SET NX` returns nil when another command arrives on its connection.
    pub yields: bool,
    /// The users that the rule applies to; empty means all.
    pub users: Vec<String>,
    /// Overrides [`Config::max_ttl`].
    pub max_ttl: Option<Duration>,
    /// The lease of a `SET NX` without expiry.
    pub default_ttl: Option<Duration>,
    /// Overrides [`Config::max_queue`] unless it is 0.
    pub max_queue: usize,
    /// Maximum hold time, including renewals.
    pub max_hold: Option<Duration>,
}

impl RuleConfig {
    /// A rule for the keys that match `pattern`, with nothing else set.
    pub fn matching(pattern: &str) -> Self {
        RuleConfig {
            pattern: pattern.to_owned(),
            wait: None,
            priority: None,
            mode: Mode::On,
            percent: 100,
            poll_ticket: None,
            wait_while_holding: false,
            barge: false,
            yields: true,
            users: Vec::new(),
            max_ttl: None,
            default_ttl: None,
            max_queue: 0,
            max_hold: None,
        }
    }
}

/// A `[[lock_scripts]]` entry: a script that takes one lock as `SET key value NX PX ms` does.
#[derive(Clone, Debug, PartialEq)]
pub struct ScriptConfig {
    /// The SHA1 of the script's text.
    pub sha1: ScriptSha1,
    /// How many arguments follow the key.
    pub arguments: usize,
    /// The `ARGV` index of the lock value, from 1.
    pub value: usize,
    /// The `ARGV` index of the lease in ms, from 1.
    pub ttl: usize,
    /// The script's reply if the lock was acquired.
    pub granted: ScriptReplyConfig,
    /// The script's reply if the lock is already held.
    pub refused: ScriptReplyConfig,
}

impl Default for ScriptConfig {
    /// The arguments and replies of npm's redlock.
    fn default() -> Self {
        let (granted, refused) =
            (ScriptReplyConfig(LockScriptReply::Integer(1)), ScriptReplyConfig(LockScriptReply::Integer(0)));
        ScriptConfig { sha1: ScriptSha1([0; 20]), arguments: 2, value: 1, ttl: 2, granted, refused }
    }
}

/// A SHA1, written as 40 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScriptSha1(pub [u8; 20]);

/// A configured script reply: `"OK"`, `"nil"` or a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScriptReplyConfig(pub LockScriptReply);

/// `[deadlock]`: deadlock detection.
#[derive(Clone, Debug, PartialEq)]
pub struct DeadlockSection {
    pub mode: DeadlockModeConfig,
    pub victim: VictimConfig,
}

/// How deadlocks are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadlockModeConfig {
    /// One call in each cycle is aborted.
    Detect,
    /// The call that would close a cycle is refused.
    Prevent,
    /// Deadlocked calls wait until they time out.
    Off,
}

/// Selects the call that is aborted to break a deadlock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VictimConfig {
    /// The waiter with the lowest priority.
    LowestPriority,
    /// The owner whose lock in the cycle was acquired last.
    Youngest,
    FewestLocks,
    /// The most recent waiter.
    Requester,
}
