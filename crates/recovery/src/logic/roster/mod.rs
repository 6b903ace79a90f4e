//! The list of nodes that keep leases, as it is stored on a master, and the rules by which they recover together.
//!
//! A recovery is a *round*. Each node passes through the [`Phase`]s, and begins one only after all others have completed the one before.
//! Nobody grants until all are done. A node that shows no progress for `failover.grace` is marked silent, and is no longer waited for.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{ExcludedSlots, SlotScope};
use lockgate_core::value::MAX_FENCE;

// These names are stored. `docs/contributing/internals/recovery.md` maps them to the words of the code.
const ROUND_FIELD: &str = "round";
const FIRST_ROUND_FIELD: &str = "first_round";
const DATA_ROUND_FIELD: &str = "data_round";
const SCOPE_FIELD: &str = "scope";
const PREDECESSOR_FIELD: &str = "predecessor";
const EXCLUDED_SLOTS_FIELD_PREFIX: &str = "objects:";
const MISSED_FIELD_PREFIX: &str = "missed:";
const NODE_FIELD_PREFIX: &str = "node:";
const COUNT_FIELD_PREFIX: &str = "mark:";
const MANIFEST_FIELD_PREFIX: &str = "names:";
/// This field is set when the node of a lease index has stopped, and holds the end of the index's chunk range.
const STOPPED_FIELD_PREFIX: &str = "stored:";
/// The chunks of a lease index have numbers below this.
pub const STORED_CHUNKS_MAX: usize = 1 << 15;
/// Beyond this number of nodes, those that started first are dropped.
const NODES_MAX: usize = 256;

/// What a node has completed in a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Phase {
    #[default]
    Expected,
    /// Its digests are published.
    Published,
    /// It has deleted the values that it knows to have ended.
    Cleared,
    /// Its leases are on the master.
    Done,
    Silent,
}

/// The words are stored in rosters, so they must not change.
const PHASE_NAMES: [(Phase, &str); 5] = [
    (Phase::Expected, "expected"),
    (Phase::Published, "noted"),
    (Phase::Cleared, "cleared"),
    (Phase::Done, "done"),
    (Phase::Silent, "silent"),
];

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Round {
    /// The master's epoch. In a round for slots, their [masters](SlotScope::masters).
    pub epoch: String,
    pub number: u64,
    /// An earlier round was completed in this epoch, so nodes may have granted in it.
    pub is_late: bool,
    /// All fences of earlier epochs are lower than this, and none of this epoch is. 0 if no failover is known.
    pub first_fence: u64,
    /// A hold with a lower fence may have ended and come back, because a recovery missed a node.
    pub min_trusted_fence: u64,
    /// How far fences are ahead of the clock, in µs. It outlasts the nodes' records. Earlier formats leave it out.
    pub fence_offset_us: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeRecord {
    pub round: u64,
    pub phase: Phase,
    /// Increases while the node works or waits.
    pub progress: u64,
    /// The node lacked memory for some of what it acknowledged, or for its digests.
    pub is_incomplete: bool,
    /// How far the node's fences are ahead of the clock, in µs.
    pub fence_offset_us: u64,
    pub fence_floor: u64,
}

/// What a node has last reported about its leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseCount {
    /// On the node's own clock.
    pub at: MonotonicTime,
    pub leases: HeldLeases,
    /// The subset of `leases` that no lease index has.
    pub unindexed: HeldLeases,
    /// The number of keys in the node's lease indexes on all masters. Some may be stale.
    pub key_count: u64,
}

/// The leases of a node on all masters. If it crashes, they are unprotected until another node has taken them over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HeldLeases {
    pub count: u64,
    /// None of them ends later.
    pub until_unix_ms: u64,
}

impl HeldLeases {
    pub fn is_held_at(&self, now_unix_ms: u64) -> bool {
        self.count > 0 && now_unix_ms < self.until_unix_ms
    }
}

/// The field of the roster that says which chunks a node's lease index has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IndexManifest {
    pub chunks: Range<usize>,
    pub key_count: u64,
    /// Rises with each change of the index.
    pub version: u64,
    /// Set when the node has stopped with all its leases indexed: their number on all masters, and when the last one ends.
    pub final_leases: Option<HeldLeases>,
}

impl IndexManifest {
    pub fn encode(&self) -> String {
        let IndexManifest { chunks: Range { start, end }, key_count, version, final_leases } = self;
        let final_leases = final_leases.map(|all| format!(" {} {}", all.count, all.until_unix_ms)).unwrap_or_default();
        format!("{start} {end} {key_count} {version}{final_leases}")
    }

    pub fn parse(text: &[u8]) -> Option<IndexManifest> {
        let words = str::from_utf8(text).ok()?.split(' ').map(|word| word.parse().ok());
        let words: Vec<u64> = words.collect::<Option<_>>()?;
        let ([start, end, key_count, version], rest) = words.split_first_chunk()?;
        let final_leases = rest.first_chunk().map(|&[count, until_unix_ms]| HeldLeases { count, until_unix_ms });
        let chunks = usize::try_from(*start).ok()?..usize::try_from(*end).ok()?;
        (chunks.end <= STORED_CHUNKS_MAX).then_some(IndexManifest {
            chunks,
            key_count: *key_count,
            version: *version,
            final_leases,
        })
    }
}

/// What a roster says about one node's lease index on its master.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredIndex {
    /// `None` if the node is of an earlier format.
    pub manifest: Option<IndexManifest>,
    /// The end of the chunk numbers, if the node has stopped and left the index to the next node.
    pub chunks_at_stop: Option<usize>,
}

impl StoredIndex {
    /// The fields of `manifest` and of `chunks_at_stop`.
    pub fn fields(node: &str) -> [String; 2] {
        [MANIFEST_FIELD_PREFIX, STOPPED_FIELD_PREFIX].map(|prefix| format!("{prefix}{node}"))
    }

    pub fn chunks(&self) -> Range<usize> {
        let known = self.manifest.as_ref().map(|manifest| manifest.chunks.clone()).filter(|chunks| !chunks.is_empty());
        known.unwrap_or(0..self.chunks_at_stop.unwrap_or(0))
    }

    pub fn version(&self) -> u64 {
        self.manifest.as_ref().map_or(0, |manifest| manifest.version)
    }
}

impl LeaseCount {
    pub fn field(node: &str) -> String {
        format!("{COUNT_FIELD_PREFIX}{node}")
    }

    /// Only format 3 uses the second word, and format 4 ends after the fourth.
    pub fn encode(&self) -> String {
        let LeaseCount { at, leases: HeldLeases { count, until_unix_ms }, unindexed, key_count } = self;
        format!("{} 0 {count} {until_unix_ms} {} {} {key_count}", at.0, unindexed.count, unindexed.until_unix_ms)
    }

    fn parse(text: &[u8]) -> Option<LeaseCount> {
        let mut words = str::from_utf8(text).ok()?.split(' ');
        let at = MonotonicTime(words.next()?.parse().ok()?);
        let leases = HeldLeases { count: parse_number(words.nth(1))?, until_unix_ms: parse_number(words.next())? };
        let mut number = || parse_number(words.next());
        let unindexed =
            number().zip(number()).map_or(leases, |(count, until_unix_ms)| HeldLeases { count, until_unix_ms });
        Some(LeaseCount { at, leases, unindexed, key_count: number().unwrap_or(0) })
    }

    /// An upper bound on the leases that stay unprotected when a successor has found `found` of the indexed keys.
    pub fn remaining_after(&self, found: u64) -> HeldLeases {
        match self.key_count.saturating_sub(found) {
            0 => self.unindexed,
            missing => HeldLeases { count: self.leases.count.min(self.unindexed.count + missing), ..self.leases },
        }
    }
}

/// A round that has restored slots while a node was silent. Other nodes may have granted that node's locks since.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissedRound {
    pub first_fence: u64,
    /// By the master's clock, in Unix seconds.
    pub at_s: u64,
}

impl MissedRound {
    fn encode(&self) -> String {
        format!("{} {}", self.first_fence, self.at_s)
    }

    fn parse(text: &[u8]) -> Option<MissedRound> {
        let (first_fence, at_s) = str::from_utf8(text).ok()?.split_once(' ')?;
        Some(MissedRound { first_fence: first_fence.parse().ok()?, at_s: at_s.parse().ok()? })
    }
}

/// How a round has gone so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoundState {
    pub is_late: bool,
    pub first_fence: u64,
    /// Some leases are not restored, because a node is silent, or lacked memory.
    pub has_missed_node: bool,
}

/// A change of one field, which applies only if the field still has the value `expected`. An empty string stands for no field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RosterEdit {
    pub field: Vec<u8>,
    pub expected: Vec<u8>,
    pub new: Vec<u8>,
}

/// The content of the hash. A node's name is its ID, a colon and its start time. Fields that cannot be parsed count as absent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Roster {
    fields: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Round {
    pub fn encode(&self) -> String {
        let Round { epoch, number, is_late, first_fence, min_trusted_fence, fence_offset_us } = self;
        let offset = if *fence_offset_us > 0 { format!(" {fence_offset_us}") } else { String::new() };
        format!("{epoch} {number} {} {first_fence} {min_trusted_fence}{offset}", u8::from(*is_late))
    }

    fn parse(text: &[u8]) -> Option<Round> {
        let mut words = str::from_utf8(text).ok()?.split(' ');
        let epoch = words.next()?.to_owned();
        let mut number = || parse_number(words.next());
        Some(Round {
            epoch,
            number: number()?,
            is_late: number()? == 1,
            first_fence: number()?,
            min_trusted_fence: number()?,
            fence_offset_us: number().unwrap_or(0),
        })
    }
}

impl NodeRecord {
    /// The field that stores the record of `node`.
    pub fn field(node: &str) -> String {
        format!("{NODE_FIELD_PREFIX}{node}")
    }

    fn encode(&self) -> String {
        let NodeRecord { round, progress, is_incomplete, fence_offset_us, fence_floor, .. } = *self;
        debug_assert_eq!(PHASE_NAMES[self.phase as usize].0, self.phase);
        let phase = PHASE_NAMES[self.phase as usize].1;
        format!("{phase} {round} {progress} {} {fence_offset_us} {fence_floor}", u8::from(is_incomplete))
    }

    fn parse(text: &[u8]) -> Option<NodeRecord> {
        let mut words = str::from_utf8(text).ok()?.split(' ');
        let name = words.next()?;
        let phase = PHASE_NAMES.iter().find(|(_, known)| *known == name)?.0;
        let mut number = || parse_number(words.next());
        let round = number()?;
        let progress = number()?;
        let is_incomplete = number()? == 1;
        Some(NodeRecord { round, phase, progress, is_incomplete, fence_offset_us: number()?, fence_floor: number()? })
    }
}

fn parse_number(word: Option<&str>) -> Option<u64> {
    word?.parse().ok().filter(|number| *number <= MAX_FENCE)
}

impl FromIterator<(Vec<u8>, Vec<u8>)> for Roster {
    fn from_iter<T: IntoIterator<Item = (Vec<u8>, Vec<u8>)>>(fields: T) -> Roster {
        Roster { fields: fields.into_iter().collect() }
    }
}

impl Roster {
    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    pub fn round(&self) -> Option<Round> {
        Round::parse(self.fields.get(ROUND_FIELD.as_bytes())?)
    }

    /// The Unix time of the epoch's first round by the master's clock, in seconds. `None` if a node of format 2 has started that round.
    pub fn first_round_at_s(&self) -> Option<u64> {
        self.time_in(FIRST_ROUND_FIELD)
    }

    /// The [`Self::first_round_at_s`] of the latest epoch whose grants the master's data can have.
    pub fn data_round_at_s(&self) -> Option<u64> {
        self.time_in(if self.has_been_completed() { FIRST_ROUND_FIELD } else { DATA_ROUND_FIELD })
    }

    fn time_in(&self, field: &str) -> Option<u64> {
        let (epoch, at_s) = str::from_utf8(self.fields.get(field.as_bytes())?).ok()?.split_once(' ')?;
        parse_number(Some(at_s)).filter(|_| self.round().is_some_and(|round| round.epoch == epoch))
    }

    /// Every node's record. One that was written in an earlier round has the phase `Expected`.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, NodeRecord)> {
        let round = self.round().map(|round| round.number);
        self.stored_records().map(move |(node, record)| match record {
            _ if Some(record.round) == round => (node, record),
            _ => (node, NodeRecord { phase: Phase::Expected, is_incomplete: false, ..record }),
        })
    }

    fn stored_records(&self) -> impl Iterator<Item = (&str, NodeRecord)> {
        self.fields_by_node(NODE_FIELD_PREFIX).filter_map(|(node, text)| Some((node, NodeRecord::parse(text)?)))
    }

    pub(super) fn field(&self, name: &str) -> Option<&[u8]> {
        self.fields.get(name.as_bytes()).map(Vec::as_slice)
    }

    pub(super) fn fields_by_node(&self, prefix: &'static str) -> impl Iterator<Item = (&str, &[u8])> {
        self.fields
            .iter()
            .filter_map(move |(field, text)| Some((str::from_utf8(field).ok()?.strip_prefix(prefix)?, &text[..])))
    }

    pub fn lease_counts(&self) -> impl Iterator<Item = (&str, LeaseCount)> {
        self.fields_by_node(COUNT_FIELD_PREFIX).filter_map(|(node, text)| Some((node, LeaseCount::parse(text)?)))
    }

    /// The lease indexes by the name of their node. One with a damaged manifest counts as having no chunks.
    pub fn stored_indexes(&self) -> BTreeMap<&str, StoredIndex> {
        let mut indexes = BTreeMap::<&str, StoredIndex>::new();
        for (node, text) in self.fields_by_node(MANIFEST_FIELD_PREFIX) {
            indexes.entry(node).or_default().manifest = Some(IndexManifest::parse(text).unwrap_or_default());
        }
        for (node, text) in self.fields_by_node(STOPPED_FIELD_PREFIX) {
            let end = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
            indexes.entry(node).or_default().chunks_at_stop = end.filter(|end| *end <= STORED_CHUNKS_MAX);
        }
        indexes
    }

    /// The edits that delete the lease counts of the nodes that `is_gone` selects.
    pub fn remove_lease_counts(&self, is_gone: impl Fn(&str) -> bool) -> Vec<RosterEdit> {
        let fields = self.fields.keys().filter_map(|field| str::from_utf8(field).ok());
        let gone = fields.filter(|field| field.strip_prefix(COUNT_FIELD_PREFIX).is_some_and(&is_gone));
        gone.map(|field| self.edit(field, String::new())).collect()
    }

    pub fn phase_of(&self, node: &str) -> Option<Phase> {
        self.nodes().find(|(name, _)| *name == node).map(|(_, record)| record.phase)
    }

    /// The nodes that have not completed `phase`.
    pub fn nodes_before(&self, phase: Phase) -> impl Iterator<Item = (&str, NodeRecord)> {
        self.nodes().filter(move |(_, record)| record.phase < phase)
    }

    /// The nodes that have joined the round, and are not silent.
    pub fn members(&self) -> impl Iterator<Item = &str> {
        self.nodes()
            .filter(|(_, record)| (Phase::Published..=Phase::Done).contains(&record.phase))
            .map(|(node, _)| node)
    }

    pub fn silent_nodes(&self) -> impl Iterator<Item = &str> {
        self.nodes().filter(|(_, record)| record.phase == Phase::Silent).map(|(node, _)| node)
    }

    /// `None` unless the round is for slots.
    pub fn scope(&self) -> Option<SlotScope> {
        SlotScope::parse(self.round()?.epoch, str::from_utf8(self.fields.get(SCOPE_FIELD.as_bytes())?).ok()?)
    }

    /// The slots that any node has excluded from this round.
    pub fn excluded_slots(&self) -> ExcludedSlots {
        let round = self.round().unwrap_or_default().number;
        let mut all = ExcludedSlots::default();
        let posted =
            self.fields_by_node(EXCLUDED_SLOTS_FIELD_PREFIX).filter_map(|(_, text)| ExcludedSlots::parse(text, round));
        posted.for_each(|excluded| all.add(&excluded));
        all
    }

    /// The slots that were excluded from round `number`, a round for slots. `None` unless it was complete when the listed round replaced
    /// it.
    pub fn slots_excluded_by_round(&self, number: u64) -> Option<ExcludedSlots> {
        ExcludedSlots::parse(self.fields.get(PREDECESSOR_FIELD.as_bytes())?, number)
    }

    pub fn missed_round(&self, node: &str) -> Option<MissedRound> {
        MissedRound::parse(self.fields.get(format!("{MISSED_FIELD_PREFIX}{node}").as_bytes())?)
    }

    pub fn is_complete(&self) -> bool {
        self.nodes_before(Phase::Done).next().is_none()
    }

    /// Whether a node has joined with records to restore, and has not finished.
    pub fn has_restoring_node(&self) -> bool {
        self.nodes_before(Phase::Done).any(|(_, record)| record.phase >= Phase::Published)
    }

    /// Whether open nodes may have joined without publishing digests. They do so after a flush, in a round that records no failover.
    pub fn may_lack_digests(&self) -> bool {
        self.round_state().first_fence == 0 && !self.has_restoring_node()
    }

    /// Whether a round has been completed in the listed epoch, so that nodes may have granted in it.
    pub fn has_been_completed(&self) -> bool {
        self.round().is_some_and(|round| round.is_late) || self.is_complete()
    }

    /// Without a round, a node recovers alone and must assume the worst of the others.
    pub fn round_state(&self) -> RoundState {
        let Some(Round { is_late, first_fence, .. }) = self.round() else {
            return RoundState { is_late: false, first_fence: 0, has_missed_node: true };
        };
        let has_missed_node = self.nodes().any(|(_, record)| record.phase == Phase::Silent || record.is_incomplete);
        RoundState { is_late, first_fence, has_missed_node }
    }

    /// The lowest fence that a holder may keep when it asks again.
    pub fn min_trusted_fence(&self) -> u64 {
        let RoundState { first_fence, has_missed_node, .. } = self.round_state();
        self.round().map_or(0, |round| round.min_trusted_fence).max(if has_missed_node { first_fence } else { 0 })
    }

    /// The edits that start a round in `epoch`. With `starts_over`, the round is not late even if the listed round was in the same epoch.
    /// The edits drop the nodes that were silent in the listed round, except `peers`. The floor and offset are this node's, and
    /// `min_trusted_fence` is what it remembers, in case the master has lost that.
    pub fn start_round(
        &self,
        (epoch, starts_over): (&str, bool),
        peers: &[String],
        (fence_floor, fence_offset_us): (u64, u64),
        min_trusted_fence: u64,
        now_s: u64,
    ) -> (Round, Vec<RosterEdit>) {
        let before = self.round().unwrap_or_default();
        let is_same_epoch = before.epoch == epoch && !starts_over;
        let number = before.number % MAX_FENCE + 1;
        let is_late = is_same_epoch && self.has_been_completed();
        let first_fence = if is_same_epoch { before.first_fence } else { fence_floor };
        let round = Round {
            epoch: epoch.to_owned(),
            number,
            is_late,
            first_fence,
            min_trusted_fence: self.min_trusted_fence().max(min_trusted_fence),
            fence_offset_us,
        };
        debug_assert!(
            round.number != before.number && round.number <= MAX_FENCE,
            "peers can tell the two rounds apart"
        );
        debug_assert!(round.min_trusted_fence >= before.min_trusted_fence, "a fence is never trusted again");
        let mut edits = vec![self.edit(ROUND_FIELD, round.encode())];
        if !is_same_epoch {
            edits.push(self.edit(FIRST_ROUND_FIELD, format!("{epoch} {now_s}")));
            edits.extend(self.data_round_at_s().map(|at_s| self.edit(DATA_ROUND_FIELD, format!("{epoch} {at_s}"))));
        }
        let is_peer = |node: &str| peers.iter().any(|peer| peer == node);
        let silent = self.nodes().filter(|(node, record)| record.phase == Phase::Silent && !is_peer(node));
        edits.extend(silent.map(|(node, _)| self.remove_node(node)));
        for prefix in [EXCLUDED_SLOTS_FIELD_PREFIX, MISSED_FIELD_PREFIX] {
            edits.extend(
                self.fields_by_node(prefix).map(|(node, _)| self.edit(&format!("{prefix}{node}"), String::new())),
            );
        }
        (round, edits)
    }

    /// The edits that set the `scope` of a new round, and keep the outcome of the listed round as that of its predecessor.
    pub fn set_scope(&self, scope: &SlotScope) -> [RosterEdit; 2] {
        let completed = self.round().filter(|_| self.is_complete());
        let outcome = completed.map(|round| self.excluded_slots().encode(round.number)).unwrap_or_default();
        [self.edit(SCOPE_FIELD, scope.encode()), self.edit(PREDECESSOR_FIELD, outcome)]
    }

    pub fn set_excluded_slots(&self, node: &str, round: u64, excluded: &ExcludedSlots) -> Option<RosterEdit> {
        (!excluded.is_empty())
            .then(|| self.edit(&format!("{EXCLUDED_SLOTS_FIELD_PREFIX}{node}"), excluded.encode(round)))
    }

    pub fn remove_excluded_slots(&self, node: &str) -> RosterEdit {
        self.edit(&format!("{EXCLUDED_SLOTS_FIELD_PREFIX}{node}"), String::new())
    }

    pub fn set_missed_round(&self, node: &str, missed: MissedRound) -> RosterEdit {
        self.edit(&format!("{MISSED_FIELD_PREFIX}{node}"), missed.encode())
    }

    /// The edits that make the round wait for those of `peers` that are not listed. The master may have lost their records.
    pub fn add_peers(&self, peers: &[String]) -> Vec<RosterEdit> {
        let unlisted = peers.iter().filter(|peer| self.phase_of(peer).is_none());
        unlisted.map(|peer| self.set_node(peer, NodeRecord::default())).collect()
    }

    /// The edits that end the wait for those nodes that have not joined the round and that `is_gone` selects.
    pub fn mark_gone(&self, is_gone: impl Fn(&str) -> bool) -> Vec<RosterEdit> {
        let gone = self.nodes_before(Phase::Published).filter(|(node, _)| is_gone(node));
        gone.map(|(node, record)| self.set_silent(node, record)).collect()
    }

    /// The edits that make the nodes that are done join the round again.
    pub fn expect_done_nodes(&self) -> Vec<RosterEdit> {
        let done = self.nodes().filter(|(_, record)| record.phase == Phase::Done);
        done.map(|(node, record)| self.set_node(node, NodeRecord { phase: Phase::Expected, ..record })).collect()
    }

    pub fn set_silent(&self, node: &str, record: NodeRecord) -> RosterEdit {
        debug_assert!(record.phase < Phase::Done, "only a node that the round waits for can be silent");
        let round = self.round().unwrap_or_default().number;
        self.set_node(node, NodeRecord { round, phase: Phase::Silent, ..record })
    }

    /// The edit that changes nothing, and fails if another round has begun.
    pub fn require_round(&self) -> RosterEdit {
        let edit = self.edit(ROUND_FIELD, String::new());
        RosterEdit { new: edit.expected.clone(), ..edit }
    }

    /// The edit that changes nothing, and fails if the round has been completed. `None` if it is complete already.
    pub fn require_incomplete(&self) -> Option<RosterEdit> {
        let edit = self.remove_node(self.nodes_before(Phase::Done).next()?.0);
        Some(RosterEdit { new: edit.expected.clone(), ..edit })
    }

    pub fn set_node(&self, node: &str, record: NodeRecord) -> RosterEdit {
        self.edit(&NodeRecord::field(node), record.encode())
    }

    pub fn remove_node(&self, node: &str) -> RosterEdit {
        self.edit(&NodeRecord::field(node), String::new())
    }

    /// The edit that keeps the roster within its limit when a node joins. Nodes that crashed stay listed until the next recovery.
    pub fn evict_oldest_node(&self) -> Option<RosterEdit> {
        let started_at = |node: &str| parse_number(node.rsplit(':').next());
        let oldest = self.stored_records().map(|(node, _)| node).min_by_key(|node| started_at(node));
        oldest.filter(|_| self.stored_records().count() >= NODES_MAX).map(|node| self.remove_node(node))
    }

    pub(super) fn edit(&self, field: &str, new: String) -> RosterEdit {
        let expected = self.fields.get(field.as_bytes()).cloned().unwrap_or_default();
        RosterEdit { field: field.into(), expected, new: new.into() }
    }
}
