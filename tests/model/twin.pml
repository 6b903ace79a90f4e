/* The properties. They compare the open master with a twin that loses no acknowledged write. */

hidden byte as_twin, keeps_locks, never_back, rising_fences, spares_others;

/* The key after each write, from the last acknowledged one on. The outcome of the later ones is unknown, so each of these states is right. */
Content twin[WRITES_MAX];
byte writes, acknowledged;

/* Sets of holds: the one that was granted and that no node has seen end, and those that were released with their token or fence. */
byte granted, released;
/* By hold: the node that has acknowledged it, as a set. It is empty once a round has gone on without that node. */
byte keeper[WRITES_MAX];

byte highest_fence, open_epoch, late_since;
bit has_missed_node, has_granted;

hidden byte is_like_twin, is_certain, is_never_held;

inline add_write() {
    writes++;
    copy(twin[writes], master.key)
}

inline acknowledge(index) {
    acknowledged = max(acknowledged, index);
    each(i, acknowledged) { erase(twin[i]) };
    skip
}

inline acknowledge_grant(index) {
    granted = granted | member(index);
    keeper[index] = member(me);
    has_granted = true
}

/* A value that a failover brings back after this is no lock. */
inline end_holds_except(index) {
    granted = granted & member(index);
    each(i, WRITES_MAX) { when(i != index, keeper[i] = 0) };
    skip
}

#define is_lock(state_) (granted & member(state_.hold))
#define is_equal(a, b) (a.value == b.value && a.expiry == b.expiry)
/* Where the twin has no lock, the master may keep what it came with, unless a call has released that with its token. */
#define may_remain (is_free || (!master.is_redone && !(released & member(master.key.hold))))
/* An outranked node writes only on a free key, so an older value stays if the node with the highest note is gone before it writes. */
#define outranks(n, other) (master.notes[n].number > master.notes[other].number)
#define is_silent_above(n, other) ((master.silent & member(n)) && outranks(n, other))
#define is_outranked(n) ((keeper[twin[writes].hold] & member(n)) && (is_silent_above(0, n) || is_silent_above(1, n) || is_silent_above(2, n)))
#define is_left_by_silent_node (!is_free && (is_outranked(0) || is_outranked(1) || is_outranked(2)))
/* An extension that only a missed node knew can be lost, so the lock can expire earlier than its twin. */
#define is_kept (master.key.value == twin[writes].value || is_left_by_silent_node || (has_expired && has_missed_node && is_free))

inline check_master() {
    if
    :: master.is_open && self.epoch == open_epoch ->
        is_like_twin = false;
        is_certain = true;
        is_never_held = true;
        for (j : acknowledged .. writes) {
            is_like_twin = is_like_twin || is_equal(twin[j], master.key) || (!is_lock(twin[j]) && may_remain);
            is_certain = is_certain && twin[j].hold == twin[writes].hold;
            is_never_held = is_never_held && twin[j].value == 0
        };
        require(rising_fences, master.counter >= highest_fence);
        require(as_twin, has_missed_node || is_like_twin);
        require(keeps_locks, !is_certain || !keeper[twin[writes].hold] || is_kept);
        require(spares_others, !master.has_direct_lock || !is_never_held || master.key.value == DIRECT_TOKEN)
    :: else
    fi
}
