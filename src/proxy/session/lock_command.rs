//! Parses `LOCK.*` commands and passes them to the lock service. A waiting call blocks only its own connection, like `BLPOP`. The session
//! itself handles `LOCK.CONFIG`, `LOCK.HELP` and `LOCK.GUARD` (see [`super::guard`]).

use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::task::Poll;

use super::lock_help;
use super::own::OwnMode;
use super::pipelined::LOOK_AFTER;
use super::{Gone, Session};
use crate::access::Refusal;
use crate::commands::glob;
use crate::commands::lock_args::{ConfigArgs, LockCommand, LockRequest};
use crate::commands::lock_rights::needed_for;
use crate::coordinator::{Hurry, LockReply, LostLock};
use crate::domain::Resp;
use crate::events::Deed;
use crate::protocol::frame;
use crate::proxy::registry::Wish;
use crate::upstream::link::Sink;

/// The error for a client whose user, and therefore permissions, are unknown.
const USER_UNKNOWN: &str = "-NOPERM a failed HELLO may have changed this connection's user, and the upstream refuses \
                            ACL WHOAMI and CLIENT LIST; authenticate again";

/// The error for `LOCK.GUARD` on a quorum, where no single master has both the lock and the data.
const NO_GUARD: &str = "-ERR LOCK.GUARD needs the lock and the data on one master, but this upstream is a quorum; \
                        pass the fence to the resource and reject stale fences there";

/// How the wait for a lock call ended.
pub(super) enum Ending<T> {
    Answered(T),
    Unblocked(Wish),
    /// The user lost the permission for the call while it waited.
    Denied(Box<Refusal>),
}

impl Session {
    pub(super) async fn lock_command(&mut self, args: &[&[u8]]) -> Result<(), Gone> {
        if self.must_authenticate() {
            self.answer_line("-NOAUTH Authentication required.");
            return Ok(());
        }
        let request = match LockRequest::parse(args) {
            Ok(request) => request,
            Err(error) => {
                self.answer_line(&format!("-{error}"));
                return Ok(());
            }
        };
        if self.own.as_ref().is_some_and(|own| own.talk.is_user_unknown()) {
            self.answer_line(USER_UNKNOWN);
            return Ok(());
        }
        if self.account.is_none()
            && let Some(needed) = needed_for(&request)
            && !Box::pin(self.is_entitled(args[0], needed)).await?
        {
            return Ok(());
        }
        match request {
            LockRequest::Engine(command) => Box::pin(self.lock_call(command)).await?,
            LockRequest::Guard(_) if self.worker.router().is_quorum() => self.answer_line(NO_GUARD),
            LockRequest::Guard(guard) => Box::pin(self.guarded(guard)).await?,
            LockRequest::Config(ConfigArgs::Get(globs)) => {
                let mut values = self.worker.config().values();
                values.retain(|(name, _)| globs.iter().any(|glob| glob::matches(glob, name.as_bytes())));
                let map = values.into_iter().map(|(name, value)| (name, LockReply::Bulk(value.into_bytes())));
                self.answer_lock(&LockReply::Map(map.collect()));
            }
            LockRequest::Config(ConfigArgs::Set(pairs)) => {
                let reply = self.set_config(&pairs, "LOCK.CONFIG SET");
                self.answer_lock(&reply);
            }
            LockRequest::Config(ConfigArgs::SetAll(pairs)) => {
                let mut reply = self.set_config(&pairs, "LOCK.CONFIG SETALL");
                if reply == LockReply::ok() {
                    let coordinator = self.worker.coordinator().clone();
                    let missing = self.guard(Box::pin(coordinator.configure_others(&pairs))).await?;
                    if !missing.is_empty() {
                        let missing: Vec<String> =
                            missing.iter().map(|(node, why)| format!("{node} ({why})")).collect();
                        reply = LockReply::Error(format!("ERR set here, but not on {}; try again", missing.join(", ")));
                    }
                }
                self.answer_lock(&reply);
            }
            LockRequest::Help => self.answer_lock(&lock_help::lines()),
        }
        Ok(())
    }

    fn set_config(&self, pairs: &[(String, String)], command: &str) -> LockReply {
        match self.worker.config().set(pairs) {
            Ok(()) => {
                let card = self.card();
                let user = self.user().escape_ascii();
                for (name, value) in pairs {
                    tracing::info!(name, value, %user, client = card.id, addr = card.peer, "{command}");
                    self.has_done(&Deed::Configured { name: name.clone(), value: value.clone() }, self.user());
                }
                LockReply::ok()
            }
            Err(says) => LockReply::Error(format!("ERR {says}")),
        }
    }

    async fn lock_call(&mut self, command: LockCommand) -> Result<(), Gone> {
        let may_wait = command.may_wait();
        let asker = self.asker();
        let coordinator = self.worker.coordinator().clone();
        if may_wait {
            self.card().fulfil();
            self.card().waits_for_lock.store(true, Ordering::Release);
        }
        let io = self.io.clone();
        // If the client has disconnected when the grant arrives, the lock goes to the next waiter.
        let is_there = move || !(may_wait && io.peer_has_closed());
        let call = Box::pin(coordinator.run_while(&asker, command, is_there));
        let ending = self.lock_ending(call, may_wait, None).await;
        self.card().waits_for_lock.store(false, Ordering::Release);
        let mut out = Vec::new();
        match ending? {
            Ending::Answered(LockReply::Nil | LockReply::Error(_)) if may_wait && self.goes_on_elsewhere() => {
                return Err(Gone);
            }
            Ending::Answered(reply) => reply.encode(self.resp(), &mut out),
            Ending::Unblocked(Wish::UnblockError) => {
                out.extend_from_slice(b"-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n");
            }
            Ending::Unblocked(_) => LockReply::Nil.encode(self.resp(), &mut out),
            Ending::Denied(refusal) => frame::error(&refusal.line, &mut out),
        }
        self.card().fulfil();
        self.answer(&out);
        Ok(())
    }

    /// Whether another process has taken over this address. A call whose wait was ended then gets no reply, so that its client reconnects,
    /// usually automatically, and keeps its queue position.
    pub(super) fn goes_on_elsewhere(&self) -> bool {
        self.worker.drain().is_some_and(|drain| drain.is_succeeded)
    }

    fn answer_lock(&mut self, reply: &LockReply) {
        let mut out = Vec::new();
        reply.encode(self.resp(), &mut out);
        self.answer(&out);
    }

    /// Pushes `lock.lost` for renewed locks that were lost, unless a frame is partly written. It does not wait for outstanding replies,
    /// which a silent upstream never sends. Only RESP3 supports pushes.
    pub(super) fn tell_lost(&self) {
        if !self.keepalives.has_lost() || !self.is_own_link_between_frames() {
            return;
        }
        if !self.io.can_push_ahead() {
            return self.io.wake_for_push();
        }
        while let Some(LostLock { key, owner, reason }) = self.keepalives.take_lost() {
            if self.resp() == Resp::V3 {
                let mut push = Vec::new();
                frame::push(Resp::V3, 4, &mut push);
                for part in [b"lock.lost", &*key, owner.as_bytes(), reason.as_bytes()] {
                    frame::bulk(part, &mut push);
                }
                self.io.push(&push);
            }
        }
        self.io.flush();
    }

    /// Whether a `lock.lost` push is waiting. No more commands are sent on shared links until it is out.
    pub(super) fn must_tell_lost(&self) -> bool {
        self.keepalives.has_lost() && self.resp() == Resp::V3
    }

    pub(super) fn is_between_frames(&self) -> bool {
        self.io.owed() == 0 && self.is_own_link_between_frames()
    }

    fn is_own_link_between_frames(&self) -> bool {
        let own_is = |own: &OwnMode| own.talk.is_between_replies() && own.link.scanner.is_at_boundary();
        self.own.as_deref().is_none_or(own_is)
    }

    /// Waits until `call` completes, the client disconnects or the client is unblocked. Dropping `call` cancels it. `stop_waiting` is
    /// triggered when the client sends more input.
    ///
    /// The reply goes after any partly sent push and before pushes that the call itself caused. The dedicated link is therefore not read
    /// during a call that does not wait.
    ///
    /// `call` is boxed because every async function that takes a future by value keeps room for a copy of it.
    pub(super) async fn lock_ending<T>(
        &mut self,
        call: Pin<Box<impl Future<Output = T>>>,
        may_wait: bool,
        hurry: Option<&Hurry>,
    ) -> Result<Ending<T>, Gone> {
        let ending = self.call_ending(call, may_wait, hurry).await?;
        if may_wait {
            self.drain().await?;
        }
        Ok(ending)
    }

    async fn call_ending<T>(
        &mut self,
        mut call: Pin<Box<impl Future<Output = T>>>,
        may_wait: bool,
        hurry: Option<&Hurry>,
    ) -> Result<Ending<T>, Gone> {
        let io = self.io.clone();
        let mut closed = pin!(io.closed_by_peer());
        let mut pipelined = if may_wait && hurry.is_none() { self.looks_behind() } else { None };
        let mut patience = pin!(tokio::time::sleep(LOOK_AFTER));
        std::future::poll_fn(|cx| {
            self.io.poll_flush(cx);
            // Keep delivering pushes while the call waits.
            if may_wait && self.own.is_some() && self.pump_own(cx).is_err() {
                return Poll::Ready(Err(Gone));
            }
            self.tell_lost();
            if let Poll::Ready(reply) = call.as_mut().poll(cx) {
                return Poll::Ready(Ok(Ending::Answered(reply)));
            }
            match self.card().wished() {
                Wish::Kill => return Poll::Ready(Err(Gone)),
                wish @ (Wish::UnblockTimeout | Wish::UnblockError) if may_wait => {
                    return Poll::Ready(Ok(Ending::Unblocked(wish)));
                }
                _ => {}
            }
            if may_wait && let Some(refusal) = self.has_lost_its_right()? {
                return Poll::Ready(Ok(Ending::Denied(refusal)));
            }
            if self.io.is_broken() || (may_wait && closed.as_mut().poll(cx).is_ready()) {
                return Poll::Ready(Err(Gone));
            }
            if let Some(hurry) = hurry.filter(|hurry| !hurry.was_given())
                && self.has_something_behind(cx)?
            {
                hurry.give();
                cx.waker().wake_by_ref();
            }
            if let Some(pipelined) = &mut pipelined
                && (patience.is_elapsed() || patience.as_mut().poll(cx).is_ready())
                && self.look_behind(cx, pipelined).is_err()
            {
                return Poll::Ready(Err(Gone));
            }
            Poll::Pending
        })
        .await
    }
}
