//! Passes each change of a hold to the tables that keep holds, and to the stream of events.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lockgate_core::domain::{Fence, LockKey, MonotonicTime, OwnerId};
use lockgate_core::locks::wait::{HeldBy, Hold};
use lockgate_core::value::LockValue;
use lockgate_node::clock::Clock;
use lockgate_node::hold_id::{HoldId, token_hold_key};
use lockgate_node::peers::HoldNotice;
use lockgate_node::settings::LockSettings;
use lockgate_telemetry::events::{EventClient, EventHub};

use super::expiry_schedule::{ExpirySchedule, TrackedLease};
use super::index::HolderIndex;
use super::keepalives::KeepaliveRegistry;
use super::lapsed::{LateCall, LateCalls};
use super::notices::{HoldNotices, to_change};
use super::record::NewHold;
use super::table::{EndedHoldStatus, HoldTable};
use super::unreleased::{ForeignChange, ForeignEffect, UnreleasedHold};
use crate::events::{EndCause, Ended, Event, EventStream, GrantKind, Granted, HoldChange, WaitingClient};
use crate::value::parse_holder;

/// The owner of this node's holds. A grant takes one mutex of the table, reuses the key's hash and allocates only when the table grows.
/// The indexes are filled only while a feature needs them.
pub struct Holds {
    table: HoldTable,
    /// Filled only while the deadlock victim policy is `fewest_locks`.
    by_owner: HolderIndex<OwnerId>,
    indexes_owners: AtomicBool,
    /// Filled only for users that have a `max_locks` limit, which bounds the index's size.
    by_user: HolderIndex<Arc<[u8]>>,
    /// Filled only while events have a subscriber or an audit log.
    by_expiry: ExpirySchedule,
    late_calls: LateCalls,
    notices: HoldNotices,
    /// Holds that began on this node, plus holds that began elsewhere and ended here, so that releases never outnumber holds.
    started_count: AtomicU64,
    /// Holds that were released or transferred through this node.
    released_count: AtomicU64,
    clock: Clock,
    settings: Arc<LockSettings>,
    keepalives: Arc<KeepaliveRegistry>,
    stream: EventStream,
    events: Arc<EventHub>,
}

impl Holds {
    pub fn new(
        clock: Clock,
        settings: Arc<LockSettings>,
        keepalives: Arc<KeepaliveRegistry>,
        stream: EventStream,
        events: Arc<EventHub>,
    ) -> Self {
        Holds {
            table: HoldTable::new(stream.clone(), !settings.recovers()),
            by_owner: HolderIndex::default(),
            indexes_owners: AtomicBool::new(false),
            by_user: HolderIndex::default(),
            by_expiry: ExpirySchedule::default(),
            late_calls: LateCalls::default(),
            notices: HoldNotices::default(),
            started_count: AtomicU64::new(0),
            released_count: AtomicU64::new(0),
            clock,
            settings,
            keepalives,
            stream,
            events,
        }
    }

    /// Records what has happened `at` that time to the hold of `key`, which is a lock or a hold key.
    #[inline]
    pub fn apply(&self, key: &LockKey, change: HoldChange<'_>, at: MonotonicTime) {
        match change {
            HoldChange::Granted(granted) => self.on_granted(key, &granted, at),
            HoldChange::Extended { hold, until } => self.on_extended(key, hold, until, at),
            HoldChange::Unverified => self.table.mark_unverified(key),
            HoldChange::Ended(ended) => self.on_ended(key, &ended, at),
        }
    }

    fn on_granted(&self, key: &LockKey, granted: &Granted<'_>, at: MonotonicTime) {
        let kind = granted.kind;
        if let GrantKind::Acquire { owner, fence, mode, .. } = kind
            && !mode.is_exclusive()
        {
            self.end_downgraded_hold(&key.lock(), owner, HoldId::from_fence(fence), at);
        }
        let is_new_here = self.remember(key, granted, at);
        if let GrantKind::Acquire { is_resumed: true, .. } = kind {
            return;
        }
        let is_new = is_new_here && !matches!(kind, GrantKind::Acquire { is_new: false, .. });
        if let GrantKind::Acquire { owner, is_renewed: false, .. } = kind {
            // Another connection of the owner may renew the lock, and its timer was set for the previous lease.
            self.keepalives.request_recheck(key, owner.as_bytes());
        }
        let owner = &*self.shown_owner(key, kind.owner(), kind.fence());
        let client = WaitingClient { owner, is_library: kind.fence().is_none(), client: granted.client };
        let arrived_at = MonotonicTime(at.0.saturating_sub(granted.waited_us.unwrap_or(0)));
        let waiting_since = self.stream.record_grant(&key.lock(), client, (arrived_at, at));
        let waited_us = waiting_since.map(|since| at.micros_since(since)).or(granted.waited_us);
        self.stream.emit(Event::HoldGranted { key, owner, granted: &Granted { waited_us, ..*granted }, is_new }, at);
    }

    /// Without a fence, `owner` is the lock's whole value, or empty if that is unknown.
    #[inline]
    pub fn shown_owner<'a>(&self, key: &LockKey, owner: &'a [u8], fence: Option<Fence>) -> Cow<'a, [u8]> {
        match fence.is_some_and(|fence| fence.0 > 0) || owner.is_empty() {
            true => owner.into(),
            false => self.settings.lock_keys.owner_of_set_nx(key, owner),
        }
    }

    /// A shared hold under the fence of the owner's exclusive hold has replaced that one.
    fn end_downgraded_hold(&self, lock: &LockKey, owner: &OwnerId, hold: HoldId, at: MonotonicTime) {
        if self.table.fence(lock, at) == hold.fence() {
            self.table.record_end(lock, Some(hold), at);
            self.forget(lock, owner.as_bytes(), Some(hold));
        }
    }

    /// Enters a hold into the table and the indexes. Returns `false` if the table had it already.
    #[inline]
    fn remember(&self, key: &LockKey, granted: &Granted<'_>, at: MonotonicTime) -> bool {
        let Granted { kind, client, lease_ms, tracks_connection, .. } = *granted;
        let id = kind.id();
        let is_repeat = matches!(kind, GrantKind::Acquire { is_new: false, .. });
        let hold =
            NewHold { id, client, tracks_connection, lease_ms, family: self.stream.family_of(&key.lock()), is_repeat };
        let is_new = self.table.record_grant(key, hold, at);
        if let Some(lease_ms) = lease_ms.filter(|_| is_repeat) {
            self.report_if_foreign_extension(key, Some(id), lease_ms, at);
        }
        if is_new {
            self.started_count.fetch_add(1, Ordering::Relaxed);
        }
        let holder = || match kind {
            GrantKind::Acquire { owner, fence, .. } | GrantKind::Transfer { owner, fence } => {
                Some(HeldBy::Owner { owner: owner.clone(), fence, since_ms: self.clock.unix_ms_at(at) })
            }
            GrantKind::SetNx { .. } => parse_holder(kind.owner()),
            // Lockgate cannot refuse a script for a user's limit.
            GrantKind::Script { .. } => None,
        };
        if self.indexes_owners.load(Ordering::Relaxed)
            && let GrantKind::Acquire { owner, .. } | GrantKind::Transfer { owner, .. } = kind
            && let Some((holder, lease_ms)) = holder().zip(lease_ms)
        {
            self.by_owner.insert(owner, key, holder, Some(at.plus_ms(lease_ms)), at);
        }
        if self.settings.user_limits.has_lock_limit(&client.user)
            && let Some(holder) = holder()
        {
            self.by_user.insert(&client.user, key, holder, None, at);
        }
        if self.events.has_consumers() {
            let previous = match lease_ms {
                Some(lease_ms) => self.by_expiry.insert(key, kind.owner(), kind.fence(), at.plus_ms(lease_ms)),
                None => self.by_expiry.remove(key),
            };
            // The previous hold was never released.
            self.emit_expiry_if_due(previous.filter(|previous| previous.fence != kind.fence()), at);
        }
        is_new
    }

    fn emit_expiry_if_due(&self, lease: Option<TrackedLease>, now: MonotonicTime) {
        if let Some(TrackedLease { key, owner, fence, .. }) = lease.filter(|lease| lease.expires_at <= now) {
            self.emit_end(
                &key,
                &Ended { cause: EndCause::Expired, owner: &owner, hold: None, fence, client: None },
                None,
                now,
            );
        }
    }

    #[inline]
    fn emit_end(&self, key: &LockKey, ended: &Ended<'_>, held_us: Option<u64>, at: MonotonicTime) {
        let owner = &*self.shown_owner(key, ended.owner, ended.fence.or(ended.hold.and_then(HoldId::fence)));
        self.stream.emit(Event::HoldEnded { key, owner, ended, held_us }, at);
    }

    fn on_extended(&self, key: &LockKey, hold: Option<HoldId>, until: MonotonicTime, at: MonotonicTime) {
        if self.table.record_extension(key, hold, until) && self.events.has_consumers() {
            self.by_expiry.on_extended(key, until);
        }
        // A library's lease is also reported after writes that have left it as it was.
        if hold.is_none_or(|hold| hold.fence().is_some()) {
            self.report_if_foreign_extension(key, hold, until.micros_since(at) / 1000, at);
        }
    }

    /// Tells the node that has granted a hold of its new lease, unless that is this node.
    pub fn report_if_foreign_extension(&self, key: &LockKey, id: Option<HoldId>, lease_ms: u64, at: MonotonicTime) {
        if !self.table.is_own(key, id) {
            self.notices.push(key, ForeignChange { id, at, effect: ForeignEffect::Extended { lease_ms } });
        }
    }

    /// The messages that are due to the other nodes.
    pub fn take_notices(&self) -> Vec<Vec<HoldNotice>> {
        self.notices.take(self.clock.now())
    }

    pub fn on_peer_notices(&self, notices: &[HoldNotice]) {
        let now = self.clock.now();
        for notice in notices {
            let change = to_change(notice, now);
            if let (Some(hold), ForeignEffect::Ended { .. }) =
                (self.table.apply_foreign(&notice.key, &change), change.effect)
            {
                self.stream.emit(Event::HoldEndedByPeer { key_hash: notice.key.cached_hash(), hold }, change.at);
            }
        }
    }

    /// Emits the ends of the holds that no node has ended.
    pub fn report_unreleased(&self) {
        self.table.take_unreleased(self.clock.now()).for_each(|hold| self.emit_unreleased(hold));
    }

    fn emit_unreleased(&self, UnreleasedHold { id, family, granted_at, ended_at, is_expired }: UnreleasedHold) {
        // Otherwise a release by a library may look the same.
        if id.fence().is_some() || self.settings.observes_lease_writes() {
            let held_us = ended_at.micros_since(granted_at);
            self.stream.emit(Event::HoldEndedUnreleased { family, held_us, is_expired }, ended_at);
        }
    }

    fn on_ended(&self, key: &LockKey, ended: &Ended<'_>, at: MonotonicTime) {
        let Ended { cause, owner, hold, .. } = *ended;
        let held_us = match cause {
            EndCause::Released { since_ms } | EndCause::Transferred { since_ms, .. } => {
                let held_us = self.end_confirmed(key, ended, since_ms, at);
                self.keepalives.mark_released(key, owner);
                held_us
            }
            EndCause::Forced { since_ms } => {
                let held_us = self.end_confirmed(key, ended, since_ms, at);
                // The holder learns of the loss when its connection finds the key changed.
                self.keepalives.request_recheck(key, owner);
                held_us
            }
            EndCause::Deleted { held_us } => {
                self.forget(key, owner, hold);
                self.released_count.fetch_add(1, Ordering::Relaxed);
                Some(held_us)
            }
            EndCause::DeletedForeign { held_us } => {
                // The leader tracks the expiry of holds whose node is gone.
                self.by_expiry.remove_of(key, owner);
                self.started_count.fetch_add(1, Ordering::Relaxed);
                self.released_count.fetch_add(1, Ordering::Relaxed);
                held_us
            }
            EndCause::TokenRemoved | EndCause::Disconnected => {
                let held_us = self.end_unconfirmed(key, ended, at);
                // Without a live record of a token, a peer has reported the end.
                if held_us.is_none() && matches!(cause, EndCause::TokenRemoved) {
                    return;
                }
                self.released_count.fetch_add(held_us.is_some().into(), Ordering::Relaxed);
                held_us
            }
            EndCause::Lost { reason } => {
                self.forget(key, owner, hold);
                self.table.record_loss(key, hold, reason == "expired", at).inspect(|hold| self.emit_unreleased(*hold));
                None
            }
            EndCause::DeletedUnknown | EndCause::Expired => None,
            EndCause::DeletedThroughPeer => {
                hold.inspect(|&hold| {
                    self.stream.emit(Event::HoldEndedByPeer { key_hash: key.cached_hash(), hold }, at)
                });
                return self.forget(key, owner, hold);
            }
            // These two only bring the tables up to date.
            EndCause::TokenGone => {
                self.end_unconfirmed(key, ended, at);
                return;
            }
            EndCause::FoundFree => {
                self.table.record_loss(key, None, false, at).inspect(|hold| self.emit_unreleased(*hold));
                self.emit_expiry_if_due(self.by_expiry.remove(key), at);
                return self.forget(key, owner, None);
            }
        };
        self.emit_end(key, ended, held_us, at);
    }

    /// Ends the recorded hold of `key`, because the upstream has ended the present one. Returns how long that was held in µs.
    #[inline]
    fn end_confirmed(&self, key: &LockKey, ended: &Ended<'_>, since_ms: Option<u64>, at: MonotonicTime) -> Option<u64> {
        self.forget(key, ended.owner, None);
        // Only a library's value has no time, and then it is also the owner.
        let id = ended.hold.or_else(|| since_ms.is_none().then(|| HoldId::from_set_nx_value(ended.owner)));
        let status = self.table.record_confirmed_end(key, id, at);
        if status == EndedHoldStatus::Unknown {
            self.started_count.fetch_add(1, Ordering::Relaxed);
        }
        self.released_count.fetch_add(1, Ordering::Relaxed);
        let since_grant_us = |since_ms| self.clock.unix_ms_at(at).saturating_sub(since_ms).saturating_mul(1000);
        if let EndedHoldStatus::Held(us) = status {
            return Some(us);
        }
        let held_us = since_ms.map(since_grant_us).or(status.held_us());
        self.report_foreign_end(key, id, held_us.is_some(), at);
        held_us
    }

    /// The hold may also be one of this node's whose record the next grant has replaced.
    fn report_foreign_end(&self, key: &LockKey, id: Option<HoldId>, is_counted: bool, at: MonotonicTime) {
        let change = ForeignChange { id, at, effect: ForeignEffect::Ended { is_counted } };
        self.table.apply_foreign(key, &change);
        self.notices.push(key, change);
    }

    /// Ends only the hold that `ended` names, because the key may have another holder by now. Returns how long it was held, if it was live.
    fn end_unconfirmed(&self, key: &LockKey, ended: &Ended<'_>, at: MonotonicTime) -> Option<u64> {
        self.forget(key, ended.owner, ended.hold);
        let status = self.table.record_end(key, ended.hold, at);
        if let EndedHoldStatus::Repeated(_) = status {
            self.report_foreign_end(key, ended.hold, true, at);
        }
        status.held_us()
    }

    /// Removes a hold of `owner` from the indexes. With `hold`, any other hold of the key stays.
    #[inline]
    fn forget(&self, key: &LockKey, owner: &[u8], hold: Option<HoldId>) {
        let is_ended = |holder: &HeldBy| hold.is_none_or(|hold| HoldId::from_holder(holder) == hold);
        self.by_user.remove_key_if(key, is_ended);
        if self.indexes_owners.load(Ordering::Relaxed)
            && let Some(owner) = OwnerId::new(owner)
        {
            self.by_owner.remove_if(&owner, key, is_ended);
        }
        if self.events.has_consumers() {
            self.by_expiry.remove_of(key, owner);
        }
    }

    /// Records that a release or extension has not found the hold of `owner`. With `is_token`, `owner` is a library's token, and otherwise
    /// the owner of a `LOCK.*` call.
    #[cold]
    pub fn report_missing_hold(&self, key: &LockKey, (owner, is_token): (&[u8], bool), client: &EventClient) {
        let has_lapsed_here = self.take_lapsed(key, owner, is_token);
        let at = self.clock.now();
        if has_lapsed_here || self.late_calls.may_ask_peers(at) {
            let key = key.clone();
            let owner = owner.into();
            let client = client.clone();
            self.late_calls.push(LateCall { key, owner, is_token, client, at, has_lapsed_here });
        }
    }

    /// Whether this node has seen a lease on `key` end without a release, which may have been that of `owner`.
    pub fn take_lapsed(&self, key: &LockKey, owner: &[u8], is_token: bool) -> bool {
        let hold = is_token.then(|| HoldId::from_set_nx_value(owner));
        let hold_key = if is_token { token_hold_key(key, owner) } else { key.for_holder(owner) };
        [key, &hold_key].into_iter().any(|key| self.table.take_lapsed(key, hold, self.clock.now()))
    }

    pub async fn next_late_call(&self) -> LateCall {
        self.late_calls.next().await
    }

    /// Frees the part of the limit of `user` that `hold` takes, after a read has shown that it has ended unseen.
    pub fn drop_from_user_index(&self, user: &Arc<[u8]>, hold: &Hold) {
        // Compare the holder, because the key may have been granted again during the read.
        self.by_user.remove_if(user, &hold.key, |holder| *holder == hold.holder);
    }

    /// Stops counting `key` among the locks of `owner`, after a read has shown that the hold has ended unseen.
    pub fn drop_from_owner_index(&self, owner: &OwnerId, key: &LockKey) {
        self.by_owner.remove_if(owner, key, |_| true);
    }

    pub fn set_indexes_owners(&self, is_needed: bool) {
        self.indexes_owners.store(is_needed, Ordering::Relaxed);
        if !is_needed {
            self.by_owner.clear();
        }
    }

    /// The holder that `value` names, as deadlock reports show it.
    pub fn holder_of(&self, key: &LockKey, value: &[u8]) -> Option<HeldBy> {
        Some(match parse_holder(value)? {
            HeldBy::SetNx { .. } => {
                HeldBy::from_named_value(value, &self.settings.lock_keys.owner_of_set_nx(key, value))
            }
            holder => holder,
        })
    }

    pub fn stream(&self) -> &EventStream {
        &self.stream
    }

    #[inline]
    pub fn table(&self) -> &HoldTable {
        &self.table
    }

    pub fn by_owner(&self) -> &HolderIndex<OwnerId> {
        &self.by_owner
    }

    pub fn by_user(&self) -> &HolderIndex<Arc<[u8]>> {
        &self.by_user
    }

    pub fn by_expiry(&self) -> &ExpirySchedule {
        &self.by_expiry
    }

    #[inline]
    pub fn started_hold_count(&self) -> u64 {
        self.started_count.load(Ordering::Relaxed)
    }

    pub fn released_hold_count(&self) -> u64 {
        self.released_count.load(Ordering::Relaxed)
    }

    /// The time in ms until the hold with this `value` reaches `max_hold`. `None` if there is no limit or its start is unknown.
    pub fn remaining_hold_ms(&self, key: &LockKey, user: &[u8], value: &[u8]) -> Option<u64> {
        let max_hold_ms = self.settings.hold_max_ms(&key.lock(), user)?;
        let now = self.clock.now();
        // A `SET NX` value has no timestamp, so only the granting node knows when the hold began.
        let since_ms = match LockValue::parse(value) {
            Some(fields) => fields.acquired_at_ms,
            None => self.clock.unix_ms_at(self.table.granted_at(key, now)?),
        };
        Some(since_ms.saturating_add(max_hold_ms).saturating_sub(self.clock.unix_ms_at(now)).min(max_hold_ms))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use lockgate_config::UserLimitsConfig;
    use lockgate_core::mode::LockMode;
    use lockgate_telemetry::events::EventClient;

    use super::*;
    use crate::events::recorder::HoldRecorder;
    use lockgate_node::settings::UserLimits;

    const LEASE_MS: u64 = 10_000;
    const GRANTED_AT: MonotonicTime = MonotonicTime(1000);
    const LATER: MonotonicTime = MonotonicTime(6000);

    impl Holds {
        pub fn with_settings(settings: LockSettings, stream: EventStream) -> Holds {
            let clock = Clock::start(settings.clock.clone());
            Holds::new(clock, Arc::new(settings), Arc::default(), stream, EventHub::new("node".into(), 100))
        }
    }

    /// A node on which every index is in use.
    struct Fixture {
        holds: Holds,
        recorder: Arc<HoldRecorder>,
        key: LockKey,
        client: Arc<EventClient>,
    }

    impl Fixture {
        fn new() -> Fixture {
            let limits = BTreeMap::from([("app".to_owned(), UserLimitsConfig { max_locks: 5, ..Default::default() })]);
            let settings = LockSettings { user_limits: UserLimits::from_config(&limits), ..Default::default() };
            let recorder = Arc::<HoldRecorder>::default();
            let holds = Holds::with_settings(settings, EventStream::new(recorder.clone()));
            holds.set_indexes_owners(true);
            holds.events.webhook_outbox();
            Fixture { holds, recorder, key: LockKey::new(0, b"k"), client: Arc::new(EventClient::new(1, b"app")) }
        }

        fn grant(&self, kind: GrantKind<'_>) {
            let granted = Granted {
                kind,
                client: &self.client,
                lease_ms: Some(LEASE_MS),
                waited_us: None,
                tracks_connection: false,
            };
            self.holds.apply(&self.key, HoldChange::Granted(granted), GRANTED_AT);
        }

        fn acquire(&self, owner: &str, fence: u64) {
            let owner = &owner_id(owner);
            self.grant(GrantKind::Acquire {
                owner,
                fence: Fence(fence),
                mode: LockMode::EXCLUSIVE,
                is_new: true,
                is_renewed: false,
                is_resumed: false,
            });
        }

        fn end(&self, cause: EndCause<'_>, owner: &str, fence: u64) {
            let ended = Ended {
                cause,
                owner: owner.as_bytes(),
                hold: Some(HoldId(fence)),
                fence: Some(Fence(fence)),
                client: None,
            };
            self.holds.apply(&self.key, HoldChange::Ended(ended), LATER);
        }

        /// Whether the table, the user's index, the owner's index and the expiry schedule have a hold of `owner`.
        fn entries_of(&self, owner: &str) -> [bool; 4] {
            [
                self.holds.table.open_hold(&self.key).is_some(),
                !self.holds.by_user.holds_of(&self.client.user, 1).is_empty(),
                !self.holds.by_owner.holds_of(&owner_id(owner), 1).is_empty(),
                self.holds.by_expiry.owner(&self.key).is_some_and(|tracked| *tracked == *owner.as_bytes()),
            ]
        }

        fn history(&self) -> Vec<String> {
            self.recorder.0.lock().clone()
        }
    }

    fn owner_id(name: &str) -> OwnerId {
        OwnerId::new(name.as_bytes()).expect("a valid owner")
    }

    #[test]
    fn an_end_reaches_everything_that_the_grant_has_reached() {
        for cause in [
            EndCause::Released { since_ms: None },
            EndCause::Forced { since_ms: None },
            EndCause::Transferred { since_ms: None, to: b"bob" },
            EndCause::Disconnected,
            EndCause::Lost { reason: "taken" },
        ] {
            let node = Fixture::new();
            node.acquire("ann", 7);
            assert_eq!(node.entries_of("ann"), [true; 4]);
            node.end(cause, "ann", 7);
            assert_eq!(node.entries_of("ann"), [false; 4], "{cause:?}");
            assert_eq!(node.history(), ["Granted".to_owned(), format!("{cause:?}")]);
            assert_eq!(node.holds.started_hold_count(), 1);
            assert_eq!(node.holds.released_hold_count(), u64::from(!matches!(cause, EndCause::Lost { .. })));
        }
    }

    #[test]
    fn the_late_end_of_an_earlier_hold_leaves_the_present_one() {
        for cause in [EndCause::Disconnected, EndCause::Lost { reason: "taken" }] {
            let node = Fixture::new();
            node.acquire("ann", 7);
            node.acquire("bob", 8);
            node.end(cause, "ann", 7);
            assert_eq!(node.entries_of("bob"), [true; 4], "{cause:?}");
            assert_eq!(node.holds.released_hold_count(), 0);
        }
    }

    #[test]
    fn a_transferred_lock_is_kept_like_an_acquired_one() {
        let node = Fixture::new();
        node.acquire("ann", 7);
        let transferred = EndCause::Transferred { since_ms: None, to: b"bob" };
        node.end(transferred, "ann", 7);
        node.grant(GrantKind::Transfer { owner: &owner_id("bob"), fence: Fence(8) });
        assert_eq!(node.entries_of("bob"), [true; 4]);
        assert_eq!(node.history(), ["Granted".to_owned(), format!("{transferred:?}"), "Granted".to_owned()]);
    }

    #[test]
    fn a_shortened_lease_is_checked_earlier_unless_it_is_another_holds() {
        let node = Fixture::new();
        node.acquire("ann", 7);
        let check_at = node.holds.by_expiry.next_check_at();
        let shorten = |fence| {
            let change = HoldChange::Extended { hold: Some(HoldId(fence)), until: GRANTED_AT.plus_ms(LEASE_MS / 2) };
            node.holds.apply(&node.key, change, LATER);
            node.holds.by_expiry.next_check_at()
        };
        assert_eq!(shorten(6), check_at);
        assert!(shorten(7) < check_at);
    }
}
