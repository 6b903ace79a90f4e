//! Reads, extends, renews and transfers held locks on a quorum. A master that lacks a lock that the majority has, after an outage or
//! restart, receives a copy with the next renewal.

use std::sync::Arc;

use futures_util::stream::StreamExt;
use tokio::time::Instant;

use super::round::{ALL, Ends, Outstanding, Quorum, Step, StepPlace, ended_by, gather, refused};
use super::turn::Draft;
use super::votes::{EndedHold, Vote, Votes, Word};
use super::{VoteCount, is_valid};
use crate::domain::{FIELD_SEPARATOR, Fence, LockKey};
use crate::locks::Grant;
use crate::store::reply::Reply;
use crate::store::script::{self, Script};
use crate::store::value::Fields;
use crate::store::{Held, Moved, Outcome, Store, StoreError, Transfer, companion, fence_arg, flag, held, looked};
use crate::testing::injected_bug;
use crate::upstream::call::{CallError, Caller};

/// Builds a vote that reports only the state of the hold.
fn told(ended: EndedHold, held: Option<Held>) -> Word {
    Word::Vote(Vote { ended, held, is_written: false, fence_max: 0, counts_in_ms: 0, newborn: None })
}

/// Converts the reply of a single-master script, which is a result code or the holder, into a vote.
fn read(key: &LockKey, said: Result<Vec<u8>, CallError>) -> Word {
    let Ok(raw) = said else { return Word::Silent };
    match Reply::read(&raw) {
        Some(Reply::Integer(number)) => told(ended_by(number), None),
        Some(Reply::Error(line)) => refused(line),
        Some(reply @ Reply::Array(_)) => match looked(reply, key, true) {
            Ok(None) => told(EndedHold::Nobody, None),
            Ok(held) => told(EndedHold::Another, held),
            Err(_) => told(EndedHold::Data, None),
        },
        _ => Word::Refused("ERR unexpected reply to a lock script; is every master a Redis or Valkey?".into()),
    }
}

impl Quorum {
    /// Copies the majority's lock, with its remaining lease, to the masters where the key is free. Those are a minority, so the copy cannot
    /// revive a lock that is released concurrently.
    async fn heals<C: Caller>(self: &Arc<Self>, masters: &[C], key: &LockKey) {
        let Ok(mut place) = self.enter(key).await else { return };
        let mut asked = self.ask_all((masters, ALL), &script::LOOK, &[&key.name], &[]);
        let mut votes = Votes::of(masters.len(), ALL);
        let is_free = |votes: &Votes| votes.count(|vote| vote.ended == EndedHold::Nobody) >= votes.most();
        gather(&mut asked, &mut votes, |said| read(key, said), |votes| votes.are_lost() || is_free(votes)).await;
        let Some((Held { value, left_ms }, _)) = votes.holder().filter(|_| votes.are_lost()) else { return };
        let has_it = |at: &usize| matches!(&votes.0[*at], Some(Word::Vote(Vote { held: Some(held), .. })) if held.value == value);
        let missing: Vec<usize> = (0..masters.len()).filter(|at| !has_it(at)).collect();
        let lease = left_ms.map_or_else(|| "N".to_owned(), |ms| format!("L{}", ms.max(1)));
        let step = Step { next: Some((&value, &lease, 0)), ..Step::ending(Ends::Nothing, true) };
        place.spot().stands = Some(value.clone());
        // The next step on the lock does not wait for a slow master.
        self.hear_late(&mut place, masters, self.ask_step((masters, &missing), key, step), &value);
    }

    /// After a renewal or write for which the majority returned `majority_reply`, copies the lock in the background to masters that lack
    /// it. The repair runs if `has_mismatch` is set or a late reply differs, since that master may have restarted.
    pub(super) fn looks_for_missing<C: Caller>(
        self: &Arc<Self>,
        masters: &[C],
        key: LockKey,
        mut asked: Outstanding,
        (answer, has_done): (Vec<u8>, bool),
    ) {
        let (quorum, masters, mut differs) = (self.clone(), masters.to_vec(), has_done);
        tokio::task::spawn_local(async move {
            while let Some((_, said)) = asked.next().await {
                differs |= said.is_ok_and(|said| said != answer);
            }
            if differs {
                quorum.heals(&masters, &key).await;
            }
        });
    }
}

impl Store {
    /// Runs a single-master script on all masters until a majority agrees.
    async fn ask_most<C: Caller>(
        &self,
        (masters, place): (&[C], Option<&mut StepPlace>),
        script: &'static Script,
        (key, keys): (&LockKey, &[&[u8]]),
        args: &[&[u8]],
    ) -> Votes {
        let mut asked = self.quorum.ask_all((masters, ALL), script, keys, args);
        let mut votes = Votes::of(masters.len(), ALL);
        let most_say = |votes: &Votes, how| votes.count(|vote| vote.ended == how) >= votes.most();
        gather(
            &mut asked,
            &mut votes,
            |said| read(key, said),
            |votes| {
                let is_another =
                    votes.count(|vote| vote.ended == EndedHold::Another && vote.held.is_none()) >= votes.most();
                is_another || most_say(votes, EndedHold::Yes) || most_say(votes, EndedHold::Nobody) || votes.are_lost()
            },
        )
        .await;
        match place {
            // Copy the renewed lock to any master that lacks it, even if that master replies last.
            Some(_) if most_say(&votes, EndedHold::Yes) => {
                let is_missing = votes.count(|vote| vote.ended != EndedHold::Yes) > 0;
                self.quorum.looks_for_missing(masters, key.clone(), asked, (b":1\r\n".to_vec(), is_missing));
            }
            Some(place) => self.quorum.hear_late(place, masters, asked, b""),
            None => {}
        }
        votes
    }

    /// The quorum variant of [`Store::read_holder`], or of [`Store::read_holder_for_update`] if `for_update` is set.
    pub(in crate::store) async fn look_at_most<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        may_change: bool,
        is_rule_key: bool,
    ) -> Result<Option<Held>, StoreError> {
        let queue = companion::queue(key);
        let (script, keys): (&'static Script, &[&[u8]]) = match may_change {
            true => (&script::MAY_CHANGE, &[&key.name, &queue]),
            false => (&script::LOOK, &[&key.name]),
        };
        let votes = self.ask_most((masters, None), script, (key, keys), &[]).await;
        let counted = VoteCount { votes, stands: None, was_too_slow: false };
        let Some(holder) = counted.votes.look().map_err(|_| counted.error(key))? else { return Ok(None) };
        let left = holder.left_ms.and_then(|left| i64::try_from(left).ok()).unwrap_or(-1);
        held(key, &holder.value, left, is_rule_key).map(Some)
    }

    /// The quorum variant of [`Store::read_confirmed_holder`].
    pub(in crate::store) async fn held_by_most<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
    ) -> Result<Option<Held>, StoreError> {
        let votes = self.ask_most((masters, None), &script::LOOK, (key, &[&key.name]), &[]).await;
        match votes.look() {
            Ok(held) if held.is_none() || votes.are_lost() => Ok(held),
            _ => Err(StoreError::NoMajority(votes.told(key))),
        }
    }

    /// Derives the result of a renewal from the votes. Fails if it is unknown whether a majority renewed the lock in time.
    fn renewed(place: &StepPlace, votes: Votes, lease_ms: u64, begun: Instant) -> Result<Outcome, StoreError> {
        let count = |how| votes.count(|vote| vote.ended == how);
        let (ended, another) = (count(EndedHold::Yes), count(EndedHold::Another));
        let miscounted = if injected_bug("extend-succeeds-on-minority") { count(EndedHold::Nobody) } else { 0 };
        if ended + miscounted < votes.most() {
            if ended + votes.silent() < votes.most() && votes.votes().count() >= votes.most() {
                return Ok(if another > 0 { Outcome::HeldByAnother } else { Outcome::HeldByNobody });
            }
            return Err(VoteCount { votes, stands: None, was_too_slow: false }.error(&place.key));
        }
        let lease = format!("L{lease_ms}");
        if !is_valid(&lease, begun.elapsed(), 0) {
            return Err(VoteCount { votes, stands: None, was_too_slow: true }.error(&place.key));
        }
        Ok(Outcome::Released)
    }

    /// The quorum variant of [`Store::extend`].
    pub(in crate::store) async fn extend_on_most<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        (owner, fence): (&[u8], Option<Fence>),
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<Outcome, StoreError> {
        let mut place = self.quorum.enter(key).await?;
        // Always send a fence, so that a master that receives the request late cannot shorten a later hold of the same owner.
        let fence = match fence {
            Some(fence) => Some(fence),
            None => {
                let held = self.look_at_most(masters, key, false, is_rule_key).await?;
                held.and_then(|held| Some(Fields::read(&held.value)?.fence))
            }
        };
        let (begun, fence, lease) = (Instant::now(), fence_arg(fence), lease_ms.to_string());
        let args = [owner, fence.as_bytes(), lease.as_bytes(), flag(is_rule_key)];
        let votes = self.ask_most((masters, Some(&mut place)), &script::EXTEND, (key, &[&key.name]), &args).await;
        if votes.count(|vote| vote.ended == EndedHold::Data) >= votes.most() {
            return Err(StoreError::NotALock(key.clone()));
        }
        Self::renewed(&place, votes, lease_ms, begun)
    }

    /// The quorum variant of [`Store::renew`].
    pub(in crate::store) async fn renew_on_most<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        value: &[u8],
        lease_ms: u64,
    ) -> Result<bool, StoreError> {
        let mut place = self.quorum.enter(key).await?;
        let (begun, lease) = (Instant::now(), lease_ms.to_string());
        let votes = self
            .ask_most((masters, Some(&mut place)), &script::RENEW, (key, &[&key.name]), &[value, lease.as_bytes()])
            .await;
        let outcome = Self::renewed(&place, votes, lease_ms, begun)?;
        Ok(outcome == Outcome::Released)
    }

    /// The quorum variant of [`Store::transfer`].
    pub(in crate::store) async fn transfer_on_most<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        transfer: &Transfer<'_>,
        is_rule_key: bool,
    ) -> Result<Option<Moved>, StoreError> {
        let Transfer { from, fence, to, lease_ms, call, now_ms } = *transfer;
        let mut place = self.quorum.enter(key).await?;
        let Some(holder) = self.look_at_most(masters, key, false, is_rule_key).await? else { return Ok(None) };
        let fields = Fields::read(&holder.value);
        let is_his = match &fields {
            Some(fields) => !fields.is_claim && fields.owner == from && fence.is_none_or(|fence| fence == fields.fence),
            None => *holder.value == *from && fence.is_none(),
        };
        if !is_his {
            return Ok(None);
        }
        let (level, meta) = fields.as_ref().map_or((1, &b""[..]), |fields| (fields.level.number(), fields.meta));
        if let Some(fields) = &fields {
            self.met_fence(fields.fence.0, self.upstream_us());
        }
        let (separator, node) = (char::from(FIELD_SEPARATOR), self.node());
        let head = format!("{separator}{level}{separator}{now_ms}{separator}{node}:{call}{separator}");
        let left_ms = lease_ms.or(holder.left_ms);
        let lease = left_ms.map_or_else(|| "N".to_owned(), |ms| format!("L{}", ms.max(1)));
        let mut draft = Draft::long(to, [head.as_bytes(), meta].concat(), 0);
        draft.lease = lease;
        let counted = self.step(&mut place, masters, (Ends::Value(&holder.value), true), Some(&draft), true).await;
        let Some(Grant { fence, value }) = counted.stands else { return Err(counted.error(key)) };
        let since_ms = fields.map(|fields| fields.acquired_at_ms).filter(|since_ms| *since_ms > 0);
        Ok(Some(Moved { grant: Grant { fence, value }, left_ms, since_ms }))
    }
}
