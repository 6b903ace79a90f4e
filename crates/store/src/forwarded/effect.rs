//! What the reads around a client's command mean, and the records that follow from them.

use std::sync::Arc;

use lockgate_core::detect::{TokenForm, is_extension};
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::fair::{KeyKind, KeyProbe, TOKEN_BYTES_MAX, is_token};
use lockgate_core::recovery::{KeyState, Origin, Release, Snapshot, can_identify_hold};
use lockgate_core::value::LockValue;
use lockgate_upstream::epoch::WriteEpoch;

use super::probes::{KeyRead, ReadReplies, token_mask};
use crate::error::Result;
use crate::lease_registry::{LeaseRegistry, Receipt};
use crate::recovery::{KeyContent, ReadForm};

/// If a lease has lost this much more than the time between the reads around a command, the command may have shortened it.
const LEASE_TOLERANCE_MS: u64 = 100;

/// What shows that a command has taken or renewed a library's lock. A mask has a bit for each of the command's tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HoldEvidence {
    /// The key exists afterwards.
    Exists,
    /// The key exists afterwards, and did not before.
    Created,
    /// It exists, and was not stored as data through this node.
    Renewal,
    String,
    ExpiringString,
    /// It is a string that can be a token of this form. Its expiry may follow in another command.
    AnyToken(TokenForm),
    /// The key expires, and has one of these tokens.
    StoredToken {
        mask: u32,
    },
    /// It had that token before too, and now expires later.
    KeptToken {
        mask: u32,
    },
    /// The same, or it is a string that expires and has one of these tokens.
    StringOrKeptToken {
        mask: u32,
    },
}

impl HoldEvidence {
    /// `None` if the reads do not show this evidence.
    fn to_origin(self, before: Option<&KeyProbe>, after: &KeyProbe) -> Option<Origin> {
        let is_found = match self {
            HoldEvidence::Exists => true,
            HoldEvidence::Created => before.is_some_and(|before| before.kind == KeyKind::Absent),
            HoldEvidence::Renewal => return Some(Origin::Renewal),
            HoldEvidence::String => after.kind == KeyKind::String,
            HoldEvidence::ExpiringString => after.kind == KeyKind::String && after.left_ms.is_some(),
            HoldEvidence::AnyToken(form) => {
                after.value.as_deref().is_some_and(|value| is_token(value) && form.fits(value))
            }
            HoldEvidence::StoredToken { mask } => after.left_ms.is_some() && after.stored_mask & mask != 0,
            HoldEvidence::StringOrKeptToken { mask } if after.kind == KeyKind::String => {
                return HoldEvidence::StoredToken { mask }.to_origin(before, after);
            }
            HoldEvidence::KeptToken { mask } | HoldEvidence::StringOrKeptToken { mask } => {
                before.is_some_and(|before| {
                    before.stored_mask & after.stored_mask & mask != 0 && is_extension(before, after)
                })
            }
        };
        is_found.then_some(Origin::Take)
    }
}

/// What this node's ledger has about a lock before a command.
#[derive(Debug, Clone, Copy)]
pub struct LockRecord {
    pub number: u64,
    /// The latest time at which the lock expires.
    pub until: MonotonicTime,
}

/// One key of a forwarded command.
#[derive(Debug)]
pub struct ObservedKey {
    pub key: LockKey,
    pub before: KeyRead,
    pub after: KeyRead,
    /// Set if the key is read under a number afterwards, and recorded.
    pub epoch: Option<WriteEpoch>,
    /// The command may only read. The key is then read under a number only if `before` and `after` differ.
    pub needs_number_only_if_changed: bool,
    /// `before` is read only for that comparison.
    pub is_before_only_compared: bool,
    pub form: ReadForm,
    /// A bit for each token that holds this node's lease, which saves reading the key before.
    pub leased_tokens: u32,
    /// That lease is a hash or sorted set.
    pub is_leased_collection: bool,
    /// Set if the key is this node's lock, and has time left before the command.
    pub record: Option<LockRecord>,
    /// With this evidence the key becomes a lock of this node.
    pub hold_evidence: Option<HoldEvidence>,
}

impl ObservedKey {
    pub fn unread(key: LockKey) -> ObservedKey {
        let before = KeyRead::Nothing;
        let after = KeyRead::Nothing;
        let form = ReadForm::Any;
        ObservedKey {
            key,
            before,
            after,
            epoch: None,
            needs_number_only_if_changed: false,
            is_before_only_compared: false,
            form,
            leased_tokens: 0,
            is_leased_collection: false,
            record: None,
            hold_evidence: None,
        }
    }

    /// What has to be read after the command besides the numbered read, which shows all there is to a string.
    pub(super) fn probe_after(&self) -> KeyRead {
        if self.is_numbered_at_once() && self.after <= KeyRead::Value { KeyRead::Nothing } else { self.after }
    }

    /// Whether the numbered read is sent together with the command.
    pub(super) fn is_numbered_at_once(&self) -> bool {
        self.epoch.is_some() && !self.needs_number_only_if_changed
    }

    /// Whether the key needs no numbered read after a command with this `effect`.
    pub(super) fn can_do_without_number(&self, effect: &WriteEffect) -> bool {
        self.epoch.as_ref().is_none_or(|epoch| {
            self.needs_number_only_if_changed && effect.is_unchanged() && !epoch.has_ended_for(self.key.lock_name())
        })
    }
}

/// The keys of one command, and the arguments that may be tokens.
#[derive(Debug)]
pub struct ObservedWrite {
    pub keys: Vec<ObservedKey>,
    pub tokens: Vec<Arc<[u8]>>,
}

/// What the reads have shown about one key. A read that was not made, or has failed, is `None`.
#[derive(Debug, Default)]
pub struct WriteEffect {
    pub before: Option<KeyProbe>,
    pub after: Option<KeyProbe>,
    /// A bit for each token that the command has removed from a hash or sorted set.
    pub released_holders: u32,
    /// The upstream's error, if it has denied a read.
    pub denial: Option<String>,
    /// The command has changed the key, or has used a key whose changes the reads cannot show.
    pub shows_write: bool,
    /// The lease of a lock that the command may have taken or renewed; `u64::MAX` without an expiry.
    pub set_lease_ms: Option<u64>,
    /// That lease ends before the one that the lock had.
    pub is_shortened: bool,
    /// The most time that has passed between the two reads, unless they were sent together.
    pub(super) read_gap_ms: u64,
}

impl WriteEffect {
    /// Whether the reads show the whole key twice, with the same value and no later expiry.
    fn has_same_value(&self) -> bool {
        let Some((before, after)) = self.before.as_ref().zip(self.after.as_ref()) else { return false };
        let is_whole =
            before.kind == KeyKind::Absent || before.value.as_ref().is_some_and(|value| value.len() <= TOKEN_BYTES_MAX);
        is_whole
            && (before.kind, &before.value) == (after.kind, &after.value)
            && before.left_ms.is_some() == after.left_ms.is_some()
            && before.left_ms >= after.left_ms
    }

    fn is_unchanged(&self) -> bool {
        let left_ms = |read: &Option<KeyProbe>| read.as_ref().and_then(|read| read.left_ms).unwrap_or(0);
        self.has_same_value() && left_ms(&self.before) <= left_ms(&self.after) + self.read_gap_ms + LEASE_TOLERANCE_MS
    }

    /// Drops the reads that have mistaken a hash or sorted set for a string. The numbered read and the node's lease show its holders.
    fn drop_reads_of_other_type(&mut self, key: &ObservedKey) {
        self.before.take_if(|read| read.kind == KeyKind::Other && key.is_before_only_compared);
        self.after.take_if(|read| read.kind == KeyKind::Other && key.after <= KeyRead::Value);
    }
}

/// The numbered read of a key; `None` if it needs none, or the upstream has refused it.
pub(super) type NumberedRead = Option<(KeyContent, Receipt)>;

impl ObservedWrite {
    /// The tokens whose bits are set in `mask`.
    pub fn tokens_in(&self, mask: u32) -> impl Iterator<Item = &Arc<[u8]>> {
        self.tokens.iter().enumerate().filter(move |(index, _)| mask >> index & 1 == 1).map(|(_, token)| token)
    }

    /// What the reads without a number show about each key.
    pub(super) fn parse_probes(&self, before: ReadReplies, after: ReadReplies) -> Vec<WriteEffect> {
        let read_gap_ms = before.sent_at.map_or(0, |at| u64::try_from(at.elapsed().as_millis()).unwrap_or(0));
        let mut before = before.replies.into_iter();
        let mut after = after.replies.into_iter();
        let parse = |key: &ObservedKey| {
            let mut effect = WriteEffect { read_gap_ms, ..WriteEffect::default() };
            effect.before = key.before.parse(&self.tokens, &mut before, &mut effect.denial);
            effect.after = key.probe_after().parse(&self.tokens, &mut after, &mut effect.denial);
            effect
        };
        self.keys.iter().map(parse).collect()
    }

    /// Records the numbered reads, which are in the order of the keys, and completes the `effects` of [`Self::parse_probes`] with them. Fails
    /// if this node has left the epoch of one.
    pub(super) fn record(
        &self,
        leases: &LeaseRegistry,
        mut effects: Vec<WriteEffect>,
        numbered: impl IntoIterator<Item = NumberedRead>,
    ) -> Result<Vec<WriteEffect>> {
        let mut outcome = Ok(());
        for ((key, effect), numbered) in self.keys.iter().zip(&mut effects).zip(numbered) {
            let read = numbered.as_ref().map(|(content, _)| self.to_probe(content));
            if key.needs_number_only_if_changed {
                // A shorter lease proves nothing, because the reads may have been delayed.
                effect.shows_write = effect.before.is_some() && effect.after.is_some() && !effect.has_same_value();
                if read.is_some() {
                    effect.drop_reads_of_other_type(key);
                }
            }
            let released =
                effect.after.as_ref().or(read.as_ref()).map_or(0, |after| self.released_tokens(key, effect, after));
            let was_collection = effect
                .before
                .as_ref()
                .map_or(key.is_leased_collection, |before| before.is_collection() && before.left_ms.is_some());
            effect.released_holders = if was_collection { released & token_mask(&self.tokens, is_token) } else { 0 };
            match numbered.as_ref().zip(read.as_ref()) {
                Some(((content, receipt), read)) => {
                    let before = effect.before.as_ref();
                    let origin = key.hold_evidence.and_then(|evidence| evidence.to_origin(before, read));
                    let origin = origin.or(key.record.map(|record| Origin::WriteToLock(record.number)));
                    let origin = origin.unwrap_or(Origin::Write);
                    let left_ms = before.and_then(|before| before.left_ms).unwrap_or(0);
                    let tokens = self.tokens_in(released).map(|token| (to_release(token), left_ms));
                    outcome = outcome.and(leases.record(&key.key, (content.state(), origin), tokens, receipt));
                    let is_refused = matches!(key.hold_evidence, Some(HoldEvidence::StoredToken { .. }));
                    let may_have_set_lease = read.kind != KeyKind::Absent
                        && released == 0
                        && match origin {
                            Origin::Take => true,
                            Origin::Write => false,
                            _ => !is_refused && leases.ledger(&key.key).has_lock(&key.key),
                        };
                    effect.set_lease_ms = may_have_set_lease.then(|| read.left_ms.unwrap_or(u64::MAX));
                    effect.is_shortened = effect.set_lease_ms.is_some_and(|ms| {
                        ms < left_ms || key.record.is_some_and(|record| leases.now().plus_ms(ms) < record.until)
                    });
                }
                None if !key.can_do_without_number(effect) && key.hold_evidence == Some(HoldEvidence::Exists) => {
                    let mut ledger = leases.ledger(&key.key);
                    if !ledger.has_lock(&key.key) {
                        ledger.record_unreadable(&key.key, Origin::Take, leases.now());
                    }
                }
                None => {}
            }
            effect.after = effect.after.take().or(read);
        }
        outcome.map(|()| effects)
    }

    pub(super) fn to_probe(&self, content: &KeyContent) -> KeyProbe {
        let mut probe = KeyProbe { kind: content.kind, left_ms: content.left_ms, ..KeyProbe::default() };
        match content.state() {
            KeyState::Absent => {}
            _ if content.kind == KeyKind::String => {
                probe.stored_mask = token_mask(&self.tokens, |token| content.is_complete && token == content.bytes);
                (probe.size, probe.value) = (1, Some(content.bytes.clone()));
            }
            _ => match Snapshot::parse(&content.bytes) {
                Some(lock) => {
                    probe.stored_mask = token_mask(&self.tokens, |token| lock.get(token).is_some());
                    probe.size = lock.names().count() as u32;
                }
                // Nothing is known about its members.
                None => (probe.kind, probe.size) = (KeyKind::Other, 1),
            },
        }
        probe
    }

    /// A bit for each token that the key had, and that the command has removed. Replacing a string's value is no release.
    fn released_tokens(&self, key: &ObservedKey, effect: &WriteEffect, after: &KeyProbe) -> u32 {
        // A lock script of this node may have taken the key before it was read.
        let has_next_holder = after.value.as_deref().and_then(LockValue::parse).is_some();
        if !(after.kind == KeyKind::Absent || after.is_collection() || has_next_holder) {
            return 0;
        }
        let stored_before = match effect.before.as_ref() {
            None | Some(KeyProbe { kind: KeyKind::Unknown, .. }) => key.leased_tokens,
            // It was read as a string and is none, so it may have had any of them.
            Some(KeyProbe { kind: KeyKind::Other, .. }) => u32::MAX,
            Some(before) => before.stored_mask,
        };
        stored_before & !after.stored_mask & token_mask(&self.tokens, can_identify_hold)
    }
}

/// A client can also release a `LOCK.*` hold by its whole value.
fn to_release(token: &[u8]) -> Release<'_> {
    LockValue::parse(token).map_or(Release::Token(token), |hold| Release::Fenced(hold.fence))
}
