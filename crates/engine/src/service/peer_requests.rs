//! Passes each request of another node to the feature that handles it.

use lockgate_libraries::fair;
use lockgate_locks::freeze;
use lockgate_node::peers::{Rows, RpcOrigin, RpcRequest, query};

use super::LockService;

impl LockService {
    /// A method that gets `origin` may respond by itself, also later.
    #[allow(clippy::too_many_lines, reason = "one arm for each request")]
    pub(super) fn on_peer_request(&self, request: RpcRequest, origin: &RpcOrigin<'_>) {
        use RpcRequest as R;
        let LockService { node, locks, recovery, libraries, inspection, peer_config, .. } = self;
        let driver = &locks.queues.queue_driver;
        let deadlocks = &locks.queues.deadlocks;
        let waiters = &inspection.waiter_commands;
        let history = &inspection.history_query;
        match request {
            R::ResignLeadership => origin.respond::<query::ResignLeadership>(locks.leadership.request_resignation()),
            R::SetConfig { pairs } => {
                origin.respond::<query::SetConfig>(peer_config.apply_for_peer(&pairs, origin.sender_id))
            }
            R::InheritPositions { waiters } => {
                let now = node.clock.now();
                locks.tables.inherited_positions.insert_all(
                    &waiters,
                    now.plus_ms(node.settings.queue_position_ttl_ms),
                    now,
                );
                origin.respond::<query::InheritPositions>(());
            }

            R::Released { key, releases } => driver.on_peer_releases(&key, releases, false, origin.router),
            R::Claimed { key, claim, must_relay, releases } => {
                // The releases go first, because one of them may end the call that has the claim.
                driver.on_peer_releases(&key, releases, must_relay, origin.router);
                driver.on_peer_claim(&key, &claim, origin.router);
            }
            R::LocksChanged { names } => names.iter().for_each(|name| driver.watched_keys.on_lock_changed(name)),
            R::ForceReleased { key, owner } => locks.tables.keepalives.request_recheck(&key, owner.as_bytes()),
            R::FenceOffset { offset_us, max_fence } => {
                locks.calls.grants.adopt_peer_fences(offset_us, max_fence);
                origin.respond::<query::FenceOffset>(true);
            }
            R::LocksOfUser { user } => {
                origin.respond::<query::LocksOfUser>(locks.tables.holds.by_user().holds_of(&user, usize::MAX))
            }
            R::Freezes { change } => freeze::on_peer_freezes(&node.store, change.as_deref(), origin),
            R::HoldEnded { key, sent_ago_us, hold, present_hold } => origin.respond::<query::HoldEnded>(
                locks.tables.deletions.end_hold_for_peer(&key, sent_ago_us, hold, present_hold),
            ),
            R::HoldNotices { notices } => locks.tables.holds.on_peer_notices(&notices),

            R::WaitNotices { notices } => locks.on_wait_notices(notices),
            R::CountWaiters { key } => origin.respond::<query::CountWaiters>(inspection.local_waiters.count(&key)),
            R::ListQueues { max } => origin.respond::<query::ListQueues>(inspection.waiter_counts.queues_for_peer(max)),
            R::CountAlternatives => {
                origin.respond::<query::CountAlternatives>(inspection.waiter_counts.alternatives_for_peer())
            }
            R::ListLongestWaits { max } => {
                origin.respond::<query::ListLongestWaits>(inspection.waiter_counts.longest_waits_for_peer(max))
            }
            R::RankOfWaiter { key, owner } => {
                origin.respond::<query::RankOfWaiter>(inspection.local_waiters.rank_of(&key, &owner))
            }
            R::CountWaitersAhead { key, rank } => {
                origin.respond::<query::CountWaitersAhead>(inspection.local_waiters.count_ahead_of(&key, rank))
            }
            R::ListWaiters { key, max } => origin.respond::<query::ListWaiters>(waiters.waiters_for_peer(&key, max)),
            R::ListWaiterClients { key, max } => {
                origin.respond::<query::ListWaiterClients>(waiters.clients_for_peer(&key, max))
            }
            R::CancelWaiter { key, owner } => {
                origin.respond::<query::CancelWaiter>(
                    waiters.cancel_local_waiter(&key, &owner, || origin.router.service_caller(key.db)),
                )
            }
            R::PromoteWaiter { key, owner, level } => origin.respond::<query::PromoteWaiter>(
                waiters.promote_local_waiter(&key, &owner, level, || origin.router.service_caller(key.db)),
            ),
            R::Supersede { key, version } => {
                origin.respond::<query::Supersede>(locks.queues.versions.end_lower_waits(&key, version))
            }

            R::BlockingWaits { holds } => {
                origin.respond::<query::BlockingWaits>(deadlocks.waits_blocking_holds(&holds))
            }
            R::LocksOfOwner { owner } => origin.respond::<query::LocksOfOwner>(deadlocks.keys_held_by(&owner)),
            R::VerifyVictim { call } => origin.respond::<query::VerifyVictim>(deadlocks.on_suspected_victim(call)),
            R::FirstWaiter { key } => origin.respond::<query::FirstWaiter>(deadlocks.first_waiter(&key)),
            R::WaitEdges => origin.respond::<query::WaitEdges>(inspection.deadlock_reports().edges_for_peer(None)),
            R::WaitEdgesInDb { db } => {
                origin.respond::<query::WaitEdgesInDb>(inspection.deadlock_reports().edges_for_peer(Some(db)))
            }
            R::DeadlocksInDb { db } => {
                origin.respond::<query::DeadlocksInDb>(inspection.deadlock_reports().history_in_db(db))
            }
            R::DeadlockHistory { max } => {
                origin.respond::<query::DeadlockHistory>(Rows(inspection.deadlock_reports().local_history(max)))
            }

            R::FamilyDetected { glob, form } => {
                libraries.learner.on_peer_family(&glob, form.as_deref(), origin.sender_id)
            }
            R::TokenUsed { used } => origin.respond::<query::TokenUsed>(libraries.learner.detect_for_peer(&used)),
            R::ForgetFamily { glob, at_s } => {
                self.libraries.forget_command().forget(&glob, at_s);
                origin.respond::<query::ForgetFamily>(());
            }
            R::LockScript { digest, shape } => fair::on_lock_script(&libraries.fair, digest, shape),
            R::FirstPoller { key, report } => fair::on_first_poller(&libraries.fair, &key, report, origin.sender_id),
            R::KeySize { key, members, is_collection, hold_us } => {
                fair::on_key_size(&libraries.fair, &key, members, is_collection, hold_us)
            }
            R::HasLockWaiters { key } => fair::on_lock_waiters(&libraries.fair, &key),

            R::KeepsLeases => {
                recovery.peers.on_lease_keeper(origin.sender_id);
                origin.respond::<query::KeepsLeases>(());
            }
            R::RoundStarted => recovery.peers.on_round_started(origin.router),
            R::SlotRoundStarted { roster_slot } => recovery.peers.on_slot_round_started(roster_slot, origin.router),
            R::SuspectSlots => recovery.peers.report_suspect_slots(origin),
            R::CheckAllLocks => {
                libraries.fair.on_flush();
                recovery.peers.check_locks_for_peer(origin);
            }
            R::TakeOver { lists } => {
                origin.respond::<query::TakeOver>(recovery.peers.on_takeover_request(lists, origin.sender_id))
            }
            R::ReadRegisters { wants_response, slot } => recovery.on_register_changed(wants_response.0, slot, origin),
            R::CopyLeases { is_awaited, copies } => recovery.peers.on_copies(copies, is_awaited, origin),

            R::FindHolders { locks } => {
                origin.respond::<query::FindHolders>(inspection.holders.holders_for_peer(locks))
            }
            R::IsCache { key } => origin.respond::<query::IsCache>(self.libraries.detection_table.has_seen_cache(&key)),
            R::ClientsGone { addresses } => {
                origin.respond::<query::ClientsGone>(inspection.holders.gone_clients_for_peer(&addresses))
            }
            R::KnownLocks { db } => origin.respond::<query::KnownLocks>(inspection.directory.locks_for_peer(db)),
            R::ListLockNames { db, cursor, max } => {
                origin.respond::<query::ListLockNames>(inspection.directory.page_for_peer(db, cursor, max))
            }
            R::CleanDeparture { unlisted_for_ms } => {
                inspection.directory.on_clean_departure(unlisted_for_ms.0, origin.sender_id);
                origin.respond::<query::CleanDeparture>(());
            }
            R::Profile { db } => {
                origin.respond::<query::Profile>(self.inspection.profile_query().families_for_peer(db))
            }
            R::ReadHistory { key, count, until_us, since_us } => origin.respond::<query::ReadHistory>(
                history.collector.history_for_peer(&key, count, since_us.unwrap_or(0)..=until_us.unwrap_or(u64::MAX)),
            ),
            R::FindHistoryKeys { key, search } => history.find_keys_for_peer(key, search, origin),
            R::SearchAudit { key, search } => history.search_audit_for_peer(key, search, origin),
            R::HasLapsed { key, owner, is_token } => {
                origin.respond::<query::HasLapsed>(locks.tables.holds.take_lapsed(&key, &owner, is_token))
            }
        }
    }
}
