//! Reads, extends, renews and transfers held locks on a quorum. A master that lacks a lock that the majority has, after an outage or
//! restart, receives a copy with the next renewal.

use std::sync::Arc;

use futures_util::stream::StreamExt;
use tokio::time::Instant;

use super::grant_order::ValueTemplate;
use super::round::{
    ALL_MASTERS, PendingReplies, Quorum, Step, StepGuard, StepTarget, classify_error, collect_votes, parse_target_state,
};
use super::votes::{MasterResponse, TargetState, Vote, Votes};
use super::{StepResult, is_lease_valid};
use crate::reply::Reply;
use crate::script::{self, Script};
use crate::value::LockValue;
use crate::{
    HeldLock, HoldOutcome, Store, StoreError, TransferRequest, TransferredLock, companion, encode_flag, fence_arg,
    parse_holder_reply, to_held_lock,
};
use lockgate_core::domain::{FIELD_SEPARATOR, Fence, LockKey};
use lockgate_core::locks::Grant;
use lockgate_core::testing::injected_bug;
use lockgate_upstream::call::{CallError, Caller};

/// Builds a vote that reports only the state of the hold.
fn state_vote(target_state: TargetState, held: Option<HeldLock>) -> MasterResponse {
    MasterResponse::Vote(Vote {
        target_state,
        previous: held,
        is_written: false,
        max_fence: 0,
        guard_left_ms: 0,
        new_run_id: None,
    })
}

/// Converts the reply of a single-master script, which is a result code or the holder, into a vote.
fn parse_vote(key: &LockKey, response: Result<Vec<u8>, CallError>) -> MasterResponse {
    let Ok(raw) = response else { return MasterResponse::Silent };
    match Reply::parse(&raw) {
        Some(Reply::Integer(number)) => state_vote(parse_target_state(number), None),
        Some(Reply::Error(line)) => classify_error(line),
        Some(reply @ Reply::Array(_)) => match parse_holder_reply(reply, key, true) {
            Ok(None) => state_vote(TargetState::Free, None),
            Ok(held) => state_vote(TargetState::OtherHold, held),
            Err(_) => state_vote(TargetState::Data, None),
        },
        _ => {
            MasterResponse::Refused("ERR unexpected reply to a lock script; is every master a Redis or Valkey?".into())
        }
    }
}

impl Quorum {
    /// Copies the majority's lock, with its remaining lease, to the masters where the key is free. Those are a minority, so the copy cannot
    /// revive a lock that is released concurrently.
    async fn repair_lock<C: Caller>(self: &Arc<Self>, masters: &[C], key: &LockKey) {
        let Ok(mut guard) = self.lock_key(key).await else { return };
        let mut pending = self.send_script((masters, ALL_MASTERS), &script::LOOK, &[&key.name], &[]);
        let mut votes = Votes::new(masters.len(), ALL_MASTERS);
        let is_free = |votes: &Votes| votes.count(|vote| vote.target_state == TargetState::Free) >= votes.majority();
        collect_votes(
            &mut pending,
            &mut votes,
            |response| parse_vote(key, response),
            |votes| votes.has_majority_holder() || is_free(votes),
        )
        .await;
        let Some((HeldLock { value, left_ms }, _)) = votes.most_common_hold().filter(|_| votes.has_majority_holder())
        else {
            return;
        };
        let has_lock = |index: &usize| matches!(&votes.0[*index], Some(MasterResponse::Vote(Vote { previous: Some(held), .. })) if held.value == value);
        let missing: Vec<usize> = (0..masters.len()).filter(|index| !has_lock(index)).collect();
        let lease = left_ms.map_or_else(|| "N".to_owned(), |ms| format!("L{}", ms.max(1)));
        let step = Step { new_value: Some((&value, &lease, 0)), ..Step::without_write(StepTarget::FreeKey, true) };
        guard.state().current_value = Some(value.clone());
        // The next step on the lock does not wait for a slow master.
        self.process_late_replies(&mut guard, masters, self.send_step((masters, &missing), key, step), &value);
    }

    /// After a renewal or write for which the majority returned `majority_reply`, copies the lock in the background to masters that lack
    /// it. The repair runs if `has_mismatch` is set or a late reply differs, since that master may have restarted.
    pub(super) fn repair_if_inconsistent<C: Caller>(
        self: &Arc<Self>,
        masters: &[C],
        key: LockKey,
        mut pending: PendingReplies,
        (majority_reply, has_mismatch): (Vec<u8>, bool),
    ) {
        let (quorum, masters, mut differs) = (self.clone(), masters.to_vec(), has_mismatch);
        tokio::task::spawn_local(async move {
            while let Some((_, response)) = pending.next().await {
                differs |= response.is_ok_and(|response| response != majority_reply);
            }
            if differs {
                quorum.repair_lock(&masters, &key).await;
            }
        });
    }
}

impl Store {
    /// Runs a single-master script on all masters until a majority agrees.
    async fn run_until_majority<C: Caller>(
        &self,
        (masters, guard): (&[C], Option<&mut StepGuard>),
        script: &'static Script,
        (key, keys): (&LockKey, &[&[u8]]),
        args: &[&[u8]],
    ) -> Votes {
        let mut pending = self.quorum.send_script((masters, ALL_MASTERS), script, keys, args);
        let mut votes = Votes::new(masters.len(), ALL_MASTERS);
        let majority_reports =
            |votes: &Votes, target_state| votes.count(|vote| vote.target_state == target_state) >= votes.majority();
        collect_votes(
            &mut pending,
            &mut votes,
            |response| parse_vote(key, response),
            |votes| {
                let is_another = votes
                    .count(|vote| vote.target_state == TargetState::OtherHold && vote.previous.is_none())
                    >= votes.majority();
                is_another
                    || majority_reports(votes, TargetState::Matched)
                    || majority_reports(votes, TargetState::Free)
                    || votes.has_majority_holder()
            },
        )
        .await;
        match guard {
            // Copy the renewed lock to any master that lacks it, even if that master replies last.
            Some(_) if majority_reports(&votes, TargetState::Matched) => {
                let is_missing = votes.count(|vote| vote.target_state != TargetState::Matched) > 0;
                self.quorum.repair_if_inconsistent(masters, key.clone(), pending, (b":1\r\n".to_vec(), is_missing));
            }
            Some(guard) => self.quorum.process_late_replies(guard, masters, pending, b""),
            None => {}
        }
        votes
    }

    /// The quorum variant of [`Store::read_holder`], or of [`Store::read_holder_for_update`] if `for_update` is set.
    pub(crate) async fn read_holder_on_quorum<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        for_update: bool,
        is_rule_key: bool,
    ) -> Result<Option<HeldLock>, StoreError> {
        let queue = companion::queue_key(key);
        let (script, keys): (&'static Script, &[&[u8]]) = match for_update {
            true => (&script::MAY_CHANGE, &[&key.name, &queue]),
            false => (&script::LOOK, &[&key.name]),
        };
        let votes = self.run_until_majority((masters, None), script, (key, keys), &[]).await;
        let step_result = StepResult { votes, grant: None, lease_expired: false };
        let Some(holder) = step_result.votes.current_holder().map_err(|_| step_result.to_error(key))? else {
            return Ok(None);
        };
        let left = holder.left_ms.and_then(|left| i64::try_from(left).ok()).unwrap_or(-1);
        to_held_lock(key, &holder.value, left, is_rule_key).map(Some)
    }

    /// The quorum variant of [`Store::read_confirmed_holder`].
    pub(crate) async fn read_confirmed_holder_on_quorum<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
    ) -> Result<Option<HeldLock>, StoreError> {
        let votes = self.run_until_majority((masters, None), &script::LOOK, (key, &[&key.name]), &[]).await;
        match votes.current_holder() {
            Ok(held) if held.is_none() || votes.has_majority_holder() => Ok(held),
            _ => Err(StoreError::NoMajority(votes.no_majority_message(key))),
        }
    }

    /// Derives the result of a renewal from the votes. Fails if it is unknown whether a majority renewed the lock in time.
    fn renewal_outcome(
        guard: &StepGuard,
        votes: Votes,
        lease_ms: u64,
        started_at: Instant,
    ) -> Result<HoldOutcome, StoreError> {
        let count = |target_state| votes.count(|vote| vote.target_state == target_state);
        let (matched_count, other_hold_count) = (count(TargetState::Matched), count(TargetState::OtherHold));
        let miscounted = if injected_bug("extend-succeeds-on-minority") { count(TargetState::Free) } else { 0 };
        if matched_count + miscounted < votes.majority() {
            if matched_count + votes.silent_count() < votes.majority() && votes.votes().count() >= votes.majority() {
                return Ok(if other_hold_count > 0 { HoldOutcome::HeldByAnother } else { HoldOutcome::NotHeld });
            }
            return Err(StepResult { votes, grant: None, lease_expired: false }.to_error(&guard.key));
        }
        let lease = format!("L{lease_ms}");
        if !is_lease_valid(&lease, started_at.elapsed(), 0) {
            return Err(StepResult { votes, grant: None, lease_expired: true }.to_error(&guard.key));
        }
        Ok(HoldOutcome::Applied)
    }

    /// The quorum variant of [`Store::extend`].
    pub(crate) async fn extend_on_quorum<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        (owner, fence): (&[u8], Option<Fence>),
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<HoldOutcome, StoreError> {
        let mut guard = self.quorum.lock_key(key).await?;
        // Always send a fence, so that a master that receives the request late cannot shorten a later hold of the same owner.
        let fence = match fence {
            Some(fence) => Some(fence),
            None => {
                let held = self.read_holder_on_quorum(masters, key, false, is_rule_key).await?;
                held.and_then(|held| Some(LockValue::parse(&held.value)?.fence))
            }
        };
        let (started_at, fence, lease) = (Instant::now(), fence_arg(fence), lease_ms.to_string());
        let args = [owner, fence.as_bytes(), lease.as_bytes(), encode_flag(is_rule_key)];
        let votes =
            self.run_until_majority((masters, Some(&mut guard)), &script::EXTEND, (key, &[&key.name]), &args).await;
        if votes.count(|vote| vote.target_state == TargetState::Data) >= votes.majority() {
            return Err(StoreError::NotALock(key.clone()));
        }
        Self::renewal_outcome(&guard, votes, lease_ms, started_at)
    }

    /// The quorum variant of [`Store::renew`].
    pub(crate) async fn renew_on_quorum<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        value: &[u8],
        lease_ms: u64,
    ) -> Result<bool, StoreError> {
        let mut guard = self.quorum.lock_key(key).await?;
        let (started_at, lease) = (Instant::now(), lease_ms.to_string());
        let votes = self
            .run_until_majority(
                (masters, Some(&mut guard)),
                &script::RENEW,
                (key, &[&key.name]),
                &[value, lease.as_bytes()],
            )
            .await;
        let outcome = Self::renewal_outcome(&guard, votes, lease_ms, started_at)?;
        Ok(outcome == HoldOutcome::Applied)
    }

    /// The quorum variant of [`Store::transfer`].
    pub(crate) async fn transfer_on_quorum<C: Caller>(
        &self,
        masters: &[C],
        key: &LockKey,
        transfer: &TransferRequest<'_>,
        is_rule_key: bool,
    ) -> Result<Option<TransferredLock>, StoreError> {
        let TransferRequest { from, fence, to, lease_ms, call, now_ms } = *transfer;
        let mut guard = self.quorum.lock_key(key).await?;
        let Some(holder) = self.read_holder_on_quorum(masters, key, false, is_rule_key).await? else { return Ok(None) };
        let fields = LockValue::parse(&holder.value);
        let is_holder = match &fields {
            Some(fields) => !fields.is_claim && fields.owner == from && fence.is_none_or(|fence| fence == fields.fence),
            None => *holder.value == *from && fence.is_none(),
        };
        if !is_holder {
            return Ok(None);
        }
        let (level, meta) = fields.as_ref().map_or((1, &b""[..]), |fields| (fields.level.number(), fields.meta));
        if let Some(fields) = &fields {
            self.observe_fence(fields.fence.0, self.upstream_now_us());
        }
        let (separator, node) = (char::from(FIELD_SEPARATOR), self.node());
        let head = format!("{separator}{level}{separator}{now_ms}{separator}{node}:{call}{separator}");
        let left_ms = lease_ms.or(holder.left_ms);
        let lease = left_ms.map_or_else(|| "N".to_owned(), |ms| format!("L{}", ms.max(1)));
        let mut template = ValueTemplate::fenced(to, [head.as_bytes(), meta].concat(), 0);
        template.lease = lease;
        let step_result =
            self.run_step(&mut guard, masters, (StepTarget::Value(&holder.value), true), Some(&template), true).await;
        let Some(Grant { fence, value }) = step_result.grant else { return Err(step_result.to_error(key)) };
        let since_ms = fields.map(|fields| fields.acquired_at_ms).filter(|since_ms| *since_ms > 0);
        Ok(Some(TransferredLock { grant: Grant { fence, value }, left_ms, previous_acquired_at_ms: since_ms }))
    }
}
