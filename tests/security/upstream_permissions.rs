//! The list of upstream permissions: it is enough for every feature, the manual has it, and a lack is reported and never shown as "no locks".

mod lacks;
mod manual;
mod workload;

use std::process::{Command, Stdio};

use lockgate_store::permissions::{Need, PERMISSIONS, Permission};
use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, Wire, on_each_server, tools};

/// A lock that is a hash of its holder's token. It returns nil or the holder's lease, as Redisson's does.
const HASH_ACQUIRE: &str = "if redis.call('exists', KEYS[1]) == 1 and redis.call('hexists', KEYS[1], ARGV[2]) == 0 then \
    return redis.call('pttl', KEYS[1]) end redis.call('hset', KEYS[1], ARGV[2], 1) redis.call('pexpire', KEYS[1], ARGV[1])";

fn url_user(permission: &Permission) -> Need {
    permission.url_user
}

fn client_user(permission: &Permission) -> Need {
    permission.client_user
}

/// The rules of which `user` has one of these `needs`.
fn rules(user: fn(&Permission) -> Need, needs: &[Need]) -> Vec<&'static str> {
    let selected = PERMISSIONS.iter().filter(|permission| needs.contains(&user(permission)));
    selected.flat_map(|permission| permission.rules).map(|rule| rule.text).collect()
}

/// The rules that the manual tells operators to give to `user`.
fn usual_rules(user: fn(&Permission) -> Need) -> Vec<&'static str> {
    rules(user, &[Need::Required, Need::OnCluster, Need::Optional])
}

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

/// Gives the user `name` only the keys `job:*` and `rules`. Its password is `pw`.
#[track_caller]
fn set_user(server: &RedisServer, name: &str, rules: &[&str]) {
    let line = format!("ACL SETUSER {name} reset resetchannels on >pw ~job:* {}", rules.join(" "));
    assert_eq!(server.side_wire().run(&line), ok(), "{line}");
}

fn as_gate(url: &str) -> String {
    url.replace("://", "://gate:pw@")
}

fn serve(url: &str, config: &str) -> Lockgate {
    Lockgate::serve(&["--upstream", url, "--admin", "127.0.0.1:0"], Some(config))
}

/// Connects as the user `app`.
#[track_caller]
fn client(node: &Lockgate) -> Wire {
    let mut wire = node.wire();
    assert_eq!(wire.run("AUTH app pw"), ok());
    wire
}

fn script(wire: &mut Wire, text: &str, args: &[&str]) -> Reply {
    Reply::parse(&wire.call(&[&["EVAL", text, "1"], args].concat()))
}

/// The token of a thread of Redisson's.
fn redisson_token(process: u8) -> String {
    format!("6f1c2d9e-3b4a-4c5d-8e6f-0a1b2c3d4e5{process}:17")
}

/// The denials in the server's `ACL LOG`, as "user object".
fn denials(server: &RedisServer) -> Vec<String> {
    let describe = |entry: &Reply| format!("{} {}", entry.field("username").text(), entry.field("object").text());
    server.side_wire().run("ACL LOG 128").items().iter().map(describe).collect()
}

#[derive(Debug)]
struct Run {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

fn run_cli(arguments: &[&str]) -> Run {
    let output = Command::new(tools::binary()).args(arguments).stdin(Stdio::null()).output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    Run { code: output.status.code(), stdout, stderr }
}
