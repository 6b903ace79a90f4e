//! What a node remembers about one hold.

use std::num::NonZeroU64;
use std::sync::Arc;

use lockgate_core::domain::MonotonicTime;
use lockgate_node::hold_id::HoldId;
use lockgate_telemetry::events::EventClient;

use crate::events::FamilyTag;

/// How long a message about a hold is assumed to travel at most. A node waits as long for a response.
pub(super) const MESSAGE_DELAY_MAX_MS: u64 = lockgate_node::peers::RPC_TIMEOUT.as_millis() as u64;

/// A node counts a lease from the reply, so by its clock the lease ends later than on the upstream: usually by less than this.
pub const LEASE_END_LAG_MS: u64 = 50;
/// The same lag on a busy machine or a slow network, which is when holders overrun their leases.
const SLOW_LEASE_END_LAG_MS: u64 = 1000;

/// The flags and the lease count share a word with the time of the grant, which keeps a record at 40 bytes.
const FLAG_BITS: u32 = 13;
/// How often the lease has been replaced. It wraps around.
const LEASE_COUNT: u64 = 0xff;
const TRACKS_CONNECTION: u64 = 1 << 8;
const ENDED: u64 = 1 << 9;
const UNVERIFIED: u64 = 1 << 10;
/// The end of the present lease is among the shard's unreleased holds, or has been counted from there.
const NOTED: u64 = 1 << 11;
/// Another node counts the hold, because it began or ended there.
const FOREIGN: u64 = 1 << 12;

/// A grant, or a reacquisition by the holder.
#[derive(Debug, Clone, Copy)]
pub struct NewHold<'a> {
    pub id: HoldId,
    pub client: &'a Arc<EventClient>,
    /// Deadlock detection needs the client's connection.
    pub tracks_connection: bool,
    pub lease_ms: Option<u64>,
    pub family: FamilyTag,
    /// The upstream says that the owner held the lock before.
    pub is_repeat: bool,
}

/// One lease of a hold. Two leases differ even if they have the same end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordedLease {
    /// Counted from the reply, so the lease ends at this time or earlier.
    pub end: MonotonicTime,
    count: u8,
}

#[derive(Debug, Clone)]
pub struct HoldRecord {
    pub id: HoldId,
    granted_at_and_flags: u64,
    /// `None` after a release, or if the lock has no lease.
    expires_at: Option<NonZeroU64>,
    /// The client that acquired the lock, or repeated that last.
    pub client: Arc<EventClient>,
    pub family: FamilyTag,
}

impl HoldRecord {
    #[inline]
    pub fn new(hold: NewHold<'_>, now: MonotonicTime) -> Self {
        let flags = (u64::from(hold.tracks_connection) * TRACKS_CONNECTION) | (u64::from(hold.is_repeat) * FOREIGN);
        HoldRecord {
            id: hold.id,
            granted_at_and_flags: (now.0 << FLAG_BITS) | flags,
            expires_at: hold.lease_ms.and_then(|ms| NonZeroU64::new(now.plus_ms(ms).0)),
            client: hold.client.clone(),
            family: hold.family,
        }
    }

    /// The record after the holder has acquired the lock again.
    pub fn repeated(&self, hold: NewHold<'_>, now: MonotonicTime) -> Self {
        let mut record = HoldRecord::new(hold, now);
        record.granted_at_and_flags &= TRACKS_CONNECTION;
        record.granted_at_and_flags |=
            (self.granted_at().0 << FLAG_BITS) | (self.granted_at_and_flags & FOREIGN) | self.next_lease_count();
        record
    }

    fn next_lease_count(&self) -> u64 {
        self.granted_at_and_flags.wrapping_add(1) & LEASE_COUNT
    }

    pub fn lease(&self) -> Option<RecordedLease> {
        Some(RecordedLease { end: self.expires_at()?, count: (self.granted_at_and_flags & LEASE_COUNT) as u8 })
    }

    pub fn granted_at(&self) -> MonotonicTime {
        MonotonicTime(self.granted_at_and_flags >> FLAG_BITS)
    }

    pub fn expires_at(&self) -> Option<MonotonicTime> {
        self.expires_at.map(|until| MonotonicTime(until.get()))
    }

    /// Whether the hold has a lease that has not ended.
    pub fn is_live(&self, now: MonotonicTime) -> bool {
        self.expires_at.is_some_and(|until| until.get() > now.0)
    }

    /// Whether less than a fifth of the hold's first lease is left. Later leases are ignored: they do not count from the grant, and a
    /// renewed lease is always short.
    #[inline]
    pub fn is_near_expiry(&self, now: MonotonicTime) -> bool {
        let is_near = |until: MonotonicTime| until.micros_since(now) < now.micros_since(self.granted_at()) / 4;
        self.expires_at().is_some_and(is_near) && self.granted_at_and_flags & LEASE_COUNT == 0
    }

    /// Whether this node has seen the hold end.
    pub fn is_ended(&self) -> bool {
        self.granted_at_and_flags & ENDED != 0
    }

    /// Whether the hold has no lease and has not ended, so that no time will end it.
    pub fn is_unlimited(&self) -> bool {
        self.expires_at.is_none() && !self.is_ended()
    }

    pub fn is_held(&self, now: MonotonicTime) -> bool {
        self.is_live(now) || self.is_unlimited()
    }

    /// Whether a command whose effect was not read may have ended or extended the hold.
    pub fn is_unverified(&self) -> bool {
        self.granted_at_and_flags & UNVERIFIED != 0
    }

    /// The ID of the acquiring connection, if deadlock detection needs it.
    pub fn connection(&self) -> Option<u64> {
        (self.granted_at_and_flags & TRACKS_CONNECTION != 0).then(|| self.client.session_id)
    }

    pub fn extend(&mut self, until: MonotonicTime) {
        if !self.is_ended() {
            self.expires_at = NonZeroU64::new(until.0);
            self.granted_at_and_flags = (self.granted_at_and_flags & !(LEASE_COUNT | NOTED)) | self.next_lease_count();
        }
    }

    pub fn mark_ended(&mut self) {
        self.expires_at = None;
        self.granted_at_and_flags |= ENDED;
    }

    pub fn is_noted(&self) -> bool {
        self.granted_at_and_flags & NOTED != 0
    }

    pub fn mark_noted(&mut self) {
        self.granted_at_and_flags |= NOTED;
    }

    pub fn is_foreign(&self) -> bool {
        self.granted_at_and_flags & FOREIGN != 0
    }

    pub fn mark_foreign(&mut self) {
        self.granted_at_and_flags |= FOREIGN;
    }

    pub fn mark_unverified(&mut self) {
        self.granted_at_and_flags |= UNVERIFIED;
    }

    /// When the lease ran out, if that has happened on the upstream and this node has seen no release.
    pub fn lapsed_at(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        self.lease_end_until(now.plus_ms(LEASE_END_LAG_MS)).map(|until| until.min(now))
    }

    /// Whether the lease has run out, if the reply to its grant was slow.
    pub fn may_have_lapsed(&self, now: MonotonicTime) -> bool {
        self.lease_end_until(now.plus_ms(SLOW_LEASE_END_LAG_MS)).is_some()
    }

    fn lease_end_until(&self, latest: MonotonicTime) -> Option<MonotonicTime> {
        self.expires_at().filter(|until| *until <= latest && !self.is_unverified())
    }
}
