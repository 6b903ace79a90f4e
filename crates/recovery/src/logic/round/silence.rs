//! Decides when a round stops waiting for a node.

use std::collections::BTreeMap;

use lockgate_core::domain::MonotonicTime;

use crate::logic::{NodeRecord, Phase, Roster, RosterEdit, RoundTrip};

/// A gap between two reads of the roster adds at most this fraction of `failover.grace` to a node's silence. That limit is never below
/// `GAP_COUNTED_MIN_MS`.
const GAP_COUNTED_DIVISOR: u64 = 8;
const GAP_COUNTED_MIN_MS: u64 = 40;

#[derive(Debug, Clone)]
struct Silence {
    record: NodeRecord,
    counted_until: MonotonicTime,
    length_us: u64,
}

/// Measures how long each node's record has been unchanged while the master was answering.
///
/// A starts a round, and the master stalls for longer than `failover.grace`. B is healthy, but cannot join. When the master goes on, A's
/// read is answered before B has reconnected. So a long gap between two of A's reads says nothing about B, and counts as a short one.
#[derive(Debug, Clone, Default)]
pub(super) struct SilenceTimers(BTreeMap<String, Silence>);

impl SilenceTimers {
    /// Returns the edits that mark nodes as silent. `roster` is the reply to the request `trip`.
    pub fn mark_silent(&mut self, roster: &Roster, me: &str, trip: RoundTrip, grace_ms: u64) -> Vec<RosterEdit> {
        let gap_max_us = (grace_ms / GAP_COUNTED_DIVISOR).max(GAP_COUNTED_MIN_MS) * 1000;
        let mut edits = Vec::new();
        for (node, record) in roster.nodes_before(Phase::Done).filter(|(node, _)| *node != me) {
            let begun = Silence { record, counted_until: trip.replied_at, length_us: 0 };
            let silence = self.0.entry(node.to_owned()).or_insert_with(|| begun.clone());
            if silence.record != record {
                *silence = begun;
            }
            // The send time counts, because this process may have been paused before it saw the reply.
            silence.length_us += trip.sent_at.micros_since(silence.counted_until).min(gap_max_us);
            silence.counted_until = silence.counted_until.max(trip.sent_at);
            if silence.length_us >= grace_ms * 1000 {
                edits.push(roster.set_silent(node, record));
            }
        }
        edits
    }
}
