//! Steps: commands that run alone, because Lockgate answers them itself or they need a dedicated link first.

use std::borrow::Cow;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use super::account::AccountTakes;
use super::set_nx::GateVerdict;
use super::transaction::Entry;
use super::{ARGS_MAX_BEFORE_AUTH, BULK_MAX_BEFORE_AUTH, Gone, HELD_REQUEST_MAX, Session, alone, treatment};
use crate::access::Permitted;
use crate::commands::{Here, Look, Plan, Treatment, Why, plan};
use crate::protocol::args::{args, encode_command};
use crate::protocol::error::ProtocolError;
use crate::protocol::frame;
use crate::protocol::inline;
use crate::protocol::request::{RequestFrame, RequestScanner};
use crate::proxy::registry::{Path, Wish};
use crate::upstream::call::CallError;
use crate::upstream::link::Sink;
use crate::upstream::pools::Lane;

/// The error for publishing on a channel that is reserved for Lockgate.
pub(super) const OWN_CHANNEL: &str =
    "NOPERM channels that begin with 'lockgate:' are reserved for Lockgate; publish on another one";

/// Whether a command that needs authentication exceeds the multibulk limits for unauthenticated clients.
fn exceeds_arrays_of_strangers(words: &[Vec<u8>]) -> bool {
    let is_open_to_all = |name: &Vec<u8>| {
        ["auth", "hello", "quit", "reset"].iter().any(|open| name.eq_ignore_ascii_case(open.as_bytes()))
    };
    let exceeds =
        words.len() as u64 > ARGS_MAX_BEFORE_AUTH || words.iter().any(|word| word.len() as u64 > BULK_MAX_BEFORE_AUTH);
    exceeds && !words.first().is_some_and(is_open_to_all)
}

impl Session {
    /// Converts an inline command to multibulk form. Returns `None` if the line is empty or has already been handled.
    async fn as_array(&mut self, line: &[u8]) -> Result<Option<(Vec<u8>, RequestFrame)>, Gone> {
        let words = match inline::split(line) {
            Ok(words) if words.is_empty() => return Ok(None),
            Ok(words) => words,
            Err(error) => return self.refuse_protocol(error).await.map(|()| None),
        };
        // Forward the line unchanged: as a multibulk it would exceed the unauthenticated limits and get a different error.
        if self.is_judged_as_stranger() && exceeds_arrays_of_strangers(&words) {
            return self.relay(line).await.map(|()| None);
        }
        let mut command = Vec::new();
        encode_command(&words, &mut command);
        Ok(whole(&command).map(|frame| (command, frame)))
    }

    /// Runs the command at the front of the input.
    pub(super) async fn step(&mut self, frame: RequestFrame) -> Result<(), Gone> {
        let bytes = self.input.split_to(frame.len);
        self.consume(0);
        let (command, frame) = if frame.is_multibulk {
            (Cow::Borrowed(&bytes[..]), frame)
        } else {
            match Box::pin(self.as_array(&bytes)).await? {
                Some((command, frame)) => (Cow::Owned(command), frame),
                None => return Ok(()),
            }
        };
        self.card().touch(&command[frame.name.clone()]);
        self.card().counts(Path::Single, 1);
        // The larger futures are boxed, so that a connection waiting for a lock does not reserve memory for them.
        Box::pin(self.dispel_doubt()).await?;
        #[cfg(test)]
        assert!(command[frame.name.clone()] != *super::FAULT_FOR_A_TEST, "a test wants a fault");
        let db = self.own.as_ref().map_or(self.key.db, |own| own.db(self.key.db));
        let frame = match self.who_judges().permits(&command, frame, db) {
            Ok(frame) => frame,
            Err(refusal) => return Box::pin(self.is_refused(&refusal, &command)).await,
        };
        let (command, frame) = match self.account.is_some() {
            true => match Box::pin(self.takes_for_account(&command, &frame)).await? {
                AccountTakes::Done => return Ok(()),
                AccountTakes::No => (command, frame),
                AccountTakes::Instead(command) => {
                    let Some(whole) = whole(&command) else { return Ok(()) };
                    (Cow::Owned(command), frame.written_as(whole))
                }
            },
            false => (command, frame),
        };
        let facts = self.worker.links().facts();
        let gate = self.gate();
        let mut watching = None;
        match gate.judge(&facts.table, &command, &frame) {
            GateVerdict::Pass => {}
            GateVerdict::Shadow => {
                Box::pin(self.be_certain()).await?;
                watching = self.watching(&gate, &facts.table, &command, &frame);
            }
            GateVerdict::Take => {
                self.waits_by(Some(&command));
                let was_taken = Box::pin(self.intercept(&gate, &command, &frame)).await?;
                self.waits_by(None);
                if was_taken {
                    return Ok(());
                }
            }
        }
        if Box::pin(self.tell_addresses(&command[frame.name.clone()], &command)).await?
            || Box::pin(self.write_locks(&gate, &command)).await?
        {
            return Ok(());
        }
        if self.own.is_some() && Box::pin(self.forward_own(&command, &frame)).await? {
            return Ok(());
        }
        let treatment = match treatment(&facts.table, &gate, &command, &frame) {
            // The quorum has left the command to the first master.
            Treatment::Look(Look::LockWrite) => alone(&facts.table, &gate, &command, &frame),
            treatment => treatment,
        };
        if self.is_held_back(treatment, &command, &frame) {
            return Box::pin(self.run_on_own(Why::Blocking, &command, &frame)).await;
        }
        self.run_in_default_state(treatment, &command, &frame, watching).await
    }

    /// Runs `command` on a connection without state.
    async fn run_in_default_state(
        &mut self,
        treatment: Treatment,
        command: &[u8],
        frame: &Permitted,
        watching: Option<Rc<dyn Sink>>,
    ) -> Result<(), Gone> {
        match treatment {
            Treatment::Hang => Err(Gone),
            Treatment::Here(here) if frame.has_odd_end => {
                // Normalize the line ends, which Redis ignores, so that a forwarded copy cannot break a shared link.
                let mut even = Vec::new();
                encode_command(&args(command).collect::<Vec<_>>(), &mut even);
                let Some(whole) = whole(&even) else { return Ok(()) };
                Box::pin(self.answer_here(here, &even, &frame.written_as(whole))).await
            }
            // An upstream that validates line ends closes the connection, so the command must not use a shared link.
            Treatment::Share | Treatment::Script | Treatment::Look(_) if frame.has_odd_end => {
                Box::pin(self.run_on_own(Why::Unknown, command, frame)).await
            }
            Treatment::Here(here) => Box::pin(self.answer_here(here, command, frame)).await,
            Treatment::Look(Look::Anybody) => {
                Box::pin(self.drain()).await?;
                match Box::pin(self.ask(command.to_vec())).await? {
                    Ok(reply) => self.answer(&reply),
                    Err(error) => Box::pin(self.has_no_answer(&error)).await?,
                }
                Ok(())
            }
            Treatment::Script | Treatment::Look(Look::LockScript) => {
                Box::pin(self.drain()).await?;
                self.goes_over(Lane::Scripts);
                Box::pin(self.submit_alone(command, watching)).await
            }
            Treatment::Share | Treatment::Look(_) => Box::pin(self.submit_alone(command, watching)).await,
            // These commands must bypass whatever keeps the server busy, and need no database.
            Treatment::Own(Why::Kill) => {
                self.worker.registry().took_own_link(Why::Kill);
                if let Some(reply) = Box::pin(self.administer(command)).await? {
                    self.answer(&reply);
                }
                Ok(())
            }
            Treatment::Own(why) => Box::pin(self.run_on_own(why, command, frame)).await,
        }
    }

    async fn run_on_own(&mut self, why: Why, command: &[u8], frame: &Permitted) -> Result<(), Gone> {
        match self.take_own(why).await? {
            Ok(()) => {
                self.forward_own(command, frame).await?;
            }
            Err(error) => self.has_no_own_for(why, &error).await?,
        }
        Ok(())
    }

    async fn answer_here(&mut self, here: Here, command: &[u8], frame: &Permitted) -> Result<(), Gone> {
        Box::pin(self.drain()).await?;
        let args: Vec<&[u8]> = args(command).collect();
        if !matches!(here, Here::Auth | Here::Hello | Here::Reset | Here::Quit) {
            Box::pin(self.is_admitted()).await?;
        }
        if here == Here::Client && self.must_authenticate() {
            return Box::pin(self.relay(command)).await;
        }
        let outcome = match here {
            Here::Quit if !self.is_heard() => self.is_to_leave().await,
            Here::Quit => {
                self.answer_line("+OK");
                self.flushed().await?;
                Err(Gone)
            }
            Here::Reset => Box::pin(self.reset(&args)).await,
            Here::Hello => Box::pin(self.hello(command, frame, &args)).await,
            Here::Auth => Box::pin(self.auth(command, &args)).await,
            Here::Select => Box::pin(self.select(command, &args)).await,
            Here::Client => Box::pin(self.client_command(command, frame, &args)).await,
            Here::Command => Box::pin(self.command_command(command, &args)).await,
            Here::Lock => {
                self.waits_by(Some(command));
                let outcome = Box::pin(self.lock_command(&args)).await;
                self.waits_by(None);
                outcome
            }
            Here::Info => Box::pin(self.info(command)).await,
            Here::DeleteUsers => Box::pin(self.delete_users(command, &args)).await,
            Here::OwnChannel => {
                let line = if self.must_authenticate() { "NOAUTH Authentication required." } else { OWN_CHANNEL };
                self.answer_line(&format!("-{line}"));
                Ok(())
            }
        };
        if let Some(own) = self.own.as_mut()
            && matches!(here, Here::Lock | Here::Command | Here::Info | Here::OwnChannel | Here::DeleteUsers)
        {
            own.uses_caching_up();
        }
        outcome
    }

    /// Runs `COMMAND …`, adding the `LOCK.*` commands to the reply.
    async fn command_command(&mut self, command: &[u8], args: &[&[u8]]) -> Result<(), Gone> {
        match plan(args, self.resp()) {
            Plan::Forward => self.relay(command).await,
            Plan::Ask { request, merge } => {
                match self.ask(request).await? {
                    Ok(reply) => self.answer(&merge.apply(reply)),
                    Err(error) => self.has_no_answer(&error).await?,
                }
                Ok(())
            }
        }
    }

    /// Forwards a stateless command unchanged on the session's current link.
    pub(super) async fn relay(&mut self, command: &[u8]) -> Result<(), Gone> {
        match self.own.as_mut() {
            Some(own) => own.forward_entry(command, Entry::Plain),
            None => self.submit_alone(command, None).await?,
        }
        Ok(())
    }

    /// Sends one stateless request with this client's identity, and returns the reply instead of forwarding it.
    pub(super) async fn ask(&mut self, request: Vec<u8>) -> Result<Result<Vec<u8>, CallError>, Gone> {
        let (router, key) = (self.worker.router().clone(), self.key.clone());
        self.guard(router.call(key, request)).await
    }

    /// Sends a local reply, unless `CLIENT REPLY` suppresses it. No replies may be pending.
    pub(super) fn answer(&mut self, reply: &[u8]) {
        if self.may_answer() {
            self.io.push(reply);
            self.io.flush();
        }
    }

    /// Returns whether `CLIENT REPLY` allows the current command's reply. Call it once per command, because it consumes a `SKIP`.
    pub(super) fn may_answer(&mut self) -> bool {
        self.own.as_mut().is_none_or(|own| own.talk.may_answer())
    }

    pub(super) fn is_heard(&self) -> bool {
        self.own.as_ref().is_none_or(|own| own.talk.is_heard())
    }

    /// Handles `QUIT` or a self-`CLIENT KILL` while replies are suppressed. Redis closes only after writing a reply, so the connection
    /// stays open, silent and ignoring input, until the client closes it.
    pub(super) async fn is_to_leave(&mut self) -> Result<(), Gone> {
        self.card().is_quitting.store(true, Ordering::Relaxed);
        if let Some(own) = self.own.as_mut() {
            own.talk.falls_silent();
        }
        std::future::poll_fn(|cx| {
            let is_over = self.has_to_go(cx) || self.worker.is_draining();
            if is_over || (self.own.is_some() && self.pump_own(cx).is_err()) {
                return Poll::Ready(());
            }
            self.forgets_input(cx)
        })
        .await;
        Err(Gone)
    }

    /// Discards input, and is ready when the client has closed. Unread input would hide the disconnect.
    fn forgets_input(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let scratch = self.worker.router().scratch().clone();
        let mut scratch = scratch.borrow_mut();
        loop {
            if self.worker.turn().requests.is_over(cx) {
                return Poll::Pending;
            }
            match ready!(self.reader.poll_read(cx, &mut scratch)) {
                Ok(n @ 1..) => self.worker.turn().requests.reads(n),
                _ => return Poll::Ready(()),
            }
        }
    }

    /// Sends a single-line reply. `line` starts with the RESP type byte and has no line end; it may quote arbitrary text.
    pub(super) fn answer_line(&mut self, line: &str) {
        let mut out = Vec::new();
        frame::line(line, &mut out);
        self.answer(&out);
    }

    /// Reports a protocol error as Redis does, and closes the connection.
    pub(super) async fn refuse_protocol(&mut self, error: ProtocolError) -> Result<(), Gone> {
        self.drain().await?;
        tracing::debug!(client = self.card().id, %error, "protocol error");
        if !self.is_heard() {
            return self.is_to_leave().await;
        }
        let mut line = Vec::new();
        error.encode(&mut line);
        self.answer(&line);
        self.flushed().await?;
        Err(Gone)
    }

    /// Rejects a command that cannot be streamed and exceeds [`BUFFERED_REQUEST_MAX_BYTES`], and closes the connection.
    pub(super) async fn refuse_length(&mut self) -> Result<(), Gone> {
        self.drain().await?;
        self.answer_line(&format!(
            "-ERR this command is longer than {HELD_REQUEST_MAX} bytes, the most that Lockgate buffers; shorten its \
             arguments"
        ));
        self.flushed().await?;
        Err(Gone)
    }

    /// Waits until all pending replies are delivered and no frame is partly written.
    pub(super) async fn drain(&mut self) -> Result<(), Gone> {
        self.take_replies().await?;
        // One of the replies may have been a failed `HELLO` that left the user unverified.
        match self.own.as_ref().is_some_and(|own| own.talk.doubt().is_some()) {
            true => Box::pin(self.dispel_doubt()).await,
            false => Ok(()),
        }
    }

    /// Waits for all pending replies, without verifying a failed `HELLO`.
    pub(super) async fn take_replies(&mut self) -> Result<(), Gone> {
        while !self.drained().await? {
            Box::pin(self.answer_due()).await?;
        }
        Ok(())
    }

    /// Drains the pending replies if one of them could change how the next command is handled.
    pub(super) async fn be_certain(&mut self) -> Result<(), Gone> {
        match self.own.as_ref().is_none_or(|own| own.talk.is_certain()) {
            true => Ok(()),
            false => self.drain().await,
        }
    }

    /// Waits for all pending replies. Returns `false` early if a local command in an `EXEC` reply is due.
    async fn drained(&mut self) -> Result<bool, Gone> {
        let io = self.io.clone();
        let mut closed = pin!(io.closed_by_peer());
        std::future::poll_fn(|cx| {
            self.poll_in_line(cx);
            self.io.poll_flush(cx);
            if self.io.is_broken() || self.card().wished() == Wish::Kill {
                return Poll::Ready(Err(Gone));
            }
            if self.own.is_some() && (self.pump_own(cx).is_err() || self.io.is_broken()) {
                return Poll::Ready(Err(Gone));
            }
            if self.io.owed() > 0 {
                self.tell_lost();
                self.io.wake_when_owed(0);
                return Poll::Pending;
            }
            let Some(own) = &self.own else { return Poll::Ready(Ok(true)) };
            if own.talk.due().is_some() {
                return Poll::Ready(Ok(false));
            }
            if own.talk.is_settled() && own.link.scanner.is_at_boundary() {
                return Poll::Ready(Ok(true));
            }
            if own.talk.is_blocking() && (self.has_ended_behind(cx)? || closed.as_mut().poll(cx).is_ready()) {
                return Poll::Ready(Err(Gone));
            }
            self.tell_lost();
            Poll::Pending
        })
        .await
    }

    /// Waits until all buffered output has been written to the client.
    pub(super) async fn flushed(&mut self) -> Result<(), Gone> {
        std::future::poll_fn(|cx| {
            self.io.poll_flush(cx);
            match self.io.is_broken() || self.card().wished() == Wish::Kill {
                true => Poll::Ready(Err(Gone)),
                false if self.io.is_flushed() => Poll::Ready(Ok(())),
                false => Poll::Pending,
            }
        })
        .await
    }

    /// Awaits `work` while flushing output, and cancels it if the connection breaks or is killed.
    pub(super) async fn guard<F: Future>(&self, work: F) -> Result<F::Output, Gone> {
        let mut work = pin!(work);
        std::future::poll_fn(|cx| {
            self.tell_lost();
            self.io.poll_flush(cx);
            if self.io.is_broken() || self.card().wished() == Wish::Kill {
                return Poll::Ready(Err(Gone));
            }
            work.as_mut().poll(cx).map(Ok)
        })
        .await
    }
}

/// Parses the frame of a command that Lockgate encoded itself.
pub(super) fn whole(command: &[u8]) -> Option<RequestFrame> {
    let limits = crate::protocol::request::RequestLimits {
        args_max: i32::MAX as u64,
        bulk_max: HELD_REQUEST_MAX as u64,
        unauthenticated: false,
    };
    RequestScanner::new().advance(command, &limits).ok().flatten()
}
