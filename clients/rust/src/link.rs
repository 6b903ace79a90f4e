//! The commands of one hold, and the connection on which it expects its outcomes.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use redis::{Cmd, Value};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::connection::{Attachment, Connection, Mailbox, Name, Outcome, Role};
use crate::error::Error;
use crate::session::Session;

/// A node that has not answered for this long may be frozen or cut off, so another is asked too.
pub(crate) const NODE_PATIENCE: Duration = Duration::from_secs(2);
const COPIES_MAX: usize = 4;

pub(crate) struct Reply {
    pub value: Value,
    pub sent_at: Instant,
    pub attachment: Attachment,
}

pub(crate) struct Link {
    pub session: Arc<Session>,
    /// The connection for which the node keeps the wait, or renews the lock.
    pub home: Option<Attachment>,
    /// How many commands were sent, including the copies.
    pub sent_count: usize,
    name: Name,
    mailbox: Mailbox,
    outcomes: mpsc::UnboundedReceiver<Outcome>,
    /// Has a receiver for each command that is unanswered.
    unanswered: watch::Sender<()>,
}

impl Link {
    pub fn new(session: &Arc<Session>, key: &str, owner: &str) -> Self {
        let (mailbox, outcomes) = mpsc::unbounded_channel();
        let name = Arc::new((key.to_owned(), owner.to_owned()));
        let unanswered = watch::Sender::new(());
        Link { session: session.clone(), home: None, sent_count: 0, name, mailbox, outcomes, unanswered }
    }

    pub fn home_connection(&self) -> Option<Arc<Connection>> {
        self.home.as_ref().map(|home| home.connection.clone())
    }

    /// Sends a command that may be repeated, on the regular connection. If its reply is overdue, a copy goes to another connection, and
    /// the first reply counts.
    pub async fn call(&mut self, command: impl Fn() -> Cmd, patience: Duration) -> Result<Reply, Error> {
        let session = self.session.clone();
        let mut next = Some(session.connect(Role::Regular).await?);
        let mut copies = FuturesUnordered::new();
        let mut asked = Vec::<Arc<Connection>>::new();
        let mut spare = pin!(OptionFuture::from(None));
        let mut awaits_spare = false;
        loop {
            if let Some(connection) = next.take() {
                let is_queued = connection.has_unanswered_commands();
                copies.push(self.send(&connection, command()));
                asked.push(connection.clone());
                spare.set(Some(connect_when_overdue(&session, connection, is_queued, patience)).into());
                awaits_spare = asked.len() < COPIES_MAX;
            }
            tokio::select! {
                biased;
                Some(reply) = copies.next() => match reply {
                    Err(error) if error.is_transient() && !copies.is_empty() => {}
                    reply => {
                        let winner = reply.iter().map(|reply| reply.attachment.connection.address()).next();
                        let is_beaten = |other: &&Arc<Connection>| winner.is_some_and(|node| other.address() != node);
                        asked.iter().filter(is_beaten).for_each(|slow| slow.retire());
                        return reply;
                    }
                },
                connection = &mut spare, if awaits_spare => (next, awaits_spare) = (connection.flatten(), false),
            }
        }
    }

    /// Sends a command once, on this connection.
    pub fn send(
        &mut self,
        connection: &Arc<Connection>,
        command: Cmd,
    ) -> impl Future<Output = Result<Reply, Error>> + use<> {
        self.sent_count += 1;
        let session = self.session.clone();
        let attachment = connection.attach(&self.name, &self.mailbox);
        let sent_at = Instant::now();
        let call = connection.call(command);
        let token = self.unanswered.subscribe();
        let call = Detachable(Some(call.inspect(move |_| drop(token)).boxed()));
        async move {
            let value = call.await.inspect_err(|error| session.report_failure(&attachment.connection, error))?;
            Ok(Reply { value, sent_at, attachment })
        }
    }

    /// Waits for the next outcome from the home connection, or for its end.
    pub async fn next_outcome(&mut self) -> Result<Outcome, Error> {
        let Some(home) = &mut self.home else { return std::future::pending().await };
        home.watch();
        loop {
            tokio::select! {
                biased;
                Some(outcome) = self.outcomes.recv() => if Arc::ptr_eq(&outcome.connection, &home.connection) {
                    return Ok(outcome);
                },
                error = home.connection.closed() => return Err(error),
            }
        }
    }

    pub fn forget_outcomes(&mut self) {
        while self.outcomes.try_recv().is_ok() {}
    }

    /// Whether a command whose reply nobody awaits can still run.
    pub fn has_stragglers(&self) -> bool {
        !self.unanswered.is_closed()
    }

    pub async fn await_stragglers(&self) {
        self.unanswered.closed().await;
    }
}

/// Returns another connection for a command once it has waited too long on `connection`.
async fn connect_when_overdue(
    session: &Session,
    connection: Arc<Connection>,
    is_queued: bool,
    patience: Duration,
) -> Option<Arc<Connection>> {
    if is_queued {
        while !connection.is_stalled() {
            sleep_until(connection.stalls_at().max(Instant::now() + Duration::from_millis(1))).await;
        }
        return session.connect_spare(Role::Regular, None).await.ok();
    }
    // The command is slow by itself, so only another node can do better.
    sleep(patience).await;
    session.may_have_several_nodes().then_some(())?;
    session.connect_spare(Role::Regular, Some(connection.address())).await.ok()
}

/// A future that goes on in a task of its own if it is dropped.
struct Detachable<T: Send + 'static>(Option<BoxFuture<'static, T>>);

impl<T: Send + 'static> Future for Detachable<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let output = ready!(self.0.as_mut().expect("it is not polled after its end").poll_unpin(context));
        self.0 = None;
        Poll::Ready(output)
    }
}

impl<T: Send + 'static> Drop for Detachable<T> {
    fn drop(&mut self) {
        if let Some(future) = self.0.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(future);
        }
    }
}
