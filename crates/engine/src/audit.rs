//! Audit events for denied commands, and for commands that change something other than a lock's holder.

use std::sync::atomic::Ordering;

use super::set_nx::is_permission_error;
use super::{LockReply, LockService, RequestContext};
use lockgate_core::domain::{Db, LockKey};
use lockgate_resp::commands::lock_args::{LockCommand, SlowLogArgs};
use lockgate_telemetry::events::{AuditEvent, LockEventKind};

impl LockService {
    /// Counts and audits the outcome of `command`.
    pub(super) fn record_reply<C>(&self, ctx: &RequestContext<C>, command: LockCommand, reply: &LockReply) {
        if let LockReply::Error(_) = reply {
            let key = command.keys().first().map(|name| LockKey::from_shared_name(ctx.db, name.clone()));
            self.record_denial(ctx, key.as_ref(), reply);
        } else if command.affects_other_clients()
            && let Some(audit_event) = audit_event(ctx.db, command, reply)
        {
            self.events.emit_audit_event(&audit_event, &ctx.client_identity(), self.unix_ms());
        }
    }

    /// Counts and audits `reply` if it denies the user a command on `key`.
    pub(super) fn record_denial<C>(&self, ctx: &RequestContext<C>, key: Option<&LockKey>, reply: &LockReply) {
        let LockReply::Error(why) = reply else { return };
        self.denied_count.fetch_add(u64::from(is_permission_error(why)), Ordering::Relaxed);
        if let Some(key) = key.filter(|_| is_user_denial(why)) {
            self.emit_client_event(
                Some(&ctx.client_identity()),
                LockEventKind::Denied { reason: why },
                key,
                b"",
                None,
                self.now(),
            );
        }
    }
}

/// Whether the error is a permission error or a per-user limit.
pub(super) fn is_user_denial(line: &str) -> bool {
    line.starts_with("LIMIT ") || is_permission_error(line)
}

/// The audit event for `command`, if `reply` shows that it took effect.
fn audit_event(db: Db, command: LockCommand, reply: &LockReply) -> Option<AuditEvent> {
    let at = |name| LockKey::from_shared_name(db, name);
    Some(match (command, reply) {
        (LockCommand::Promote { key, owner, level }, LockReply::Integer(_)) => {
            AuditEvent::Promoted { key: at(key), owner: owner.as_bytes().to_vec(), level }
        }
        (LockCommand::Cancel { key, owner }, LockReply::Integer(1)) => {
            AuditEvent::Cancelled { key: at(key), owner: owner.as_bytes().to_vec() }
        }
        (LockCommand::Cleanup, LockReply::Integer(removed)) => AuditEvent::CleanedUp { removed: *removed },
        (LockCommand::SlowLog(SlowLogArgs::Reset), reply) if *reply == LockReply::ok() => AuditEvent::SlowLogReset,
        _ => return None,
    })
}
