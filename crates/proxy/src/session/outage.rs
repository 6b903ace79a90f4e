//! Sending on shared links, and upstream outages. Commands wait while Lockgate reconnects. If that times out, or a command's outcome is
//! unknown, the client is disconnected or gets an error, depending on `when_away`.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use super::{Disconnected, Session};
use lockgate_resp::commands::DedicatedReason;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::unavailable;
use lockgate_upstream::call::CallError;
use lockgate_upstream::connect;
use lockgate_upstream::hold::{LinkPick, NoLinkError};
use lockgate_upstream::link::{Link, Sink};
use lockgate_upstream::links::DedicatedLinkError;
use lockgate_upstream::pools::Lane;

/// A future that resolves to a shared link once one is connected.
pub(super) type PendingLink = Pin<Box<dyn Future<Output = Result<Rc<Link>, NoLinkError>>>>;

/// The result of submitting commands to a shared link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SubmitOutcome {
    /// The commands were sent, or answered with errors.
    Done,
    /// No link is open yet, or a lock call has to finish first. The session is woken to retry.
    Blocked,
    /// The client connection must be closed.
    Disconnect,
}

impl Session {
    /// Polls for a shared link for the session's next commands.
    fn poll_link(&mut self, cx: &mut Context<'_>) -> Poll<Result<Rc<Link>, NoLinkError>> {
        let links = &self.master;
        if self.pending_link.is_none() {
            let pool = &self.pool.lane(self.lane);
            match links.pick_open(pool) {
                LinkPick::Open(link) => return Poll::Ready(Ok(link)),
                LinkPick::Connecting(_) | LinkPick::Unavailable(_) => {
                    self.pending_link = Some(Box::pin(links.clone().wait_for_link(pool.clone())));
                }
            }
        }
        let Some(pending_link) = &mut self.pending_link else { return Poll::Pending };
        let outcome = pending_link.as_mut().poll(cx);
        if outcome.is_ready() {
            self.pending_link = None;
        }
        outcome
    }

    /// Returns an open link for a pipelined lock call, or `None` if none is available immediately.
    pub(super) fn open_link_for_lock_call(&mut self) -> Option<Rc<Link>> {
        if let Some(link) = self.link.as_ref().filter(|_| self.io.pending_replies() > 0) {
            return link.is_open().then(|| link.clone());
        }
        // A `CLIENT PAUSE` that bypassed Lockgate blocks writes. On the lock lane it delays only the sessions that share that link.
        match self.master.pick_open(&self.pool.lane(Lane::Locks)) {
            LinkPick::Open(link) if self.pending_link.is_none() => {
                self.switch_lane(Lane::Locks);
                self.link = Some(link.clone());
                Some(link)
            }
            _ => None,
        }
    }

    /// Sends complete commands on a shared link. `replies` is the number of replies that they produce.
    pub(super) fn submit(&mut self, cx: &mut Context<'_>, commands: &[u8], replies: u32) -> SubmitOutcome {
        if !self.prepare_next_send() {
            return SubmitOutcome::Blocked;
        }
        self.submit_to(cx, commands, replies, None)
    }

    /// Like [`Session::submit`]. If `sink` is given, it receives the replies and forwards them to the client.
    fn submit_to(
        &mut self,
        cx: &mut Context<'_>,
        commands: &[u8],
        replies: u32,
        sink: Option<&Rc<dyn Sink>>,
    ) -> SubmitOutcome {
        if replies == 0 {
            return SubmitOutcome::Done;
        }
        let next = match &self.link {
            Some(link) if link.is_usable() && self.io.pending_replies() > 0 => Poll::Ready(Ok(link.clone())),
            _ => self.poll_link(cx),
        };
        let link = match next {
            Poll::Ready(Ok(link)) => link,
            Poll::Pending => return SubmitOutcome::Blocked,
            Poll::Ready(Err(NoLinkError::Unavailable(_))) if self.worker.close_when_unavailable() => {
                return SubmitOutcome::Disconnect;
            }
            Poll::Ready(Err(NoLinkError::Unavailable(unavailable))) => {
                let mut line = Vec::new();
                frame::error(unavailable.to_string(), &mut line);
                self.push_error_replies(&line, replies);
                return SubmitOutcome::Done;
            }
            Poll::Ready(Err(NoLinkError::FormerMaster)) => {
                self.follow_new_master();
                cx.waker().wake_by_ref();
                return SubmitOutcome::Blocked;
            }
            // The upstream no longer requires a password, so the admission check has to run again.
            Poll::Ready(Err(NoLinkError::Refused(_))) if self.needs_admission_check() => {
                cx.waker().wake_by_ref();
                return SubmitOutcome::Blocked;
            }
            Poll::Ready(Err(NoLinkError::Refused(line))) => {
                self.push_error_replies(&[&line, &b"\r\n"[..]].concat(), replies);
                return SubmitOutcome::Done;
            }
        };
        self.io.expect_replies(u64::from(replies));
        link.send(commands, sink.unwrap_or(&self.sink), replies);
        self.link = Some(link);
        SubmitOutcome::Done
    }

    fn push_error_replies(&self, line: &[u8], replies: u32) {
        for _ in 0..replies {
            self.io.push(line);
        }
        self.io.flush();
    }

    /// Like [`Session::submit`], for a command that runs as a step. The reply passes through `sink`, if given.
    pub(super) async fn submit_step(&mut self, command: &[u8], sink: Option<Rc<dyn Sink>>) -> Result<(), Disconnected> {
        std::future::poll_fn(|cx| {
            self.push_lost_locks();
            if self.poll_must_disconnect(cx) {
                return Poll::Ready(Err(Disconnected));
            }
            match self.submit_to(cx, command, 1, sink.as_ref()) {
                SubmitOutcome::Done => Poll::Ready(Ok(())),
                SubmitOutcome::Blocked => Poll::Pending,
                SubmitOutcome::Disconnect => Poll::Ready(Err(Disconnected)),
            }
        })
        .await
    }

    /// Reports an upstream outage: closes the connection or replies with the error `line`, depending on `when_away`.
    pub(super) async fn report_unavailable(&mut self, line: &str) -> Result<(), Disconnected> {
        if self.worker.close_when_unavailable() {
            self.flush_output().await?;
            return Err(Disconnected);
        }
        self.send_reply_line(&format!("-{line}"));
        Ok(())
    }

    /// Reports that no dedicated link could be acquired. If the upstream is reachable, the connection is closed: later commands depend on
    /// this one, and could otherwise run outside their transaction or in the wrong database.
    pub(super) async fn report_dedicated_error(&mut self, error: &DedicatedLinkError) -> Result<(), Disconnected> {
        match error {
            DedicatedLinkError::Unavailable(_) => self.report_unavailable(&error.to_string()).await,
            DedicatedLinkError::Exhausted(_) | DedicatedLinkError::Refused(_) => {
                self.send_reply_line(&format!("-{error}"));
                self.flush_output().await?;
                Err(Disconnected)
            }
        }
    }

    /// Like [`Session::report_dedicated_error`], for a command that needed the link for `reason`. While a script keeps the server busy, a
    /// new link cannot select its database. If the server would reject the command itself with the same error, the connection stays open.
    pub(super) async fn report_dedicated_error_for(
        &mut self,
        reason: DedicatedReason,
        error: &DedicatedLinkError,
    ) -> Result<(), Disconnected> {
        let is_busy = matches!(error, DedicatedLinkError::Refused(line) if connect::is_busy(line));
        if !is_busy
            || matches!(
                reason,
                DedicatedReason::Transaction
                    | DedicatedReason::Watch
                    | DedicatedReason::Replication
                    | DedicatedReason::Unknown
            )
        {
            return self.report_dedicated_error(error).await;
        }
        self.send_reply_line(&format!("-{error}"));
        Ok(())
    }

    /// Reports a failed upstream call as an outage.
    pub(super) async fn report_call_error(&mut self, error: &CallError) -> Result<(), Disconnected> {
        self.report_unavailable(&unavailable::error_line(error)).await
    }
}
