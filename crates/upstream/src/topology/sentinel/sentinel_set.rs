//! Combines the reports of all Sentinels and publishes the resulting master.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::majority::{SENTINELS_MAX, SentinelMajority};
use super::report::{SentinelError, SentinelReport};
use super::server_search::ServerSearch;
use super::vote::{MasterVote, choose_master};
use crate::confirmation::{MasterConfirmation, ShardLayout};
use crate::topology::deployment::{TopologyReport, TopologyReports};
use crate::topology::master::Master;
use lockgate_config::url::{Address, Sentinels};
use lockgate_core::domain::MonotonicTime;

pub(super) const SENTINEL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long fast polling continues after the last sign that the master may have changed.
const FAST_POLL_DURATION: Duration = Duration::from_secs(10);

struct KnownSentinel {
    address: Address,
    /// The Sentinel's last report, or the error of its last poll; `None` before the first poll.
    last_report: Option<Result<SentinelReport, SentinelError>>,
    /// The Sentinel monitors a different set of Redis servers than the one that Lockgate uses.
    is_other_deployment: bool,
}

impl KnownSentinel {
    fn report(&self) -> Option<&SentinelReport> {
        self.last_report.as_ref()?.as_ref().ok()
    }

    /// The Sentinel's last report, if it is about the Redis servers that Lockgate uses.
    fn trusted_report(&self) -> Option<&SentinelReport> {
        self.report().filter(|_| !self.is_other_deployment)
    }

    fn is_failing_over(&self, master: &MasterVote) -> bool {
        self.report().is_some_and(|report| report.is_promoting_replica && report.vote == *master)
    }
}

pub(super) struct SentinelSet {
    pub url_config: Sentinels,
    known_sentinels: RefCell<Vec<KnownSentinel>>,
    /// Sentinels that have no polling task yet.
    pub awaiting_poller: RefCell<Vec<Address>>,
    pub sentinel_added: Notify,
    /// The latest report that named the current master. Other reports are compared with it to detect Sentinels of other deployments.
    accepted_report: RefCell<Option<SentinelReport>>,
    /// No Sentinel replies, and this has been logged.
    is_all_unreachable: Cell<bool>,
    master_tx: watch::Sender<Master>,
    failover_suspected_at: Cell<Option<Instant>>,
    pub fast_polling_started: Notify,
    majority: RefCell<SentinelMajority>,
    /// When a Sentinel first named a master. If a majority has never answered, it counts as silent since this time.
    first_report_at: Cell<Option<MonotonicTime>>,
    /// Set while no majority answers. The search's master then overrides the master in `accepted_report`.
    search: RefCell<Option<ServerSearch>>,
    confirmation: Arc<MasterConfirmation>,
}

impl SentinelSet {
    pub(super) fn new(
        url_config: Sentinels,
        master_tx: watch::Sender<Master>,
        confirmation: Arc<MasterConfirmation>,
    ) -> SentinelSet {
        let sentinel_set = SentinelSet {
            known_sentinels: RefCell::default(),
            awaiting_poller: RefCell::default(),
            sentinel_added: Notify::new(),
            accepted_report: RefCell::default(),
            is_all_unreachable: Cell::new(false),
            master_tx,
            // Poll fast at startup, because no master is known yet.
            failover_suspected_at: Cell::new(Some(Instant::now())),
            fast_polling_started: Notify::new(),
            majority: RefCell::default(),
            first_report_at: Cell::default(),
            search: RefCell::default(),
            confirmation,
            url_config,
        };
        sentinel_set.url_config.addresses.iter().for_each(|address| sentinel_set.add_sentinel(address));
        sentinel_set
    }

    fn add_sentinel(&self, address: &Address) {
        let mut known_sentinels = self.known_sentinels.borrow_mut();
        if known_sentinels.len() >= SENTINELS_MAX || known_sentinels.iter().any(|known| known.address == *address) {
            return;
        }
        known_sentinels.push(KnownSentinel { address: address.clone(), last_report: None, is_other_deployment: false });
        self.awaiting_poller.borrow_mut().push(address.clone());
        self.sentinel_added.notify_one();
    }

    /// Starts or extends fast polling, because the master may have changed.
    pub(super) fn mark_failover_suspected(&self) {
        let was_suspect = self.is_failover_suspected();
        self.failover_suspected_at.set(Some(Instant::now()));
        if !was_suspect {
            self.fast_polling_started.notify_waiters();
        }
    }

    /// Whether there was a recent sign that the master may have changed.
    pub(super) fn is_failover_suspected(&self) -> bool {
        self.failover_suspected_at.get().is_some_and(|since| since.elapsed() < FAST_POLL_DURATION)
    }

    pub(super) fn record_report(&self, address: &Address, report: SentinelReport) {
        self.record_poll_result(address, Ok(report));
    }

    /// Counts a recorded report towards the confirmation of the master.
    pub(super) fn count_confirmation(&self, address: &Address, report: SentinelReport, sent_at: MonotonicTime) {
        if let Some(accepted) = &*self.accepted_report.borrow() {
            self.first_report_at.set(self.first_report_at.get().or(Some(sent_at)));
            if !self.confirmation.is_exclusive || report.vote.master == accepted.vote.master {
                self.majority.borrow_mut().record(address, report, sent_at, accepted);
            }
        }
        self.publish_layout();
    }

    /// When a majority was last known to answer. `None` until a master is known.
    pub(super) fn majority_at(&self) -> Option<MonotonicTime> {
        self.reported_layout()?.majority_at.or(self.first_report_at.get())
    }

    /// Starts choosing the master from the Redis servers' answers.
    pub(super) fn begin_search(&self) {
        if let (Some(accepted), search @ None) = (&*self.accepted_report.borrow(), &mut *self.search.borrow_mut()) {
            tracing::info!(name = %self.url_config.name, "no majority of the Sentinels answers; asking the Redis servers for the master");
            *search = Some(ServerSearch::new(accepted));
        }
    }

    /// Returns to choosing the master from the Sentinels' answers.
    pub(super) fn end_search(&self) {
        if self.search.take().is_some() {
            tracing::info!(name = %self.url_config.name, "a majority of the Sentinels answers again");
            self.publish_layout();
            self.publish_master();
        }
    }

    pub(super) fn searched_servers(&self) -> Vec<Address> {
        self.search.borrow().iter().flat_map(ServerSearch::servers).cloned().collect()
    }

    pub(super) fn update_search(&self, change: impl FnOnce(&mut ServerSearch)) {
        self.search.borrow_mut().as_mut().map(change);
        // The layout goes first, so that the old master's confirmation never covers a lease on the new one.
        self.publish_layout();
        self.publish_master();
    }

    fn reported_layout(&self) -> Option<ShardLayout> {
        Some(self.majority.borrow().layout(self.accepted_report.borrow().as_ref()?, self.url_config.addresses.len()))
    }

    fn publish_layout(&self) {
        let Some(reported) = self.reported_layout() else { return };
        self.confirmation.set_only_layout(match &*self.search.borrow() {
            Some(search) => search.correct_layout(reported),
            None => reported,
        });
    }

    /// Removes an unresponsive Sentinel that neither the URL nor a responding peer lists, and returns whether it did. If such Sentinels
    /// kept counting, their replacements at new addresses could never form a majority.
    pub(super) fn remove_if_obsolete(&self, address: &Address) -> bool {
        let mut known_sentinels = self.known_sentinels.borrow_mut();
        let reports = || known_sentinels.iter().filter_map(KnownSentinel::trusted_report);
        let is_listed_by_peer = reports().any(|report| report.peers.contains(address));
        let has_any_report = reports().next().is_some();
        if self.url_config.addresses.contains(address) || is_listed_by_peer || !has_any_report {
            return false;
        }
        known_sentinels.retain(|known| known.address != *address);
        true
    }

    pub(super) fn record_failure(&self, address: &Address, why: SentinelError) {
        tracing::debug!(sentinel = %address, why = why.to_string(), "a Sentinel does not answer");
        self.record_poll_result(address, Err(why));
    }

    fn record_poll_result(&self, address: &Address, report: Result<SentinelReport, SentinelError>) {
        if let Some(known) = self.known_sentinels.borrow_mut().iter_mut().find(|known| known.address == *address) {
            known.last_report = Some(report);
        }
        if let Some(deployment) = self.select_deployment() {
            self.mark_other_deployments(&deployment);
            self.select_master();
            self.discover_peers();
            if let (Some(search), Some(accepted)) = (&mut *self.search.borrow_mut(), &*self.accepted_report.borrow()) {
                search.record_sentinel_report(accepted);
            }
        }
        self.publish_master();
    }

    /// Returns a report from the deployment (set of Redis servers) to follow. If that deployment is new, the known master is forgotten.
    fn select_deployment(&self) -> Option<SentinelReport> {
        let known_sentinels = self.known_sentinels.borrow();
        let mut accepted_report = self.accepted_report.borrow_mut();
        let (listed, discovered): (Vec<_>, Vec<_>) =
            known_sentinels.iter().partition(|known| self.url_config.addresses.contains(&known.address));
        let reports = TopologyReports {
            from_url_addresses: listed.iter().filter_map(|known| known.report()).collect(),
            from_discovered_peers: discovered.iter().filter_map(|known| known.report()).collect(),
            url_address_count: listed.len(),
        };
        let Some(current) = &*accepted_report else {
            let is_complete = listed.iter().all(|known| known.last_report.is_some());
            return reports.majority().or_else(|| reports.plurality_deployment().filter(|_| is_complete)).cloned();
        };
        let Some(replacement) = reports.replacing_deployment(current) else { return Some(current.clone()) };
        tracing::warn!(
            name = %self.url_config.name, master = %replacement.vote.master,
            "most Sentinels in the upstream URL now monitor other servers; following them"
        );
        *accepted_report = None;
        self.search.take();
        Some(replacement.clone())
    }

    fn mark_other_deployments(&self, deployment: &SentinelReport) {
        for known in self.known_sentinels.borrow_mut().iter_mut() {
            let foreign = known.report().filter(|report| !deployment.is_same_deployment(report));
            if let Some(report) = foreign.filter(|_| !known.is_other_deployment) {
                tracing::warn!(
                    sentinel = %known.address, its_master = %report.vote.master, master = %deployment.vote.master,
                    "ignoring a Sentinel of another deployment; check the addresses in the upstream URL"
                );
            }
            known.is_other_deployment = foreign.is_some();
        }
    }

    fn select_master(&self) {
        let known_sentinels = self.known_sentinels.borrow();
        let mut accepted_report = self.accepted_report.borrow_mut();
        let reports = || known_sentinels.iter().filter_map(KnownSentinel::trusted_report);
        let all: Vec<MasterVote> = reports().map(|report| report.vote.clone()).collect();
        let is_all_unreachable = all.is_empty() && known_sentinels.iter().all(|known| known.last_report.is_some());
        if accepted_report.is_some() && self.is_all_unreachable.replace(is_all_unreachable) != is_all_unreachable {
            let name = &self.url_config.name;
            match is_all_unreachable {
                true => tracing::error!(%name, "no Sentinel is reachable; only the Redis servers can show a failover"),
                false => tracing::info!(%name, "a Sentinel is reachable again"),
            }
        }
        let members = known_sentinels.iter().filter(|known| !known.is_other_deployment).count();
        let master = choose_master(&all, members, accepted_report.as_ref().map(|report| &report.vote));
        let matching = reports().filter(|report| Some(&report.vote) == master.as_ref());
        // Keep the previous report if no Sentinel names the chosen master now. That master is still the best guess.
        if let Some(report) = matching.max_by_key(|report| report.replicas.as_ref().map(Vec::len)) {
            *accepted_report = Some(report.clone());
        }
    }

    /// Starts tracking the peers that the Sentinels report. Peers reported by a Sentinel of another deployment are ignored.
    fn discover_peers(&self) {
        let known_sentinels = self.known_sentinels.borrow();
        let reports = known_sentinels.iter().filter_map(KnownSentinel::trusted_report);
        let peers: Vec<Address> = reports.flat_map(|report| report.peers.clone()).collect();
        drop(known_sentinels);
        peers.iter().for_each(|address| self.add_sentinel(address));
    }

    fn publish_master(&self) {
        let known_sentinels = self.known_sentinels.borrow();
        let accepted = self.accepted_report.borrow().as_ref().map(|report| report.vote.clone());
        let found = self.search.borrow().as_ref().map(|search| search.master().clone());
        let found = found.filter(|found| accepted.as_ref().is_some_and(|vote| vote.master != *found));
        let now = match (&found, &accepted) {
            (Some(found), _) => Master::At(found.clone()),
            // Publish no master during a promotion. If the failed master returned now, it would accept writes that are then lost.
            (_, Some(vote)) if known_sentinels.iter().any(|known| known.is_failing_over(vote)) => {
                Master::Unknown(format!("the Sentinels are replacing the master '{}'", self.url_config.name).into())
            }
            (_, Some(vote)) => Master::At(vote.master.clone()),
            // Publish nothing yet, because some Sentinels have not replied.
            _ if known_sentinels.iter().any(|known| known.last_report.is_none()) => return,
            _ => Master::Unknown(self.no_master_reason(&known_sentinels).into()),
        };
        self.master_tx.send_if_modified(|master| {
            let has_changed = *master != now;
            match &now {
                _ if !has_changed => {}
                Master::At(address) if found.is_some() => {
                    tracing::warn!(name = %self.url_config.name, master = %address, "the Redis servers show a new master");
                }
                Master::At(address) => {
                    tracing::info!(name = %self.url_config.name, master = %address, "the Sentinels report a master");
                }
                Master::Unknown(why) => tracing::warn!("{why}"),
            }
            *master = now;
            has_changed
        });
    }

    fn no_master_reason(&self, known_sentinels: &[KnownSentinel]) -> String {
        let each = known_sentinels.iter().filter_map(|known| match known.last_report.as_ref()? {
            Ok(report) => Some(format!("{}: names {}", known.address, report.vote.master)),
            Err(why) => Some(format!("{}: {why}", known.address)),
        });
        let name = &self.url_config.name;
        let each = each.collect::<Vec<_>>().join("; ");
        if known_sentinels.iter().any(|known| known.report().is_some()) {
            format!("the Sentinels for '{name}' belong to different deployments; correct the upstream URL ({each})")
        } else {
            format!("no Sentinel reports the master '{name}' ({each})")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_config::url::Upstream;

    fn at(port: u16) -> Address {
        Address::Tcp { host: "10.0.0.1".into(), port }
    }

    /// Servers 70 to 79 are one deployment, and 80 to 89 another.
    fn report_naming(master: u16, epoch: u64, others: &[u16]) -> SentinelReport {
        let first = master / 10 * 10;
        SentinelReport {
            vote: MasterVote { master: at(master), epoch },
            peers: others.iter().copied().map(at).collect(),
            is_promoting_replica: false,
            monitored_master: Some(at(master)),
            replicas: Some((first..first + 3).filter(|port| *port != master).map(at).collect()),
            excluded_replicas: Vec::new(),
            replica_count: 2,
        }
    }

    fn sentinel_set_of(ports: &[u16]) -> (SentinelSet, watch::Receiver<Master>) {
        let addresses: Vec<String> = ports.iter().map(|port| at(*port).to_string()).collect();
        let Ok(Upstream::Sentinel(sentinels)) =
            Upstream::parse(&format!("redis-sentinel://{}/name", addresses.join(",")))
        else {
            panic!("a URL")
        };
        let (master_tx, master) = watch::channel(crate::topology::sentinel::initial_unknown_master(&sentinels));
        (SentinelSet::new(sentinels, master_tx, Arc::default()), master)
    }

    #[test]
    fn a_foreign_sentinel_is_ignored_in_whatever_order_they_answer() {
        for order in [[3, 1, 2], [1, 3, 2], [1, 2, 3]] {
            let (sentinel_set, master) = sentinel_set_of(&[1, 2, 3]);
            for port in order {
                let report = if port == 3 { report_naming(80, 99, &[4, 5]) } else { report_naming(70, 1, &[3 - port]) };
                sentinel_set.record_report(&at(port), report);
                assert_ne!(*master.borrow(), Master::At(at(80)), "{order:?}");
            }
            assert_eq!(*master.borrow(), Master::At(at(70)));
            assert_eq!(sentinel_set.known_sentinels.borrow().len(), 3, "its peers are not asked");
            sentinel_set.record_failure(&at(1), SentinelError::NoEpoch);
            sentinel_set.record_failure(&at(2), SentinelError::NoEpoch);
            assert_eq!(*master.borrow(), Master::At(at(70)), "it does not win by being the last");
            sentinel_set.record_report(&at(2), report_naming(71, 2, &[1]));
            assert_eq!(*master.borrow(), Master::At(at(71)), "one Sentinel of the deployment reports a failover");
        }
    }

    #[test]
    fn a_foreign_sentinel_at_the_only_listed_address_loses_to_the_discovered_ones() {
        let (sentinel_set, master) = sentinel_set_of(&[1]);
        for (one, others) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
            sentinel_set.record_report(&at(one), report_naming(70, 1, &others));
        }
        sentinel_set.record_report(&at(1), report_naming(80, 99, &[4, 5]));
        assert_eq!(*master.borrow(), Master::At(at(70)));
    }

    #[test]
    fn a_tie_between_deployments_gives_no_master_and_says_why() {
        let (sentinel_set, master) = sentinel_set_of(&[1, 2]);
        sentinel_set.record_report(&at(1), report_naming(80, 99, &[]));
        sentinel_set.record_report(&at(2), report_naming(70, 1, &[]));
        let Master::Unknown(why) = master.borrow().clone() else { panic!("one was chosen") };
        assert!(why.contains("different deployments") && why.contains("10.0.0.1:1: names 10.0.0.1:80"), "{why}");
    }

    #[test]
    fn a_failover_is_followed_where_replicas_may_not_be_listed() {
        let (sentinel_set, master) = sentinel_set_of(&[1, 2, 3]);
        let report = |master, epoch, others| SentinelReport { replicas: None, ..report_naming(master, epoch, others) };
        sentinel_set.record_report(&at(1), report(70, 1, &[2, 3]));
        sentinel_set.record_report(&at(2), report(70, 1, &[1, 3]));
        sentinel_set.record_report(&at(3), report(71, 2, &[1, 2]));
        assert_eq!(*master.borrow(), Master::At(at(71)));
    }

    #[test]
    fn sentinels_of_new_servers_are_followed_once_they_have_most_listed_addresses() {
        let (sentinel_set, master) = sentinel_set_of(&[1, 2, 3]);
        (1..=3).for_each(|port| sentinel_set.record_report(&at(port), report_naming(70, 9, &[])));
        sentinel_set.record_report(&at(1), report_naming(80, 0, &[]));
        assert_eq!(*master.borrow(), Master::At(at(70)));
        sentinel_set.record_report(&at(2), report_naming(80, 0, &[]));
        assert_eq!(*master.borrow(), Master::At(at(80)));
    }

    #[test]
    fn sentinels_recreated_at_other_addresses_are_followed() {
        let (sentinel_set, master) = sentinel_set_of(&[1]);
        for (one, others) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
            sentinel_set.record_report(&at(one), report_naming(70, 9, &others));
        }
        sentinel_set.record_failure(&at(2), SentinelError::NoEpoch);
        assert!(!sentinel_set.remove_if_obsolete(&at(2)), "its peers still list it");
        // All three Sentinels are recreated, two of them at new addresses.
        sentinel_set.record_failure(&at(3), SentinelError::NoEpoch);
        for (one, others) in [(1, [12, 13]), (12, [1, 13]), (13, [1, 12])] {
            sentinel_set.record_report(&at(one), report_naming(71, 0, &others));
        }
        assert!(sentinel_set.remove_if_obsolete(&at(2)) && sentinel_set.remove_if_obsolete(&at(3)));
        sentinel_set.record_failure(&at(1), SentinelError::NoEpoch);
        assert!(!sentinel_set.remove_if_obsolete(&at(1)), "the URL names it");
        sentinel_set.record_report(&at(1), report_naming(71, 0, &[12, 13]));
        assert_eq!(*master.borrow(), Master::At(at(71)));
    }
}
