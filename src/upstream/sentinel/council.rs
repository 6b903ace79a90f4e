//! Combines the reports of all Sentinels and publishes the resulting master.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::answer::SentinelAnswer;
use super::verdict::{SaidBySentinel, master_of};
use crate::upstream::deployment::{Reports, TopologyReport};
use crate::upstream::topology::Master;
use crate::upstream::url::{Address, Sentinels};

/// Maximum Sentinels to poll; a typical deployment has three or five.
const SEATS_MAX: usize = 16;
/// How long fast polling continues after the last sign that the master may have changed.
const DOUBT_LASTS: Duration = Duration::from_secs(10);

/// Identifies a Sentinel by its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Seat {
    pub address: Address,
}

struct KnownSentinel {
    seat: Seat,
    /// The last report, or the reason for having none; `None` before the first poll.
    said: Option<Result<SentinelAnswer, String>>,
    /// The report is about a different deployment than the one in use.
    is_foreign: bool,
}

impl KnownSentinel {
    fn answer(&self) -> Option<&SentinelAnswer> {
        self.said.as_ref()?.as_ref().ok()
    }

    /// The last report, if it is about the deployment in use.
    fn trusted_answer(&self) -> Option<&SentinelAnswer> {
        self.answer().filter(|_| !self.is_foreign)
    }

    fn is_replacing(&self, master: &SaidBySentinel) -> bool {
        self.answer().is_some_and(|answer| answer.is_promoting && answer.said == *master)
    }
}

/// All known Sentinels with their latest reports.
pub(super) struct Council {
    sentinels: Sentinels,
    seats: RefCell<Vec<KnownSentinel>>,
    /// Sentinels that have no polling task yet.
    new: RefCell<Vec<Seat>>,
    arrived: Notify,
    /// The latest report that named the master in use. It also identifies the deployment.
    believed: RefCell<Option<SentinelAnswer>>,
    /// No Sentinel replies, and this has been logged.
    is_deserted: Cell<bool>,
    master: watch::Sender<Master>,
    doubted: Cell<Option<Instant>>,
    doubt: Notify,
}

impl Council {
    pub(super) fn new(sentinels: Sentinels, master: watch::Sender<Master>) -> Council {
        let council = Council {
            seats: RefCell::default(),
            new: RefCell::default(),
            arrived: Notify::new(),
            believed: RefCell::default(),
            is_deserted: Cell::new(false),
            master,
            // Poll fast at startup, because no master is known yet.
            doubted: Cell::new(Some(Instant::now())),
            doubt: Notify::new(),
            sentinels,
        };
        council.sentinels.addresses.iter().for_each(|address| council.seat(address));
        council
    }

    pub(super) fn sentinels(&self) -> &Sentinels {
        &self.sentinels
    }

    fn seat(&self, address: &Address) {
        let mut seats = self.seats.borrow_mut();
        if seats.len() >= SEATS_MAX || seats.iter().any(|known| known.seat.address == *address) {
            return;
        }
        let seat = Seat { address: address.clone() };
        seats.push(KnownSentinel { seat: seat.clone(), said: None, is_foreign: false });
        self.new.borrow_mut().push(seat);
        self.arrived.notify_one();
    }

    pub(super) fn take_new_seat(&self) -> Option<Seat> {
        self.new.borrow_mut().pop()
    }

    /// Resolves when a Sentinel without a polling task is added.
    pub(super) async fn has_new_seats(&self) {
        self.arrived.notified().await;
    }

    /// Starts or extends fast polling, because the master may have changed.
    pub(super) fn is_in_doubt(&self) {
        let had_doubts = self.doubts();
        self.doubted.set(Some(Instant::now()));
        if !had_doubts {
            self.doubt.notify_waiters();
        }
    }

    /// Whether there was a recent sign that the master may have changed.
    pub(super) fn doubts(&self) -> bool {
        self.doubted.get().is_some_and(|since| since.elapsed() < DOUBT_LASTS)
    }

    /// Resolves when the master becomes suspect.
    pub(super) async fn has_doubts(&self) {
        self.doubt.notified().await;
    }

    pub(super) fn has_answered(&self, seat: &Seat, answer: SentinelAnswer) {
        self.hears(seat, Ok(answer));
    }

    /// Removes a silent Sentinel that is neither in the URL nor listed by any responding peer, and returns whether it did. Otherwise
    /// Sentinels recreated at new addresses could never reach a majority.
    pub(super) fn dismisses(&self, seat: &Seat) -> bool {
        let mut seats = self.seats.borrow_mut();
        let answers = || seats.iter().filter_map(KnownSentinel::trusted_answer);
        let is_told_of = answers().any(|answer| answer.others.contains(&seat.address));
        let is_anybody_there = answers().next().is_some();
        if self.sentinels.addresses.contains(&seat.address) || is_told_of || !is_anybody_there {
            return false;
        }
        seats.retain(|known| known.seat != *seat);
        true
    }

    pub(super) fn is_silent(&self, seat: &Seat, why: &str) {
        tracing::debug!(sentinel = %seat.address, why, "a Sentinel does not answer");
        self.hears(seat, Err(why.to_owned()));
    }

    fn hears(&self, seat: &Seat, said: Result<SentinelAnswer, String>) {
        if let Some(known) = self.seats.borrow_mut().iter_mut().find(|known| known.seat == *seat) {
            known.said = Some(said);
        }
        if let Some(deployment) = self.select_deployment() {
            self.mark_foreign(&deployment);
            self.select_master();
            self.discover_peers();
        }
        self.publish();
    }

    /// A report that identifies the deployment to follow. Forgets the master if the deployment has changed.
    fn select_deployment(&self) -> Option<SentinelAnswer> {
        let (seats, mut believed) = (self.seats.borrow(), self.believed.borrow_mut());
        let (listed, discovered): (Vec<_>, Vec<_>) =
            seats.iter().partition(|known| self.sentinels.addresses.contains(&known.seat.address));
        let reports = Reports {
            listed: listed.iter().filter_map(|known| known.answer()).collect(),
            discovered: discovered.iter().filter_map(|known| known.answer()).collect(),
            listed_total: listed.len(),
        };
        let Some(current) = &*believed else {
            let is_complete = listed.iter().all(|known| known.said.is_some());
            return reports.majority().or_else(|| reports.plurality().filter(|_| is_complete)).cloned();
        };
        let Some(replacement) = reports.replacement(current) else { return Some(current.clone()) };
        tracing::warn!(
            name = %self.sentinels.name, master = %replacement.said.master,
            "most Sentinels in the upstream URL now monitor other servers; following them"
        );
        *believed = None;
        Some(replacement.clone())
    }

    fn mark_foreign(&self, deployment: &SentinelAnswer) {
        for known in self.seats.borrow_mut().iter_mut() {
            let foreign = known.answer().filter(|answer| !deployment.is_same_deployment(answer));
            if let Some(answer) = foreign.filter(|_| !known.is_foreign) {
                tracing::warn!(
                    sentinel = %known.seat.address, its_master = %answer.said.master, master = %deployment.said.master,
                    "ignoring a Sentinel of another deployment; check the addresses in the upstream URL"
                );
            }
            known.is_foreign = foreign.is_some();
        }
    }

    fn select_master(&self) {
        let (seats, mut believed) = (self.seats.borrow(), self.believed.borrow_mut());
        let answers = || seats.iter().filter_map(KnownSentinel::trusted_answer);
        let all: Vec<SaidBySentinel> = answers().map(|answer| answer.said.clone()).collect();
        let is_deserted = all.is_empty() && seats.iter().all(|known| known.said.is_some());
        if believed.is_some() && self.is_deserted.replace(is_deserted) != is_deserted {
            match is_deserted {
                true => {
                    tracing::error!(name = %self.sentinels.name, "no Sentinel is reachable; a failover would not be detected")
                }
                false => tracing::info!(name = %self.sentinels.name, "a Sentinel is reachable again"),
            }
        }
        let members = seats.iter().filter(|known| !known.is_foreign).count();
        let master = master_of(&all, members, believed.as_ref().map(|answer| &answer.said));
        let naming_it = answers().filter(|answer| Some(&answer.said) == master.as_ref());
        // If no Sentinel names the master now, the last known one is still the best guess.
        if let Some(answer) = naming_it.max_by_key(|answer| answer.replicas.as_ref().map(Vec::len)) {
            *believed = Some(answer.clone());
        }
    }

    /// Adds the peers that trusted Sentinels report. The peers of a foreign Sentinel are never polled.
    fn discover_peers(&self) {
        let seats = self.seats.borrow();
        let answers = seats.iter().filter_map(KnownSentinel::trusted_answer);
        let peers: Vec<Address> = answers.flat_map(|answer| answer.others.clone()).collect();
        drop(seats);
        peers.iter().for_each(|address| self.seat(address));
    }

    fn publish(&self) {
        let seats = self.seats.borrow();
        let now = match self.believed.borrow().as_ref().map(|answer| &answer.said) {
            // A failed master that returns now, perhaps empty, still reports the master role. Writes sent to it would be lost.
            Some(said) if seats.iter().any(|known| known.is_replacing(said)) => {
                Master::Unknown(format!("the Sentinels are replacing the master '{}'", self.sentinels.name).into())
            }
            Some(said) => Master::At(said.master.clone()),
            // Some Sentinels have not replied yet.
            None if seats.iter().any(|known| known.said.is_none()) => return,
            None => Master::Unknown(self.why_nobody(&seats).into()),
        };
        self.master.send_if_modified(|master| {
            let has_changed = *master != now;
            match &now {
                _ if !has_changed => {}
                Master::At(address) => {
                    tracing::info!(name = %self.sentinels.name, master = %address, "the Sentinels report a master");
                }
                Master::Unknown(why) => tracing::warn!("{why}"),
            }
            *master = now;
            has_changed
        });
    }

    fn why_nobody(&self, seats: &[KnownSentinel]) -> String {
        let each = seats.iter().filter_map(|known| match known.said.as_ref()? {
            Ok(answer) => Some(format!("{}: names {}", known.seat.address, answer.said.master)),
            Err(why) => Some(format!("{}: {why}", known.seat.address)),
        });
        let (name, each) = (&self.sentinels.name, each.collect::<Vec<_>>().join("; "));
        if seats.iter().any(|known| known.answer().is_some()) {
            format!("the Sentinels for '{name}' belong to different deployments; correct the upstream URL ({each})")
        } else {
            format!("no Sentinel reports the master '{name}' ({each})")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::url::Upstream;

    fn at(port: u16) -> Address {
        Address::Tcp { host: "10.0.0.1".into(), port }
    }

    /// Servers 70 to 79 are one deployment, and 80 to 89 another.
    fn names(master: u16, epoch: u64, others: &[u16]) -> SentinelAnswer {
        let first = master / 10 * 10;
        SentinelAnswer {
            said: SaidBySentinel { master: at(master), epoch },
            others: others.iter().copied().map(at).collect(),
            is_promoting: false,
            monitored: Some(at(master)),
            replicas: Some((first..first + 3).filter(|port| *port != master).map(at).collect()),
        }
    }

    fn seat(port: u16) -> Seat {
        Seat { address: at(port) }
    }

    fn council_of(ports: &[u16]) -> (Council, watch::Receiver<Master>) {
        let addresses: Vec<String> = ports.iter().map(|port| at(*port).to_string()).collect();
        let Ok(Upstream::Sentinel(sentinels)) =
            Upstream::parse(&format!("redis-sentinel://{}/name", addresses.join(",")))
        else {
            panic!("a URL")
        };
        let (tell, master) = watch::channel(sentinels.nobody_yet());
        (Council::new(sentinels, tell), master)
    }

    #[test]
    fn a_foreign_sentinel_is_ignored_in_whatever_order_they_answer() {
        for order in [[3, 1, 2], [1, 3, 2], [1, 2, 3]] {
            let (council, master) = council_of(&[1, 2, 3]);
            for port in order {
                let answer = if port == 3 { names(80, 99, &[4, 5]) } else { names(70, 1, &[3 - port]) };
                council.has_answered(&seat(port), answer);
                assert_ne!(*master.borrow(), Master::At(at(80)), "{order:?}");
            }
            assert_eq!(*master.borrow(), Master::At(at(70)));
            assert_eq!(council.seats.borrow().len(), 3, "its peers are not asked");
            council.is_silent(&seat(1), "gone");
            council.is_silent(&seat(2), "gone");
            assert_eq!(*master.borrow(), Master::At(at(70)), "it does not win by being the last");
            council.has_answered(&seat(2), names(71, 2, &[1]));
            assert_eq!(*master.borrow(), Master::At(at(71)), "one Sentinel of the deployment reports a failover");
        }
    }

    #[test]
    fn a_foreign_sentinel_at_the_only_listed_address_loses_to_the_discovered_ones() {
        let (council, master) = council_of(&[1]);
        for (one, others) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
            council.has_answered(&seat(one), names(70, 1, &others));
        }
        council.has_answered(&seat(1), names(80, 99, &[4, 5]));
        assert_eq!(*master.borrow(), Master::At(at(70)));
    }

    #[test]
    fn a_tie_between_deployments_gives_no_master_and_says_why() {
        let (council, master) = council_of(&[1, 2]);
        council.has_answered(&seat(1), names(80, 99, &[]));
        council.has_answered(&seat(2), names(70, 1, &[]));
        let Master::Unknown(why) = master.borrow().clone() else { panic!("one was chosen") };
        assert!(why.contains("different deployments") && why.contains("10.0.0.1:1: names 10.0.0.1:80"), "{why}");
    }

    #[test]
    fn a_failover_is_followed_where_replicas_may_not_be_listed() {
        let (council, master) = council_of(&[1, 2, 3]);
        let answer = |master, epoch, others| SentinelAnswer { replicas: None, ..names(master, epoch, others) };
        council.has_answered(&seat(1), answer(70, 1, &[2, 3]));
        council.has_answered(&seat(2), answer(70, 1, &[1, 3]));
        council.has_answered(&seat(3), answer(71, 2, &[1, 2]));
        assert_eq!(*master.borrow(), Master::At(at(71)));
    }

    #[test]
    fn sentinels_of_new_servers_are_followed_once_they_have_most_listed_addresses() {
        let (council, master) = council_of(&[1, 2, 3]);
        (1..=3).for_each(|port| council.has_answered(&seat(port), names(70, 9, &[])));
        council.has_answered(&seat(1), names(80, 0, &[]));
        assert_eq!(*master.borrow(), Master::At(at(70)));
        council.has_answered(&seat(2), names(80, 0, &[]));
        assert_eq!(*master.borrow(), Master::At(at(80)));
    }

    #[test]
    fn sentinels_that_come_back_at_other_addresses_are_believed() {
        let (council, master) = council_of(&[1]);
        for (one, others) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
            council.has_answered(&seat(one), names(70, 9, &others));
        }
        council.is_silent(&seat(2), "gone");
        assert!(!council.dismisses(&seat(2)), "its peers still list it");
        // All three Sentinels are recreated, two of them at new addresses.
        council.is_silent(&seat(3), "gone");
        for (one, others) in [(1, [12, 13]), (12, [1, 13]), (13, [1, 12])] {
            council.has_answered(&seat(one), names(71, 0, &others));
        }
        assert!(council.dismisses(&seat(2)) && council.dismisses(&seat(3)));
        council.is_silent(&seat(1), "gone");
        assert!(!council.dismisses(&seat(1)), "the URL names it");
        council.has_answered(&seat(1), names(71, 0, &[12, 13]));
        assert_eq!(*master.borrow(), Master::At(at(71)));
    }
}
