//! What somebody did that is about Lockgate, its users, or a place in line. The audit has it; events and statistics have not.

use serde_json::{Map, Value, json};

use super::By;
use super::text::shown;
use crate::domain::{Level, LockKey};

/// Something that somebody did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Deed {
    /// Gave a wrong password for the user that is named.
    AuthFailed,
    /// Sent a command that the user may not run. Denied requests for a lock are `What::Denied`.
    Denied {
        /// The command's name.
        command: String,
        /// The error reply.
        why: String,
    },
    /// `LOCK.PROMOTE`: gave a waiter another level.
    Promoted {
        /// The lock that it waits for.
        key: LockKey,
        /// Whose call it is.
        owner: Vec<u8>,
        /// Its level now.
        level: Level,
    },
    /// `LOCK.CANCEL`: ended the wait of an owner.
    Cancelled {
        /// The lock that it waited for.
        key: LockKey,
        /// Whose call it was.
        owner: Vec<u8>,
    },
    /// `LOCK.CLEANUP`: removed so many leftovers.
    CleanedUp {
        /// So many.
        removed: i64,
    },
    /// `LOCK.SLOWLOG RESET`
    SlowLogReset,
    /// `LOCK.CONFIG SET`, and `SETALL` for each node that it reaches.
    Configured {
        /// The setting.
        name: String,
        /// What it is now.
        value: String,
    },
    /// `ACL SETUSER`, `DELUSER`, `LOAD` or `SAVE`; the rules are not told, as there may be passwords in them.
    UsersChanged {
        /// Which of them.
        command: String,
        /// The users that it names.
        users: Vec<Vec<u8>>,
    },
}

impl Deed {
    /// A denial. The client chooses parts of both texts, so they are truncated.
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

    /// Its line in the audit.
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
