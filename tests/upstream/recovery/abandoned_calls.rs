//! A call that a recovery has held back is not sent if its client has left meanwhile.

use lockgate_testkit::client::{LONG_MS, RELEASE_SCRIPT, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Upstream, UpstreamKind};
use lockgate_testkit::{Reply, Wire, eventually};
use std::time::Duration;

/// Longer than the shortest wait that counts as being held back.
const HELD_BACK: Duration = Duration::from_millis(300);
const TOKEN: &str = "token-0123456789abcdef";
const ACQUIRE_SCRIPT: &str = "return redis.call('set', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) and 1 or 0";

/// Returns a client of the first node whose `SET NX` is pipelined.
fn connect(deployment: &Deployment) -> Wire {
    let mut wire = deployment.nodes[0].wire();
    wire.run(&format!("SET {} {TOKEN} NX PX 1", key("warm-up")));
    wire
}

/// Begins a recovery that lasts until [`end_recovery`], and returns once the first node reaches the master.
fn begin_recovery(deployment: &mut Deployment) {
    deployment.pause(1);
    deployment.begin_recovery();
    await_workers(deployment);
}

/// Makes a round trip to the master through each worker of the first node.
fn await_workers(deployment: &Deployment) {
    (0..16).for_each(|_| drop(deployment.client(0).run("GET data")));
}

/// Lets the clients close their side, and returns once the node has ended their connections.
fn end_recovery(deployment: &Deployment, mut departing: Vec<Wire>) {
    await_workers(deployment);
    std::thread::sleep(HELD_BACK);
    departing.iter_mut().for_each(Wire::shutdown_write);
    deployment.resume(1);
    for wire in &mut departing {
        wire.read_until_closed(Duration::from_secs(60)).unwrap();
    }
    deployment.await_grants(0);
}

#[test]
fn a_held_back_call_of_a_departed_client_has_no_effect() {
    let config = format!("{LONG_GRACE}lock_keys = [{{ match = 'lock:*', fair = true, detect = false }}]");
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, &config);
    let [mut a, mut b] = deployment.clients();
    b.acquire("held", "bob");
    let lease = LONG_MS.to_string();
    a.call(&["EVAL", ACQUIRE_SCRIPT, "1", &key("script"), TOKEN, &lease]);
    a.call(&["EVAL", RELEASE_SCRIPT, "1", &key("script"), TOKEN]);
    deployment.nodes[0].await_log("recognized a lock script");
    let repeated = ["repeat", "waiting-repeat", "extension", "all"];
    for name in repeated {
        a.acquire(name, "ann");
    }
    let lines = [
        format!("SET {} {TOKEN} NX EX 600", key("pipelined")),
        format!("SETNX {} {TOKEN}", key("setnx")),
        format!("LOCK.ACQUIRE {} ann TTL {LONG_MS}", key("acquire")),
        format!("LOCK.ACQUIRE {} ann TTL 1", key("repeat")),
        format!("LOCK.ACQUIRE {} ann TTL 1 WAIT 600000", key("waiting-repeat")),
        format!("LOCK.EXTEND {} ann 1", key("extension")),
        format!("LOCK.ACQUIREALL 2 {} {} ann TTL 1", key("all"), key("acquire-all")),
    ];
    let mut departing: Vec<Wire> = lines.iter().map(|_| connect(&deployment)).collect();
    let mut serial = deployment.nodes[0].wire();
    let mut scripted = connect(&deployment);
    begin_recovery(&mut deployment);
    departing.iter_mut().zip(&lines).for_each(|(wire, line)| wire.ask_line(line));
    serial.ask_line(&format!("SET {} {TOKEN} NX EX 600", key("serial")));
    serial.ask_line(&format!("SET {} {TOKEN} NX EX 600", key("behind")));
    scripted.ask(&["EVAL", ACQUIRE_SCRIPT, "1", &key("script"), TOKEN, &lease]);
    departing.extend([serial, scripted]);
    end_recovery(&deployment, departing);

    let free = ["pipelined", "setnx", "acquire", "serial", "behind", "script"];
    let orphaned: Vec<_> = free.into_iter().filter(|name| a.get(name) != Reply::Nil).collect();
    let is_cut = |name: &&str| a.run(&format!("PTTL {}", key(name))).int() <= 1;
    let cut: Vec<_> = repeated.into_iter().filter(is_cut).collect();
    assert_eq!((orphaned, cut), (vec![], vec![]));
}

#[test]
fn the_calls_of_other_clients_and_a_release_are_still_sent() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    let [mut a, mut b] = deployment.clients();
    b.acquire("held", "bob");
    a.acquire("released", "ann");
    let mut wires: Vec<Wire> = (0..16).map(|_| connect(&deployment)).collect();
    let mut releasing = connect(&deployment);
    begin_recovery(&mut deployment);
    // Calls that a worker reads together share a batch.
    deployment.pause(0);
    for (number, wire) in wires.iter_mut().enumerate() {
        wire.ask_line(&format!("SET {} {TOKEN} NX EX 600", key(&number.to_string())));
    }
    releasing.ask_line(&format!("LOCK.RELEASE {} ann", key("released")));
    deployment.resume(0);
    let mut staying = wires.split_off(8);
    wires.push(releasing);
    end_recovery(&deployment, wires);

    staying.iter_mut().for_each(|wire| assert_eq!(wire.reply(), Reply::Simple("OK".into())));
    let taken: Vec<_> = (0..16).filter(|number| a.get(&number.to_string()) != Reply::Nil).collect();
    assert_eq!(taken, Vec::from_iter(8..16));
    assert_eq!(a.get("released"), Reply::Nil);
}

#[test]
fn a_client_that_sends_and_closes_gets_its_lock_if_nothing_is_held_back() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    deployment.client(1).acquire("held", "bob");
    deployment.client(0).assert_free("first");
    begin_recovery(&mut deployment);
    end_recovery(&deployment, Vec::new());
    deployment.nodes[0].wire().ask_line(&format!("SET {} {TOKEN} NX EX 600", key("job")));
    eventually("the lock is taken", || (deployment.client(0).get("job") == Reply::bulk(TOKEN)).then_some(()));
}
