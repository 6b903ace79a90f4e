/* The masters and the nodes. A field that is marked "for the properties" is not part of the protocol, and no decision reads it. */

#define NODES_MAX 3
#define EPOCHS_MAX 3
#define WRITES_MAX 7
/* The numbers of epoch e begin above (e + 1) * JUMP. */
#define JUMP 10

/* A value is 0 for an absent key, a library's token, one of these two, or the fence of a LOCK.* hold. */
#define DATA 3
#define DIRECT_TOKEN 4
#define is_token(value) (value == 1 || value == 2)
#define is_native(value) (value > DIRECT_TOKEN)

typedef Content {
    byte value;
    bit expiry; /* an extension changes it; either can come first */
    byte hold /* for the properties: the write that took the key */
}

/* The kinds of records. */
#define ABSENT 1
#define UNCLAIMED 2
#define LOCK 3

typedef Record {
    byte kind;
    byte number;
    byte absent_number; /* of this node's last record of the kind ABSENT */
    bit is_expired;
    Content state;
    byte read_at /* for the properties: how many writes there had been */
}

typedef Note {
    byte kind;
    byte number;
    byte absent_number;
    bit is_expired;
    byte claim /* the number of the node's lock record, posted in phase 2 */
}

/* The steps of a node in an epoch. The roster has the first four. */
#define ARRIVED 0
#define NOTED 1
#define CLEARED 2
#define DONE 3
#define LATE 4
#define OPEN 5
#define DEAD 6

typedef Master {
    Content key;
    byte counter;
    bit is_open;
    byte phase[NODES_MAX];
    byte silent; /* a set of nodes */
    Note notes[NODES_MAX];
    byte written_at; /* for the properties: the last write of a client that it has */
    bit has_direct_lock; /* for the properties: no call has come since a direct client took the key */
    bit is_redone /* for the properties: this epoch's recovery has written the key */
}

/* The stages of a forwarded write. */
#define WRITTEN 1
#define NUMBERED 2

typedef Call {
    byte stage;
    byte number;
    bit takes;
    Content released; /* by a call that carried its token */
    Content early_read; /* only without read_after_number */
    byte write /* for the properties */
}

typedef Node {
    byte step;
    byte epoch;
    byte confirmed_from; /* it cannot confirm the master of an earlier epoch; see confirmation.pml */
    byte counter; /* as read in phase 1; for a late node, the highest number in its peers' notes */
    Record record;
    byte token_released_at[3]; /* by token: the number of its release */
    byte released_fence;
    byte fence_released_at;
    Call call
}

Master masters[EPOCHS_MAX];
Node nodes[NODES_MAX];
byte latest_epoch, calls, silences, deaths;
bit has_expired;

hidden byte i, j;

#define self nodes[me]
#define own self.record
#define master masters[self.epoch]
#define is_free (master.key.value == 0)
#define member(n) (1 << (n))
#define max(a, b) ((a) > (b) -> (a) : (b))
#define each(index, count) for (index : 0 .. count - 1)
#define when(condition, action) if :: (condition) -> action :: else fi

inline copy(to, from) {
    to.value = from.value;
    to.expiry = from.expiry;
    to.hold = from.hold
}

inline erase(target) {
    target.value = 0;
    target.expiry = 0;
    target.hold = 0
}

inline forget(entry) {
    entry.kind = 0;
    entry.number = 0;
    entry.is_expired = false;
    entry.read_at = 0;
    erase(entry.state)
}
