//! Computes the health score and its reasons from the measurements. No I/O.

use super::{Details, FAILURES_COUNT_MS, HealthLimits, PoolUse, SeenUpstream};
use crate::domain::Moment;

/// The overall health status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    /// There are no problems, or only minor ones.
    Ok,
    /// Locks work, but the upstream needs attention.
    Degraded,
    /// No lock can be granted.
    Down,
}

impl Status {
    /// The status as it appears in replies.
    pub fn name(self) -> &'static str {
        match self {
            Status::Ok => "ok",
            Status::Degraded => "degraded",
            Status::Down => "down",
        }
    }
}

/// One problem that lowers the health score.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthReason {
    /// A machine-readable identifier.
    pub code: &'static str,
    /// The points subtracted from the score.
    pub costs: u8,
    /// What is wrong and what to check.
    pub says: String,
}

/// The health of an upstream: status, score, reasons and measurements.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    pub status: Status,
    /// From 0 to 100.
    pub score: u8,
    /// Sorted by penalty, highest first.
    pub reasons: Vec<HealthReason>,
    /// The last round trip, in ms.
    pub round_trip_ms: Option<f64>,
    /// The age in ms and the content of the latest `INFO` reply.
    pub details: Option<(u64, Details)>,
    /// The highest number of replicas seen so far.
    pub replicas_most: u64,
    /// The number of slow commands between the last two checks.
    pub slow_commands: Option<u64>,
    /// The address and report of each master of a cluster or a quorum; empty for a single master.
    pub masters: Vec<(String, Report)>,
}

impl Report {
    /// The score and status that `reasons` add up to, without measurements.
    pub(super) fn of(mut reasons: Vec<HealthReason>) -> Report {
        reasons.sort_by_key(|reason| std::cmp::Reverse(reason.costs));
        let score = reasons.iter().fold(100u8, |score, reason| score.saturating_sub(reason.costs));
        let status = match reasons.first() {
            Some(reason) if reason.costs == DOWN => Status::Down,
            _ if score < FINE => Status::Degraded,
            _ => Status::Ok,
        };
        Report {
            status,
            score,
            reasons,
            round_trip_ms: None,
            details: None,
            replicas_most: 0,
            slow_commands: None,
            masters: Vec::new(),
        }
    }

    /// The report for the server at `address`: its own if there are several masters, otherwise this one.
    pub fn for_server(&self, address: &str) -> Option<&Report> {
        if self.masters.is_empty() {
            return Some(self);
        }
        self.masters.iter().find(|(master, _)| master == address).map(|(_, report)| report)
    }
}

/// The penalty for a problem that stops all grants.
pub(super) const DOWN: u8 = 100;
/// A lower score makes the status `degraded`.
const FINE: u8 = 80;

/// Scores the measurements. `incompatibility` is the reason why the upstream cannot be used for locks, if there is one.
pub fn judge(seen: &SeenUpstream, misfit: Option<&str>, pool: PoolUse, limits: &HealthLimits, now: Moment) -> Report {
    let mut reasons = Vec::new();
    let mut because = |code, costs, says: String| reasons.push(HealthReason { code, costs, says });
    match (&seen.away, misfit.or(seen.unusable)) {
        (_, Some(misfit)) => because("misfit", DOWN, misfit.to_owned()),
        (Some(why), None) => because("away", DOWN, format!("the upstream cannot be reached: {why}")),
        (None, None) if !seen.was_met => because("away", DOWN, "not connected to the upstream yet".to_owned()),
        (None, None) => {}
    }
    if let Some((costs, says)) = of_round_trips(seen, limits, now) {
        because("slow_answers", costs, says);
    }
    let failures = seen.failures.iter().filter(|at| now.since_us(**at) < FAILURES_COUNT_MS * 1000).count();
    if failures > 0 {
        let costs = u8::try_from(failures * 5).unwrap_or(u8::MAX).min(30);
        because("failures", costs, format!("upstream connection failures in the last minute: {failures}"));
    }
    if let Some((_, details)) = &seen.details {
        of_details(details, seen.replicas_most, limits, &mut because);
    }
    if let Some(slow) = seen.slow_commands.filter(|slow| *slow > limits.max_slow_queries) {
        because("slow_commands", 10, format!("{slow} slow commands since the last check; see SLOWLOG GET"));
    }
    reasons.extend(of_pool(pool));
    Report {
        round_trip_ms: seen.trips_us.back().map(|us| *us as f64 / 1000.0),
        details: seen.details.clone().map(|(at, details)| (now.since_us(at) / 1000, details)),
        replicas_most: seen.replicas_most,
        slow_commands: seen.slow_commands,
        ..Report::of(reasons)
    }
}

pub(super) fn of_pool(PoolUse { used, most }: PoolUse) -> Option<HealthReason> {
    (most > 0 && used * 10 >= most * 9).then(|| HealthReason {
        code: "pool",
        costs: 15,
        says: format!("{used} of {most} dedicated upstream connections are in use; raise links.own_max"),
    })
}

/// The penalty and message for slow replies. Uses the median of the last three round trips, so one outlier is ignored. An unanswered probe
/// counts with the time that it has waited so far.
fn of_round_trips(seen: &SeenUpstream, limits: &HealthLimits, now: Moment) -> Option<(u8, String)> {
    let waits_us = seen.asked_at.map(|at| now.since_us(at));
    let limit_us = limits.timeout_threshold_ms.saturating_mul(1000);
    if let Some(us) = waits_us.filter(|us| *us > limit_us) {
        return Some((40, format!("no reply from the upstream for {} ms", us / 1000)));
    }
    let mut last: Vec<u64> = seen.trips_us.iter().rev().take(3).copied().collect();
    last.sort_unstable();
    let middle = *last.get(last.len() / 2)?;
    let (ms, threshold) = (middle as f64 / 1000.0, limits.timeout_threshold_ms);
    match middle {
        us if us > limit_us => {
            Some((40, format!("round trips take {ms:.0} ms, more than health.timeout_threshold = {threshold} ms")))
        }
        us if us > limit_us / 2 => {
            Some((15, format!("round trips take {ms:.0} ms; health.timeout_threshold is {threshold} ms")))
        }
        _ => None,
    }
}

fn of_details(
    details: &Details,
    replicas_most: u64,
    limits: &HealthLimits,
    because: &mut impl FnMut(&'static str, u8, String),
) {
    if details.loading {
        because("loading", 50, "the upstream is still loading its data".to_owned());
    }
    if let Some(share) = details.memory_share() {
        let percent = share * 100.0;
        match percent {
            full if full >= 95.0 => {
                because("memory", 40, format!("{percent:.0} % of maxmemory is in use: writes are about to fail"))
            }
            high if high >= f64::from(limits.memory_threshold) => {
                because("memory", 20, format!("{percent:.0} % of maxmemory is in use"));
            }
            _ => {}
        }
        if !details.policy.is_empty() && details.policy != "noeviction" {
            because(
                "evicts",
                10,
                format!("maxmemory-policy is {}: held locks may be evicted; set noeviction", details.policy),
            );
        }
    }
    if details.replicas < replicas_most {
        because("replicas", 15, format!("{} of {replicas_most} replicas are connected", details.replicas));
    }
    if details.replicas_behind > 0 {
        let says = format!(
            "{} of {} replicas are far behind: a failover to them loses locks",
            details.replicas_behind, details.replicas
        );
        because("replicas_behind", 15, says);
    }
    if !details.append_ok {
        because("append_only_file", 25, "the upstream cannot write its append-only file: is its disk full?".to_owned());
    }
    if !details.snapshot_ok {
        because("snapshot", 15, "the upstream's last snapshot failed (rdb_last_bgsave_status)".to_owned());
    }
    if details.clients_max > 0 && details.clients * 10 >= details.clients_max * 9 {
        because(
            "clients",
            15,
            format!("{} of {} clients are connected upstream (maxclients)", details.clients, details.clients_max),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::default().plus_ms(ms)
    }

    fn met() -> SeenUpstream {
        SeenUpstream { was_met: true, trips_us: [300, 400, 350].into(), ..SeenUpstream::default() }
    }

    fn fine() -> Details {
        Details {
            snapshot_ok: true,
            append_ok: true,
            policy: "noeviction".into(),
            memory_max: 1000,
            ..Details::default()
        }
    }

    fn told(seen: &SeenUpstream) -> (u8, &'static str, Vec<&'static str>) {
        let report = judge(seen, None, PoolUse::default(), &HealthLimits::default(), at(100_000));
        (report.score, report.status.name(), report.reasons.iter().map(|reason| reason.code).collect())
    }

    #[test]
    fn an_upstream_that_answers_is_fine_and_one_that_is_away_is_worth_nothing() {
        assert_eq!(told(&met()), (100, "ok", vec![]));
        assert_eq!(told(&SeenUpstream::default()), (0, "down", vec!["away"]));
        assert_eq!(told(&SeenUpstream { away: Some("connection refused".into()), ..met() }), (0, "down", vec!["away"]));
        let misfit = judge(&met(), Some("it is a replica"), PoolUse::default(), &HealthLimits::default(), at(0));
        assert_eq!((misfit.score, misfit.status, &*misfit.reasons[0].says), (0, Status::Down, "it is a replica"));
    }

    #[test]
    fn slow_answers_count_unless_it_was_a_single_one() {
        assert_eq!(told(&SeenUpstream { trips_us: [300, 5_000_000, 300].into(), ..met() }).0, 100);
        assert_eq!(
            told(&SeenUpstream { trips_us: [300, 600_000, 600_000].into(), ..met() }),
            (85, "ok", vec!["slow_answers"])
        );
        assert_eq!(
            told(&SeenUpstream { trips_us: [2_000_000, 2_000_000].into(), ..met() }),
            (60, "degraded", vec!["slow_answers"])
        );
        assert_eq!(told(&SeenUpstream { asked_at: Some(at(98_500)), ..met() }), (60, "degraded", vec!["slow_answers"]));
        assert_eq!(told(&SeenUpstream { asked_at: Some(at(99_500)), ..met() }).0, 100, "it may still come in time");
    }

    #[test]
    fn failures_count_for_a_minute() {
        let failed =
            |times: &[u64]| told(&SeenUpstream { failures: times.iter().map(|ms| at(*ms)).collect(), ..met() }).0;
        assert_eq!(failed(&[30_000]), 100);
        assert_eq!(failed(&[30_000, 50_000]), 95);
        assert_eq!(failed(&[99_000; 20]), 70);
    }

    #[test]
    fn each_trouble_that_the_upstream_tells_of_has_its_reason() {
        let with =
            |details: Details| told(&SeenUpstream { details: Some((at(0), details)), replicas_most: 2, ..met() });
        let fine = || Details { replicas: 2, ..fine() };
        assert_eq!(with(fine()), (100, "ok", vec![]));
        for (details, score, code) in [
            (Details { memory_used: 790, ..fine() }, 100, None),
            (Details { memory_used: 800, ..fine() }, 80, Some("memory")),
            (Details { memory_used: 990, ..fine() }, 60, Some("memory")),
            (Details { memory_used: 990, memory_max: 0, ..fine() }, 100, None),
            (Details { policy: "allkeys-lru".into(), ..fine() }, 90, Some("evicts")),
            (Details { policy: "allkeys-lru".into(), memory_max: 0, ..fine() }, 100, None),
            (Details { replicas: 1, ..fine() }, 85, Some("replicas")),
            (Details { replicas_behind: 1, ..fine() }, 85, Some("replicas_behind")),
            (Details { append_ok: false, ..fine() }, 75, Some("append_only_file")),
            (Details { snapshot_ok: false, ..fine() }, 85, Some("snapshot")),
            (Details { loading: true, ..fine() }, 50, Some("loading")),
            (Details { clients: 90, clients_max: 100, ..fine() }, 85, Some("clients")),
        ] {
            let (is, _, codes) = with(details.clone());
            assert_eq!((is, codes), (score, code.into_iter().collect()), "{details:?}");
        }
    }

    #[test]
    fn the_heaviest_reason_comes_first_and_the_score_ends_at_nothing() {
        let details = Details { memory_used: 990, snapshot_ok: false, loading: true, append_ok: false, ..fine() };
        let seen = SeenUpstream { details: Some((at(0), details)), slow_commands: Some(11), ..met() };
        let report = judge(&seen, None, PoolUse { used: 9, most: 10 }, &HealthLimits::default(), at(1));
        let costs: Vec<u8> = report.reasons.iter().map(|reason| reason.costs).collect();
        assert_eq!((costs, report.score, report.status), (vec![50, 40, 25, 15, 15, 10], 0, Status::Degraded));
    }
}
