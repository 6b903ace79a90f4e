/* A round. A node decides and writes in one step, which can come at any time after the others have marked it silent. */

#define is_silent(n) (master.silent & member(n))
#define has_reached(n, phase_) (n >= NODES || is_silent(n) || master.phase[n] >= phase_)
#define all_reached(phase_) (has_reached(0, phase_) && has_reached(1, phase_) && has_reached(2, phase_))

#define needs_redo(number_) (number_ > self.counter || !redo_above_counter)
#define passes_guard(number_) (number_ > master.counter || !guard_writes || !redo_above_counter)

/* What the notes say. */
hidden byte top_number, last_absence, last_lock, last_claim, has_unclaimed, will_be_written;

inline read_notes() {
    top_number = 0;
    last_absence = 0;
    last_lock = 0;
    last_claim = 0;
    has_unclaimed = false;
    will_be_written = false;
    each(i, NODES) {
        when(master.notes[i].number > top_number, top_number = master.notes[i].number; will_be_written = !master.notes[i].is_expired);
        last_absence = max(last_absence, master.notes[i].absent_number);
        last_claim = max(last_claim, master.notes[i].claim);
        when(master.notes[i].kind == LOCK, last_lock = max(last_lock, master.notes[i].number));
        has_unclaimed = has_unclaimed || master.notes[i].kind == UNCLAIMED
    };
    will_be_written = will_be_written && last_lock > last_absence
}

/* A silent node's compare-and-set on the roster fails. It waits for the end of the round, and is then late. */
inline complete(phase_) {
    if
    :: is_silent(me) -> self.step = ARRIVED
    :: else -> self.step = phase_; master.phase[me] = phase_
    fi;
    check_master()
}

inline write_back() {
    printf("- node %d writes value %d with expiry %d, of number %d\n", me, own.state.value, own.state.expiry, own.number);
    require(spares_others, has_granted || own.state.value != DATA);
    copy(master.key, own.state);
    master.is_redone = true
}

inline redo() {
    require(never_back, own.read_at >= master.written_at || is_equal(own.state, master.key));
    write_back()
}

inline delete_value() {
    printf("- node %d deletes value %d\n", me, master.key.value);
    erase(master.key)
}

inline raise_counter() {
    when(jump, master.counter = max(master.counter, (self.epoch + 1) * JUMP))
}

inline post_note() {
    self.counter = master.counter;
    printf("- node %d reads counter %d, and has a record of kind %d with number %d\n", me, self.counter, own.kind, own.number);
    if
    :: own.kind > 0 && needs_redo(own.number) ->
        master.notes[me].kind = own.kind;
        master.notes[me].number = own.number;
        master.notes[me].is_expired = own.is_expired;
        when(own.kind == ABSENT || note_last_absence, master.notes[me].absent_number = own.absent_number)
    :: else
    fi;
    complete(NOTED)
}

/* The number under which this node has released the value that the key has; 0 if it has not. */
#define released_at \
    (is_token(master.key.value) -> self.token_released_at[master.key.value] : \
    (is_native(master.key.value) && master.key.value <= self.released_fence -> self.fence_released_at : 0))
#define is_due(number_) (number_ > 0 && needs_redo(number_) && passes_guard(number_))

inline clear() {
    printf("- node %d clears\n", me);
    read_notes();
    when(own.kind >= UNCLAIMED && own.number < last_absence, forget(own));
    when(claim_unclaimed && own.kind == LOCK && has_unclaimed && !is_silent(me), master.notes[me].claim = own.number);
    if
    :: delete_released && is_due(released_at) && !(spare_retaken_keys && will_be_written) -> delete_value()
    :: !compare_before_delete && own.kind == ABSENT && is_due(own.number) && !will_be_written && !is_due(released_at) -> delete_value()
    :: else
    fi;
    if
    :: write_provisionally && own.kind == LOCK && !own.is_expired && own.number < top_number && is_due(own.number) ->
        when(is_free || !provisional_only_if_free, redo())
    :: else
    fi;
    complete(CLEARED)
}

#define is_claimed (own.kind == LOCK || (own.kind == UNCLAIMED && (max(last_claim, last_lock) > max(last_absence, own.absent_number) || !require_claim)))

inline restore() {
    printf("- node %d restores\n", me);
    read_notes();
    if
    :: is_claimed && is_due(own.number) && (own.number == top_number || !highest_number_wins) ->
        if
        :: !own.is_expired -> redo()
        :: else -> when(master.key.value == own.state.value, delete_value())
        fi
    :: else
    fi;
    when(!jump_last, raise_counter());
    complete(DONE)
}

inline open() {
    printf("- node %d opens epoch %d\n", me, self.epoch);
    raise_counter();
    master.is_open = true;
    open_epoch = max(open_epoch, self.epoch);
    self.step = OPEN;
    self.counter = 0;
    check_master()
}

/* A node that waits marks another, which has stopped acknowledging on any earlier master by then. */
#define may_silence(n) \
    (n != me && !has_reached(n, self.step) && self.step >= NOTED && self.step <= DONE && !is_silent(me) && \
    (nodes[n].step == DEAD || silences < SILENCES))

inline silence(n) {
    printf("- node %d marks node %d silent\n", me, n);
    when(nodes[n].step != DEAD, silences++);
    master.silent = master.silent | member(n);
    nodes[n].confirmed_from = max(nodes[n].confirmed_from, self.epoch);
    has_missed_node = true;
    each(i, WRITES_MAX) { keeper[i] = keeper[i] & ~member(n) };
    skip
}

/* The late round: the open nodes post notes on all their records, and go on serving. */
inline read_late_notes() {
    printf("- node %d is late, and reads its peers' notes\n", me);
    self.step = LATE;
    self.counter = 0;
    late_since = acknowledged;
    each(i, NODES) {
        if
        :: i != me && nodes[i].step == OPEN && nodes[i].epoch == self.epoch -> self.counter = max(self.counter, nodes[i].record.number)
        :: i != me && !(nodes[i].step == OPEN && nodes[i].epoch == self.epoch) -> late_since = 0
        :: else
        fi
    }
}

#define is_replaceable_late \
    (is_free || (is_native(master.key.value) && is_native(own.state.value) && master.key.value < own.state.value) || \
    (released_at > 0 && (is_native(master.key.value) || !late_spares_tokens)))

inline restore_late() {
    printf("- node %d recovers late\n", me);
    if
    :: own.kind == LOCK && !own.is_expired && self.epoch >= self.confirmed_from ->
        if
        :: is_replaceable_late && (own.number > self.counter || !late_yields_to_notes) ->
            require(never_back, own.read_at >= late_since);
            write_back();
            check_master()
        :: else
        fi;
        add_write();
        acknowledge(writes);
        when(master.key.hold == own.state.hold && is_lock(own.state), acknowledge_grant(own.state.hold));
        when(late_reads_again, master.counter++; keep_record(master.counter, master.key, true))
    :: else
    fi;
    self.step = OPEN;
    self.counter = 0;
    late_since = 0
}
