//! Records when each node ran and could reach the master. A recovery's guarantees depend on that.

use std::ops::RangeInclusive;

use crate::limits::Limit;

/// Identifies one run of a node, from its start to its stop.
pub type RunId = usize;

/// The default of `failover.grace`.
pub(super) const GRACE_US: u64 = 3_000_000;
/// The longest pause between two connection attempts.
pub(super) const RECONNECT_US: u64 = 1_000_000;
/// The one-way trips that a node needs to connect to a master and report there.
const REPORT_TRIPS: u64 = 8;
/// The one-way trips of a reply, and of a script that was sent before it arrived and has to be loaded.
const SCRIPT_TRIPS: u64 = 4;
/// The time within which a node learns of an end that bypassed it.
const CONTACT_US: u64 = 2_000_000;
/// The time within which a node stores the name of a lease.
const NAMING_US: u64 = 2_000_000;
/// The time within which a node that is running finds that a peer has crashed, and the one-way trips that it needs to take over.
const DETECTION_US: u64 = 4_000_000;
const TAKEOVER_TRIPS: u64 = 40;

#[derive(Debug)]
struct Run {
    node_index: usize,
    started_us: u64,
    stopped_us: Option<u64>,
    first_fence_us: Option<u64>,
    /// `None` unless it was stopped in an orderly way.
    orderly_stop: Option<OrderlyStop>,
}

#[derive(Debug)]
struct OrderlyStop {
    /// The peers that may have taken over the node's leases.
    heirs: Vec<RunId>,
    ended_us: u64,
}

/// A time during which a node, or every node, could not reach the master. A broken connection is an outage of no length.
#[derive(Debug)]
struct Outage {
    node_index: Option<usize>,
    from_us: u64,
    to_us: u64,
}

/// From the moment at which a node could reach the new master, until the old one was gone.
#[derive(Debug)]
struct Failover {
    from_us: u64,
    to_us: u64,
    /// When the first round on this master or a later one was complete.
    recovered_us: u64,
    /// A node that starts beside the new master waits for every earlier one: its roster lists them, or it has none.
    awaits_earlier_nodes: bool,
    /// The old master was still being recovered, so each master may have had a round without the other's nodes.
    has_concurrent_rounds: bool,
    /// The new master lists a node that had left the roster of the old one.
    lists_departed_node: bool,
}

#[derive(Debug)]
pub struct Availability {
    runs: Vec<Run>,
    outages: Vec<Outage>,
    failovers: Vec<Failover>,
    /// When the fence counter last jumped ahead.
    fence_jump_us: Option<u64>,
    max_latency_us: u64,
}

impl Availability {
    pub fn new(max_latency_ms: u64) -> Self {
        // Timers fire up to a millisecond late.
        let max_latency_us = (max_latency_ms + 1) * 1000;
        Availability {
            runs: Vec::new(),
            outages: Vec::new(),
            failovers: Vec::new(),
            fence_jump_us: None,
            max_latency_us,
        }
    }

    pub fn on_started(&mut self, node_index: usize, now_us: u64) {
        self.runs.push(Run {
            node_index,
            started_us: now_us,
            stopped_us: None,
            first_fence_us: None,
            orderly_stop: None,
        });
    }

    pub fn on_stopped(&mut self, node_index: usize, is_orderly: bool, now_us: u64) {
        let run = self.run_of(node_index);
        self.runs[run].stopped_us = Some(now_us);
        if is_orderly {
            let heirs = (0..self.runs.len()).filter(|peer| self.runs[*peer].stopped_us.is_none()).collect();
            self.runs[run].orderly_stop = Some(OrderlyStop { heirs, ended_us: u64::MAX });
        }
    }

    pub fn on_stop_ended(&mut self, run: RunId, now_us: u64) {
        self.runs[run].orderly_stop.iter_mut().for_each(|stop| stop.ended_us = now_us);
    }

    pub fn on_counter_raised(&mut self, node_index: usize, now_us: u64) {
        let run = self.run_of(node_index);
        self.runs[run].first_fence_us.get_or_insert(now_us);
    }

    pub fn on_fence_jump(&mut self, now_us: u64) {
        self.fence_jump_us = Some(now_us);
    }

    /// Whether a script from before the node had its first fence may still run, or the node has been away ever since fences last jumped.
    fn may_lack_fence_lead(&self, run: RunId, now_us: u64) -> bool {
        let is_away_since =
            |at_us| self.outages_between(run, at_us, at_us).any(|outage| outage.to_us + RECONNECT_US >= now_us);
        self.runs[run].first_fence_us.is_none_or(|first_us| now_us <= first_us + SCRIPT_TRIPS * self.max_latency_us)
            || self.fence_jump_us.is_some_and(is_away_since)
    }

    /// Whether a node is running that may not know how far fences are ahead of the clock.
    pub fn has_uninformed_node(&self, now_us: u64) -> bool {
        self.runs.iter().enumerate().any(|(id, run)| run.stopped_us.is_none() && self.may_lack_fence_lead(id, now_us))
    }

    /// Whether some node that can reach the master is certain to know how far fences are ahead of the clock.
    pub fn is_fence_lead_known(&self, now_us: u64) -> bool {
        let knows = |(id, run): (RunId, &Run)| {
            !self.may_lack_fence_lead(id, now_us) && run.stopped_us.is_none() && !self.had_outage(id, now_us, now_us)
        };
        self.runs.iter().enumerate().any(knows)
    }

    /// Whether a node is running that has not issued a fence yet.
    pub fn has_new_node(&self) -> bool {
        self.runs.iter().any(|run| run.stopped_us.is_none() && run.first_fence_us.is_none())
    }

    pub fn on_outage(&mut self, node_index: Option<usize>, from_us: u64, to_us: u64) {
        self.outages.push(Outage { node_index, from_us, to_us });
    }

    pub fn on_failover_begun(&mut self, awaits_earlier_nodes: bool, now_us: u64) {
        self.failovers.push(Failover {
            from_us: now_us,
            to_us: u64::MAX,
            recovered_us: u64::MAX,
            awaits_earlier_nodes,
            has_concurrent_rounds: false,
            lists_departed_node: false,
        });
    }

    pub fn on_concurrent_rounds(&mut self) {
        self.failovers.last_mut().expect("a failover has begun").has_concurrent_rounds = true;
    }

    pub fn on_departed_node_listed(&mut self) {
        self.failovers.last_mut().expect("a failover has begun").lists_departed_node = true;
    }

    pub fn on_failover_completed(&mut self, now_us: u64) {
        self.failovers.last_mut().expect("a failover has begun").to_us = now_us;
    }

    /// Whether the latest master is the only one, and no round has been completed on it.
    pub fn is_recovering(&self) -> bool {
        self.failovers.last().is_some_and(|failover| failover.to_us < u64::MAX && failover.recovered_us == u64::MAX)
    }

    pub fn on_recovered(&mut self, now_us: u64) {
        self.failovers.iter_mut().for_each(|failover| failover.recovered_us = failover.recovered_us.min(now_us));
    }

    /// The failovers that can have lost a write at `written_us`, and that had begun by `at_us`.
    fn failovers_between(&self, written_us: u64, at_us: u64) -> impl DoubleEndedIterator<Item = &Failover> {
        self.failovers.iter().filter(move |failover| failover.to_us >= written_us && failover.from_us <= at_us)
    }

    /// When the node stopped, if that was before the last of these recoveries was over.
    fn stop_before_recovery(&self, run: RunId, known_us: u64, at_us: u64) -> Option<u64> {
        let last = self.failovers_between(known_us, at_us).next_back();
        let end_us = last.map_or(at_us, |failover| failover.recovered_us.min(at_us));
        self.runs[run].stopped_us.filter(|stopped_us| *stopped_us <= end_us)
    }

    pub fn has_failovers(&self) -> bool {
        !self.failovers.is_empty()
    }

    pub fn had_failover_since(&self, since_us: u64) -> bool {
        self.failovers.last().is_some_and(|failover| failover.to_us >= since_us)
    }

    /// Whether the node still runs, and the master has stayed the same since `since_us`.
    pub fn has_run_on_one_master(&self, run: RunId, since_us: u64) -> bool {
        self.runs[run].stopped_us.is_none() && !self.had_failover_since(since_us)
    }

    pub fn is_stopped_in_order(&self, run: RunId) -> bool {
        self.runs[run].orderly_stop.is_some()
    }

    /// The latest run of a node.
    pub fn run_of(&self, node_index: usize) -> RunId {
        self.latest_run(node_index).expect("the node has started")
    }

    pub fn latest_run(&self, node_index: usize) -> Option<RunId> {
        self.runs.iter().rposition(|run| run.node_index == node_index)
    }

    fn outages_between(&self, run: RunId, from_us: u64, to_us: u64) -> impl Iterator<Item = &Outage> {
        self.outages.iter().filter(move |outage| {
            outage.node_index.is_none_or(|node_index| node_index == self.runs[run].node_index)
                && outage.from_us <= to_us
                && outage.to_us >= from_us
        })
    }

    pub fn had_outage(&self, run: RunId, from_us: u64, to_us: u64) -> bool {
        self.outages_between(run, from_us, to_us).next().is_some()
    }

    /// Whether the node ran and kept its connections to one master throughout this time.
    pub fn is_undisturbed(&self, run: RunId, from_us: u64, to_us: u64) -> bool {
        self.runs[run].stopped_us.is_none_or(|stopped_us| stopped_us > to_us)
            && !self.had_outage(run, from_us, to_us)
            && !self.failovers.iter().any(|failover| failover.from_us <= to_us && failover.to_us >= from_us)
    }

    /// Whether the node is certain to have read the reply to a command that ran at `ran_us`.
    pub fn has_reply(&self, run: RunId, ran_us: u64, now_us: u64) -> bool {
        // The command and its reply may each be queued behind others. A command still runs if its connection breaks while it is on its way.
        let sent_us = ran_us.saturating_sub(2 * self.max_latency_us);
        let arrived_us = ran_us + 2 * self.max_latency_us;
        arrived_us <= now_us && !self.had_outage(run, sent_us, ran_us) && self.is_undisturbed(run, ran_us, arrived_us)
    }

    /// Whether the node had enough contact with the master to learn of a change at `changed_us`, or has had nothing but contact since.
    pub fn had_contact(&self, run: RunId, changed_us: u64) -> bool {
        // Contact resumes only after the recovery from an earlier fault.
        self.is_undisturbed(run, changed_us.saturating_sub(self.recovery_us()), changed_us + CONTACT_US)
    }

    fn recovery_us(&self) -> u64 {
        GRACE_US + RECONNECT_US + 2 * REPORT_TRIPS * self.max_latency_us
    }

    /// Why a recovery until `at_us` need not restore a lease that the node had at `known_us`. A node that stops in an orderly way passes its
    /// leases to a peer.
    pub fn lease_limit(&self, run: RunId, known_us: u64, at_us: u64) -> Option<Limit> {
        let Some(stopped_us) = self.stop_before_recovery(run, known_us, at_us) else {
            return self.lateness(run, known_us, at_us);
        };
        let Some(OrderlyStop { heirs, ended_us }) = &self.runs[run].orderly_stop else {
            return Some(Limit::NodeCrashed);
        };
        if heirs.is_empty() {
            return Some(Limit::NoNodeRunning);
        }
        // A node that it has not met has the leases only when it has read them from the master.
        let may_be_unmet = |heir: &RunId| stopped_us < self.runs[*heir].started_us + REPORT_TRIPS * self.max_latency_us;
        let unread = stopped_us..=ended_us.saturating_add(CONTACT_US);
        if heirs.iter().all(may_be_unmet) && self.failovers.iter().any(|failover| unread.contains(&failover.from_us)) {
            return Some(Limit::HeirJustStarted);
        }
        let is_away = |node: &RunId| self.is_away_too_long(*node, stopped_us..=*ended_us, at_us);
        (is_away(&run) || heirs.iter().any(is_away))
            .then_some(Limit::NodeAway)
            .or_else(|| self.lateness(run, known_us, at_us.min(*ended_us)))
            .or_else(|| heirs.iter().find_map(|heir| self.lease_limit(*heir, stopped_us, at_us)))
    }

    /// Like [`Self::lease_limit`], for a hold that the node has had since `held_us`. If it crashes, a peer takes over the holds that it has named.
    pub fn hold_limit(&self, run: RunId, held_us: u64, known_us: u64, at_us: u64) -> Option<Limit> {
        let limit = self.lease_limit(run, known_us, at_us);
        let crashed_us = self.stop_before_recovery(run, known_us, at_us).filter(|_| !self.is_stopped_in_order(run));
        let Some(crashed_us) = crashed_us.filter(|crashed_us| held_us + NAMING_US <= *crashed_us) else { return limit };
        let calm_from_us = crashed_us.saturating_sub(NAMING_US + self.recovery_us());
        let taken_us = crashed_us + DETECTION_US + TAKEOVER_TRIPS * self.max_latency_us;
        let is_survivor = |peer: &RunId| {
            self.runs[*peer].started_us <= taken_us
                && self.runs[*peer].stopped_us.is_none_or(|at_us| at_us >= crashed_us)
        };
        let survivors: Vec<RunId> = (0..self.runs.len()).filter(|peer| *peer != run).filter(is_survivor).collect();
        let is_taken_over = taken_us <= at_us
            && self.is_undisturbed(run, calm_from_us, crashed_us - 1)
            && survivors.iter().any(|peer| self.runs[*peer].started_us <= calm_from_us)
            && survivors.iter().all(|peer| self.is_undisturbed(*peer, crashed_us, taken_us));
        if !is_taken_over {
            return limit;
        }
        let earlier_limit = self.lateness(run, known_us, crashed_us);
        earlier_limit.or_else(|| survivors.iter().find_map(|peer| self.lease_limit(*peer, taken_us, at_us)))
    }

    /// Whether what the node knew at `known_us` must have reached every master that it has had until `at_us`.
    pub fn is_in_time(&self, run: RunId, known_us: u64, at_us: u64) -> bool {
        self.stop_before_recovery(run, known_us, at_us).is_none() && self.lateness(run, known_us, at_us).is_none()
    }

    /// Why a recovery between these times may have gone on without a node that was running.
    fn lateness(&self, run: RunId, known_us: u64, at_us: u64) -> Option<Limit> {
        let first_failover = self.failovers.iter().find(|failover| failover.to_us >= known_us);
        let is_away = |failover: &Failover| self.is_away_too_long(run, failover.from_us..=failover.recovered_us, at_us);
        if self.failovers_between(known_us, at_us).any(is_away) {
            return Some(Limit::NodeAway);
        }
        let is_unknown = self.may_be_unknown_to_new_node(run, known_us, at_us)
            || first_failover.is_some_and(|failover| self.may_be_unknown_to_peer(run, failover, at_us));
        is_unknown.then_some(Limit::NodeUnknown)
    }

    /// Whether the outages of the node that overlap `period` have used up `failover.grace` by `at_us`.
    fn is_away_too_long(&self, run: RunId, period: RangeInclusive<u64>, at_us: u64) -> bool {
        let from_us = *period.start();
        let report_us = REPORT_TRIPS * self.max_latency_us;
        let outages = self.outages_between(run, from_us, at_us.min(*period.end()));
        let away_us: u64 =
            outages.map(|outage| outage.to_us.min(at_us) - outage.from_us.max(from_us).min(at_us) + report_us).sum();
        away_us + RECONNECT_US + report_us >= GRACE_US
    }

    /// By how much outages can have delayed a command of the node that ran at `ran_us`, or its reply.
    pub fn delay_us(&self, run: RunId, ran_us: u64) -> u64 {
        let trip_us = 2 * self.max_latency_us;
        let outages = self.outages_between(run, ran_us.saturating_sub(trip_us), ran_us + trip_us);
        outages.map(|outage| outage.to_us - outage.from_us).sum()
    }

    /// Whether the node has granted its first lock while its messages did not reach a peer, and the new master may not list it.
    fn may_be_unknown_to_peer(&self, run: RunId, failover: &Failover, at_us: u64) -> bool {
        let moved_us = failover.to_us.min(at_us);
        let Some(first_us) = self.runs[run].first_fence_us.filter(|first_us| *first_us < moved_us) else {
            return false;
        };
        let is_running = |peer: &RunId| {
            let Run { started_us, stopped_us, .. } = self.runs[*peer];
            *peer != run && started_us <= first_us && stopped_us.is_none_or(|stopped_us| stopped_us > failover.from_us)
        };
        // From the start of a switchover, a peer may be subscribed on the other master.
        let has_missed_it = |peer: RunId| {
            let mut outages = self.outages_between(peer, first_us, first_us);
            first_us >= failover.from_us
                || (!failover.awaits_earlier_nodes
                    && outages.any(|outage| outage.to_us + RECONNECT_US >= failover.from_us))
        };
        failover.from_us <= at_us && (0..self.runs.len()).filter(is_running).any(has_missed_it)
    }

    /// Whether another node has started before the recovery of a master that does not make it wait for this one. If it heard no peer, it has
    /// granted at once.
    fn may_be_unknown_to_new_node(&self, run: RunId, known_us: u64, at_us: u64) -> bool {
        let introduction_us = 2 * REPORT_TRIPS * self.max_latency_us;
        let mut failovers =
            self.failovers.iter().filter(|failover| !failover.awaits_earlier_nodes && failover.to_us >= known_us);
        failovers.any(|failover| {
            let starts = failover.from_us.saturating_sub(introduction_us)..=failover.recovered_us.min(at_us);
            self.runs
                .iter()
                .enumerate()
                .any(|(other, Run { started_us, .. })| other != run && starts.contains(started_us))
        })
    }

    /// Whether the node wrote at `written_us` to one of two masters whose nodes may not have waited for each other.
    pub fn two_masters_limit(&self, run: RunId, written_us: u64) -> Option<Limit> {
        let failover =
            self.failovers.iter().find(|failover| (failover.from_us..=failover.to_us).contains(&written_us))?;
        (failover.has_concurrent_rounds && self.lateness(run, written_us, failover.to_us).is_some())
            .then_some(Limit::TwoMasters)
    }

    /// Whether a node that has missed the latest recovery may have made up for it between these times.
    pub fn may_have_recovered_late(&self, since_us: u64, now_us: u64) -> bool {
        let Some(failover) = self.failovers.last() else { return false };
        let returns = since_us.saturating_sub(self.recovery_us())..=now_us;
        let has_returned = |run: RunId| {
            self.outages_between(run, failover.from_us, failover.to_us.saturating_add(self.recovery_us()))
                .any(|outage| returns.contains(&outage.to_us))
        };
        self.runs.iter().enumerate().any(|(id, run)| {
            run.started_us <= failover.to_us
                && run.stopped_us.is_none_or(|stopped_us| stopped_us >= since_us)
                && has_returned(id)
                && self.lateness(id, failover.from_us, now_us).is_some()
        })
    }

    /// Whether a recovery since `since_us` may have gone on without what some node has learned since then.
    pub fn may_have_missed_a_node(&self, since_us: u64, now_us: u64) -> bool {
        let may_be_missed = |(id, run): (RunId, &Run)| {
            let known_us = since_us.max(run.started_us);
            run.stopped_us.is_none_or(|stopped_us| stopped_us >= since_us)
                && self.failovers_between(since_us, now_us).any(|failover| failover.recovered_us >= run.started_us)
                && self.lease_limit(id, known_us.min(self.last_failover_us()), now_us).is_some()
        };
        self.runs.iter().enumerate().any(may_be_missed)
    }

    fn last_failover_us(&self) -> u64 {
        self.failovers.last().map_or(0, |failover| failover.to_us)
    }

    /// Whether a new master since `since_us` may still list a node that has stopped in an orderly way.
    pub fn may_list_a_stopped_node(&self, since_us: u64, now_us: u64) -> bool {
        let has_interrupted_stop = |failover: &Failover| {
            self.runs.iter().any(|run| {
                let stop = run.stopped_us.zip(run.orderly_stop.as_ref());
                stop.is_some_and(|(from_us, stop)| {
                    from_us <= failover.recovered_us && stop.ended_us >= failover.from_us
                })
            })
        };
        self.failovers_between(since_us, now_us)
            .any(|failover| failover.lists_departed_node || has_interrupted_stop(failover))
    }

    /// Whether a recovery since `since_us` has gone on without a node that had crashed. Its peers cannot tell what it knew.
    pub fn has_missed_a_crashed_node(&self, since_us: u64, now_us: u64) -> bool {
        (0..self.runs.len())
            .any(|run| !self.is_stopped_in_order(run) && self.stop_before_recovery(run, since_us, now_us).is_some())
    }
}

#[test]
fn a_node_is_unknown_only_if_a_peer_could_not_hear_of_its_first_lock_before_the_failover() {
    const SECOND_US: u64 = 1_000_000;
    let is_unknown = |(from_s, to_s): (u64, u64), first_lock_s: u64, is_listed: bool| {
        let mut nodes = Availability::new(0);
        (0..2).for_each(|node_index| nodes.on_started(node_index, 0));
        nodes.on_outage(Some(0), from_s * SECOND_US, to_s * SECOND_US);
        nodes.on_counter_raised(1, first_lock_s * SECOND_US);
        nodes.on_failover_begun(is_listed, 13 * SECOND_US);
        nodes.on_failover_completed(15 * SECOND_US);
        matches!(nodes.lease_limit(1, 14 * SECOND_US, 16 * SECOND_US), Some(Limit::NodeUnknown))
    };
    assert!(is_unknown((0, 0), 14, true), "the switchover has begun");
    assert!(is_unknown((9, 15), 10, false), "the peer is cut off");
    assert!(!is_unknown((11, 15), 10, false), "the peer has heard it before the outage");
    assert!(!is_unknown((9, 11), 10, false), "the peer has heard it after the outage");
    assert!(!is_unknown((9, 15), 10, true), "the new master lists it");
}

#[test]
fn a_node_is_uninformed_only_from_a_fence_jump_in_its_outage_until_it_has_reconnected() {
    let mut nodes = Availability::new(0);
    nodes.on_started(0, 0);
    nodes.on_counter_raised(0, 0);
    nodes.on_fence_jump(10_000);
    nodes.on_outage(Some(0), 20_000, 50_000);
    assert!(!nodes.has_uninformed_node(30_000));
    nodes.on_fence_jump(40_000);
    assert!(nodes.has_uninformed_node(60_000));
    assert!(!nodes.has_uninformed_node(60_000 + RECONNECT_US));
}

#[test]
fn a_crash_excuses_only_a_young_hold_or_an_early_failover() {
    const SECOND_US: u64 = 1_000_000;
    let limit = |held_s: u64, failover_s: u64| {
        let mut nodes = Availability::new(0);
        (0..2).for_each(|node_index| nodes.on_started(node_index, 0));
        nodes.on_stopped(0, false, 20 * SECOND_US);
        nodes.on_failover_begun(true, failover_s * SECOND_US);
        nodes.on_failover_completed(failover_s * SECOND_US);
        nodes.hold_limit(0, held_s * SECOND_US, 19 * SECOND_US, 40 * SECOND_US)
    };
    assert_eq!(
        [limit(18, 25), limit(19, 25), limit(18, 23)],
        [None, Some(Limit::NodeCrashed), Some(Limit::NodeCrashed)]
    );
}
