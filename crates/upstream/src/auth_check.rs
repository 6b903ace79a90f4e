//! Checks whether the upstream accepts clients without credentials. Each check uses a new connection, because a link opened before a
//! password was set keeps its permissions.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tokio::sync::Notify;

use super::connect::{ConnectError, HandshakeMode, Identity, LinkKey};
use super::links::Links;
use lockgate_core::domain::Resp;
use lockgate_core::testing::injected_bug;

/// A worker's last result of the authentication check, and the check in progress.
#[derive(Default)]
pub(super) struct AuthCheckState {
    /// The last result; `None` before the first check.
    needs_auth: Cell<Option<bool>>,
    checks_started: Cell<u64>,
    checks_finished: Cell<u64>,
    /// The error of the last check, if it failed.
    last_error: RefCell<Option<ConnectError>>,
    check_finished: Notify,
}

impl AuthCheckState {
    /// Records whether a new connection without credentials had to authenticate.
    pub(super) fn record_auth_required(&self, needs_auth: bool) {
        self.needs_auth.set(Some(needs_auth));
    }

    fn is_check_running(&self) -> bool {
        self.checks_started.get() > self.checks_finished.get()
    }
}

/// Whether a client without credentials may run commands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AnonymousAccess {
    /// The result of a fresh check; `true` if the client needs no authentication.
    Confirmed(bool),
    /// The upstream did not reply; this is the previous result.
    Assumed(bool),
    /// The upstream rejects all new connections with this error line (`-…` without CRLF).
    Rejected(Rc<[u8]>),
}

impl Links {
    /// Whether the upstream required authentication at the last check.
    pub fn auth_required(&self) -> bool {
        self.auth_check.needs_auth.get().unwrap_or(false)
    }

    /// Checks whether a client that connects now may run commands without authenticating. Clients that arrive during a check share the next
    /// one.
    pub async fn check_anonymous_access(self: Rc<Self>) -> AnonymousAccess {
        let started_before =
            if injected_bug("auth-check-cached-forever") { 0 } else { self.auth_check.checks_started.get() };
        while self.auth_check.checks_finished.get() <= started_before {
            if self.unavailable_reason().is_some() {
                return AnonymousAccess::Assumed(!self.auth_required());
            }
            let finished = self.auth_check.check_finished.notified();
            if !self.auth_check.is_check_running() {
                self.auth_check.checks_started.set(self.auth_check.checks_started.get() + 1);
                // A separate task, so that a client that disconnects does not cancel the check for the others.
                tokio::task::spawn_local(self.clone().run_auth_check());
            }
            finished.await;
        }
        let is_allowed = !self.auth_required();
        match &*self.auth_check.last_error.borrow() {
            None => AnonymousAccess::Confirmed(is_allowed),
            Some(ConnectError::Refused(line)) => AnonymousAccess::Rejected(line.clone()),
            Some(ConnectError::Unreachable(_)) => AnonymousAccess::Assumed(is_allowed),
        }
    }

    async fn run_auth_check(self: Rc<Self>) {
        let _guard = AuthCheckGuard(self.clone());
        let key = LinkKey { identity: Identity::Unauthenticated, db: self.default_db(), resp: Resp::V2 };
        let result = self.connect_unrecorded(HandshakeMode::AuthCheck, &key, self.silence_timeout()).await;
        self.auth_check.last_error.replace(result.as_ref().err().cloned());
        match result {
            Ok(connected) => {
                self.auth_check.record_auth_required(connected.needs_auth);
                self.record_connect_success();
            }
            Err(ConnectError::Refused(_)) => self.record_connect_success(),
            Err(ConnectError::Unreachable(why)) => self.record_connect_failure(&why),
        }
    }
}

/// Marks the running check as finished on drop, even after a panic.
struct AuthCheckGuard(Rc<Links>);

impl Drop for AuthCheckGuard {
    fn drop(&mut self) {
        self.0.auth_check.checks_finished.set(self.0.auth_check.checks_started.get());
        self.0.auth_check.check_finished.notify_waiters();
    }
}
