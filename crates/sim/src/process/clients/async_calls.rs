//! Client actions that make `ASYNC` calls and poll their outcomes. Any other action can come between them, so polls are often late.

use std::time::Duration;

use super::Client;
use super::acquire::AcquireCommand;
use crate::process::checker::AcquireRequest;
use crate::process::connection::Reply;
use crate::process::outcomes::{Event, PolledOutcome, parse_outcomes};

/// The most calls that a client sends in one pipeline.
const PIPELINED_CALLS_MAX: usize = 4;

/// An `ASYNC` call that is registered with the checker.
pub(super) struct AsyncCall {
    id: u64,
    request: AcquireRequest,
    is_ephemeral: bool,
}

impl AsyncCall {
    fn is_for(&self, key: &[u8], owner: &[u8]) -> bool {
        self.request.keys == [key] && self.request.owner == owner
    }
}

impl Client {
    pub(super) async fn act_on_async_calls(&mut self) {
        match self.rng.u8(..if self.async_calls.is_empty() { 5 } else { 16 }) {
            0..4 if self.held.len() < 3 => self.send_async_calls().await,
            0..4 => self.release_random_hold().await,
            4..6 => self.poll(0).await,
            6..9 => {
                let wait_ms = self.rng.u64(1..2500);
                self.poll(wait_ms).await;
            }
            9 => self.interrupt_poll().await,
            10 | 11 => self.poll_all_outcomes().await,
            12 | 13 => self.leave_grant_unread().await,
            _ => {
                self.leave_grant_unread().await;
                self.disconnect();
            }
        }
    }

    /// Sends calls in one pipeline. An outcome names only its key and owner, so no two open calls have both in common.
    async fn send_async_calls(&mut self) {
        let mut sent: Vec<(AsyncCall, Vec<Vec<u8>>)> = Vec::new();
        for _ in 0..self.rng.usize(1..=PIPELINED_CALLS_MAX) {
            let key = self.pick_key();
            let owner = self.pick_owner();
            if !self.async_calls.iter().chain(sent.iter().map(|(call, _)| call)).any(|call| call.is_for(&key, &owner)) {
                sent.push(self.begin_async_call(key, owner));
            }
        }
        if let [(_, args)] = &sent[..] {
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            let reply = self.call_or_abandon(&args).await;
            return self.handle_first_reply(sent.remove(0).0, reply);
        }
        for (_, args) in &sent {
            self.conn.as_ref().inspect(|conn| _ = conn.send(args));
        }
        for (call, _) in sent {
            let reply = self.next_reply().await;
            self.handle_first_reply(call, Some(reply));
        }
    }

    fn begin_async_call(&mut self, key: Vec<u8>, owner: Vec<u8>) -> (AsyncCall, Vec<Vec<u8>>) {
        let (ttl_ms, wait_ms) = self.pick_ttl_and_wait();
        let AcquireCommand { mut request, mut args, is_ephemeral } =
            self.pick_acquire_command(key, owner, ttl_ms, wait_ms.max(1));
        request.is_async = true;
        args.push(b"ASYNC".into());
        let id = self.world.checker(|checker| checker.on_acquire(request.clone()));
        (AsyncCall { id, request, is_ephemeral }, args)
    }

    fn handle_first_reply(&mut self, call: AsyncCall, reply: Option<Option<Reply>>) {
        match reply {
            Some(Some(Reply::Integer(0))) => {
                self.world.checker(|checker| checker.on_answered_with_zero(call.id));
                self.async_calls.push(call);
            }
            Some(Some(Reply::Nil)) => self.fail("an ASYNC call is answered nil".into()),
            reply => self.handle_acquire_reply(call.id, call.request, reply, call.is_ephemeral),
        }
    }

    fn fail(&self, message: String) -> ! {
        self.world.checker(|checker| checker.fail(format!("client {}: {message}", self.id)))
    }

    fn send_poll(&self, wait_ms: u64) {
        self.world.checker(|checker| checker.on_poll_sent(self.id));
        self.conn.as_ref().inspect(|conn| _ = conn.send(&["LOCK.POLL", "WAIT", &wait_ms.to_string()]));
    }

    async fn poll(&mut self, wait_ms: u64) {
        let sent_us = self.world.net.unix_us();
        self.send_poll(wait_ms);
        let reply = self.next_reply().await;
        if reply == Some(Reply::Array(Vec::new())) && self.world.net.unix_us() < sent_us + wait_ms * 1000 {
            self.fail("a poll is answered without an outcome before its wait has ended".into());
        }
        self.handle_poll_reply(reply);
    }

    pub(super) async fn poll_all_outcomes(&mut self) {
        while !self.async_calls.is_empty() {
            self.poll(5000).await;
        }
    }

    /// Sends another command while a poll waits, which must end the poll.
    async fn interrupt_poll(&mut self) {
        let due_us = self.world.checker(|checker| checker.poll_due_us(self.world.net.unix_us()));
        self.send_poll(60_000);
        let delay = Duration::from_millis(self.rng.u64(..200));
        if let Ok(reply) = tokio::time::timeout(delay, self.next_reply()).await {
            return self.handle_poll_reply(reply);
        }
        let sent_us = self.world.net.unix_us();
        self.conn.as_ref().inspect(|conn| _ = conn.send(&["LOCK.HELP"]));
        let reply = self.next_reply().await;
        if self.world.net.unix_us() > sent_us.max(due_us)
            && !self.world.checker(|checker| checker.had_fault_since(sent_us))
        {
            self.fail("a poll goes on waiting after another command has arrived".into());
        }
        self.handle_poll_reply(reply);
        if self.next_reply().await.is_none() {
            self.disconnect();
        }
    }

    /// Waits without polling until the upstream grants one of the client's calls, and then some more.
    async fn leave_grant_unread(&mut self) {
        let Some(conn) = &self.conn else { return };
        let granted = self.world.grant_notifiers[self.id].notified();
        let delay_max_ms = if self.rng.bool() { 2 * self.world.plan.max_latency_ms } else { 2000 };
        let delay = Duration::from_millis(self.rng.u64(..=delay_max_ms));
        tokio::select! {
            biased;
            () = conn.closed() => {}
            () = async {
                let _ = tokio::time::timeout(Duration::from_millis(1500), granted).await;
                tokio::time::sleep(delay).await;
            } => {}
        }
    }

    fn handle_poll_reply(&mut self, reply: Option<Reply>) {
        let Some(reply) = reply else { return self.disconnect() };
        for outcome in parse_outcomes(&reply) {
            self.handle_outcome(&outcome);
        }
        self.world.checker(|checker| checker.on_poll_answered(self.id));
    }

    fn handle_outcome(&mut self, outcome: &PolledOutcome) {
        let PolledOutcome { key, owner, event } = outcome;
        let ended = self.async_calls.iter().position(|call| call.is_for(key, owner));
        let ended = ended.filter(|_| !matches!(event, Event::Lost { .. })).map(|at| self.async_calls.remove(at));
        self.world.checker(|checker| checker.check_outcome(outcome, ended.as_ref().map(|call| call.id), self.run));
        let Some(call) = ended else { return };
        // A late grant takes the place of what the client holds on that key, which may be newer and still end with the connection.
        if matches!(event, Event::Granted { .. }) {
            for held in self.held.iter().filter(|held| held.key == *key && held.is_ephemeral) {
                self.add_disconnect_intent(key, held.hold_id.owner());
            }
        }
        self.handle_acquire_reply(call.id, call.request, Some(event.to_reply()), call.is_ephemeral);
    }

    /// Tells the checker that no outcome of this connection will be read.
    pub(super) fn abandon_async_calls(&mut self, is_connection_lost: bool) {
        for call in std::mem::take(&mut self.async_calls) {
            self.handle_acquire_reply(call.id, call.request, is_connection_lost.then_some(None), call.is_ephemeral);
        }
    }
}
