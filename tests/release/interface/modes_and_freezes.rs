//! The interface of shared and counted locks, freezes, history, fair rules, Terraform states and recovery.

use super::{Facts, await_health, events, metrics, subscribe};
use crate::builds::{Build, stop};
use crate::two_nodes::await_reply;
use lockgate_testkit::{Lockgate, RedisServer, Reply};

const TERRAFORM_TOKEN: &str = "a-long-token-for-terraform";
/// `terraform:` and the token, in Base64.
const TERRAFORM_CREDENTIALS: &str = "Basic dGVycmFmb3JtOmEtbG9uZy10b2tlbi1mb3ItdGVycmFmb3Jt";

pub fn collect(facts: &mut Facts, build: &Build) {
    let mut server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let audit = folder.path().join("audit.jsonl");
    let states = folder.path().join("states");
    std::fs::create_dir(&states).unwrap();
    let config = format!(
        "audit.file = {audit:?}\nterraform = {{ token = '{TERRAFORM_TOKEN}', state_dir = {states:?} }}\n\
         lock_keys = [{{ match = 'fair:*', fair = true }}]\n"
    );
    let node = build.serve(&server.url(), &config);
    let mut subscriber = subscribe(&node);
    shared_and_counted_locks(facts, &node);
    freezes(facts, &node);
    observation(facts, &node);
    routes(facts, &node);
    terraform_states(facts, &node);
    await_health(&node);
    command_line(facts, build, &node, &server);
    node.wire().run("LOCK.FORCE readers");
    events(facts, &mut subscriber, "forced");
    server.restart_empty();
    await_reply(&node, "LOCK.STATS", |stats| stats.field("reclaimed").int() > 0);
    // The restart has disconnected all subscribers, so the event waits for them.
    let mut subscriber = node.wire();
    subscriber.run("SUBSCRIBE lockgate:events");
    events(facts, &mut subscriber, "reclaimed");
    await_health(&node);
    metrics(facts, "metric", &node);
    stop(node);
    facts.add_json_lines("audit", &std::fs::read_to_string(audit).unwrap());
}

fn shared_and_counted_locks(facts: &mut Facts, node: &Lockgate) {
    #[rustfmt::skip]
    facts.run(&mut node.wire3(), &[
        "CLIENT SETNAME worker", "LOCK.ACQUIRE readers ann SHARED TTL 600000 META note", "LOCK.ACQUIRE readers bob SHARED TTL 600000",
        "LOCK.ACQUIRE readers cat", "LOCK.ACQUIRE readers ann LIMIT 2", "LOCK.EXTEND readers ann 600000", "LOCK.TRANSFER readers bob dan",
        "LOCK.RELEASE readers dan", "LOCK.INFO readers", "LOCK.HOLDERS readers", "LOCK.HOLDERS readers OWNER ann", "LOCK.HOLDERS none",
        "LOCK.ACQUIRE pool ann LIMIT 3 PERMITS 2 TTL 600000", "LOCK.ACQUIRE pool bob LIMIT 3 PERMITS 2", "LOCK.ACQUIRE pool bob LIMIT 4",
        "LOCK.INFO pool", "LOCK.HOLDERS pool", "LOCK.ACQUIRE writer ann TTL 600000", "LOCK.ACQUIRE writer ann SHARED",
        "SET fair:1 5f2b8c1e9d4a47b3a6c0 NX PX 600000", "SET fair:1 0c6a3b74a4d9e1c8b2f5 NX PX 600000", "LOCK.INFO fair:1",
    ]);
}

fn freezes(facts: &mut Facts, node: &Lockgate) {
    #[rustfmt::skip]
    facts.run(&mut node.wire3(), &[
        "LOCK.ACQUIRE deploy:held ann TTL 600000", "LOCK.FREEZE deploy:* incident", "LOCK.FREEZE fair:frozen* incident TTL 600000",
        "LOCK.FREEZES", "LOCK.ACQUIRE deploy:web ann", "LOCK.TRANSFER deploy:held ann bob", "LOCK.EXTEND deploy:held ann 600000",
        "SET fair:frozen 5f2b8c1e9d4a47b3a6c0 NX PX 600000", "LOCK.INFO deploy:held", "LOCK.THAW fair:frozen*", "LOCK.THAW none",
    ]);
}

fn observation(facts: &mut Facts, node: &Lockgate) {
    let mut wire = node.wire3();
    wire.run("CLIENT SETNAME worker");
    let fence = wire.run("LOCK.ACQUIRE leader ann TTL 600000").int();
    for line in ["LOCK.OBSERVE leader <fence> WAIT 10", "LOCK.ACQUIRE leader ann FENCE <fence> KEEPALIVE"] {
        facts.add_reply(line, &wire.run(&line.replace("<fence>", &fence.to_string())));
    }
    #[rustfmt::skip]
    facts.run(&mut wire, &[
        "LOCK.ACQUIRE leader ann FENCE 1 KEEPALIVE", "LOCK.OBSERVE leader 0", "LOCK.OBSERVE none 0", "LOCK.RELEASE leader ann",
        "LOCK.HISTORY leader COUNT 5", "LOCK.HISTORY none",
    ]);
    for event in wire.run("LOCK.HISTORY leader").items().iter().map(|entry| entry.field("event")) {
        facts.add(format!("reply LOCK.HISTORY leader -> event {}", Reply::text(&event)));
    }
}

fn routes(facts: &mut Facts, node: &Lockgate) {
    #[rustfmt::skip]
    let requests = [
        "GET /api/locks/readers", "GET /api/locks/pool", "GET /api/locks/deploy:held", "GET /api/locks/leader/history?count=5&db=0",
        "POST /api/freezes?match=web:*&reason=incident&ttl=10m&db=0", "GET /api/freezes?db=0", "DELETE /api/freezes?match=web:*",
        "DELETE /api/freezes?match=none", "LOCK /api/terraform/deploy:web",
    ];
    for request in requests {
        facts.request(node, request, &[], if request.contains("terraform") { r#"{"ID":"run"}"# } else { "" });
    }
}

fn terraform_states(facts: &mut Facts, node: &Lockgate) {
    let state = r#"{"version":4}"#;
    let lock = r#"{"ID":"run"}"#;
    facts.request(node, "GET /api/terraform-state/secret", &[], "");
    #[rustfmt::skip]
    let requests = [
        ("GET /api/terraform-state/none", ""), ("LOCK /api/terraform-state/web", lock), ("POST /api/terraform-state/web?ID=other", state),
        ("POST /api/terraform-state/web?ID=run", state), ("GET /api/terraform-state/web", ""),
        ("DELETE /api/terraform-state/web?ID=run", ""), ("UNLOCK /api/terraform-state/web", lock),
    ];
    for (request, body) in requests {
        facts.request(node, request, &[("authorization", TERRAFORM_CREDENTIALS)], body);
    }
}

fn command_line(facts: &mut Facts, build: &Build, node: &Lockgate, server: &RedisServer) {
    #[rustfmt::skip]
    facts.execute(build, node, server, &[
        "status --json --connect NODE", "status --connect NOBODY", "ping --live --connect NODE", "config check --fair * --upstream SERVER",
        "exec readers --shared --meta note --connect NODE -- true", "exec pool --limit 3 --permits 1 --connect NODE -- true",
        "exec readers -n --connect NODE -- true", "exec readers -w 0 -E 9 --connect NODE -- true", "exec free --connect NOBODY,NODE -- true",
        "locks history leader --json --count 1 --connect NODE", "locks list --json --match pool --connect NODE",
        "locks export --match pool --upstream SERVER", "locks export --match readers --connect NODE",
        "locks freeze web:* incident --ttl 10m --connect NODE", "locks freezes --connect NODE", "locks thaw web:* --connect NODE",
    ]);
}
