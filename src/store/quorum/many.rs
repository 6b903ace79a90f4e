//! Acquires several locks on a quorum, all or none. Every caller takes them one by one in key order.

use super::round::{ALL, Ends, Step, StepPlace};
use super::turn::Draft;
use super::votes::Verdict;
use crate::domain::{FIELD_SEPARATOR, LockKey};
use crate::locks::Grant;
use crate::store::value::Fields;
use crate::store::{AllAcquired, AllAsked, BRIDGE, Held, Store, StoreError, Taken, held};
use crate::upstream::call::Caller;

/// The result for one of the keys.
enum One {
    Part(PartOfAll),
    InTheWay { is_bridge: bool },
}

/// A lock that was free or that the owner already held.
struct PartOfAll {
    taken: Taken,
    /// The owner's remaining lease before this call.
    left_ms: Option<u64>,
}

impl Store {
    /// The quorum variant of [`Store::acquire_all`].
    pub(in crate::store) async fn acquire_all_on_most<C: Caller>(
        &self,
        masters: &[C],
        keys: &[LockKey],
        asked: &AllAsked<'_>,
        is_rule_key: impl Fn(&LockKey) -> bool,
    ) -> Result<AllAcquired, StoreError> {
        let mut places = Vec::with_capacity(keys.len());
        for key in keys {
            places.push(self.quorum.enter(key).await?);
        }
        let mut all = Vec::with_capacity(keys.len());
        for (number, place) in places.iter_mut().enumerate() {
            let is_rule_key = is_rule_key(&place.key);
            let one = self.one_of_all(place, masters, asked, is_rule_key).await;
            let refusal = match one {
                Ok(One::Part(part)) => {
                    all.push(part);
                    continue;
                }
                Ok(One::InTheWay { is_bridge }) => Ok(AllAcquired::InTheWay { place: number, is_bridge }),
                Err(error) => Err(error),
            };
            self.none_of_all(masters, &mut places, &all, asked.lease_ms).await;
            return refusal;
        }
        // Locks that the owner already holds are rewritten only once no key is blocked.
        for number in 0..all.len() {
            if let Err(error) = self.take_again(&mut places[number], masters, asked, &mut all[number].taken).await {
                self.none_of_all(masters, &mut places, &all, asked.lease_ms).await;
                return Err(error);
            }
        }
        Ok(AllAcquired::Granted(all.into_iter().map(|part| part.taken).collect()))
    }

    /// Acquires the lock if it is free, and leaves it unchanged otherwise.
    async fn one_of_all<C: Caller>(
        &self,
        place: &mut StepPlace,
        masters: &[C],
        asked: &AllAsked<'_>,
        is_rule_key: bool,
    ) -> Result<One, StoreError> {
        let AllAsked { owner, call, level, lease_ms, now_ms } = *asked;
        let (separator, level, node) = (char::from(FIELD_SEPARATOR), level.number(), self.node());
        let rest = format!("{separator}{level}{separator}{now_ms}{separator}{node}:{call}{separator}");
        let draft = Draft::long(owner, rest.into_bytes(), lease_ms);
        // A registered waiter has priority, so only read the key if there is one.
        let draft = place.spot().registered.is_none().then_some(draft);
        let counted = self.step(place, masters, (Ends::Nothing, is_rule_key), draft.as_ref(), false).await;
        if let Some(grant) = counted.stands {
            return Ok(One::Part(PartOfAll { taken: Taken { grant, is_new: true, before: None }, left_ms: None }));
        }
        let holder = match (&draft, counted.votes.verdict()) {
            (None, _) => counted.votes.look().map_err(|_| counted.error(&place.key))?,
            (Some(_), Verdict::Held(holder) | Verdict::Split(holder)) => Some(holder),
            _ => return Err(counted.error(&place.key)),
        };
        let Some(Held { value, left_ms }) = holder else { return Ok(One::InTheWay { is_bridge: false }) };
        let left = left_ms.and_then(|left| i64::try_from(left).ok()).unwrap_or(-1);
        held(&place.key, &value, left, is_rule_key)?;
        let Some(fields) = Fields::read(&value).filter(|fields| fields.owner == owner && !fields.is_claim) else {
            let is_bridge = Fields::read(&value).is_some_and(|fields| fields.meta == BRIDGE);
            return Ok(One::InTheWay { is_bridge });
        };
        let is_new = fields.call_of(node) == Some(call) && !fields.is_repeat;
        let grant = Grant { fence: fields.fence, value: value.clone() };
        Ok(One::Part(PartOfAll { taken: Taken { grant, is_new, before: Some(value) }, left_ms }))
    }

    /// Rewrites a lock that the owner already holds with this call's ID and lease.
    async fn take_again<C: Caller>(
        &self,
        place: &mut StepPlace,
        masters: &[C],
        asked: &AllAsked<'_>,
        taken: &mut Taken,
    ) -> Result<(), StoreError> {
        let Some(fields) = taken.before.as_deref().and_then(Fields::read) else { return Ok(()) };
        let (AllAsked { owner, call, lease_ms, .. }, node) = (*asked, self.node());
        let (mark, meta) = match fields.meta {
            BRIDGE => ("", &b""[..]),
            meta => (if taken.is_new { "" } else { "+" }, meta),
        };
        let (fence, level, since) = (fields.fence, fields.level.number(), fields.acquired_at_ms);
        let rest = format!("\x1f{}\x1f{level}\x1f{since}\x1f{node}:{call}{mark}\x1f", fence.0);
        let now = Draft::plain(&[owner, rest.as_bytes(), meta].concat(), format!("L{lease_ms}"));
        let replaced = self.step(place, masters, (Ends::Value(&taken.grant.value), true), Some(&now), true).await;
        let Some(grant) = replaced.stands else { return Err(replaced.error(&place.key)) };
        taken.grant.value = grant.value;
        Ok(())
    }

    /// Releases the newly acquired locks, and restores the previous values of those that the owner already held.
    async fn none_of_all<C: Caller>(&self, masters: &[C], places: &mut [StepPlace], all: &[PartOfAll], lease_ms: u64) {
        for (place, PartOfAll { taken, left_ms }) in places.iter_mut().zip(all) {
            if taken.before.as_ref() == Some(&taken.grant.value) {
                continue;
            }
            let lease = format!("L{}", left_ms.unwrap_or(lease_ms).max(1));
            let ends = Ends::Value(&taken.grant.value);
            let next = taken.before.as_deref().map(|before| (before, &*lease, 0));
            let back = Step { next, replaces: next.is_some(), ..Step::ending(ends, true) };
            place.spot().stands.clone_from(&taken.before);
            let (_, late) = self.quorum.ballot((masters, ALL), &place.key, back).await;
            self.quorum.hear_late(place, masters, late, taken.before.as_deref().unwrap_or_default());
        }
    }
}
