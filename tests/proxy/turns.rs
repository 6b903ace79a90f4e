//! A client with a large backlog does not delay the other clients of its worker: Lockgate reads only a little of it before serving them.
//!
//! The result must not depend on scheduling, so both clients write while Lockgate is suspended. The second client sends `ACL DELUSER`,
//! which ends the flood without a round trip to the upstream. Whatever the upstream received was read before that.

use std::time::Duration;

use lockgate_testkit::{Lockgate, RedisServer, Wire, command, eventually, tools};
use nix::sys::signal::Signal;

/// The most bytes that may be forwarded before the other client is served: four task budgets.
const MAX_FORWARDED_BYTES: u64 = 256 << 10;
/// Sent before Lockgate is stopped, so that a big command is already streaming.
const HEAD: usize = 128 << 10;
const ROUNDS: usize = 5;

/// Returns the number of bytes that the server has received, once it has read all pending input.
fn received_bytes(direct: &mut Wire) -> u64 {
    let mut last = 0;
    eventually("the server has read everything", || {
        let info = direct.run("INFO stats").text();
        let count = info.lines().find_map(|line| line.strip_prefix("total_net_input_bytes:"));
        let now: u64 = count.unwrap().parse().unwrap();
        (now - std::mem::replace(&mut last, now) < 100).then_some(now)
    })
}

/// Asserts that little of `flood`, which consists of `commands` commands, is forwarded before another client is served.
fn assert_other_client_is_served(flood: &[u8], commands: usize) {
    let server = RedisServer::start();
    let lockgate =
        Lockgate::for_server_with(&server, "workers = 1\n[acl]\nusers = [\"user default on nopass ~* +@all\"]\n");
    let mut direct = server.wire();
    let mut neighbour = lockgate.wire();
    for _ in 0..ROUNDS {
        assert_eq!(neighbour.call(&["ACL", "SETUSER", "flood", "on", "nopass", "~*", "+@all"]), b"+OK\r\n");
        let mut flooder = lockgate.wire();
        assert_eq!(flooder.call(&["AUTH", "flood", "any"]), b"+OK\r\n");
        // Warm up, so that the kernel enlarges the connection's buffers.
        for _ in 0..4 {
            flooder.send(flood);
            flooder.frames(commands);
        }
        let start = received_bytes(&mut direct);
        flooder.send(&flood[..HEAD]);
        eventually("the head has passed", || (received_bytes(&mut direct) > start + HEAD as u64 - 2000).then_some(()));

        tools::signal(lockgate.pid(), Signal::SIGSTOP);
        let before = received_bytes(&mut direct);
        let backlog = flooder.send_for(&flood[HEAD..], Duration::from_millis(100)) as u64;
        neighbour.ask(&["ACL", "DELUSER", "flood"]);
        tools::signal(lockgate.pid(), Signal::SIGCONT);

        assert_eq!(neighbour.frame(), b":1\r\n");
        assert_eq!(neighbour.call(&["PING"]), b"+PONG\r\n");
        let passed = received_bytes(&mut direct) - before;
        assert!(backlog > 2 * MAX_FORWARDED_BYTES, "the sockets hold only {backlog} bytes");
        assert!(passed < MAX_FORWARDED_BYTES, "{passed} of {backlog} bytes passed first");
    }
}

#[test]
fn a_flood_of_lines_that_run_alone_leaves_others_their_turns() {
    let line = format!("EXISTS {}\r\n", "x".repeat(1000));
    assert_other_client_is_served(line.repeat(2000).as_bytes(), 2000);
}

#[test]
fn a_flood_of_big_commands_leaves_others_their_turns() {
    assert_other_client_is_served(&command(&[&b"SET"[..], b"long", &vec![b'v'; 4 << 20]]), 1);
}
