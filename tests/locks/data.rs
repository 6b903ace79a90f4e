//! Application data beside locks under `--fair '*'`: what is detected as a lock, and that the rest is left alone.

use lockgate_testkit::{Admin, Lockgate, MultiNodeFixture, RedisServer, Reply, ServerKind, Wire, eventually, tools};

mod detection;
mod ends;
mod freezes;
mod late_evidence;
mod listing;
mod mistakes;
mod pauses;
mod programs;
mod recovery;
mod watched;

const LEASE_MS: &str = "3600000";
const RELEASE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";
const EXTEND: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) end return 0";
const DETECT: &str = "lock_keys = [{ match = '*', fair = true }]\n";
const DECLARE_ALL: &str = "lock_keys = [{ match = '*', fair = true, detect = false }]\n";

fn start_node(server: &RedisServer, config: &str) -> Lockgate {
    Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some(config))
}

fn two_nodes(config: &str) -> MultiNodeFixture {
    let server = RedisServer::start_with(ServerKind::Redis70, &[]);
    let fixture = MultiNodeFixture { nodes: (0..2).map(|_| start_node(&server, config)).collect(), server };
    fixture.await_discovery();
    fixture
}

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

fn token(name: &str) -> String {
    format!("{name}-0123456789abcdef")
}

fn set_nx(key: &str, name: &str) -> String {
    format!("SET {key} {} NX PX {LEASE_MS}", token(name))
}

fn script(wire: &mut Wire, text: &str, args: &[&str]) -> Reply {
    Reply::parse(&wire.call(&[&["EVAL", text, "1"], args].concat()))
}

#[track_caller]
fn release(wire: &mut Wire, key: &str, name: &str) {
    assert_eq!(script(wire, RELEASE, &[key, &token(name)]), Reply::Int(1));
}

fn families(node: &Lockgate) -> Vec<String> {
    node.wire().run("LOCK.STATS").field("detected_families").items().iter().map(Reply::text).collect()
}

/// Takes and releases `key`, and waits until all nodes know its family.
#[track_caller]
fn detect(nodes: &[Lockgate], key: &str, family: &str) {
    let mut client = nodes[0].wire();
    assert_eq!(client.run(&set_nx(key, "first")), ok());
    release(&mut client, key, "first");
    nodes.iter().for_each(|node| await_family(node, family));
}

#[track_caller]
fn await_family(node: &Lockgate, family: &str) {
    eventually(&format!("{family} is detected"), || families(node).iter().any(|known| known == family).then_some(()));
}

/// The sorted keys of a complete `LOCK.LIST` iteration.
fn listed_keys(node: &Lockgate) -> Vec<String> {
    let mut client = node.wire();
    let mut cursor = "0".to_owned();
    let mut keys = Vec::new();
    loop {
        let page = client.run(&format!("LOCK.LIST {cursor} COUNT 1000"));
        keys.extend(page.items()[1].items().iter().map(|lock| lock.field("key").text()));
        cursor = page.items()[0].text();
        if cursor == "0" {
            keys.sort();
            return keys;
        }
    }
}

fn health_codes(node: &Lockgate) -> String {
    Admin::of(node).get("/api/health/detailed").to_string()
}

fn run_lockgate(arguments: &[&str]) -> (bool, String) {
    let output = std::process::Command::new(tools::binary()).args(arguments).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}
