//! Upstream ACL permissions on every kind of server. A command that the upstream would refuse has no effect through Lockgate either, and
//! gets the upstream's own error.

use lockgate_testkit::{
    Fixture, Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, Wire, command, eventually, on_each_server,
};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

trait WireExt {
    fn acting_as(self, name: &str) -> Self;
}

impl WireExt for Wire {
    /// Authenticates as `name`, using the name as the password.
    #[track_caller]
    fn acting_as(mut self, name: &str) -> Self {
        assert_eq!(self.call(&["AUTH", name, name]), b"+OK\r\n");
        self
    }
}

trait StageExt {
    fn user(&self, name: &str, acl_rules: &str);
}

impl StageExt for Fixture {
    /// Creates the user `name` with only these ACL rules, and its name as the password.
    #[track_caller]
    fn user(&self, name: &str, acl_rules: &str) {
        let rules = format!("ACL SETUSER {name} reset on >{name} {acl_rules}");
        assert_eq!(self.direct_client().run(&rules), Reply::Simple("OK".into()));
    }
}

#[test]
fn a_full_upstream_is_no_reason_to_close_a_users_connections() {
    let fixture = Fixture::new();
    fixture.user("ann", "~* +@all");
    let mut ann = fixture.client().acting_as("ann");
    let mut admin = fixture.direct_client();
    assert_eq!(ann.run("SET k v"), Reply::Simple("OK".into()));
    let most = admin.run("CONFIG GET maxclients").items()[1].text();
    assert_eq!(admin.run("CONFIG SET maxclients 1"), Reply::Simple("OK".into()));
    assert!(admin.run("CLIENT KILL USER ann").int() >= 1);
    // Lockgate's check of the user's credentials is rejected because of `maxclients`.
    let refused = || {
        let info = admin.run("INFO stats").text();
        (!info.contains("rejected_connections:0")).then_some(())
    };
    eventually("the upstream turns a connection away", refused);
    assert_eq!(admin.run(&format!("CONFIG SET maxclients {most}")), Reply::Simple("OK".into()));
    eventually("the user is served again on the same connection", || {
        ann.call(&["GET", "k"]).starts_with(b"$1").then_some(())
    });
}

/// Passwords are rotated while clients are connected, and each client reconnects with the new one at a different time.
#[test]
fn a_revoked_password_closes_only_the_connections_that_used_it() {
    let fixture = Fixture::new();
    let mut direct = fixture.direct_client();
    direct.run("ACL SETUSER app on >old ~* &* +@all");
    let mut old = fixture.client();
    assert_eq!(old.run("AUTH app old"), Reply::Simple("OK".into()));
    assert_eq!(old.run("GET k"), Reply::Nil);
    direct.run("ACL SETUSER app >new");
    let mut new = fixture.client();
    assert_eq!(new.run("AUTH app new"), Reply::Simple("OK".into()));
    assert_eq!(new.run("GET k"), Reply::Nil);
    direct.run("ACL SETUSER app <old");
    direct.run("CLIENT KILL USER app");
    assert!(old.read_until_closed(TIMEOUT).is_ok(), "nothing more can be asked in its name");
    for _ in 0..3 {
        assert_eq!(new.run("GET k"), Reply::Nil);
    }
}

/// The user is created again at once, so a check of its password would not show that it was deleted.
#[test]
fn deleting_a_user_disconnects_its_clients_and_nobody_else() {
    let delete = "ACL DELUSER nobody ann";
    let create = "ACL SETUSER ann on >ann ~* +@all";
    let fixture = Fixture::new();
    fixture.user("bob", "~* +@all -acl|deluser");
    for lines in [&[delete, create][..], &["MULTI", delete, create, "EXEC"]] {
        fixture.user("ann", "~* +@all");
        let mut ann = fixture.client().acting_as("ann");
        let mut bob = fixture.client().acting_as("bob");
        assert!(bob.run(delete).is_error("NOPERM"));
        assert!(fixture.client().run("ACL DELUSER default").is_error("ERR"));
        assert_eq!(ann.run("GET k"), Reply::Nil, "a refused deletion has no effect");
        let mut admin = fixture.client();
        admin.send(
            &lines
                .iter()
                .flat_map(|line| command(&lockgate_testkit::cli_syntax::split_args(line)))
                .collect::<Vec<u8>>(),
        );
        admin.frames(lines.len());
        assert_eq!(ann.read_until_closed(TIMEOUT), Ok(Vec::new()), "{lines:?}");
        assert_eq!(bob.run("GET k"), Reply::Nil);
        assert_eq!(fixture.client().acting_as("ann").run("GET k"), Reply::Nil);
    }
}

on_each_server!(link_setup_does_not_run_as_the_client);
/// Lockgate sends its link setup queries as its own user or unauthenticated, before the link authenticates as the client.
fn link_setup_does_not_run_as_the_client(kind: ServerKind) {
    for gate in ["", "gate:gate@"] {
        let server = RedisServer::start_with(kind, &[]);
        let mut direct = server.side_wire();
        for rules in ["gate reset on >gate ~* &* +@all", "poor reset on >poor ~* +get"] {
            direct.run(&format!("ACL SETUSER {rules}"));
        }
        direct.run("ACL LOG RESET");
        let lockgate = Lockgate::serve(&["--upstream", &format!("redis://{gate}{}", server.addr())], None);
        let mut poor = lockgate.wire().acting_as("poor");
        assert_eq!(poor.run("GET k"), Reply::Nil);
        poor.run("HELLO 3");
        assert_eq!(poor.run("GET k"), Reply::Nil);
        assert_eq!(direct.run("ACL LOG"), Reply::Array(Vec::new()), "{} as '{gate}'", kind.name());
    }
}

/// A direct connection to one server and a connection through Lockgate to another, both as the user `ann` with the same permissions.
struct Pair {
    fixture: Fixture,
    _alone: RedisServer,
    wires: [Wire; 2],
}

impl Pair {
    fn new(kind: ServerKind, acl_rules: &str) -> Self {
        let fixture = Fixture::on_server(kind);
        let alone = RedisServer::start_with(kind, &[]);
        fixture.user("ann", acl_rules);
        let rules = format!("ACL SETUSER ann reset on >ann {acl_rules}");
        assert_eq!(alone.wire().run(&rules), Reply::Simple("OK".into()));
        let wires = [alone.wire().acting_as("ann"), fixture.client().acting_as("ann")];
        Self { fixture, _alone: alone, wires }
    }

    /// Sends the command on both connections, asserts that the replies are equal, and returns the reply.
    #[track_caller]
    fn call_both<W: AsRef<[u8]> + std::fmt::Debug>(&mut self, args: &[W]) -> Reply {
        let kind = self.fixture.server.kind();
        let [direct, through] = self.wires.each_mut().map(|wire| wire.call(args));
        let shown = |reply: &[u8]| reply.escape_ascii().to_string();
        assert_eq!(shown(&through), shown(&direct), "{args:?} on {}", kind.name());
        Reply::parse(&direct)
    }

    #[track_caller]
    fn run_both(&mut self, line: &str) -> Reply {
        self.call_both(&line.split(' ').collect::<Vec<_>>())
    }
}

/// A valid call of every `CLIENT` subcommand that Lockgate answers or acts on.
const CLIENT_LINES: [&str; 22] = [
    "CLIENT ID",
    "CLIENT GETNAME",
    "CLIENT INFO",
    "CLIENT LIST",
    "CLIENT LIST TYPE normal",
    "CLIENT LIST ID 1",
    "CLIENT SETNAME bob",
    "CLIENT SETINFO lib-name bob",
    "CLIENT KILL 127.0.0.1:1",
    "CLIENT KILL USER default",
    "CLIENT KILL TYPE normal SKIPME no",
    "CLIENT UNBLOCK 1",
    "CLIENT UNBLOCK 1 ERROR",
    "CLIENT PAUSE 60000 WRITE",
    "CLIENT UNPAUSE",
    "CLIENT GETREDIR",
    "CLIENT TRACKINGINFO",
    "CLIENT TRACKING ON",
    "CLIENT NO-EVICT ON",
    "CLIENT NO-TOUCH ON",
    "CLIENT CAPA redirect",
    "CLIENT HELP",
];

on_each_server!(who_may_not_run_client_gets_the_upstreams_refusal_and_nothing_happens);
fn who_may_not_run_client_gets_the_upstreams_refusal_and_nothing_happens(kind: ServerKind) {
    let mut pair = Pair::new(kind, "~* +@all -client");
    let mut other = pair.fixture.client();
    let id = other.run("CLIENT ID").int();
    for line in CLIENT_LINES {
        let reply = pair.run_both(line);
        assert!(reply.is_error("NOPERM") || reply.is_error("ERR unknown subcommand"), "{line}: {reply:?}");
    }
    assert!(pair.run_both(&format!("CLIENT KILL ID {id}")).is_error("NOPERM"));
    assert_eq!(other.run("SET lock:free v NX"), Reply::Simple("OK".into()), "nothing is paused, and it lives");
    assert!(!other.run("CLIENT LIST").text().contains("name=bob"));
}

#[test]
fn a_refused_unblock_leaves_the_waiter_where_it_is() {
    let fixture = Fixture::new();
    fixture.user("ann", "~* +@all -client|unblock -client|kill");
    let mut holder = fixture.client();
    let mut waiter = fixture.client();
    let mut blocked = fixture.client();
    let ids = [&mut waiter, &mut blocked].map(|wire| wire.run("CLIENT ID").int());
    holder.acquires("lock:1", "holder");
    waiter.send_waiting_acquire("lock:1", "waiter");
    blocked.ask_line("BLPOP list 0");
    fixture.await_waiters("lock:1", 1);
    fixture.server.await_blocked("blpop", 1);
    let mut ann = fixture.client().acting_as("ann");
    for id in ids {
        for line in ["CLIENT UNBLOCK {}", "CLIENT UNBLOCK {} ERROR", "CLIENT KILL ID {}"] {
            assert!(ann.run(&line.replace("{}", &id.to_string())).is_error("NOPERM"), "{line}");
        }
    }
    holder.run("RPUSH list x");
    assert_eq!(blocked.reply().items().len(), 2);
    holder.releases("lock:1", "holder");
    waiter.expect_grant();
}

on_each_server!(client_pause_follows_the_upstreams_decision);
fn client_pause_follows_the_upstreams_decision(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    fixture.user("ann", "~* +@all -client|unpause");
    let mut ann = fixture.client().acting_as("ann");
    let mut other = fixture.client();
    for misspelt in
        ["CLIENT PAUSE 60000 SOME", "CLIENT PAUSE x", "CLIENT PAUSE -1", "CLIENT PAUSE +60000", "CLIENT PAUSE"]
    {
        assert!(ann.run(misspelt).is_error("ERR"), "{misspelt}");
        assert_eq!(other.run("SET lock:1 v NX"), Reply::Simple("OK".into()), "{misspelt}");
        other.run("DEL lock:1");
    }
    let started_at = Instant::now();
    assert_eq!(ann.run("CLIENT PAUSE 1500 WRITE"), Reply::Simple("OK".into()));
    assert_eq!(ann.run("CLIENT PAUSE 1 WRITE"), Reply::Simple("OK".into()), "which shortens nothing");
    assert!(ann.run("CLIENT UNPAUSE").is_error("NOPERM"));
    assert!(ann.run("CLIENT UNPAUSE now").is_error("ERR wrong number"));
    assert_eq!(other.run("SET lock:1 v NX"), Reply::Simple("OK".into()));
    assert!(started_at.elapsed() >= Duration::from_millis(1400), "{:?}", started_at.elapsed());
    assert_eq!(ann.run("CLIENT PAUSE 60000 WRITE"), Reply::Simple("OK".into()));
    assert_eq!(other.run("CLIENT UNPAUSE"), Reply::Simple("OK".into()));
    assert_eq!(other.run("SET lock:2 v NX"), Reply::Simple("OK".into()));
}

on_each_server!(what_an_error_quotes_does_not_split_the_reply);
fn what_an_error_quotes_does_not_split_the_reply(kind: ServerKind) {
    let mut pair = Pair::new(kind, "~* +@all");
    for odd in [&b"a\r\nb"[..], b"\r\n+OK", b"\0x", b"\xff\xfe", b"a\r\n:1\r\n"] {
        for before in [
            &["CLIENT", "LIST", "TYPE"][..],
            &["CLIENT", "LIST", "ID"],
            &["CLIENT", "LIST"],
            &["CLIENT", "KILL", "TYPE"],
            &["CLIENT", "KILL", "USER"],
            &["CLIENT", "KILL", "ID"],
            &["CLIENT", "KILL"],
            &["CLIENT", "UNBLOCK"],
            &["CLIENT", "UNBLOCK", "1"],
            &["CLIENT", "PAUSE", "1"],
            &["CLIENT", "SETNAME"],
            &["CLIENT", "SETINFO", "lib-name"],
            &["CLIENT"],
            &["CLIENT", "TRACKING"],
            &["CLIENT", "REPLY"],
        ] {
            let args: Vec<&[u8]> = before.iter().map(|arg| arg.as_bytes()).chain([odd]).collect();
            pair.call_both(&args);
        }
        pair.call_both(&[&b"CLIENT"[..], b"SETINFO", odd, b"x"]);
        let client = &mut pair.wires[1];
        for args in [
            &[&b"LOCK.ACQUIRE"[..], b"k", b"o", odd][..],
            &[b"LOCK.ACQUIRE", b"k", b"o", b"TTL", odd],
            &[b"LOCK.RELEASEALL", b"2", odd, odd, b"o"],
            &[b"LOCK.SLOWLOG", odd],
            &[b"LOCK.CONFIG", odd],
            &[b"LOCK.CONFIG", b"SET", odd, b"1"],
            &[b"LOCK.LIST", odd],
        ] {
            assert!(Reply::parse(&client.call(args)).is_error("ERR"), "{args:?}");
        }
        // A value without an expiry is not a lock, and the error quotes its key.
        assert_eq!(client.call(&[&b"SET"[..], odd, b"data"]), b"+OK\r\n");
        assert!(Reply::parse(&client.call(&[&b"LOCK.RELEASE"[..], odd, b"o"])).is_error("ERR"));
        assert_eq!(client.call(&["PING"]), b"+PONG\r\n", "each command had one reply");
    }
}

/// Returns the client names in a `CLIENT LIST` reply.
fn names(listed: &Reply) -> BTreeSet<String> {
    let text = listed.text();
    let names = text.split_whitespace().filter_map(|arg| arg.strip_prefix("name=")).filter(|name| !name.is_empty());
    names.map(str::to_owned).collect()
}

/// Filter arguments for `CLIENT LIST`.
const CLIENT_LIST_FILTERS: [&str; 44] = [
    "",
    "TYPE normal",
    "TYPE pubsub",
    "TYPE replica",
    "TYPE primary",
    "TYPE nosuch",
    "TYPE",
    "ID",
    "ID x",
    "ID 0",
    "ID 77777",
    "ID 77777 88888",
    "USER ann",
    "USER nobody",
    "USER default",
    "SKIPME yes",
    "SKIPME x",
    "NAME one",
    "NAME one NAME two",
    "NOT-NAME one",
    "LIB-NAME lib",
    "NOT-LIB-NAME lib",
    "DB 3",
    "DB 77",
    "DB x",
    "NOT-DB 3",
    "FLAGS P",
    "FLAGS x",
    "FLAGS Z",
    "NOT-FLAGS N",
    "CAPA r",
    "NOT-CAPA r",
    "CAPA q",
    "IP 127.0.0.1",
    "IP 1",
    "MAXAGE 1000",
    "MAXAGE 0",
    "IDLE 1000",
    "IDLE x",
    "ADDR x LADDR y",
    "NOT-ADDR x",
    "NOT-TYPE pubsub",
    "FOO x",
    "TYPE normal DB 3",
];

/// `CLIENT KILL` filters that match no client or are invalid.
const CLIENT_KILL_FILTERS: [&str; 9] =
    ["USER nobody", "TYPE nosuch", "ID 0", "ID 77777", "NAME nobody", "MAXAGE x", "127.0.0.1:1", "ADDR", "IDLE 0"];

on_each_server!(filters_are_those_of_the_upstream);
fn filters_are_those_of_the_upstream(kind: ServerKind) {
    let mut pair = Pair::new(kind, "~* +@all");
    let mut kept = Vec::new();
    for wire in [|pair: &Pair| pair._alone.wire(), |pair: &Pair| pair.fixture.client()] {
        let mut named = wire(&pair).acting_as("ann");
        let mut subscribed = wire(&pair);
        let mut queueing = wire(&pair);
        for (client, name) in [(&mut named, "one"), (&mut subscribed, "two"), (&mut queueing, "three")] {
            assert_eq!(client.call(&["CLIENT", "SETNAME", name]), b"+OK\r\n");
        }
        named.run("CLIENT SETINFO lib-name lib");
        named.run("CLIENT CAPA redirect");
        named.run("SELECT 3");
        subscribed.run("SUBSCRIBE channel");
        queueing.run("MULTI");
        kept.extend([named, subscribed, queueing]);
    }
    for filter in CLIENT_LIST_FILTERS {
        let line = format!("CLIENT LIST {filter}");
        let [direct, through] = pair.wires.each_mut().map(|wire| wire.run(line.trim_end()));
        let seen = |reply: &Reply| match reply {
            Reply::Error(_) => Err(format!("{reply:?}")),
            listed => Ok(names(listed)),
        };
        assert_eq!(seen(&through), seen(&direct), "{filter} on {}", kind.name());
    }
    for filter in CLIENT_KILL_FILTERS {
        pair.run_both(&format!("CLIENT KILL {filter}"));
    }
    let [direct, through] = pair.wires.each_mut().map(|wire| wire.run("CLIENT KILL ADDR x TYPE pubsub"));
    assert_eq!((direct, through), (Reply::Int(0), Reply::Int(0)));
    let [direct, through] = pair.wires.each_mut().map(|wire| wire.run("CLIENT KILL TYPE pubsub"));
    assert_eq!((direct, through), (Reply::Int(1), Reply::Int(1)));
}

/// Returns the field names of each line of a `CLIENT LIST` reply.
fn fields(listed: &Reply) -> Vec<Vec<String>> {
    let field = |arg: &str| arg.split('=').next().unwrap_or_default().to_owned();
    listed.text().lines().map(|line| line.split(' ').map(field).collect()).collect()
}

on_each_server!(clients_are_listed_with_the_fields_that_the_upstream_has);
fn clients_are_listed_with_the_fields_that_the_upstream_has(kind: ServerKind) {
    let mut pair = Pair::new(kind, "~* +@all");
    let [direct, through] = pair.wires.each_mut().map(|wire| fields(&wire.run("CLIENT LIST"))[0].clone());
    assert_eq!(through, direct, "{}", kind.name());
    let [direct, through] = pair.wires.each_mut().map(|wire| fields(&wire.run("CLIENT INFO")));
    assert_eq!(through, direct, "{}", kind.name());
}

on_each_server!(global_lock_commands_need_the_equivalent_upstream_permission);
fn global_lock_commands_need_the_equivalent_upstream_permission(kind: ServerKind) {
    const NEEDED: [(&str, &str); 15] = [
        ("LOCK.STATS", "info"),
        ("LOCK.NODES", "info"),
        ("LOCK.HEALTH", "info"),
        ("LOCK.GRAPH", "slowlog|get"),
        ("LOCK.DEADLOCKS", "slowlog|get"),
        ("LOCK.SLOWLOG GET", "slowlog|get"),
        ("LOCK.SLOWLOG LEN", "slowlog|len"),
        ("LOCK.SLOWLOG RESET", "slowlog|reset"),
        ("LOCK.CONFIG GET *", "config|get"),
        ("LOCK.CONFIG SET max_wait 5s", "config|set"),
        ("LOCK.FORCE lock:1", "config|set"),
        ("LOCK.CLEANUP", "config|set"),
        ("LOCK.FORGET job:*", "config|set"),
        ("LOCK.ENDGUARD", "config|set"),
        ("LOCK.HELP", "help"),
    ];
    let fixture = Fixture::on_server(kind);
    for (line, permission) in NEEDED {
        let mut others: Vec<&str> =
            NEEDED.iter().map(|(_, other)| *other).filter(|other| *other != permission).collect();
        others.retain(|other| *other != "help");
        let but: String = others.iter().map(|other| format!(" +{other}")).collect();
        let acl_rules = "~* &* +@all -@dangerous -@admin";
        fixture.user("ann", &format!("{acl_rules}{but}"));
        let reply = fixture.client().acting_as("ann").run(line);
        if permission == "help" {
            assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
            continue;
        }
        let command = line.split(' ').next().unwrap();
        let says = format!("NOPERM {command} needs the permission to run '{permission}' on the upstream");
        assert!(reply.is_error(&says), "{line}: {reply:?}");
        fixture.user("ann", &format!("{acl_rules} +{permission}"));
        let reply = fixture.client().acting_as("ann").run(line);
        assert!(!matches!(reply, Reply::Error(_)), "{line} with {permission}: {reply:?}");
    }
    fixture.lockgate.await_log("LOCK.CONFIG SET");
}

/// Asserts that the reply is the upstream's permission error from inside a script, whose text differs between versions.
#[track_caller]
fn assert_is_refused_in_a_script(reply: &Reply) {
    let Reply::Error(says) = reply else { panic!("it is not refused: {reply:?}") };
    assert!(["can't run this command", "no permissions"].iter().any(|args| says.contains(args)), "{says}");
}

#[test]
fn who_may_only_look_at_locks_changes_nobodys_wait() {
    const READ_ONLY_RULES: &str = "~* +@connection +evalsha +eval +exists +get +pttl +time +hget +hgetall";
    let fixture = Fixture::new();
    let mut holder = fixture.client();
    let mut waiter = fixture.client();
    holder.acquires("lock:1", "holder");
    waiter.send_waiting_acquire("lock:1", "waiter");
    fixture.await_waiters("lock:1", 1);
    fixture.user("ann", READ_ONLY_RULES);
    let mut ann = fixture.client().acting_as("ann");
    let keys = |fixture: &Fixture| fixture.direct_client().run("HGETALL lockgate:q:lock:1");
    let before = keys(&fixture);
    for line in ["LOCK.CANCEL lock:1 waiter", "LOCK.PROMOTE lock:1 waiter high", "LOCK.CANCEL lock:1 nobody"] {
        assert_is_refused_in_a_script(&ann.run(line));
    }
    assert_eq!(ann.run("LOCK.POSITION lock:1 waiter"), Reply::Int(1));
    let queue = ann.run("LOCK.QUEUE lock:1");
    assert_eq!(queue.items()[0].field("priority").text(), "normal", "{queue:?}");
    assert_eq!(keys(&fixture), before);
    fixture.user("ann", &format!("{READ_ONLY_RULES} +hdel"));
    let mut ann = fixture.client().acting_as("ann");
    assert_eq!(ann.run("LOCK.PROMOTE lock:1 waiter high"), Reply::Int(1));
    assert_eq!(ann.run("LOCK.CANCEL lock:1 waiter"), Reply::Int(1));
    assert_eq!(waiter.reply(), Reply::Nil);
    // The permission check itself writes nothing upstream.
    eventually("nobody is registered any more", || {
        (fixture.direct_client().run("EXISTS lockgate:q:lock:1") == Reply::Int(0)).then_some(())
    });
    let changes = |fixture: &Fixture| {
        let info = fixture.direct_client().run("INFO persistence").text();
        info.lines().find(|line| line.starts_with("rdb_changes_since_last_save")).unwrap().to_owned()
    };
    let before = changes(&fixture);
    assert_eq!(ann.run("LOCK.CANCEL lock:2 waiter"), Reply::Int(0));
    assert_eq!(changes(&fixture), before);
}

#[test]
fn a_release_that_the_upstream_refuses_is_not_counted_and_ends_nothing() {
    let fixture = Fixture::new();
    fixture.user("ann", "~* &* +@all");
    let mut ann = fixture.client().acting_as("ann");
    ann.run("LOCK.ACQUIRE lock:1 ann KEEPALIVE TTL 60000").int();
    fixture.client().acquires("lock:2", "holder");
    let mut waiting = fixture.client();
    waiting.send_waiting_acquire("lock:2", "ann");
    fixture.await_waiters("lock:2", 1);
    fixture.user("ann", "~* &* +@all -del");
    let figures = |fixture: &Fixture| {
        let stats = fixture.client().run("LOCK.STATS");
        ["holds", "released", "expired", "active_locks", "bound_locks"].map(|name| stats.field(name))
    };
    let before = figures(&fixture);
    assert_is_refused_in_a_script(&ann.run("LOCK.RELEASE lock:1 ann"));
    fixture.user("ann", "~lock:* &* +@all");
    assert!(ann.run("LOCK.RELEASE lock:2 ann").is_error("NOPERM"));
    assert_eq!(figures(&fixture), before);
    assert_eq!(fixture.client().run("LOCK.POSITION lock:1 ann"), Reply::Int(0));
    assert_eq!(fixture.client().run("LOCK.POSITION lock:2 ann"), Reply::Int(1));
}

on_each_server!(a_refused_reset_resets_nothing);
fn a_refused_reset_resets_nothing(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    fixture.user("ann", "~* &* +@all -slowlog|reset");
    let mut ann = fixture.client().acting_as("ann");
    ann.run("CONFIG SET slowlog-log-slower-than 0");
    ann.run("PING");
    assert!(ann.run("LOCK.SLOWLOG RESET").is_error("NOPERM"));
    assert!(ann.run("SLOWLOG LEN").int() > 0);
    assert_eq!(fixture.client().run("LOCK.SLOWLOG RESET"), Reply::Simple("OK".into()));
    assert!(ann.run("SLOWLOG LEN").int() > 0, "that of the upstream is another");
}

/// ACL rules, each with `SET NX` calls on free keys that those rules allow or refuse.
const PLAIN_CALLS: [(&str, &[&str]); 9] = [
    // The permissions that redis-py's `Lock` needs.
    ("~* +set +get +del +eval +evalsha", &["SET lock:1 v NX PX 60000", "SETNX lock:2 v"]),
    ("~* +set", &["SET lock:1 v NX", "SETNX lock:2 v", "SET lock:3 v NX EX 60"]),
    ("~* +setnx", &["SETNX lock:1 v", "SET lock:2 v NX"]),
    ("~* +@all -set", &["SETNX lock:1 v", "SET lock:2 v NX", "SETNX lock:1 w"]),
    ("~* +@all -setnx", &["SETNX lock:1 v", "SET lock:2 v NX"]),
    ("~lock:* +@all", &["SET lock:1 v NX", "SETNX lock:2 v", "SET locks:3 v NX"]),
    ("%W~lock:* +@all", &["SET lock:1 v NX PX 60000", "SETNX lock:2 v"]),
    ("%R~lock:* +@all", &["SET lock:1 v NX PX 60000", "SETNX lock:2 v"]),
    ("~* +@all -@scripting", &["SET lock:1 v NX PX 60000", "SETNX lock:2 v", "SET lock:1 w NX"]),
];

on_each_server!(a_set_nx_asks_for_the_rights_it_asks_for_on_the_server);
fn a_set_nx_asks_for_the_rights_it_asks_for_on_the_server(kind: ServerKind) {
    for (acl_rules, calls) in PLAIN_CALLS {
        let mut pair = Pair::new(kind, acl_rules);
        for line in calls {
            pair.run_both(line);
        }
        for line in ["SET lock:9 v NX", "SETNX lock:9 w", "SET other v NX", "SETNX other v"] {
            pair.run_both(line);
        }
    }
    // Also test first-argument permissions, which Redis 7 supports for some commands.
    let mut pair = Pair::new(kind, "~* +@scripting +exists +get +set|lock:1");
    for line in ["SET lock:1 v NX", "SET lock:2 v NX", "SETNX lock:1 v"] {
        pair.run_both(line);
    }
}

#[test]
fn a_set_nx_whose_user_may_not_queue_passes_and_is_counted() {
    let fixture = Fixture::new();
    fixture.user("ann", "~* +set +get +del +eval +evalsha");
    let mut ann = fixture.client().acting_as("ann");
    assert_eq!(ann.run("SET lock:1 v NX PX 60000"), Reply::Simple("OK".into()));
    assert_eq!(ann.run("SET lock:1 w NX PX 60000"), Reply::Nil);
    assert_eq!(fixture.client().run("LOCK.STATS").field("fallbacks"), Reply::Int(2));
    assert_eq!(ann.run("EVAL return(redis.call('DEL',KEYS[1])) 1 lock:1"), Reply::Int(1));
}

#[test]
fn a_setnx_that_passes_carries_its_rules_lease_all_the_same() {
    const RULE: &str = "[[lock_keys]]\nmatch = \"lock:*\"\ndefault_ttl = \"20s\"\n";
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&server, RULE);
    // The permissions allow `SETNX` alone, then also setting a TTL, and finally queueing.
    for (number, acl_rules) in ["+setnx", "+setnx +pexpire", "+@all -evalsha -eval", "+@all"].iter().enumerate() {
        let rules = format!("ACL SETUSER ann reset on >ann ~* {acl_rules}");
        assert_eq!(server.wire().run(&rules), Reply::Simple("OK".into()));
        let mut ann = lockgate.wire().acting_as("ann");
        let key = format!("lock:{number}");
        assert_eq!(ann.run(&format!("SETNX {key} v")), Reply::Int(1), "{acl_rules}");
        let left = server.wire().run(&format!("PTTL {key}")).int();
        assert!((1..=20_000).contains(&left), "{acl_rules}: {left}");
        // A refused `SETNX` does not change the holder's lease.
        server.wire().run(&format!("PEXPIRE {key} 5000"));
        assert_eq!(ann.run(&format!("SETNX {key} w")), Reply::Int(0), "{acl_rules}");
        assert!(server.wire().run(&format!("PTTL {key}")).int() <= 5000);
    }
}

on_each_server!(invalidations_go_to_the_client_they_are_redirected_to_and_to_nobody_after_it);
fn invalidations_go_to_the_client_they_are_redirected_to_and_to_nobody_after_it(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    fixture.user("ann", "~* &* +@all -client|tracking");
    let mut reader = fixture.client();
    let mut target = fixture.client3();
    let id = target.run("CLIENT ID").int();
    let redirect = format!("CLIENT TRACKING ON REDIRECT {id}");
    assert!(fixture.client().acting_as("ann").run(&redirect).is_error("NOPERM"));
    assert!(
        reader.run("CLIENT TRACKING ON REDIRECT 999").is_error("ERR The client ID you want redirect to does not exist")
    );
    assert_eq!(reader.run(&redirect), Reply::Simple("OK".into()), "it has subscribed to nothing, and speaks RESP3");
    assert_eq!(reader.run("CLIENT GETREDIR"), Reply::Int(id));
    assert_eq!(reader.run("CLIENT TRACKINGINFO").field("redirect"), Reply::Int(id));
    assert!(reader.run("CLIENT INFO").text().contains(&format!(" redir={id} ")));
    let invalidates = |reader: &mut Wire, target: &mut Wire, key: &str| {
        reader.run(&format!("GET {key}"));
        fixture.client().run(&format!("SET {key} 1"));
        let reported = Reply::Push(vec![Reply::bulk("invalidate"), Reply::Array(vec![Reply::bulk(key)])]);
        assert_eq!(target.reply(), reported);
    };
    invalidates(&mut reader, &mut target, "k1");
    // This would make the link reusable if it were not a redirect target.
    target.run("MULTI");
    target.run("EXEC");
    let mut next = fixture.client3();
    next.run("MULTI");
    invalidates(&mut reader, &mut target, "k2");
    assert_eq!(next.run("EXEC"), Reply::Array(vec![]), "and nothing else came to it");
}
