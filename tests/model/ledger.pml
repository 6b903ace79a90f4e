/* What a node records about the key, and what it concludes from it. Follows ledger.rs, notes.rs and recovery.rs in crates/core/src/reclaim. */

#define has_lease (own.kind >= LIBRARY_LEASE)
#define has_library_value (own.kind == LIBRARY_LEASE || own.kind == LIBRARY_ENDED)
#define own_token holds[own.hold].token

inline end_lease() {
    own.kind = (has_library_value -> LIBRARY_ENDED : NO_LEASE);
    own.hold = (has_library_value -> own.hold : 0);
    own.is_held = false;
    own.is_extended = false
}

inline record_time() {
    own.sent_at = self.call.sent_at;
    own.replied_at = now;
    self.has_seen_replaced_master = now && !is_confirmed(me)
}

inline record_lease(hold_) {
    if
    :: has_library_value && !is_same_value(own.hold, hold_) && keep_earlier_values ->
        own.ended_tokens = own.ended_tokens | member(own_token)
    :: else
    fi;
    own.hold = hold_;
    own.kind = (own_token == NO_TOKEN -> FENCED_LEASE : LIBRARY_LEASE);
    own.fence = (own_token == NO_TOKEN -> fence_of(hold_) : own.fence);
    own.is_held = true;
    own.is_extended = self.call.is_extended;
    record_time()
}

inline record_end(hold_) {
    end_lease();
    own.fence = max(own.fence, fence_of(hold_));
    record_time()
}

inline record_read() {
    if
    :: has_lease && is_same_value(self.call.found, own.hold) -> own.is_extended = self.call.is_extended
    :: else ->
        end_lease();
        own.is_held = (self.call.found != 0);
        own.is_extended = self.call.is_extended;
        record_time()
    fi
}

#define note master.notes[j]

inline erase_note(note_) {
    note_.ended_fence = 0; note_.seen_at = 0; note_.token = 0; note_.is_held = false; note_.is_extended = false
}

inline post_note() {
    j = me;
    erase_note(note);
    if
    :: own.kind != NO_ENTRY && (own.kind != FENCED_LEASE || note_fenced_leases) && (own.kind != LIBRARY_LEASE || note_library_leases) ->
        note.ended_fence = own.fence - (own.kind == FENCED_LEASE);
        note.seen_at = own.sent_at;
        note.token = (own.kind == FENCED_LEASE -> FENCED_VALUE : (has_lease -> own_token : NO_TOKEN));
        note.is_held = own.is_held;
        note.is_extended = own.is_extended
    :: else
    fi
}

#define has_note (j != me && master.phase[j] != UNLISTED && master.phase[j] != SILENT)
#define note_contradicts_lease (!note.is_held || (note.token != NO_TOKEN && note.token != own_token))

inline apply_notes() {
    each(j, NODES_MAX) {
        if
        :: has_note && has_lease && exchange_notes ->
            if
            :: own.kind == FENCED_LEASE && (note.ended_fence >= own.fence || note.token == FENCED_VALUE || (note.ended_fence && !note.token)) ->
                flag = note.ended_fence >= own.fence
            :: else ->
                flag = note_contradicts_lease && (note.seen_at > own.replied_at || (note.seen_at && !order_notes_by_time));
                own.is_extended = own.is_extended || (!note_contradicts_lease && note.is_extended && note_extensions)
            fi;
            if
            :: flag -> printf("- node %d drops hold %d because of the note of node %d\n", me, own.hold, j); end_lease()
            :: else
            fi
        :: else
        fi
    }
}

#define found_token holds[master.key].token
#define is_held_by_peer (has_note && note.token == found_token && (own.is_held || note.seen_at >= own.sent_at || !order_equal_leases))

/* Sets `flag` if the key's value is known to have ended. */
inline judge() {
    if
    :: found_token == NO_TOKEN ->
        flag = fence_of(master.key) <= own.fence && (!self.saw_late || fence_of(master.key) < master.first_fence)
    :: else ->
        flag = contains(own.ended_tokens, found_token) || (own.kind == LIBRARY_ENDED && own_token == found_token);
        flag = flag && !(self.saw_late && spare_values_when_late);
        flag = flag && !(self.saw_missed_node && found_token == SHARED_TOKEN && spare_values_of_missed_nodes);
        each(j, NODES_MAX) {
            flag = flag && !(is_held_by_peer && !has_lease && spare_noted_values)
        }
    fi
}

/* A missed node may have granted an equal value. A late one has seen the old master at times when the new one was already granting. */
inline forget_uncertain_ends(is_late_) {
    if
    :: (is_late_ || has_silent_node(master)) && forget_equal_values ->
        own.ended_tokens = 0;
        own.kind = (own.kind == LIBRARY_ENDED && own_token == SHARED_TOKEN -> NO_LEASE : own.kind);
        own.hold = (own.kind == NO_LEASE -> 0 : own.hold)
    :: else
    fi;
    if
    :: is_late_ && !has_lease -> own.sent_at = (forget_late_times -> 0 : own.sent_at); self.has_seen_replaced_master = false
    :: else
    fi
}
