//! A session's `ASYNC` calls: those of its own owner, which it polls at once, and those of several tasks that share its connection.

use super::{KEY_COUNT, Request, Session};
use crate::process::connection::Reply;
use crate::process::faults::ms;
use crate::process::modes::key_name;
use crate::process::outcomes::{Event, PolledOutcome, parse_outcomes};

pub(super) struct AsyncCall {
    pub request: Request,
    /// A poll is unanswered, so the node may have delivered the outcome.
    pub is_polled: bool,
}

impl Session {
    /// Returns the index of the hold, if the lock is granted.
    pub(super) async fn acquire_by_polling(&mut self, request: Request) -> Option<Option<usize>> {
        let mut granted = self.send_async_call(request).await?;
        while !self.async_calls.is_empty() {
            granted = self.poll(1000).await?.pop();
        }
        Some(granted)
    }

    /// Lets several owners wait on one connection. They poll late, work with their holds between the polls, and may leave at any time.
    pub(super) async fn run_tasks(&mut self) -> Option<()> {
        let mut holds = Vec::new();
        for _ in 0..self.rng.u8(2..5) {
            let owner = format!("{}/{}", self.owner, self.history.borrow().calls.len());
            let key = self.rng.usize(..KEY_COUNT);
            let mode = self.random_mode();
            let request = self.begin_call(key, &owner, mode, false)?;
            if self.history.borrow().calls[request.index].wait_ms == 0 {
                let reply = self.send(request.line.clone()).await;
                holds.extend(self.end_call(&request, reply, None)?);
            } else {
                self.history.borrow_mut().calls[request.index].unpolled_until_us = u64::MAX;
                holds.extend(self.send_async_call(request).await?);
            }
        }
        while !holds.is_empty() || !self.async_calls.is_empty() {
            if self.rng.u8(..3) == 0 {
                ms(self.rng.u64(..900)).await;
            }
            if self.rng.u8(..10) == 0 {
                return None;
            }
            if !self.async_calls.is_empty() && (holds.is_empty() || self.rng.bool()) {
                self.set_unpolled_until(self.now_us());
                holds.extend(self.poll(if holds.is_empty() { 3000 } else { 100 }).await?);
                self.set_unpolled_until(u64::MAX);
            } else if self.rng.u8(..4) == 0 {
                self.renew(holds[0]).await?;
            } else {
                self.end_hold(holds.remove(0)).await?;
            }
        }
        Some(())
    }

    fn set_unpolled_until(&self, until_us: u64) {
        for call in &self.async_calls {
            let call = &mut self.history.borrow_mut().calls[call.request.index];
            call.unpolled_until_us = until_us;
            if until_us == u64::MAX {
                call.polled_us = self.now_us();
            }
        }
    }

    /// Returns the index of the hold, if the lock is granted at once.
    async fn send_async_call(&mut self, request: Request) -> Option<Option<usize>> {
        match self.send(format!("{} ASYNC", request.line)).await {
            Some(Reply::Integer(0)) => {
                self.async_calls.push(AsyncCall { request, is_polled: false });
                Some(None)
            }
            Some(Reply::Nil) => self.history.borrow().fail(format!("{} ASYNC is answered nil", request.line)),
            reply => self.end_call(&request, reply, None),
        }
    }

    /// Returns the indexes of the new holds.
    async fn poll(&mut self, wait_ms: u64) -> Option<Vec<usize>> {
        self.async_calls.iter_mut().for_each(|call| call.is_polled = true);
        let reply = self.send(format!("LOCK.POLL WAIT {wait_ms}")).await?;
        self.async_calls.iter_mut().for_each(|call| call.is_polled = false);
        let mut outcomes = parse_outcomes(&reply);
        outcomes.retain(|outcome| !matches!(outcome.event, Event::Lost { .. }));
        // Every outcome is recorded, even if an earlier one ends the session.
        let ends: Vec<_> = outcomes.iter().map(|outcome| self.handle_outcome(outcome)).collect();
        let ends: Option<Vec<_>> = ends.into_iter().collect();
        Some(ends?.into_iter().flatten().collect())
    }

    fn handle_outcome(&mut self, outcome: &PolledOutcome) -> Option<Option<usize>> {
        let mut history = self.history.borrow_mut();
        let is_match = |call: &AsyncCall| {
            let call = &history.calls[call.request.index];
            key_name(call.key).as_bytes() == outcome.key && call.owner.as_bytes() == outcome.owner
        };
        let Some(at) = self.async_calls.iter().position(is_match) else {
            history.fail(format!("{outcome:?} is the outcome of no open call"))
        };
        let AsyncCall { request, .. } = self.async_calls.remove(at);
        let mut until_us = None;
        if let Event::Granted { ttl_ms, .. } = outcome.event {
            history.check_ttl(request.index, ttl_ms);
            until_us = Some(self.now_us() + ttl_ms * 1000);
        }
        drop(history);
        self.end_call(&request, outcome.event.to_reply(), until_us)
    }
}
