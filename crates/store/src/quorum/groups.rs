//! Shared holds on a quorum. Each master keeps its own group, and a hold needs a majority like any other. A master with a group votes
//! against an exclusive hold, so the two exclude each other. Counted holds would not: with a limit of two, three holders fit on AB, BC and AC.

use std::cell::RefCell;

use super::fan_out::{ALL_MASTERS, MasterIndexAndReply};
use super::round::{QuorumCaller, reply_to_vote};
use super::votes::{MasterResponse, Votes};
use crate::companion::KeyLayout;
use crate::error::Result;
use crate::group::{Conflict, GroupArgs, HoldSelection, LockHolds, sort_by_fence};
use crate::lock_store::LockStore;
use crate::reply::Reply;
use crate::script::{self, Script, ScriptArgs};
use crate::transition::{HeldLock, ReadMode};
use lockgate_core::domain::{FastMap, LockKey};
use lockgate_core::grant::AcquireAttempt;
use lockgate_core::group::is_group_marker;
use lockgate_core::mode::HOLDERS_MAX;
use lockgate_core::value::{LockValue, mode_of};
use lockgate_upstream::call::caller::LinkCaller;

impl QuorumCaller {
    pub(super) fn has_seen_group(&self, key: &LockKey) -> bool {
        self.shared.groups.contains(key)
    }

    pub(super) fn note_groups(&self, key: &LockKey, votes: &Votes) {
        if votes.iter().any(|vote| vote.previous_hold.as_ref().is_some_and(|held| is_group_marker(&held.value))) {
            self.shared.groups.insert(&key.lock());
        }
    }

    pub(super) fn group_args<'a>(&'a self, key: &'a LockKey) -> GroupArgs<'a> {
        GroupArgs { layout: KeyLayout::PerDatabase, node: &self.shared.node, clock_estimate_us: None, key }
    }

    pub(super) fn read_group_script(&self, key: &LockKey, selection: HoldSelection) -> (&'static Script, ScriptArgs) {
        let mut args = ScriptArgs::new(&[key.lock_name()], &[]);
        self.group_args(key).append_to(&mut args, &selection.to_options());
        (&script::READ_GROUP, args)
    }

    /// The hold of `owner` if `key` has a group, and otherwise the lock's holder.
    pub(super) async fn read_hold_of(
        &self,
        key: &LockKey,
        owner: &[u8],
        is_rule_key: bool,
    ) -> Result<Option<HeldLock>> {
        match self.read_holder(key, ReadMode::Unconfirmed, is_rule_key).await? {
            Some(held) if is_group_marker(&held.value) => {
                Ok(self.read_holder(&key.for_holder(owner), ReadMode::Unconfirmed, true).await?.or(Some(held)))
            }
            held => Ok(held),
        }
    }

    /// Whether the owner of `attempt` holds a lock on which this node has seen a group. Its repeat then passes all waiters.
    pub(super) async fn is_holder(&self, key: &LockKey, attempt: &AcquireAttempt) -> Result<bool> {
        let owner = attempt.value_spec.display_owner();
        let wanted = attempt.value_spec.mode();
        if attempt.value_spec.is_set_nx() || !self.has_seen_group(key) {
            return Ok(false);
        }
        let held = self.read_holder(&key.for_holder(owner), ReadMode::Unconfirmed, true).await?;
        let own = held.filter(|held| LockValue::parse(&held.value).is_some_and(|fields| fields.owner == owner));
        match own {
            Some(own) if wanted.is_exclusive() && !mode_of(&own.value).is_exclusive() => {
                // A claim is no hold. It may be for an earlier call that has ended, and is then about to be undone.
                if own.is_reserved_for_waiter() { Ok(false) } else { Err(Conflict::Upgrade.to_error(key, wanted)) }
            }
            own => Ok(own.is_some()),
        }
    }

    /// Reads the lock, and all holds of its group that a majority may have.
    pub(super) async fn list_holds(&self, key: &LockKey) -> Result<LockHolds> {
        let lock = self.read_holder(key, ReadMode::Unconfirmed, true).await?;
        if !lock.as_ref().is_some_and(|lock| is_group_marker(&lock.value)) {
            return Ok(LockHolds { lock, ..LockHolds::default() });
        }
        let (script, args) = self.read_group_script(key, HoldSelection::Some(HOLDERS_MAX));
        let run = async move |_, master: LinkCaller| script.run_with_encoded_args(&master, &args).await;
        let mut pending = self.masters.send(ALL_MASTERS, run);
        let mut votes = Votes::new(self.masters.count(), ALL_MASTERS);
        let found = RefCell::new(FastMap::<_, Vec<HeldLock>>::default());
        let record = |votes: &mut Votes, (index, reply): MasterIndexAndReply| {
            let read = reply.as_ref().ok().and_then(|raw| LockHolds::parse(&Reply::parse(raw)?).ok());
            for hold in read.into_iter().flat_map(|read| read.holds).filter(|hold| !hold.is_reserved_for_waiter()) {
                found.borrow_mut().entry(hold.value.clone()).or_default().push(hold);
            }
            votes.0[index] = Some(MasterResponse::parse(reply, reply_to_vote));
        };
        self.masters.collect_votes((&mut votes, &mut pending), record, |_| false, |_| true).await;
        if !votes.has_majority_voted() {
            return Err(votes.to_error(key, false));
        }
        let held = found.take().into_values().filter(|copies| votes.could_reach_majority(copies.len()));
        let mut holds: Vec<HeldLock> =
            held.filter_map(|copies| copies.into_iter().min_by_key(|hold| hold.left_ms)).collect();
        sort_by_fence(&mut holds);
        Ok(LockHolds { lock, holder_count: holds.len() as u64, used_permits: holds.len() as u64, holds })
    }
}
