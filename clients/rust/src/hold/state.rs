//! What a hold's task and its users share, and the commands that follow from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use redis::{Cmd, cmd};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::error::{Error, Loss};
use crate::options::Options;
use crate::owner::Owner;
use crate::session::Session;
use crate::sync::sleep_until;

/// A lease that a node has confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lease {
    /// The lease has begun no earlier than this.
    pub start: Instant,
    /// A limit of the node can make it shorter than the `ttl`.
    pub length: Duration,
}

impl Lease {
    pub(crate) fn time_at(self, part: f64) -> Instant {
        self.start + self.length.mul_f64(part)
    }
}

/// A loss is reported after this part of the lease. The rest is for clock drift, and for the work to stop.
const TRUSTED_PART: f64 = 0.9;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Released,
    /// The lock is left to expire after this lease.
    Kept(Duration),
    /// No node has confirmed the end, so the lock may last until its lease is over.
    Unconfirmed,
}

#[derive(Clone, Copy)]
pub(crate) struct Grant {
    pub fence: u64,
    pub lease: Lease,
    /// When the grant arrived, which is never before the upstream made it.
    pub arrived_at: Instant,
}

#[derive(Default)]
struct State {
    /// More than one if the lock was entered again. It rises from 0 only when the grant goes to an heir.
    user_count: usize,
    grant: Option<Grant>,
    refusal: Option<Error>,
    /// The hold of a call that has given up, which the user of this one takes instead. It counts that user.
    inheritance: Option<Arc<Hold>>,
    loss: Option<Loss>,
    /// Why a node has refused to renew the present lease.
    renewal_refusal: Option<Error>,
    max_hold_ends_at: Option<Instant>,
    /// Set if the lock is to expire instead of being released.
    expires_at: Option<Instant>,
    /// The lock was released from outside of its runtime, so its task finds it gone.
    is_swept: bool,
    end: Option<End>,
}

impl State {
    /// When the lock counts as lost unless something changes, and why.
    fn next_loss(&self) -> Option<(Instant, Loss)> {
        let grant = self.grant.filter(|_| self.user_count > 0 && self.loss.is_none())?;
        let expiry = grant.lease.time_at(TRUSTED_PART);
        // A process that was suspended finds both times over.
        let max_hold_end = self.max_hold_ends_at.filter(|at| *at <= expiry.max(Instant::now()));
        Some(max_hold_end.map_or((expiry, Loss::Expired), |at| (at, Loss::MaxHold)))
    }
}

pub(crate) struct Key {
    /// As the call has named it.
    pub given: String,
    /// With the prefix.
    pub stored: String,
}

pub(crate) struct Hold {
    /// More than one if the call asks for any of them.
    pub keys: Vec<Key>,
    /// The index of the key that was granted, and 0 until then.
    key_index: AtomicUsize,
    pub owner: Arc<Owner>,
    pub options: Arc<Options>,
    pub session: Arc<Session>,
    pub created_at: Instant,
    /// The runtime of the hold's task.
    pub runtime: Handle,
    /// Has the lease renewed before its time, to find out whether the lock is still held.
    pub suspicion: Notify,
    state: watch::Sender<State>,
}

impl Hold {
    /// The hold starts with one user.
    pub fn new(keys: Vec<Key>, owner: Arc<Owner>, options: Arc<Options>, session: Arc<Session>) -> Self {
        let state = watch::Sender::new(State { user_count: 1, ..State::default() });
        let runtime = Handle::current();
        Hold {
            keys,
            key_index: AtomicUsize::new(0),
            owner,
            options,
            session,
            created_at: Instant::now(),
            runtime,
            suspicion: Notify::new(),
            state,
        }
    }

    pub fn key(&self) -> &str {
        &self.keys[self.key_index.load(Ordering::Acquire)].given
    }

    pub fn stored_key(&self) -> &str {
        &self.keys[self.key_index.load(Ordering::Acquire)].stored
    }

    /// Notes which of its keys the node has granted.
    pub fn choose_key(&self, stored_key: &str) {
        if let Some(index) = self.keys.iter().position(|key| key.stored == stored_key) {
            self.key_index.store(index, Ordering::Release);
        }
    }

    /// Adds a user, unless the lock has been given up.
    pub fn add_user(&self) -> bool {
        let mut is_entered = false;
        self.state.send_if_modified(|state| {
            is_entered = state.user_count > 0;
            state.user_count += usize::from(is_entered);
            false
        });
        is_entered
    }

    pub fn remove_user(&self) {
        self.loss();
        self.state.send_modify(|state| state.user_count -= 1);
    }

    pub fn has_users(&self) -> bool {
        self.state.borrow().user_count > 0
    }

    pub async fn abandoned(&self) {
        self.wait_for(|state| (state.user_count == 0).then_some(())).await;
    }

    pub fn grant(&self, fence: u64, lease: Lease) {
        self.state.send_modify(|state| state.grant = Some(Grant { fence, lease, arrived_at: Instant::now() }));
    }

    pub fn refuse(&self, error: Error) {
        self.state.send_modify(|state| state.refusal = Some(error));
    }

    pub async fn settled(&self) -> Result<(), Error> {
        let is_served = |state: &State| state.grant.is_some() || state.inheritance.is_some();
        self.wait_for(|state| if is_served(state) { Some(Ok(())) } else { state.refusal.clone().map(Err) }).await
    }

    /// Gives this hold, whose user has left before the grant, to the user of `heir`. Returns false if that one no longer waits.
    pub fn bequeath(self: &Arc<Self>, heir: &Hold) -> bool {
        heir.state.send_if_modified(|waiter| {
            let is_waiting = waiter.user_count > 0 && waiter.grant.is_none() && waiter.refusal.is_none();
            let is_taken = is_waiting
                && waiter.inheritance.is_none()
                && self.state.send_if_modified(|state| {
                    state.user_count += usize::from(!state.is_swept);
                    !state.is_swept
                });
            if is_taken {
                waiter.inheritance = Some(self.clone());
            }
            is_taken
        })
    }

    pub fn take_inheritance(&self) -> Option<Arc<Hold>> {
        let mut inheritance = None;
        self.state.send_if_modified(|state| {
            inheritance = state.inheritance.take();
            false
        });
        inheritance
    }

    pub fn granted(&self) -> Option<Grant> {
        self.state.borrow().grant
    }

    /// A lease that arrives too late does not undo the loss.
    pub fn renew(&self, lease: Lease) {
        self.loss();
        self.state.send_modify(|state| {
            state.grant = state.grant.map(|grant| Grant { lease, ..grant });
            state.renewal_refusal = None;
        });
    }

    pub fn refuse_renewal(&self, error: Error) {
        self.state.send_modify(|state| state.renewal_refusal = Some(error));
    }

    pub async fn renewal_refused(&self) -> Error {
        self.wait_for(|state| state.renewal_refusal.clone()).await
    }

    pub async fn renewed(&self, known: Lease) -> Lease {
        self.wait_for(|state| state.grant.map(|grant| grant.lease).filter(|lease| *lease != known)).await
    }

    /// Counts the maximum hold time from `start`, unless it is counted from an earlier time.
    pub fn start_max_hold(&self, start: Instant) {
        if let Some(ends_at) = self.options.max_hold.map(|max_hold| start + max_hold) {
            self.state.send_modify(|state| {
                state.max_hold_ends_at = Some(state.max_hold_ends_at.map_or(ends_at, |at| at.min(ends_at)))
            });
        }
    }

    /// Ends when the lock has to be released although it has users. They get as long to stop as after any other loss.
    pub async fn overheld(&self) {
        let mut known = None;
        loop {
            tokio::select! {
                ends_at = self.wait_for(move |state| state.max_hold_ends_at.filter(|at| Some(*at) != known)) => known = Some(ends_at),
                () = sleep_until(known.map(|at| at + self.options.ttl / 10)) => break,
            }
        }
        self.loss();
    }

    pub fn lose(&self, loss: Loss) {
        let is_new = self.state.send_if_modified(|state| {
            let is_new = state.grant.is_some() && state.loss.is_none();
            state.loss = state.loss.or(is_new.then_some(loss));
            is_new
        });
        if is_new {
            tracing::warn!("{}", self.to_error(loss));
        }
    }

    pub fn to_error(&self, loss: Loss) -> Error {
        let refusal = self.state.borrow().renewal_refusal.clone().filter(|_| loss == Loss::Expired);
        refusal.into_iter().fold(Error::lost(self.key(), loss), Error::caused_by)
    }

    /// Timers are late while the runtime is blocked, so whoever depends on the lease reads the clock.
    pub fn loss(&self) -> Option<Loss> {
        let next_loss = self.state.borrow().next_loss();
        if let Some((_, loss)) = next_loss.filter(|(at, _)| *at <= Instant::now()) {
            self.lose(loss);
        }
        self.state.borrow().loss
    }

    pub async fn lost(&self) -> Loss {
        let mut changes = self.state.subscribe();
        loop {
            let next_loss = changes.borrow_and_update().next_loss();
            if let Some(loss) = self.loss() {
                return loss;
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep_until(next_loss.map(|(at, _)| at)) => {}
            }
        }
    }

    pub fn set_expiry(&self, expires_at: Instant) {
        self.state.send_modify(|state| state.expires_at = Some(expires_at));
    }

    pub fn expires_at(&self) -> Option<Instant> {
        let state = self.state.borrow();
        state.expires_at.filter(|at| state.loss.is_none() && *at > Instant::now())
    }

    /// Returns false if the hold has got an heir meanwhile.
    pub fn mark_swept(&self) -> bool {
        self.state.send_if_modified(|state| {
            state.is_swept = state.user_count == 0;
            state.is_swept
        })
    }

    pub fn is_swept(&self) -> bool {
        self.state.borrow().is_swept
    }

    /// Whether the task has yet to release the lock or to leave its queue, although nobody wants the lock any more.
    pub fn owes_release(&self) -> bool {
        let state = self.state.borrow();
        state.user_count == 0 && state.end.is_none() && state.expires_at.is_none()
    }

    pub fn finish(&self, end: End) {
        self.state.send_modify(|state| state.end = Some(end));
    }

    pub fn end(&self) -> Option<End> {
        self.state.borrow().end
    }

    pub async fn ended(&self) -> End {
        self.wait_for(|state| state.end).await
    }

    /// The lease to ask for now.
    pub fn ttl(&self) -> Duration {
        let held = self.granted().map_or(Duration::ZERO, |grant| grant.arrived_at.elapsed());
        let ttl = self.options.ttl.max(self.options.at_least.saturating_sub(held));
        self.max_hold_left().into_iter().fold(ttl, Duration::min)
    }

    /// How long from now the node may renew a bound lock, even if this process is suspended.
    pub fn renewal_limit(&self) -> Option<Duration> {
        if self.options.is_leadership { Some(self.ttl()) } else { self.max_hold_left() }
    }

    /// The rest of the maximum hold time, with the time for the work to stop.
    fn max_hold_left(&self) -> Option<Duration> {
        let counted = self.state.borrow().max_hold_ends_at.map(|at| at.saturating_duration_since(Instant::now()));
        Some(counted.or(self.options.max_hold)? + self.options.ttl / 10)
    }

    /// A command that starts with the key and the owner.
    pub fn command(&self, name: &str) -> Cmd {
        let mut command = cmd(name);
        command.arg(self.stored_key()).arg(&self.owner.name);
        command
    }

    /// A command that starts with the number of `keys`, those keys and the owner.
    pub fn command_for<'a>(&self, name: &str, keys: impl IntoIterator<Item = &'a Key>) -> Cmd {
        let keys: Vec<&str> = keys.into_iter().map(|key| key.stored.as_str()).collect();
        cmd(name).arg(keys.len()).arg(keys).arg(&self.owner.name).take()
    }

    /// Without a fence, it also ends whatever a request without a reply may have got.
    pub fn release_command(&self, fence: Option<u64>) -> Cmd {
        match fence {
            None if self.options.is_any => self.command_for("LOCK.RELEASEALL", &self.keys),
            _ => self.command("LOCK.RELEASE").arg(fence.map(|fence| ("FENCE", fence))).take(),
        }
    }

    /// The first request, without its wait and the options that only a grant needs.
    pub fn request_command(&self) -> Cmd {
        match self.options.is_any {
            true => self.add_lease(self.command_for("LOCK.ACQUIREANY", &self.keys), self.ttl()),
            false => self.lease_command(self.ttl()),
        }
    }

    /// `LOCK.ACQUIRE` with the options that a request and a renewal share.
    pub fn lease_command(&self, ttl: Duration) -> Cmd {
        self.add_lease(self.command("LOCK.ACQUIRE"), ttl)
    }

    fn add_lease(&self, mut command: Cmd, ttl: Duration) -> Cmd {
        command.arg("TTL").arg(to_millis(ttl)).arg("WITHTTL");
        if self.options.is_bound() {
            command.arg(if self.options.is_ephemeral { "EPHEMERAL" } else { "KEEPALIVE" });
            command.arg(self.renewal_limit().map(|left| ("MAXHOLD", to_millis(left))));
        }
        command
    }

    pub fn add_mode(&self, command: &mut Cmd) {
        let mode = self.options.mode;
        command.arg(mode.is_shared.then_some("SHARED"));
        command.arg(mode.limit.map(|limit| ("LIMIT", limit))).arg(mode.permits.map(|permits| ("PERMITS", permits)));
    }

    async fn wait_for<T>(&self, find: impl Fn(&State) -> Option<T>) -> T {
        let mut changes = self.state.subscribe();
        loop {
            let found = find(&changes.borrow_and_update());
            match found {
                Some(found) => return found,
                None => _ = changes.changed().await,
            }
        }
    }
}

impl Drop for Hold {
    /// A lock that is dropped at the end of `main` finds no runtime left to release it.
    fn drop(&mut self) {
        if self.granted().is_some() && self.end().is_none() && self.state.borrow().expires_at.is_none() {
            self.session.send_blocking(&self.command("LOCK.RELEASE"));
        }
    }
}

/// Rounds up, so that no time becomes zero.
pub(crate) fn to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
