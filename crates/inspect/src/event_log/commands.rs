//! Audits the commands that change something for other clients.

use lockgate_core::domain::{Db, LockKey};
use lockgate_node::reply::LockReply;
use lockgate_node::token_digest::OwnerSource;
use lockgate_resp::commands::lock_args::{FreezeArgs, LockCommand, SlowLogArgs};
use lockgate_telemetry::events::{AuditEvent, EventClient};

use super::EventLog;

impl EventLog {
    pub fn audit_command(&self, client: &EventClient, db: Db, command: LockCommand, reply: &LockReply) {
        if let Some(mut event) = audit_event(db, command, reply) {
            if let AuditEvent::Promoted { key, owner, .. } | AuditEvent::Cancelled { key, owner } = &mut event {
                *owner = self.logged_owner(key, owner, OwnerSource::Unknown).into_owned();
            }
            self.hub.emit_audit_event(&event, client, self.clock.now_unix_ms());
        }
    }
}

/// The audit event for `command`, if `reply` shows that it took effect.
fn audit_event(db: Db, command: LockCommand, reply: &LockReply) -> Option<AuditEvent> {
    let at = |name| LockKey::from_shared_name(db, name);
    Some(match (command, reply) {
        (LockCommand::Promote { key, owner, priority }, LockReply::Integer(_)) => {
            AuditEvent::Promoted { key: at(key), owner: owner.as_bytes().to_vec(), level: priority }
        }
        (LockCommand::Cancel { key, owner }, LockReply::Integer(1)) => {
            AuditEvent::Cancelled { key: at(key), owner: owner.as_bytes().to_vec() }
        }
        (LockCommand::Freeze(FreezeArgs { pattern, reason, ttl_ms, allowed_level }), _) => {
            AuditEvent::Frozen { db, pattern, reason, ttl_ms, allowed_level }
        }
        (LockCommand::Thaw { pattern }, LockReply::Integer(1)) => AuditEvent::Thawed { db, pattern },
        (LockCommand::Forget { family }, LockReply::Integer(1)) => AuditEvent::Forgotten { db, family },
        (LockCommand::EndGuard, LockReply::Integer(1)) => AuditEvent::GuardEnded,
        (LockCommand::Cleanup, LockReply::Integer(removed)) => AuditEvent::CleanedUp { removed: *removed },
        (LockCommand::SlowLog(SlowLogArgs::Reset), reply) if *reply == LockReply::ok() => AuditEvent::SlowLogReset,
        _ => return None,
    })
}
