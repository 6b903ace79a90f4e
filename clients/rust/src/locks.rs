//! The entry to the package.

use std::fmt;
use std::sync::Arc;

use redis::{Client, ConnectionInfo, cmd};

use crate::connection::{Connector, Role};
use crate::election::{Leader, Observer};
use crate::error::Error;
use crate::holders::Holder;
use crate::lock::{Acquire, Lock};
use crate::reply::ValueExt;
use crate::scope::Scope;
use crate::session::Session;

/// Takes locks through Lockgate. Make one and clone it: all clones share one connection, which opens on demand.
///
/// If its node stops or hangs, it moves to another one with its locks and waits.
#[derive(Clone)]
pub struct Locks(Arc<Scope>);

impl Locks {
    /// Uses the address, the database, the login and the TLS settings of `client`.
    pub fn new(client: &Client) -> Self {
        Locks::builder().node(client).build()
    }

    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Waits for the lock. Two calls exclude each other, also within one task: to nest, use [`Lock::acquire`].
    pub fn acquire(&self, key: impl Into<String>) -> Acquire {
        self.acquire_all([key])
    }

    /// Takes all of the keys or none, in sorted order and within one wait. The loss of one counts as the loss of all.
    pub fn acquire_all(&self, keys: impl IntoIterator<Item = impl Into<String>>) -> Acquire {
        Acquire::new(&self.0, keys)
    }

    /// Takes the first of the keys that is free or becomes free. [`Lock::key`] says which.
    pub fn acquire_any(&self, keys: impl IntoIterator<Item = impl Into<String>>) -> Acquire {
        let mut call = Acquire::new(&self.0, keys);
        call.options.is_any = true;
        call
    }

    /// Campaigns for the leadership `key` with `value`, and calls `work` for each term.
    ///
    /// If `work` returns while it leads, that resigns, and this returns its result. If the leadership is lost, [`Lock::lost`] tells
    /// `work`, which is dropped unless it ends within a twentieth of the lease. The campaign then starts again.
    ///
    /// Only this process renews the leadership, which thus ends within its `ttl` if the process is suspended or its runtime is blocked.
    pub async fn lead<T>(
        &self,
        key: impl Into<String>,
        value: impl Into<String>,
        work: impl AsyncFnMut(&Lock) -> T,
    ) -> Result<T, Error> {
        self.acquire(key).lead(value, work).await
    }

    /// Who leads now.
    pub async fn leader(&self, key: &str) -> Result<Option<Leader>, Error> {
        Ok(self.holders(key).await?.into_iter().next().and_then(Leader::from_holder))
    }

    /// Follows who leads.
    pub fn observe(&self, key: &str) -> Observer {
        Observer::new(&self.0, key)
    }

    pub async fn holders(&self, key: &str) -> Result<Vec<Holder>, Error> {
        let reply = self.0.query(cmd("LOCK.HOLDERS").arg(self.0.stored_key(key)).take()).await;
        Ok(reply.map_err(|error| error.with_key(key))?.items().iter().filter_map(Holder::parse).collect())
    }

    /// Connects now, and fails at once if no node answers. A call for a lock would instead try until its wait is over.
    pub async fn connect(&self) -> Result<(), Error> {
        self.0.session.connect(Role::Regular).await.map(drop)
    }

    /// Ends all waits, and waits up to 2 s for the releases that are under way. Held locks are reported as lost, but each stays held
    /// until it is released.
    pub async fn close(&self) {
        self.0.close().await;
    }
}

impl fmt::Debug for Locks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Locks").finish_non_exhaustive()
    }
}

/// The settings of a [`Locks`].
#[derive(Default)]
#[must_use]
pub struct Builder {
    nodes: Vec<ConnectionInfo>,
    name: String,
    prefix: String,
    connector: Option<Box<dyn Connector>>,
}

impl Builder {
    /// Adds a node of the deployment. They are tried in order, and then the peers that they list.
    ///
    /// # Panics
    ///
    /// If `client` selects another database than an earlier one, in which the same lock could have a second holder.
    pub fn node(mut self, client: &Client) -> Self {
        let info = client.get_connection_info();
        let db = |info: &ConnectionInfo| info.redis_settings().db();
        assert!(self.nodes.iter().all(|other| db(other) == db(info)), "all nodes must select the same database");
        self.nodes.push(info.clone());
        self
    }

    /// The program's name, with which its owners begin.
    pub fn name(self, name: impl Into<String>) -> Self {
        Builder { name: name.into(), ..self }
    }

    /// Goes before the key of every lock, but not before the keys of a guarded command.
    pub fn prefix(self, prefix: impl Into<String>) -> Self {
        Builder { prefix: prefix.into(), ..self }
    }

    pub fn connector(self, connector: impl Connector) -> Self {
        Builder { connector: Some(Box::new(connector)), ..self }
    }

    pub fn build(self) -> Locks {
        Locks(Arc::new(Scope::new(Session::new(self.nodes, self.connector), self.name, self.prefix)))
    }
}
