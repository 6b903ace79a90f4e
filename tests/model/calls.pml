/* Clients' calls. Any client can use any node. A call runs on the master in one step, and its reply is handled in another. */

#define is_admitted (self.life == RUNNING && self.call.kind == NO_CALL && (self.is_open || (!hold_calls && master.exists)))
/* The nodes start out alike, so the first call goes to node 0. */
#define may_call (is_admitted && calls < CALLS && (calls > 0 || me == 0))
#define may_change_lease (may_call && (is_confirmed(me) || !stop_unconfirmed))
#define has_live_hold (master.key && holds[master.key].status == LIVE)
#define has_current_hold (own.kind == FENCED_LEASE && own.hold == master.key)
#define is_fence_doubtful (fence_of(master.key) < self.min_trusted_fence)
/* A hold that has come back keeps its fence if nobody knew of the missed node, or through the node that has restored it. */
#define may_keep_old_fence (master.has_missed_unknown_node || (has_current_hold && is_fence_doubtful))
#define may_repeat (master.key && found_token == NO_TOKEN && holds[master.key].status != PENDING && (has_live_hold || !may_keep_old_fence))

inline run_request(kind_, hold_) {
    now = now + (SHARED || UNIQUE);
    self.call.kind = kind_;
    self.call.hold = hold_;
    self.call.epoch = self.epoch;
    self.call.sent_at = now;
    self.call.found = (kind_ == READ -> master.key : 0);
    self.call.is_extended = master.is_extended;
    forfeit_unprotected_holds();
    holds[hold_].status = PENDING
}

inline set_key(hold_, is_extended_) {
    master.key = hold_;
    master.is_extended = is_extended_
}

inline write_new_hold(token_) {
    hold_count++;
    holds[hold_count].token = token_;
    holds[hold_count].epoch = self.epoch;
    set_key(hold_count, false)
}

inline grant(token_) {
    calls++;
    write_new_hold(token_);
    printf("- node %d writes hold %d (token %d) in epoch %d\n", me, hold_count, holds[hold_count].token, self.epoch);
    run_request(LEASE, hold_count)
}

/* The owner of the key's value asks again, whether or not its hold has ended. */
inline repeat() {
    calls++;
    printf("- the owner of hold %d asks node %d again in epoch %d\n", master.key, me, self.epoch);
    if
    :: is_fence_doubtful && !has_current_hold && renew_doubtful_fences -> holds[master.key].status = VOID; write_new_hold(NO_TOKEN)
    :: else
    fi;
    run_request(LEASE, master.key)
}

inline extend() {
    calls++;
    printf("- node %d extends hold %d in epoch %d\n", me, master.key, self.epoch);
    master.is_extended = true;
    run_request((found_token == NO_TOKEN -> LEASE : READ), master.key)
}

inline release() {
    calls++;
    printf("- node %d releases hold %d in epoch %d\n", me, master.key, self.epoch);
    e = master.key;
    set_key(0, false);
    run_request((holds[e].token == NO_TOKEN -> END : READ), e)
}

inline release_directly() {
    calls++;
    printf("- hold %d is deleted around Lockgate in epoch %d\n", master.key, self.epoch);
    holds[master.key].status = VOID;
    set_key(0, false)
}

inline read_key() {
    printf("- node %d finds hold %d in epoch %d\n", me, master.key, self.epoch);
    if
    :: master.key && (holds[master.key].status == PENDING || holds[master.key].status == VOID) -> excuse_hidden_releases()
    :: else
    fi;
    run_request(READ, 0)
}

inline end_call(status_) {
    holds[self.call.hold].status = (self.call.hold -> status_ : PENDING);
    self.call.kind = NO_CALL; self.call.hold = 0; self.call.found = 0; self.call.epoch = 0; self.call.sent_at = 0;
    self.call.is_extended = false; self.call.is_delayed = false
}

#define is_extension (self.call.kind == READ && self.call.hold && self.call.found)

inline handle_reply() {
    if
    :: self.call.epoch != self.epoch /* only without reject_late_replies */
    :: else ->
        if
        :: self.call.kind == LEASE -> record_lease(self.call.hold)
        :: self.call.kind == END && record_releases -> record_end(self.call.hold)
        :: self.call.kind == READ && (observe_forwarded_writes || !self.call.hold) -> record_read()
        :: else
        fi
    fi;
    if
    /* The grant is refused. It is not undone here, because that can fail. */
    :: self.call.kind == LEASE && !is_confirmed(me) && stop_unconfirmed -> end_call(VOID)
    :: self.call.kind == LEASE && (is_confirmed(me) || !stop_unconfirmed) ->
        printf("- node %d acknowledges hold %d\n", me, self.call.hold);
        check_acknowledged_lease(self.call.hold);
        holds[self.call.hold].witness = me;
        holds[self.call.hold].is_extended = self.call.is_extended;
        masters[self.call.epoch].kept = self.call.hold;
        end_call(LIVE)
    :: is_extension -> holds[self.call.hold].is_extended = true; end_call(LIVE)
    :: else -> holds[self.call.hold].witness = (self.call.hold -> me : 0); end_call((overlaps_late_round || !is_confirmed(me) -> VOID : RELEASED))
    fi
}
