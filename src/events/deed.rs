//! Administrative and security actions. They are written to the audit log only, not to event channels or statistics.

use serde_json::{Map, Value, json};

use super::By;
use super::text::shown;
use crate::domain::{Level, LockKey};

/// A client action that only the audit log records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Deed {
    /// The client gave a wrong password for the named user.
    AuthFailed,
    /// The client sent a command that its user may not run. Denied lock requests are `LockEventKind::Denied`.
    Denied {
        command: String,
        /// The error reply.
        why: String,
    },
    /// `LOCK.PROMOTE` changed a waiter's priority level.
    Promoted {
        key: LockKey,
        owner: Vec<u8>,
        /// The new level.
        level: Level,
    },
    /// `LOCK.CANCEL` ended an owner's wait.
    Cancelled {
        key: LockKey,
        owner: Vec<u8>,
    },
    /// `LOCK.CLEANUP` removed stale entries.
    CleanedUp {
        removed: i64,
    },
    /// `LOCK.SLOWLOG RESET`
    SlowLogReset,
    /// `LOCK.CONFIG SET`, or `SETALL` on each node that it reaches.
    Configured {
        name: String,
        /// The new value.
        value: String,
    },
    /// `ACL SETUSER`, `DELUSER`, `LOAD` or `SAVE`. The rules are not logged, because they may contain passwords.
    UsersChanged {
        command: String,
        /// The users named in the command.
        users: Vec<Vec<u8>>,
    },
}

impl Deed {
    /// Creates a `Denied` event. The client controls parts of both texts, so they are truncated.
    pub fn denied(command: &[u8], why: &[u8]) -> Deed {
        const TEXT_MAX: usize = 512;
        let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_MAX)]).into_owned();
        Deed::Denied { command: text(command).to_ascii_uppercase(), why: text(why) }
    }

    fn name(&self) -> &'static str {
        match self {
            Deed::AuthFailed => "auth_failed",
            Deed::Denied { .. } => "denied",
            Deed::Promoted { .. } => "promoted",
            Deed::Cancelled { .. } => "cancelled",
            Deed::CleanedUp { .. } => "cleaned_up",
            Deed::SlowLogReset => "slow_log_reset",
            Deed::Configured { .. } => "configured",
            Deed::UsersChanged { .. } => "users_changed",
        }
    }

    /// Formats the event as a JSON object for the audit log.
    pub(super) fn audited(&self, by: &By, address: Option<&str>, node: &str, at_ms: u64) -> String {
        let mut object = Map::new();
        let mut tell = |name: &str, value: Value| drop(object.insert(name.into(), value));
        tell("event", json!(self.name()));
        match self {
            Deed::AuthFailed | Deed::SlowLogReset => {}
            Deed::Promoted { key, owner, .. } | Deed::Cancelled { key, owner } => {
                tell("db", json!(key.db));
                tell("key", shown(&key.name));
                tell("owner", shown(owner));
            }
            Deed::Denied { command, why } => {
                tell("command", json!(command));
                tell("why", json!(why));
            }
            Deed::CleanedUp { removed } => tell("removed", json!(removed)),
            Deed::Configured { name, value } => {
                tell("name", json!(name));
                tell("value", json!(value));
            }
            Deed::UsersChanged { command, users } => {
                tell("command", json!(command));
                tell("users", users.iter().map(|user| shown(user)).collect());
            }
        }
        if let Deed::Promoted { level, .. } = self {
            tell("priority", json!(level.name()));
        }
        tell("user", shown(&by.user));
        tell("client", json!(by.session));
        tell("addr", json!(address));
        tell("node", json!(node));
        tell("at_ms", json!(at_ms));
        Value::Object(object).to_string()
    }
}
