/* The state of reclaim.pml: one lock key, on up to three successive masters. */

#define NODES_MAX 4
#define EPOCHS_MAX 3
#define HOLDS_MAX 6

#define member(n) (1 << (n))
#define contains(set, n) (((set) >> (n)) & 1)
#define max(a, b) ((a) > (b) -> (a) : (b))
#define each(index, count) for (index : 0 .. (count) - 1)

/* How much of each bound is used. */
unsigned calls : 3, silences : 2, crashes : 2, delays : 2;

/* Counts the requests that have run. A node knows only that its request ran between `sent_at` and `replied_at`. Fences order LOCK.* holds,
 * so the time stays 0 in checks without a library's locks. */
unsigned now : 4;

/* ---- Holds, numbered from 1. Only `token` and `epoch` are visible to the nodes; the rest is for the properties. */

#define PENDING 0 /* its client awaits a reply */
#define LIVE 1 /* acknowledged */
#define RELEASED 2 /* its release is acknowledged, so it must not come back */
#define FORFEITED 3 /* lost as the contract's second row allows */
#define VOID 4 /* nothing is promised: its call failed, or it has come back as the contract allows */

#define NO_TOKEN 0 /* a LOCK.* hold */
#define SHARED_TOKEN 1 /* a library's short value, which all its clients write */
#define FENCED_VALUE 7 /* in a note, the value of a LOCK.* hold */

typedef Hold {
    unsigned token : 3;
    unsigned epoch : 2;
    unsigned status : 3;
    unsigned witness : 2; /* the node that acknowledged its lease, or its release */
    bit is_extended
}
Hold holds[HOLDS_MAX];
unsigned hold_count : 3;
unsigned highest_fence : 5;

/* Fences jump at a failover, so all fences of an epoch are above those of earlier ones. */
#define first_fence_of(epoch) ((epoch) * 8)
#define fence_of(h) (holds[h].token == NO_TOKEN -> first_fence_of(holds[h].epoch) + (h) : 0)
#define is_same_value(g, h) ((g) == (h) || ((g) && (h) && holds[g].token == SHARED_TOKEN && holds[h].token == SHARED_TOKEN))

/* ---- Masters, one for each epoch. A former master goes on accepting writes. */

#define UNLISTED 0
#define EXPECTED 1
#define NOTED 2
#define CLEARED 3
#define DONE 4
#define SILENT 5

typedef Note {
    unsigned ended_fence : 5;
    unsigned seen_at : 4;
    unsigned token : 3; /* of the node's own lease */
    bit is_held;
    bit is_extended
}

typedef Master {
    bit exists;
    unsigned key : 3; /* a hold, or 0 */
    bit is_extended;

    /* The roster. */
    bit has_roster;
    bit has_round; /* of this epoch */
    bit is_late;
    unsigned first_fence : 5;
    unsigned min_trusted_fence : 5;

    /* For the properties. */
    unsigned kept : 3; /* the hold that the upstream has not lost: it was replicated or acknowledged here */
    unsigned known : 4; /* the peers of the nodes that have joined */
    unsigned missed : 4; /* the nodes that are in the contract's second row */
    bit has_missed_unknown_node;

    byte phase[NODES_MAX];
    Note notes[NODES_MAX]
}
Master masters[EPOCHS_MAX];
unsigned latest_epoch : 2; /* that any node has connected to */
unsigned first_missed_in : 2; /* the first epoch in which a node was missed, or 0 */

/* ---- Nodes. A restarted node is a new one. */

#define UNSTARTED 0
#define RUNNING 1
#define DEAD 2

#define NO_ENTRY 0
#define NO_LEASE 1
#define LIBRARY_ENDED 2
#define LIBRARY_LEASE 3
#define FENCED_LEASE 4

typedef Entry {
    unsigned kind : 3;
    unsigned hold : 3;
    unsigned fence : 5; /* of the lease, or else the highest that has ended */
    unsigned sent_at : 4;
    unsigned replied_at : 4;
    bit is_held;
    bit is_extended;
    byte ended_tokens
}

#define NO_CALL 0
#define LEASE 1 /* a grant, a repeat or an extension of a LOCK.* hold, or a SET NX */
#define END 2 /* LOCK.RELEASE */
#define READ 3 /* a check, or the read behind a forwarded write */

typedef Call {
    unsigned kind : 2;
    unsigned hold : 3; /* the hold whose client awaits the reply */
    unsigned found : 3; /* the key after a READ */
    unsigned epoch : 2;
    unsigned sent_at : 4;
    bit is_extended;
    bit is_delayed
}

typedef Node {
    unsigned life : 2;
    unsigned epoch : 2;
    bit is_open;
    bit has_failed_over;
    unsigned peers : 4;
    unsigned min_trusted_fence : 5;
    unsigned passed_in : 2; /* the latest epoch that was opened without this node */
    bit has_seen_replaced_master; /* its entry stems from a master on which it was unconfirmed */

    /* What the node has decided and not yet written. Only in variants does this outlast a step. */
    unsigned unsent_phase : 3;
    bit saw_late;
    bit saw_missed_node;

    Entry entry;
    Call call
}
Node nodes[NODES_MAX];

/* The steps of a node use these names. */
#define me _pid
#define self nodes[me]
#define own nodes[me].entry
#define master masters[nodes[me].epoch]

#define own_phase (master.has_round -> master.phase[me] : UNLISTED)
#define is_before(n, phase_) (master.phase[n] != UNLISTED && master.phase[n] < (phase_))
#define all_reached(phase_) (!is_before(0, phase_) && !is_before(1, phase_) && !is_before(2, phase_) && !is_before(3, phase_))
#define has_silent_node(m) (m.phase[0] == SILENT || m.phase[1] == SILENT || m.phase[2] == SILENT || m.phase[3] == SILENT)
#define min_trusted_fence_of(m) (has_silent_node(m) && m.first_fence > m.min_trusted_fence -> m.first_fence : m.min_trusted_fence)

/* confirmation.pml shows that a node has stopped acknowledging on its master by the time that a later one is opened without it. */
#define is_confirmed(n) (nodes[n].epoch >= nodes[n].passed_in)

/* Temporaries within one step. Inlines have no locals, and these are not part of the state. */
hidden byte i, j, h, e, flag;
