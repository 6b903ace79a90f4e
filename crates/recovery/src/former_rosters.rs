//! Deletes the rosters that a resharding leaves behind. A master's roster is in its lowest slot, which is the first that is moved.

use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use lockgate_core::recovery::SlotSet;
use lockgate_store::StoreError;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::lock_masters::KeyRange;
use lockgate_upstream::router::Router;
use tokio::time::Instant;

use crate::context::RecoveryContext;
use crate::logic::register::register_fields;
use crate::masters::wait_until_in_use;
use crate::storage::{delete_roster, delete_roster_fields, read_roster};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Until then, a node with an older map may still write there.
const KEPT_GRACES: u32 = 2;
/// A roster that lists a lease index is kept for its successor, and looked at this often.
const ATTEMPTS_MAX: u32 = 20;
const CONCURRENT_DELETIONS: usize = 64;

/// Runs until dropped.
pub async fn delete_former_rosters(recovery: &RecoveryContext, router: &Rc<Router>) {
    wait_until_in_use(&recovery.leases).await;
    if router.cluster_state().is_none() {
        return std::future::pending().await;
    }
    let kept = Duration::from_millis(recovery.node.settings.failover.grace_ms) * KEPT_GRACES;
    let former = &recovery.former_homes;
    let next_due = || former.lock().due.pop_front_if(|(at, ..)| *at <= Instant::now());
    loop {
        former.lock().follow_map(masters_of(router), Instant::now() + kept);
        while let Some((_, slots, attempt)) = next_due() {
            let remaining = delete_unused(router, &slots).await;
            if !remaining.is_empty() && attempt < ATTEMPTS_MAX {
                former.lock().due.push_back((Instant::now() + kept, remaining, attempt + 1));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// For a node that stops. In a rolling update, no node that has seen the slots move would be left when their rosters are due.
pub(super) async fn delete_former_rosters_now(recovery: &RecoveryContext, router: &Rc<Router>) {
    let mut slots = SlotSet::default();
    {
        let mut former = recovery.former_homes.lock();
        former.follow_map(masters_of(router), Instant::now());
        former.due.drain(..).for_each(|(_, due, _)| slots.extend_from(&due));
    }
    delete_unused(router, &slots).await;
}

fn masters_of(router: &Router) -> impl Iterator<Item = KeyRange> {
    router.lock_masters().into_iter().map(|master| master.keys)
}

/// Returns the slots whose rosters are still needed, or could not be deleted.
async fn delete_unused(router: &Rc<Router>, slots: &SlotSet) -> SlotSet {
    let service = &router.service_caller(router.url_db());
    let try_delete = async |slot: Slot| {
        let is_done = delete_unused_in(router, service, slot).await.unwrap_or(false);
        (!is_done).then(|| slot.number())
    };
    let attempts = stream::iter(slots.iter().filter_map(Slot::from_number)).map(try_delete);
    attempts.buffered(CONCURRENT_DELETIONS).filter_map(std::future::ready).collect().await
}

/// Returns `false` if the roster has to be looked at again.
async fn delete_unused_in(router: &Rc<Router>, service: &LinkCaller, slot: Slot) -> Result<bool, StoreError> {
    let roster = read_roster(service, Some(slot)).await?;
    let is_home_of = |home: fn(&KeyRange) -> Option<Slot>| masters_of(router).any(|keys| home(&keys) == Some(slot));
    if roster.is_empty() || is_home_of(KeyRange::steady_slot) {
        return Ok(true);
    }
    let has_round = is_home_of(KeyRange::first_slot);
    if !has_round && roster.stored_indexes().is_empty() {
        return delete_roster(service, slot).await.map(|()| true);
    }
    // If the slot came back to its master, a former register would count again, with nodes that have ended since.
    let register = register_fields(&roster);
    if !register.is_empty() {
        delete_roster_fields(service, slot, &register).await?;
    }
    Ok(has_round)
}
