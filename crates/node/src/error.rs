//! Why a lock call fails, and the text of each error reply.

use std::sync::Arc;

use lockgate_core::domain::{LockKey, PriorityLevel};
use lockgate_resp::protocol::handshake::is_wrong_password;
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_store::plain::NativeSetNxError;
use lockgate_store::{NoPermit, StoreError};
use lockgate_upstream::call::CallError;
use lockgate_upstream::confirmation::MasterUnconfirmed;
use lockgate_upstream::connect::incompatibility::Incompatibility;

pub const RESERVED_KEY_ERROR: &str = "ERR keys that begin with 'lockgate:' are reserved and cannot be locks";

/// The failure of a lock call. It displays as the error reply, without the leading `-`.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LockError {
    /// A complete error line from the upstream or from a wait queue, passed to the client unchanged.
    #[error("{0}")]
    Relayed(String),
    #[error("{RESERVED_KEY_ERROR}")]
    ReservedKey,
    /// The owner or META argument is too long. Contains the command parser's error text.
    #[error("{0}")]
    TooLong(String),

    #[error("ERR invalid SET NX reply from the upstream; is it a Redis?")]
    InvalidSetReply,
    #[error(
        "ERR internal error in the queue of '{0}'; this call may or may not have got the lock, check LOCK.INFO and try again"
    )]
    QueueAborted(LockKey),
    #[error("DEADLOCK {0}")]
    Deadlock(String),
    /// The user may not run scripts, and a plain `SET NX` would lock only one master of the quorum.
    #[error(
        "NOPERM quorum locks need scripts, which this user may not run on every master; see docs/deploy/permissions.md"
    )]
    QuorumNeedsScripts,

    #[error("LIMIT the highest priority of user '{user}' is {} (acl.limits.{user}.max_priority)", .max.name())]
    PriorityLimit { user: String, max: PriorityLevel },
    #[error("LIMIT the longest lease of '{key}' is {max_ms} ms; ask for less, or raise {setting}")]
    LeaseLimit { key: Box<str>, max_ms: u64, setting: &'static str },
    #[error("LIMIT '{key}' is still held, but reaches max_hold in {left_ms} ms; ask for less, or raise max_hold")]
    HoldLimit { key: LockKey, left_ms: u64 },
    #[error("LIMIT user '{user}' has reached the limit of {max} waiting calls (acl.limits.{user}.max_waiting)")]
    WaitLimit { user: String, max: u64 },
    #[error("LIMIT user '{user}' has reached the limit of {max} connections (acl.limits.{user}.max_connections)")]
    ConnectionLimit { user: String, max: u64 },
    #[error(
        "LIMIT user '{user}' has reached the limit of {max} held or requested locks (acl.limits.{user}.max_locks); \
             release one first"
    )]
    LockLimit { user: String, max: usize },
    #[error(
        "LIMIT renewed locks (KEEPALIVE, EPHEMERAL) have reached their memory limit of 16 times limits.waiting_bytes; \
             raise it, or acquire the lock without renewal"
    )]
    RenewalMemoryFull,

    #[error("LIMIT this connection has {0} ASYNC calls and outcomes that it has not read; read them with LOCK.POLL")]
    TooManyOutcomes(usize),
    #[error(
        "LIMIT ASYNC calls and their unread outcomes have reached their memory limit of 16 times limits.waiting_bytes; \
         read the outcomes with LOCK.POLL, or raise it"
    )]
    OutcomeMemoryFull,
    /// A plain `SET` under `set_acquires`. `owner` is escaped.
    #[error("LOCKED '{key}' is held by '{owner}'")]
    Locked { key: LockKey, owner: String },
    #[error("LOCKED '{0}' is in use; see LOCK.INFO and LOCK.QUEUE")]
    InUse(LockKey),
    #[error("FROZEN {reason} (frozen by {user})")]
    Frozen { reason: String, user: String },
    #[error("SUPERSEDED version {highest} has asked for '{key}', and this call has version {version}")]
    Superseded { key: LockKey, version: u64, highest: u64 },
    #[error("ERR {option} needs a newer Lockgate on node '{node}'; upgrade or stop that node first")]
    NeedsNewerNode { option: &'static str, node: Arc<str> },
    #[error("ERR there are already {0} freezes; thaw some, or use a wider pattern")]
    TooManyFreezes(usize),
    #[error(
        "UNAVAILABLE the running nodes have the change, but it is not stored yet: {0}; they keep trying, check LOCK.FREEZES"
    )]
    FreezeNotStored(String),
    #[error(
        "UNAVAILABLE the running nodes have forgotten the family, but that is not stored yet; they keep trying, check LOCK.HEALTH"
    )]
    ForgettingNotStored,
    #[error(
        "UNAVAILABLE the waiter is promoted, but that is not stored yet, so a restart of its node would undo it: {0}"
    )]
    PromotionNotStored(String),

    #[error(
        "ERR LIMIT needs one master per lock: each master of a quorum would count by itself, and together they could admit too many; \
             use SHARED, or one lock per permit"
    )]
    LimitOnQuorum,
    #[error("ERR an import is not supported on a quorum; take the locks with LOCK.ACQUIRE")]
    ImportOnQuorum,

    #[error("QUEUEFULL '{key}' already has {waiting} waiters; raise max_queue or lower the load")]
    QueueFull { key: LockKey, waiting: usize },
    #[error(
        "QUEUEFULL the keys, owners and META of waiting calls have reached limits.waiting_bytes; raise it, shorten them, \
             or lower the load"
    )]
    WaiterMemoryFull,

    /// The master has made `change`, but it cannot be acknowledged.
    #[error("{}", .change.error_line(.key, .why))]
    Unconfirmed { key: Box<LockKey>, change: UnconfirmedChange, why: Box<Unconfirmed> },

    #[error("{}", unavailable::unavailable_with_outcome(.reason, *.outcome))]
    Unavailable { reason: String, outcome: CommandOutcome },
    #[error("{}", unavailable::unavailable_message(.0))]
    Incompatible(Box<Incompatibility>),
    #[error("{}", unavailable::SHUTTING_DOWN_ERROR)]
    ShuttingDown,
    #[error("{}", unavailable::AUDIT_UNAVAILABLE_ERROR)]
    AuditBlocked,
    /// The script's reply was lost. A retry is unsafe, because the same owner may have acquired the lock again in the meantime.
    #[error(
        "UNAVAILABLE the link to the upstream was lost before the reply: {why}; the lock may or may not have been \
             {action}, check LOCK.INFO"
    )]
    ReplyLost { why: String, action: &'static str },
    #[error("UNAVAILABLE node '{node}' did not answer in time; it is unknown whether {effect} there, check LOCK.QUEUE")]
    PeerSilent { node: Arc<str>, effect: &'static str },
    /// A `SET NX` could not be queued. The client sees this error only if `fallback = false` forbids forwarding the plain command.
    #[error(
        "UNAVAILABLE could not queue for '{0}', and fallback = false forbids the plain SET NX; try again, check \
             Lockgate's log, or set fallback = true"
    )]
    CannotQueue(LockKey),
}

/// Why a write that the master has accepted cannot be acknowledged.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Unconfirmed {
    /// `is_lease_gone` means that the master itself no longer has the lease.
    #[error("{acked} of {needed} replicas had it within a second")]
    TooFewReplicas { acked: u64, needed: u64, is_lease_gone: bool },
    /// The lock was freed or shortened meanwhile, or lost in a restart or failover.
    #[error("the key no longer has this grant")]
    LeaseGone,
    #[error("its lease ended before the other nodes knew of it")]
    LeaseEnded,
    #[error("the upstream refuses to wait for replicas: {0}; Lockgate's user needs +append and +wait")]
    Denied(String),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Master(#[from] MasterUnconfirmed),
    #[error(transparent)]
    Permit(#[from] NoPermit),
}

impl Unconfirmed {
    pub fn is_lease_gone(&self) -> bool {
        matches!(self, Self::TooFewReplicas { is_lease_gone: true, .. } | Self::LeaseGone | Self::LeaseEnded)
    }

    /// Whether a waiter should go on waiting. A grant that is gone although it cannot have expired was released or forced, which ends the
    /// wait.
    pub fn is_transient(&self, may_have_expired: bool) -> bool {
        match self {
            Unconfirmed::TooFewReplicas { is_lease_gone, .. } => !is_lease_gone || may_have_expired,
            Unconfirmed::LeaseEnded => may_have_expired,
            Unconfirmed::LeaseGone | Unconfirmed::Denied(_) | Unconfirmed::Permit(NoPermit::Eviction) => false,
            Unconfirmed::Call(_) | Unconfirmed::Master(_) | Unconfirmed::Permit(_) => true,
        }
    }
}

/// What became of a change that cannot be acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnconfirmedChange {
    Grant,
    Grants,
    Repeat,
    /// A transfer stays in effect, because undoing it would lower the fence.
    Transfer,
    Extension,
    GuardedWrite,
}

impl UnconfirmedChange {
    fn error_line(self, key: &LockKey, why: &Unconfirmed) -> String {
        let (code, advice) = match why {
            Unconfirmed::Master(_) | Unconfirmed::Permit(_) | Unconfirmed::LeaseEnded => ("UNAVAILABLE", "LOCK.HEALTH"),
            _ => ("NOREPLICAS", "INFO replication and wait_replicas"),
        };
        let not_granted = |consequence| format!("{code} '{key}' is not granted: {why}; {consequence}, check {advice}");
        let in_effect = "it stays in effect, unless a failover undoes it";
        match self {
            UnconfirmedChange::Repeat | UnconfirmedChange::Transfer | UnconfirmedChange::Extension
                if matches!(why, Unconfirmed::LeaseEnded) =>
            {
                not_granted("ask for a longer lease")
            }
            UnconfirmedChange::Grant => not_granted("the grant was undone"),
            UnconfirmedChange::Grants => not_granted("the new grants were undone"),
            UnconfirmedChange::Repeat => not_granted("the existing hold is unchanged"),
            UnconfirmedChange::Transfer => {
                format!(
                    "{code} '{key}' was transferred, but {why}: a failover would undo it; check LOCK.INFO, {advice}"
                )
            }
            UnconfirmedChange::Extension => {
                format!("{code} '{key}' was extended, but {why}: {in_effect}; check {advice}")
            }
            UnconfirmedChange::GuardedWrite => {
                format!("{code} the command guarded by '{key}' has run, but {why}: {in_effect}; check {advice}")
            }
        }
    }
}

/// How statistics and the audit log classify a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    Permission,
    Limit,
    QueueFull,
    Other,
}

impl ErrorKind {
    /// Whether the failure is audited as a denial.
    pub fn is_access_denial(self) -> bool {
        matches!(self, ErrorKind::Permission | ErrorKind::Limit)
    }
}

impl LockError {
    pub fn unavailable(reason: impl ToString, outcome: CommandOutcome) -> Self {
        LockError::Unavailable { reason: reason.to_string(), outcome }
    }

    pub fn unconfirmed(key: &LockKey, change: UnconfirmedChange, why: Unconfirmed) -> Self {
        LockError::Unconfirmed { key: key.clone().into(), change, why: why.into() }
    }

    /// Converts the error of a failed script. If the upstream did not reply, the client is told that the result is `outcome`.
    pub fn from_store(error: StoreError, outcome: CommandOutcome) -> Self {
        match error {
            StoreError::Call(error) => LockError::unavailable(error, outcome),
            other => LockError::Relayed(other.to_string()),
        }
    }

    /// Converts the error of a script that is never retried. `action` says what the script may have done to the lock, such as "released".
    pub fn from_unretried_script(error: StoreError, action: &'static str) -> Self {
        match error {
            StoreError::Call(CallError::Lost(why)) => LockError::ReplyLost { why, action },
            other => other.into(),
        }
    }

    /// Whether a `SET NX` found the upstream unavailable. The `when_away` setting then decides whether the client gets this error.
    pub fn is_set_nx_outage(&self) -> bool {
        matches!(self, LockError::Unavailable { outcome: CommandOutcome::NotSet | CommandOutcome::MaybeSet, .. })
    }

    /// Whether the call may have failed because no link could log in.
    pub fn is_lost_login(&self) -> bool {
        matches!(self, LockError::Unavailable { .. }) || is_wrong_password(self.to_string().as_bytes())
    }

    pub fn kind(&self) -> ErrorKind {
        match self {
            LockError::Relayed(line) if is_permission_error(line) => ErrorKind::Permission,
            LockError::QuorumNeedsScripts => ErrorKind::Permission,
            LockError::PriorityLimit { .. }
            | LockError::LeaseLimit { .. }
            | LockError::HoldLimit { .. }
            | LockError::WaitLimit { .. }
            | LockError::ConnectionLimit { .. }
            | LockError::LockLimit { .. }
            | LockError::TooManyOutcomes(_)
            | LockError::OutcomeMemoryFull
            | LockError::RenewalMemoryFull => ErrorKind::Limit,
            LockError::QueueFull { .. } | LockError::WaiterMemoryFull => ErrorKind::QueueFull,
            _ => ErrorKind::Other,
        }
    }
}

impl From<StoreError> for LockError {
    fn from(error: StoreError) -> Self {
        LockError::from_store(error, CommandOutcome::TryAgain)
    }
}

impl From<NativeSetNxError> for LockError {
    fn from(error: NativeSetNxError) -> Self {
        match error {
            NativeSetNxError::NeedsScripts => LockError::QuorumNeedsScripts,
            NativeSetNxError::Refused(line) => LockError::Relayed(line),
            NativeSetNxError::InvalidReply => LockError::InvalidSetReply,
            NativeSetNxError::Call(why @ CallError::Unavailable(_)) => {
                LockError::unavailable(why, CommandOutcome::NotSet)
            }
            NativeSetNxError::Call(why @ CallError::Lost(_)) => LockError::unavailable(why, CommandOutcome::MaybeSet),
        }
    }
}

/// Whether an error line of the upstream denies a script or a command in it.
pub fn is_permission_error(line: &str) -> bool {
    lockgate_store::ErrorKind::from_line(line.as_bytes()).is_permission_denied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_errors_in_scripts_are_recognized() {
        for line in [
            "NOPERM this user has no permissions to run the 'evalsha' command",
            "ERR unknown command 'EVALSHA', with args beginning with: '8a79' '3' 'lock:c' ",
            "ERR The user executing the script can't run this command or subcommand",
            "ERR The user executing the script can't access at least one of the keys mentioned in the command arguments",
            "ERR ACL failure in script: User u has no permissions to run the 'exists' command script: 3b0c, on @user_script:1.",
            "ERR ACL failure in script: No permissions to access a key",
        ] {
            assert!(is_permission_error(line), "{line}");
        }
        for line in
            ["OOM command not allowed when used memory > 'maxmemory'.", "READONLY You can't write against a replica."]
        {
            assert!(!is_permission_error(line), "{line}");
        }
    }
}
