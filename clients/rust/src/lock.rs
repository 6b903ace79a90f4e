//! A call for a lock, and the lock that it returns.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all, select_all};
use redis::aio::ConnectionLike;
use redis::{Arg, Cmd, FromRedisValue, cmd};
use tokio::time::{Instant, timeout};

use crate::connection::ANY_KEY;
use crate::error::{Error, ErrorKind, Loss};
use crate::hold::entry::Entry;
use crate::hold::state::{End, Grant, Hold, Lease};
use crate::options::{Options, Priority};
use crate::owner::{Owner, Turn};
use crate::scope::{RELEASE_PATIENCE, Scope};
use crate::spans::Spans;
use crate::sync::sleep_until;

/// A longer wait has no deadline, which spares the arithmetic on times an overflow.
const ENDLESS_WAIT: Duration = Duration::from_hours(100 * 365 * 24);

/// A call for a lock. Set its options, and await it. Dropping the future leaves the queue, and releases a grant that comes just then.
#[derive(Clone)]
#[must_use = "nothing is locked until this is awaited"]
pub struct Acquire {
    pub(crate) scope: Arc<Scope>,
    pub(crate) options: Options,
    keys: Vec<String>,
    /// The lock through which the call is made, and then those through which that was taken. Each has its first key first.
    lineage: Vec<Vec<Arc<Hold>>>,
}

impl Acquire {
    pub(crate) fn new(scope: &Arc<Scope>, keys: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let keys = keys.into_iter().map(Into::into).collect();
        Acquire { scope: scope.clone(), options: Options::default(), keys, lineage: Vec::new() }
    }

    /// The longest wait, 30 s by default. Zero is a single try, and [`Duration::MAX`] has no limit.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.options.wait = wait;
        self
    }

    /// The lease, 30 s by default. It is renewed while the lock is held, and bounds how long a crashed holder or a suspended leader
    /// keeps it.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl = ttl;
        self
    }

    /// The lock counts as lost after this time. It ends a tenth of the `ttl` later, even if this process is suspended or blocked.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.options.max_hold = Some(max_hold);
        self
    }

    pub fn priority(mut self, priority: Priority) -> Self {
        self.options.priority = Some(priority);
        self
    }

    /// Holds the lock beside other shared holders.
    pub fn shared(mut self) -> Self {
        self.options.mode.is_shared = true;
        self
    }

    /// Makes it a counted lock with this many permits.
    pub fn limit(mut self, limit: u32) -> Self {
        self.options.mode.limit = Some(limit);
        self
    }

    /// How many of the [`limit`](Self::limit) permits to take, 1 by default.
    pub fn permits(mut self, permits: u32) -> Self {
        self.options.mode.permits = Some(permits);
        self
    }

    /// Text that `LOCK.INFO` and `LOCK.QUEUE` show.
    pub fn meta(mut self, meta: impl Into<String>) -> Self {
        self.options.meta = Some(meta.into());
        self
    }

    /// Gives the call a version, such as a build number. It fails with [`ErrorKind::Superseded`] when one with a higher version has
    /// asked for the lock.
    pub fn supersede(mut self, version: u64) -> Self {
        self.options.supersede = Some(version);
        self
    }

    /// Frees the lock as soon as this process dies. It is then also lost whenever its connection ends, as when its node restarts.
    pub fn ephemeral(mut self) -> Self {
        self.options.is_ephemeral = true;
        self
    }

    /// Lets no lease end sooner than this after the grant, unless a limit of the node cuts it. A crash then keeps the lock for that long.
    pub fn at_least(mut self, time: Duration) -> Self {
        self.options.at_least = time;
        self
    }

    /// The longest time between renewals, 5 s by default. A lease is renewed after a third of it at the latest.
    pub fn renew_every(mut self, interval: Duration) -> Self {
        self.options.renew_every = interval;
        self
    }

    /// Also asks this often between renewals whether the key was deleted or overwritten.
    pub fn check_every(mut self, interval: Duration) -> Self {
        self.options.check_every = Some(interval);
        self
    }

    /// Takes the lock under a name from [`unique_owner`](crate::unique_owner) that another process knows too.
    ///
    /// **Calls with the same owner do not exclude each other.**
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.options.owner = Some(owner.into());
        self
    }

    /// Tries once, and returns `None` if the lock is held.
    pub async fn if_free(self) -> Result<Option<Lock>, Error> {
        match self.wait(Duration::ZERO).await {
            Err(error) if error.kind() == ErrorKind::Timeout => Ok(None),
            result => result.map(Some),
        }
    }

    async fn take_lock(&self) -> Result<Lock, Error> {
        let first_key = self.keys.first().ok_or_else(|| Error::new(ErrorKind::Invalid, "a lock needs a key"))?;
        let called_at = Instant::now();
        let mut spans = Spans::start_wait(|| self.scope.stored_key(first_key));
        let entries = self.scope.while_open(self.take_all(first_key)).await.map_err(|error| error.with_key(first_key));
        let entries = entries.inspect_err(|error| {
            // A single try that finds the lock held has not failed.
            if !(self.options.wait.is_zero() && error.kind() == ErrorKind::Timeout) {
                spans.record_failure(error);
            }
        })?;
        let holds: Vec<Arc<Hold>> = entries.iter().map(|entry| entry.hold.clone()).collect();
        holds.iter().for_each(|hold| hold.start_max_hold(Instant::now()));
        spans.start_hold(holds[0].stored_key(), holds[0].granted().map(|grant| grant.fence));
        let lineage = std::iter::once(holds).chain(self.lineage.iter().cloned()).collect();
        Ok(Lock { scope: self.scope.clone(), entries, lineage, waited: called_at.elapsed(), spans })
    }

    /// The entry of `first_key` comes first.
    async fn take_all(&self, first_key: &str) -> Result<Vec<Entry>, Error> {
        let has_own_owner = self.lineage.is_empty() && self.options.owner.is_none();
        let is_standalone = has_own_owner && self.keys.len() == 1 && !self.options.is_any;
        let options = Arc::new(Options { is_standalone, ..self.options.clone() });
        options.validate()?;
        let parent = self.lineage.first().map_or(&[][..], Vec::as_slice);
        find_loss(parent)?;
        let owner = match (&options.owner, parent.first()) {
            (Some(name), _) => Owner::new(name.clone()),
            (None, Some(hold)) => hold.owner.clone(),
            (None, None) => self.scope.new_owner(),
        };
        let deadline = (options.wait < ENDLESS_WAIT).then(|| Instant::now() + options.wait);
        if options.is_any {
            let entry = self.take_any(owner, &options, deadline).await?;
            return find_loss([&entry.hold]).map(|()| vec![entry]);
        }
        // In sorted order, two calls cannot deadlock.
        let mut keys: Vec<&String> = self.keys.iter().collect();
        keys.sort();
        keys.dedup();
        let mut entries = Vec::new();
        for key in keys {
            let entry = self.take(key, &owner, &options, deadline).await.map_err(|error| error.with_key(key))?;
            entries.insert(if key == first_key { 0 } else { entries.len() }, entry);
        }
        find_loss(entries.iter().map(|entry| &entry.hold)).map(|()| entries)
    }

    async fn take(
        &self,
        key: &str,
        owner: &Arc<Owner>,
        options: &Arc<Options>,
        deadline: Option<Instant>,
    ) -> Result<Entry, Error> {
        if let Some(entry) = self.lineage.iter().flatten().filter(|hold| hold.key() == key).find_map(Entry::join) {
            let message = format!("the owner of the lock '{key}' already holds it in another mode");
            let is_covered = entry.hold.options.mode.covers(options.mode);
            return if is_covered { Ok(entry) } else { Err(Error::new(ErrorKind::Deadlock, message)) };
        }
        if options.wait.is_zero() {
            self.scope.await_releases(key).await;
        }
        let turn = self.take_turn(key, owner.clone(), deadline).await?;
        self.scope.start_hold(&[key], turn, options, deadline).settle().await
    }

    /// One hold asks for all of the keys. No other call has its owner yet.
    async fn take_any(
        &self,
        owner: Arc<Owner>,
        options: &Arc<Options>,
        deadline: Option<Instant>,
    ) -> Result<Entry, Error> {
        let mut seen = HashSet::new();
        let keys: Vec<&str> = self.keys.iter().map(String::as_str).filter(|key| seen.insert(*key)).collect();
        for key in &keys {
            // The release may have to name all of the keys, and must not end a nested lock.
            owner.retire(&self.scope.stored_key(key));
        }
        if options.wait.is_zero() {
            let releases: Vec<_> = keys.iter().map(|key| self.scope.await_releases(key)).collect();
            join_all(releases).await;
        }
        let turn = owner.turns(ANY_KEY).lock_owned().await;
        self.scope.start_hold(&keys, (owner, turn), options, deadline).settle().await
    }

    /// Waits for the other calls through the same lock that want `key`. A new owner would hide real deadlocks, and cause false ones.
    async fn take_turn(
        &self,
        key: &str,
        mut owner: Arc<Owner>,
        deadline: Option<Instant>,
    ) -> Result<(Arc<Owner>, Turn), Error> {
        let stored_key = self.scope.stored_key(key);
        loop {
            let turn = match owner.turns(&stored_key).try_lock_owned() {
                Ok(turn) => Some(turn),
                // Readers have to run together, and each call's permits have to count.
                Err(_) if !self.options.mode.is_exclusive() => None,
                Err(_) => tokio::select! {
                    biased;
                    turn = owner.turns(&stored_key).lock_owned() => Some(turn),
                    () = sleep_until(deadline) => return Err(Error::timeout(key)),
                },
            };
            match turn.filter(|_| !owner.is_retired(&stored_key)) {
                Some(turn) => return Ok((owner, turn)),
                None => owner = self.scope.new_owner(),
            }
        }
    }
}

impl IntoFuture for Acquire {
    type Output = Result<Lock, Error>;
    type IntoFuture = BoxFuture<'static, Result<Lock, Error>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.take_lock().await })
    }
}

fn find_loss<'a>(holds: impl IntoIterator<Item = &'a Arc<Hold>>) -> Result<(), Error> {
    holds.into_iter().find_map(|hold| Some(hold.to_error(hold.loss()?))).map_or(Ok(()), Err)
}

/// A held lock. It is renewed until it is [released](Self::release) or dropped.
///
/// A lock with several keys has the key, the fence and the guard of the first that the call has named, or of the one that it has got.
#[must_use = "the lock is released when this is dropped"]
pub struct Lock {
    scope: Arc<Scope>,
    entries: Vec<Entry>,
    /// As in [`Acquire`], starting with this lock's own holds.
    lineage: Vec<Vec<Arc<Hold>>>,
    waited: Duration,
    spans: Spans,
}

impl Lock {
    pub fn key(&self) -> &str {
        self.holds()[0].key()
    }

    /// The name that `LOCK.INFO` and the dashboard show.
    pub fn owner(&self) -> &str {
        &self.holds()[0].owner.name
    }

    /// The fencing token, for storage outside of Redis. It is higher than that of every earlier holder.
    pub fn fence(&self) -> u64 {
        self.grant().fence
    }

    /// Each key with its fence.
    pub fn fences(&self) -> impl Iterator<Item = (&str, u64)> {
        self.holds().iter().filter_map(|hold| Some((hold.key(), hold.granted()?.fence)))
    }

    /// The time from the call to the grant.
    pub fn waited(&self) -> Duration {
        self.waited
    }

    /// The latest lease that a node has confirmed.
    pub fn lease(&self) -> Lease {
        self.grant().lease
    }

    /// Ends when a node has confirmed another lease than `known`, and returns that.
    pub async fn renewed(&self, known: Lease) -> Lease {
        self.holds()[0].renewed(known).await
    }

    /// Ends when a node has refused to renew the latest lease, as after a change of the password. The package goes on trying.
    pub async fn renewal_refused(&self) -> Error {
        self.holds()[0].renewal_refused().await
    }

    /// Ends when the lock is lost. Run it in a `select!` beside the work.
    pub async fn lost(&self) -> Error {
        let losses = self.holds().iter().map(|hold| hold.lost().map(|loss| hold.to_error(loss)).boxed());
        select_all(losses).await.0
    }

    /// Fails if the lock is lost. It reads the clock, and so also works in code that blocks the runtime.
    pub fn check(&self) -> Result<(), Error> {
        find_loss(self.holds())
    }

    /// Runs `command` on your connection only while the lock is held. The check and the command are one atomic step.
    pub async fn guard<T: FromRedisValue>(
        &self,
        connection: &mut impl ConnectionLike,
        command: &Cmd,
    ) -> Result<T, Error> {
        self.check()?;
        let hold = &self.holds()[0];
        let mut guarded = cmd("LOCK.GUARD");
        guarded.arg(hold.stored_key()).arg(self.fence());
        for argument in command.args_iter() {
            let Arg::Simple(argument) = argument else {
                return Err(
                    Error::new(ErrorKind::Invalid, "a guarded command cannot have a cursor").with_key(hold.key())
                );
            };
            guarded.arg(argument);
        }
        let error = match guarded.query_async(connection).await {
            Ok(reply) => return Ok(reply),
            Err(error) => Error::from_command(error).with_key(hold.key()),
        };
        let is_lost = match error.code() {
            Some("FENCED") => true,
            // This can be about the command's own key, or about the lock's.
            Some("WRONGTYPE") => {
                let holders = cmd("LOCK.HOLDERS").arg(hold.stored_key()).exec_async(connection).await;
                holders.is_err_and(|error| Error::from_command(error).shows_data())
            }
            _ => error.shows_data(),
        };
        if is_lost {
            hold.lose(Loss::Revoked);
            self.check()?;
        }
        Err(error)
    }

    /// Takes another lock with this one's owner, so that Lockgate can find deadlocks.
    ///
    /// A key of this lock, or of one that it was taken through, is entered again. Two calls for any other key exclude each other.
    pub fn acquire(&self, key: impl Into<String>) -> Acquire {
        self.acquire_all([key])
    }

    /// Like [`acquire`](Self::acquire), for several keys.
    pub fn acquire_all(&self, keys: impl IntoIterator<Item = impl Into<String>>) -> Acquire {
        Acquire { lineage: self.lineage.clone(), ..Acquire::new(&self.scope, keys) }
    }

    /// Releases the lock, and fails if it was lost before. If no node answers within 2 s, the release goes on in the background.
    pub async fn release(self) -> Result<(), Error> {
        self.end_within(RELEASE_PATIENCE).await.map(drop)
    }

    /// Like [`release`](Self::release), and returns whether a node has confirmed it within `patience`.
    pub async fn release_within(self, patience: Duration) -> Result<bool, Error> {
        Ok(!self.end_within(patience).await?.contains(&End::Unconfirmed))
    }

    /// Stops the renewals, and leaves the lock to expire at `time`. An ephemeral lock is released instead.
    ///
    /// Returns the lease that a node has confirmed within `patience`, which a limit of the node can have cut.
    pub async fn expire_at(self, time: Instant, patience: Duration) -> Result<Option<Duration>, Error> {
        self.holds().iter().filter(|hold| !hold.options.is_ephemeral).for_each(|hold| hold.set_expiry(time));
        let leases = self.end_within(patience).await?.into_iter().map(|end| match end {
            End::Kept(lease) => Some(lease),
            End::Released => Some(Duration::ZERO),
            End::Unconfirmed => None,
        });
        Ok(leases.min().flatten())
    }

    /// Returns the ends of the holds that have no other user.
    async fn end_within(mut self, patience: Duration) -> Result<Vec<End>, Error> {
        self.entries.iter_mut().for_each(Entry::leave);
        let ending = self.holds().iter().filter(|hold| !hold.has_users()).map(|hold| hold.ended());
        let ends = timeout(patience, join_all(ending)).await.unwrap_or_else(|_| vec![End::Unconfirmed]);
        self.check().map(|()| ends)
    }

    pub(crate) fn holds(&self) -> &[Arc<Hold>] {
        &self.lineage[0]
    }

    fn grant(&self) -> Grant {
        self.holds()[0].granted().expect("a lock has only granted holds")
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if self.spans.is_recorded()
            && let Err(loss) = self.check()
        {
            self.spans.record_failure(&loss);
        }
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Lock");
        fields.field("key", &self.key()).field("owner", &self.owner()).field("fence", &self.fence()).finish()
    }
}
