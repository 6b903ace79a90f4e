//! What this node has seen of each master's runs: when it lost contact, and whether the master came back with its recent data. No I/O.
//!
//! Masters that are restarted in quick succession are all guarded before the first guard can be reviewed, so none could vouch for another.
//! While a master is missing, the node therefore keeps writing a *mark* to the others. One that restarts and still has its latest mark has
//! kept what it had when the first one stopped.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::quorum::fan_out::MAX_MASTERS;
use lockgate_core::domain::{Db, FastMap};

/// How long marks are written after a master has come back. It covers the time until that master's guard is first reviewed.
const RECENT_RESTART: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub struct Mark {
    /// Increases with every mark.
    pub number: u64,
    pub sent_at: Instant,
}

#[derive(Default)]
struct Run {
    id: Option<Arc<[u8]>>,
    /// When contact was lost, unless the run has answered since.
    lost_at: Option<Instant>,
    /// The latest mark that the run has confirmed.
    mark: Option<Mark>,
    /// For each database, a time by which the run's restart guard is over.
    guard_ends: FastMap<Db, Instant>,
}

struct Restart {
    seen_at: Instant,
    /// The previous run. It has a mark only if the new run has kept that mark.
    previous: Run,
}

#[derive(Default)]
struct Contact {
    run: Run,
    restart: Option<Restart>,
}

/// A master's index, and the run ID for which a statement is meant.
pub type MasterRun<'a> = (usize, &'a Option<Rc<[u8]>>);

#[derive(Default)]
pub struct Contacts([Contact; MAX_MASTERS]);

impl Contacts {
    /// Returns whether the master was in contact until now.
    pub fn mark_lost(&mut self, index: usize, now: Instant) -> bool {
        let lost_at = &mut self.0[index].run.lost_at;
        let was_in_contact = lost_at.is_none();
        lost_at.get_or_insert(now);
        was_in_contact
    }

    /// Records that a read of the mark, sent at `sent_at`, has found `stored`. Returns whether the master is new or back.
    pub fn record_reply(&mut self, (index, id): MasterRun<'_>, stored: Option<u64>, sent_at: Instant) -> bool {
        let Contact { run, restart } = &mut self.0[index];
        if run.id.as_deref() == id.as_deref() {
            return run.lost_at.take_if(|lost_at| *lost_at <= sent_at).is_some();
        }
        let mut previous = std::mem::replace(run, Run { id: id.as_deref().map(Arc::from), ..Run::default() });
        let is_kept = |mark: &Mark| stored >= Some(mark.number);
        previous.mark = previous.mark.filter(is_kept);
        *restart = previous.id.is_some().then_some(Restart { seen_at: sent_at, previous });
        true
    }

    /// Records the outcome of writing a mark: `None` if the master refused it.
    pub fn set_mark(&mut self, index: usize, mark: Option<Mark>) {
        self.0[index].run.mark = mark;
    }

    pub fn set_guard_end(&mut self, (index, id): MasterRun<'_>, db: Db, end: Instant) {
        let run = &mut self.0[index].run;
        if run.id.as_deref() == id.as_deref() {
            run.guard_ends.insert(db, end);
        }
    }

    pub fn has_recent_restart(&self, now: Instant) -> bool {
        self.0.iter().flat_map(|contact| &contact.restart).any(|restart| now < restart.seen_at + RECENT_RESTART)
    }

    pub fn needs_marks(&self, now: Instant) -> bool {
        self.has_recent_restart(now) || self.0.iter().any(|contact| contact.run.lost_at.is_some())
    }

    /// If `witness` has restarted but kept all that it had when `guarded` stopped, returns when the guard of its previous run ended.
    /// `founders` are the run IDs that never had a guard in `db`.
    pub fn guard_end_before_restart(
        &self,
        witness: MasterRun<'_>,
        guarded: MasterRun<'_>,
        (db, founders): (Db, &[String]),
    ) -> Option<Instant> {
        let Run { id, mark, guard_ends, .. } = self.previous_run(witness)?;
        let marked_at = mark.as_ref()?.sent_at;
        if marked_at < self.previous_run(guarded)?.lost_at? {
            return None;
        }
        let is_founder = founders.iter().any(|founder| Some(founder.as_bytes()) == id.as_deref());
        if is_founder { Some(marked_at) } else { guard_ends.get(&db).copied() }
    }

    fn previous_run(&self, (index, id): MasterRun<'_>) -> Option<&Run> {
        let Contact { run, restart } = &self.0[index];
        restart.as_ref().filter(|_| run.id.as_deref() == id.as_deref()).map(|restart| &restart.previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Master 0 stops at 10 ms. Master 1 gets mark 7 at `marked_ms`, and restarts with the mark `stored`.
    fn vouches(marked_ms: u64, stored: Option<u64>, founders: &[String]) -> bool {
        let start = Instant::now();
        let mut contacts = Contacts::default();
        let at = |ms| start + Duration::from_millis(ms);
        let [a1, a2, b1, b2] = ["a1", "a2", "b1", "b2"].map(|id| Some(Rc::from(id.as_bytes())));
        contacts.record_reply((0, &a1), None, at(0));
        contacts.record_reply((1, &b1), None, at(0));
        assert!(!contacts.needs_marks(at(1)));
        contacts.mark_lost(0, at(10));
        assert!(contacts.needs_marks(at(10)));
        contacts.set_mark(1, Some(Mark { number: 7, sent_at: at(marked_ms) }));
        contacts.record_reply((0, &a2), None, at(30));
        contacts.record_reply((1, &b2), stored, at(40));
        assert!(!contacts.needs_marks(at(40) + RECENT_RESTART));
        assert_eq!(contacts.guard_end_before_restart((1, &b1), (0, &a2), (0, founders)), None, "another run");
        contacts.guard_end_before_restart((1, &b2), (0, &a2), (0, founders)).is_some()
    }

    #[test]
    fn a_restarted_master_vouches_only_with_a_mark_from_after_the_other_one_stopped() {
        let founders = ["b1".to_owned()];
        assert!(vouches(20, Some(7), &founders) && vouches(20, Some(8), &founders));
        assert!(!vouches(20, Some(6), &founders) && !vouches(20, None, &founders), "it has older data");
        assert!(!vouches(9, Some(7), &founders), "it may have lost a lock that both got after the mark");
        assert!(!vouches(20, Some(7), &[]), "its previous run may have been guarded");
    }
}
