/* The rules of the protocol that a variant can omit. */

#define RULES(rule) \
    /* Calls */ \
    rule(hold_calls) /* No call runs on a master before the node has opened its epoch. */ \
    rule(stop_unconfirmed) /* A node acknowledges no lease on a master that it cannot confirm. */ \
    rule(reject_late_replies) /* A reply from an epoch that the node has left fails the call. */ \
    rule(renew_doubtful_fences) /* After a recovery that missed a node, a repeat of an older hold gets a new fence. */ \
    /* The ledger */ \
    rule(record_releases) /* A release is recorded with its fence. */ \
    rule(observe_forwarded_writes) /* The key is read behind a library's own write. */ \
    rule(check_only_when_open) /* A lease is checked only against an open epoch. */ \
    rule(keep_earlier_values) /* All ended values of a library's key are kept, not only the last. */ \
    rule(forget_late_times) /* After a late round, what a node saw on the old master outdates no lease. */ \
    rule(forget_equal_values) /* After a recovery that missed a node, ended values that others may use too are forgotten. */ \
    /* An orderly stop */ \
    rule(pass_leases_on) /* A stopping node's peer keeps its lease, */ \
    rule(inherit_seen_leases) /* even if the peer has read the same value since, as when it forwarded an extension. */ \
    /* The roster */ \
    rule(add_peers) /* A node lists the peers that it knows, in case the master has lost their records. */ \
    rule(join_atomically) /* Joining fails if the round has been completed since the node read the roster. */ \
    rule(wait_for_notes) /* The barrier after the first phase. */ \
    rule(wait_for_removals) /* The barrier after the second. */ \
    rule(wait_for_restores) /* The barrier after the third. */ \
    /* Notes */ \
    rule(exchange_notes) /* A node drops a lease that another node's note outdates. */ \
    rule(order_notes_by_time) /* Without fences, only a note that is certainly later outdates a lease. */ \
    rule(note_library_leases) /* A library's lease has a note. */ \
    rule(note_fenced_leases) /* So has a LOCK.* lease, which can follow a library's on the same key. */ \
    rule(note_extensions) /* A note passes on a library's extension to the node that has the lease. */ \
    /* Writes */ \
    rule(remove_ended_values) /* A value that is known to have ended is deleted. */ \
    rule(restore_leases) /* Leases are written back. */ \
    rule(lengthen_leases) /* A lease whose extension was lost is lengthened. */ \
    rule(replace_ended_values) /* A lease replaces a value that is known to have ended. */ \
    rule(yield_in_conflicts) /* Any other value stays. */ \
    rule(spare_values_when_late) /* No library value is removed in a late round, */ \
    rule(spare_values_of_missed_nodes) /* no short one while a node is silent, */ \
    rule(spare_noted_values) /* and none for which another node has a lease, */ \
    rule(order_equal_leases) /* unless that lease is the earlier one. */ \
    /* An assumption, which the product does not enforce */ \
    rule(prompt_writes) /* A node's write runs before the others mark the node silent. */
