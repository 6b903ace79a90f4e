//! What `LOCK.POLL` reports: the end of an `ASYNC` call, or the loss of a renewed lock.

use std::rc::Rc;

use lockgate_core::domain::{Fence, OwnerId};
use lockgate_node::reply::{LockReply, bulk, integer};

use super::call::{AsyncCall, CallContext, CallEnd, RecordedGrant};
use super::limits::Reservation;
use crate::events::{EndCause, Ended, HoldChange};
use crate::renewal::LostLock;

pub enum Outcome {
    Ended(EndedCall),
    Lost(LostLock, Reservation),
}

/// Dropping this before it is delivered undoes its grant.
pub struct EndedCall {
    call: Rc<AsyncCall>,
    end: Option<CallEnd>,
}

impl Outcome {
    pub fn of_call(call: Rc<AsyncCall>, end: CallEnd) -> Self {
        Outcome::Ended(EndedCall { call, end: Some(end) })
    }

    pub fn bytes(&self) -> u64 {
        match self {
            Outcome::Ended(ended) => ended.call.reservation.bytes(),
            Outcome::Lost(_, reservation) => reservation.bytes(),
        }
    }

    /// The map for the client, which is taken to have received it.
    pub fn deliver(self) -> LockReply {
        match self {
            Outcome::Ended(mut ended) => {
                let end = ended.end.take();
                let call = &ended.call;
                let (event, granted, reason) = match end {
                    Some(CallEnd::Granted(granted)) => ("granted", Some(granted), None),
                    Some(CallEnd::TimedOut) => ("timeout", None, None),
                    Some(CallEnd::Cancelled(reason)) => ("cancelled", None, Some(reason.to_owned())),
                    None => unreachable!("only its delivery takes a call's end"),
                    Some(CallEnd::Failed(error)) => ("failed", None, Some(error.to_string())),
                };
                let fence = granted.as_ref().map(|granted| granted.grant.fence);
                let ttl_ms = granted.map(|granted| remaining_lease_ms(call, &granted));
                outcome_map(event, &call.key().name, &call.args.owner, fence, ttl_ms, reason.as_deref())
            }
            Outcome::Lost(LostLock { key, owner, fence, reason }, _) => {
                outcome_map("lost", &key, &owner, Some(fence), None, Some(reason))
            }
        }
    }
}

fn outcome_map(
    event: &str,
    key: &[u8],
    owner: &OwnerId,
    fence: Option<Fence>,
    ttl_ms: Option<u64>,
    reason: Option<&str>,
) -> LockReply {
    LockReply::Map(vec![
        ("event", bulk(event)),
        ("key", bulk(key)),
        ("owner", bulk(owner.as_bytes())),
        ("fence", fence.map_or(LockReply::Nil, |fence| integer(fence.0))),
        ("ttl", ttl_ms.map_or(LockReply::Nil, integer)),
        ("reason", reason.map_or(LockReply::Nil, bulk)),
    ])
}

/// What is left of the lease at least, with the renewals and extensions that this node has seen. 0 if it has seen the hold end.
fn remaining_lease_ms(call: &AsyncCall, granted: &RecordedGrant) -> u64 {
    let CallContext { acquirer, ctx } = &*call.context;
    let value = &granted.grant.value;
    let now = acquirer.node.clock.now();
    let Some(lease) = call.recorded_lease(&granted.grant) else { return 0 };
    let hold_key = call.key().for_value(value);
    let first_left_us = granted.earliest_start.plus_ms(granted.lease_ms).micros_since(now);
    let left_us = if Some(lease) == granted.first_lease {
        first_left_us
    } else if acquirer.keepalives.is_renewed(&hold_key, call.args.owner.as_bytes()) {
        acquirer
            .keepalives
            .check_loss_deadline(&hold_key, call.args.owner.as_bytes(), now)
            .min(lease.end)
            .micros_since(now)
    } else {
        // An extension is recorded when its reply comes. It may have begun as early as the grant, or belong to the previous holder.
        lease.end.micros_since(now).saturating_sub(now.micros_since(granted.earliest_start)).min(first_left_us)
    };
    (left_us / 1000).min(acquirer.holds.remaining_hold_ms(call.key(), &ctx.user, value).unwrap_or(u64::MAX))
}

impl Drop for EndedCall {
    fn drop(&mut self) {
        let Some(CallEnd::Granted(RecordedGrant { grant, is_new: true, lease_ms, .. })) = self.end.take() else {
            return;
        };
        let CallContext { acquirer, ctx } = &*self.call.context;
        let hold_key = self.call.key().for_value(&grant.value);
        ctx.keepalives.stop_renewing_grant(&acquirer.keepalives, &hold_key, &grant.value);
        // The owner may have repeated, resumed or extended the hold elsewhere. The undo then finds another value, and the hold goes on.
        let hold = acquirer.holds.table().open_hold(&hold_key);
        if hold.is_some_and(|hold| hold.id.fence() == Some(grant.fence) && hold.client.session_id == ctx.session_id) {
            let ended = Ended::of_value(EndCause::Disconnected, &grant.value);
            acquirer.holds.apply(&hold_key, HoldChange::Ended(ended), acquirer.node.clock.now());
        }
        acquirer.queue_driver.undo_grant(self.call.key(), grant.value, lease_ms, &ctx.service_link);
    }
}
