//! The upstream decides what an unauthenticated client may do. Its settings at the time when the client connects apply, whichever link the
//! client uses.

use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, Wire, on_each_server};

/// Commands that read or change data, covering both shared and dedicated links.
const ATTEMPTS: [&str; 8] = [
    "GET k",
    "SET lock:1 v NX PX 60000",
    "LOCK.ACQUIRE lock:2 ann",
    "LOCK.INFO lock:2",
    "CLIENT LIST",
    "EVAL return(1) 0",
    "SELECT 1",
    "MULTI",
];

fn is_ok(reply: &Reply) -> bool {
    *reply == Reply::Simple("OK".into())
}

fn no_password(admin: &mut Wire) -> bool {
    admin.call(&["CONFIG", "SET", "requirepass", ""]) == b"+OK\r\n"
}

/// Makes Lockgate open links of every kind for an admitted client.
fn use_all_links(lockgate: &Lockgate) {
    let mut client = lockgate.wire();
    for line in ["GET k", "EVAL return(1) 0", "LOCK.ACQUIRE lock:warm ann TTL 60000", "MULTI", "GET k", "EXEC"] {
        assert!(!matches!(client.run(line), Reply::Error(_)), "{line}");
    }
}

fn assert_needs_auth(lockgate: &Lockgate, when: &str) {
    for line in ATTEMPTS {
        let reply = lockgate.wire().run(line);
        assert!(reply.is_error("NOAUTH"), "{when}: {line}: {reply:?}");
    }
    let mut client = lockgate.wire();
    for line in ATTEMPTS {
        let reply = client.run(line);
        assert!(reply.is_error("NOAUTH"), "{when}, one after another: {line}: {reply:?}");
    }
}

fn start(kind: ServerKind) -> (RedisServer, Lockgate) {
    let server = RedisServer::start_with(kind, &[]);
    let lockgate = Lockgate::for_server_with(&server, "workers = 2\n");
    (server, lockgate)
}

on_each_server!(a_password_that_is_set_keeps_out_who_comes_later);
fn a_password_that_is_set_keeps_out_who_comes_later(kind: ServerKind) {
    let (server, lockgate) = &start(kind);
    for is_around in [true, false] {
        (0..8).for_each(|_| use_all_links(lockgate));
        let mut standing = lockgate.wire();
        assert!(is_ok(&standing.run("SET k v")), "{kind:?}");
        let mut admin: Wire = if is_around { server.wire() } else { lockgate.wire() };
        assert!(is_ok(&admin.run("CONFIG SET requirepass pw")), "{kind:?}");
        assert_needs_auth(lockgate, &format!("{kind:?} around Lockgate: {is_around}"));
        assert_eq!(standing.run("GET k"), Reply::bulk("v"), "as with the server, who is in stays in");
        let mut entering = lockgate.wire();
        assert!(entering.run("GET k").is_error("NOAUTH"));
        assert!(is_ok(&entering.run("AUTH pw")));
        assert_eq!(entering.run("GET k"), Reply::bulk("v"));
        assert!(no_password(&mut admin), "{kind:?}");
    }
}

on_each_server!(disabling_the_default_user_rejects_new_clients);
fn disabling_the_default_user_rejects_new_clients(kind: ServerKind) {
    let (server, lockgate) = &start(kind);
    use_all_links(lockgate);
    let mut admin = server.wire();
    assert!(is_ok(&admin.run("ACL SETUSER default resetpass >pw")), "{kind:?}");
    assert_needs_auth(lockgate, &format!("{kind:?}"));
    assert!(is_ok(&admin.run("ACL SETUSER default nopass")), "{kind:?}");
    assert!(is_ok(&lockgate.wire().run("SET k v")), "{kind:?}");
}

on_each_server!(a_password_that_is_taken_away_lets_in_whoever_is_there);
fn a_password_that_is_taken_away_lets_in_whoever_is_there(kind: ServerKind) {
    let (server, lockgate) = &start(kind);
    let mut admin = server.wire();
    assert!(is_ok(&admin.run("CONFIG SET requirepass pw")));
    let mut early = lockgate.wire();
    let mut silent = lockgate.wire();
    assert!(early.run("GET k").is_error("NOAUTH"), "{kind:?}");
    assert!(no_password(&mut admin));
    assert!(is_ok(&early.run("SET k v")), "{kind:?}: it stood before");
    assert!(is_ok(&early.run("SET lock:1 v NX")), "{kind:?}");
    assert_eq!(silent.run("GET k"), Reply::bulk("v"), "{kind:?}: it had said nothing before");
    assert_eq!(lockgate.wire().run("GET k"), Reply::bulk("v"), "{kind:?}: it comes now");
    // Once the password is set again, new clients must not inherit the links of these three.
    assert!(is_ok(&admin.run("CONFIG SET requirepass pw")));
    assert_needs_auth(lockgate, &format!("{kind:?} again"));
}

/// The client's first link is opened when the password is gone, but before Lockgate knows that.
#[test]
fn a_link_opened_without_a_password_does_not_serve_unauthenticated_clients() {
    for request in [&b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"[..], b"GET k\r\n"] {
        let server = RedisServer::start();
        let lockgate = Lockgate::for_server_with(&server, "workers = 1\n");
        let mut admin = server.wire();
        assert!(is_ok(&admin.run("CONFIG SET requirepass pw")));
        let mut client = lockgate.wire();
        // Lockgate answers this command itself.
        let reply = client.run("LOCK.INFO k");
        assert!(reply.is_error("NOAUTH"), "{reply:?}\n{}", lockgate.output());
        assert!(no_password(&mut admin));
        client.send(request);
        assert_eq!(client.reply(), Reply::Nil);
        assert!(is_ok(&admin.run("CONFIG SET requirepass pw")));
        assert_needs_auth(&lockgate, "with the password set again");
    }
}

on_each_server!(reset_repeats_the_admission_check);
fn reset_repeats_the_admission_check(kind: ServerKind) {
    let (server, lockgate) = &start(kind);
    let mut client = lockgate.wire();
    assert!(is_ok(&client.run("SET k v")));
    assert!(is_ok(&server.wire().run("CONFIG SET requirepass pw")));
    assert_eq!(client.run("GET k"), Reply::bulk("v"));
    assert_eq!(client.run("RESET"), Reply::Simple("RESET".into()));
    for line in ATTEMPTS {
        let reply = client.run(line);
        assert!(reply.is_error("NOAUTH"), "{kind:?}: {line}: {reply:?}");
    }
}

#[test]
fn clients_that_authenticate_first_need_no_admission_check() {
    let server = RedisServer::start_with(ServerKind::Redis70, &["--requirepass", "pw"]);
    let url = format!("redis://:pw@{}", server.addr());
    let lockgate = Lockgate::serve(&["--upstream", &url], None);
    let enter = || {
        let mut client = lockgate.wire();
        assert!(is_ok(&client.run("AUTH pw")));
        assert_eq!(client.run("GET k"), Reply::Nil);
    };
    // The watch link sends a `HELLO` of its own when it connects.
    server.await_watch_link();
    // Make sure that every worker has seen this user.
    (0..20).for_each(|_| enter());
    let mut side = server.side_wire();
    let mut hellos = || {
        let Reply::Bulk(info) = side.run("INFO commandstats") else { panic!("no INFO") };
        String::from_utf8_lossy(&info)
            .lines()
            .find_map(|line| line.strip_prefix("cmdstat_hello:calls=")?.split(',').next().map(str::to_owned))
    };
    let before = hellos();
    (0..10).for_each(|_| enter());
    assert_eq!(hellos(), before);
}
