//! One worker's families. Each begins with totals of its own. When there are too many, the cheapest are summed under their first word,
//! because what follows that word is probably a name.

use lockgate_core::domain::{Db, FastMap, FastSet, LockKey};
use lockgate_locks::events::FamilyTag;

use super::family::{Family, NAME_BYTES_MAX};
use super::labels::FamilySample;
use super::pattern::{first_word_pattern, pattern_of, shape_of};
use super::totals::{FamilyTotals, sort_by_cost};

const FAMILIES_MAX: usize = 512;
/// When that is reached, these stay apart: the costliest, and then the next ones of each first word in turn.
const COSTLIEST_KEPT: usize = 128;
const FAMILIES_KEPT: usize = 200;
const SHAPES_MAX: usize = 4096;
/// The pattern of the families whose first word has no row, and of names that are too long.
const OTHERS: &[u8] = b"*";

/// The glob of the detected family of a key.
pub type DetectedGlob<'a> = &'a dyn Fn(&LockKey) -> Option<Vec<u8>>;

#[derive(Debug, Default)]
pub struct Families {
    families: Vec<Family>,
    by_pattern: FastMap<(Db, Vec<u8>), usize>,
    by_tag: FastMap<FamilyTag, usize>,
    /// The index in `families` for each [`shape_of`] a name, so that most names need no pattern computed.
    by_shape: FastMap<u64, usize>,
    /// The hash of the latest key, and its family.
    latest: Option<(u64, usize)>,
}

/// A name without an ID may have a person's name in its place, which only a detected family shows. That can also span many families that
/// each have their IDs, and those stay apart.
fn widen(pattern: Vec<u8>, key: &LockKey, detected_glob: DetectedGlob<'_>) -> Vec<u8> {
    (!pattern.contains(&b'*')).then(|| detected_glob(key)).flatten().unwrap_or(pattern)
}

impl Families {
    #[inline]
    pub fn of_key(&mut self, key: &LockKey, detected_glob: DetectedGlob<'_>) -> &mut Family {
        let index = match self.latest {
            Some((key_hash, index)) if key_hash == key.cached_hash() => index,
            _ => {
                let shape = shape_of(key.db.into(), &key.name[..key.name.len().min(NAME_BYTES_MAX + 1)]);
                self.by_shape.get(&shape).copied().unwrap_or_else(|| self.add_shape(shape, key, detected_glob))
            }
        };
        self.latest = Some((key.cached_hash(), index));
        &mut self.families[index]
    }

    pub fn find(&mut self, tag: FamilyTag) -> Option<&mut Family> {
        Some(&mut self.families[*self.by_tag.get(&tag)?])
    }

    pub fn others(&mut self, db: Db) -> &mut Family {
        let index = self.find_or_add(db, OTHERS.to_vec(), None);
        &mut self.families[index]
    }

    #[cold]
    fn add_shape(&mut self, shape: u64, key: &LockKey, detected_glob: DetectedGlob<'_>) -> usize {
        if self.families.len() >= FAMILIES_MAX {
            self.sum_cheapest();
        }
        if self.by_shape.len() >= SHAPES_MAX {
            self.by_shape.clear();
        }
        let index = match key.name.len() <= NAME_BYTES_MAX {
            true => self.find_or_add(key.db, widen(pattern_of(&key.name), key, detected_glob), Some(key)),
            false => self.find_or_add(key.db, OTHERS.to_vec(), None),
        };
        self.by_shape.insert(shape, index);
        index
    }

    fn find_or_add(&mut self, db: Db, pattern: Vec<u8>, key: Option<&LockKey>) -> usize {
        let id = (db, pattern);
        self.by_pattern.get(&id).copied().unwrap_or_else(|| self.push(Family::new(db, id.1, key.cloned())))
    }

    fn push(&mut self, family: Family) -> usize {
        let index = self.families.len();
        self.by_pattern.insert((family.tag().db, family.pattern.clone()), index);
        self.by_tag.insert(family.tag(), index);
        self.families.push(family);
        index
    }

    fn sum_cheapest(&mut self) {
        let by_cost = sort_by_cost(std::mem::take(self).families, |family| family.counts);
        let mut count_by_word = FastMap::<_, usize>::default();
        let mut ranked = Vec::from_iter(by_cost.into_iter().enumerate().map(|(rank, family)| {
            let word = (family.tag().db, first_word_pattern(&family.pattern));
            let count = count_by_word.entry(word.clone()).or_default();
            *count += 1;
            (if rank < COSTLIEST_KEPT { 0 } else { *count }, word, family)
        }));
        ranked.sort_by_key(|(turn, ..)| *turn);
        let cheapest = ranked.split_off(FAMILIES_KEPT);
        let mut kept_words = FastSet::default();
        for (_, word, family) in ranked {
            kept_words.insert(word);
            self.push(family);
        }
        for (_, word, family) in cheapest {
            let (db, pattern) = if kept_words.contains(&word) { word } else { (word.0, OTHERS.to_vec()) };
            let index = self.find_or_add(db, pattern, None);
            self.families[index].absorb(family);
        }
    }

    /// What the families of all databases have counted since the last call, under the patterns with which they were recorded.
    pub fn take_samples(&mut self) -> Vec<FamilySample> {
        self.families.iter_mut().map(Family::take_sample).collect()
    }

    /// The families in `db`. One whose detected family has grown since its first key is reported under that pattern.
    pub fn totals(&self, db: Db, detected_glob: DetectedGlob<'_>) -> Vec<FamilyTotals> {
        let to_totals = |family: &Family| match &family.first_key {
            Some(key) => family.totals(widen(family.pattern.clone(), key, detected_glob)),
            None => family.totals(family.pattern.clone()),
        };
        self.families.iter().filter(|family| family.tag().db == db).map(to_totals).collect()
    }
}
