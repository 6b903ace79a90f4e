//! Compares lock keys before a failure and after its recovery: they must be as if Redis had lost nothing.

use lockgate_testkit::client::{Client, LONG_MS, RELEASE_SCRIPT};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Reply, ServerKind, Wire};

/// A round trip on a busy machine. The leases that the tests tell apart differ by minutes.
const EXPIRY_MARGIN_MS: u64 = 5000;
const RULES: &str =
    "lock_keys = [{ match = 'lock:*' }, { match = 'fair:*', fair = true }, { match = '*', fair = true }]\n";

/// Why a key is a lock on the nodes of [`start_with_rules`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    Declared,
    DeclaredFair,
    Detected,
}

impl Rule {
    pub const ALL: &[Self] = &[Self::Declared, Self::DeclaredFair, Self::Detected];
    pub const DECLARED: &[Self] = &[Self::Declared, Self::DeclaredFair];

    /// All these keys are in the slot of [`lockgate_testkit::client::key`].
    pub fn key(self, id: usize) -> String {
        let prefix = match self {
            Self::Declared => "lock",
            Self::DeclaredFair => "fair",
            Self::Detected => "job",
        };
        format!("{prefix}:{{b}}:{id}")
    }
}

/// Returns one of many tokens of the same form.
pub fn token(holder: usize) -> String {
    format!("0f8fad5b-d9cb-469f-a165-{holder:012x}")
}

/// Starts nodes that have each kind of [`Rule`], and have detected the family of [`Rule::Detected`].
pub fn start_with_rules(topology: UpstreamKind, kind: ServerKind, count: usize) -> Deployment {
    let upstream = Upstream::for_failovers_with(topology, kind, &[]);
    let deployment = Deployment::start(upstream, count, &format!("{LONG_GRACE}{RULES}"));
    for node in 0..count {
        let mut client = deployment.client(node);
        // A node that detects the family only at the release has had no lease, and would begin no recovery by itself.
        for key in [Rule::Detected, Rule::Declared].map(|rule| rule.key(1_000_000 + node)) {
            take(&mut client, &key, &token(0));
            release(&mut client, &key, &token(0));
        }
    }
    deployment
}

#[track_caller]
pub fn take(client: &mut Client, key: &str, token: &str) {
    assert_eq!(client.run(&format!("SET {key} {token} NX PX {LONG_MS}")), Reply::Simple("OK".into()), "{key}");
}

#[track_caller]
pub fn release(client: &mut Client, key: &str, token: &str) {
    assert_eq!(client.call(&["EVAL", RELEASE_SCRIPT, "1", key, token]), Reply::Int(1), "{key}");
}

#[derive(Debug)]
struct State {
    /// Empty if the key does not exist.
    content: Vec<String>,
    /// The Unix times in ms at which the key and a hash's fields expire, or a negative number for none.
    expiries_ms: Vec<i64>,
}

impl State {
    fn read(master: &mut Wire, key: &str) -> Self {
        let texts = |reply: Reply| reply.items().iter().map(Reply::text).collect::<Vec<_>>();
        let mut expiries_ms = vec![master.run(&format!("PEXPIRETIME {key}")).int()];
        let content = match master.run(&format!("TYPE {key}")).text().as_str() {
            "none" => Vec::new(),
            "string" => vec![master.run(&format!("GET {key}")).text()],
            "zset" => texts(master.run(&format!("ZRANGE {key} 0 -1 WITHSCORES"))),
            "hash" => {
                let mut fields = texts(master.run(&format!("HKEYS {key}")));
                fields.sort();
                // Servers before Redis 7.4 answer with an error.
                let line = format!("HPEXPIRETIME {key} FIELDS {} {}", fields.len(), fields.join(" "));
                if let Reply::Array(times) = master.run(&line) {
                    expiries_ms.extend(times.iter().map(Reply::int));
                }
                let with_value = |field| format!("{field}={}", master.run(&format!("HGET {key} {field}")).text());
                fields.iter().map(with_value).collect()
            }
            other => panic!("{key} is a {other}"),
        };
        Self { content, expiries_ms }
    }

    fn is_same_as(&self, other: &Self) -> bool {
        let mut expiries_ms = self.expiries_ms.iter().zip(&other.expiries_ms);
        self.content == other.content && expiries_ms.all(|(ours, theirs)| ours.abs_diff(*theirs) <= EXPIRY_MARGIN_MS)
    }
}

/// The keys of a test, each with a description of what has happened to it.
#[derive(Default)]
pub struct Keys(Vec<(u32, String, String)>);

impl Keys {
    /// Returns a new key under `rule`.
    pub fn add(&mut self, rule: Rule, description: &str) -> String {
        let key = rule.key(self.0.len());
        self.add_in_db(0, &key, description);
        key
    }

    pub fn add_in_db(&mut self, db: u32, key: &str, description: &str) {
        self.0.push((db, key.to_owned(), description.to_owned()));
    }

    /// Fails the master, and asserts that all keys are as before once the last node grants locks again.
    #[track_caller]
    pub fn assert_survive(&self, deployment: &mut Deployment, failure: Failure) {
        self.assert_unchanged_by(deployment, &format!("{failure:?}"), |deployment| deployment.upstream.fail(failure));
    }

    #[track_caller]
    pub fn assert_unchanged_by(&self, deployment: &mut Deployment, what: &str, fail: impl FnOnce(&mut Deployment)) {
        let before = self.read(deployment);
        fail(deployment);
        deployment.await_grants(deployment.nodes.len() - 1);
        let mut changes = Vec::new();
        for ((before, after), (db, key, description)) in before.iter().zip(self.read(deployment)).zip(&self.0) {
            if !before.is_same_as(&after) {
                changes.push(format!("{key} in database {db} ({description}): {before:?} became {after:?}"));
            }
        }
        assert!(
            changes.is_empty(),
            "{what} changed {} of {} keys:\n{}",
            changes.len(),
            self.0.len(),
            changes.join("\n")
        );
    }

    fn read(&self, deployment: &Deployment) -> Vec<State> {
        let mut master = deployment.upstream.master().side_wire();
        let read = |(db, key, _): &(u32, String, String)| {
            master.run(&format!("SELECT {db}"));
            State::read(&mut master, key)
        };
        self.0.iter().map(read).collect()
    }
}
