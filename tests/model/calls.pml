/* The calls of clients. A node has one at a time. A lock script is one step, and any other write is three: write, INCR and read. */

#define may_serve (self.step == OPEN && self.epoch >= self.confirmed_from)
/* To save states: the nodes are alike, so the first call goes through the first. In the last epoch, calls matter only beside a late node. */
#define is_of_interest ((calls > 0 || me == 0) && (self.epoch < FAILOVERS || (SILENCES && master.silent)))
#define may_call (may_serve && self.call.stage == 0 && calls < CALLS && is_of_interest)

inline end_call(n) {
    nodes[n].call.stage = 0;
    nodes[n].call.number = 0;
    nodes[n].call.takes = false;
    nodes[n].call.write = 0;
    erase(nodes[n].call.released);
    erase(nodes[n].call.early_read)
}

inline keep_record(number_, found, is_taken) {
    if
    :: found.value > 0 || record_absence ->
        own.kind = (found.value == 0 -> ABSENT : (is_taken || own.kind == LOCK -> LOCK : UNCLAIMED));
        own.number = number_;
        own.absent_number = (found.value == 0 -> number_ : own.absent_number);
        own.is_expired = false;
        own.read_at = writes;
        copy(own.state, found)
    :: else -> forget(own)
    fi
}

inline count_call() {
    calls++;
    add_write();
    master.written_at = writes;
    master.has_direct_lock = false
}

inline take(value_) {
    master.key.value = value_;
    master.key.hold = writes + 1
}

inline end_script() {
    count_call();
    keep_record(master.counter, master.key, true);
    end_holds_except(master.key.hold);
    acknowledge(writes)
}

inline acquire_natively() {
    master.counter++;
    printf("- node %d grants fence %d\n", me, master.counter);
    highest_fence = master.counter;
    take(master.counter);
    end_script();
    acknowledge_grant(writes)
}

inline extend_natively() {
    master.counter++;
    printf("- node %d extends fence %d under number %d\n", me, master.key.value, master.counter);
    master.key.expiry = !master.key.expiry;
    end_script()
}

inline release_natively() {
    master.counter++;
    printf("- node %d releases fence %d under number %d\n", me, master.key.value, master.counter);
    self.released_fence = max(self.released_fence, master.key.value);
    self.fence_released_at = master.counter;
    released = released | member(master.key.hold);
    erase(master.key);
    end_script()
}

inline forward() {
    count_call();
    self.call.stage = WRITTEN;
    self.call.write = writes;
    when(!read_after_number, copy(self.call.early_read, master.key))
}

inline set_nx(token) {
    printf("- node %d forwards SET NX of token %d: %d\n", me, token, is_free);
    when(is_free, take(token); self.call.takes = true);
    forward()
}

inline release_with_token() {
    printf("- node %d forwards the release of token %d\n", me, master.key.value);
    copy(self.call.released, master.key);
    erase(master.key);
    forward()
}

inline extend() {
    master.key.expiry = !master.key.expiry;
    printf("- node %d forwards a PEXPIRE to expiry %d\n", me, master.key.expiry);
    forward()
}

inline delete() {
    printf("- node %d forwards a DEL\n", me);
    erase(master.key);
    forward()
}

inline set_data() {
    printf("- node %d forwards a SET of data\n", me);
    master.key.value = DATA;
    forward()
}

inline take_number() {
    master.counter++;
    printf("- node %d gets number %d\n", me, master.counter);
    self.call.number = master.counter;
    self.call.stage = NUMBERED
}

inline read_and_acknowledge() {
    if
    :: read_after_number -> keep_record(self.call.number, master.key, self.call.takes)
    :: else -> keep_record(self.call.number, self.call.early_read, self.call.takes)
    fi;
    printf("- node %d reads value %d with expiry %d, and answers its client\n", me, own.state.value, own.state.expiry);
    if
    :: self.call.released.value > 0 && (self.call.released.value != own.state.value || !log_only_gone_tokens) ->
        self.token_released_at[self.call.released.value] = self.call.number;
        released = released | member(self.call.released.hold)
    :: else
    fi;
    when(self.call.takes, acknowledge_grant(self.call.write));
    end_holds_except(master.key.hold);
    acknowledge(self.call.write);
    end_call(me)
}

inline take_directly() {
    printf("- a direct client takes the key in epoch %d\n", self.epoch);
    master.has_direct_lock = true;
    master.is_redone = false;
    master.key.value = DIRECT_TOKEN
}
