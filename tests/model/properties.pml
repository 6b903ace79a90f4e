/* The contract. An excuse covers one hold, on one master, while a node that it depends on is missed there. */

hidden byte one_holder, full_lease, rising_fences, stays_released, displaces_nobody;

/* The contract's second row: the upstream has lost the lease, and its node is dead, paused or cut off. */
#define is_unprotected(h_, e_) (masters[e_].kept != (h_) && contains(masters[e_].missed, holds[h_].witness))

/* A library's value can be deleted only by a node that knows it, and a short one only if no node is missed. */
#define depends_on_missed_node(h_, e_) \
    (contains(masters[e_].missed, holds[h_].witness) || (holds[h_].token != NO_TOKEN && first_missed_in && first_missed_in <= (e_)))

/* A node that is open goes on releasing after it has posted its notes, so a late node can restore what ends during its round. */
#define overlaps_late_round (master.is_late && (!all_reached(DONE) || master.key == self.call.hold))

/* Holds for every master on which a node would acknowledge a grant now. */
inline check_open_masters() {
    each(i, NODES_MAX) {
        if
        :: nodes[i].is_open && (is_confirmed(i) || !stop_unconfirmed) ->
            e = nodes[i].epoch;
            h = masters[e].key;
            if
            :: h && holds[h].status == RELEASED -> require(stays_released, depends_on_missed_node(h, e)); holds[h].status = VOID
            :: else
            fi;
            for (h : 1 .. hold_count) {
                if
                :: holds[h].status == LIVE ->
                    require(one_holder, masters[e].key == h || is_unprotected(h, e));
                    require(full_lease, masters[e].is_extended || !holds[h].is_extended || depends_on_missed_node(h, e))
                :: else
                fi
            }
        :: else
        fi
    }
}

/* A request finds the key on a master that has lost these holds. */
inline forfeit_unprotected_holds() {
    for (h : 1 .. hold_count) {
        if
        :: holds[h].status == LIVE && master.key != h && holds[h].epoch <= self.epoch && is_unprotected(h, self.epoch) ->
            holds[h].status = FORFEITED
        :: else
        fi
    }
}

inline check_acknowledged_lease(hold_) {
    for (h : 1 .. hold_count) {
        require(one_holder, holds[h].status != LIVE)
    }
    require(rising_fences, fence_of(hold_) == 0 || fence_of(hold_) >= highest_fence);
    highest_fence = max(highest_fence, fence_of(hold_))
}

/* A node that reads the key behind a grant whose reply is lost replaces its note "free" with "held", which outdates no lease. */
inline excuse_hidden_releases() {
    for (h : 1 .. hold_count) {
        holds[h].status = (holds[h].status == RELEASED && holds[h].token != NO_TOKEN && holds[h].witness == me -> VOID : holds[h].status)
    }
}

/* A node that has skipped an epoch brings times from the master before it, which outdate that epoch's leases. */
inline excuse_skipped_epoch() {
    for (h : 1 .. hold_count) {
        if
        :: self.has_seen_replaced_master && self.epoch == 2 && holds[h].epoch == 1 && holds[h].status != PENDING -> holds[h].status = VOID
        :: else
        fi
    }
}

inline check_removal() {
    printf("- node %d removes hold %d\n", me, master.key);
    require(displaces_nobody, holds[master.key].status != LIVE)
}

/* A conflict ends a hold, and its holder is told. The contract allows that if the other value's end is unknown. */
inline excuse_conflict() {
    h = master.key;
    if
    :: holds[own.hold].status == LIVE && holds[h].status != LIVE &&
        (holds[h].status == VOID || is_unprotected(own.hold, self.epoch) || depends_on_missed_node(h, self.epoch)) ->
        holds[own.hold].status = VOID;
        holds[h].status = (depends_on_missed_node(h, self.epoch) -> VOID : holds[h].status)
    :: else
    fi
}
