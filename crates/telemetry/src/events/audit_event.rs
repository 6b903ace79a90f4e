//! Administrative and security actions. They are written to the audit log only, not to event channels or statistics.

use serde_json::{Value, json};

use super::EventClient;
use super::json::{bytes_to_json, merge_json_objects};
use lockgate_core::domain::{Db, LockKey, PriorityLevel};

/// A client action that only the audit log records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuditEvent {
    /// The client gave a wrong password for the named user.
    AuthFailed,
    /// The client sent a command that its user may not run, and got the error `reason`. Lock requests use `LockEventKind::Denied`.
    Denied { command: String, reason: String },
    /// `LOCK.PROMOTE` changed a waiter's priority.
    Promoted { key: LockKey, owner: Vec<u8>, level: PriorityLevel },
    /// `LOCK.CANCEL` ended an owner's wait.
    Cancelled { key: LockKey, owner: Vec<u8> },
    /// `LOCK.FREEZE` stopped new grants.
    Frozen { db: Db, pattern: Vec<u8>, reason: Vec<u8>, ttl_ms: Option<u64>, allowed_level: Option<PriorityLevel> },
    /// `LOCK.THAW` ended a freeze.
    Thawed { db: Db, pattern: Vec<u8> },
    /// `LOCK.FORGET` removed a detected family.
    Forgotten { db: Db, family: Vec<u8> },
    /// `LOCK.ENDGUARD` ended a restart guard.
    GuardEnded,
    /// `LOCK.CLEANUP` removed stale entries.
    CleanedUp { removed: i64 },
    /// `LOCK.SLOWLOG RESET` cleared the slow log.
    SlowLogReset,
    /// A setting was changed by `LOCK.CONFIG SET` or `SETALL`. For `SETALL`, each node that applies the change logs it.
    Configured { name: String, value: String },
    /// A client ran `ACL SETUSER`, `DELUSER`, `LOAD` or `SAVE`. The ACL rules are not logged, because they may contain passwords.
    UsersChanged { command: String, users: Vec<Vec<u8>> },
}

impl AuditEvent {
    /// Creates a `Denied` event. The client controls parts of both texts, so they are truncated.
    pub fn denied(command: &[u8], reason: &[u8]) -> AuditEvent {
        const MAX_TEXT_BYTES: usize = 512;
        let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_TEXT_BYTES)]).into_owned();
        AuditEvent::Denied { command: text(command).to_ascii_uppercase(), reason: text(reason) }
    }

    /// Formats the event as a JSON object for the audit log.
    pub(super) fn to_audit_json(&self, client: &EventClient, address: Option<&str>, node: &str, at_ms: u64) -> String {
        let (event, fields) = match self {
            AuditEvent::AuthFailed => ("auth_failed", json!({})),
            AuditEvent::Denied { command, reason } => ("denied", json!({ "command": command, "why": reason })),
            AuditEvent::Promoted { key, owner, level } => {
                ("promoted", merge_json_objects(waiter_json_fields(key, owner), json!({ "priority": level.name() })))
            }
            AuditEvent::Cancelled { key, owner } => ("cancelled", waiter_json_fields(key, owner)),
            AuditEvent::Frozen { db, pattern, reason, ttl_ms, allowed_level } => (
                "frozen",
                json!({
                    "db": db, "match": bytes_to_json(pattern), "reason": bytes_to_json(reason), "ttl_ms": ttl_ms,
                    "allow": allowed_level.map(PriorityLevel::name),
                }),
            ),
            AuditEvent::Thawed { db, pattern } => ("thawed", json!({ "db": db, "match": bytes_to_json(pattern) })),
            AuditEvent::Forgotten { db, family } => ("forgotten", json!({ "db": db, "match": bytes_to_json(family) })),
            AuditEvent::CleanedUp { removed } => ("cleaned_up", json!({ "removed": removed })),
            AuditEvent::GuardEnded => ("guard_ended", json!({})),
            AuditEvent::SlowLogReset => ("slow_log_reset", json!({})),
            AuditEvent::Configured { name, value } => ("configured", json!({ "name": name, "value": value })),
            AuditEvent::UsersChanged { command, users } => {
                let users: Value = users.iter().map(|user| bytes_to_json(user)).collect();
                ("users_changed", json!({ "command": command, "users": users }))
            }
        };
        let user = bytes_to_json(&client.user);
        let client = client.session_id;
        let common = json!({
            "event": event, "user": user, "client": client, "addr": address, "node": node, "at_ms": at_ms,
        });
        merge_json_objects(common, fields).to_string()
    }
}

fn waiter_json_fields(key: &LockKey, owner: &[u8]) -> Value {
    json!({ "db": key.db, "key": bytes_to_json(&key.name), "owner": bytes_to_json(owner) })
}
