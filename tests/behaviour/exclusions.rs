//! What an upstream does not support. Each exclusion quotes the sentence that says so in that upstream's page.

use lockgate_testkit::tools::source_dir;

use crate::upstream::UpstreamKind;

/// Defines each exclusion together with the list of all, so that none escapes the check of its sentence.
macro_rules! exclusions {
    ($($name:ident: $upstream:ident, $words:expr, $sentence:literal;)+) => {
        $(pub const $name: Exclusion = Exclusion { upstream: UpstreamKind::$upstream, words: &$words, sentence: $sentence };)+
        const ALL: &[Exclusion] = &[$($name),+];
    };
}

exclusions! {
    COUNTED_LOCKS: Quorum, ["LIMIT", "PERMITS"], "| `LIMIT` | It is rejected.";
    GUARD: Quorum, ["LOCK.GUARD"], "| `LOCK.GUARD`, `wait_replicas` | They are rejected, because no single master has both the lock and the data.";
    IMPORT: Quorum, ["LOCK.IMPORT"], "| `lockgate locks` | `import` is not supported, and `force` needs a node.";
    SHORTEST_LEASES: Quorum, [], "A lease of less than about 5 ms therefore always fails.";
    ORDER_AFTER_A_FREEZE: Quorum, [], "After a freeze, the first grant can go to the first waiter of any node.";
    UNLIMITED_LEASES: Quorum, [], "A quorum needs a limit on leases, so `max_ttl` is 2 hours unless you set it.";
    REFUSAL_OF_DATA: Quorum, [], "A `LOCK.*` command may not notice that its key holds data.";
    ATOMIC_HAND_OVER: Quorum, [], "A lock is free for a moment before it passes to a waiter on another node, but no newcomer can take it.";
    RELEASE_ENDS_REMOTE_CALLS: Quorum, [], "A release ends its owner's waiting calls only on the node that gets the release.";
    DEADLOCK_THROUGH_REMOTE_WRITER: Quorum, [], "A deadlock is not detected if it passes through a reader that waits behind another node's writer.";
    END_OF_LIBRARY_LOCKS: Quorum, [], "A node does not keep track of a library's lock after its grant.";
    EXEMPT_KEYS: Quorum, [], "A rule's `mode`, `percent`, `users` and `barge` do not exempt keys from the quorum.";
    DETECTION: Quorum, [], "A lock's first write must go to all masters, so Lockgate cannot wait to detect it, and refuses `--fair '*'` and `detect`.";
    DATABASES: Cluster, [], "| `SELECT` | It works if the cluster supports databases, as Valkey 9 does.";
}

#[derive(Clone, Copy)]
pub struct Exclusion {
    upstream: UpstreamKind,
    /// The commands and options of the reference that the upstream does not accept.
    words: &'static [&'static str],
    sentence: &'static str,
}

impl Exclusion {
    pub fn upstream(&self) -> UpstreamKind {
        self.upstream
    }
}

pub fn is_excluded(kind: UpstreamKind, word: &str) -> bool {
    ALL.iter().any(|exclusion| exclusion.upstream == kind && exclusion.words.contains(&word))
}

#[test]
fn every_exclusion_is_a_sentence_in_the_page_of_its_upstream() {
    for Exclusion { upstream, sentence, .. } in ALL {
        let page = match upstream {
            UpstreamKind::Sentinel => "docs/deploy/production.md",
            UpstreamKind::Cluster => "docs/deploy/clusters.md",
            UpstreamKind::Quorum => "docs/deploy/quorum.md",
            _ => panic!("{upstream:?} can have no exclusion"),
        };
        let text = std::fs::read_to_string(source_dir().join(page)).unwrap();
        let unwrapped = Vec::from_iter(text.split_whitespace()).join(" ");
        assert!(sentence.ends_with('.') && unwrapped.contains(sentence), "{page} does not say: {sentence}");
    }
}
