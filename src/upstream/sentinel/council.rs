//! What the Sentinels have said, put together.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::answer::SentinelAnswer;
use super::verdict::{SaidBySentinel, master_of};
use crate::upstream::topology::Master;
use crate::upstream::url::{Address, Sentinels};

/// Most Sentinels that are talked to; a deployment has three or five.
const SEATS_MAX: usize = 16;
/// For so long after the last reason for it the master is in doubt.
const DOUBT_LASTS: Duration = Duration::from_secs(10);

/// One Sentinel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Seat {
    pub address: Address,
}

struct KnownSentinel {
    seat: Seat,
    /// What it says; `Err` why it says nothing, `None` before it was asked.
    said: Option<Result<SaidBySentinel, String>>,
    /// The Sentinels that it last told of.
    others: Vec<Address>,
    is_promoting: bool,
}

impl KnownSentinel {
    fn is_replacing(&self, master: &SaidBySentinel) -> bool {
        self.is_promoting && matches!(&self.said, Some(Ok(said)) if said == master)
    }
}

/// All of them.
pub(super) struct Council {
    sentinels: Sentinels,
    seats: RefCell<Vec<KnownSentinel>>,
    /// Those of the seats that nobody talks to yet.
    new: RefCell<Vec<Seat>>,
    arrived: Notify,
    believed: RefCell<Option<SaidBySentinel>>,
    /// None of them answers, which the log has told.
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
            // Nothing is known yet.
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
        seats.push(KnownSentinel { seat: seat.clone(), said: None, others: Vec::new(), is_promoting: false });
        self.new.borrow_mut().push(seat);
        self.arrived.notify_one();
    }

    pub(super) fn take_new_seat(&self) -> Option<Seat> {
        self.new.borrow_mut().pop()
    }

    /// Resolves when one is known that nobody talks to yet.
    pub(super) async fn has_new_seats(&self) {
        self.arrived.notified().await;
    }

    /// The master may be another one.
    pub(super) fn is_in_doubt(&self) {
        let had_doubts = self.doubts();
        self.doubted.set(Some(Instant::now()));
        if !had_doubts {
            self.doubt.notify_waiters();
        }
    }

    /// Whether the master may be another one.
    pub(super) fn doubts(&self) -> bool {
        self.doubted.get().is_some_and(|since| since.elapsed() < DOUBT_LASTS)
    }

    /// Resolves when it comes to be in doubt.
    pub(super) async fn has_doubts(&self) {
        self.doubt.notified().await;
    }

    pub(super) fn has_answered(&self, seat: &Seat, answer: SentinelAnswer) {
        answer.others.iter().for_each(|address| self.seat(address));
        if let Some(known) = self.seats.borrow_mut().iter_mut().find(|known| known.seat == *seat) {
            (known.others, known.is_promoting) = (answer.others, answer.is_promoting);
        }
        self.hears(seat, Ok(answer.said));
    }

    /// Whether a silent one is there no more: it is none of the URL's, and no other that answers tells of it. Sentinels that are set up
    /// anew at other addresses would else never be most of all.
    pub(super) fn dismisses(&self, seat: &Seat) -> bool {
        let mut seats = self.seats.borrow_mut();
        let answers = |known: &&KnownSentinel| matches!(known.said, Some(Ok(_)));
        let is_told_of = seats.iter().filter(answers).any(|known| known.others.contains(&seat.address));
        let is_anybody_there = seats.iter().any(|known| answers(&known));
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

    fn hears(&self, seat: &Seat, said: Result<SaidBySentinel, String>) {
        let mut seats = self.seats.borrow_mut();
        if let Some(known) = seats.iter_mut().find(|known| known.seat == *seat) {
            known.said = Some(said);
        }
        let all: Vec<SaidBySentinel> =
            seats.iter().filter_map(|known| known.said.as_ref()?.as_ref().ok()).cloned().collect();
        let is_deserted = all.is_empty() && seats.iter().all(|known| known.said.is_some());
        let mut believed = self.believed.borrow_mut();
        if believed.is_some() && self.is_deserted.replace(is_deserted) != is_deserted {
            match is_deserted {
                true => {
                    tracing::error!(name = %self.sentinels.name, "no Sentinel is reachable; a failover would not be detected")
                }
                false => tracing::info!(name = %self.sentinels.name, "a Sentinel is reachable again"),
            }
        }
        // If none answers, the last known master is still the best guess.
        *believed = master_of(&all, seats.len(), believed.as_ref()).or(believed.take());
        let now = match &*believed {
            // A failed master that returns now, perhaps empty, still calls itself the master. What it is sent would be lost.
            Some(said) if seats.iter().any(|known| known.is_replacing(said)) => {
                Master::Unknown(format!("the Sentinels are replacing the master '{}'", self.sentinels.name).into())
            }
            Some(said) => Master::At(said.master.clone()),
            // Some may yet say it.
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
        let each = seats.iter().filter_map(|known| {
            let why = known.said.as_ref()?.as_ref().err()?;
            Some(format!("{}: {why}", known.seat.address))
        });
        format!("no Sentinel reports the master '{}' ({})", self.sentinels.name, each.collect::<Vec<_>>().join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upstream::url::Upstream;

    fn at(port: u16) -> Address {
        Address::Tcp { host: "10.0.0.1".into(), port }
    }

    fn names(master: u16, epoch: u64, others: &[u16]) -> SentinelAnswer {
        let said = SaidBySentinel { master: at(master), epoch };
        SentinelAnswer { is_promoting: false, said, others: others.iter().copied().map(at).collect() }
    }

    #[test]
    fn sentinels_that_come_back_at_other_addresses_are_believed() {
        let Ok(Upstream::Sentinel(sentinels)) = Upstream::parse("redis-sentinel://10.0.0.1:1/name") else {
            panic!("a URL")
        };
        let (tell, master) = watch::channel(sentinels.nobody_yet());
        let council = Council::new(sentinels, tell);
        let seat = |port| Seat { address: at(port) };
        for (one, others) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
            council.has_answered(&seat(one), names(70, 9, &others));
        }
        council.is_silent(&seat(2), "gone");
        assert!(!council.dismisses(&seat(2)), "the others tell of it");
        // All three are set up anew, two of them elsewhere.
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
