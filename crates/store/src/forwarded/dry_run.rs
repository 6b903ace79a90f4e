//! Simulates the reads around a command from the known content of its keys, and records the results like a master's replies. No I/O.

use lockgate_core::domain::LockKey;
use lockgate_core::fair::{KeyKind, KeyProbe};
use lockgate_core::recovery::{Origin, Snapshot, UNNUMBERED};
use lockgate_upstream::epoch::WriteEpoch;

use super::effect::{ObservedKey, ObservedWrite, WriteEffect};
use super::probes::KeyRead;
use crate::lease_registry::{LeaseRegistry, Numbering, Receipt};
use crate::recovery::KeyContent;

/// What a key has held before and after a command.
#[derive(Debug, Clone)]
pub struct KeyChange {
    pub key: LockKey,
    pub before: KeyContent,
    pub after: KeyContent,
}

/// Stands for a master that never fails.
pub struct DryRecorder {
    epoch: Option<WriteEpoch>,
    number: u64,
}

impl DryRecorder {
    /// `epoch` is `None` without recovery.
    pub fn new(epoch: Option<WriteEpoch>) -> DryRecorder {
        DryRecorder { epoch, number: UNNUMBERED }
    }

    fn next_receipt(&mut self, leases: &LeaseRegistry) -> Receipt {
        self.number += 1;
        let numbering = Numbering::Number(self.number);
        Receipt { epoch: self.epoch.clone(), numbering, position: 0, replied_at: leases.now() }
    }

    /// Records that one of Lockgate's own scripts has left `key` with `content`.
    pub fn record(&mut self, leases: &LeaseRegistry, key: &LockKey, content: &KeyContent, origin: Origin) {
        let receipt = self.next_receipt(leases);
        leases.record(key, (content.state(), origin), [], &receipt).expect("the epoch does not end");
    }

    /// Records a client's `write`. The keys with the indexes `leased` go into the ledger. A key without a change is absent.
    pub fn record_write(
        &mut self,
        leases: &LeaseRegistry,
        write: &mut ObservedWrite,
        leased: &[usize],
        changes: &[KeyChange],
    ) -> Vec<WriteEffect> {
        leased.iter().for_each(|at| write.keys[*at].epoch.clone_from(&self.epoch));
        let absent = KeyContent::default();
        let read_key = |key: &ObservedKey| {
            let change = changes.iter().find(|change| change.key == key.key);
            let (before, after) = change.map_or((&absent, &absent), |change| (&change.before, &change.after));
            let effect = WriteEffect {
                before: read(write, key.before, before),
                after: read(write, key.probe_after(), after),
                ..WriteEffect::default()
            };
            let numbered = (!key.can_do_without_number(&effect)).then(|| (after.clone(), self.next_receipt(leases)));
            (effect, numbered)
        };
        let (effects, numbered): (_, Vec<_>) = write.keys.iter().map(read_key).unzip();
        write.record(leases, effects, numbered).expect("the epoch does not end")
    }
}

/// The part of `content` that a read shows.
fn read(write: &ObservedWrite, read: KeyRead, content: &KeyContent) -> Option<KeyProbe> {
    let probe = write.to_probe(content);
    let only_expiry = |kind| KeyProbe { kind, size: 1, left_ms: content.left_ms, ..KeyProbe::default() };
    Some(match (read, content.kind) {
        (KeyRead::Nothing, _) => return None,
        (_, KeyKind::Absent) => probe,
        (KeyRead::Expiry, _) => only_expiry(KeyKind::Unknown),
        (_, KeyKind::String) => probe,
        (KeyRead::Value | KeyRead::ValueStart, _) => only_expiry(KeyKind::Other),
        (KeyRead::Content(count), _) => {
            let snapshot = Snapshot::parse(&content.bytes);
            let members = snapshot.iter().flat_map(Snapshot::names).take(count).map(<[u8]>::to_vec).collect();
            KeyProbe { members, ..probe }
        }
    })
}
