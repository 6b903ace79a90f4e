//! Links that are lost with requests in flight. Such a request must not run after its caller has given up on it.

use lockgate_testkit::relay::{Intercept, Interceptor};
use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, Wire, command, eventually};

/// The relay delays requests that contain this key.
const DELAYED_KEY: &str = "orders:late";
/// One worker, so that all clients share links, and short timeouts.
const SETTINGS: &str = "workers = 1\n[links]\nreply_timeout = \"1s\"\nconnect_timeout = \"2s\"\n";

struct LostLinkFixture {
    server: RedisServer,
    interceptor: Interceptor,
    lockgate: Lockgate,
}

impl LostLinkFixture {
    fn new() -> Self {
        LostLinkFixture::of(RedisServer::start(), "", "")
    }

    fn of(server: RedisServer, credentials: &str, more: &str) -> Self {
        let interceptor = Interceptor::start(server.addr(), DELAYED_KEY.as_bytes());
        let url = interceptor.relay.url().replace("redis://", &format!("redis://{credentials}"));
        let config = format!("{more}{SETTINGS}");
        let lockgate = Lockgate::serve(&["--upstream", &url], Some(&config));
        LostLinkFixture { server, interceptor, lockgate }
    }

    /// Loads the scripts, so that each later call is a single request.
    fn warmed_up(self, client: &mut Wire) -> Self {
        client.acquires("warm", "ann");
        client.releases("warm", "ann");
        self
    }

    /// Sends `request`, and waits until the relay has intercepted it.
    fn send_delayed(&self, client: &mut Wire, request: &[u8]) {
        self.interceptor.set_intercept(Intercept::DelayRequest);
        client.send(request);
        eventually("the request is kept", || (self.interceptor.intercepted_count() == 1).then_some(()));
        self.interceptor.set_intercept(Intercept::Forward);
    }

    /// Delivers the delayed request, if the server has not closed its connection.
    fn deliver_delayed(&self) {
        self.interceptor.deliver_delayed();
        eventually("what was late has come", || (self.interceptor.delivered_count() == 1).then_some(()));
    }

    fn value(&self) -> Reply {
        self.server.side_wire().run(&format!("GET {DELAYED_KEY}"))
    }
}

fn is_fence(reply: &Reply) -> bool {
    matches!(reply, Reply::Int(fence) if *fence > 0)
}

fn acquire() -> Vec<u8> {
    command(&["LOCK.ACQUIRE", DELAYED_KEY, "ann", "TTL", "600000"])
}

/// Asserts that the call is granted through a retry on another link, and releases the lock.
fn expect_grant_and_release(client: &mut Wire) {
    client.expect_grant();
    client.releases(DELAYED_KEY, "ann");
}

#[test]
fn what_was_on_its_way_when_the_link_broke_never_runs() {
    let fixture = LostLinkFixture::new();
    let mut ann = fixture.lockgate.wire();
    let fixture = fixture.warmed_up(&mut ann);
    fixture.send_delayed(&mut ann, &acquire());
    fixture.interceptor.relay.close_links();
    expect_grant_and_release(&mut ann);
    fixture.deliver_delayed();
    assert_eq!(fixture.value(), Reply::Nil, "a lock that nobody knows of");
}

#[test]
fn a_request_on_a_silent_link_never_runs_after_its_call_has_ended() {
    let fixture = LostLinkFixture::new();
    let mut ann = fixture.lockgate.wire();
    let fixture = fixture.warmed_up(&mut ann);
    fixture.send_delayed(&mut ann, &acquire());
    // The link does not break. Lockgate abandons it because it stays silent while a probe gets a reply.
    expect_grant_and_release(&mut ann);
    fixture.deliver_delayed();
    assert_eq!(fixture.value(), Reply::Nil, "a lock that nobody knows of");
}

#[test]
fn a_link_that_is_lost_while_the_server_is_busy_is_killed_afterwards() {
    let fixture =
        LostLinkFixture::of(RedisServer::start_with(ServerKind::Redis70, &["--busy-reply-threshold", "100"]), "", "");
    let mut ann = fixture.lockgate.wire();
    let fixture = fixture.warmed_up(&mut ann);
    fixture.send_delayed(&mut ann, &acquire());
    let mut script = fixture.server.wire();
    let mut direct = fixture.server.wire();
    script.ask(&["EVAL", "while true do end", "0"]);
    eventually("the server is busy", || direct.run("PING").is_error("BUSY").then_some(()));
    fixture.interceptor.relay.close_links();
    assert!(matches!(ann.reply(), Reply::Error(_)));
    assert_eq!(direct.run("SCRIPT KILL"), Reply::Simple("OK".into()));
    eventually("the link is ended", || (fixture.interceptor.closed_by_server_count() == 1).then_some(()));
    fixture.deliver_delayed();
    assert_eq!(fixture.value(), Reply::Nil, "a lock that nobody knows of");
}

#[test]
fn a_waiter_who_has_gone_is_not_registered_late() {
    let fixture = LostLinkFixture::new();
    let mut ann = fixture.lockgate.wire();
    let mut bob = fixture.lockgate.wire();
    let fixture = fixture.warmed_up(&mut ann);
    ann.acquires(DELAYED_KEY, "ann");
    fixture.send_delayed(&mut bob, &command(&["LOCK.ACQUIRE", DELAYED_KEY, "bob", "WAIT", "600000"]));
    drop(bob);
    eventually("the link is ended", || (fixture.interceptor.closed_by_server_count() == 1).then_some(()));
    fixture.deliver_delayed();
    let mut look = fixture.server.side_wire();
    eventually("nobody is registered", || {
        (look.run(&format!("EXISTS lockgate:q:{DELAYED_KEY}")).int() == 0).then_some(())
    });
    ann.releases(DELAYED_KEY, "ann");
    assert_eq!(fixture.value(), Reply::Nil);
}

#[test]
fn what_a_connection_with_a_link_of_its_own_had_sent_never_runs_late() {
    let fixture = LostLinkFixture::new();
    let mut ann = fixture.lockgate.wire();
    assert_eq!(ann.run("WATCH k"), Reply::Simple("OK".into()));
    fixture.send_delayed(&mut ann, &command(&["SET", DELAYED_KEY, "late"]));
    fixture.interceptor.relay.close_links();
    let _ = ann.read_until_closed(TIMEOUT).expect("its connection ends with the link");
    eventually("the link is ended", || (fixture.interceptor.closed_by_server_count() == 1).then_some(()));
    fixture.deliver_delayed();
    assert_eq!(fixture.value(), Reply::Nil);
}

#[test]
fn what_was_sent_for_a_client_whose_connection_ends_runs_as_without_lockgate() {
    let fixture = LostLinkFixture::new();
    let mut ann = fixture.lockgate.wire3();
    let mut other = fixture.lockgate.wire();
    ann.run("SUBSCRIBE c");
    fixture.send_delayed(&mut ann, &command(&["SET", DELAYED_KEY, "left"]));
    drop(ann);
    eventually("Lockgate has noticed that nobody is there", || {
        fixture.server.side_wire().run("PUBLISH c m");
        (other.run("CLIENT LIST").text().lines().count() == 1).then_some(())
    });
    fixture.deliver_delayed();
    assert_eq!(fixture.value(), Reply::bulk("left"));
}

#[test]
fn numbers_of_another_life_of_the_server_are_left_alone() {
    let mut fixture = LostLinkFixture::new();
    let mut ann = fixture.lockgate.wire();
    fixture = fixture.warmed_up(&mut ann);
    fixture.send_delayed(&mut ann, &acquire());
    let numbers = fixture.server.side_wire().run("CLIENT LIST").text();
    let most =
        numbers.lines().filter_map(|line| line.strip_prefix("id=")?.split(' ').next()?.parse::<i64>().ok()).max();
    fixture.interceptor.relay.cut();
    fixture.server.kill();
    fixture.server.restart();
    // Let unrelated clients take the client IDs that the lost links had.
    let mut other_clients = Vec::new();
    while other_clients
        .last_mut()
        .is_none_or(|other_client: &mut Wire| other_client.run("CLIENT ID").int() <= most.unwrap())
    {
        other_clients.push(Wire::connect(fixture.server.addr()));
    }
    fixture.interceptor.relay.heal();
    let mut client = fixture.lockgate.wire();
    eventually("Lockgate has its upstream again", || is_fence(&client.run("LOCK.ACQUIRE other ann")).then_some(()));
    for other_client in &mut other_clients {
        assert_eq!(other_client.run("PING"), Reply::Simple("PONG".into()));
    }
}

/// Starts a server with separate restricted users for Lockgate and for clients.
fn server_with_users(service: &str) -> RedisServer {
    let server = RedisServer::start_with(ServerKind::Redis70, &[]);
    let mut admin = server.side_wire();
    for line in [
        format!("ACL SETUSER service on >secret ~* &* +@all {service}"),
        "ACL SETUSER app on >secret ~* &* +@all -client|kill".into(),
    ] {
        assert_eq!(admin.run(&line), Reply::Simple("OK".into()));
    }
    server
}

#[test]
fn links_of_clients_are_ended_by_lockgate_itself() {
    let fixture = LostLinkFixture::of(server_with_users(""), "service:secret@", "");
    let mut ann = fixture.lockgate.wire();
    assert_eq!(ann.run("AUTH app secret"), Reply::Simple("OK".into()));
    let fixture = fixture.warmed_up(&mut ann);
    fixture.send_delayed(&mut ann, &acquire());
    fixture.interceptor.relay.close_links();
    expect_grant_and_release(&mut ann);
    fixture.deliver_delayed();
    assert_eq!(fixture.value(), Reply::Nil);
    assert!(!fixture.lockgate.output().contains("could not kill a lost link"), "{}", fixture.lockgate.output());
}

#[test]
fn where_lockgate_may_end_no_links_it_says_so_once_and_goes_on() {
    let fixture = LostLinkFixture::of(server_with_users("-client|kill"), "service:secret@", "trust_clients = true\n");
    let mut ann = fixture.lockgate.wire();
    let fixture = fixture.warmed_up(&mut ann);
    fixture.send_delayed(&mut ann, &acquire());
    for _ in 0..3 {
        fixture.interceptor.relay.close_links();
        eventually("it goes on", || is_fence(&ann.run("LOCK.ACQUIRE warm ann")).then_some(()));
    }
    eventually("it says so", || fixture.lockgate.output().contains("could not kill a lost link").then_some(()));
    assert_eq!(fixture.lockgate.await_log("could not kill a lost link"), 1);
}

#[test]
fn a_link_that_was_only_slow_still_delivers_its_replies() {
    let fixture = LostLinkFixture::new();
    let mut ann = fixture.lockgate.wire();
    let mut plain = fixture.lockgate.wire();
    let fixture = fixture.warmed_up(&mut ann);
    assert_eq!(plain.run("SET k v"), Reply::Simple("OK".into()));
    fixture.server.freeze();
    plain.ask_line("GET k");
    ann.send(&acquire());
    let reported = ann.reply();
    assert!(reported.is_error("UNAVAILABLE"), "{reported:?}");
    fixture.server.thaw();
    assert_eq!(plain.reply(), Reply::bulk("v"));
    eventually("all is well", || is_fence(&ann.run("LOCK.ACQUIRE other ann")).then_some(()));
}
