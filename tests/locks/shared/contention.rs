//! Many clients in all modes on one lock. No lease ends, so a lost hand-over or a starved request would stop the test.

use std::sync::Mutex;

use super::SERVERS;
use crate::topologies::on_topologies;
use lockgate_testkit::{Reply, eventually};

/// The options, and the share of the lock that they take, of 12.
const REQUESTS: [(&str, u32); 5] = [("", 12), ("SHARED", 0), ("SHARED", 0), ("LIMIT 3", 4), ("LIMIT 3 PERMITS 2", 8)];

#[test]
fn every_request_is_served_and_fits_beside_the_others() {
    on_topologies(&SERVERS, |topology, nodes| {
        let (present, fences) = (Mutex::new(Vec::<u32>::new()), Mutex::new(Vec::new()));
        let work = |client: usize| {
            let (mut wire, mut rng) = (nodes[client % 2].wire(), fastrand::Rng::with_seed(client as u64));
            for _ in 0..60 {
                let (mode, share) = REQUESTS[rng.usize(..if topology == "quorum" { 3 } else { 5 })];
                let wait_ms = rng.choice([0, 2, 600_000, 600_000]).unwrap();
                let fence =
                    match wire.run(format!("LOCK.ACQUIRE k c{client} TTL 600000 WAIT {wait_ms} {mode}").trim_end()) {
                        Reply::Nil if wait_ms < 1000 => continue,
                        reply => reply.int(),
                    };
                let mut shares = present.lock().unwrap();
                shares.push(share);
                let readers = shares.iter().filter(|share| **share == 0).count();
                assert!(readers == shares.len() || (readers == 0 && shares.iter().sum::<u32>() <= 12), "{shares:?}");
                fences.lock().unwrap().push((fence, share));
                drop(shares);
                wire.run("PING");
                let mut shares = present.lock().unwrap();
                let position = shares.iter().position(|other| *other == share).unwrap();
                shares.swap_remove(position);
                drop(shares);
                wire.releases("k", &format!("c{client}"));
            }
        };
        std::thread::scope(|scope| (0..8).for_each(|client| drop(scope.spawn(move || work(client)))));
        let mut fences = fences.into_inner().unwrap();
        for (at, (fence, _)) in fences.iter().enumerate().filter(|(_, (_, share))| *share == 12) {
            assert!(fences[..at].iter().all(|(earlier, _)| earlier < fence));
            assert!(fences[at + 1..].iter().all(|(later, _)| later > fence));
        }
        fences.sort_unstable();
        assert!(fences.is_sorted_by(|a, b| a.0 < b.0), "two holds have one fence");
        let mut wire = nodes[0].wire();
        eventually("the lock is free", || matches!(wire.run("LOCK.ACQUIRE k last"), Reply::Int(_)).then_some(()));
    });
}
