//! Client actions that acquire locks.

use std::time::Duration;

use super::{Client, HeldLock};
use crate::process::checker::{AcquireRequest, HoldId, Lease};
use crate::process::connection::Reply;

/// How far in the future an absolute expiry can be.
const EXPIRY_AHEAD_MAX_MS: u64 = 4000;
/// How far in the past an absolute expiry can be.
const EXPIRY_PAST_MAX_MS: u64 = 400;
/// The maximum number of attempts by a poller.
const POLLS_MAX: u8 = 8;

/// A `LOCK.ACQUIRE` or `LOCK.PRIORITY`, and what the checker must know of it.
pub(super) struct AcquireCommand {
    pub request: AcquireRequest,
    pub args: Vec<Vec<u8>>,
    pub is_ephemeral: bool,
}

impl Client {
    /// Sends an acquire call and reports it to the checker. Sometimes disconnects before the reply.
    async fn send_acquire(&mut self, mut request: AcquireRequest, args: &[&[u8]], is_ephemeral: bool) {
        self.world.inject_request_bugs(&mut request);
        let coverage_case =
            self.coverage_case(args, &request.keys, if request.value.is_some() { b"" } else { &request.owner });
        let call = self.world.checker(|checker| checker.on_acquire(request.clone()));
        let reply = self.call_or_abandon(args).await.filter(|_| !self.world.loses_grant(&request));
        self.world.record_bug_triggers(&request, &reply);
        self.world.record_coverage(&coverage_case, reply.as_ref().and_then(Option::as_ref));
        self.handle_acquire_reply(call, request, reply, is_ephemeral);
    }

    /// Reports the end of a call to the checker. `reply` is `None` if the client disconnected, and `Some(None)` if the connection was lost.
    pub(super) fn handle_acquire_reply(
        &mut self,
        call: u64,
        request: AcquireRequest,
        reply: Option<Option<Reply>>,
        is_ephemeral: bool,
    ) {
        let AcquireRequest { keys, owner, value, .. } = request;
        let fences = match reply {
            None | Some(None) => {
                if is_ephemeral {
                    for key in &keys {
                        self.add_disconnect_intent(key, &owner);
                    }
                }
                match reply {
                    None => self.world.checker(|checker| checker.on_call_abandoned(call)),
                    _ => self.world.checker(|checker| checker.on_connection_lost(call)),
                }
                self.disconnect();
                self.pending_poll = None;
                return;
            }
            Some(Some(Reply::Integer(fence))) if fence > 0 && value.is_none() => vec![fence as u64],
            Some(Some(Reply::Bytes(status))) if status == b"OK" => vec![0],
            // SETNX replies with 1 or 0.
            Some(Some(Reply::Integer(1))) => vec![0],
            Some(Some(Reply::Integer(0))) => return self.world.checker(|checker| checker.on_refused(call, "nil")),
            Some(Some(Reply::Array(fences))) => fences.into_iter().map(expect_fence).collect(),
            Some(Some(Reply::Nil)) => return self.world.checker(|checker| checker.on_refused(call, "nil")),
            Some(Some(Reply::Error(line))) => return self.world.checker(|checker| checker.on_refused(call, &line)),
            Some(Some(other)) => panic!("unexpected reply to a call: {other:?}"),
        };
        self.world.checker(|checker| checker.on_granted(call, &fences));
        self.pending_poll = None;
        let is_multi_key = keys.len() > 1;
        for (key, fence) in keys.into_iter().zip(fences) {
            let hold_id = value.clone().map_or_else(|| HoldId::Fenced(owner.clone(), fence), HoldId::SetNx);
            // ACQUIREALL leaves an existing ephemeral hold ephemeral.
            let was_ephemeral =
                self.held.iter().any(|held| held.key == key && held.hold_id == hold_id && held.is_ephemeral);
            self.held.retain(|held| held.key != key);
            self.held.push(HeldLock { key, hold_id, is_ephemeral: is_ephemeral || (is_multi_key && was_ephemeral) });
        }
    }

    /// Sends a command and waits for the reply. Sometimes gives up and returns `None`: after a random time, or just as the upstream grants
    /// the lock.
    pub(super) async fn call_or_abandon(&mut self, args: &[&[u8]]) -> Option<Option<Reply>> {
        let (timeout_ms, abandons_on_grant) = match self.rng.u8(..12) {
            0 => (self.rng.u64(..1500), false),
            1 => (60_000, true),
            _ => (60_000, false),
        };
        let world = self.world.clone();
        let granted = world.grant_notifiers[self.id].notified();
        let Some(conn) = &mut self.conn else { return Some(None) };
        tokio::select! {
            biased;
            reply = conn.call(args) => Some(reply),
            () = granted, if abandons_on_grant => None,
            () = tokio::time::sleep(Duration::from_millis(timeout_ms)) => None,
        }
    }

    pub(super) fn pick_ttl_and_wait(&mut self) -> (u64, u64) {
        let ttl_ms = match self.rng.u8(..10) {
            0..2 => self.rng.u64(50..400),
            2..4 => self.rng.u64(4000..9000),
            _ => self.rng.u64(400..4000),
        };
        let wait_ms = match self.rng.u8(..20) {
            0..4 => 0,
            4..8 => self.rng.u64(1..300),
            8 => self.rng.u64(8000..25_000),
            _ => self.rng.u64(300..8000),
        };
        (ttl_ms, wait_ms)
    }

    pub(super) async fn acquire(&mut self, key: Vec<u8>, owner: Vec<u8>) {
        let (ttl_ms, wait_ms) = self.pick_ttl_and_wait();
        let AcquireCommand { request, args, is_ephemeral } = self.pick_acquire_command(key, owner, ttl_ms, wait_ms);
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        self.send_acquire(request, &args, is_ephemeral).await;
    }

    pub(super) fn pick_acquire_command(
        &mut self,
        key: Vec<u8>,
        owner: Vec<u8>,
        ttl_ms: u64,
        wait_ms: u64,
    ) -> AcquireCommand {
        let plan = &self.world.plan;
        let ttl_ms = (self.rng.u8(..6) > 0).then_some(ttl_ms);
        let level = match self.rng.u8(..4) {
            0 | 1 => None,
            _ => Some(self.rng.u8(..4)),
        };
        let lease_ms = plan.lease_ms(&key, self.id, ttl_ms);
        let effective_level = level.unwrap_or(plan.default_level(&key, self.id));
        let meta: &[u8] = if self.rng.u8(..4) == 0 { b"note\x1f?" } else { b"" };
        let renewal_option: &[&[u8]] = match self.rng.u8(..8) {
            0 | 1 => &[b"KEEPALIVE"],
            2 => &[b"EPHEMERAL"],
            _ => &[],
        };
        let asked_ms = if renewal_option.is_empty() { lease_ms } else { ttl_ms.unwrap_or(0) };
        let ttl = asked_ms.to_string();
        let wait = wait_ms.to_string();
        let priority = effective_level.to_string();
        let mut args: Vec<&[u8]> = match level {
            Some(_) if self.rng.u8(..4) == 0 => vec![b"LOCK.PRIORITY", &key, &owner, priority.as_bytes()],
            Some(_) => vec![b"LOCK.ACQUIRE", &key, &owner, b"PRIORITY", priority.as_bytes()],
            None => vec![b"LOCK.ACQUIRE", &key, &owner],
        };
        if ttl_ms.is_some() {
            args.extend([&b"TTL"[..], ttl.as_bytes()]);
        }
        args.extend([&b"WAIT"[..], wait.as_bytes()]);
        if !meta.is_empty() {
            args.extend([&b"META"[..], meta]);
        }
        args.extend(renewal_option);
        let mut request = self.new_request(vec![key.clone()], owner.clone(), effective_level, wait_ms);
        (request.leases, request.meta) = (vec![Lease::Ms(lease_ms)], meta.to_vec());
        let args = args.into_iter().map(<[u8]>::to_vec).collect();
        let is_ephemeral = renewal_option == [b"EPHEMERAL"];
        if is_ephemeral {
            self.world.checker(|checker| checker.on_ephemeral_call(&request, self.run));
        }
        AcquireCommand { request, args, is_ephemeral }
    }

    pub(super) fn new_request(&self, keys: Vec<Vec<u8>>, owner: Vec<u8>, level: u8, wait_ms: u64) -> AcquireRequest {
        AcquireRequest {
            client_id: self.id,
            connection_id: self.connection_id,
            run: self.run,
            keys,
            owner,
            value: None,
            level,
            leases: Vec::new(),
            meta: Vec::new(),
            wait_us: wait_ms * 1000,
            ticket_us: 0,
            expires_at_ms: None,
            is_async: false,
        }
    }

    /// Sends ACQUIREALL for two or three keys, including `target_key` if it is given.
    pub(super) async fn acquire_all(&mut self, owner: Vec<u8>, target_key: Option<&[u8]>) {
        let mut keys = self.world.plan.keys.clone();
        let (ttl_ms, wait_ms) = self.pick_ttl_and_wait();
        // Calls that target a short-lived state are rare. Without this, almost none of them would have `WAIT 0`.
        let wait_ms = if target_key.is_some() && ttl_ms.is_multiple_of(2) { 0 } else { wait_ms };
        self.rng.shuffle(&mut keys);
        if let Some(at) = keys.iter().position(|key| Some(&key[..]) == target_key) {
            keys.swap(0, at);
        }
        keys.truncate(self.rng.usize(2..4));
        self.rng.shuffle(&mut keys);
        // The strictest rule applies to all keys.
        let ttl_ms = keys.iter().fold(ttl_ms, |ttl_ms, key| self.world.plan.lease_ms(key, self.id, Some(ttl_ms)));
        let count = keys.len().to_string();
        let ttl = ttl_ms.to_string();
        let wait = wait_ms.to_string();
        let mut args: Vec<&[u8]> = vec![b"LOCK.ACQUIREALL", count.as_bytes()];
        args.extend(keys.iter().map(Vec::as_slice));
        args.extend([&owner[..], b"TTL", ttl.as_bytes(), b"WAIT", wait.as_bytes()]);
        let mut request = self.new_request(keys.clone(), owner.clone(), 1, wait_ms);
        request.leases = vec![Lease::Ms(ttl_ms)];
        self.send_acquire(request, &args, false).await;
    }

    /// Sends a random form of SET NX. A poller retries a few times.
    pub(super) async fn set_nx(&mut self) {
        let key = self.pick_key();
        let is_polled = self.world.plan.ticket_ms(&key, self.id) > 0;
        for _ in 0..if is_polled { self.rng.u8(1..=POLLS_MAX) } else { 1 } {
            self.set_nx_once(key.clone()).await;
            if self.pending_poll.is_none() || self.conn.is_none() || self.world.is_finished() {
                break;
            }
            let pause_ms = self.rng.u64(20..300);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    pub(super) async fn set_nx_once(&mut self, key: Vec<u8>) {
        let plan = &self.world.plan;
        let is_lock_key = plan.is_lock_key(&key, self.id);
        let ticket_ms = plan.ticket_ms(&key, self.id);
        let (max_ms, default_ms) = plan.set_nx_lease_limits_ms(&key, self.id);
        let level = plan.default_level(&key, self.id);
        let wait_ms = plan.set_nx_wait_ms(&key, self.id);
        let (option, time, lease) = self.pick_expiry(is_lock_key, default_ms);
        let value = match self.pending_poll.take().filter(|(polled, _)| *polled == key) {
            Some((_, value)) => value,
            None => self.next_value().into_bytes(),
        };
        let time = time.to_string();
        let args: Vec<&[u8]> = match option {
            "" => vec![b"SETNX", &key, &value],
            _ => vec![b"SET", &key, &value, b"NX", option.as_bytes(), time.as_bytes()],
        };
        let mut request = self.new_request(vec![key.clone()], format!("p{}", self.id).into_bytes(), level, wait_ms);
        request.leases = match (lease, max_ms) {
            (Lease::Ms(ms), Some(max_ms)) => vec![Lease::Ms(ms.min(max_ms))],
            // The node caps an expiry that is too far ahead by its own clock.
            (Lease::UntilMs(_), Some(max_ms)) => vec![lease, Lease::Ms(max_ms)],
            _ => vec![lease],
        };
        if let Lease::UntilMs(until_ms) = lease {
            request.expires_at_ms = Some(until_ms);
        }
        (request.value, request.ticket_us) = (Some(value.clone()), ticket_ms * 1000);
        if self.held.iter().any(|held| held.key == key) {
            // A `SET NX` on the client's own lock returns immediately.
            request.wait_us = 0;
        }
        if ticket_ms > 0 {
            self.pending_poll = Some((key.clone(), value.clone()));
        }
        self.send_acquire(request, &args, false).await;
    }

    /// Picks an expiry option and returns it with its argument and the resulting lease. Keys without a rule always get a relative expiry:
    /// without one they would stay forever, and with a past one they would be deleted.
    fn pick_expiry(&mut self, is_lock_key: bool, default_ms: Option<u64>) -> (&'static str, u64, Lease) {
        let now_ms = self.world.net.unix_us() / 1000;
        let ms = self.rng.u64(100..3000);
        match self.rng.u8(..16) {
            0 | 1 => {
                let secs = self.rng.u64(1..4);
                ("EX", secs, Lease::Ms(secs * 1000))
            }
            2..4 if is_lock_key => {
                let until_ms = now_ms + self.rng.u64(..EXPIRY_AHEAD_MAX_MS) - self.rng.u64(..EXPIRY_PAST_MAX_MS);
                ("PXAT", until_ms, Lease::UntilMs(until_ms))
            }
            4 if is_lock_key => {
                let until = now_ms / 1000 + self.rng.u64(..EXPIRY_AHEAD_MAX_MS / 1000);
                ("EXAT", until, Lease::UntilMs(until * 1000))
            }
            5..9 if default_ms.is_some() => ("", 0, Lease::Ms(default_ms.unwrap_or(ms))),
            _ => ("PX", ms, Lease::Ms(ms)),
        }
    }
}

fn expect_fence(reply: Reply) -> u64 {
    match reply {
        Reply::Integer(fence) => fence as u64,
        other => panic!("a fence was expected, not {other:?}"),
    }
}
