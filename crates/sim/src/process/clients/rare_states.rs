//! Client actions that wait for a rare or short-lived key state (a claim, data, a free key with waiters) and send a command at that moment.

use std::time::Duration;

use super::Client;
use crate::process::checker::{Checker, HoldId};
use crate::process::connection::Reply;
use crate::process::coverage::KeyState;

/// How long a client waits for the chosen state.
const STATE_WAIT_MS: u64 = 600;

/// A key that is in the chosen state.
struct TargetKey {
    key: Vec<u8>,
    /// The owner and fence of the key's claim, if it has one.
    claim: Option<(Vec<u8>, u64)>,
}

impl Client {
    /// Waits until a key is in a rare state, then sends a random command for it.
    pub(super) async fn act_on_rare_state(&mut self) {
        let Some(TargetKey { key, claim }) = self.wait_for_rare_state().await else { return };
        let own_name = self.pick_owner();
        let may_hold = self.held.len() < 3;
        let (target_owner, fence) = match claim {
            Some((owner, fence)) if self.rng.u8(..3) > 0 => (owner, fence),
            _ => (own_name.clone(), self.pick_stale_fence()),
        };
        // A client with its own owner name never acquires under another.
        let acquiring_owner = if self.world.plan.shared_owner_count > 0 { target_owner.clone() } else { own_name };
        let has_advanced_commands = self.world.plan.has_advanced_commands;
        let has_forced_releases = self.world.plan.has_forced_releases;
        match self.rng.u8(..31) {
            0..3 if may_hold => self.acquire(key, acquiring_owner).await,
            3 | 4 if may_hold => self.set_nx_once(key).await,
            5..9 if may_hold && has_advanced_commands => self.acquire_all(acquiring_owner, Some(&key)).await,
            9..13 if has_advanced_commands => self.cancel_or_promote(key, target_owner).await,
            13 | 14 => self.extend_as(&key, &target_owner, None).await,
            15 | 16 => self.extend_as(&key, &target_owner, Some(fence)).await,
            17 | 18 => self.release_as(&key, &target_owner, None).await,
            19 | 20 => self.release_as(&key, &target_owner, Some(fence)).await,
            21 | 22 if has_advanced_commands => self.release_all(target_owner, Some(&key)).await,
            23 | 24 if has_advanced_commands => self.transfer_as(&key, &target_owner).await,
            25 | 26 if has_forced_releases => self.force_release(key).await,
            27 | 28 => self.write_guarded_as(&key, &target_owner, fence).await,
            _ => self.query_lock(key, target_owner).await,
        }
    }

    /// Picks a state at random and waits for a key to reach it; `None` on timeout.
    async fn wait_for_rare_state(&mut self) -> Option<TargetKey> {
        let wanted: &[KeyState] = match self.rng.u8(..8) {
            0..4 => &[KeyState::OthersClaim],
            4..7 if self.world.plan.has_data => &[KeyState::Data],
            4..7 => &[KeyState::Awaited],
            _ => &[KeyState::Value, KeyState::ValueAwaited],
        };
        let world = self.world.clone();
        let keys = &self.world.plan.keys;
        let is_in_wanted_state = |checker: &Checker, key: &[u8]| wanted.contains(&checker.key_state(key, b""));
        let found = async {
            loop {
                let changed = world.lock_changed.notified();
                let found = world.checker(|checker| {
                    let key = keys.iter().find(|key| is_in_wanted_state(checker, key))?;
                    Some(TargetKey { key: key.clone(), claim: checker.current_claim(key) })
                });
                match found {
                    Some(found) => return found,
                    None => changed.await,
                }
            }
        };
        tokio::time::timeout(Duration::from_millis(STATE_WAIT_MS), found).await.ok()
    }

    /// The fence of an ended hold, or one that was never issued.
    fn pick_stale_fence(&mut self) -> u64 {
        let past = self.world.past_holds.borrow();
        let at = self.rng.usize(..past.len().max(1));
        past.get(at).map_or(5, |past| past.fence)
    }

    async fn extend_as(&mut self, key: &[u8], owner: &[u8], fence: Option<u64>) {
        let fence_text = fence.unwrap_or(0).to_string();
        let sent_us = self.world.net.unix_us();
        let lease_ms = self.world.plan.lease_ms(key, self.id, Some(1600));
        let ttl = lease_ms.to_string();
        let mut args: Vec<&[u8]> = vec![b"LOCK.EXTEND", key, owner, ttl.as_bytes()];
        if fence.is_some() {
            args.extend([&b"FENCE"[..], fence_text.as_bytes()]);
        }
        if let Some(Reply::Integer(reply)) = self.call_with_coverage(key, owner, &args).await {
            self.world
                .checker(|checker| checker.check_extend_reply(key, (owner, fence), lease_ms, sent_us, reply == 1));
        }
    }

    async fn release_as(&mut self, key: &[u8], owner: &[u8], fence: Option<u64>) {
        let fence_text = fence.unwrap_or(0).to_string();
        let sent_us = self.world.net.unix_us();
        let mut args: Vec<&[u8]> = vec![b"LOCK.RELEASE", key, owner];
        let intent = match fence {
            Some(fence) => {
                args.extend([&b"FENCE"[..], fence_text.as_bytes()]);
                self.world.checker(|checker| checker.add_stale_release_intent(key, owner, fence))
            }
            None => self.world.checker(|checker| checker.add_release_intent(key, owner, None)),
        };
        match self.call_with_coverage(key, owner, &args).await {
            Some(Reply::Integer(reply)) => {
                self.world.checker(|checker| checker.check_release_reply(key, (owner, fence), sent_us, reply));
                self.world.checker(|checker| checker.finish_release_intent(intent, reply == 1));
            }
            Some(Reply::Error(line)) if line.contains("is not a lock") => {
                self.world.checker(|checker| checker.finish_release_intent(intent, false));
            }
            _ => {}
        }
    }

    async fn transfer_as(&mut self, key: &[u8], from: &[u8]) {
        let to = format!("p{}", self.rng.usize(..self.world.plan.client_count)).into_bytes();
        if from == to {
            return;
        }
        let intent = self.world.checker(|checker| checker.add_release_intent(key, from, None));
        let lease_ms = self.world.plan.lease_ms(key, self.id, Some(1500));
        let sent_us = self.world.net.unix_us();
        let ttl = lease_ms.to_string();
        let args: [&[u8]; 6] = [b"LOCK.TRANSFER", key, from, &to, b"TTL", ttl.as_bytes()];
        let reply = self.call_with_coverage(key, from, &args).await;
        self.handle_transfer_reply(key, (from, None), &to, (Some(lease_ms), sent_us), reply, intent);
    }

    async fn write_guarded_as(&mut self, key: &[u8], owner: &[u8], fence: u64) {
        let text = fence.to_string();
        let data = [b"data:", key].concat();
        let sent_us = self.world.net.unix_us();
        let args: [&[u8]; 6] = [b"LOCK.GUARD", key, text.as_bytes(), b"SET", &data, text.as_bytes()];
        if let Some(Reply::Error(line)) = self.call_with_coverage(key, owner, &args).await
            && line.starts_with("FENCED")
        {
            let hold_id = HoldId::Fenced(owner.to_vec(), fence);
            self.world.checker(|checker| checker.check_guard_refusal(key, &hold_id, sent_us));
        }
    }
}
