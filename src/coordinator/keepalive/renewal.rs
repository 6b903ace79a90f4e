//! One renewal of one lock, and what is done where it comes too late.

use std::rc::{Rc, Weak};
use std::sync::Arc;

use super::super::detached::Errand;
use super::super::holds::HoldEnd;
use super::super::{Coordinator, holder};
use super::KeepaliveConnection;
use super::kept::KeptLock;
use crate::commands::lock_args::Bond;
use crate::domain::{LockKey, Moment, OwnerId};
use crate::events::What;
use crate::locks::Event;
use crate::observe::fault::{Fault, caught};
use crate::store::StoreError;
use crate::store::value::{Fields, is_same_hold};
use crate::upstream::call::Caller;

/// The last lease outlasts the time for which a lock may be held by so much.
const LAST_MARGIN_MS: u64 = 50;

/// Why a lock was lost that could have been renewed.
const HELD_TOO_LONG: &str = "max_hold";

/// How the locks of one database are renewed and released, whatever leads there.
pub(super) trait RenewalWay {
    /// Renews the lock of `key` once; `connection` is told when it is due again.
    fn renew(self: Rc<Self>, key: LockKey, connection: Weak<KeepaliveConnection>);
    /// Its connection has closed: an ephemeral lock is released.
    fn connection_has_closed(&self, key: &LockKey, lock: &KeptLock);
    /// Something is under way that nobody waits for.
    fn errand(&self) -> Errand;
}

/// Lockgate's own link, in one database.
pub(super) struct Service<C> {
    pub coordinator: Arc<Coordinator>,
    pub caller: C,
}

/// What stands in the key instead of a grant that was to be renewed.
enum FoundInstead {
    /// The same hold, which another call of its owner has repeated since: its value now.
    Repeated(Arc<[u8]>),
    /// Its owner has let go of it, or holds the key anew by another call.
    Let,
    /// It was lost, and how.
    Lost(&'static str),
}

impl<C: Caller> RenewalWay for Service<C> {
    fn renew(self: Rc<Self>, key: LockKey, connection: Weak<KeepaliveConnection>) {
        tokio::task::spawn_local(async move {
            let pause_ms = match caught(self.renewed(&key, &connection)).await {
                Ok(pause_ms) => pause_ms,
                Err(Fault) => Some(1),
            };
            if let (Some(connection), Some(pause_ms)) = (connection.upgrade(), pause_ms) {
                connection.is_due_in(&self.coordinator, &key, pause_ms);
            }
        });
    }

    fn connection_has_closed(&self, key: &LockKey, lock: &KeptLock) {
        let (coordinator, owner) = (&self.coordinator, holder(&lock.value));
        coordinator.keepalives.ends(key, owner);
        if lock.bond != Bond::Ephemeral {
            return;
        }
        let held_us = coordinator.hold_ends(key, HoldEnd::AsNoted);
        let fence = Fields::read(&lock.value).map(|fields| fields.fence);
        coordinator.happens(What::Released { held_us }, key, owner, fence, coordinator.now());
        let event = Event::GivesBack { value: lock.value.clone(), lease_ms: lock.lease_ms };
        let fed = coordinator.shards.feed_always(key, event, coordinator.now());
        coordinator.carry_out(fed, key, &self.caller);
    }

    fn errand(&self) -> Errand {
        self.coordinator.errands.begin()
    }
}

impl<C: Caller> Service<C> {
    /// Renews once. After how many ms it is due again; `None` where there is nothing left to renew.
    async fn renewed(&self, key: &LockKey, connection: &Weak<KeepaliveConnection>) -> Option<u64> {
        let (value, ends, lease_ms) = {
            let connection = connection.upgrade()?;
            let mut kept = connection.kept.borrow_mut();
            let lock = kept.get_mut(key)?;
            (lock.value.clone(), lock.ends, lock.lease_ms)
        };
        let coordinator = &self.coordinator;
        let left_ms = ends.since_us(coordinator.now()) / 1000;
        if left_ms == 0 {
            self.is_held_no_longer(key, &value, connection);
            return None;
        }
        // It ends by this node's hand; should the process be gone by then, soon afterwards.
        let last_ms = left_ms.saturating_add(LAST_MARGIN_MS);
        let (lease_ms, is_last) = (lease_ms.min(last_ms), last_ms < lease_ms);
        match coordinator.store.renew(&self.caller, key, &value, lease_ms).await {
            Ok(true) => {
                let now = coordinator.now();
                coordinator.holds.by_key.extended(key, lease_ms, now);
                coordinator.fed(key, Event::Extended { lease_ms }, &self.caller);
                let connection = connection.upgrade()?;
                connection.kept.borrow_mut().get_mut(key)?.until = now.plus_ms(lease_ms);
                Some(if is_last { lease_ms } else { (lease_ms / 2).max(1) })
            }
            // Whichever way, this grant is over.
            Ok(false) => self.look_what_became(key, &value, connection).await,
            // The key is none that a lock can be.
            Err(error) if error.is_wrong_type() => self.look_what_became(key, &value, connection).await,
            Err(error) => {
                tracing::debug!(%key, %error, "could not renew a lease; retrying");
                Some(retry_pause_ms(lease_ms))
            }
        }
    }

    /// The lock was held for as long as it may be: it goes to the next, and its holder is told.
    fn is_held_no_longer(&self, key: &LockKey, value: &Arc<[u8]>, connection: &Weak<KeepaliveConnection>) {
        let coordinator = &self.coordinator;
        let Some(connection) = connection.upgrade() else { return };
        let lock = connection.kept.borrow_mut().take(key, |lock| Arc::ptr_eq(&lock.value, value));
        let Some(lock) = lock else { return };
        coordinator.keepalives.ends(key, holder(value));
        coordinator.holds.unindex(key, None);
        connection.has_lost(coordinator, key, &lock, HELD_TOO_LONG);
        let event = Event::GivesBack { value: value.clone(), lease_ms: lock.lease_ms };
        let fed = coordinator.shards.feed_always(key, event, coordinator.now());
        coordinator.carry_out(fed, key, &self.caller);
    }

    /// The upstream has renewed nothing: `value` is not there any more.
    async fn look_what_became(
        &self,
        key: &LockKey,
        value: &Arc<[u8]>,
        connection: &Weak<KeepaliveConnection>,
    ) -> Option<u64> {
        let (coordinator, owner) = (&self.coordinator, OwnerId::new(holder(value))?);
        // Renamed, or taken anew over this connection, while the renewal was on its way.
        let is_this = |lock: &KeptLock| Arc::ptr_eq(&lock.value, value);
        let (until, lease_ms) = {
            let connection = connection.upgrade()?;
            let mut kept = connection.kept.borrow_mut();
            match kept.get_mut(key)? {
                lock if is_this(lock) => (lock.until, lock.lease_ms),
                _ => return Some(1),
            }
        };
        let found = match coordinator.keepalives.has_let_go(key, owner.as_bytes()) {
            true => Ok(FoundInstead::Let),
            false => coordinator.found_instead(&self.caller, key, &owner, value, until).await,
        };
        let Ok(found) = found else { return Some(retry_pause_ms(lease_ms)) };
        let connection = connection.upgrade()?;
        let mut kept = connection.kept.borrow_mut();
        let lock = kept.get_mut(key)?;
        if !is_this(lock) {
            return Some(1);
        }
        if let FoundInstead::Repeated(now) = found {
            // Another call of the owner's has repeated this hold: it is renewed on, but the end of this connection does not
            // touch it any more.
            (lock.value, lock.bond) = (now, Bond::KeepAlive);
            return Some(1);
        }
        let lock = kept.take(key, is_this)?;
        drop(kept);
        // It may have been let go of over another connection while that was found out.
        let has_let_go = coordinator.keepalives.has_let_go(key, owner.as_bytes());
        coordinator.keepalives.ends(key, owner.as_bytes());
        if let (false, FoundInstead::Lost(reason)) = (has_let_go, found) {
            connection.has_lost(coordinator, key, &lock, reason);
        }
        None
    }
}

/// The pause after a renewal of which nothing was heard.
fn retry_pause_ms(lease_ms: u64) -> u64 {
    (lease_ms / 8).clamp(1, 1000)
}

impl Coordinator {
    /// What has become of the grant `value` that was renewed until `until`.
    async fn found_instead<C: Caller>(
        &self,
        service: &C,
        key: &LockKey,
        owner: &OwnerId,
        value: &[u8],
        until: Moment,
    ) -> Result<FoundInstead, StoreError> {
        let now = self.now();
        let held = match self.store.look(service, key, true).await {
            Ok(held) => held,
            Err(error) if error.is_wrong_type() => return Ok(FoundInstead::Lost("taken")),
            Err(error) => return Err(error),
        };
        Ok(match held {
            Some(held) if is_same_hold(&held.value, value) => FoundInstead::Repeated(held.value),
            Some(held) if holder(&held.value) == owner.as_bytes() => FoundInstead::Let,
            _ if now >= until => FoundInstead::Lost("expired"),
            Some(_) => FoundInstead::Lost("taken"),
            None => FoundInstead::Lost("freed"),
        })
    }

    pub(super) fn note_loss(&self, key: &LockKey, owner: &OwnerId, value: &[u8], reason: &str) {
        self.holds.by_key.ended(key, self.now());
        let fence = Fields::read(value).map(|fields| fields.fence);
        self.happens(What::Lost { reason }, key, owner.as_bytes(), fence, self.now());
        let fence = fence.map_or(0, |fence| fence.0);
        tracing::warn!(%key, owner = %owner.as_bytes().escape_ascii(), fence, reason, "a renewed lock was lost");
    }
}
