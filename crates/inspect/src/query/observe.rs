//! `LOCK.OBSERVE`. The watch link only says when to look: each observer reads the lock itself, under its client's identity.
//!
//! On a quorum, an observer can see a fence that is raised a moment later.

use lockgate_core::domain::LockKey;
use lockgate_core::group::is_group_marker;
use lockgate_locks::queue_driver::QueueDriver;
use lockgate_locks::value::parse_fence;
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::reply::{CallResult, LockReply};
use lockgate_store::{HeldLock, Store, StoreError};

use super::listing::LockListing;
use crate::holders::LockReader;
use lockgate_upstream::call::caller::LinkCaller;

/// How often a lock is read while its changes are not reported.
const POLL_INTERVAL_MS: u64 = 250;

/// The exclusive holder's fence: 0 for no holder, and -1 for a holder without one.
fn fence_of(held: Option<&HeldLock>) -> i64 {
    let holder = held.filter(|held| !held.is_reserved_for_waiter() && !is_group_marker(&held.value));
    holder.map_or(0, |held| {
        parse_fence(&held.value).filter(|fence| fence.0 > 0).map_or(-1, |fence| fence.0.cast_signed())
    })
}

pub struct LockObserver<'a> {
    pub node: &'a Node,
    pub wait_queues: &'a WaitQueues,
    pub queue_driver: &'a QueueDriver,
    pub reader: &'a LockReader,
    pub listing: &'a LockListing,
}

impl LockObserver<'_> {
    pub async fn run(self, caller: &LinkCaller, key: LockKey, seen_fence: i64, wait_ms: u64) -> CallResult {
        let deadline = self.node.clock.now().plus_ms(self.node.settings.cap_wait_ms(wait_ms));
        let mut observer = None;
        loop {
            let state = self.reader.read_lock_state(caller, &key).await;
            let now = self.node.clock.now();
            let is_over = self.node.clock.now() >= deadline;
            let look_in_ms = match state {
                Ok(state) if fence_of(state.0.as_ref()) != seen_fence => {
                    return self.listing.describe_lock(caller, &key, state).await;
                }
                Ok(_) if is_over => return Ok(LockReply::Nil),
                Ok((held, _)) => held.and_then(|held| held.left_ms).map(|left_ms| left_ms + 1),
                Err(error) if !is_over && (error.is_transient() || matches!(error, StoreError::Call(_))) => {
                    Some(POLL_INTERVAL_MS)
                }
                Err(error) => return Err(error.into()),
            };
            if self.wait_queues.is_closing() {
                return Err(LockError::ShuttingDown);
            }
            // A change before the key is watched is found by reading it once more.
            let Some(observer) = &mut observer else {
                observer = Some(self.queue_driver.observe(&key));
                continue;
            };
            let must_poll = !observer.is_key_watched() || !Store::has_single_master(caller);
            let look_at =
                look_in_ms.into_iter().chain(must_poll.then_some(POLL_INTERVAL_MS)).min().map(|ms| now.plus_ms(ms));
            tokio::select! {
                biased;
                () = observer.changed() => {}
                () = self.node.clock.sleep_until(look_at.map_or(deadline, |at| at.min(deadline))) => {}
            }
        }
    }
}
