//! Statistics that show how much a simulation run exercised.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;

use super::Check;
use crate::check_counts::CheckCounts;
use crate::redis::request_forms::RequestForm;

/// Event counts of one or more runs.
#[derive(Debug, Default)]
pub struct RunStats {
    /// Acquire calls sent.
    pub calls: u64,
    /// Grants received by clients.
    pub grants: u64,
    /// Grants received after waiting.
    pub waits: u64,
    /// Calls that ended as deadlock victims.
    pub victims: u64,
    /// Writes through `LOCK.GUARD`.
    pub writes: u64,
    /// Changes to locks on the upstream.
    pub changes: u64,
    /// EXTEND commands that returned 1.
    pub extensions: u64,
    /// Locks released by RELEASE or RELEASEALL.
    pub releases: u64,
    /// Query replies that were compared with the upstream's state.
    pub queries: u64,
    /// Replies in pipelines that were checked.
    pub pipelined: u64,
    /// What polls have returned, by event.
    pub outcomes: BTreeMap<&'static str, u64>,
    /// Grants whose client disconnected instead of polling.
    pub unread_grants: u64,
    pub request_forms: BTreeMap<RequestForm, u64>,
    pub faults: u64,
    pub checks: RefCell<CheckCounts<Check>>,
}

impl RunStats {
    pub fn merge(&mut self, other: RunStats) {
        self.calls += other.calls;
        self.grants += other.grants;
        self.waits += other.waits;
        self.victims += other.victims;
        self.writes += other.writes;
        self.changes += other.changes;
        self.faults += other.faults;
        self.extensions += other.extensions;
        self.releases += other.releases;
        self.pipelined += other.pipelined;
        self.queries += other.queries;
        self.unread_grants += other.unread_grants;
        for (event, count) in other.outcomes {
            *self.outcomes.entry(event).or_default() += count;
        }
        for (form, count) in other.request_forms {
            *self.request_forms.entry(form).or_default() += count;
        }
        self.checks.get_mut().merge(other.checks.into_inner());
    }
}

impl fmt::Display for RunStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RunStats { calls, grants, waits, victims, writes, changes, extensions, releases, .. } = self;
        write!(f, "{calls} calls, {grants} grants, {waits} waits, {victims} victims, {writes} guarded writes, ")?;
        write!(f, "{changes} changes, {extensions} extensions, {releases} releases, {} queries, ", self.queries)?;
        write!(f, "outcomes {:?}, {} unread grants, ", self.outcomes, self.unread_grants)?;
        write!(f, "requests {:?}, ", self.request_forms)?;
        write!(f, "{} pipelined replies, {} faults\n{}", self.pipelined, self.faults, self.checks.borrow())
    }
}
