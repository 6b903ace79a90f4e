//! A network partition with a node and a master on each side. Behind a plain address, two clients then hold the same lock, as with any
//! Redis, and the fence identifies the current holder.

mod cut_off;
mod refused_writes;

use lockgate_testkit::network::{
    LOCAL_IP, REMOTE_IP, bring_link_up, restore_link, run_in_namespace, spawn_on_remote_host, take_link_down,
};
use lockgate_testkit::relay::Relay;
use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, eventually};
use std::sync::mpsc::channel;

/// A command for the thread on the remote host.
enum Step {
    /// A client there waits for the lock.
    Waits,
    /// The replica there is promoted.
    Promoted,
    /// The partition has healed, and this stale fence must be rejected.
    Healed(i64),
}

/// `master` is a host and a port, with a space between them.
fn start_remote_replica(master: &str) -> RedisServer {
    let arguments = ["--bind", &format!("127.0.0.1 {REMOTE_IP}"), "--protected-mode", "no", "--replicaof", master];
    let replica = RedisServer::start_with(ServerKind::Redis70, &arguments);
    eventually("the replica follows", || {
        replica.wire().run("INFO replication").text().contains("master_link_status:up").then_some(())
    });
    replica
}

#[test]
fn two_holders_on_the_two_sides_of_a_cut_are_told_apart_by_their_fences() {
    run_in_namespace("two_holders_on_the_two_sides_of_a_cut_are_told_apart_by_their_fences", || {
        let (tell, reported) = channel::<u16>();
        let (is_at, at) = channel::<i64>();
        let (step, steps) = channel::<Step>();
        let other = spawn_on_remote_host(move || {
            let of_master = format!("{LOCAL_IP} {}", reported.recv().unwrap());
            let replica = start_remote_replica(&of_master);
            let virtual_ip = Relay::start(of_master.replace(' ', ":").parse().unwrap());
            let south = Lockgate::serve(&["--upstream", &virtual_ip.url()], None);
            let mut bob = south.wire();
            is_at.send(i64::from(replica.port())).unwrap();
            while let Ok(step) = steps.recv() {
                match step {
                    Step::Waits => {
                        bob.send_waiting_acquire("orders:1", "bob");
                        let mut look = south.wire();
                        eventually("bob waits", || {
                            (look.run("LOCK.POSITION orders:1 bob") == Reply::Int(1)).then_some(())
                        });
                        is_at.send(0).unwrap();
                    }
                    Step::Promoted => {
                        replica.wire().run("REPLICAOF NO ONE");
                        virtual_ip.set_target(replica.addr());
                        virtual_ip.close_links();
                        is_at.send(bob.expect_grant()).unwrap();
                    }
                    Step::Healed(old) => {
                        let mut late = south.wire();
                        let refused = late.run(&format!("LOCK.GUARD orders:1 {old} SET orders:1 ann"));
                        assert!(refused.is_error("FENCED"), "{refused:?}");
                        assert_eq!(late.run(&format!("LOCK.RELEASE orders:1 ann FENCE {old}")), Reply::Int(0));
                        assert_eq!(late.run(&format!("LOCK.EXTEND orders:1 ann 60000 FENCE {old}")), Reply::Int(0));
                        is_at.send(0).unwrap();
                    }
                }
            }
        });
        bring_link_up();
        let bind = format!("127.0.0.1 {LOCAL_IP}");
        let master = RedisServer::start_with(
            ServerKind::Redis70,
            &["--bind", &bind, "--protected-mode", "no", "--repl-diskless-sync-delay", "0"],
        );
        let north = Lockgate::for_server(&master);
        tell.send(master.port()).unwrap();
        let replica = at.recv().unwrap();
        let mut ann = north.wire3();
        let old = ann.run("LOCK.ACQUIRE orders:1 ann TTL 3000 KEEPALIVE").int();
        step.send(Step::Waits).unwrap();
        at.recv().unwrap();
        north.await_log("discovered another node");

        take_link_down();
        step.send(Step::Promoted).unwrap();
        let new = at.recv_timeout(TIMEOUT * 2).expect("bob gets the lock on his side, once ann's lease is over there");
        assert_eq!(ann.run("LOCK.EXTEND orders:1 ann 3000"), Reply::Int(1), "on her side ann holds it still");
        assert!(new > old, "{new} comes after {old}: what bob has written ann cannot overwrite");

        restore_link();
        assert_eq!(master.wire().run(&format!("REPLICAOF {REMOTE_IP} {replica}")), Reply::Simple("OK".into()));
        step.send(Step::Healed(old)).unwrap();
        at.recv_timeout(TIMEOUT).expect("ann's fence is of the past");
        let lost = String::from_utf8(ann.frame()).unwrap();
        assert!(lost.contains("lock.lost") && lost.contains("orders:1"), "ann is told: {lost}");
        drop(step);
        other.join().unwrap();
    });
}
