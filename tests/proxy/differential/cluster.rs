//! Transactions on a cluster, with malformed and misplaced commands. The reference is a cluster whose one master has all slots. A
//! conversation's keys are in two slots of one master, and another session follows each that leaves.

use std::collections::HashMap;
use std::net::SocketAddr;

use super::conversation::{Action, Conversation, Step};
use super::{seeds, shrink};
use lockgate_testkit::{Cluster, Lockgate, Reply, ServerKind, Wire, cli_syntax, command, eventually, on_each_server};

const DEFAULT_CONVERSATIONS: u64 = 120;
const MAX_SHRINK_ATTEMPTS: usize = 100;

/// `@a` and `@b` stand for keys of one slot, and `@c` for one of another.
const WELL_FORMED: &str =
    "MULTI|MULTI|MULTI|EXEC|EXEC|EXEC|DISCARD|WATCH @a|WATCH @a @b|UNWATCH|INCR @a|INCR @a|INCR @b|GET @a|PING";
const ODD: &str = "EXEC x|EXEC x|MULTI x|DISCARD x|WATCH|UNWATCH x|GET|NOSUCH @a|OBJECT NOSUCH @a|DBSIZE x|SUBSCRIBE|LPUSH @a x|\
    INCR @c|WATCH @c|WATCH @a @c|RENAME @a @c|MSETNX @a 1 @c 1|SELECT 0|SELECT 1|SELECT 99|SELECT x|SELECT|RESET|RESET x|\
    HELLO 3|HELLO 2|HELLO 9|AUTH a b c|CLIENT SETNAME n|CLIENT GETNAME|CLIENT NO-EVICT ON|BLPOP @b x|WAIT 0 0";

const KNOWN_CASES: [&str; 6] = [
    "a: WATCH @a\na: EXEC x\na.close\nb: INCR @a\nb: MULTI\nb: INCR @b\nb: EXEC",
    "a: MULTI\na: MULTI x\na: INCR @a\na: EXEC\na: GET @a",
    "a: MULTI\na: WATCH @a\na: INCR @a\na: EXEC\na: GET @a",
    "a: MULTI\na: DISCARD x\na: INCR @a\na: EXEC\na: GET @a",
    "a: MULTI\na: INCR @a\na: INCR @c\na: EXEC\na: INCR @a\na.close\nb: WATCH @a ; MULTI ; INCR @a ; EXEC",
    "a: MULTI ; INCR @a ; SELECT 1 ; INCR @a ; EXEC\na: WATCH @a ; INCR @a\na.close\nb: WATCH @a ; GET @a",
];

fn draw_conversation(seed: u64) -> Conversation {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut steps = Vec::new();
    for _ in 0..random.usize(3..12) {
        let session = if random.usize(..5) == 0 { "b" } else { "a" };
        let count = if random.bool() { 1 } else { random.usize(2..7) };
        let lines = (0..count).map(|_| {
            let lines: Vec<&str> = if random.usize(..4) == 0 { ODD } else { WELL_FORMED }.split('|').collect();
            cli_syntax::split_args(lines[random.usize(..lines.len())])
        });
        steps.push(Step::commands(session, lines.collect()));
    }
    let behind =
        "a.close\nb.close\nc: INCR @a ; INCR @c\nc: MULTI\nc: INCR @b\nc: EXEC\nd: WATCH @b ; MULTI ; GET @a ; EXEC";
    steps.extend(Conversation::parse(behind).steps);
    Conversation { only_on: Vec::new(), steps }
}

struct Comparer {
    lockgate: Lockgate,
    _cluster: Cluster,
    reference: Cluster,
    /// For each master, the hash tags of two of its slots.
    tags: Vec<[String; 2]>,
    /// Gives each run its own keys.
    run_count: u64,
}

impl Comparer {
    fn start(kind: ServerKind, config: &str) -> Comparer {
        let databases: &[&str] = if kind == ServerKind::Valkey91 { &["--cluster-databases", "4"] } else { &[] };
        let (reference, cluster) = std::thread::scope(|scope| {
            let reference = scope.spawn(|| Cluster::with(kind, 1, false, databases));
            let cluster = Cluster::with(kind, 2, false, databases);
            (reference.join().unwrap(), cluster)
        });
        let tags = (0..2).map(|at| ["one", "two"].map(|name| cluster.key_on(at, name))).collect();
        let lockgate = cluster.lockgate_with(&format!("workers = 1\n{config}"));
        Comparer { lockgate, _cluster: cluster, reference, tags, run_count: 0 }
    }

    /// Describes the first reply that differs if the keys are on `master`.
    fn find_difference(&mut self, conversation: &Conversation, master: usize) -> Option<String> {
        self.run_count += 1;
        let [one, two] = &self.tags[master];
        let keys = [("@a", one), ("@b", one), ("@c", two)]
            .map(|(name, tag)| (name.as_bytes(), format!("{{{tag}}}{name}{}", self.run_count).into_bytes()));
        let keys = HashMap::from(keys);
        let direct = play(conversation, self.reference.servers[0].addr(), &keys);
        let through = play(conversation, self.lockgate.addr(), &keys);
        let (direct, through) = direct.iter().zip(&through).find(|(direct, through)| direct != through)?;
        Some(format!("direct   {direct}\nthrough  {through}"))
    }

    #[track_caller]
    fn assert_same(&mut self, conversation: Conversation, master: usize, name: &str) {
        let Some(difference) = self.find_difference(&conversation, master) else { return };
        let differs = |shorter: &Conversation| self.find_difference(shorter, master).is_some();
        let shortest = shrink::shortest(conversation.clone(), MAX_SHRINK_ATTEMPTS, differs);
        panic!(
            "{name} differs on master {master}:\n{difference}\n{conversation}the shortest that differs:\n{shortest}"
        );
    }
}

/// Returns each reply with its step.
fn play(conversation: &Conversation, addr: SocketAddr, keys: &HashMap<&[u8], Vec<u8>>) -> Vec<String> {
    let mut sessions: HashMap<&str, Wire> = HashMap::new();
    let mut replies = Vec::new();
    for (number, step) in (1..).zip(&conversation.steps) {
        if step.action == Action::Close {
            sessions.remove(&*step.session_name).into_iter().for_each(leave);
            continue;
        }
        let wire = sessions.entry(&step.session_name).or_insert_with(|| Wire::connect(addr));
        let encode =
            |args: &Vec<Vec<u8>>| command(&Vec::from_iter(args.iter().map(|arg| keys.get(&arg[..]).unwrap_or(arg))));
        wire.send(&step.sent().iter().flat_map(encode).collect::<Vec<_>>());
        replies
            .extend(step.sent().iter().map(|_| format!("step {number}: {:?}", without_server_details(wire.reply()))));
    }
    sessions.into_values().for_each(leave);
    replies
}

/// Waits for the other side's close, after which the session's links are free for the next.
fn leave(mut wire: Wire) {
    wire.shutdown_write();
    assert_eq!(wire.read_until_closed(lockgate_testkit::TIMEOUT), Ok(Vec::new()));
}

/// Reduces each reply to `HELLO` to its protocol.
fn without_server_details(reply: Reply) -> Reply {
    match reply {
        Reply::Map(_) => reply.field("proto"),
        Reply::Array(ref items) if items.contains(&Reply::bulk("proto")) => reply.field("proto"),
        Reply::Array(items) => Reply::Array(items.into_iter().map(without_server_details).collect()),
        reply => reply,
    }
}

fn compare_transactions(kind: ServerKind, config: &str) {
    let mut comparer = Comparer::start(kind, config);
    eventually("the node serves commands", || (comparer.lockgate.wire().run("PING").text() == "PONG").then_some(()));
    for master in 0..2 {
        for case in KNOWN_CASES {
            comparer.assert_same(Conversation::parse(case), master, "a known case");
        }
    }
    for seed in seeds(DEFAULT_CONVERSATIONS) {
        comparer.assert_same(draw_conversation(seed), usize::from(seed % 2 == 1), &format!("DIFF_SEED={seed}"));
    }
}

on_each_server!(transactions_on_a_cluster_are_the_same_as_on_their_master);
fn transactions_on_a_cluster_are_the_same_as_on_their_master(kind: ServerKind) {
    compare_transactions(kind, "links.shared = 1");
}

#[test]
fn transactions_on_a_cluster_are_the_same_in_relay_mode() {
    compare_transactions(ServerKind::Redis70, "links.shared = 0");
}
