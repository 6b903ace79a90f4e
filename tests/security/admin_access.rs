//! The admin server gives a caller no more than the Redis port would, and ends only the hold that a caller names.

use lockgate_testkit::{Admin, Lockgate, RedisServer, Reply, ServerKind, Wire, eventually, on_each_server};

const DATA_KEY: &str = "account:7:lock";
#[rustfmt::skip]
const REQUESTS: [(&str, &str); 12] = [
    ("GET", "/api/locks"), ("GET", "/api/locks/account:7:lock"), ("HEAD", "/api/locks/account:7:lock"), ("GET", "/api/history"),
    ("GET", "/api/stats"), ("GET", "/api/profile"), ("GET", "/api/queue-status"), ("GET", "/api/events"),
    ("DELETE", "/api/locks/account:7:lock"), ("POST", "/api/freezes?match=*&reason=x"), ("UNLOCK", "/api/terraform/account:7:lock"),
    ("POST", "/api/cleanup"),
];

fn serve(url: &str, config: &str) -> (Lockgate, Admin) {
    let node = Lockgate::serve(&["--upstream", url, "--admin", "127.0.0.1:0"], Some(config));
    let admin = Admin::of(&node);
    (node, admin)
}

fn url_with(server: &RedisServer, credentials: &str) -> String {
    server.url().replace("://", &format!("://{credentials}@"))
}

/// Returns a connection that stays logged in.
fn require_password(server: &RedisServer) -> Wire {
    let mut wire = server.wire();
    wire.run(&format!("SET {DATA_KEY} fraud"));
    assert_eq!(wire.run("CONFIG SET requirepass pw").text(), "OK");
    assert!(server.wire().run(&format!("GET {DATA_KEY}")).is_error("NOAUTH"));
    wire
}

fn status_with(admin: &Admin, method: &str, path: &str, credential: &str) -> u16 {
    admin.ask_with(method, path, &[("authorization", &format!("Bearer {credential}"))], "").status
}

#[track_caller]
fn assert_closed(admin: &Admin, advice: &str) {
    for (method, path) in REQUESTS {
        assert_eq!(admin.ask(method, path).status, 401, "{method} {path}");
        for wrong in ["", "wrong"] {
            assert_eq!(status_with(admin, method, path, wrong), 401, "{method} {path}");
        }
    }
    let refusal = admin.ask("GET", "/api/stats").body;
    assert!(refusal.contains(advice), "{refusal}");
    for path in ["/healthz", "/readyz", "/api/health", "/api/health/detailed", "/metrics", "/", "/page/main.js"] {
        assert!([200, 503].contains(&admin.ask("GET", path).status), "{path}");
    }
}

#[test]
fn the_password_of_redis_guards_reads_and_changes() {
    let server = RedisServer::start();
    let mut direct = require_password(&server);
    let (_node, admin) = serve(&url_with(&server, ":pw"), "");
    assert_closed(&admin, "the upstream's password");
    assert_eq!(direct.run(&format!("GET {DATA_KEY}")), Reply::bulk("fraud"));
    assert_eq!(status_with(&admin, "GET", "/api/locks", "pw"), 200);
    assert_eq!(admin.ask_with("GET", "/api/locks", &[("authorization", "Basic YW55OnB3")], "").status, 200);
    assert_eq!(status_with(&admin, "POST", "/api/freezes?match=*&reason=x", "pw"), 200);
}

#[test]
fn a_token_replaces_the_password() {
    let server = RedisServer::start();
    require_password(&server);
    let (_node, admin) = serve(&url_with(&server, ":pw"), "admin_token = 's3cret'");
    assert_closed(&admin, "admin_token");
    assert_eq!(["pw", "s3cret"].map(|sent| status_with(&admin, "GET", "/api/locks", sent)), [401, 200]);
}

#[test]
fn a_rotated_password_replaces_the_old_one() {
    let server = RedisServer::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut direct = require_password(&server);
    std::fs::write(file.path(), "pw").unwrap();
    let (_node, admin) = serve(&server.url(), &format!("upstream_password_file = {:?}", file.path()));
    assert_eq!(status_with(&admin, "GET", "/api/stats", "pw"), 200);
    direct.run("CONFIG SET requirepass new");
    std::fs::write(file.path(), "new").unwrap();
    eventually("the new password works", || (status_with(&admin, "GET", "/api/stats", "new") == 200).then_some(()));
    assert_eq!(status_with(&admin, "GET", "/api/stats", "pw"), 401);
}

#[test]
fn a_password_that_is_set_later_closes_it_also_during_an_outage() {
    let mut server = RedisServer::start();
    let (_node, admin) = serve(&server.url(), "");
    admin.get("/api/locks");
    require_password(&server);
    assert_eq!(admin.ask("DELETE", &format!("/api/locks/{DATA_KEY}")).status, 401);
    assert_closed(&admin, "set admin_token");
    server.kill();
    assert_closed(&admin, "set admin_token");
}

#[test]
fn lockgates_own_users_close_it_unless_everybody_may_do_everything() {
    let server = RedisServer::start();
    for users in ["user app on >pw ~* +@all", "user default on nopass ~public:* +@read"] {
        let (_node, admin) = serve(&server.url(), &format!("acl.users = ['{users}']"));
        assert_closed(&admin, "set admin_token");
    }
    require_password(&server);
    for config in ["acl.users = ['user default on nopass ~* &* +@all']", "trust_clients = true"] {
        let (node, admin) = serve(&url_with(&server, ":pw"), config);
        assert_eq!(node.wire().run(&format!("GET {DATA_KEY}")), Reply::bulk("fraud"));
        admin.get("/api/locks");
    }
}

on_each_server!(it_is_open_only_while_the_default_user_may_do_as_much_as_the_urls);
fn it_is_open_only_while_the_default_user_may_do_as_much_as_the_urls(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    server.wire().run("ACL SETUSER gate on >pw ~* &* +@all");
    let (_node, admin) = serve(&url_with(&server, "gate:pw"), "");
    admin.get("/api/locks");
    server.wire().run("ACL SETUSER default -@all +ping");
    assert!(server.wire().run(&format!("DEL {DATA_KEY}")).is_error("NOPERM"));
    assert_eq!(admin.ask("DELETE", &format!("/api/locks/{DATA_KEY}")).status, 401);
    assert_closed(&admin, "the upstream's password");
}

#[test]
fn no_label_names_a_person_or_a_key() {
    let server = RedisServer::start();
    let (node, admin) = serve(&server.url(), "lock_keys = [{ match = 'shop:cart:*' }]");
    let mut wire = node.wire();
    let single = ["alice", "alice:7", "alice:lock", "lock:alice:7", "export-for-alice", "payroll", "shop:cart:alice"];
    let numbered = ["user:alice:doc:N", "orders:N", "invoice:N:alice", "alice.smith:N", "aliceN"];
    let numbered = numbered.iter().flat_map(|name| (1..=5).map(|number| name.replace('N', &number.to_string())));
    for key in numbered.chain(single.map(str::to_owned)) {
        assert!(wire.run(&format!("LOCK.ACQUIRE {key} alice")).int() > 0);
    }
    let metrics = admin.ask("GET", "/metrics").body;
    assert!(!metrics.contains("alice") && !metrics.contains("payroll"), "{metrics}");
    let rules = [("shop:cart:*", 1), ("lock:*", 1), ("*:lock", 1)];
    for (label, grants) in rules.into_iter().chain([("orders:*", 5), ("invoice:*:*", 5), ("*", 19)]) {
        assert!(metrics.contains(&format!("profile_grants_total{{kind=\"{label}\"}} {grants}")), "{label}: {metrics}");
    }
}

#[test]
fn a_force_with_an_owner_or_a_fence_ends_only_that_hold() {
    let server = RedisServer::start();
    let (node, admin) = serve(&server.url(), "");
    let mut wire = node.wire();
    let force = |path: &str| admin.ask("DELETE", &format!("/api/locks/{path}")).status;
    let old = wire.run("LOCK.ACQUIRE job bob").int();
    wire.run("LOCK.RELEASE job bob");
    let fence = wire.run("LOCK.ACQUIRE job bob").int();
    let others = [format!("owner=bob&fence={old}"), format!("fence={old}"), format!("owner=ann&fence={fence}")];
    for query in others.iter().map(String::as_str).chain(["owner=ann", "owner=", "owner"]) {
        assert_eq!(force(&format!("job?{query}")), 404, "{query}");
    }
    for query in ["ownr=ann", "fence=", "fence=x", "owner=bob&fence=", "owner=ann&owner=bob"] {
        assert_eq!(force(&format!("job?{query}")), 400, "{query}");
    }
    assert_eq!(force(&format!("job?owner=bob&fence={fence}&db=0")), 200);

    let fences = ["ann", "bob", "cat"].map(|owner| wire.run(&format!("LOCK.ACQUIRE index {owner} SHARED")).int());
    assert_eq!([force("index?owner=ann"), force(&format!("index?fence={}", fences[2]))], [200, 200]);
    let left: Vec<_> = wire.run("LOCK.HOLDERS index").items().iter().map(|hold| hold.field("owner").text()).collect();
    assert_eq!(left, ["bob"]);

    wire.call(&[&b"SET"[..], b"lock:a", b"\xff +", b"NX", b"PX", b"60000"]);
    assert_eq!([force("lock:a?owner=%fe+%2B"), force("lock:a?owner=%ff+%2B")], [404, 200]);
}
