//! Readers on nodes with different clocks take one lock at the same time, while requests are lost, delayed and duplicated.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::{
    MAX_LEASE_MS, START_US, SimulatedLink, Simulation, block_on_paused, each_seed, new_attempt, new_simulation,
    script_context, start_node,
};
use lockgate_core::domain::{CallId, LockKey};
use lockgate_core::locks::ValueSpec;
use lockgate_core::mode::LockMode;
use lockgate_store::{AcquireScriptReply, Store};

const READERS: usize = 4;
const HOLDS_PER_READER: u64 = 12;

/// The owner of each fence that was returned.
type OwnersByFence = RefCell<BTreeMap<u64, String>>;

async fn read_repeatedly(sim: Rc<Simulation>, store: Rc<Store>, reader: usize, owners: Rc<OwnersByFence>) {
    let link = SimulatedLink::to_quorum(&sim);
    let key = LockKey::new(0, b"job");
    for number in 0..HOLDS_PER_READER {
        let owner = format!("r{reader}-{number}");
        let mut attempt = new_attempt(CallId(START_US + number), &owner, MAX_LEASE_MS);
        if let ValueSpec::Lock { mode, .. } = &mut attempt.value_spec {
            *mode = LockMode::SHARED;
        }
        let highest_before = owners.borrow().keys().next_back().copied().unwrap_or(0);
        let reply = store.acquire(&link, &key, &attempt, &[], script_context(&sim), false).await;
        if let Ok(AcquireScriptReply::Granted(grant, _) | AcquireScriptReply::Repeated(grant, _)) = reply {
            let fence = grant.fence.0;
            assert!(fence > highest_before, "{owner} got {fence}, after {highest_before} was returned");
            assert_eq!(owners.borrow_mut().insert(fence, owner.clone()), None, "{owner} got another hold's fence");
        }
        tokio::time::sleep(Duration::from_micros(sim.random_range(0, 3000))).await;
    }
}

#[test]
fn concurrent_shared_holds_get_distinct_growing_fences() {
    each_seed(20, |seed| {
        block_on_paused(async move {
            let sim = new_simulation(seed);
            let owners = Rc::<OwnersByFence>::default();
            sim.faults_disabled.set(seed % 2 == 0);
            let read = |reader| read_repeatedly(sim.clone(), start_node(&sim, reader), reader, owners.clone());
            for reader in Vec::from_iter((0..READERS).map(read).map(tokio::task::spawn_local)) {
                reader.await.expect("no reader panics");
            }
            let count = owners.borrow().len() as u64;
            assert!(
                !sim.faults_disabled.get() || count >= (READERS as u64 - 1) * HOLDS_PER_READER,
                "only {count} grants"
            );
            count
        })
    });
}
