//! `LOCK.RELEASE` and `LOCK.RELEASEALL`, and the release behind `LOCK.FORCE`: a hold ends, and the lock goes to the next waiter in the same script.

use std::borrow::Cow;
use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{Fence, LockKey, MonotonicTime, OwnerId};
use lockgate_core::group::is_group_marker;
use lockgate_core::value::{LockValue, owner_of};
use lockgate_node::Node;
use lockgate_node::clock::Clock;
use lockgate_node::error::LockError;
use lockgate_node::hold_id::HoldId;
use lockgate_node::peers::ReleaseNotice;
use lockgate_node::reply::{CallResult, LockReply, integer};
use lockgate_node::settings::LockSettings;
use lockgate_node::tasks::DetachOnDrop;
use lockgate_store::{
    BatchOperation, BatchScriptCall, HolderOutcome, ReleaseScriptReply, ScriptContext, ScriptReply, StoreError,
};
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;

use super::admission::Admission;
use crate::context::RequestContext;
use crate::events::{self, EndCause, Ended, EventStream, HoldChange};
use crate::holds::{Holds, KeepaliveRegistry};
use crate::logic::queue::{Event, GrantInput, ReleaseScriptOutcome};
use crate::queue_driver::script_context;
use crate::queue_driver::{QueueDriver, QueuePanicGuard, empty_grant_input};
use crate::value::parse_fence;
use crate::wait_queues::WaitQueues;

/// The outcome of a release, and the values that have ended if it was forced or they were shared or counted.
pub(super) type ReleaseResult = Result<(HolderOutcome, Vec<Arc<[u8]>>), LockError>;

/// Ends holds, and passes the outcome to the queues, the holds and the peers.
pub struct Releaser {
    pub node: Arc<Node>,

    pub wait_queues: Arc<WaitQueues>,
    pub queue_driver: Arc<QueueDriver>,
    pub holds: Arc<Holds>,
    pub keepalives: Arc<KeepaliveRegistry>,
    pub stream: EventStream,
    pub admission: Arc<Admission>,
}

/// A release that is about to be sent, or is in flight.
pub struct Release {
    key: LockKey,
    is_rule_key: bool,
    /// `None` for `LOCK.FORCE`.
    owner: Option<OwnerId>,
    fence: Option<Fence>,
    /// The value of the only hold that a `LOCK.FORCE` may end.
    forced_value: Option<Arc<[u8]>>,
    grant_input: GrantInput,
}

impl Release {
    /// A release that offers the lock to no waiter of this node. Without an `owner`, it ends any hold.
    #[inline]
    pub fn new(
        settings: &LockSettings,
        key: LockKey,
        owner: Option<OwnerId>,
        fence: Option<Fence>,
        now: MonotonicTime,
    ) -> Release {
        // `force` has found that a key of a fair rule is a lock.
        let is_rule_key = settings.is_rule_key(&key) || (owner.is_none() && settings.is_fair_key(&key));
        Release { key, is_rule_key, owner, fence, forced_value: None, grant_input: empty_grant_input(now, 0) }
    }

    /// Announces the release to the key's queue, if it has one, and offers the lock to its best waiters.
    pub fn offer_to_waiters(&mut self, wait_queues: &WaitQueues, queues: &Arc<QueueDriver>, service: &LinkCaller) {
        let event = Event::Release { owner: self.owner.clone() };
        let Some(mut effects) = wait_queues.dispatch_event(&self.key, event, None, self.grant_input.sent_at) else {
            return;
        };
        if let Some(grant_input) = effects.release_input.take() {
            self.grant_input = grant_input;
        }
        queues.execute_effects(effects, &self.key, service);
    }

    #[inline]
    pub fn script_call(&self) -> BatchScriptCall<'_> {
        let operation = match &self.forced_value {
            Some(value) => BatchOperation::Release(Some(owner_of(value)), parse_fence(value)),
            None => BatchOperation::Release(self.owner.as_ref().map(OwnerId::as_bytes), self.fence),
        };
        BatchScriptCall {
            key: &self.key,
            is_rule_key: self.is_rule_key,
            offered_waiters: &self.grant_input.candidates,
            operation,
            needs_previous_grant: false,
        }
    }

    pub fn script_context(&self, clock: &Clock) -> ScriptContext {
        script_context(clock, &self.grant_input)
    }

    /// Handles the reply to a `LOCK.RELEASE`.
    pub fn finish(
        &self,
        releaser: &Releaser,
        ctx: &RequestContext,
        reply: Result<ScriptReply, StoreError>,
    ) -> CallResult {
        let ended = self.on_reply(releaser, ctx.client_identity(), reply, &ctx.service_link);
        let result = release_reply(releaser, ctx, &self.key, self.owner.as_ref(), ended);
        releaser.admission.record_denial(ctx, Some(&self.key), &result);
        result
    }

    #[inline]
    fn on_reply(
        &self,
        releaser: &Releaser,
        client: &EventClient,
        reply: Result<ScriptReply, StoreError>,
        service: &LinkCaller,
    ) -> ReleaseResult {
        let Releaser { node, wait_queues, .. } = releaser;
        let Node { clock, store, .. } = &**node;
        let Release { key, owner, fence, grant_input, .. } = self;
        let _panic_guard = QueuePanicGuard::new(wait_queues, key, grant_input.queue_id);
        let context = self.script_context(clock);
        let ends_any_hold = owner.is_none() && self.forced_value.is_none();
        let mut freed = reply
            .and_then(|reply| store.parse_release_reply(reply, key, ends_any_hold, &grant_input.candidates, context));
        if let (Some(value), Ok(freed)) = (&self.forced_value, &mut freed)
            && freed.outcome == HolderOutcome::Applied
            && freed.ended_shared.is_empty()
        {
            freed.forced_value = Some(value.clone());
        }
        SentRelease { releaser, client, key, owner: owner.as_ref(), fence: *fence, grant_input }
            .on_result(freed, service)
    }
}

/// Stops renewing a released lock, and builds the reply.
fn release_reply(
    releaser: &Releaser,
    ctx: &RequestContext,
    key: &LockKey,
    owner: Option<&OwnerId>,
    ended: ReleaseResult,
) -> CallResult {
    let (outcome, values) = ended?;
    Ok(LockReply::Integer(match outcome {
        HolderOutcome::Applied => {
            if let Some(owner) = owner {
                let hold_key = values.first().map_or(Cow::Borrowed(key), |value| key.for_value(value));
                if !ctx.keepalives.stop_renewing(&releaser.keepalives, &hold_key, owner) {
                    ctx.keepalives.warn_if_renewed_elsewhere(&releaser.keepalives, &hold_key, owner, &ctx.client);
                }
            }
            1
        }
        HolderOutcome::HeldByAnother => 0,
        HolderOutcome::NotHeld => -1,
    }))
}

/// `LOCK.RELEASEALL`: returns the number of locks released, or the first error. An error does not stop the other releases.
pub async fn release_all(
    releaser: &Arc<Releaser>,
    ctx: &RequestContext,
    keys: Vec<LockKey>,
    owner: OwnerId,
) -> CallResult {
    let releases = keys.iter().map(async |key| {
        let ended = end_hold(releaser, ctx, key.clone(), Some(owner.clone())).await;
        release_reply(releaser, ctx, key, Some(&owner), ended)
    });
    let mut released = 0;
    for reply in join_all(releases).await {
        released += u64::from(reply? == LockReply::Integer(1));
    }
    Ok(integer(released))
}

/// Sends a release as a batch of one. If `owner` is `None`, it releases the lock whoever holds it, and returns the removed value.
pub fn end_hold(
    releaser: &Arc<Releaser>,
    ctx: &RequestContext,
    key: LockKey,
    owner: Option<OwnerId>,
) -> DetachOnDrop<ReleaseResult> {
    send_release(releaser, ctx, Release::new(&releaser.node.settings, key, owner, None, releaser.node.clock.now()))
}

/// Like [`end_hold`] without an owner, but ends only the hold that had `value`.
pub fn force_hold(
    releaser: &Arc<Releaser>,
    ctx: &RequestContext,
    key: LockKey,
    value: Arc<[u8]>,
) -> DetachOnDrop<ReleaseResult> {
    let release = Release::new(&releaser.node.settings, key, None, None, releaser.node.clock.now());
    send_release(releaser, ctx, Release { forced_value: Some(value), ..release })
}

fn send_release(releaser: &Arc<Releaser>, ctx: &RequestContext, mut release: Release) -> DetachOnDrop<ReleaseResult> {
    let Releaser { node, wait_queues, .. } = &**releaser;
    let Node { tasks, .. } = &**node;
    release.offer_to_waiters(wait_queues, &releaser.queue_driver, &ctx.service_link);
    let releaser = releaser.clone();
    let caller = ctx.client_link.clone();
    let service = ctx.service_link.clone();
    let client = ctx.client.clone();
    DetachOnDrop::new(tasks, async move {
        let Releaser { node, wait_queues, .. } = &*releaser;
        let Node { clock, store, .. } = &**node;
        let _panic_guard = QueuePanicGuard::new(wait_queues, &release.key, release.grant_input.queue_id);
        let reply = store.run_batch_of_one(&caller, release.script_call(), release.script_context(clock)).await;
        release.on_reply(&releaser, &client, reply, &service)
    })
}

/// The arguments of a release script that was sent, kept for handling its reply.
pub struct SentRelease<'a> {
    pub releaser: &'a Releaser,
    pub client: &'a EventClient,
    pub key: &'a LockKey,
    /// `None` for `LOCK.FORCE`.
    pub owner: Option<&'a OwnerId>,
    pub fence: Option<Fence>,
    pub grant_input: &'a GrantInput,
}

impl SentRelease<'_> {
    /// Handles the outcome of the release script, and tells the peers.
    pub fn on_result(&self, freed: Result<ReleaseScriptReply, StoreError>, service: &LinkCaller) -> ReleaseResult {
        let SentRelease { releaser, key, owner, fence, grant_input, .. } = *self;

        if let Ok(freed) = &freed {
            // Record the release before the next waiter is answered and records its own hold.
            self.record_outcome(freed);
        }
        let outcome = match &freed {
            Ok(ReleaseScriptReply { group: Some(step), .. }) => {
                let observed_lock = releaser.queue_driver.apply_group_step(key, step, grant_input.sent_at);
                ReleaseScriptOutcome::Group { observed_lock, registered: step.registered }
            }
            Ok(freed) if freed.outcome != HolderOutcome::HeldByAnother => {
                ReleaseScriptOutcome::Freed { recipient: freed.hand_over.clone(), registered: freed.registered_waiter }
            }
            Err(StoreError::Call(CallError::Lost(_))) => ReleaseScriptOutcome::ReplyLost,
            _ => ReleaseScriptOutcome::Unchanged,
        };
        // A release with a fence may refer to an older hold, so it ends the owner's calls only if it succeeded.
        let ends_calls = freed.as_ref().is_ok_and(|freed| fence.is_none() || freed.outcome == HolderOutcome::Applied);
        let ends_calls_of = owner.filter(|_| ends_calls).cloned();
        if let Ok(freed) = &freed {
            let notice =
                freed.released_at_us.and_then(|at_us| Some(ReleaseNotice { owner: ends_calls_of.clone()?, at_us }));
            releaser.queue_driver.announce_to_peers(key, notice, freed.hand_over.as_ref());
        }
        let event = Event::ReleaseReply { ends_calls_of, sent: grant_input.to_sent_script(), outcome };
        releaser.queue_driver.apply_event(key, event, service);
        let freed = freed.map_err(|error| LockError::from_unretried_script(error, "released"))?;
        let mut values = freed.ended_shared;
        if let Some(value) = freed.forced_value.filter(|value| !is_group_marker(value)) {
            values.push(value);
        }
        Ok((freed.outcome, values))
    }

    /// Reports the holds that have ended, and measures the hand-over.
    fn record_outcome(&self, freed: &ReleaseScriptReply) {
        let SentRelease { releaser, key, owner, grant_input, .. } = *self;
        let Releaser { node, holds, stream, .. } = releaser;
        let Node { clock, .. } = &**node;
        if let Some(recipient) = &freed.hand_over {
            stream.emit(events::Event::HandedOver { key, recipient, since: grant_input.sent_at }, clock.now());
        }
        match freed.outcome {
            HolderOutcome::Applied if freed.ended_shared.is_empty() => {
                self.record_end(key, freed.ended_fence, freed.acquired_at_ms, freed.forced_value.as_deref());
            }
            HolderOutcome::Applied => {
                for (value, hold) in
                    freed.ended_shared.iter().filter_map(|value| Some((value, LockValue::parse(value)?)))
                {
                    self.record_end(&key.for_holder(hold.owner), hold.fence, Some(hold.acquired_at_ms), Some(value));
                }
            }
            HolderOutcome::NotHeld => {
                let name = owner.map(OwnerId::as_bytes).unwrap_or_default();
                let ended = Ended { cause: EndCause::FoundFree, owner: name, hold: None, fence: None, client: None };
                holds.apply(key, HoldChange::Ended(ended), clock.now());
            }
            HolderOutcome::HeldByAnother => {}
        }
        if let Some(owner) = owner.filter(|_| freed.outcome != HolderOutcome::Applied) {
            holds.report_missing_hold(key, (owner.as_bytes(), false), self.client);
        }
    }

    /// Records the end of one hold. `key` is the lock or a hold key.
    #[inline]
    fn record_end(&self, key: &LockKey, ended_fence: Fence, since_ms: Option<u64>, value: Option<&[u8]>) {
        let SentRelease { releaser, client, owner, fence, .. } = *self;
        let ended = Ended {
            cause: if owner.is_some() { EndCause::Released { since_ms } } else { EndCause::Forced { since_ms } },
            owner: owner.map(OwnerId::as_bytes).or(value.map(owner_of)).unwrap_or_default(),
            hold: HoldId::from_number(ended_fence.0),
            fence: fence.or(value.and_then(parse_fence)),
            client: Some(client),
        };
        releaser.holds.apply(key, HoldChange::Ended(ended), releaser.node.clock.now());
    }
}
