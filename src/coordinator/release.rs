//! `LOCK.RELEASE` and `LOCK.FORCE`: a hold ends, and the lock goes to the next waiter in the same script.

use std::sync::Arc;

use super::batch::turn_at;
use super::detached::Detached;
use super::hand_over::FaultWatch;
use super::holds::HoldEnd;
use super::{Asker, Coordinator, LockReply, holder};
use crate::domain::{Fence, LockKey, OwnerId};
use crate::events::{By, What};
use crate::locks::{Event, Released, Turn};
use crate::protocol::unavailable;
use crate::store::value::Fields;
use crate::store::{Freed, Outcome, StoreError};
use crate::testing::injected_bug;
use crate::upstream::call::{CallError, Caller};

/// A release as it was sent.
pub(super) struct HoldToEnd<'a> {
    pub by: &'a By,
    pub key: &'a LockKey,
    /// `None` for `LOCK.FORCE`.
    pub owner: Option<&'a OwnerId>,
    pub fence: Option<Fence>,
    pub turn: &'a Turn,
}

/// The outcome of a release and the value that `LOCK.FORCE` took, or a whole error line.
type ReleaseResult = Result<(Outcome, Option<Arc<[u8]>>), String>;

impl Coordinator {
    pub(super) async fn release<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        key: LockKey,
        owner: OwnerId,
        fence: Option<Fence>,
    ) -> LockReply {
        let ended = self.end_hold(asker, &key, Some(owner.clone()), fence).await;
        self.release_reply(asker, &key, &owner, ended)
    }

    /// Stops renewing a released lock, and builds the reply.
    pub(super) fn release_reply<C>(
        &self,
        asker: &Asker<C>,
        key: &LockKey,
        owner: &OwnerId,
        ended: ReleaseResult,
    ) -> LockReply {
        match ended {
            Ok((outcome, _)) => {
                if outcome == Outcome::Released {
                    asker.keepalives.ends(self, key, owner);
                    self.keepalives.lets_go(key, owner.as_bytes());
                }
                LockReply::Integer(match outcome {
                    Outcome::Released => 1,
                    Outcome::HeldByAnother => 0,
                    Outcome::HeldByNobody => -1,
                })
            }
            Err(line) => LockReply::Error(line),
        }
    }

    /// `LOCK.FORCE`: ends any owner's hold and hands the lock to the next waiter.
    pub(super) async fn force<C: Caller>(self: &Arc<Self>, asker: &Asker<C>, key: LockKey) -> LockReply {
        match self.end_hold(asker, &key, None, None).await {
            Ok((outcome, taken)) => {
                if let Some(value) = taken {
                    let fence = Fields::read(&value).map_or(0, |fields| fields.fence.0);
                    let (owner, by, user) = (holder(&value).escape_ascii(), asker.session, asker.user.escape_ascii());
                    tracing::warn!(%key, %owner, fence, by, %user, "a lock was taken from its holder (LOCK.FORCE)");
                    self.tell_taken(&key, &value);
                }
                LockReply::Integer(i64::from(outcome == Outcome::Released))
            }
            Err(line) => LockReply::Error(line),
        }
    }

    /// Ends the hold of `owner`. With `None`, ends any hold and returns its value.
    pub(super) async fn end_hold<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        key: &LockKey,
        owner: Option<OwnerId>,
        fence: Option<Fence>,
    ) -> ReleaseResult {
        let event = Event::Releases { owner: owner.clone() };
        let turn = self.shards.feed(key, event, None, self.now()).and_then(|mut fed| {
            let turn = fed.release_to.take();
            self.carry_out(fed, key, &asker.service);
            turn
        });
        let (coordinator, caller, service) = (self.clone(), asker.caller.clone(), asker.service.clone());
        let (key, turn, by) = (key.clone(), turn.unwrap_or_else(|| turn_at(self.now(), 0)), asker.by());
        let work = async move {
            let _fault = FaultWatch::watch(&coordinator, &key, turn.line);
            let is_rule_key = coordinator.settings.lock_keys.matches(&key.name);
            let (name, times) = (owner.as_ref().map(OwnerId::as_bytes), coordinator.times(&turn));
            let freed = coordinator.store.release(&caller, &key, name, fence, &turn.offers, times, is_rule_key).await;
            let hold = HoldToEnd { by: &by, key: &key, owner: owner.as_ref(), fence, turn: &turn };
            coordinator.hold_has_ended(&hold, freed, &service)
        };
        Detached::new(&self.errands, work).await
    }

    /// Handles the outcome of a release script.
    pub(super) fn hold_has_ended<C: Caller>(
        self: &Arc<Self>,
        hold: &HoldToEnd<'_>,
        freed: Result<Freed, StoreError>,
        service: &C,
    ) -> ReleaseResult {
        let HoldToEnd { by, key, owner, fence, turn } = *hold;
        if let Ok(Freed { handed: Some(handed), .. }) = &freed {
            self.handed_over(key, handed, turn.at);
        }
        // Record the release before the next waiter is answered and records its own hold.
        self.note_release(by, key, owner, fence, &freed);
        let outcome = match &freed {
            Ok(freed) if freed.outcome == Outcome::HeldByAnother => Released::Kept,
            Ok(freed) => Released::Freed { handed: freed.handed.clone(), registered: freed.registered },
            Err(StoreError::Call(CallError::Lost(_))) => Released::Lost,
            Err(_) => Released::Kept,
        };
        // A release with a fence may refer to an older hold, so it ends the owner's calls only if it succeeded.
        let ends_calls = match &freed {
            Ok(freed) => fence.is_none() || freed.outcome == Outcome::Released,
            Err(_) => false,
        };
        let ends_calls_of = owner.filter(|_| ends_calls).cloned();
        if let (Some(owner), Ok(Freed { at_us: Some(at_us), .. })) = (&ends_calls_of, &freed) {
            if !injected_bug("skip-release-broadcast") {
                self.tell_released(key, owner, *at_us);
            }
        }
        self.fed(key, Event::Released { ends_calls_of, sent: turn.sent(), outcome }, service);
        freed.map(|freed| (freed.outcome, freed.taken)).map_err(|error| match error {
            // Never retried, because the same owner may have acquired the lock again in between.
            StoreError::Call(CallError::Lost(why)) => unavailable::line(format_args!(
                "the link to the upstream was lost before the reply: {why}; the lock may or may not have been released, \
                 check LOCK.INFO"
            )),
            error => error.into_line(),
        })
    }

    /// Updates the hold registry, statistics and events after a release.
    fn note_release(
        &self,
        by: &By,
        key: &LockKey,
        owner: Option<&OwnerId>,
        fence: Option<Fence>,
        freed: &Result<Freed, StoreError>,
    ) {
        let Ok(Freed { outcome, since_ms, taken, .. }) = freed else { return };
        if *outcome != Outcome::HeldByAnother {
            self.holds.unindex(key, owner);
        }
        match outcome {
            Outcome::Released => {
                let by_force = owner.is_none();
                let owner = owner.map(OwnerId::as_bytes).or(taken.as_deref().map(holder)).unwrap_or_default();
                let held_us = self.hold_ends(key, HoldEnd::Upstream { since_ms: *since_ms });
                let fence = fence.or(taken.as_deref().and_then(Fields::read).map(|fields| fields.fence));
                let what = if by_force { What::Forced { held_us } } else { What::Released { held_us } };
                self.happens_by(Some(by), what, key, owner, fence, self.now());
            }
            Outcome::HeldByNobody => {
                self.is_found_free(key);
                if let Some(owner) = owner {
                    self.happens(What::FoundOver, key, owner.as_bytes(), None, self.now());
                }
            }
            Outcome::HeldByAnother => {}
        }
    }
}
