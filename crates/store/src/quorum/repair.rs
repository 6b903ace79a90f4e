//! Copies a lock that the majority has to masters that lack it after an outage or restart.

use std::sync::Arc;

use futures_util::stream::StreamExt;

use super::fan_out::PendingReplies;
use super::round::Quorum;
use super::step::Step;
use super::votes::{TargetState, Votes};
use crate::lease::Lease;
use crate::script;
use crate::transition::HeldLock;
use lockgate_core::domain::LockKey;
use lockgate_upstream::call::Caller;

impl Quorum {
    /// Copies the majority's lock, with its remaining lease, to the masters where the key is free. Those are a minority, so the copy cannot
    /// revive a lock that is released concurrently.
    async fn repair_lock(self: &Arc<Self>, masters: &[impl Caller], key: &LockKey) {
        let Ok(mut guard) = self.keys.lock(key).await else { return };
        let is_decided = |votes: &Votes| votes.has_majority_holder() || votes.has_majority_in(TargetState::Free);
        let (votes, _pending) = self.run_script(masters, &script::LOOK, (&[&key.name], &[]), is_decided).await;
        let Some((HeldLock { value, left_ms }, _)) = votes.most_common_hold().filter(|_| votes.has_majority_holder())
        else {
            return;
        };
        let value_on = |index: usize| Some(&votes.vote(index)?.previous.as_ref()?.value);
        let missing: Vec<usize> = (0..masters.len()).filter(|index| value_on(*index) != Some(&value)).collect();
        let step = Step::copy(&value, Lease::remaining(left_ms));
        guard.state().current_value = Some(value.clone());
        // The next step on the lock does not wait for a slow master.
        self.process_late_replies(&mut guard, masters, self.send_step((masters, &missing), key, step), &value);
    }

    /// After a renewal or write for which the majority returned `majority_reply`, copies the lock in the background to masters that lack
    /// it. The repair runs if `has_mismatch` is set or a late reply differs, since that master may have restarted.
    pub(super) fn repair_if_inconsistent(
        self: &Arc<Self>,
        masters: &[impl Caller],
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
