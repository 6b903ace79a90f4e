//! Acquire, release and hand-over on a quorum.

use std::time::Duration;

use super::VoteCount;
use super::round::{Ends, Release, StepPlace};
use super::turn::{Draft, NodeWaiter, joins, waiting};
use super::votes::{EndedHold, Verdict};
use crate::domain::{FIELD_SEPARATOR, Fence, LockKey, PlainLease};
use crate::locks::{Form, Grant, Handed, Offer, Registered, Task};
use crate::store::value::Fields;
use crate::store::{
    Acquired, Ask, BRIDGE, Freed, HandedOver, Held, Outcome, Store, StoreError, Times, confirmed_value, held,
    lease_text, odd_reply, plain_lease,
};
use crate::testing::injected_bug;
use crate::upstream::call::Caller;

/// Maximum number of retries after concurrent attempts by several nodes have split the vote.
const TRIES_MAX: u32 = 6;
/// Upper bound of the first backoff. It doubles with each retry.
const PAUSE_MS: u64 = 4;
/// How soon a key is checked again if no value has a majority.
const SPLIT_LOOK_MS: u64 = 50;

/// Describes a grant to `waiter` for its wait queue.
fn handed(waiter: &NodeWaiter, grant: Grant) -> Handed {
    match waiter.needs_claim() {
        true => Handed::Claimed { call: Some(waiter.offer.call), value: grant.value },
        false => Handed::To { call: waiter.offer.call, grant },
    }
}

/// Registers the best of `waiting` as this node's waiter, and returns its call.
fn registers(place: &mut StepPlace, waiting: &[NodeWaiter]) -> Registered {
    place.spot().registered = waiting.first().cloned();
    waiting.first().map(|best| best.offer.call)
}

/// Sleeps for a random, exponentially growing time, so that competing nodes do not retry simultaneously.
async fn pause(tries: u32) {
    let most = PAUSE_MS << tries.min(6);
    tokio::time::sleep(Duration::from_micros(fastrand::u64(500..most * 1000))).await;
}

fn soon(held: Held) -> Held {
    Held { left_ms: Some(held.left_ms.map_or(SPLIT_LOOK_MS, |left| left.min(SPLIT_LOOK_MS))), ..held }
}

/// Returns the fence of a hold that a release targeted but left in place. Masters end a grant that the releasing node does not know only if
/// the release names its fence, because they cannot tell whether the release is older than the grant.
fn spared(counted: &VoteCount, owner: Option<&[u8]>) -> Option<Fence> {
    let votes = &counted.votes;
    if counted.stands.is_some() || votes.count(|vote| vote.ended == EndedHold::Yes) >= votes.most() {
        return None;
    }
    let left = votes.votes().filter(|vote| vote.ended == EndedHold::Another);
    let holds = left.filter_map(|vote| Fields::read(&vote.held.as_ref()?.value));
    let fences: Vec<Fence> =
        holds.filter(|hold| owner.is_none_or(|owner| owner == hold.owner)).map(|hold| hold.fence).collect();
    fences.iter().copied().max_by_key(|fence| (fences.iter().filter(|other| *other == fence).count(), fence.0))
}

impl Store {
    /// The quorum variant of [`Store::acquire`].
    pub(in crate::store) async fn acquire_on_most<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        ask: &Ask,
        others: &[Offer],
        times: Times,
        is_rule_key: bool,
    ) -> Result<Acquired, StoreError> {
        let is_plain = matches!(ask.form, Form::Plain { .. });
        let is_lock = is_rule_key || is_plain;
        if let Form::Plain { lease: PlainLease::AtMs(until), .. } = ask.form
            && until <= self.upstream_us() / 1000
        {
            return Ok(Acquired::NotSet);
        }
        let mut place = self.quorum.enter(key).await?;
        let asker = NodeWaiter::asking(ask, times);
        let mut tries = 0;
        loop {
            let mut waiting = waiting(others, place.spot().registered.as_ref(), times);
            let is_first = waiting.first().is_none_or(|best| best.offer.rank >= asker.offer.rank);
            let draft = match waiting.first().filter(|_| !is_first) {
                Some(best) => Draft::given(best, self.node(), times.sent_us / 1000),
                None => self.asked(ask, times),
            };
            let counted = self.step(&mut place, masters, (Ends::Nothing, is_lock), Some(&draft), false).await;
            if let Some(grant) = counted.stands {
                if is_first {
                    let is_awaited = place.spot().registered.is_some() || !waiting.is_empty();
                    let registered = registers(&mut place, &waiting);
                    return Ok(Acquired::Granted(grant, is_awaited.then_some(registered)));
                }
                let best = waiting.remove(0);
                if ask.standing.waits {
                    joins(&mut waiting, asker);
                }
                let registered = registers(&mut place, &waiting);
                return Ok(Acquired::HandedOver(handed(&best, grant), registered, times.sent_us));
            }
            let holder = match counted.votes.verdict() {
                Verdict::Held(holder) => holder,
                Verdict::Split(_) if tries < TRIES_MAX => {
                    pause(tries).await;
                    tries += 1;
                    continue;
                }
                Verdict::Split(holder) => soon(holder),
                Verdict::Refused(line) if is_plain && line.starts_with("WRONGTYPE") => return Ok(Acquired::NotSet),
                _ => return Err(counted.error(key)),
            };
            if let Some(now) = self.repeats(ask, &holder) {
                match self.repeat(&mut place, masters, (ask, &holder, now), &counted).await? {
                    Some(repeated) => return Ok(repeated),
                    None if tries < TRIES_MAX => {
                        tries += 1;
                        continue;
                    }
                    None => return Err(counted.error(key)),
                }
            }
            if is_plain && !ask.standing.waits {
                return Ok(Acquired::NotSet);
            }
            let left = holder.left_ms.and_then(|left| i64::try_from(left).ok()).unwrap_or(-1);
            let holder = held(key, &holder.value, left, is_lock)?;
            let registered = ask.standing.waits.then(|| {
                let spot = place.spot();
                if spot.registered.as_ref().is_none_or(|best| asker.offer.rank < best.offer.rank) {
                    spot.registered = Some(asker);
                }
                spot.registered.as_ref().map(|best| best.offer.call)
            });
            return Ok(Acquired::Refused(holder, registered, times.sent_us));
        }
    }

    /// Returns the value to write for the caller if the key is free.
    fn asked(&self, ask: &Ask, times: Times) -> Draft {
        match &ask.form {
            Form::Plain { value, lease } => Draft::plain(value, plain_lease(*lease)),
            Form::Lock { owner, lease_ms, meta } => {
                let separator = char::from(FIELD_SEPARATOR);
                let (level, at_ms, node, call) = (ask.level.number(), times.sent_us / 1000, self.node(), ask.call);
                let head = format!("{separator}{level}{separator}{at_ms}{separator}{node}:{call}{separator}");
                Draft::long(owner.as_bytes(), [head.as_bytes(), meta].concat(), *lease_ms)
            }
        }
    }

    /// Returns the value to write if the caller's owner already holds the lock, or `None` if another owner does.
    fn repeats(&self, ask: &Ask, holder: &Held) -> Option<Draft> {
        let Form::Lock { owner, lease_ms, meta } = &ask.form else { return None };
        let fields = Fields::read(&holder.value)?;
        if fields.owner != owner.as_bytes() || (fields.owner.is_empty() && fields.fence == Fence(0)) {
            return None;
        }
        // A provisional request only checks the holder. The final `acquire_all` step takes over holds from the owner's other calls.
        if **meta == *BRIDGE && !fields.is_claim {
            return Some(Draft::plain(&holder.value, lease_text(&ask.form)));
        }
        let is_same = fields.call_of(self.node()) == Some(ask.call) && !fields.is_repeat;
        let mark = if is_same || fields.is_claim { "" } else { "+" };
        let (level, since, node, call) = (ask.level.number(), fields.acquired_at_ms, self.node(), ask.call);
        let rest = [format!("\x1f{level}\x1f{since}\x1f{node}:{call}{mark}\x1f").as_bytes(), meta].concat();
        let draft = Draft::long(owner.as_bytes(), rest, *lease_ms);
        // A claim's fence was never returned to a client, so it is replaced by a new one.
        if fields.is_claim { Some(draft) } else { Some(Draft::plain(&draft.value(fields.fence.0), draft.lease)) }
    }

    /// Repeats a grant for its holder, with the same fence and a new lease. Returns `None` if the lock has changed in the meantime.
    async fn repeat<C: Caller>(
        &self,
        place: &mut StepPlace,
        masters: &[C],
        (ask, holder, now): (&Ask, &Held, Draft),
        counted: &VoteCount,
    ) -> Result<Option<Acquired>, StoreError> {
        // A value on a minority is not a hold, and repeating it could give one hold two values. An undelivered value that is waiting to be
        // undone is not a hold either.
        let lacks_majority = counted.votes.holder().is_none_or(|(_, count)| count < counted.votes.most());
        if (lacks_majority && !injected_bug("repeat-minority-value"))
            || self.quorum.told_nobody(&place.key, &holder.value)
        {
            return Err(counted.error(&place.key));
        }
        // Only a provisional request skips the write. Other calls rewrite even an unchanged value, because its lease may have expired since
        // the votes were cast.
        let only_looks = matches!(&ask.form, Form::Lock { meta, .. } if **meta == *BRIDGE)
            || (injected_bug("repeat-trusts-stale-votes") && now.value(0) == *holder.value);
        let value = if only_looks && !now.has_fence {
            holder.value.clone()
        } else {
            let replaced = self.step(place, masters, (Ends::Value(&holder.value), true), Some(&now), true).await;
            let Some(grant) = replaced.stands else {
                return match replaced.votes.verdict() {
                    Verdict::Refused(line) => Err(StoreError::Refused(line)),
                    _ => Ok(None),
                };
            };
            grant.value
        };
        let fence = Fields::read(&value).ok_or_else(odd_reply)?.fence;
        Ok(Some(Acquired::Repeated(Grant { fence, value }, holder.value.clone())))
    }

    /// The quorum variant of [`Store::release`].
    pub(in crate::store) async fn release_on_most<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        (owner, fence): (Option<&[u8]>, Option<Fence>),
        offers: &[Offer],
        times: Times,
        is_rule_key: bool,
    ) -> Result<Freed, StoreError> {
        let mut place = self.quorum.enter(key).await?;
        let mut waiting = waiting(offers, place.spot().registered.as_ref(), times);
        let next = waiting.first().map(|best| Draft::given(best, self.node(), times.sent_us / 1000));
        let mut counted = self.ends_hold(&mut place, masters, (owner, fence, is_rule_key), next.as_ref()).await;
        if fence.is_none()
            && let Some(spared) = spared(&counted, owner)
        {
            counted = self.ends_hold(&mut place, masters, (owner, Some(spared), is_rule_key), next.as_ref()).await;
        }
        let votes = &counted.votes;
        let [ended, another, data] =
            [EndedHold::Yes, EndedHold::Another, EndedHold::Data].map(|how| votes.count(|vote| vote.ended == how));
        if votes.votes().count() < votes.most() {
            return Err(counted.error(key));
        }
        if data > 0 && ended == 0 {
            return Err(StoreError::NotALock(key.clone()));
        }
        let may_be_most = |count: usize| count > 0 && count + votes.silent() >= votes.most();
        let outcome = match () {
            () if may_be_most(ended) => Outcome::Released,
            () if may_be_most(another) => Outcome::HeldByAnother,
            () => Outcome::HeldByNobody,
        };
        let mut freed = Freed { outcome, handed: None, registered: None, since_ms: None, taken: None, at_us: None };
        if outcome == Outcome::HeldByAnother {
            return Ok(freed);
        }
        if outcome == Outcome::Released {
            let was_held = votes.votes().find(|vote| vote.ended == EndedHold::Yes).and_then(|vote| vote.held.as_ref());
            let value = was_held.map(|held| &held.value);
            freed.since_ms =
                value.and_then(|value| Some(Fields::read(value)?.acquired_at_ms)).filter(|at_ms| *at_ms > 1);
            freed.taken = value.filter(|_| owner.is_none()).cloned();
        }
        let is_awaited = place.spot().registered.is_some() || !waiting.is_empty();
        if let Some(grant) = counted.stands {
            freed.handed = Some(handed(&waiting.remove(0), grant));
        }
        let registered = registers(&mut place, &waiting);
        freed.registered = is_awaited.then_some(registered);
        Ok(freed)
    }

    async fn ends_hold<C: Caller>(
        &self,
        place: &mut StepPlace,
        masters: &[C],
        (owner, fence, is_rule_key): (Option<&[u8]>, Option<Fence>, bool),
        next: Option<&Draft>,
    ) -> VoteCount {
        let ends = Ends::Hold(Release { owner, fence, known: (self.node(), self.fence_max()) });
        self.step(place, masters, (ends, is_rule_key), next, false).await
    }

    /// The quorum variant of [`Store::hand_over`].
    pub(in crate::store) async fn hand_over_on_most<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        task: &Task,
        offers: &[Offer],
        times: Times,
        is_rule_key: bool,
    ) -> Result<HandedOver, StoreError> {
        let is_lock = is_rule_key || offers.iter().any(|offer| matches!(offer.form, Form::Plain { .. }));
        let mut place = self.quorum.enter(key).await?;
        let mut waiting = waiting(offers, place.spot().registered.as_ref(), times);
        let mut ends = Ends::Nothing;
        match task {
            Task::Look => {}
            Task::TakeBack(value) => ends = Ends::Value(value),
            Task::Confirm { claim, offer } => {
                if let Some(confirmed) = self.confirm(&mut place, masters, (claim, offer), &waiting).await? {
                    return Ok(confirmed);
                }
            }
        }
        let next = waiting.first().map(|best| Draft::given(best, self.node(), times.sent_us / 1000));
        let mut counted = self.step(&mut place, masters, (ends, is_lock), next.as_ref(), false).await;
        if counted.stands.is_none() && matches!(task, Task::TakeBack(_)) && counted.votes.holder().is_none() {
            // The value to undo was already gone, so try the free key.
            counted = self.step(&mut place, masters, (Ends::Nothing, is_lock), next.as_ref(), false).await;
        }
        if let Some(grant) = counted.stands {
            let best = waiting.remove(0);
            let registered = registers(&mut place, &waiting);
            return Ok(HandedOver::To(handed(&best, grant), registered));
        }
        let holder = match (next, counted.votes.verdict()) {
            // There was no value to write, so only the current holder matters.
            (None, _) => counted.votes.look().map_err(|_| counted.error(key))?,
            (Some(_), Verdict::Held(holder)) => Some(holder),
            (Some(_), Verdict::Split(holder)) => Some(soon(holder)),
            _ => return Err(counted.error(key)),
        };
        let registered = registers(&mut place, &waiting);
        let Some(holder) = holder else { return Ok(HandedOver::Free(registered)) };
        let left = holder.left_ms.and_then(|left| i64::try_from(left).ok()).unwrap_or(-1);
        Ok(HandedOver::Held(held(key, &holder.value, left, is_lock)?, registered))
    }

    /// Turns a claim into a grant for its waiter. Returns `None` if the claim no longer exists.
    async fn confirm<C: Caller>(
        &self,
        place: &mut StepPlace,
        masters: &[C],
        (claim, offer): (&[u8], &Offer),
        waiting: &[NodeWaiter],
    ) -> Result<Option<HandedOver>, StoreError> {
        let waiting = match waiting {
            [best, rest @ ..] if best.offer.call == offer.call => rest,
            all => all,
        };
        if let Form::Plain { lease: PlainLease::AtMs(until), .. } = offer.form
            && until <= self.upstream_us() / 1000
        {
            return Ok(Some(HandedOver::Over(registers(place, waiting))));
        }
        let value = confirmed_value(claim, &offer.form).ok_or_else(odd_reply)?;
        let draft = Draft::plain(&value, lease_text(&offer.form));
        let counted = self.step(place, masters, (Ends::Value(claim), true), Some(&draft), true).await;
        if counted.stands.is_none() {
            let is_known = counted.votes.votes().count() >= counted.votes.most();
            return if is_known { Ok(None) } else { Err(counted.error(&place.key)) };
        }
        let fence = Fields::read(&value).map_or(Fence(0), |fields| fields.fence);
        Ok(Some(HandedOver::Confirmed(Grant { fence, value }, registers(place, waiting))))
    }
}
