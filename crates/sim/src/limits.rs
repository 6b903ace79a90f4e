//! The limits of the guarantees. Only one of these can excuse a second holder, a fence or a lost lease.

macro_rules! limits {
    ($($name:ident: $words:literal,)*) => {
        /// A case in which Lockgate promises less, with the words in which the manual states it.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Limit {
            $(#[doc = $words] $name,)*
        }

        const WORDS: &[(Limit, &str)] = &[$((Limit::$name, $words),)*];
    };
}

limits! {
    Flushed: "A client deletes the key, or runs `FLUSHDB` or `FLUSHALL`.",
    ConnectionClosed: "The connection of an `EPHEMERAL` lock closes, for example because its node stops",
    NodeCrashed: "has crashed, or is paused or cut off",
    NodeAway: "is paused or cut off for longer than `failover.grace` (3 s), including up to a second to reconnect",
    NoNodeRunning: "was stopped, and no node is running",
    NodeUnknown: "**A recovery does not know of a node.**",
    TwoMasters: "both sides grant the lock. Either holder can lose it when the nodes reach one master again.",
    NodeJustStarted: "**A node has just started**, and has neither met a peer nor been asked for a lock.",
    HeirJustStarted: "A stopping node passes its leases only to nodes that it has heard from.",
    NoRule: "a command on a key that matches no rule",
    KeyTakenAround: "They can therefore take a key that another client holds, and lose it again to the restored lock",
    RecoveryOff: "or if `failover.reclaim` is `false`",
    TooLarge: "A node also cannot restore a library lock that is too large",
    NoExpiry: "that has no expiry and no rule with `reclaim = \"all\"`",
    NotKnownAsLock: "a lock that Lockgate does not know to be one",
    RemovedWithoutToken: "a value which was [removed without its token](../../concepts/failover.md#released-locks) is not deleted again",
    InterruptedDowngrade: "that a failover interrupts can lose its lock",
    NewFence: "An owner that repeats its call after a recovery that missed a node, or after any failover without `failover.reclaim`, can get a new fence.",
    NewFenceAfterReturn: "So can the owner of a lock that was granted before the missing node came back.",
    NewFenceAfterStop: "If the new master still lists a node that was stopping or had just stopped, a repeated call can get a new fence too.",
    OldFence: "If its owner then asks for the lock again, it can get that old fence too.",
    UnseenMove: "with locks left on the importing master, before any node has seen that move",
    StaleCopy: "A move that is interrupted can leave a key on both masters.",
    ShortenedLease: "a lease in that slot that was just shortened can keep its longer expiry",
    DeletedOnFullMaster: "A plain `DEL` runs, and the recovery can bring that lock back.",
    FenceCounterLost: "in which the fence counter is lost too, or a restore while all nodes are stopped",
}

#[test]
fn the_manual_states_every_limit() {
    let pages = [
        include_str!("../../../docs/reference/failure-cases.md"),
        include_str!("../../../docs/deploy/clusters.md"),
        include_str!("../../../docs/contributing/internals/corner-cases.md"),
    ];
    let text = pages.join(" ").split_whitespace().collect::<Vec<_>>().join(" ");
    for (limit, words) in WORDS {
        assert!(text.contains(words), "the manual does not say what allows {limit:?}: {words}");
    }
}
