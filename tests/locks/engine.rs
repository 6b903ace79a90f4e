//! The lock engine on a real server, with clients that are futures and links that fail on command. A client can leave, and a reply can be
//! lost, at an exact step of a call.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use lockgate_acl::Authorizer;

use lockgate_engine::{
    EventClient, FailoverSettings, KeepaliveLocks, LockReply, LockService, LockSettings, RequestContext,
};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_testkit::reply::frame_len;
use lockgate_testkit::{RedisServer, TIMEOUT};
use lockgate_upstream::call::caller::CustomLink;
use lockgate_upstream::call::{CallError, CallResult};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::{JoinHandle, LocalSet, spawn_local};

// ---- Links.

/// What becomes of the next commands on a link.
#[derive(Clone, Copy, PartialEq, Debug)]
enum LinkState {
    Healthy,
    /// Nothing goes out.
    Unavailable,
    /// Commands run, their replies are lost.
    LosesReplies,
    /// Commands run, their replies wait for better weather.
    HoldsReplies,
}

type QueuedRequest = (Vec<u8>, oneshot::Sender<Vec<u8>>);

/// A pipelined link to a server's socket.
#[derive(Clone)]
struct Link {
    out: mpsc::UnboundedSender<QueuedRequest>,
    link_state: Rc<Cell<LinkState>>,
    change: Rc<Notify>,
    calls: Rc<Cell<u32>>,
}

impl Link {
    fn new(server: &RedisServer, db: u32) -> Self {
        Link::with_handshake(server, lockgate_testkit::command(&["SELECT", &db.to_string()]))
    }

    /// A link whose connections begin with that command.
    fn with_handshake(server: &RedisServer, first: Vec<u8>) -> Self {
        let (out, requests) = mpsc::unbounded_channel();
        spawn_local(run_link(server.socket(), first, requests));
        let link_state = Rc::new(Cell::new(LinkState::Healthy));
        let change = Rc::default();
        Link { out, link_state, change, calls: Rc::default() }
    }

    fn set_state(&self, link_state: LinkState) {
        self.link_state.set(link_state);
        self.change.notify_waiters();
    }
}

impl CustomLink for Link {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, CallResult> {
        self.calls.set(self.calls.get() + 1);
        let link_state = self.link_state.get();
        let (back, reply) = oneshot::channel();
        if link_state != LinkState::Unavailable {
            self.out.send((request, back)).expect("the link's task lives");
        }
        let link = self.clone();
        Box::pin(async move {
            if link_state == LinkState::Unavailable {
                return Err(CallError::Unavailable("it is away".into()));
            }
            let reply = reply.await.map_err(|_| CallError::Lost("the server is gone".into()))?;
            if link_state == LinkState::LosesReplies {
                return Err(CallError::Lost("the wire was cut".into()));
            }
            while link_state == LinkState::HoldsReplies && link.link_state.get() == LinkState::HoldsReplies {
                link.change.notified().await;
            }
            Ok(reply)
        })
    }
}

/// Sends what comes and brings back the replies, one at a time; a lost connection loses what was on it, and the next dials anew.
async fn run_link(socket: std::path::PathBuf, first: Vec<u8>, mut requests: mpsc::UnboundedReceiver<QueuedRequest>) {
    let mut stream = None;
    while let Some((request, back)) = requests.recv().await {
        if stream.is_none() {
            stream = tokio::net::UnixStream::connect(&socket).await.ok();
            if let Some(stream) = &mut stream {
                exchange(stream, &first).await;
            }
        }
        let reply = match &mut stream {
            Some(stream) => exchange(stream, &request).await,
            None => None,
        };
        match reply {
            Some(reply) => drop(back.send(reply)),
            None => stream = None,
        }
    }
}

async fn exchange(stream: &mut tokio::net::UnixStream, request: &[u8]) -> Option<Vec<u8>> {
    stream.write_all(request).await.ok()?;
    let mut received = Vec::new();
    loop {
        if let Some(len) = frame_len(&received) {
            assert_eq!(len, received.len(), "one command, one reply");
            return Some(received);
        }
        if stream.read_buf(&mut received).await.ok()? == 0 {
            return None;
        }
    }
}

// ---- Clients.

/// A node with its links, on one worker.
#[derive(Clone)]
struct Node {
    engine: Arc<LockService>,
    caller: Link,
    service: Link,
    sessions: Rc<Cell<u64>>,
}

/// A connection's worth of commands.
#[derive(Clone)]
struct Client {
    node: Node,
    session: u64,
    keepalives: KeepaliveLocks,
}

/// Recovery needs the background tasks, which these nodes do not run.
fn settings() -> LockSettings {
    let failover = FailoverSettings { recovers: false, ..FailoverSettings::default() };
    LockSettings { node_id: "n1".into(), poll_interval_ms: 0, failover, ..LockSettings::default() }
}

impl Node {
    fn new(server: &RedisServer) -> Self {
        Node::with(server, settings())
    }

    fn with(server: &RedisServer, settings: LockSettings) -> Self {
        let engine = LockService::new(settings);
        Node { engine, caller: Link::new(server, 0), service: Link::new(server, 0), sessions: Rc::default() }
    }

    /// The server knows the scripts from now on, so that what bad weather hits is not the question for them.
    async fn warmed_up(self) -> Self {
        self.fence("LOCK.ACQUIRE warm ann").await;
        assert_eq!(self.run("LOCK.RELEASE warm ann").await, ONE);
        self
    }

    fn client(&self) -> Client {
        self.sessions.set(self.sessions.get() + 1);
        Client { node: self.clone(), session: self.sessions.get(), keepalives: KeepaliveLocks::default() }
    }

    /// Runs a line of words on a connection of its own.
    async fn run(&self, line: &str) -> LockReply {
        self.client().run(line).await
    }

    async fn fence(&self, line: &str) -> i64 {
        fence(self.run(line).await)
    }

    /// A call that goes on while the test does something else. It has begun to wait when this returns.
    async fn enqueue(&self, line: &str) -> JoinHandle<LockReply> {
        let client = self.client();
        let line = line.to_owned();
        let key = line.split(' ').nth(1).unwrap().to_owned();
        let owner = line.split(' ').nth(2).unwrap().to_owned();
        let call = spawn_local(async move { client.run(&line).await });
        wait_until("the call waits", async || {
            let position = self.run(&format!("LOCK.POSITION {key} {owner}")).await;
            matches!(position, LockReply::Integer(position) if position > 0)
        })
        .await;
        call
    }
}

impl Client {
    async fn run(&self, line: &str) -> LockReply {
        self.run_while(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), || true).await
    }

    /// Its client has gone by the time of the answer where `is_there` says so.
    async fn run_while(&self, args: &[&[u8]], is_connected: impl Fn() -> bool) -> LockReply {
        let command = match LockCommand::parse(args) {
            Ok(command) => command,
            Err(error) => return LockReply::Error(error.to_string()),
        };
        let keepalives = self.keepalives.clone();
        let user = (*b"default").into();
        let judge = Authorizer::Upstream;
        let asker = RequestContext {
            may_see_data: true,
            db: 0,
            session_id: self.session,
            client: EventClient::new(self.session, b"default").into(),
            user,
            client_link: self.node.caller.caller(),
            service_link: self.node.service.caller(),
            keepalives,
            authorizer: judge,
        };
        let reply = tokio::time::timeout(TIMEOUT, self.node.engine.run_command(&asker, command, &is_connected)).await;
        reply.unwrap_or_else(|_| panic!("no answer: {args:?}"))
    }
}

fn fence(reply: LockReply) -> i64 {
    match reply {
        LockReply::Integer(fence) => fence,
        other => panic!("a fence was expected, not {other:?}"),
    }
}

fn error(reply: LockReply) -> String {
    match reply {
        LockReply::Error(line) => line,
        other => panic!("an error was expected, not {other:?}"),
    }
}

/// Looks until it is so.
async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < end, "this never came to be: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Runs a scenario on one worker. At its end, no call and no queue may be left.
fn run_scenario(test_body: impl AsyncFnOnce(&mut RedisServer) -> Node) {
    let mut server = RedisServer::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let node = test_body(&mut server).await;
        tokio::time::timeout(TIMEOUT, node.engine.wait_until_idle()).await.expect("everything comes to an end");
        node.engine.shut_down();
        wait_until("no line is left", async || node.engine.queue_count() == 0).await;
    });
}

fn get(server: &RedisServer, key: &str) -> Vec<u8> {
    server.side_wire().call(&["GET", key])
}

fn owner_of(server: &RedisServer, key: &str) -> String {
    let value = get(server, key);
    let text = String::from_utf8_lossy(&value).into_owned();
    text.split("\r\n").nth(1).unwrap_or("").split('\x1f').next().unwrap_or("").to_owned()
}

fn field(reply: &LockReply, name: &str) -> LockReply {
    let LockReply::Map(fields) = reply else { panic!("a map was expected, not {reply:?}") };
    fields.iter().find(|(known, _)| *known == name).unwrap_or_else(|| panic!("no {name}")).1.clone()
}

const ONE: LockReply = LockReply::Integer(1);
const ZERO: LockReply = LockReply::Integer(0);

// ---- One client at a time.

#[test]
fn an_uncontended_acquire_is_one_round_trip() {
    run_scenario(async |server| {
        let node = Node::new(server);
        node.fence("LOCK.ACQUIRE warm ann").await;
        node.run("LOCK.RELEASE warm ann").await;
        let before = node.caller.calls.get();
        node.fence("LOCK.ACQUIRE k ann").await;
        assert_eq!(
            (node.caller.calls.get() - before, node.engine.queue_count()),
            (1, 0),
            "and a held lock has no line"
        );
        node.run("LOCK.RELEASE k ann").await;
        assert_eq!((node.caller.calls.get() - before, node.service.calls.get()), (2, 0));
        node
    });
}

#[test]
fn the_smallest_acl_suffices_and_without_it_nobody_elses_wait_is_touched() {
    run_scenario(async |server| {
        let mut direct = server.side_wire();
        let least =
            "+evalsha +eval +exists +get +set +del +pexpire +pttl +time +hget +hset +hdel +hgetall ~lock:* ~lockgate:*";
        direct.run(&format!("ACL SETUSER some on >pw {least}"));
        let full = Node::new(server);
        let link = Link::with_handshake(server, lockgate_testkit::command(&["AUTH", "some", "pw"]));
        let node = Node { caller: link.clone(), service: link, ..full.clone() };
        node.fence("LOCK.ACQUIRE lock:a holder TTL 60000").await;
        assert_eq!(node.run("LOCK.EXTEND lock:a holder 60000").await, ONE);
        let ann = node.enqueue("LOCK.ACQUIRE lock:a ann WAIT 60000").await;
        assert_eq!(node.run("LOCK.RELEASE lock:a holder").await, ONE);
        fence(ann.await.unwrap());
        // Somebody waits for a key that this user may not touch.
        full.fence("LOCK.ACQUIRE k holder TTL 60000").await;
        let bob = full.enqueue("LOCK.ACQUIRE k bob WAIT 60000").await;
        for line in ["LOCK.ACQUIRE k bob", "LOCK.ACQUIRE k bob WAIT 60000", "LOCK.RELEASE k bob", "LOCK.CANCEL k bob"] {
            let refused = error(node.run(line).await);
            assert!(refused.starts_with("NOPERM"), "{line}: {refused}");
        }
        assert_eq!(full.run("LOCK.POSITION k bob").await, ONE);
        assert_eq!(full.run("LOCK.RELEASE k holder").await, ONE);
        fence(bob.await.unwrap());
        node
    });
}

#[test]
fn a_newcomer_without_wait_does_not_overtake() {
    run_scenario(async |server| {
        let node = Node::new(server);
        node.fence("LOCK.ACQUIRE k holder").await;
        let ann = node.enqueue("LOCK.ACQUIRE k ann WAIT 60000").await;
        // Freed around us, and nobody told us.
        server.side_wire().run("DEL k");
        assert_eq!(node.run("LOCK.ACQUIRE k bob").await, LockReply::Nil);
        fence(ann.await.unwrap());
        assert_eq!(owner_of(server, "k"), "ann");
        node
    });
}

// ---- Clients that leave.

#[test]
fn a_call_whose_client_has_gone_gives_back_a_new_grant_and_keeps_an_earlier_one() {
    run_scenario(async |server| {
        let node = Node::new(server);
        let first = node.fence("LOCK.ACQUIRE held ann").await;
        for wait in [&b"0"[..], b"60000"] {
            for key in [&b"held"[..], b"new"] {
                let args = [&b"LOCK.ACQUIRE"[..], key, b"ann", b"WAIT", wait];
                assert_eq!(node.client().run_while(&args, || false).await, LockReply::Nil);
            }
            wait_until("the new one is free", async || get(server, "new") == b"$-1\r\n").await;
            node.engine.wait_until_idle().await;
            assert_eq!(node.fence("LOCK.ACQUIRE held ann").await, first, "another connection was told of it");
        }
        node
    });
}

/// What the session of a granted call finds when it runs at last.
#[derive(Clone, Copy, PartialEq, Debug)]
enum GrantRecipient {
    Client,
    NoClient,
    /// It is dropped without another poll.
    Nothing,
}

#[test]
fn a_grant_that_is_repeated_before_its_session_runs_stays_only_if_a_client_gets_it() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        let args = [&b"LOCK.ACQUIRE"[..], b"k", b"bob", b"WAIT", b"60000"];
        let position = async || node.run("LOCK.POSITION k bob").await;
        for found in [GrantRecipient::Client, GrantRecipient::NoClient, GrantRecipient::Nothing] {
            for is_newer_there in [true, false] {
                node.fence("LOCK.ACQUIRE k ann").await;
                let client = node.client();
                let mut older = Box::pin(client.run_while(&args, || found == GrantRecipient::Client));
                tokio::select! {
                    reply = &mut older => panic!("ann holds the lock: {reply:?}"),
                    () = wait_until("bob waits", async || position().await == ONE) => {}
                }
                // The line answers the older call, which is not polled meanwhile.
                assert_eq!(node.run("LOCK.RELEASE k ann").await, ONE);
                let client = node.client();
                let sent = node.caller.calls.get();
                let newer = spawn_local(async move { client.run_while(&args, || is_newer_there).await });
                wait_until("the repeat is sent", async || node.caller.calls.get() > sent).await;
                // Replies come in order, so the repeat has returned after this.
                assert_eq!(position().await, ZERO);

                let mut replies = if found == GrantRecipient::Nothing { vec![] } else { vec![older.as_mut().await] };
                drop(older);
                replies.push(newer.await.unwrap());
                replies.retain(|reply| *reply != LockReply::Nil);
                assert_eq!(replies.len(), usize::from(found == GrantRecipient::Client) + usize::from(is_newer_there));
                assert!(replies.iter().all(|reply| fence(reply.clone()) == fence(replies[0].clone())));
                node.engine.wait_until_idle().await;
                let is_held = node.run("LOCK.RELEASE k bob").await == ONE;
                assert_eq!(is_held, !replies.is_empty(), "{found:?}, the newer client is there: {is_newer_there}");
            }
        }
        node
    });
}

#[test]
fn an_undelivered_grant_passes_to_the_next_waiter() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        node.fence("LOCK.ACQUIRE k holder").await;
        let ann = node.enqueue("LOCK.ACQUIRE k ann WAIT 60000").await;
        let bob = node.enqueue("LOCK.ACQUIRE k bob WAIT 60000").await;
        // The release runs and hands over to ann; while its reply is on its way, she leaves.
        node.caller.set_state(LinkState::HoldsReplies);
        let releasing = node.client();
        let release = spawn_local(async move { releasing.run("LOCK.RELEASE k holder").await });
        wait_until("the key is ann's", async || owner_of(server, "k") == "ann").await;
        ann.abort();
        let _ = ann.await;
        node.caller.set_state(LinkState::Healthy);
        assert_eq!(release.await.unwrap(), ONE);
        fence(bob.await.unwrap());
        assert_eq!(owner_of(server, "k"), "bob");
        node
    });
}

#[test]
fn a_client_that_leaves_during_its_try_leaves_no_lock_behind() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        node.caller.set_state(LinkState::HoldsReplies);
        let client = node.client();
        let ann = spawn_local(async move { client.run("LOCK.ACQUIRE k ann TTL 60000").await });
        wait_until("the key is ann's", async || owner_of(server, "k") == "ann").await;
        ann.abort();
        let _ = ann.await;
        node.caller.set_state(LinkState::Healthy);
        wait_until("the key is free", async || get(server, "k") == b"$-1\r\n").await;
        node
    });
}

#[test]
fn a_release_whose_client_left_still_hands_over() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        node.fence("LOCK.ACQUIRE k holder").await;
        let ann = node.enqueue("LOCK.ACQUIRE k ann WAIT 60000").await;
        node.caller.set_state(LinkState::HoldsReplies);
        let client = node.client();
        let release = spawn_local(async move { client.run("LOCK.RELEASE k holder").await });
        wait_until("the key is ann's", async || owner_of(server, "k") == "ann").await;
        release.abort();
        let _ = release.await;
        node.caller.set_state(LinkState::Healthy);
        fence(ann.await.unwrap());
        node
    });
}

// ---- Links and servers that fail.

#[test]
fn during_an_outage_waiting_calls_wait_and_others_fail() {
    run_scenario(async |server| {
        let node = Node::new(server);
        node.caller.set_state(LinkState::Unavailable);
        for line in
            ["LOCK.ACQUIRE k ann", "LOCK.RELEASE k ann", "LOCK.EXTEND k ann 5", "LOCK.INFO k", "LOCK.POSITION k a"]
        {
            let line = error(node.run(line).await);
            assert!(line.starts_with("UNAVAILABLE the upstream cannot be reached: it is away"), "{line}");
        }
        let client = node.client();
        let ann = spawn_local(async move { client.run("LOCK.ACQUIRE k ann WAIT 60000").await });
        let before = node.caller.calls.get();
        wait_until("ann tries and tries", async || node.caller.calls.get() > before + 2).await;
        node.caller.set_state(LinkState::Healthy);
        fence(ann.await.unwrap());
        node.caller.set_state(LinkState::Unavailable);
        assert!(error(node.run("LOCK.ACQUIRE k bob WAIT 120").await).starts_with("UNAVAILABLE"));
        node
    });
}

#[test]
fn an_acquire_whose_reply_was_lost_is_asked_again_and_never_granted_twice() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        node.caller.set_state(LinkState::LosesReplies);
        let client = node.client();
        let ann = spawn_local(async move { client.run("LOCK.ACQUIRE k ann WAIT 60000").await });
        wait_until("the key is ann's", async || owner_of(server, "k") == "ann").await;
        let value = get(server, "k");
        node.caller.set_state(LinkState::Healthy);
        let fence = fence(ann.await.unwrap());
        assert_eq!(get(server, "k"), value, "the same grant");
        assert!(String::from_utf8_lossy(&value).contains(&format!("\x1f{fence}\x1f")));
        node
    });
}

#[test]
fn an_acquire_with_unknown_outcome_fails_and_is_undone() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        node.caller.set_state(LinkState::LosesReplies);
        node.service.set_state(LinkState::Unavailable);
        assert!(error(node.run("LOCK.ACQUIRE k ann TTL 60000").await).starts_with("UNAVAILABLE the link"));
        assert_eq!(owner_of(server, "k"), "ann", "a ghost holds it");
        node.service.set_state(LinkState::Healthy);
        wait_until("the key is free", async || get(server, "k") == b"$-1\r\n").await;
        node
    });
}

#[test]
fn a_shared_or_counted_acquire_with_unknown_outcome_is_undone() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        for (key, mode) in [("data", "SHARED"), ("jobs", "LIMIT 2")] {
            let members = || server.side_wire().run(&format!("ZCARD lockgate:h:{key}")).int();
            node.fence(&format!("LOCK.ACQUIRE {key} bob TTL 600000 {mode}")).await;
            let of_one_hold = members();
            node.caller.set_state(LinkState::LosesReplies);
            node.service.set_state(LinkState::Unavailable);
            assert!(
                error(node.run(&format!("LOCK.ACQUIRE {key} ann TTL 600000 {mode}")).await).starts_with("UNAVAILABLE")
            );
            assert_eq!(members(), 2 * of_one_hold);
            node.caller.set_state(LinkState::Healthy);
            node.service.set_state(LinkState::Healthy);
            wait_until("only bob's hold is left", async || members() == of_one_hold).await;
        }
        node
    });
}

#[test]
fn a_lost_repeat_does_not_end_the_hold() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        let first = node.fence("LOCK.ACQUIRE k ann TTL 60000").await;
        node.caller.set_state(LinkState::LosesReplies);
        assert!(error(node.run("LOCK.ACQUIRE k ann TTL 60000").await).starts_with("UNAVAILABLE the link"));
        node.caller.set_state(LinkState::Healthy);
        node.engine.wait_until_idle().await;
        wait_until("the line has looked", async || node.engine.queue_count() == 0).await;
        assert_eq!(node.fence("LOCK.ACQUIRE k ann").await, first);
        node
    });
}

#[test]
fn a_release_whose_reply_was_lost_is_never_sent_again() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        node.fence("LOCK.ACQUIRE k holder").await;
        let ann = node.enqueue("LOCK.ACQUIRE k ann WAIT 60000").await;
        node.caller.set_state(LinkState::LosesReplies);
        let before = node.caller.calls.get();
        let line = error(node.run("LOCK.RELEASE k holder").await);
        assert!(line.starts_with("UNAVAILABLE") && line.contains("may or may not"), "{line}");
        assert_eq!(node.caller.calls.get(), before + 1);
        fence(ann.await.unwrap());
        node.caller.set_state(LinkState::Healthy);
        node
    });
}

#[test]
fn waiters_survive_a_server_that_comes_back_empty() {
    run_scenario(async |server| {
        let node = Node::with(server, LockSettings { poll_interval_ms: 50, ..settings() });
        let first = node.fence("LOCK.ACQUIRE k holder").await;
        let ann = node.enqueue("LOCK.ACQUIRE k ann WAIT 60000").await;
        server.restart();
        assert!(fence(ann.await.unwrap()) > first);
        node
    });
}

#[test]
fn a_script_error_reaches_the_client_as_it_is_and_a_waiter_outlives_it() {
    run_scenario(async |server| {
        let node = Node::with(server, LockSettings { poll_interval_ms: 20, ..settings() });
        let mut direct = server.side_wire();
        direct.run("CONFIG SET maxmemory 1");
        let refused = error(node.run("LOCK.ACQUIRE k ann").await);
        assert!(refused.starts_with("OOM "), "{refused}");
        direct.run("CONFIG SET maxmemory 0");
        node.fence("LOCK.ACQUIRE k holder").await;
        let ann = node.enqueue("LOCK.ACQUIRE k ann WAIT 60000").await;
        direct.run("CONFIG SET maxmemory 1");
        assert_eq!(node.run("LOCK.RELEASE k holder").await, ONE, "a release needs no memory");
        assert_eq!(get(server, "k"), b"$-1\r\n");
        direct.run("CONFIG SET maxmemory 0");
        fence(ann.await.unwrap());
        node
    });
}

#[test]
fn shutdown_ends_waits_and_lets_other_calls_finish() {
    run_scenario(async |server| {
        let node = Node::new(server);
        node.fence("LOCK.ACQUIRE k holder").await;
        let ann = node.enqueue("LOCK.ACQUIRE k ann WAIT 60000").await;
        node.engine.shut_down();
        assert_eq!(error(ann.await.unwrap()), "UNAVAILABLE shutting down");
        assert_eq!(error(node.run("LOCK.ACQUIRE k bob WAIT 60000").await), "UNAVAILABLE shutting down");
        assert_eq!(node.run("LOCK.ACQUIRE k bob").await, LockReply::Nil);
        assert_eq!(node.run("LOCK.RELEASE k holder").await, ONE);
        node
    });
}

// ---- Crowds.

#[test]
fn a_crowd_that_comes_and_goes_leaves_nothing_behind() {
    run_scenario(async |server| {
        let node = Node::new(server);
        let mut rng = fastrand::Rng::with_seed(11);
        let mut crowd = Vec::new();
        for number in 0..300 {
            let client = node.client();
            let key = rng.u8(..3);
            let wait = rng.u16(..300);
            let stays = rng.u64(..40);
            crowd.push(spawn_local(async move {
                let line = format!("LOCK.ACQUIRE k{key} o{number} TTL 60000 WAIT {wait}");
                let call = client.run(&line);
                // Some lose patience before the answer, at any moment.
                let Ok(reply) = tokio::time::timeout(Duration::from_millis(stays * 10), call).await else { return };
                if let LockReply::Integer(_) = reply {
                    assert_eq!(client.run(&format!("LOCK.RELEASE k{key} o{number}")).await, ONE);
                }
            }));
            tokio::task::yield_now().await;
        }
        for call in crowd {
            call.await.unwrap();
        }
        wait_until("no lock is left", async || server.side_wire().run("DBSIZE").int() == 1).await;
        node
    });
}

#[test]
fn a_thousand_waiters_on_one_key_do_not_delay_another() {
    run_scenario(async |server| {
        let live = lockgate_engine::LiveSettings::from_config(&lockgate_config::Config {
            max_queue: 5000,
            ..Default::default()
        });
        let node = Node::with(server, LockSettings { live, ..settings() });
        node.fence("LOCK.ACQUIRE k holder TTL 600000").await;
        for number in 0..1000 {
            let client = node.client();
            spawn_local(async move { client.run(&format!("LOCK.ACQUIRE k o{number} WAIT 60000")).await });
        }
        let everyone = LockReply::Integer(1000);
        wait_until("all wait", async || field(&node.run("LOCK.INFO k").await, "waiters") == everyone).await;
        let started_at = Instant::now();
        node.fence("LOCK.ACQUIRE other ann").await;
        assert!(started_at.elapsed() < Duration::from_millis(500), "{:?}", started_at.elapsed());
        assert_eq!(node.run("LOCK.RELEASE k holder").await, ONE);
        node
    });
}

#[test]
fn one_call_takes_1024_keys() {
    run_scenario(async |server| {
        let node = Node::new(server);
        let keys = Vec::from_iter((0..1024).map(|number| format!("k{number}"))).join(" ");
        assert_eq!(fences(&node.run(&format!("LOCK.ACQUIREALL 1024 {keys} ann")).await).len(), 1024);
        assert_eq!(node.run(&format!("LOCK.RELEASEALL 1024 {keys} ann")).await, LockReply::Integer(1024));
        node
    });
}

// ---- Several keys at once, and locks that change hands, while replies are lost.

fn fences(reply: &LockReply) -> Vec<i64> {
    let LockReply::Array(fences) = reply else { panic!("fences were expected, not {reply:?}") };
    fences.iter().map(|fence| fence.as_integer().unwrap()).collect()
}

/// The server knows these scripts from now on.
async fn load_more_scripts(node: &Node) {
    assert_eq!(fences(&node.run("LOCK.ACQUIREALL 1 warm ann").await).len(), 1);
    node.fence("LOCK.TRANSFER warm ann bob").await;
    assert_eq!(node.run("LOCK.RELEASE warm bob").await, ONE);
}

#[test]
fn several_keys_whose_grant_was_lost_on_its_way_are_granted_by_the_second_try() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        load_more_scripts(&node).await;
        node.caller.set_state(LinkState::LosesReplies);
        let other = node.clone();
        let clears = node.caller.clone();
        let call = spawn_local(async move { other.run("LOCK.ACQUIREALL 3 a b c ann TTL 60000 WAIT 60000").await });
        wait_until("the first try ran", async || owner_of(server, "c") == "ann").await;
        clears.set_state(LinkState::Healthy);
        let granted = fences(&call.await.unwrap());
        for (key, fence) in ["a", "b", "c"].into_iter().zip(granted) {
            assert_eq!(field(&node.run(&format!("LOCK.INFO {key}")).await, "fence"), LockReply::Integer(fence));
        }
        assert_eq!(node.run("LOCK.RELEASEALL 3 a b c ann").await, LockReply::Integer(3));
        node
    });
}

#[test]
fn an_undelivered_multi_key_grant_is_undone() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        load_more_scripts(&node).await;
        let held = node.fence("LOCK.ACQUIRE b ann TTL 60000").await;
        // Every reply is lost, and the call gives up.
        node.caller.set_state(LinkState::LosesReplies);
        assert!(error(node.run("LOCK.ACQUIREALL 3 a b c ann TTL 60000").await).starts_with("UNAVAILABLE"));
        node.caller.set_state(LinkState::Healthy);
        wait_until("they are free", async || server.side_wire().run("EXISTS a c").int() == 0).await;
        // The client leaves while the reply is on its way.
        node.caller.set_state(LinkState::HoldsReplies);
        let other = node.clone();
        let call = spawn_local(async move { other.run("LOCK.ACQUIREALL 3 a b c ann TTL 60000").await });
        wait_until("they are taken", async || server.side_wire().run("EXISTS a c").int() == 2).await;
        call.abort();
        assert!(call.await.is_err());
        node.caller.set_state(LinkState::Healthy);
        wait_until("they are free again", async || server.side_wire().run("EXISTS a c").int() == 0).await;
        assert_eq!(field(&node.run("LOCK.INFO b").await, "fence"), LockReply::Integer(held), "his own hold stays");
        assert_eq!(node.run("LOCK.RELEASE b ann").await, ONE);
        node
    });
}

#[test]
fn several_keys_are_waited_for_while_the_upstream_is_away() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        load_more_scripts(&node).await;
        node.caller.set_state(LinkState::Unavailable);
        assert!(error(node.run("LOCK.ACQUIREALL 2 a b ann").await).starts_with("UNAVAILABLE"));
        assert!(error(node.run("LOCK.ACQUIREALL 2 a b ann WAIT 50").await).starts_with("UNAVAILABLE"));
        let other = node.clone();
        let call = spawn_local(async move { other.run("LOCK.ACQUIREALL 2 a b ann WAIT 60000").await });
        tokio::task::yield_now().await;
        node.caller.set_state(LinkState::Healthy);
        assert_eq!(fences(&call.await.unwrap()).len(), 2);
        assert_eq!(node.run("LOCK.RELEASEALL 2 a b ann").await, LockReply::Integer(2));
        assert_eq!(server.side_wire().run("DBSIZE").int(), 1);
        node
    });
}

#[test]
fn a_disconnected_multi_key_waiter_passes_on_its_grant() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        for round in 0..30_u64 {
            node.fence("LOCK.ACQUIRE b holder TTL 60000").await;
            let other = node.clone();
            let call = spawn_local(async move { other.run("LOCK.ACQUIREALL 3 a b c many TTL 60000 WAIT 60000").await });
            wait_until("it waits", async || node.run("LOCK.POSITION b many").await == ONE).await;
            let next = node.enqueue("LOCK.ACQUIRE b next TTL 60000 WAIT 60000").await;
            assert_eq!(node.run("LOCK.RELEASE b holder").await, ONE);
            tokio::time::sleep(Duration::from_micros(round * 40)).await;
            call.abort();
            match call.await {
                Ok(granted) => {
                    assert_eq!(fences(&granted).len(), 3);
                    assert_eq!(node.run("LOCK.RELEASEALL 3 a b c many").await, LockReply::Integer(3));
                }
                Err(_) => {
                    wait_until("a and c are free", async || server.side_wire().run("EXISTS a c").int() == 0).await
                }
            }
            fence(next.await.unwrap());
            assert_eq!(node.run("LOCK.RELEASE b next").await, ONE);
        }
        node
    });
}

#[test]
fn a_transfer_whose_reply_was_lost_is_told_when_it_can_be_seen() {
    run_scenario(async |server| {
        let node = Node::new(server).warmed_up().await;
        load_more_scripts(&node).await;
        node.fence("LOCK.ACQUIRE k ann TTL 60000").await;
        node.caller.set_state(LinkState::LosesReplies);
        let reported = error(node.run("LOCK.TRANSFER k ann bob").await);
        assert!(reported.contains("may or may not have been transferred"), "{reported}");
        assert_eq!(owner_of(server, "k"), "bob");
        node.caller.set_state(LinkState::Healthy);
        assert_eq!(node.run("LOCK.RELEASE k bob").await, ONE);
        node
    });
}
