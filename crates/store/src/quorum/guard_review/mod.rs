//! Ends a restart guard early: at the latest lease end that the other masters, the *witnesses*, have.
//!
//! A lease that the restarted master voted for is also on a witness, or that witness has lost it too and is guarded until it ends. So the
//! guard may end with the witnesses' leases and guards. The result is stored in the restart record, where nodes of any version honour it.

mod contacts;
mod leases;
mod record;

pub use leases::LockKeySettings;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join, join_all};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::fan_out::MAX_VOTE_AGE;
use super::round::Quorum;
use super::runs::run_id_or_placeholder;
use crate::companion::restart_mark_key;
use crate::error::ErrorKind;
use crate::reply::Reply;
use contacts::{Contacts, Mark};
use leases::{LeaseScan, ReviewError, end_after, refusal, request};
use lockgate_core::domain::Db;
use lockgate_upstream::call::caller::LinkCaller;
use record::{GuardRecord, bind};

/// How long a new run must have been seen before the witnesses are read. Until then, a vote of the previous run could still complete a
/// grant whose request has not reached any witness.
const SETTLE_TIME: Duration = MAX_VOTE_AGE.saturating_add(Duration::from_millis(100));
const MARK_INTERVAL: Duration = Duration::from_millis(250);
/// The pause between reviews after a restart. Later it doubles, while releases may still shorten a guard.
const MIN_REVIEW_PAUSE: Duration = Duration::from_millis(500);
const MAX_REVIEW_PAUSE: Duration = Duration::from_secs(60);
/// A pause is at least this many times as long as the review, which limits the load of scanning a large database.
const PAUSE_PER_REVIEW_TIME: u32 = 4;
/// A guard is not rewritten to gain less than this.
const MIN_GAIN: Duration = Duration::from_secs(1);

/// Reviews the restart guards of a quorum's masters.
pub struct GuardReview {
    quorum: Arc<Quorum>,
    contacts: Mutex<Contacts>,
    contact_changed: watch::Sender<()>,
    last_mark: AtomicU64,
}

/// What a review needs to know about the upstream.
struct Upstream<'a> {
    /// Returns a caller for each master, as Lockgate's own user.
    masters_in: &'a dyn Fn(Db) -> Vec<LinkCaller>,
    default_db: Db,
    lock_keys: LockKeySettings<'a>,
}

impl GuardReview {
    pub(crate) fn new(quorum: Arc<Quorum>) -> GuardReview {
        // Starting at the time keeps a mark of an earlier process with this node's name from passing as a later one.
        let last_mark = AtomicU64::new(quorum.fences.upstream_now_us());
        GuardReview { quorum, contacts: Mutex::default(), contact_changed: watch::Sender::new(()), last_mark }
    }

    /// Reports that a connection to the master at `index` has ended or failed. Without such reports, only restarts before `run` are reviewed.
    pub fn on_connection_lost(&self, index: usize) {
        self.contacts.lock().mark_lost(index, Instant::now());
        self.contact_changed.send_replace(());
    }

    /// Reviews the guards whenever a master has restarted, until dropped. `caller_for` connects as Lockgate's own user.
    pub async fn run(&self, caller_for: impl Fn(Db) -> LinkCaller, default_db: Db, lock_keys: LockKeySettings<'_>) {
        let masters_in = |db| caller_for(db).quorum_callers().unwrap_or_default().to_vec();
        self.run_on(&Upstream { masters_in: &masters_in, default_db, lock_keys }).await;
    }

    fn run_on<'a>(&'a self, upstream: &'a Upstream<'a>) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let masters = (upstream.masters_in)(upstream.default_db);
            let contacts = masters.iter().enumerate().map(|(index, master)| self.keep_contact(index, master));
            join(join_all(contacts), self.review_repeatedly(upstream)).await;
        })
    }

    fn guard_ms(&self) -> u64 {
        self.quorum.restart_guard.duration_ms.load(Ordering::Relaxed)
    }

    /// Whether a guard lasts long enough for a review to shorten it.
    fn is_useful(&self) -> bool {
        Duration::from_millis(self.guard_ms()) > SETTLE_TIME + MIN_GAIN
    }

    /// Follows the runs of one master, and writes marks to it while any master is missing or has just restarted.
    async fn keep_contact(&self, index: usize, master: &LinkCaller) {
        let mut changes = self.contact_changed.subscribe();
        loop {
            if self.is_useful() {
                match self.exchange_mark(index, master).await {
                    Ok(()) => {}
                    Err(ReviewError::Refused(line)) if !is_transient(&line) => {
                        // The master is there, but Lockgate's account may not use it.
                        self.contacts.lock().record_reply((index, &None), None, Instant::now());
                    }
                    Err(_) => {
                        let is_news = self.contacts.lock().mark_lost(index, Instant::now());
                        self.contact_changed.send_if_modified(|()| is_news);
                    }
                }
            }
            let needs_marks = self.is_useful() && self.contacts.lock().needs_marks(Instant::now());
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                () = sleep(MARK_INTERVAL), if needs_marks => {}
            }
        }
    }

    async fn exchange_mark(&self, index: usize, master: &LinkCaller) -> Result<(), ReviewError> {
        let (master, run) = bind(master).await?;
        let key = restart_mark_key(&self.quorum.node);
        let sent_at = Instant::now();
        let stored = match request(&master, &[b"GET", &key]).await? {
            Reply::Text(text) => String::from_utf8_lossy(&text).parse().ok(),
            Reply::Nil => None,
            other => return Err(refusal(other)),
        };
        if self.contacts.lock().record_reply((index, &run.id), stored, sent_at) {
            self.contact_changed.send_replace(());
        }
        if self.contacts.lock().needs_marks(Instant::now()) {
            let mark = Mark { number: self.last_mark.fetch_add(1, Ordering::Relaxed) + 1, sent_at: Instant::now() };
            let number = mark.number.to_string();
            let lease = self.guard_ms().to_string();
            let reply = request(&master, &[b"SET", &key, number.as_bytes(), b"PX", lease.as_bytes()]).await?;
            self.contacts.lock().set_mark(index, matches!(reply, Reply::Text(_)).then_some(mark));
        }
        Ok(())
    }

    async fn review_repeatedly(&self, upstream: &Upstream<'_>) {
        let mut changes = self.contact_changed.subscribe();
        let mut pause = Duration::ZERO;
        loop {
            let started_at = Instant::now();
            let mut has_guards = false;
            if self.is_useful() {
                for db in databases_in_use(upstream).await {
                    has_guards |= self.review_database(upstream, db).await;
                }
            }
            let is_recent = self.contacts.lock().has_recent_restart(Instant::now());
            pause = if is_recent { MIN_REVIEW_PAUSE } else { (pause * 2).clamp(MIN_REVIEW_PAUSE, MAX_REVIEW_PAUSE) };
            tokio::select! {
                biased;
                _ = changes.changed() => pause = Duration::ZERO,
                () = sleep(pause.max(started_at.elapsed() * PAUSE_PER_REVIEW_TIME)), if has_guards => {}
            }
        }
    }

    /// Shortens the guards in `db` as far as the witnesses allow. Returns whether a guard may remain.
    async fn review_database(&self, upstream: &Upstream<'_>, db: Db) -> bool {
        let masters = (upstream.masters_in)(db);
        let guard_ms = self.guard_ms();
        let records = join_all(masters.iter().map(|master| GuardRecord::read(master, guard_ms))).await;
        let Ok(mut records) = records.into_iter().collect::<Result<Vec<_>, _>>() else { return true };
        if records.iter().all(|record| record.guard_end.is_none()) {
            return false;
        }
        let mut lease_ends = vec![None; records.len()];
        let mut has_guards = false;
        for index in 0..records.len() {
            if records[index].guard_end.is_none_or(|end| end > Instant::now()) {
                has_guards = true;
                if let Err((master, why)) = self.review_guard(upstream, db, &mut records, &mut lease_ends, index).await
                {
                    let guarded = index + 1;
                    let master = master + 1;
                    tracing::info!(
                        db,
                        "the restart guard of master {guarded} stays, because of master {master}: {why}"
                    );
                }
            }
            if let Some(end) = records[index].guard_end {
                self.contacts.lock().set_guard_end((index, &records[index].run.id), db, end);
            }
        }
        has_guards
    }

    /// Shortens the guard of the master at `index`. `lease_ends` caches the scans. The error names the master that prevented it.
    async fn review_guard(
        &self,
        upstream: &Upstream<'_>,
        db: Db,
        records: &mut [GuardRecord],
        lease_ends: &mut [Option<Instant>],
        index: usize,
    ) -> Result<(), (usize, ReviewError)> {
        let current_end = records[index].guard_end.unwrap_or_else(|| end_after(self.guard_ms()));
        let is_gain = |end: Instant| end + MIN_GAIN < current_end;
        let Some(mut end) = self.witness_guards_end(db, records, index).filter(|end| is_gain(*end)) else {
            return Ok(());
        };
        if !self.may_review(db, records, index).await {
            return Ok(());
        }
        for witness in (0..records.len()).filter(|witness| *witness != index) {
            if lease_ends[witness].is_none() {
                let master = &records[witness].master;
                let lock_keys = upstream.lock_keys;
                let scan = LeaseScan { master, has_data: witness == 0, lock_keys };
                lease_ends[witness] = Some(scan.latest_end().await.map_err(|why| (witness, why))?);
            }
            end = lease_ends[witness].map_or(end, |lease_end| lease_end.max(end));
        }
        let record = &mut records[index];
        if is_gain(end) && record.shorten(end).await.map_err(|why| (index, why))? {
            self.quorum.restart_guard.used_run_ids.record_and_mark_on_master(db, index, &record.master, &record.run);
            let master = index + 1;
            let left = end.saturating_duration_since(Instant::now());
            tracing::info!(db, "the restarted master {master} counts again in {left:.1?}");
        }
        Ok(())
    }

    /// A time by which every lease has ended that both the master at `index` and a witness may have lost. `None` if there is no bound.
    fn witness_guards_end(&self, db: Db, records: &[GuardRecord], index: usize) -> Option<Instant> {
        let contacts = self.contacts.lock();
        let guarded = (index, &records[index].run.id);
        let mut witnesses = records.iter().enumerate().filter(|(witness, _)| *witness != index);
        witnesses.try_fold(Instant::now(), |latest, (witness, record)| {
            let earlier = contacts.guard_end_before_restart((witness, &record.run.id), guarded, (db, &record.founders));
            let end = record.guard_end?;
            Some(latest.max(earlier.map_or(end, |earlier| earlier.min(end))))
        })
    }

    async fn may_review(&self, db: Db, records: &[GuardRecord], index: usize) -> bool {
        let GuardRecord { master, run, guard_end, .. } = &records[index];
        let used = &self.quorum.restart_guard.used_run_ids;
        if run.observed_uptime < SETTLE_TIME {
            return false;
        }
        // A master without a record has not always restarted. The next ballot lifts a founder's guard, and an operator deletes the records
        // of running masters to reset the quorum.
        let mut founders = records.iter().flat_map(|record| &record.founders);
        guard_end.is_some()
            || (!founders.any(|founder| founder.as_bytes() == run_id_or_placeholder(run))
                && used.refresh_from_master(db, index, master, run).await.is_ok()
                && !used.contains(db, index, run))
    }
}

fn is_transient(line: &str) -> bool {
    matches!(ErrorKind::from_line(line.as_bytes()), ErrorKind::Busy | ErrorKind::Unavailable)
}

/// The databases that may have locks: those with keys on a master that holds no data.
async fn databases_in_use(upstream: &Upstream<'_>) -> Vec<Db> {
    let masters = (upstream.masters_in)(upstream.default_db);
    let mut dbs = vec![upstream.default_db];
    for reply in join_all(masters.iter().skip(1).map(|master| request(master, &[b"INFO", b"keyspace"]))).await {
        let Ok(Reply::Text(info)) = reply else { continue };
        let number = |line: &str| line.strip_prefix("db")?.split_once(':')?.0.parse::<Db>().ok();
        dbs.extend(String::from_utf8_lossy(&info).lines().filter_map(number));
    }
    dbs.sort_unstable();
    dbs.dedup();
    dbs
}
