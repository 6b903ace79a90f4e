/* The reclaim protocol for one lock key; see docs/contributing/testing/model.md. */

#define BOUNDS(bound) \
    bound(NODES) /* that run at the start */ \
    bound(FAILOVERS) \
    bound(CALLS) /* of clients */ \
    bound(SILENCES) /* how often a running node is paused or cut off for longer than the grace period */ \
    bound(RESTARTS) /* how often a node dies; a new one may then start */ \
    bound(ORDERLY) /* 1 if such a node may stop in an orderly way instead */ \
    bound(DELAYS) /* how many replies are delayed for any time, or lost */ \
    /* What clients do besides releasing, each 0 or 1: */ \
    bound(FENCED) /* LOCK.ACQUIRE */ \
    bound(UNIQUE) /* SET NX with a unique value */ \
    bound(SHARED) /* SET NX with the same short value */ \
    bound(REPEATS) /* an owner asks again */ \
    bound(EXTENDS) \
    bound(DIRECT) /* a release around Lockgate */

#include "rules.pml"
#include "settings.pml"
#include "state.pml"
#include "ledger.pml"
#include "properties.pml"
#include "calls.pml"
#include "round.pml"

/* Takes the data with which `epoch_` will begin. The source goes on until the nodes leave it, and all those writes are lost. */
inline copy_data(source, epoch_) {
    printf("- epoch %d will begin with the present data of epoch %d\n", epoch_, source);
    masters[epoch_].exists = true;
    masters[epoch_].key = masters[source].key;
    masters[epoch_].kept = masters[source].key;
    masters[epoch_].is_extended = masters[source].is_extended;
    masters[epoch_].has_roster = masters[source].has_roster;
    masters[epoch_].min_trusted_fence = min_trusted_fence_of(masters[source]);
    each(i, NODES_MAX) {
        masters[epoch_].phase[i] = (masters[source].phase[i] == UNLISTED || masters[source].phase[i] == SILENT -> masters[source].phase[i] : EXPECTED)
    }
}

/* Nodes on one master hear each other. A master without copied data begins empty. */
inline connect(epoch_) {
    printf("- node %d connects to epoch %d\n", me, epoch_);
    self.epoch = epoch_;
    master.exists = true;
    latest_epoch = max(latest_epoch, epoch_);
    each(i, NODES_MAX) {
        if
        :: i != me && nodes[i].life == RUNNING && nodes[i].epoch == epoch_ ->
            self.peers = self.peers | member(i);
            nodes[i].peers = nodes[i].peers | member(me)
        :: else
        fi
    }
}

#define may_move_to(epoch_) (self.life == RUNNING && self.epoch < epoch_ && epoch_ <= FAILOVERS && masters[epoch_ - 1].exists)

inline move_to(epoch_) {
    if
    :: reject_late_replies -> end_call(VOID)
    :: else
    fi;
    self.has_failed_over = self.has_failed_over || self.is_open;
    self.is_open = false;
    discard_prepared_write();
    connect(epoch_)
}

inline crash() {
    printf("- node %d ends\n", me);
    crashes++;
    end_call(VOID);
    discard_prepared_write();
    self.life = DEAD; self.epoch = 0; self.is_open = false; self.has_failed_over = false;
    self.peers = 0; self.min_trusted_fence = 0; self.passed_in = 0; self.has_seen_replaced_master = false;
    own.kind = NO_ENTRY; own.hold = 0; own.fence = 0; own.sent_at = 0; own.replied_at = 0;
    own.is_held = false; own.is_extended = false; own.ended_tokens = 0
}

#define heir nodes[j].entry
#define is_quiet(n) (nodes[n].is_open && nodes[n].epoch == self.epoch && nodes[n].call.kind == NO_CALL && is_confirmed(n))
#define may_stop_for(n) (ORDERLY && crashes < RESTARTS && n != me && has_lease && is_quiet(me) && is_quiet(n) && all_reached(DONE))
#define knows_better (heir.sent_at > own.replied_at || (own.kind == FENCED_LEASE && heir.fence >= own.fence + (heir.kind == FENCED_LEASE)))
/* The code compares the hash of the value that the peer has read. The model does not keep that, and looks at the key instead. */
#define has_seen_same_hold (heir.is_held && heir.kind < LIBRARY_LEASE && is_same_value(master.key, own.hold))

/* Follows inheritance.rs. Ended holds are not passed on here, so the node counts as missed for them. */
inline stop_for(n) {
    printf("- node %d passes hold %d to node %d\n", me, own.hold, n);
    j = n;
    if
    :: pass_leases_on && (!knows_better || (has_seen_same_hold && inherit_seen_leases)) ->
        heir.is_extended = own.is_extended || (knows_better && heir.is_extended);
        heir.replied_at = max(heir.replied_at, own.replied_at);
        heir.sent_at = (knows_better -> heir.sent_at : 0);
        heir.kind = own.kind; heir.hold = own.hold; heir.fence = max(heir.fence, own.fence); heir.is_held = true
    :: else
    fi;
    holds[own.hold].witness = (holds[own.hold].status == LIVE -> n : holds[own.hold].witness);
    master.phase[me] = UNLISTED;
    each(i, NODES_MAX) {
        nodes[i].peers = nodes[i].peers & ~member(me)
    }
    crash()
}

bit is_ready;

/* A node does not start on a master that another node has left. */
#define is_current(epoch_) (epoch_ <= FAILOVERS && epoch_ >= latest_epoch)
#define may_start_in(epoch_) (self.life == UNSTARTED && me < NODES + crashes && is_ready && is_current(epoch_) && (epoch_ < 2 || masters[1].exists))

/* Merges states that differ only in a master that nobody can reach or copy any more. */
inline erase_unused_masters() {
    each(e, FAILOVERS) {
        flag = masters[e + 1].exists && masters[FAILOVERS].exists && masters[e].has_roster;
        each(i, NODES + RESTARTS) {
            flag = flag && !(nodes[i].life == RUNNING && nodes[i].epoch <= e) && !(nodes[i].life == UNSTARTED && is_current(e))
        }
        if
        :: flag ->
            masters[e].key = 0; masters[e].is_extended = false; masters[e].has_roster = false; masters[e].has_round = false;
            masters[e].is_late = false; masters[e].first_fence = 0; masters[e].min_trusted_fence = 0; masters[e].kept = 0;
            masters[e].known = 0; masters[e].missed = 0; masters[e].has_missed_unknown_node = false;
            each(i, NODES_MAX) {
                masters[e].phase[i] = UNLISTED;
                erase_note(masters[e].notes[i])
            }
        :: else
        fi
    }
}

/* A loop must not be the last statement of a d_step, hence the `skip`s. */
active [NODES_MAX] proctype node() {
    do
    :: atomic {
        if
        :: d_step { may_call && !master.key && FENCED -> grant(NO_TOKEN) }
        :: d_step { may_call && !master.key && SHARED -> grant(SHARED_TOKEN) }
        :: d_step { may_call && !master.key && UNIQUE -> grant(SHARED_TOKEN + hold_count) }
        :: d_step { may_change_lease && may_repeat && REPEATS -> repeat() }
        :: d_step { may_change_lease && has_live_hold && !master.is_extended && EXTENDS -> extend() }
        :: d_step { may_call && has_live_hold -> release() }
        :: d_step { may_call && has_live_hold && DIRECT -> release_directly() }
        /* A library's write that changes nothing, such as the release of a lock that is gone. */
        :: d_step { may_call && hold_count && (SHARED || UNIQUE) -> calls++; read_key() }
        /* The check of a lease. */
        :: d_step {
            self.life == RUNNING && (self.is_open || !check_only_when_open) && self.call.kind == NO_CALL && has_lease &&
                !is_same_value(master.key, own.hold) ->
            read_key()
        }
        :: d_step { self.call.is_delayed -> self.call.is_delayed = false; printf("- node %d gets its reply\n", me) }

        :: d_step { may_move_to(1) -> move_to(1); skip }
        :: d_step { may_move_to(2) -> move_to(2); skip }
        :: d_step { self.life == RUNNING && crashes < RESTARTS && calls -> crash() }
        :: d_step { may_stop_for(0) -> stop_for(0) }
        :: d_step { may_stop_for(1) -> stop_for(1) }
        :: d_step { may_start_in(0) -> self.life = RUNNING; connect(0); skip }
        :: d_step { may_start_in(1) -> self.life = RUNNING; connect(1); skip }
        :: d_step { may_start_in(2) -> self.life = RUNNING; connect(2); skip }

        :: d_step { is_recovering && !is_in_round -> prepare(NOTED) }
        :: d_step { self.is_open && own_phase != DONE && !self.unsent_phase -> prepare(NOTED) }
        :: d_step { is_recovering && own_phase == NOTED && (all_reached(NOTED) || !wait_for_notes) -> apply_notes(); prepare(CLEARED) }
        :: d_step { is_recovering && own_phase == CLEARED && (all_reached(CLEARED) || !wait_for_removals) -> prepare(DONE) }
        :: d_step { is_recovering && own_phase == DONE && (all_reached(DONE) || !wait_for_restores) -> open(); skip }
        :: d_step { may_mark_silent(0) -> mark_silent(0) }
        :: d_step { may_mark_silent(1) -> mark_silent(1) }
        :: d_step { may_mark_silent(2) -> mark_silent(2) }
        :: d_step { may_mark_silent(3) -> mark_silent(3) }
        /* Writes what was prepared in an earlier step. */
        :: self.unsent_phase
        fi;

        /* The reply or the prepared write follows at once, or after any steps of others. */
        if
        :: true
        :: d_step { self.call.kind != NO_CALL && !self.call.is_delayed && delays < DELAYS -> delays++; self.call.is_delayed = true }
        :: (self.unsent_phase == NOTED && !join_atomically) || (self.unsent_phase > NOTED && !prompt_writes) -> goto next
        fi;

        d_step {
            if
            :: self.unsent_phase -> write_prepared()
            :: else
            fi;
            if
            :: self.call.kind != NO_CALL && !self.call.is_delayed -> handle_reply()
            :: else
            fi;
            check_open_masters();
            erase_unused_masters();
            skip
        };
next:   skip
    }
    od
}

init {
    atomic {
        read_settings();
        d_step {
            assert(NODES + RESTARTS <= NODES_MAX && FAILOVERS < EPOCHS_MAX && CALLS < HOLDS_MAX);
            masters[0].exists = true; masters[0].has_roster = true; masters[0].has_round = true;
            each(i, NODES) {
                nodes[i].life = RUNNING;
                nodes[i].is_open = true;
                nodes[i].peers = (member(NODES) - 1) & ~member(i);
                masters[0].phase[i] = DONE
            }
            is_ready = true
        }
    };
    /* A failback, and a restart from older data, begin epoch 2 with data of epoch 0. */
    do
    :: d_step { !masters[1].exists && FAILOVERS > 0 -> copy_data(0, 1); skip }
    :: d_step { !masters[2].exists && FAILOVERS > 1 -> copy_data(0, 2); skip }
    :: d_step { !masters[2].exists && FAILOVERS > 1 && masters[1].exists -> copy_data(1, 2); skip }
    od
}
