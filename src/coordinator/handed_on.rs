//! Queue positions that a node sends to its peers at shutdown, so that its clients keep them when they retry through another node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::Coordinator;
use super::peers::Question;
use crate::domain::{CallId, FastMap, LockKey, Moment};
use crate::locks::NAME_MIN;
use crate::locks::rank::Place;

/// Most positions sent to peers, and most stored from them.
const PLACES_MAX: usize = 10_000;
/// RPC arguments per position: database, key, owner, arrival, first call.
const WORDS_PER_PLACE: usize = 5;

/// A waiter's position in the queue of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stood {
    pub key: LockKey,
    /// The owner, or the value of a `SET NX`.
    pub who: Arc<[u8]>,
    pub place: Place,
}

type Places = FastMap<(LockKey, Arc<[u8]>), (Place, Moment)>;

/// Positions received from nodes that have shut down.
#[derive(Debug, Default)]
pub(super) struct HandedOn {
    places: Mutex<Places>,
    /// Lets lookups skip the mutex while the map is empty.
    has_some: AtomicBool,
}

impl HandedOn {
    fn keep(&self, stood: &[Stood], until: Moment, now: Moment) {
        let mut places = self.lock();
        places.retain(|_, (_, until)| now < *until);
        for Stood { key, who, place } in stood.iter().take(PLACES_MAX.saturating_sub(places.len())) {
            places.insert((key.clone(), who.clone()), (*place, until));
        }
        self.has_some.store(!places.is_empty(), Ordering::Relaxed);
    }

    /// Removes and returns the position of `owner`, unless it has expired.
    pub fn take(&self, key: &LockKey, who: &[u8], now: Moment) -> Option<Place> {
        if !self.has_some() {
            return None;
        }
        let mut places = self.lock();
        let (place, until) = places.remove(&(key.clone(), who.into()))?;
        self.has_some.store(!places.is_empty(), Ordering::Relaxed);
        (now < until).then_some(place)
    }

    pub fn has_some(&self) -> bool {
        self.has_some.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, Places> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Coordinator {
    /// Sends the positions of the local waiters to the peers before shutdown. Resolves when they respond or time out.
    pub async fn hands_on_places(&self) {
        if self.nodes.is_alone() {
            return;
        }
        let stood: Vec<Stood> = self.shards.places(PLACES_MAX);
        if !stood.is_empty() {
            self.ask_others(&LockKey::new(0, b""), &Question::Stood(stood), &[]).await;
        }
    }

    /// Stores the positions from a peer that is shutting down.
    pub(super) fn keeps_places(&self, stood: &[Stood]) {
        let now = self.now();
        self.handed_on.keep(stood, now.plus_ms(self.settings.place_kept_ms), now);
    }

    /// Takes the inherited position of a `SET NX`, if its `value` is long enough to identify the caller.
    pub(super) fn stood_before(&self, key: &LockKey, value: &[u8]) -> Option<Place> {
        if value.len() < NAME_MIN { None } else { self.handed_on.take(key, value, self.now()) }
    }
}

pub(super) fn write(stood: &[Stood]) -> Vec<Vec<u8>> {
    let words = |Stood { key, who, place }: &Stood| {
        let numbers = [place.arrival_us, place.first_call.0].map(|number| number.to_string().into_bytes());
        let [arrival, first_call] = numbers;
        [key.db.to_string().into_bytes(), key.name.to_vec(), who.to_vec(), arrival, first_call]
    };
    stood.iter().flat_map(words).collect()
}

pub(super) fn read<'a>(words: impl Iterator<Item = &'a [u8]>) -> Option<Vec<Stood>> {
    let words: Vec<&[u8]> = words.collect();
    let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse::<u64>().ok();
    let stood = |words: &[&[u8]]| {
        let [db, name, who, arrival, first_call] = words else { return None };
        let place = Place { arrival_us: number(arrival)?, first_call: CallId(number(first_call)?) };
        Some(Stood { key: LockKey::new(u32::try_from(number(db)?).ok()?, name), who: (*who).into(), place })
    };
    words.chunks(WORDS_PER_PLACE).map(stood).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stood(who: &str, arrival_us: u64) -> Stood {
        let place = Place { arrival_us, first_call: CallId(arrival_us) };
        Stood { key: LockKey::new(0, b"k"), who: who.as_bytes().into(), place }
    }

    #[test]
    fn a_place_is_kept_for_a_while_and_is_its_owners_once() {
        let (handed_on, key) = (HandedOn::default(), LockKey::new(0, b"k"));
        assert_eq!(handed_on.take(&key, b"ann", Moment(0)), None);
        handed_on.keep(&[stood("ann", 5), stood("bob", 6)], Moment(100), Moment(0));
        assert_eq!(handed_on.take(&key, b"ann", Moment(1)).map(|place| place.arrival_us), Some(5));
        assert_eq!(handed_on.take(&key, b"ann", Moment(1)), None);
        assert_eq!(handed_on.take(&key, b"bob", Moment(100)), None, "too late");
        let crowd: Vec<Stood> = (0..2 * PLACES_MAX as u64).map(|number| stood(&format!("w{number}"), number)).collect();
        handed_on.keep(&crowd, Moment(200), Moment(150));
        assert_eq!(handed_on.lock().len(), PLACES_MAX);
    }

    #[test]
    fn what_is_written_reads_back() {
        let all = [stood("ann", 5), stood("", u64::MAX)];
        let words = write(&all);
        assert_eq!(read(words.iter().map(Vec::as_slice)), Some(all.to_vec()));
        assert_eq!(read([&b"1"[..]].into_iter()), None);
    }
}
