//! Copies a lock that the majority has to masters that lack it after an outage or restart.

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

    /// Copies the lock, in the background, to masters that may have lost it in a restart. Does so only if `has_mismatch` is set or a `late`
    /// reply is not one that `agrees` with the majority.
    pub fn repair_if_inconsistent(
        &self,
        key: LockKey,
        mut late: PendingReplies,
        agrees: impl Fn(&[u8]) -> bool + 'static,
        has_mismatch: bool,
    ) {
        let (quorum, mut differs) = (self.clone(), has_mismatch);
        tokio::task::spawn_local(async move {
            while let Some((_, response)) = late.next().await {
                differs |= response.is_ok_and(|response| !agrees(&response));
            }
            if differs {
                quorum.copy_lock_to_minority(&key).await;
            }
        });
    }
}
