//! Upstream health: round trips, failures and `INFO` figures of each master, turned into a score from 0 to 100 with reasons.
//! Only the probe does I/O.

mod alerts;
mod certificates;
mod details;
mod masters;
mod probe;
mod score;
mod votes;
pub mod webhook;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

pub use alerts::{Alert, Alerts};
pub use details::Details;
pub use masters::{LockSharing, MasterList, ProbedMasters, combine};
pub use probe::Prober;
pub use score::{HealthReason, Report, Status, judge};
pub use votes::{VoteChecks, VoteProblem};

use crate::domain::Moment;
use crate::protocol::frame::Value;
use crate::tls::{TlsInUse, ValidityPeriod};
use crate::upstream::servers::{ServerStanding, Servers};

/// How many round-trip times are recorded.
const TRIPS_MAX: usize = 12;
/// How many connection failures are recorded.
const FAILURES_MAX: usize = 100;
/// How long a connection failure lowers the score, in ms.
pub(crate) const FAILURES_COUNT_MS: u64 = 60_000;
/// `INFO` is polled for this long after a client last requested health details, in ms.
const ASKED_FOR_MS: u64 = 60_000;
/// How long a health request waits for a fresh `INFO` reply.
const FRESH_MAX: Duration = Duration::from_millis(500);
/// How long a denied command is not sent again, in ms. Each denial adds an entry to the upstream's ACL LOG.
const REFUSED_FOR_MS: u64 = 600_000;

/// The thresholds for lowering the health score and for sending alerts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthLimits {
    /// How often `INFO` is polled while health details are in demand, in ms.
    pub check_interval_ms: u64,
    /// A longer round trip lowers the score, in ms.
    pub timeout_threshold_ms: u64,
    /// Memory use of at least this percentage of `maxmemory` lowers the score.
    pub memory_threshold: u8,
    /// More slow commands than this between two checks lower the score.
    pub max_slow_queries: u64,
    /// An alert is sent after this many consecutive checks with a worse status.
    pub error_threshold: u32,
    /// A recovery is reported after this many consecutive checks with a better status.
    pub recovery_threshold: u32,
}

impl Default for HealthLimits {
    fn default() -> Self {
        HealthLimits {
            check_interval_ms: 5000,
            timeout_threshold_ms: 1000,
            memory_threshold: 80,
            max_slow_queries: 10,
            error_threshold: 5,
            recovery_threshold: 3,
        }
    }
}

/// The measurements of one upstream server from which its score is computed.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SeenUpstream {
    /// Why the server is unreachable; `None` while the watch link is connected.
    pub away: Option<String>,
    /// Why the server cannot grant locks although it replies, as found by its probe.
    pub unusable: Option<&'static str>,
    /// Whether the server was ever reached.
    pub was_met: bool,
    /// The latest round-trip times in µs, oldest first.
    pub trips_us: VecDeque<u64>,
    /// When the oldest unanswered probe was sent.
    pub asked_at: Option<Moment>,
    /// The times at which links or connection attempts failed.
    pub failures: VecDeque<Moment>,
    /// The latest `INFO` reply and when it arrived.
    pub details: Option<(Moment, Details)>,
    /// The highest number of replicas seen so far.
    pub replicas_most: u64,
    /// The ID of the newest slow log entry.
    pub slow_last: Option<i64>,
    /// The number of slow commands between the last two checks.
    pub slow_commands: Option<u64>,
}

/// The number of dedicated links in use, and their limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PoolUse {
    pub used: u64,
    /// The limit; 0 if unknown.
    pub most: u64,
}

/// The health record of one upstream, shared by all threads.
#[derive(Debug, Default)]
pub struct Health {
    limits: HealthLimits,
    seen: Mutex<SeenUpstream>,
    asked: Mutex<Interest>,
    pool: OnceLock<(Arc<AtomicUsize>, usize)>,
    servers: OnceLock<Servers>,
    tls: OnceLock<TlsInUse>,
    wanted: Notify,
    came: Notify,
}

/// Tracks the demand for health details, and when the upstream was last polled for them.
#[derive(Debug, Default)]
struct Interest {
    /// When a client last requested details.
    wanted_at: Option<Moment>,
    /// Details are polled even if no client requests them.
    always: bool,
    /// When the upstream was last polled.
    asked_at: Option<Moment>,
    info_refused_at: Option<Moment>,
    slow_refused_at: Option<Moment>,
}

/// The commands to send in one health poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Questions {
    /// `INFO`
    pub info: bool,
    /// `SLOWLOG GET 1`
    pub slow: bool,
}

impl Health {
    pub fn new(limits: HealthLimits) -> Self {
        Health { limits, ..Health::default() }
    }

    pub fn limits(&self) -> &HealthLimits {
        &self.limits
    }

    /// Sets the counter of dedicated links in use, and their limit.
    pub fn knows_pool(&self, used: Arc<AtomicUsize>, most: usize) {
        // Set once, at startup.
        let _ = self.pool.set((used, most));
    }

    /// Sets the upstream servers whose circuit breakers are reported.
    pub fn knows_servers(&self, servers: Servers) {
        // Set once, at startup.
        let _ = self.servers.set(servers);
    }

    /// Sets the TLS configurations whose certificates are monitored. Only the first call has an effect.
    pub fn set_tls(&self, tls: TlsInUse) {
        let _ = self.tls.set(tls);
    }

    /// The validity periods of the certificates and revocation lists in use.
    pub fn validity_periods(&self) -> Vec<ValidityPeriod> {
        self.tls.get().map(TlsInUse::periods).unwrap_or_default()
    }

    /// The upstream's servers, in the order of their addresses.
    pub fn servers(&self) -> Vec<ServerStanding> {
        self.servers.get().map(Servers::standings).unwrap_or_default()
    }

    /// Records that the watch link or probe is connected.
    pub fn is_there(&self) {
        let mut seen = self.seen();
        (seen.away, seen.was_met, seen.asked_at) = (None, true, None);
    }

    fn set_unusable(&self, why: Option<&'static str>) {
        self.seen().unusable = why;
    }

    /// Records that the connection was lost or could not be established.
    pub fn failed(&self, why: &str, now: Moment) {
        let mut seen = self.seen();
        (seen.away, seen.asked_at) = (Some(why.to_owned()), None);
        if seen.failures.len() == FAILURES_MAX {
            seen.failures.pop_front();
        }
        seen.failures.push_back(now);
    }

    /// Records that a probe was sent, which the upstream should answer immediately.
    pub fn asks(&self, now: Moment) {
        self.seen().asked_at.get_or_insert(now);
    }

    /// Records the reply to the probe that was sent at `sent_at`.
    pub fn answered(&self, asked: Moment, now: Moment) {
        let mut seen = self.seen();
        seen.asked_at = None;
        if seen.trips_us.len() == TRIPS_MAX {
            seen.trips_us.pop_front();
        }
        seen.trips_us.push_back(now.since_us(asked));
    }

    /// Returns the commands to send if a poll is due, and records the poll as started.
    pub fn questions(&self, now: Moment) -> Option<Questions> {
        let mut asked = self.asked();
        let within = |at: Option<Moment>, ms: u64| at.is_some_and(|at| now.since_us(at) < ms.saturating_mul(1000));
        let is_wanted = asked.always || within(asked.wanted_at, ASKED_FOR_MS);
        if !is_wanted || within(asked.asked_at, self.limits.check_interval_ms) {
            return None;
        }
        asked.asked_at = Some(now);
        let questions = Questions {
            info: !within(asked.info_refused_at, REFUSED_FOR_MS),
            slow: !within(asked.slow_refused_at, REFUSED_FOR_MS),
        };
        (questions.info || questions.slow).then_some(questions)
    }

    /// Records the reply to `INFO`; `None` if the command was denied.
    pub fn told(&self, info: Option<&str>, now: Moment) {
        let Some(info) = info else { return self.asked().info_refused_at = Some(now) };
        let details = Details::read(info);
        let mut seen = self.seen();
        seen.replicas_most = seen.replicas_most.max(details.replicas);
        seen.details = Some((now, details));
        drop(seen);
        self.came.notify_waiters();
    }

    /// Records the ID of the newest slow log entry, which is -1 for an empty log; `None` if the command was denied.
    pub fn told_slow(&self, newest: Option<i64>, now: Moment) {
        let Some(newest) = newest else { return self.asked().slow_refused_at = Some(now) };
        let mut seen = self.seen();
        // IDs start again from 0 after a server restart, so the difference can be negative.
        seen.slow_commands = seen.slow_last.map(|last| u64::try_from(newest - last).unwrap_or(0));
        seen.slow_last = Some(newest);
    }

    /// Keeps polling for details even if no client requests them.
    pub fn is_always_wanted(&self) {
        self.asked().always = true;
    }

    /// Records a request for details, which starts polling and keeps it going for later requests.
    pub fn is_asked_for(&self, now: Moment) {
        self.asked().wanted_at = Some(now);
        self.wanted.notify_one();
    }

    /// Requests details, and waits up to half a second for them unless they are fresh or unobtainable.
    pub async fn is_fresh(&self, now: Moment) {
        let came = self.came.notified();
        self.is_asked_for(now);
        let is_known = self
            .seen()
            .details
            .as_ref()
            .is_some_and(|(at, _)| now.since_us(*at) < self.limits.check_interval_ms.saturating_mul(1000));
        if !is_known && self.seen().away.is_none() && self.asked().info_refused_at.is_none() {
            // On a timeout, the report uses the details that are already known.
            let _ = tokio::time::timeout(FRESH_MAX, came).await;
        }
    }

    /// Resolves when details are requested, so that a poll may be due.
    pub async fn wanted(&self) {
        self.wanted.notified().await;
    }

    /// Computes the health report from the current measurements.
    pub fn report(&self, misfit: Option<String>, now: Moment) -> Report {
        judge(&self.seen(), misfit.as_deref(), self.pool(), &self.limits, now)
    }

    /// The use of dedicated upstream connections.
    pub fn pool(&self) -> PoolUse {
        self.pool.get().map_or(PoolUse::default(), |(used, most)| PoolUse {
            used: used.load(Ordering::Relaxed) as u64,
            most: *most as u64,
        })
    }

    fn seen(&self) -> MutexGuard<'_, SeenUpstream> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn asked(&self) -> MutexGuard<'_, Interest> {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The newest id in a reply to `SLOWLOG GET`, -1 if the log is empty; `None` for an error.
pub fn newest_slow(reply: Option<&Value<'_>>) -> Option<i64> {
    match reply?.as_array()?.first() {
        Some(newest) => newest.as_array()?.first()?.as_integer(),
        None => Some(-1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::default().plus_ms(ms)
    }

    const BOTH: Option<Questions> = Some(Questions { info: true, slow: true });

    #[test]
    fn the_upstream_is_asked_only_while_somebody_wants_to_know_and_not_too_often() {
        let health = Health::default();
        assert_eq!(health.questions(at(0)), None, "no details were requested");
        health.is_asked_for(at(10));
        assert_eq!(health.questions(at(10)), BOTH);
        assert_eq!(health.questions(at(4000)), None, "the last poll is too recent");
        assert_eq!(health.questions(at(5100)), BOTH);
        assert_eq!(health.questions(at(61_000)), None, "the last request was over a minute ago");
        health.is_always_wanted();
        assert_eq!(health.questions(at(61_000)), BOTH);
    }

    #[test]
    fn what_is_refused_is_not_asked_again_for_a_while() {
        let health = Health::default();
        health.is_always_wanted();
        health.told_slow(None, at(0));
        assert_eq!(health.questions(at(1)), Some(Questions { info: true, slow: false }));
        health.told(None, at(5000));
        assert_eq!(health.questions(at(6000)), None);
        assert_eq!(health.questions(at(600_001)), Some(Questions { info: false, slow: true }));
    }

    #[test]
    fn slow_commands_are_counted_from_look_to_look() {
        let health = Health::default();
        let counts: Vec<_> = [7, 7, 12, 1]
            .map(|newest| {
                health.told_slow(Some(newest), at(0));
                health.seen().slow_commands
            })
            .into();
        assert_eq!(counts, [None, Some(0), Some(5), Some(0)]);
    }
}
