//! Many clients on one lock. No lease ends, so a lost hand-over or a starved request would stop a case.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockgate_testkit::{Profile, Reply};

use crate::exclusions::COUNTED_LOCKS;
use crate::fixture::Fixture;
use crate::upstream::MANAGED_SERVICES;

cases! {
    every_request_is_served_and_fits_beside_the_others.alone().also_on(MANAGED_SERVICES),
    freezes_lose_no_waiter_and_no_lock.alone().also_on(&[Profile::ELASTICACHE, Profile::RESP2_ONLY]),
}

/// The options, and the share of the lock that they take, of 12.
const REQUESTS: [(&str, u32); 5] = [("", 12), ("SHARED", 0), ("SHARED", 0), ("LIMIT 3", 4), ("LIMIT 3 PERMITS 2", 8)];

fn every_request_is_served_and_fits_beside_the_others(fixture: &Fixture) {
    let present = Mutex::new(Vec::<u32>::new());
    let fences = Mutex::new(Vec::new());
    let work = |number: usize| {
        let mut client = fixture.node(number % 2).client();
        let mut rng = fastrand::Rng::with_seed(number as u64);
        for _ in 0..60 {
            let (mode, share) = REQUESTS[rng.usize(..if fixture.supports(COUNTED_LOCKS) { 5 } else { 3 })];
            let wait_ms = rng.choice([0, 2, 600_000, 600_000]).unwrap();
            let fence = match client.run(&format!("LOCK.ACQUIRE k c{number} TTL 600000 WAIT {wait_ms} {mode}")) {
                Reply::Nil if wait_ms < 1000 => continue,
                reply => reply.int(),
            };
            let mut shares = present.lock().unwrap();
            shares.push(share);
            let readers = shares.iter().filter(|share| **share == 0).count();
            assert!(readers == shares.len() || (readers == 0 && shares.iter().sum::<u32>() <= 12), "{shares:?}");
            fences.lock().unwrap().push((fence, share));
            drop(shares);
            client.run("PING");
            let mut shares = present.lock().unwrap();
            let position = shares.iter().position(|other| *other == share).unwrap();
            shares.swap_remove(position);
            drop(shares);
            client.releases("k", &format!("c{number}"));
        }
    };
    std::thread::scope(|scope| (0..8).for_each(|number| drop(scope.spawn(move || work(number)))));
    let mut fences = fences.into_inner().unwrap();
    for (at, (fence, _)) in fences.iter().enumerate().filter(|(_, (_, share))| *share == 12) {
        assert!(fences[..at].iter().all(|(earlier, _)| earlier < fence));
        assert!(fences[at + 1..].iter().all(|(later, _)| later > fence));
    }
    fences.sort_unstable();
    assert!(fences.is_sorted_by(|a, b| a.0 < b.0), "two holds have one fence");
    fixture.await_free("k");
    // On a quorum, the mark of a shared hold whose fence was raised can outlast the hold.
    if fixture.supports(COUNTED_LOCKS) {
        fixture.assert_no_keys_but(&[]);
    }
}

/// Each freeze meets releases, claims and attempts in flight.
fn freezes_lose_no_waiter_and_no_lock(fixture: &Fixture) {
    let is_in_use = AtomicBool::new(false);
    let work = |number: usize| {
        let mut client = fixture.node(number % 2).client();
        let owner = format!("w{number}");
        let keys = if number < 4 { "ACQUIRE job" } else { "ACQUIREALL 2 job other" };
        for _ in 0..30 {
            let granted = client.run(&format!("LOCK.{keys} {owner} TTL 600000 WAIT 60000"));
            assert!(matches!(granted, Reply::Int(_) | Reply::Array(_)), "{granted:?}");
            assert!(!is_in_use.swap(true, Ordering::SeqCst), "two holders");
            client.run("PING");
            is_in_use.store(false, Ordering::SeqCst);
            assert!(client.run(&format!("LOCK.RELEASEALL 2 job other {owner}")).int() > 0);
        }
    };
    let mut admins = fixture.nodes().map(|node| node.client());
    std::thread::scope(|scope| {
        let workers = [0, 1, 2, 3, 4].map(|number| scope.spawn(move || work(number)));
        while !workers.iter().all(|worker| worker.is_finished()) {
            assert_eq!(admins[fastrand::usize(..2)].run("LOCK.FREEZE job why").text(), "OK");
            assert_eq!(admins[fastrand::usize(..2)].run("LOCK.THAW job"), Reply::Int(1));
            std::thread::sleep(Duration::from_millis(fastrand::u64(..20)));
        }
    });
    assert!(admins[0].run("LOCK.ACQUIRE job last WAIT 10000").int() > 0);
}
