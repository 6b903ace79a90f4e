//! One command to the upstream, one whole raw reply back. What the lock engine sees of the links.

use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use super::link::Link;
use super::scripts::PipelinePosition;
use crate::domain::Replicas;

/// Why a command brought no reply.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// Never reached the upstream: asking again is safe.
    #[error("the upstream cannot be reached: {0}")]
    Unavailable(String),
    /// Sent, but the link was lost before the reply: it may or may not have run.
    #[error("the link to the upstream was lost before the reply: {0}")]
    Lost(String),
}

/// One run of a server, from its start to its end.
#[derive(Debug, Clone, Default)]
pub struct ServerRun {
    /// Its `run_id`; `None` if `INFO` is denied.
    pub id: Option<Rc<[u8]>>,
    /// How long ago this process first found the run at the server's address.
    pub observed_for: Duration,
}

/// Why [`Caller::bind_to_run`] has no connection.
#[derive(Debug, Clone)]
pub enum BindError {
    /// The server cannot be reached, or is busy with a script.
    Unavailable(String),
    /// The server rejected the connection with this raw reply.
    Refused(Vec<u8>),
}

/// What came of waiting for replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replicated {
    /// So many have all that was written before.
    pub have_it: u64,
    /// So many were to.
    pub needed: u64,
    /// The raw reply to `GET` on the key that was asked about, behind all of it.
    pub value: Vec<u8>,
}

/// A way to the upstream under one identity and in one database. Cheap to clone, bound to its worker thread.
///
/// Commands sent through one caller run in the order of the calls to [`call`](Caller::call): a command is sent when `call` is
/// called, not when its future is first polled. Dropping the future does not unsend the command.
pub trait Caller: Clone + 'static {
    /// The ways to the masters of a quorum, one each, where this leads to one: most of them decide about locks. Everything else that is
    /// asked by this caller the first of them answers.
    fn masters(&self) -> Option<&[Self]> {
        None
    }

    /// Waits for an open connection. Resolves to a caller that uses only this connection, and to the run of the server that it reaches.
    fn bind_to_run(&self) -> impl Future<Output = Result<(Self, ServerRun), BindError>> + 'static {
        std::future::ready(Ok((self.clone(), ServerRun::default())))
    }

    /// Sends `request`, one whole RESP command, and resolves to its whole reply.
    fn call(&self, request: Vec<u8>) -> impl Future<Output = Result<Vec<u8>, CallError>> + 'static;

    /// The position of the next command, if commands of clients may be sent behind it before its reply.
    fn position(&self) -> Option<Rc<PipelinePosition>> {
        None
    }

    /// The connection that the next command on `key` would use. In a cluster it leads to the key's node.
    fn link_for(&self, _key: &[u8]) -> Option<Rc<Link>> {
        None
    }

    /// A caller that sends every command over that connection and follows no redirects, as a transaction needs. `None` if there is no
    /// connection, or if its commands could overtake earlier ones.
    fn on_link_for(&self, _key: &[u8]) -> Option<Self> {
        None
    }

    /// The same caller, bound anew to the link that its next command would use. Once that link is lost or retired, calls fail as
    /// [`CallError::Unavailable`]: another link may lead to another master. A cluster's commands still follow its redirects.
    fn on_one_link(&self) -> Self {
        self.clone()
    }

    /// Whether it is bound to a link that takes no more commands.
    fn has_lost_link(&self) -> bool {
        false
    }

    /// Asks which master the next command on `key` would reach, unless that is known, and resolves to the raw reply to
    /// `INFO replication`. That a link is open says nothing: another command may have opened it, to another master.
    fn reach(&self, _key: &[u8]) -> impl Future<Output = Result<Option<Vec<u8>>, CallError>> + 'static {
        std::future::ready(Ok(None))
    }

    /// Waits until replicas have all that was written before, and then looks at `key` on the same connection: what is found there was
    /// written in the life of the server whose replicas have it. One `WAIT` serves all who ask meanwhile. `None` where this way cannot.
    fn replicated(
        &self,
        _key: &[u8],
        _replicas: Replicas,
    ) -> impl Future<Output = Result<Option<Replicated>, CallError>> + 'static {
        std::future::ready(Ok(None))
    }
}
