//! Audit events for denied commands, and for commands that change something other than a lock's holder.

use std::sync::atomic::Ordering;

use super::set_nx::is_about_rights;
use super::{Asker, Coordinator, LockReply};
use crate::commands::lock_args::{LockCommand, SlowLogArgs};
use crate::domain::{Db, LockKey};
use crate::events::{Deed, What};

impl Coordinator {
    /// Counts and audits the outcome of `command`.
    pub(super) fn note_reply<C>(&self, asker: &Asker<C>, command: LockCommand, reply: &LockReply) {
        if let LockReply::Error(_) = reply {
            let key = command.keys().first().map(|name| LockKey::at(asker.db, name.clone()));
            self.note_refusal(asker, key.as_ref(), reply);
        } else if command.is_about_others()
            && let Some(deed) = deed(asker.db, command, reply)
        {
            self.events.is_done(&deed, &asker.by(), self.unix_ms());
        }
    }

    /// Counts and audits `reply` if it denies the user a command on `key`.
    pub(super) fn note_refusal<C>(&self, asker: &Asker<C>, key: Option<&LockKey>, reply: &LockReply) {
        let LockReply::Error(why) = reply else { return };
        self.denied.fetch_add(u64::from(is_about_rights(why)), Ordering::Relaxed);
        if let Some(key) = key.filter(|_| is_refusal_of_user(why)) {
            self.happens_by(Some(&asker.by()), What::Denied { why }, key, b"", None, self.now());
        }
    }
}

/// Whether the error is a permission error or a per-user limit.
pub(super) fn is_refusal_of_user(line: &str) -> bool {
    line.starts_with("LIMIT ") || is_about_rights(line)
}

/// The audit event for `command`, if `reply` shows that it took effect.
fn deed(db: Db, command: LockCommand, reply: &LockReply) -> Option<Deed> {
    let at = |name| LockKey::at(db, name);
    Some(match (command, reply) {
        (LockCommand::Promote { key, owner, level }, LockReply::Integer(_)) => {
            Deed::Promoted { key: at(key), owner: owner.as_bytes().to_vec(), level }
        }
        (LockCommand::Cancel { key, owner }, LockReply::Integer(1)) => {
            Deed::Cancelled { key: at(key), owner: owner.as_bytes().to_vec() }
        }
        (LockCommand::Cleanup, LockReply::Integer(removed)) => Deed::CleanedUp { removed: *removed },
        (LockCommand::SlowLog(SlowLogArgs::Reset), reply) if *reply == LockReply::ok() => Deed::SlowLogReset,
        _ => return None,
    })
}
