//! Checks whether the upstream accepts clients without credentials. Each check uses a new connection, because a link opened before a
//! password was set keeps its permissions.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tokio::sync::Notify;

use super::reachability::Reachability;
use crate::connect::{ConnectError, Identity, LinkKey};
use lockgate_telemetry::panic_guard::catch_panic;

/// Whether a client without credentials may run commands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AnonymousAccess {
    /// The result of a fresh check; `true` if the client needs no authentication.
    Confirmed(bool),
    /// The upstream did not reply, so the flag is the result of the previous check.
    Assumed(bool),
    /// The upstream rejects all new connections with this error line (`-…` without CRLF).
    Rejected(Rc<[u8]>),
}

/// Tests on new connections whether the upstream accepts anonymous clients, and whether it still accepts a user.
pub(crate) struct AuthCheck {
    reachability: Rc<Reachability>,
    checks_started: Cell<u64>,
    checks_finished: Cell<u64>,
    /// Whether the latest check needed a password. `Reachability` can already have the answer of an older connection that took longer.
    last_outcome: RefCell<Option<Result<bool, ConnectError>>>,
    check_finished: Notify,
}

impl AuthCheck {
    pub(super) fn new(reachability: Rc<Reachability>) -> Rc<AuthCheck> {
        let (checks_started, checks_finished, last_outcome, check_finished) = Default::default();
        Rc::new(AuthCheck { reachability, checks_started, checks_finished, last_outcome, check_finished })
    }

    /// Checks whether a new client may run commands without authenticating. Clients that arrive during a check all wait for the next check.
    pub(crate) async fn check_anonymous_access(self: Rc<Self>) -> AnonymousAccess {
        let started_before = self.checks_started.get();
        while self.checks_finished.get() <= started_before {
            if self.reachability.unavailable_reason().is_some() {
                return AnonymousAccess::Assumed(!self.reachability.auth_required());
            }
            let finished = self.check_finished.notified();
            if self.checks_started.get() == self.checks_finished.get() {
                self.checks_started.update(|count| count + 1);
                // Run the check in its own task, so that one client's disconnect does not cancel it for the other clients.
                tokio::task::spawn_local(self.clone().run());
            }
            finished.await;
        }
        match &*self.last_outcome.borrow() {
            Some(Ok(is_required)) => AnonymousAccess::Confirmed(!is_required),
            Some(Err(ConnectError::Refused(line))) => AnonymousAccess::Rejected(line.clone()),
            Some(Err(ConnectError::Unreachable(_))) | None => {
                AnonymousAccess::Assumed(!self.reachability.auth_required())
            }
        }
    }

    /// Runs one check and wakes the waiting clients, even if the check panics.
    async fn run(self: Rc<Self>) {
        let outcome = catch_panic(self.reachability.check_auth_required()).await;
        self.last_outcome.replace(outcome.ok());
        self.checks_finished.set(self.checks_started.get());
        self.check_finished.notify_waiters();
    }

    /// Tests the credentials of `key` after one of its links closed, and reports a rejection. The link may have closed because its user was
    /// deleted, in which case Lockgate must close that user's sessions too.
    pub(super) async fn check_credentials_revoked(self: Rc<Self>, key: LinkKey, has_open_link: impl Fn() -> bool) {
        let connector = &self.reachability.connector;
        let (Identity::Named(credentials), false) = (&key.identity, connector.is_former()) else { return };
        let requested_at = std::time::Instant::now();
        // Only these two errors show a revoked user. Other rejections (client limit, invalid database) do not.
        if let Err(ConnectError::Refused(line)) = self.reachability.connect(&key).await
            && (line.starts_with(b"-WRONGPASS ") || line.starts_with(b"-NOAUTH "))
            && !has_open_link()
        {
            (connector.context.on_credentials_revoked)(credentials, requested_at);
        }
    }
}
