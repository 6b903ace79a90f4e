//! Runs that have shown a fault of the product or the checker.

use super::{
    ASYNC_SEED_OFFSET, FIRST_BUSY_KEY_SEED, FIRST_FAILOVER_SEED, FIRST_OPERATIONS_SEED, FIRST_PIPELINE_SEED, run_seed,
};

/// One node has a provisional lease for a hold that the owner's `LOCK.ACQUIREALL` has completed through another.
#[test]
fn a_recovery_does_not_make_a_hold_provisional_again() {
    run_seed(FIRST_FAILOVER_SEED + 540_136, false);
}

/// A waiter reads its grant from the old master, whose reply was lost, and the new master gives the key to another call.
#[test]
fn a_grant_that_a_failover_has_lost_unrecorded_is_not_reported() {
    run_seed(FIRST_FAILOVER_SEED + 700_075, false);
}

/// On a slow network, a waiter's lease of 89 ms is over before its node has confirmed the grant.
#[test]
fn a_lease_that_is_shorter_than_its_confirmation_is_refused_with_a_cause() {
    run_seed(FIRST_FAILOVER_SEED + 20_235, false);
}

#[test]
fn a_late_node_may_replace_a_claim() {
    run_seed(FIRST_OPERATIONS_SEED + 57_310_792, false);
}

/// In the first run the only earlier node is killed. The second has no reclaim.
#[test]
fn a_new_node_may_issue_a_lower_fence_if_the_counter_is_lost_after_a_failover() {
    run_seed(FIRST_OPERATIONS_SEED + 81_000_909, false);
    run_seed(FIRST_OPERATIONS_SEED + 57_310_897, false);
}

#[test]
fn a_renewal_that_runs_after_the_lock_was_reported_as_lost_need_not_survive() {
    run_seed(FIRST_OPERATIONS_SEED + 81_000_420, false);
}

#[test]
fn data_whose_deletion_a_failover_has_lost_may_stay() {
    run_seed(FIRST_FAILOVER_SEED + 15_800_183, false);
}

/// Two connections of one owner get the same hold by `ASYNC` calls on two nodes, and one of them then waits in a `SET NX` for it.
#[test]
fn a_hold_with_an_unread_second_grant_is_in_no_certain_deadlock() {
    run_seed(ASYNC_SEED_OFFSET + 8_120_100, false);
}

/// `LOCK.FORCE` hands the lock to a call that has just been granted, and the owner extends it before its node takes that back.
#[test]
fn a_hold_that_its_owner_has_extended_is_no_orphan() {
    run_seed(FIRST_BUSY_KEY_SEED + 8_120_197, false);
}

/// On a slow network, one node grants twice before another has completed its first round.
#[test]
fn a_call_has_no_place_in_the_order_while_its_node_starts() {
    run_seed(FIRST_PIPELINE_SEED + ASYNC_SEED_OFFSET + 21_000_174, false);
}

/// Two calls wait for a recovery on different nodes, and the later one reaches the new master first.
#[test]
fn a_call_that_a_recovery_holds_back_arrives_after_it() {
    run_seed(FIRST_OPERATIONS_SEED + 23_000_240, false);
}

/// An owner's connection breaks before its grant is written, and it asks again through another node.
#[test]
fn a_hold_with_an_unknown_first_grant_is_in_no_certain_deadlock() {
    run_seed(FIRST_PIPELINE_SEED + 24_000_890, false);
}

/// A lease runs out during a failover, which has lost the reply to its repeat and brought back an earlier, longer lease.
#[test]
fn a_recovery_may_remove_a_hold_whose_acknowledged_lease_is_over() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 25_000_343, false);
}

/// The node with the latest hold of a key dies between its note and its write.
#[test]
fn a_released_hold_may_stay_if_the_node_of_a_later_one_is_missing() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 25_000_192, false);
}

#[test]
fn a_poll_may_wait_for_the_end_of_an_answered_command() {
    run_seed(FIRST_PIPELINE_SEED + ASYNC_SEED_OFFSET + 28_689_616, false);
    run_seed(ASYNC_SEED_OFFSET + 88_000_215, false);
}

/// A hold is forced through a node that misses the next recovery. Its grantor has only seen it go.
#[test]
fn a_hold_may_come_back_if_the_node_that_ended_it_is_missing() {
    run_seed(FIRST_FAILOVER_SEED + 43_000_842, false);
}

#[test]
fn a_call_is_not_listed_while_its_node_starts() {
    run_seed(FIRST_FAILOVER_SEED + 82_000_698, false);
}

/// A node gets its first lock on the old master of a switchover, and a new node starts beside the new one.
#[test]
fn a_recovery_may_not_know_of_a_node_that_joined_the_old_master() {
    run_seed(FIRST_OPERATIONS_SEED + 82_000_916, false);
}

#[test]
fn a_late_grant_hides_no_set_nx_from_deadlock_detection() {
    run_seed(84_000_461, false);
}

/// The watch link shows the grant before its script's reply arrives.
#[test]
fn a_waiter_whose_grant_is_deleted_before_it_is_reported_gets_no_error() {
    run_seed(FIRST_FAILOVER_SEED + 57_310_871, false);
}

#[test]
fn a_call_whose_wait_ends_before_its_attempt_keeps_an_inherited_position() {
    run_seed(ASYNC_SEED_OFFSET + 86_000_961, false);
}

#[test]
fn a_waiter_on_a_key_that_held_data_may_have_failed_unread() {
    run_seed(ASYNC_SEED_OFFSET + 91_000_333, false);
}

#[test]
fn a_repeat_whose_client_has_left_may_shorten_the_lease_of_an_unread_grant() {
    run_seed(ASYNC_SEED_OFFSET + 91_000_866, false);
}

#[test]
fn a_release_may_be_undone_while_a_late_node_restores_that_lease() {
    run_seed(FIRST_OPERATIONS_SEED + 92_001_218, false);
}

/// Two masters descend from one, the only node is new on the second, and the first is promoted again.
#[test]
fn a_lock_survives_a_failback_to_an_epoch_that_no_node_has_seen() {
    run_seed(FIRST_OPERATIONS_SEED + 93_001_366, false);
}

#[test]
fn a_recovery_may_remove_a_hold_that_was_lost_with_its_node_and_has_come_back() {
    run_seed(FIRST_OPERATIONS_SEED + 93_000_613, false);
}

#[test]
fn a_renewal_whose_reply_comes_after_the_end_of_the_lease_need_not_survive() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 94_000_411, false);
}

#[test]
fn a_repeat_that_gets_a_new_fence_overtakes_nobody() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 94_001_117, false);
}

#[test]
fn a_node_that_starts_in_a_switchover_may_find_no_counter_on_the_new_master() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 94_001_692, false);
}

#[test]
fn a_set_nx_may_be_in_a_deadlock_through_a_hold_that_another_connection_has_got_since() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 94_001_914, false);
}

#[test]
fn a_grant_may_be_reported_after_a_failover_has_brought_its_claim_back() {
    run_seed(FIRST_OPERATIONS_SEED + 95_050_795, false);
}

/// The failover has lost the repeat with which the owner had taken over its abandoned grant.
#[test]
fn an_undo_may_end_a_hold_after_a_failover_without_reclaim() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 98_006_152, false);
}

#[test]
fn a_fence_that_is_polled_after_the_counter_was_lost_may_be_above_later_ones() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 98_006_354, false);
}

#[test]
fn notes_may_stay_until_they_expire_if_the_connection_breaks_at_the_end_of_a_round() {
    run_seed(FIRST_FAILOVER_SEED + 98_010_789, false);
}

#[test]
fn a_polled_ttl_may_ignore_an_extension_that_came_while_its_grant_was_confirmed() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 98_013_563, false);
}

#[test]
fn a_polled_ttl_may_ignore_a_release_that_came_while_its_grant_was_confirmed() {
    run_seed(ASYNC_SEED_OFFSET + 98_203_481, false);
}

#[test]
fn a_call_without_wait_keeps_the_position_of_a_call_from_the_same_instant() {
    run_seed(ASYNC_SEED_OFFSET + 98_203_262, false);
}

#[test]
fn a_cancelled_call_that_has_joined_an_older_batch_is_not_reported_as_a_timeout() {
    run_seed(ASYNC_SEED_OFFSET + 98_220_178, false);
}

#[test]
fn a_release_with_a_stale_fence_hands_no_free_lock_past_the_waiter_of_its_owner() {
    run_seed(FIRST_OPERATIONS_SEED + 98_223_399, false);
}

#[test]
fn a_call_no_longer_waits_if_it_has_repeated_a_hold_that_expires_before_the_poll() {
    run_seed(ASYNC_SEED_OFFSET + 98_228_153, false);
}

/// The undo names the value that the script has written, which has the time of the batch.
#[test]
fn a_grant_is_undone_if_its_call_has_joined_an_older_batch_and_its_client_has_left() {
    run_seed(FIRST_OPERATIONS_SEED + 98_243_511, false);
}

/// The grant's reply is lost, the next master gives the key to a `SET NX` that expires, and a third one has the first hold again.
#[test]
fn an_unanswered_grant_may_be_repeated_on_older_data_after_its_rival_has_expired() {
    run_seed(FIRST_OPERATIONS_SEED + 98_401_998, false);
}

#[test]
fn a_polled_grant_has_no_ttl_if_its_first_renewal_has_found_it_released() {
    run_seed(ASYNC_SEED_OFFSET + 98_402_324, false);
}

/// Only a repeat through a peer has reported the hold. A failover loses the repeat, and its shorter lease runs out.
#[test]
fn an_unpolled_grant_may_be_undone_once_the_lease_of_its_lost_repeat_has_run_out() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 98_410_356, false);
}

#[test]
fn a_set_nx_is_in_a_cycle_with_a_hold_whose_release_has_failed_on_its_connection() {
    run_seed(FIRST_FAILOVER_SEED + 98_411_827, false);
}

/// An owner waits for one key on two nodes, which answer the two passes of each search in opposite orders.
#[test]
fn a_deadlock_with_two_equal_paths_is_confirmed() {
    run_seed(FIRST_FAILOVER_SEED + 98_419_156, false);
}

#[test]
fn a_polled_ttl_may_miss_an_extension_in_the_instant_of_its_grant() {
    run_seed(ASYNC_SEED_OFFSET + 98_423_485, false);
}

/// A failover brings the registration back, and its node's network stalls during the cleanup.
#[test]
fn a_stale_registration_is_removed_once_its_node_answers() {
    run_seed(FIRST_OPERATIONS_SEED + 98_427_063, false);
}

/// Three nodes have a record of the key, and the first has not noticed that its hold was deleted.
#[test]
fn a_lease_that_stands_in_replaces_no_later_one_that_stands_in() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 98_428_762, false);
}

/// The reply to a library's grant is lost with its master, and the master after the next has that grant again.
#[test]
fn a_later_lock_replaces_an_unanswered_grant_that_older_data_brings_back() {
    run_seed(FIRST_FAILOVER_SEED + 98_429_244, false);
}

/// The closed connection's session still waits for the end of a refused guard, so its call runs after that of the new connection.
#[test]
fn a_call_without_wait_from_a_closed_connection_may_end_a_later_call_of_its_owner() {
    run_seed(FIRST_PIPELINE_SEED + ASYNC_SEED_OFFSET + 156_701_685, false);
}

/// After a failover, the master is flushed between the start of a node and its first read of the counter. It grants before it hears its peer.
#[test]
fn without_reclaim_a_flush_may_hide_the_lead_of_fences_from_a_starting_node() {
    run_seed(FIRST_OPERATIONS_SEED + 156_702_507, false);
}

/// The owner's `LOCK.EXTEND` arrives while its `LOCK.ACQUIREALL` has the key, so the key stays held while that call waits for another.
#[test]
fn a_deadlock_through_an_extended_provisional_hold_is_broken() {
    run_seed(FIRST_FAILOVER_SEED + ASYNC_SEED_OFFSET + 288_600_284, false);
}

#[test]
fn a_polled_ttl_may_miss_an_extension_in_the_same_microsecond_as_its_grant() {
    run_seed(889_985_815, false);
}

#[test]
fn a_recovery_may_replace_a_set_nx_that_matches_no_rule_before_its_reply_arrives() {
    run_seed(3_389_986_536, false);
}

/// A node wakes after a recovery that did not know of it, and starts a round that misses a crashed node.
#[test]
fn a_repeat_may_get_a_new_fence_after_the_recovery_of_a_late_node() {
    run_seed(2_707_710_156, false);
}

/// An owner's deferred call is told to resume, and its client leaves before it does.
#[test]
fn the_calls_behind_a_deferred_call_that_has_ended_are_answered() {
    run_seed(2_861_953_639, false);
    run_seed(3_861_952_932, false);
}

#[test]
fn a_recovery_may_redo_a_set_nx_that_expired_as_it_ran() {
    run_seed(2_361_953_869, false);
}

/// On slow links, the second call of a pipeline reaches its queue after a call that its owner has sent 700 ms later.
#[test]
fn a_delayed_call_of_a_pipeline_may_end_a_later_call_of_its_owner() {
    run_seed(2_643_503_907, false);
}

/// A master loses a claim, its owner releases the key there, and the next master has the claim again.
#[test]
fn a_recovery_may_delete_a_claim_that_later_writes_have_superseded() {
    run_seed(3_280_834_445, false);
}

/// Fences are ahead of the clock, and the master restarts from older data while the only node is replaced.
#[test]
fn a_fence_may_be_repeated_after_a_restore_that_no_node_has_seen() {
    run_seed(3_061_994_814, false);
}

/// An `ASYNC` call repeats an `EPHEMERAL` hold whose connection has just closed, and its client leaves without a poll.
#[test]
fn an_unread_repeat_does_not_keep_an_ephemeral_hold() {
    run_seed(1_596_132_601, false);
}

/// The owner shortens a lease before it has polled the grant, a failover loses that, and the recovery ends the lease.
#[test]
fn a_grant_may_be_polled_after_a_recovery_has_redone_its_expiry() {
    run_seed(2_596_133_057, false);
}

/// While a node is paused, the master restarts empty and a new node grants there with lower fences.
#[test]
fn a_late_node_does_not_take_a_master_with_lower_fences_for_a_former_one() {
    run_seed(2_596_133_480, false);
}

/// A lease is shortened through one node and lengthened through another, which crashes. A failover loses both writes.
#[test]
fn a_lease_may_end_early_if_its_extension_is_lost_with_its_node() {
    run_seed(2_596_134_371, false);
}

#[test]
fn counting_the_owners_locks_over_slow_links_delays_the_end_of_a_deadlock() {
    run_seed(1_596_135_613, false);
}

/// An owner's release ends its calls on two other nodes, whose attempts are in flight.
#[test]
fn a_grant_and_its_repeat_on_another_node_stay_if_neither_is_delivered() {
    run_seed(96_135_633, false);
}

#[test]
fn a_paused_node_reserves_a_position_from_when_it_notices_the_disconnect() {
    run_seed(2_096_138_731, false);
}

#[test]
fn a_late_node_may_restore_a_hold_before_its_failed_release_is_answered() {
    run_seed(3_730_500_932, false);
}

/// The reply to a short renewal is delayed so that its recorded end is that of the first lease.
#[test]
fn a_polled_ttl_does_not_take_a_later_lease_for_the_first() {
    run_seed(1_596_136_631, false);
}

#[test]
fn a_guard_that_was_sent_before_its_grant_may_be_refused() {
    run_seed(599_143_141, false);
}

#[test]
fn undoing_an_earlier_grant_does_not_use_up_the_release_of_an_ephemeral_hold() {
    run_seed(3_599_145_174, false);
}

/// A node detects a family on the old master, when its peer has moved to the new one.
#[test]
fn a_node_learns_of_a_family_whose_message_it_has_missed() {
    run_seed(2_580_956_796, false);
}

#[test]
fn a_recovery_waits_for_a_node_whose_run_id_is_below_that_of_its_earlier_run() {
    run_seed(3_580_957_723, false);
}

#[test]
fn a_claim_that_a_librarys_script_has_found_is_not_restored() {
    run_seed(3_264_785_756, false);
}

/// Each node recovers another master for longer than the grace period, and then grants the same key there.
#[test]
fn either_holder_may_keep_a_lock_that_two_masters_have_granted() {
    run_seed(3_769_733_102, false);
}

#[test]
fn a_repeat_that_got_a_new_fence_stays_when_its_client_leaves() {
    run_seed(3_218_768_902, false);
}

#[test]
fn a_renewal_whose_reply_comes_after_lock_lost_need_not_be_restored() {
    run_seed(2_718_770_125, false);
}

#[test]
fn a_renewal_whose_reply_comes_after_a_repeat_does_not_lengthen_the_polled_ttl() {
    run_seed(2_718_772_171, false);
    run_seed(1_718_776_342, false);
}

#[test]
fn a_lock_with_an_expiry_time_is_restored_although_its_nodes_clock_was_set_forward() {
    run_seed(2_218_775_472, false);
}

#[test]
fn a_late_node_may_undo_a_release_that_came_after_the_notes() {
    run_seed(2_218_773_872, false);
}

#[test]
fn a_flush_just_after_a_restart_may_delay_a_new_node_for_two_grace_periods() {
    run_seed(3_718_773_068, false);
}

#[test]
fn a_pause_during_a_handshake_does_not_lengthen_later_locks_with_an_expiry_time() {
    run_seed(3_385_726_848, false);
}

#[test]
fn an_owner_that_has_had_the_lock_does_not_get_its_reserved_position_again() {
    run_seed(3_885_730_560, false);
}

#[test]
fn a_restored_lock_may_replace_one_that_was_taken_on_the_new_master_before_its_detection() {
    run_seed(2_885_731_602, false);
}

/// A promoted master is flushed before the only node that knows the earlier fences has reconnected.
#[test]
fn a_new_node_beside_a_promoted_master_without_a_roster_issues_no_lower_fence() {
    run_seed(2_094_484_659, false);
}

/// A node starts on the old master during a switchover, while its only peer has no subscription.
#[test]
fn a_recovery_may_miss_a_new_node_whose_messages_have_reached_no_peer() {
    run_seed(4_341_308_894, false);
}

/// A node has met its peer, but is first asked for a lock after that peer has moved to the new master.
#[test]
fn a_recovery_may_miss_a_node_whose_first_lock_comes_during_a_switchover() {
    run_seed(3_396_084_258, false);
}

/// The node is paused through the promotion. It then waits for unknown nodes, and for a dead one.
#[test]
fn a_release_may_wait_twice_the_grace_period_on_a_promoted_master_without_a_roster() {
    run_seed(2_396_084_213, false);
}

/// A node is paused through one restart of the master, and the next one loses the counter.
#[test]
fn without_reclaim_a_node_that_has_missed_a_fence_jump_may_issue_a_lower_fence() {
    run_seed(2_671_689_037, false);
}

#[test]
fn a_deadlock_through_a_set_nx_is_found_if_the_reply_to_an_abandoned_repeat_comes_after_its_grant() {
    run_seed(171_692_208, false);
}

#[test]
fn an_idle_node_that_has_restarted_with_its_clock_set_back_does_not_prolong_a_recovery() {
    run_seed(4_035_657_328, false);
}

#[test]
fn without_reclaim_a_flush_may_hide_a_fence_jump_whose_node_is_still_reconnecting() {
    run_seed(3_076_093_558, false);
}

#[test]
fn a_new_node_knows_the_lead_of_fences_only_from_the_reply_to_its_first_grant() {
    run_seed(3_576_087_986, false);
}

#[test]
fn a_renewal_that_is_in_flight_when_its_client_leaves_is_not_acknowledged() {
    run_seed(3_576_093_489, false);
}

#[test]
fn a_slow_read_of_a_lease_does_not_hide_that_a_repeat_has_shortened_it() {
    run_seed(1_869_290_955, false);
}

#[test]
fn a_node_may_give_up_a_first_renewal_early_because_it_counts_the_lease_from_the_call() {
    run_seed(3_670_195_923, false);
}

#[test]
fn a_node_that_stops_before_it_has_met_a_new_peer_passes_no_leases_on() {
    run_seed(3_258_885_551, false);
}

#[test]
fn a_waiter_is_not_answered_with_the_provisional_hold_of_an_abandoned_call() {
    run_seed(1_317_435_179, false);
}

/// A user's link breaks with an acquire in flight, and the node's own link stays open.
#[test]
fn the_check_after_a_lost_reply_does_not_overtake_its_script() {
    run_seed(1_076_429_645, false);
}

/// A repeat shortens the lease, and the node reports the lock as lost with two renewals in flight.
#[test]
fn overlapping_renewals_whose_replies_come_after_lock_lost_need_not_be_restored() {
    run_seed(2_584_082_986, false);
}

#[test]
fn a_node_posts_its_notes_again_if_a_flushed_round_is_started_anew() {
    run_seed(2_594_877_788, false);
}

/// A node opens the epoch, releases a lock, and lists itself again after a flush. Its peer has not seen the round complete, and recovers again.
#[test]
fn a_recovery_that_a_flush_repeats_gets_the_notes_of_the_open_nodes() {
    run_seed(2_540_326_661, false);
}

/// Without reclaim, one node has seen a failover that its paused peers have missed. A flush follows its first grant.
#[test]
fn a_node_reconnects_its_watch_link_to_announce_a_fence_jump() {
    run_seed(2_058_801_634, false);
}

/// The repeat has gone through a node that misses the recovery. The first node restores its own grant, and renews it for a poll that never comes.
#[test]
fn an_unread_grant_may_be_undone_if_a_failover_has_lost_its_repeat() {
    run_seed(2_523_933_327, false);
}

#[test]
fn a_new_leader_repeats_the_cleanup_that_a_stopping_one_has_left_unfinished() {
    run_seed(3_549_530_244, false);
}

/// An `ASYNC` repeat waits for a paused peer to acknowledge the new fences. Meanwhile its owner acquires the lock with a shorter lease.
#[test]
fn the_ttl_of_a_repeat_may_miss_a_change_before_its_confirmation() {
    run_seed(2_562_812_483, false);
}

/// A repeat is lost with a node that misses a recovery, and the earlier lease expires. That node restores the hold on the next master.
#[test]
fn a_recovery_may_redo_the_expiry_of_a_hold_whose_node_was_missing() {
    run_seed(2_521_473_010, false);
}

/// The recovery ends when its only peer already counts as lost. That peer returns with a lease that was released through the open node.
#[test]
fn a_node_keeps_its_records_for_a_peer_that_has_missed_the_recovery() {
    run_seed(2_056_196_987, false);
}

/// A stall ends with broken connections, and the release still arrives. Neither its node nor its client gets the reply.
#[test]
fn a_release_that_ran_after_its_connection_broke_may_be_undone() {
    run_seed(3_686_774_392, false);
}

/// The master restarts twice after a node has begun to pass its leases on, and each recovery waits for a dead node.
#[test]
fn a_stopping_node_stays_for_a_recovery_that_begins_during_its_hand_over() {
    run_seed(2_645_413_530, false);
}

/// Two nodes miss a recovery, and return 2 s apart. The open node releases a lock in between.
#[test]
fn a_late_node_does_not_rely_on_notes_from_before_its_return() {
    run_seed(2_897_709_722, false);
}

/// After a failover, the only node is replaced. Redis is flushed before the new one has the reply to its first lock.
#[test]
fn an_owner_may_get_a_fence_again_once_the_counter_is_lost() {
    run_seed(3_897_711_554, false);
}

/// The master restarts between the last write of a recovery and the jump of its counter, so the next round redoes both leases in order.
#[test]
fn a_repeated_recovery_may_write_a_stand_in_before_the_latest_lease() {
    run_seed(3_029_749_333, false);
}

/// One owner has calls on two nodes. Its `LOCK.ACQUIRE` replaces the provisional hold of its `LOCK.ACQUIREALL`, and both get nil.
#[test]
fn an_undelivered_grant_that_replaced_a_provisional_hold_is_undone() {
    run_seed(4_457_368_400, false);
}
