//! The fields of a roster that list the grantors and the restart guards.

use std::collections::BTreeMap;

use lockgate_core::recovery::{SlotPlacements, SlotSet};

use crate::logic::{Roster, RosterEdit};

const GRANTOR_FIELD_PREFIX: &str = "grantor:";
const MARKER_FIELD_PREFIX: &str = "marker:";
/// Says that a grantor has decided what the master may have lost, and lists the slots for which that holds.
const RECONCILED_FIELD: &str = "strict";
/// Deleting this field ends all guards.
pub(super) const GUARD_FIELD: &str = "guard";
/// Follows the host in an entry. Format 5 leaves it out.
const BOUND_PREFIX: &str = " bound=";
/// A stored length above a year is damaged.
const LENGTH_MAX_MS: u64 = 366 * 86_400_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GrantorStatus {
    /// The node waits for a grantor to admit it.
    Joining,
    Admitted,
    /// The node is known from an earlier register, and has yet to write its own entry in this one.
    Expected,
    /// The node has stopped with all its leases indexed, and no node has taken them over yet.
    Stopped,
    /// The node has stopped, and either has no leases or another node has them.
    Left,
}

const STATUS_NAMES: [(GrantorStatus, &str); 5] = [
    (GrantorStatus::Joining, "joining"),
    (GrantorStatus::Admitted, "admitted"),
    (GrantorStatus::Expected, "expected"),
    (GrantorStatus::Stopped, "stopped"),
    (GrantorStatus::Left, "left"),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Grantor {
    pub status: GrantorStatus,
    /// By the master's clock. It rises with each refresh, also if that clock does not.
    pub refreshed_unix_ms: u64,
    /// No `LOCK.*` lease of its own that has no copy has more time left than this. It can rise only while the other nodes watch.
    pub bound_ms: u64,
    /// Under `failover.strict`, the highest bound that its settings allow. Otherwise 0.
    pub lease_max_ms: u64,
    /// The host on which other nodes can check whether its process has ended; may be empty.
    pub host: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredGuard {
    /// By the master's clock.
    pub until_unix_ms: u64,
    pub length_ms: u64,
    pub slots: SlotSet,
    /// The hash of the name of the node whose leases it stands for, or 0.
    pub node_hash: u64,
}

/// See [`markers`](super::markers).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Marker {
    /// That of the register in which it was written. Unlike the other fields, a marker counts under later tags too.
    pub tag: String,
    /// When the missing node's leases have ended, by the master's clock. It differs for each of its registrations.
    pub until_unix_ms: u64,
    /// The master's slots at that time.
    pub places: SlotPlacements,
}

pub(super) type StoredGuards = BTreeMap<u64, StoredGuard>;

/// Each value begins with a tag for the master's data. A value with another tag is from before a failover, and counts as absent.
#[derive(Debug, Clone)]
pub(super) struct Register {
    roster: Roster,
    pub tag: String,
}

impl Grantor {
    /// A node that is known only by the bound in its heartbeats.
    pub fn announced(bound_ms: u64) -> Grantor {
        Grantor {
            status: GrantorStatus::Admitted,
            refreshed_unix_ms: 0,
            bound_ms,
            lease_max_ms: 0,
            host: String::new(),
        }
    }

    pub fn longest_lease_ms(&self) -> u64 {
        self.lease_max_ms.max(self.bound_ms)
    }

    /// When all its leases have ended, if it has granted none since its last refresh.
    pub fn leases_end_unix_ms(&self) -> u64 {
        self.refreshed_unix_ms.saturating_add(self.bound_ms)
    }

    fn parse(text: &str) -> Option<Grantor> {
        let mut words = text.splitn(4, ' ');
        let name = words.next()?;
        let status = STATUS_NAMES.iter().find(|(_, known)| *known == name)?.0;
        let refreshed_unix_ms = words.next()?.parse().ok()?;
        let lease_max_ms = parse_length(words.next()?)?;
        let rest = words.next()?;
        let with_bound = rest.rsplit_once(BOUND_PREFIX).and_then(|(host, bound)| Some((host, parse_length(bound)?)));
        let (host, bound_ms) = with_bound.unwrap_or((rest, lease_max_ms));
        Some(Grantor { status, refreshed_unix_ms, bound_ms, lease_max_ms, host: host.to_owned() })
    }
}

fn parse_length(word: &str) -> Option<u64> {
    word.parse().ok().map(|ms: u64| ms.min(LENGTH_MAX_MS))
}

fn parse_guards(text: &str) -> StoredGuards {
    let parse = |guard: &str| {
        let mut parts = guard.split(':');
        let id = parts.next()?.parse().ok()?;
        let until_unix_ms = parts.next()?.parse().ok()?;
        let length_ms = parse_length(parts.next()?)?;
        let slots = SlotSet::parse(parts.next()?)?;
        let node_hash = parts.next().and_then(|hash| hash.parse().ok()).unwrap_or(0);
        Some((id, StoredGuard { until_unix_ms, length_ms, slots, node_hash }))
    };
    text.split(' ').filter_map(parse).collect()
}

fn split_tag(value: &[u8]) -> Option<(&str, &str)> {
    str::from_utf8(value).ok()?.split_once(' ')
}

/// Whether `roster` lists a node that may have leases which only a guard protects.
pub fn has_active_grantor(roster: &Roster) -> bool {
    let mut entries = roster.fields_by_node(GRANTOR_FIELD_PREFIX);
    entries
        .any(|(_, value)| split_tag(value).and_then(|(_, text)| Grantor::parse(text)).is_some_and(|it| it.bound_ms > 0))
}

/// The names of the fields that make up the register in `roster`, whatever their tags.
pub fn register_fields(roster: &Roster) -> Vec<String> {
    let fields_of =
        |prefix: &'static str| roster.fields_by_node(prefix).map(move |(node, _)| format!("{prefix}{node}"));
    let others = [RECONCILED_FIELD, GUARD_FIELD].into_iter().filter(|field| roster.field(field).is_some());
    fields_of(GRANTOR_FIELD_PREFIX).chain(fields_of(MARKER_FIELD_PREFIX)).chain(others.map(str::to_owned)).collect()
}

/// Whether a node has reconciled this register of a cluster's master in `epoch`.
pub fn is_reconciled_in(register: Roster, epoch: &str) -> bool {
    !epoch.is_empty() && Register::of(register, epoch, true).is_some_and(|register| register.is_reconciled())
}

impl Register {
    /// `None` if the roster is that of another epoch. A return to a former master keeps the epoch's name, and changes its first fence.
    /// In a cluster, the register has a slot of its own, and a round that is listed there may be another master's.
    pub fn of(roster: Roster, epoch: &str, is_cluster: bool) -> Option<Register> {
        let round = roster.round().filter(|_| !is_cluster);
        let first_fence = round.map_or(Some(0), |round| (round.epoch == epoch).then_some(round.first_fence))?;
        Some(Register { roster, tag: format!("{epoch}/{first_fence}") })
    }

    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    fn current<'a>(&self, value: &'a [u8]) -> Option<&'a str> {
        split_tag(value).filter(|(tag, _)| *tag == self.tag).map(|(_, rest)| rest)
    }

    pub fn grantors(&self) -> impl Iterator<Item = (&str, Grantor)> {
        let fields = self.roster.fields_by_node(GRANTOR_FIELD_PREFIX);
        fields.filter_map(|(node, value)| Some((node, Grantor::parse(self.current(value)?)?)))
    }

    pub fn grantor(&self, node: &str) -> Option<Grantor> {
        Grantor::parse(self.current(self.roster.field(&format!("{GRANTOR_FIELD_PREFIX}{node}"))?)?)
    }

    /// The nodes whose fields are from before a failover, or damaged.
    pub fn outdated_nodes(&self) -> impl Iterator<Item = &str> {
        let fields = self.roster.fields_by_node(GRANTOR_FIELD_PREFIX);
        fields.filter(|(_, value)| self.current(value).and_then(Grantor::parse).is_none()).map(|(node, _)| node)
    }

    /// The longest lease in any entry, whatever its tag.
    pub fn longest_lease_ms(&self) -> u64 {
        let grantors = self.roster.fields_by_node(GRANTOR_FIELD_PREFIX);
        let entries = grantors.filter_map(|(_, value)| Grantor::parse(split_tag(value)?.1));
        entries.map(|grantor| grantor.longest_lease_ms()).max().unwrap_or(0)
    }

    /// The longest stored guard, whatever its tag.
    pub fn longest_guard_ms(&self) -> u64 {
        let guards = self.roster.field(GUARD_FIELD).and_then(split_tag).map(|(_, text)| parse_guards(text));
        guards.into_iter().flatten().map(|(_, guard)| guard.length_ms).max().unwrap_or(0)
    }

    pub fn is_reconciled(&self) -> bool {
        self.reconciled_text().is_some()
    }

    /// `None` unless the register is reconciled.
    pub fn reconciled_slots(&self) -> Option<SlotPlacements> {
        self.reconciled_text().map(SlotPlacements::parse)
    }

    fn reconciled_text(&self) -> Option<&str> {
        self.current(self.roster.field(RECONCILED_FIELD)?)
    }

    pub fn guards(&self) -> StoredGuards {
        self.roster.field(GUARD_FIELD).and_then(|value| self.current(value)).map(parse_guards).unwrap_or_default()
    }

    /// The markers by node. A damaged one is `None`.
    pub fn markers(&self) -> impl Iterator<Item = (&str, Option<Marker>)> {
        let parse = |value| {
            let (tag, rest) = split_tag(value)?;
            let (until, places) = rest.split_once(' ')?;
            Some(Marker {
                tag: tag.to_owned(),
                until_unix_ms: until.parse().ok()?,
                places: SlotPlacements::parse(places),
            })
        };
        self.roster.fields_by_node(MARKER_FIELD_PREFIX).map(move |(node, value)| (node, parse(value)))
    }

    pub fn set_marker(&self, node: &str, marker: Option<Marker>) -> RosterEdit {
        let encode = |Marker { tag, until_unix_ms, places }| format!("{tag} {until_unix_ms} {places}");
        self.roster.edit(&format!("{MARKER_FIELD_PREFIX}{node}"), marker.map(encode).unwrap_or_default())
    }

    pub fn set_grantor(&self, node: &str, grantor: Option<&Grantor>) -> RosterEdit {
        let encode = |Grantor { status, refreshed_unix_ms, bound_ms, lease_max_ms, host }: &Grantor| {
            let status = STATUS_NAMES[*status as usize].1;
            format!("{} {status} {refreshed_unix_ms} {lease_max_ms} {host}{BOUND_PREFIX}{bound_ms}", self.tag)
        };
        self.roster.edit(&format!("{GRANTOR_FIELD_PREFIX}{node}"), grantor.map(encode).unwrap_or_default())
    }

    /// The value names `node`, so that only one of two such edits applies.
    pub fn set_reconciled(&self, node: &str, slots: &SlotPlacements) -> RosterEdit {
        self.roster.edit(RECONCILED_FIELD, format!("{} {slots} {node}", self.tag))
    }

    pub fn set_guards(&self, guards: &StoredGuards) -> RosterEdit {
        let encode = |(id, guard): (&u64, &StoredGuard)| {
            format!(" {id}:{}:{}:{}:{}", guard.until_unix_ms, guard.length_ms, guard.slots, guard.node_hash)
        };
        let list: String = guards.iter().map(encode).collect();
        self.roster.edit(GUARD_FIELD, if list.is_empty() { list } else { format!("{}{list}", self.tag) })
    }
}
