//! The wait queue on one node: claims, and clients that come and go.

use lockgate_testkit::{Fixture, Reply};
use std::time::{Duration, Instant};

#[test]
fn a_claim_is_nobodys_hold_before_it_is_confirmed() {
    let fixture = Fixture::new();
    let claim = "ann\x1f1790000000000000\x1f1\x1f1790000000000\x1felsewhere:7?\x1f";
    for waits in [true, false] {
        let key = format!("orders:{waits}");
        let mut ann = fixture.client();
        if waits {
            assert_eq!(fixture.client().run(&format!("SET {key} stranger PX 60000")), Reply::Simple("OK".into()));
            ann.send_waiting_acquire(&key, "ann");
            fixture.await_waiters(&key, 1);
        }
        fixture.direct_client().run(&format!("SET {key} {claim} PX 60000"));
        let position = if waits { Reply::Int(1) } else { Reply::Nil };
        assert_eq!(fixture.client().run(&format!("LOCK.POSITION {key} ann")), position);
        let info = fixture.client().run(&format!("LOCK.INFO {key}"));
        assert_eq!((info.field("held"), info.field("waiters")), (Reply::Int(0), Reply::Int(i64::from(waits))));
        for name in ["owner", "fence", "ttl", "priority", "acquired_at", "meta", "node"] {
            assert_eq!(info.field(name), Reply::Nil, "{name}");
        }
        let listed = fixture.client().run(&format!("LOCK.LIST 0 MATCH {key} COUNT 1000"));
        assert_eq!(listed.items()[1].items(), []);
        // Once confirmed, the claim counts as a hold.
        fixture.direct_client().run(&format!("SET {key} {} PX 60000", claim.replace('?', "")));
        assert_eq!(fixture.client().run(&format!("LOCK.INFO {key}")).field("held"), Reply::Int(1));
        if !waits {
            assert_eq!(fixture.client().run(&format!("LOCK.POSITION {key} ann")), Reply::Int(0));
        }
    }
}

#[test]
fn clients_that_come_and_go_in_all_ways_never_lose_the_lock() {
    // While the lock circulates, waits time out, connections close and calls are cancelled.
    let fixture = Fixture::new();
    let end = Instant::now() + Duration::from_secs(3);
    std::thread::scope(|scope| {
        for number in 0..6u64 {
            let fixture = &fixture;
            scope.spawn(move || {
                let owner = format!("worker-{number}");
                let mut client = fixture.client();
                let mut round = number;
                while Instant::now() < end {
                    round += 1;
                    match round % 4 {
                        // Disconnect while waiting.
                        0 => {
                            client.send_waiting_acquire("orders:1", &owner);
                            let _ = client.try_frame(Duration::from_millis(round % 7));
                            client = fixture.client();
                            client.run(&format!("LOCK.RELEASE orders:1 {owner}"));
                        }
                        1 => {
                            client.ask_line(&format!("LOCK.ACQUIRE orders:1 {owner} WAIT {}", round % 9));
                            if client.reply() != Reply::Nil {
                                client.releases("orders:1", &owner);
                            }
                        }
                        2 => {
                            // Use a fresh owner name, because a call from a closed connection may still arrive.
                            let owner = format!("{owner}-{round}");
                            client.ask_line(&format!("LOCK.ACQUIRE orders:1 {owner} WAIT 60000"));
                            let cancelled = fixture.client().run(&format!("LOCK.CANCEL orders:1 {owner}"));
                            let reply = client.reply();
                            if reply != Reply::Nil {
                                assert_ne!(cancelled, Reply::Int(1), "a cancelled call was granted");
                                client.releases("orders:1", &owner);
                            }
                        }
                        _ => {
                            client.send_waiting_acquire("orders:1", &owner);
                            client.expect_grant();
                            assert_eq!(fixture.holder("orders:1").as_deref(), Some(owner.as_str()));
                            client.releases("orders:1", &owner);
                        }
                    }
                }
                client.run(&format!("LOCK.CANCEL orders:1 {owner}"));
                client.run(&format!("LOCK.RELEASE orders:1 {owner}"));
            });
        }
    });
    // A grant to a client that has disconnected must be passed on, not left to expire.
    fixture.await_free("orders:1");
    fixture.await_waiters("orders:1", 0);
    fixture.client().acquires("orders:1", "ann");
}
