//! Copies a lock that the majority has to masters that lack it after an outage or restart, and removes what a refused script has left on a minority.

use futures_util::stream::StreamExt;

use super::fan_out::PendingReplies;
use super::round::QuorumCaller;
use super::vote_request::VoteRequest;
use super::votes::{HoldState, Votes};
use crate::lease::Lease;
use crate::transition::{HeldLock, ReadMode};
use lockgate_core::domain::LockKey;
use lockgate_core::group::is_group_marker;

impl QuorumCaller {
    /// Copies the majority's lock, with its remaining lease, to the masters where the key is free. Those masters are a minority, so the
    /// copy cannot revive a lock that is released concurrently.
    async fn copy_lock_to_minority(&self, key: &LockKey) {
        let Ok(mut guard) = self.shared.key_mutexes.lock(&key.lock()).await else { return };
        let is_decided = |votes: &Votes| votes.has_majority_holder() || votes.has_majority_in_state(HoldState::Free);
        let (script, args) = self.read_script(key, ReadMode::Unconfirmed);
        let (votes, _pending) = self.run_script(script, args, is_decided).await;
        let Some((HeldLock { value, left_ms }, _)) =
            votes.most_common_hold().filter(|(held, _)| votes.has_majority_holder() && !is_group_marker(&held.value))
        else {
            return;
        };
        let value_on = |index: usize| Some(&votes.vote_of_master(index)?.previous_hold.as_ref()?.value);
        let missing: Vec<usize> = (0..self.masters.count()).filter(|index| value_on(*index) != Some(&value)).collect();
        let step = VoteRequest::write_if_free(&value, Lease::from_remaining_ms(left_ms));
        guard.state().last_written_value = Some(value.clone());
        // Handle the replies in the background, so that a slow master does not delay the next operation on the lock.
        self.process_late_replies(&mut guard, self.send_vote_request(&missing, &key.lock(), step), &value);
    }

    /// Deletes each of `tokens` where it is the value of `key` but cannot be on a majority. Returns whether there was one.
    ///
    /// A library that is refused releases nothing. With three such values on three masters, nobody would get the lock until one expires.
    async fn undo_minority_writes(&self, key: &LockKey, tokens: &[Vec<u8>]) -> bool {
        let Ok(_guard) = self.shared.key_mutexes.lock(&key.lock()).await else { return false };
        let (script, args) = self.read_script(key, ReadMode::Unconfirmed);
        let (votes, _pending) = self.run_script(script, args, |_| false).await;
        let value_on = |index: usize| Some(&votes.vote_of_master(index)?.previous_hold.as_ref()?.value);
        let unknown = (0..self.masters.count()).filter(|index| votes.vote_of_master(*index).is_none()).count();
        let mut has_found = false;
        for token in tokens {
            let has_token = |index: &usize| value_on(*index).is_some_and(|value| value[..] == token[..]);
            let written = Vec::from_iter((0..self.masters.count()).filter(has_token));
            if !written.is_empty() && written.len() + unknown < votes.majority_size() {
                self.undo_write(&written, key, token).await;
                has_found = true;
            }
        }
        has_found
    }

    /// Copies the lock, in the background, to masters that may have lost it in a restart. Does so only if `has_mismatch` is set or a `late`
    /// reply is not one that `agrees` with the majority. If the call has written one of its `tokens` to only a minority, undoes that instead.
    pub fn repair_if_inconsistent(
        &self,
        (key, tokens): (LockKey, Vec<Vec<u8>>),
        mut late: PendingReplies,
        agrees: impl Fn(&[u8]) -> bool + 'static,
        has_mismatch: bool,
    ) {
        let quorum = self.clone();
        let mut differs = has_mismatch;
        tokio::task::spawn_local(async move {
            while let Some((_, response)) = late.next().await {
                differs |= response.is_ok_and(|response| !agrees(&response));
            }
            if differs && (tokens.is_empty() || !quorum.undo_minority_writes(&key, &tokens).await) {
                quorum.copy_lock_to_minority(&key).await;
            }
        });
    }
}
