//! The connections of one `Locks`. All holds share one, which opens on demand. There are more only while replies are overdue, or
//! for ephemeral holds.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use redis::{Client, Cmd, ConnectionAddr, ConnectionInfo};
use tokio::sync::{Mutex as AsyncMutex, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

use crate::connection::{Connection, Connector, Role, STALL_TIME};
use crate::error::{Error, ErrorKind};
use crate::nodes::Directory;
use crate::sync::Mutex;

/// The pause between attempts to connect, or to repeat a command that could not be served.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long an attempt to connect runs alone before the next node is tried too.
const STAGGER: Duration = Duration::from_millis(250);
/// For each role.
const CONNECTIONS_MAX: usize = 128;
/// More ephemeral requests take turns, unless replies are overdue.
const EPHEMERAL_REQUESTS_MAX: usize = 8;
const OPENING_SPARES_MAX: usize = 8;
/// While the upstream is down every node fails, so the session moves on no faster than this.
const MOVE_INTERVAL: Duration = Duration::from_secs(1);
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Session {
    connector: Option<Box<dyn Connector>>,
    nodes: Arc<Mutex<Directory>>,
    connections: Mutex<Vec<Arc<Connection>>>,
    /// Held while a shared connection is opened. It has the last failure, which the calls that have waited for that attempt share.
    opening: AsyncMutex<Option<(Instant, Error)>>,
    opening_spares: Semaphore,
    ephemeral_requests: Semaphore,
    /// For the releases after the runtime has shut down. The inner `None` means that no node has answered.
    blocking: Mutex<Option<Option<redis::Connection>>>,
}

impl Session {
    pub fn new(nodes: Vec<ConnectionInfo>, connector: Option<Box<dyn Connector>>) -> Self {
        Session {
            connector,
            nodes: Arc::new(Mutex::new(Directory::new(nodes))),
            connections: Mutex::default(),
            opening: AsyncMutex::default(),
            opening_spares: Semaphore::new(OPENING_SPARES_MAX),
            ephemeral_requests: Semaphore::new(EPHEMERAL_REQUESTS_MAX),
            blocking: Mutex::default(),
        }
    }

    pub fn may_poll(&self) -> bool {
        !self.nodes.lock().is_poll_denied
    }

    pub fn may_have_several_nodes(&self) -> bool {
        self.nodes.lock().may_have_several_nodes()
    }

    /// The connection that calls in this role use now.
    pub async fn connect(&self, role: Role) -> Result<Arc<Connection>, Error> {
        if role == Role::Private {
            return self.open(role, None).await;
        }
        let is_flowing = |connection: &Connection| connection.role == role && !connection.is_stalled();
        let find = || self.find(|connection| is_flowing(connection) && !connection.is_retired());
        if let Some(connection) = find() {
            return Ok(connection);
        }
        let mut last_failure = self.opening.lock().await;
        if let Some(connection) = find() {
            return Ok(connection);
        }
        let error = match &*last_failure {
            Some((failed_at, error)) if failed_at.elapsed() < RETRY_DELAY => error.clone(),
            _ => match self.open(role, None).await {
                Ok(connection) => {
                    self.connections.lock().push(connection.clone());
                    return Ok(connection);
                }
                Err(error) => last_failure.insert((Instant::now(), error)).1.clone(),
            },
        };
        self.find(is_flowing).ok_or(error)
    }

    /// A connection on which a command has to wait for no other, if possible not to the node `avoided`.
    pub async fn connect_spare(&self, role: Role, avoided: Option<&ConnectionAddr>) -> Result<Arc<Connection>, Error> {
        let _permit = self.opening_spares.acquire().await;
        let idle = self.find(|other| other.role == role && Some(other.address()) != avoided && other.try_claim());
        let is_full = || self.connections.lock().iter().filter(|other| other.role == role).count() >= CONNECTIONS_MAX;
        match idle {
            Some(connection) => Ok(connection),
            None if is_full() => self.connect(role).await,
            None => self.open(role, avoided).await.inspect(|connection| {
                connection.try_claim();
                self.connections.lock().push(connection.clone());
            }),
        }
    }

    /// The connection for an ephemeral request, and a turn to keep until its reply. Such a request cannot be copied to get past one
    /// that hangs, because its lock would also end with the connection of the copy. So it waits behind none.
    pub async fn connect_ephemeral(&self) -> Result<(Arc<Connection>, Option<SemaphorePermit<'_>>), Error> {
        let turn = timeout(STALL_TIME, self.ephemeral_requests.acquire()).await.ok().and_then(Result::ok);
        // The first connection is opened only once for all that wait, also during an outage.
        if self.find(|connection| connection.role == Role::Ephemeral).is_none() {
            self.connect(Role::Ephemeral).await?;
        }
        Ok((self.connect_spare(Role::Ephemeral, None).await?, turn))
    }

    /// Moves on to another node after `connection` has failed to serve a call, in case the fault is its node's.
    pub fn report_failure(&self, connection: &Connection, error: &Error) {
        let may_help = || connection.opened_at.elapsed() >= MOVE_INTERVAL && self.may_have_several_nodes();
        if error.shows_shutdown() || (error.is_transient() && may_help()) {
            connection.retire();
        }
    }

    /// Makes the nodes stop renewing all locks that are not ephemeral. Those that are still wanted are resumed.
    pub fn disconnect(&self) {
        let connections = self.connections.lock().clone();
        connections.iter().filter(|connection| connection.role == Role::Regular).for_each(|regular| regular.close());
    }

    /// Sends a command without a runtime, if a node answers at once.
    pub fn send_blocking(&self, command: &Cmd) {
        let connect = |info: ConnectionInfo| {
            let connection = Client::open(info)?.get_connection_with_timeout(BLOCKING_TIMEOUT)?;
            connection.set_read_timeout(Some(BLOCKING_TIMEOUT)).map(|()| connection)
        };
        let mut blocking = self.blocking.lock();
        let connection = blocking.get_or_insert_with(|| {
            let nodes = self.nodes.lock().candidates(None);
            // A program with a connector may not be able to do without it.
            nodes.into_iter().filter(|_| self.connector.is_none()).find_map(|node| connect(node.info).ok())
        });
        connection.take_if(|connection| command.exec(connection).is_err_and(|error| error.is_io_error()));
    }

    fn find(&self, is_suitable: impl Fn(&Connection) -> bool) -> Option<Arc<Connection>> {
        let mut connections = self.connections.lock();
        connections.retain(|connection| !connection.is_closed());
        connections.iter().find(|connection| is_suitable(connection)).cloned()
    }

    /// Tries the nodes in order, without waiting for one that hangs.
    async fn open(&self, role: Role, last: Option<&ConnectionAddr>) -> Result<Arc<Connection>, Error> {
        let mut candidates = self.nodes.lock().candidates(last).into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut failure = None::<Error>;
        loop {
            if let Some(node) = candidates.next() {
                attempts.push(Connection::open(self.connector.as_deref(), &self.nodes, node, role));
            }
            let attempt = tokio::select! {
                attempt = attempts.next() => attempt,
                () = sleep(STAGGER), if candidates.len() > 0 => continue,
            };
            match attempt {
                Some(Ok(connection)) => return Ok(connection),
                Some(Err(error)) => failure = failure.into_iter().chain([error]).reduce(Error::join),
                None => return Err(failure.unwrap_or_else(|| Error::new(ErrorKind::Invalid, "no node is given"))),
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.connections.lock().iter().for_each(|connection| connection.close());
    }
}
