//! Administrative and security actions. They are written to the audit log only, not to event channels or statistics.

use serde_json::{Map, Value, json};

use super::EventClient;
use super::json::bytes_to_json;
use lockgate_core::domain::{LockKey, PriorityLevel};

/// A client action that only the audit log records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuditEvent {
    /// The client gave a wrong password for the named user.
    AuthFailed,
    /// The client sent a command that its user may not run. Denied lock requests are `LockEventKind::Denied`.
    Denied {
        command: String,
        /// The error reply.
        reason: String,
    },
    /// `LOCK.PROMOTE` changed a waiter's priority level.
    Promoted { key: LockKey, owner: Vec<u8>, level: PriorityLevel },
    /// `LOCK.CANCEL` ended an owner's wait.
    Cancelled { key: LockKey, owner: Vec<u8> },
    /// `LOCK.CLEANUP` removed stale entries.
    CleanedUp { removed: i64 },
    /// `LOCK.SLOWLOG RESET`
    SlowLogReset,
    /// `LOCK.CONFIG SET`, or `SETALL` on each node that it reaches.
    Configured { name: String, value: String },
    /// `ACL SETUSER`, `DELUSER`, `LOAD` or `SAVE`. The rules are not logged, because they may contain passwords.
    UsersChanged {
        command: String,
        /// The users named in the command.
        users: Vec<Vec<u8>>,
    },
}

impl AuditEvent {
    /// Creates a `Denied` event. The client controls parts of both texts, so they are truncated.
    pub fn denied(command: &[u8], reason: &[u8]) -> AuditEvent {
        const MAX_TEXT_BYTES: usize = 512;
        let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_TEXT_BYTES)]).into_owned();
        AuditEvent::Denied { command: text(command).to_ascii_uppercase(), reason: text(reason) }
    }

    fn name(&self) -> &'static str {
        match self {
            AuditEvent::AuthFailed => "auth_failed",
            AuditEvent::Denied { .. } => "denied",
            AuditEvent::Promoted { .. } => "promoted",
            AuditEvent::Cancelled { .. } => "cancelled",
            AuditEvent::CleanedUp { .. } => "cleaned_up",
            AuditEvent::SlowLogReset => "slow_log_reset",
            AuditEvent::Configured { .. } => "configured",
            AuditEvent::UsersChanged { .. } => "users_changed",
        }
    }

    /// Formats the event as a JSON object for the audit log.
    pub(super) fn to_audit_json(&self, client: &EventClient, address: Option<&str>, node: &str, at_ms: u64) -> String {
        let mut object = Map::new();
        let mut insert_field = |name: &str, value: Value| drop(object.insert(name.into(), value));
        insert_field("event", json!(self.name()));
        match self {
            AuditEvent::AuthFailed | AuditEvent::SlowLogReset => {}
            AuditEvent::Promoted { key, owner, .. } | AuditEvent::Cancelled { key, owner } => {
                insert_field("db", json!(key.db));
                insert_field("key", bytes_to_json(&key.name));
                insert_field("owner", bytes_to_json(owner));
            }
            AuditEvent::Denied { command, reason } => {
                insert_field("command", json!(command));
                insert_field("why", json!(reason));
            }
            AuditEvent::CleanedUp { removed } => insert_field("removed", json!(removed)),
            AuditEvent::Configured { name, value } => {
                insert_field("name", json!(name));
                insert_field("value", json!(value));
            }
            AuditEvent::UsersChanged { command, users } => {
                insert_field("command", json!(command));
                insert_field("users", users.iter().map(|user| bytes_to_json(user)).collect());
            }
        }
        if let AuditEvent::Promoted { level, .. } = self {
            insert_field("priority", json!(level.name()));
        }
        insert_field("user", bytes_to_json(&client.user));
        insert_field("client", json!(client.session));
        insert_field("addr", json!(address));
        insert_field("node", json!(node));
        insert_field("at_ms", json!(at_ms));
        Value::Object(object).to_string()
    }
}
