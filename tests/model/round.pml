/* A node's part in a recovery. Follows roster.rs in crates/core/src/reclaim, and round.rs and recovery.rs in crates/engine/src/reclaim.
 * A new round sets all phases to EXPECTED, so a node's phase in the roster also says whether it has to join again. */

#define is_recovering (self.life == RUNNING && !self.is_open && !self.unsent_phase)
#define is_in_round (own_phase >= NOTED && own_phase <= DONE)

inline start_round() {
    printf("- node %d starts a round\n", me);
    master.min_trusted_fence = max(min_trusted_fence_of(master), self.min_trusted_fence);
    master.is_late = self.saw_late;
    if
    :: !master.has_round && (master.has_roster || self.has_failed_over) -> master.first_fence = first_fence_of(self.epoch)
    :: else
    fi;
    master.known = 0;
    master.has_roster = true;
    master.has_round = true;
    each(i, NODES_MAX) {
        master.phase[i] = (master.phase[i] == UNLISTED || (master.phase[i] == SILENT && !contains(self.peers, i)) -> UNLISTED : EXPECTED)
    }
}

#define restores flag
#define is_in_progress h

inline join() {
    printf("- node %d joins in epoch %d\n", me, self.epoch);
    if
    :: !self.is_open && master.phase[me] == SILENT -> forget_uncertain_ends(true)
    :: else
    fi;
    excuse_skipped_epoch();
    restores = !self.is_open && own.kind != NO_ENTRY;
    if
    :: !master.has_round || (restores && own_phase != EXPECTED) -> start_round(); is_in_progress = true
    :: else -> is_in_progress = !all_reached(DONE)
    fi;
    each(i, NODES_MAX) {
        if
        :: is_in_progress && master.phase[i] == UNLISTED && contains(self.peers, i) && add_peers -> master.phase[i] = EXPECTED
        :: else
        fi
    }
    master.known = (is_in_progress -> master.known | self.peers | member(me) : master.known);
    master.phase[me] = (restores -> NOTED : DONE);
    master.missed = (own.kind != NO_ENTRY -> master.missed : master.missed & ~member(me));
    if
    :: is_in_progress -> post_note()
    :: else
    fi
}

inline remove_ended_value() {
    if
    :: own.kind != NO_ENTRY && !has_lease && master.key && remove_ended_values ->
        judge();
        if
        :: flag -> check_removal(); set_key(0, false)
        :: else
        fi
    :: else
    fi
}

inline restore_lease() {
    if
    :: !has_lease || !restore_leases
    :: else ->
        if
        :: !master.key -> printf("- node %d restores hold %d\n", me, own.hold); set_key(own.hold, own.is_extended)
        :: is_same_value(master.key, own.hold) ->
            /* Equal values cannot be told apart, so the key counts as the hold that has the better claim. */
            master.key = (holds[own.hold].status == LIVE || holds[master.key].status == RELEASED -> own.hold : master.key);
            master.is_extended = master.is_extended || (own.is_extended && lengthen_leases)
        :: else ->
            judge();
            if
            :: (flag && replace_ended_values) || !yield_in_conflicts ->
                check_removal();
                printf("- node %d restores hold %d\n", me, own.hold);
                set_key(own.hold, own.is_extended)
            :: else ->
                printf("- node %d loses hold %d to hold %d\n", me, own.hold, master.key);
                excuse_conflict();
                end_lease();
                own.is_held = true
            fi
        fi
    fi
}

/* Chooses the node's next write from the roster as it is now. */
inline prepare(phase_) {
    self.unsent_phase = phase_;
    self.saw_late = master.is_late || (phase_ == NOTED && master.has_round && all_reached(DONE));
    self.saw_missed_node = has_silent_node(master)
}

inline discard_prepared_write() {
    self.unsent_phase = UNLISTED; self.saw_late = false; self.saw_missed_node = false
}

inline write_prepared() {
    if
    :: self.unsent_phase == NOTED -> join()
    :: self.unsent_phase == CLEARED -> remove_ended_value()
    :: self.unsent_phase == DONE -> restore_lease()
    fi;
    if
    :: self.unsent_phase != NOTED && own_phase == self.unsent_phase - 1 ->
        printf("- node %d completes phase %d in epoch %d\n", me, self.unsent_phase - 1, self.epoch);
        master.phase[me] = self.unsent_phase;
        master.missed = (own_phase == DONE -> master.missed & ~member(me) : master.missed)
    :: else
    fi;
    discard_prepared_write()
}

inline pass(n) {
    master.missed = master.missed | member(n);
    first_missed_in = (first_missed_in == 1 -> 1 : self.epoch);
    if
    :: nodes[n].life == RUNNING && nodes[n].epoch < self.epoch -> nodes[n].passed_in = max(nodes[n].passed_in, self.epoch)
    :: else
    fi
}

/* Any node can be paused or cut off for the grace period, as long as SILENCES lasts. */
#define is_waiting (is_recovering && is_in_round && !all_reached(own_phase))
#define may_mark_silent(n) (is_waiting && n != me && is_before(n, DONE) && (nodes[n].life == DEAD || silences < SILENCES))

inline mark_silent(n) {
    printf("- node %d marks node %d silent in epoch %d\n", me, n, self.epoch);
    silences = silences + (nodes[n].life != DEAD);
    master.phase[n] = SILENT;
    pass(n)
}

inline open() {
    printf("- node %d opens epoch %d\n", me, self.epoch);
    self.is_open = true;
    self.min_trusted_fence = max(self.min_trusted_fence, min_trusted_fence_of(master));
    if
    :: self.has_failed_over && has_silent_node(master) && !master.first_fence -> self.min_trusted_fence = first_fence_of(self.epoch)
    :: else
    fi;
    forget_uncertain_ends(master.is_late);
    self.has_seen_replaced_master = false;
    each(i, NODES_MAX) {
        if
        :: master.phase[i] == SILENT && (nodes[i].life == DEAD || nodes[i].epoch != self.epoch) -> self.peers = self.peers & ~member(i)
        /* Nobody waits for a node that neither the roster nor a peer knows. */
        :: master.phase[i] == UNLISTED && nodes[i].life != UNSTARTED && !contains(master.known, i) ->
            pass(i);
            master.has_missed_unknown_node = true
        :: else
        fi;
        erase_note(master.notes[i])
    }
}
