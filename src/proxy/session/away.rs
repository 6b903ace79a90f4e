//! Sending on shared links, and upstream outages. Commands wait while Lockgate reconnects. If that times out, or a command's outcome is
//! unknown, the client is disconnected or gets an error, depending on `when_away`.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use super::{Gone, Session};
use crate::commands::Why;
use crate::protocol::frame;
use crate::protocol::unavailable;
use crate::upstream::call::CallError;
use crate::upstream::dial;
use crate::upstream::link::{Link, Sink};
use crate::upstream::links::OwnError;
use crate::upstream::pools::Lane;
use crate::upstream::reach::{NoLink, Pick};

/// A future that resolves to a shared link once one is connected.
pub(super) type Reaching = Pin<Box<dyn Future<Output = Result<Rc<Link>, NoLink>>>>;

/// The result of submitting commands to a shared link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Submitted {
    /// The commands were sent, or answered with errors.
    Done,
    /// No link is open yet, or a lock call has to finish first. The session is woken to retry.
    Held,
    /// The client connection must be closed.
    Ends,
}

impl Session {
    /// Polls for a shared link for the session's next commands.
    fn poll_link(&mut self, cx: &mut Context<'_>) -> Poll<Result<Rc<Link>, NoLink>> {
        let links = &self.master;
        if self.reaching.is_none() {
            let pool = &self.pool.lane(self.lane);
            match links.pick_open(pool) {
                Pick::Open(link) => return Poll::Ready(Ok(link)),
                Pick::Dialling(_) | Pick::Away(_) => {
                    self.reaching = Some(Box::pin(links.clone().reach(pool.clone())));
                }
            }
        }
        let Some(reaching) = &mut self.reaching else { return Poll::Pending };
        let outcome = reaching.as_mut().poll(cx);
        if outcome.is_ready() {
            self.reaching = None;
        }
        outcome
    }

    /// Returns an open link for a pipelined lock call, or `None` if none is available immediately.
    pub(super) fn standing_link(&mut self) -> Option<Rc<Link>> {
        if let Some(link) = self.link.as_ref().filter(|_| self.io.owed() > 0) {
            return link.is_open().then(|| link.clone());
        }
        // A `CLIENT PAUSE` that bypassed Lockgate blocks writes. On the lock lane it delays only the sessions that share that link.
        match self.master.pick_open(&self.pool.lane(Lane::Locks)) {
            Pick::Open(link) if self.reaching.is_none() => {
                self.goes_over(Lane::Locks);
                self.link = Some(link.clone());
                Some(link)
            }
            _ => None,
        }
    }

    /// Sends complete commands on a shared link. `replies` is the number of replies that they produce.
    pub(super) fn submit(&mut self, cx: &mut Context<'_>, commands: &[u8], replies: u32) -> Submitted {
        if !self.clear_way() {
            return Submitted::Held;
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
    ) -> Submitted {
        if replies == 0 {
            return Submitted::Done;
        }
        let next = match &self.link {
            Some(link) if link.is_usable() && self.io.owed() > 0 => Poll::Ready(Ok(link.clone())),
            _ => self.poll_link(cx),
        };
        let link = match next {
            Poll::Ready(Ok(link)) => link,
            Poll::Pending => return Submitted::Held,
            Poll::Ready(Err(NoLink::Away(_))) if self.worker.closes_when_away() => return Submitted::Ends,
            Poll::Ready(Err(NoLink::Away(away))) => {
                let mut line = Vec::new();
                frame::error(away.to_string(), &mut line);
                self.refuse(&line, replies);
                return Submitted::Done;
            }
            Poll::Ready(Err(NoLink::Former)) => {
                self.follows();
                cx.waker().wake_by_ref();
                return Submitted::Held;
            }
            // The upstream no longer requires a password, so the admission check has to run again.
            Poll::Ready(Err(NoLink::Refused(_))) if self.must_ask() => {
                cx.waker().wake_by_ref();
                return Submitted::Held;
            }
            Poll::Ready(Err(NoLink::Refused(line))) => {
                self.refuse(&[&line, &b"\r\n"[..]].concat(), replies);
                return Submitted::Done;
            }
        };
        self.io.owe(u64::from(replies));
        link.send(commands, sink.unwrap_or(&self.sink), replies);
        self.link = Some(link);
        Submitted::Done
    }

    fn refuse(&self, line: &[u8], replies: u32) {
        for _ in 0..replies {
            self.io.push(line);
        }
        self.io.flush();
    }

    /// Like [`Session::submit`], for a command that runs as a step. The reply passes through `sink`, if given.
    pub(super) async fn submit_alone(&mut self, command: &[u8], sink: Option<Rc<dyn Sink>>) -> Result<(), Gone> {
        std::future::poll_fn(|cx| {
            self.tell_lost();
            if self.has_to_go(cx) {
                return Poll::Ready(Err(Gone));
            }
            match self.submit_to(cx, command, 1, sink.as_ref()) {
                Submitted::Done => Poll::Ready(Ok(())),
                Submitted::Held => Poll::Pending,
                Submitted::Ends => Poll::Ready(Err(Gone)),
            }
        })
        .await
    }

    /// Reports an upstream outage: closes the connection or replies with the error `line`, depending on `when_away`.
    pub(super) async fn is_away(&mut self, line: &str) -> Result<(), Gone> {
        if self.worker.closes_when_away() {
            self.flushed().await?;
            return Err(Gone);
        }
        self.answer_line(&format!("-{line}"));
        Ok(())
    }

    /// Reports that no dedicated link could be acquired. If the upstream is reachable, the connection is closed: later commands depend on
    /// this one, and could otherwise run outside their transaction or in the wrong database.
    pub(super) async fn has_no_own(&mut self, error: &OwnError) -> Result<(), Gone> {
        match error {
            OwnError::Unavailable(_) => self.is_away(&error.to_string()).await,
            OwnError::Exhausted(_) | OwnError::Refused(_) => {
                self.answer_line(&format!("-{error}"));
                self.flushed().await?;
                Err(Gone)
            }
        }
    }

    /// Like [`Session::report_dedicated_error`], for a command that needed the link for `reason`. While a script keeps the server busy, a
    /// new link cannot select its database. If the server would reject the command itself with the same error, the connection stays open.
    pub(super) async fn has_no_own_for(&mut self, why: Why, error: &OwnError) -> Result<(), Gone> {
        let is_busy = matches!(error, OwnError::Refused(line) if dial::is_busy(line));
        if !is_busy || matches!(why, Why::Transaction | Why::Watch | Why::Replication | Why::Unknown) {
            return self.has_no_own(error).await;
        }
        self.answer_line(&format!("-{error}"));
        Ok(())
    }

    /// Reports a failed upstream call as an outage.
    pub(super) async fn has_no_answer(&mut self, error: &CallError) -> Result<(), Gone> {
        self.is_away(&unavailable::line(error)).await
    }
}
