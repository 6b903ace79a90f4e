//! Begins a key's contention and adds its pollers, within the node's limits, and counts the grants that pass one.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::fair::wake_channel::MessageLibrary;
use lockgate_core::fair::{Contender, ContenderId, FirstAttempt, KeySize, WaitStyle};

use super::key_state::{Contention, KeyEvent, KeyState, PollerClient};
use crate::shared::NodeContext;

/// The contention for a key that has refused somebody at `held_since`. `None` if it is new and there is no room for it.
pub(super) fn contend<'a>(
    shared: &NodeContext,
    state: &'a mut KeyState,
    held_since: MonotonicTime,
) -> Option<&'a mut Contention> {
    if state.contention.is_none() && shared.fair.reserve_room() {
        let granted_at = shared.holds.by_key.open_hold(&state.key).map(|hold| hold.granted_at());
        let held_since =
            state.tokens.iter().map(|stored| stored.stored_at).chain(granted_at).fold(held_since, Ord::max);
        state.contention = Some(Box::new(Contention::new(held_since, shared.now())));
    }
    state.contention.as_deref_mut()
}

/// `None` if there is no room for it.
pub(super) fn add_poller(
    shared: &NodeContext,
    state: &mut KeyState,
    (token, id): (&Arc<[u8]>, ContenderId),
    first_attempt: FirstAttempt,
    client: PollerClient,
    pollers_max: u64,
) -> Option<()> {
    let contention = contend(shared, state, first_attempt.at)?;
    if contention.queue.pollers().len() as u64 >= pollers_max {
        shared.fair.count_over_limit(1);
        return None;
    }
    shared.fair.reserve_room().then_some(())?;
    let subscribes = id.script != 0 && MessageLibrary::of_token(token).is_some_and(MessageLibrary::always_subscribes);
    if subscribes && contention.queue.style() == WaitStyle::Timer {
        contention.queue.set_style(WaitStyle::Unordered);
    }
    if let Some(reply) = first_attempt.reply {
        contention.set_refusal_reply(id.script, reply);
    }
    contention.queue.insert(token.clone(), id, first_attempt, client);
    contention.has_new_poller = true;
    Some(())
}

/// Records a grant through this node, after which the key has this size.
pub(super) fn record_grant(shared: &NodeContext, contention: &mut Contention, contender: &Contender, size: KeySize) {
    let now = shared.now();
    if contention.queue.is_passing(contender, now) {
        shared.fair.order_given_up.fetch_add(1, Ordering::Relaxed);
    }
    contention.queue.on_grant(contender.id.token_hash, Some(size), now);
    contention.event = Some(KeyEvent::Granted { token_hash: contender.id.token_hash });
}
