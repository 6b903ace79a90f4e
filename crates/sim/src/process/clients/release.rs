//! Client actions that release, transfer, extend and use locks, including with stale fences.

use super::{Client, DATA, HeldLock, PastHold};
use crate::process::checker::HoldId;
use crate::process::connection::Reply;

/// Deletes a key if it still holds what the client wrote.
const COMPARE_AND_DELETE: &[u8] =
    b"if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

impl Client {
    pub(super) async fn release_random_hold(&mut self) {
        if self.held.is_empty() {
            return;
        }
        let held = self.held.swap_remove(self.rng.usize(..self.held.len()));
        let owner = held.hold_id.owner().to_vec();
        let reply = match &held.hold_id {
            HoldId::Fenced(_, fence) => self.release(&held.key, &owner, *fence).await,
            HoldId::SetNx(value) => {
                let args: [&[u8]; 5] = [b"EVAL", COMPARE_AND_DELETE, b"1", &held.key, value];
                if self.world.plan.has_direct_commands && self.rng.u8(..3) == 0 {
                    return self.world.run_directly(&args);
                }
                let intent = self.world.checker(|checker| checker.add_release_intent(&held.key, &owner, None));
                let reply = self.call(&args).await;
                reply.map(|reply| (reply, intent))
            }
            HoldId::Claimed(_) => None,
        };
        // An ephemeral hold that may still exist is released on disconnect at the latest.
        if held.is_ephemeral && !reply.as_ref().is_some_and(|(reply, _)| *reply == Reply::Integer(1)) {
            self.add_disconnect_intent(&held.key, &owner);
        }
        // Without a definite reply the release may still run, so its intent stays.
        if let Some((reply, intent)) = reply
            && !matches!(reply, Reply::Error(_))
        {
            self.world.checker(|checker| checker.finish_release_intent(intent, reply == Reply::Integer(1)));
        }
    }

    async fn release(&mut self, key: &[u8], owner: &[u8], fence: u64) -> Option<(Reply, u64)> {
        let is_exact = self.rng.bool();
        let named_fence = is_exact.then_some(fence);
        let intent = self.world.checker(|checker| checker.add_release_intent(key, owner, named_fence));
        let sent_us = self.world.net.unix_us();
        self.record_past_hold(key, owner, fence);
        let fence_text = fence.to_string();
        let mut args: Vec<&[u8]> = vec![b"LOCK.RELEASE", key, owner];
        if is_exact {
            args.extend([&b"FENCE"[..], fence_text.as_bytes()]);
        }
        let reply = self.call_with_coverage(key, owner, &args).await;
        match &reply {
            Some(Reply::Integer(1)) => self.world.checker(|checker| checker.check_hold_ended(key, owner, fence)),
            Some(Reply::Integer(_)) => {
                self.world.checker(|checker| checker.check_not_holder(key, owner, fence, sent_us))
            }
            _ => {}
        }
        if let Some(Reply::Integer(reply)) = &reply {
            self.world.checker(|checker| checker.check_release_reply(key, (owner, named_fence), sent_us, *reply));
        }
        reply.map(|reply| (reply, intent))
    }

    fn record_past_hold(&self, key: &[u8], owner: &[u8], fence: u64) {
        self.world.past_holds.borrow_mut().push(PastHold { key: key.to_vec(), owner: owner.to_vec(), fence });
    }

    /// Sends RELEASEALL as the owner of one of the client's holds. The keys may include some that it does not hold.
    pub(super) async fn release_all_as_holder(&mut self) {
        if let HoldId::Fenced(owner, _) = self.held[self.rng.usize(..self.held.len())].hold_id.clone() {
            self.release_all(owner, None).await;
        }
    }

    /// Sends RELEASEALL for random keys, including `target_key` if it is given. Sometimes disconnects before the reply.
    pub(super) async fn release_all(&mut self, owner: Vec<u8>, target_key: Option<&[u8]>) {
        let mut keys = self.world.plan.keys.clone();
        self.rng.shuffle(&mut keys);
        if let Some(at) = keys.iter().position(|key| Some(&key[..]) == target_key) {
            keys.swap(0, at);
        }
        keys.truncate(self.rng.usize(1..=keys.len()));
        let is_released = |held: &HeldLock| {
            keys.contains(&held.key) && matches!(&held.hold_id, HoldId::Fenced(of, _) if *of == owner)
        };
        let (ended, kept): (Vec<HeldLock>, Vec<HeldLock>) =
            std::mem::take(&mut self.held).into_iter().partition(is_released);
        self.held = kept;
        let intent = |key: &Vec<u8>| self.world.checker(|checker| checker.add_release_intent(key, &owner, None));
        let intents: Vec<u64> = keys.iter().map(intent).collect();
        let fenced = |held: &HeldLock| match held.hold_id {
            HoldId::Fenced(_, fence) => Some((held.key.clone(), fence)),
            _ => None,
        };
        let released_holds: Vec<(Vec<u8>, u64)> = ended.iter().filter_map(fenced).collect();
        for (key, fence) in &released_holds {
            self.record_past_hold(key, &owner, *fence);
        }
        let sent_us = self.world.net.unix_us();
        let count = keys.len().to_string();
        let mut args: Vec<&[u8]> = vec![b"LOCK.RELEASEALL", count.as_bytes()];
        args.extend(keys.iter().map(Vec::as_slice));
        args.push(&owner);
        let coverage_case = self.coverage_case(&args, &keys, &owner);
        let timeout_ms = if self.rng.u8(..6) == 0 { self.rng.u64(..50) } else { 60_000 };
        let reply_timeout = std::time::Duration::from_millis(timeout_ms);
        let reply = match &mut self.conn {
            Some(conn) => tokio::time::timeout(reply_timeout, conn.call(&args)).await.ok().flatten(),
            None => None,
        };
        self.world.record_coverage(&coverage_case, reply.as_ref());
        match reply {
            None => self.disconnect(),
            Some(Reply::Integer(released)) => {
                self.world.checker(|checker| checker.check_release_all_reply(&keys, &owner, sent_us, released));
                for (key, fence) in &released_holds {
                    self.world.checker(|checker| checker.check_hold_ended(key, &owner, *fence));
                }
                for intent in intents {
                    self.world.checker(|checker| checker.finish_release_intent(intent, true));
                }
            }
            Some(_) => {}
        }
        // An ephemeral hold that may still exist is released on disconnect at the latest.
        for held in ended.iter().filter(|held| held.is_ephemeral) {
            self.add_disconnect_intent(&held.key, &owner);
        }
    }

    pub(super) async fn extend_random_hold(&mut self) {
        let at = self.rng.usize(..self.held.len());
        let key = self.held[at].key.clone();
        let hold_id = self.held[at].hold_id.clone();
        let HoldId::Fenced(owner, fence) = hold_id else { return };
        // The new lease may be longer or shorter, and may race with renewals.
        let ttl_ms = if self.rng.bool() { self.rng.u64(200..3000) } else { self.rng.u64(3000..12_000) };
        let lease_ms = self.world.plan.lease_ms(&key, self.id, Some(ttl_ms));
        let ttl = lease_ms.to_string();
        let fence_text = fence.to_string();
        let named_fence = self.rng.bool().then_some(fence);
        let mut args: Vec<&[u8]> = vec![b"LOCK.EXTEND", &key, &owner, ttl.as_bytes()];
        if named_fence.is_some() {
            args.extend([&b"FENCE"[..], fence_text.as_bytes()]);
        }
        let sent_us = self.world.net.unix_us();
        let Some(Reply::Integer(reply)) = self.call_with_coverage(&key, &owner, &args).await else { return };
        self.world
            .checker(|checker| checker.check_extend_reply(&key, (&owner, named_fence), lease_ms, sent_us, reply == 1));
        if reply == 0 {
            self.world.checker(|checker| checker.check_not_holder(&key, &owner, fence, sent_us));
            self.held.retain(|held| held.key != key);
        }
    }

    /// Uses the fence of any client's ended hold, as a client would after a long pause. This must change nothing.
    pub(super) async fn use_stale_fence(&mut self) {
        let Some((key, owner, fence)) = ({
            let past = self.world.past_holds.borrow();
            let at = self.rng.usize(..past.len().max(1));
            past.get(at).map(|past| (past.key.clone(), past.owner.clone(), past.fence))
        }) else {
            return;
        };
        let fence_text = fence.to_string();
        let sent_us = self.world.net.unix_us();
        let fenced = [&b"FENCE"[..], fence_text.as_bytes()];
        match self.rng.u8(..3) {
            0 => {
                let lease_ms = self.world.plan.lease_ms(&key, self.id, Some(2000));
                let ttl = lease_ms.to_string();
                let args = [&[&b"LOCK.EXTEND"[..], &key, &owner, ttl.as_bytes()], &fenced[..]].concat();
                if let Some(Reply::Integer(reply)) = self.call_with_coverage(&key, &owner, &args).await {
                    self.world.checker(|checker| {
                        checker.check_extend_reply(&key, (&owner, Some(fence)), lease_ms, sent_us, reply == 1)
                    });
                }
            }
            1 => {
                let args = [&[&b"LOCK.TRANSFER"[..], &key, &owner, b"thief"], &fenced[..]].concat();
                let intent = self.world.checker(|checker| checker.add_stale_release_intent(&key, &owner, fence));
                let reply = self.call_with_coverage(&key, &owner, &args).await;
                self.handle_transfer_reply(&key, (&owner, Some(fence)), b"thief", (None, sent_us), reply, intent);
            }
            _ => {
                // If the hold's own release is still in flight, this one may release it instead.
                let args = [&[&b"LOCK.RELEASE"[..], &key, &owner], &fenced[..]].concat();
                let intent = self.world.checker(|checker| checker.add_stale_release_intent(&key, &owner, fence));
                if let Some(Reply::Integer(reply)) = self.call_with_coverage(&key, &owner, &args).await {
                    let by = (&owner[..], Some(fence));
                    self.world.checker(|checker| checker.check_release_reply(&key, by, sent_us, reply));
                    self.world.checker(|checker| checker.finish_release_intent(intent, reply == 1));
                }
            }
        }
    }

    /// Writes the fence to the lock's data key through `LOCK.GUARD`.
    pub(super) async fn write_guarded(&mut self) {
        let at = self.rng.usize(..self.held.len());
        let key = self.held[at].key.clone();
        let hold_id = self.held[at].hold_id.clone();
        let HoldId::Fenced(owner, fence) = &hold_id else { return };
        let fence = fence.to_string();
        let data = [b"data:", &key[..]].concat();
        let args: [&[u8]; 6] = [b"LOCK.GUARD", &key, fence.as_bytes(), b"SET", &data, fence.as_bytes()];
        let sent_us = self.world.net.unix_us();
        match self.call_with_coverage(&key, owner, &args).await {
            Some(Reply::Bytes(_)) | None => {}
            // Another client may have replaced the lock with data.
            Some(Reply::Error(line)) if line.starts_with("FENCED") || line.contains("is not a lock") => {
                self.world.checker(|checker| checker.check_guard_refusal(&key, &hold_id, sent_us));
                self.held.retain(|held| held.key != key);
            }
            Some(Reply::Error(line)) if line.starts_with("UNAVAILABLE") => {}
            Some(other) => panic!("unexpected reply to GUARD: {other:?}"),
        }
    }

    pub(super) async fn transfer_random_hold(&mut self) {
        let at = self.rng.usize(..self.held.len());
        let key = self.held[at].key.clone();
        let hold_id = self.held[at].hold_id.clone();
        let HoldId::Fenced(from, _) = hold_id else { return };
        let to = format!("p{}", self.rng.usize(..self.world.plan.client_count)).into_bytes();
        if self.held[at].is_ephemeral || from == to {
            return;
        }
        let intent = self.world.checker(|checker| checker.add_release_intent(&key, &from, None));
        let sent_us = self.world.net.unix_us();
        let lease_ms = self.world.plan.lease_ms(&key, self.id, Some(1500));
        let ttl = lease_ms.to_string();
        let args: [&[u8]; 6] = [b"LOCK.TRANSFER", &key, &from, &to, b"TTL", ttl.as_bytes()];
        let reply = self.call_with_coverage(&key, &from, &args).await;
        if matches!(reply, Some(Reply::Integer(_))) {
            self.held.retain(|held| held.key != key);
        }
        self.handle_transfer_reply(&key, (&from, None), &to, (Some(lease_ms), sent_us), reply, intent);
    }

    /// Reports the result of TRANSFER to the checker. Without a definite reply, the transfer may have run or may still run.
    pub(super) fn handle_transfer_reply(
        &self,
        key: &[u8],
        (from, fence): (&[u8], Option<u64>),
        to: &[u8],
        (lease_ms, sent_us): (Option<u64>, u64),
        reply: Option<Reply>,
        intent: u64,
    ) {
        match reply {
            Some(Reply::Integer(new_fence)) => {
                let hold_id = HoldId::Fenced(to.to_vec(), new_fence as u64);
                self.world.checker(|checker| {
                    checker.check_transfer_success(key, (from, fence), (&hold_id, lease_ms), sent_us)
                });
                self.world.checker(|checker| checker.finish_release_intent(intent, true));
            }
            Some(Reply::Nil) => {
                self.world.checker(|checker| checker.check_transfer_refusal(key, (from, fence), sent_us));
                self.world.checker(|checker| checker.finish_release_intent(intent, false));
            }
            _ => self.world.checker(|checker| checker.mark_outcome_unknown(key, to)),
        }
    }

    pub(super) async fn force_release(&mut self, key: Vec<u8>) {
        self.world.checker(|checker| checker.record_forced_release(&key));
        if self.world.plan.has_direct_commands && self.rng.bool() {
            return self.world.run_directly(&[b"DEL", &key]);
        }
        let intent = self.world.checker(|checker| checker.add_release_intent(&key, b"", None));
        if let Some(Reply::Integer(number)) = self.call_with_coverage(&key, b"", &[b"LOCK.FORCE", &key]).await {
            self.world.checker(|checker| checker.record_forced_release(&key));
            self.world.checker(|checker| checker.finish_release_intent(intent, number == 1));
        }
    }

    /// Stores plain data under a lock's key for a while, bypassing Lockgate.
    pub(super) async fn store_data_in_lock_key(&mut self) {
        let key: &[u8] = b"c";
        self.world.run_directly(&[b"SET", key, DATA, b"NX"]);
        let ms = self.rng.u64(..1500);
        tokio::time::sleep(std::time::Duration::from_millis(ms)).await;
        self.world.run_directly(&[b"EVAL", COMPARE_AND_DELETE, b"1", key, DATA]);
    }
}
