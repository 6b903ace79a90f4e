//! Checks whether the upstream accepts clients without credentials. Each check uses a new connection, because a link opened before a
//! password was set keeps its permissions.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use tokio::sync::Notify;

use super::dial::{DialError, Greet, Identity, LinkKey};
use super::links::Links;
use crate::domain::Resp;
use crate::testing::injected_bug;

/// A worker's last result of the authentication check, and the check in progress.
#[derive(Default)]
pub(super) struct Strangers {
    /// The last result; `None` before the first check.
    needs_auth: Cell<Option<bool>>,
    begun: Cell<u64>,
    answered: Cell<u64>,
    /// The error of the last check, if it failed.
    in_vain: RefCell<Option<DialError>>,
    over: Notify,
}

impl Strangers {
    /// Records whether a new connection without credentials had to authenticate.
    pub(super) fn has_met(&self, needs_auth: bool) {
        self.needs_auth.set(Some(needs_auth));
    }

    fn is_asking(&self) -> bool {
        self.begun.get() > self.answered.get()
    }
}

/// Whether a client without credentials may run commands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admitted {
    /// The result of a fresh check; `true` if the client needs no authentication.
    Surely(bool),
    /// The upstream did not reply; this is the previous result.
    Perhaps(bool),
    /// The upstream rejects all new connections with this error line (`-…` without CRLF).
    Nobody(Rc<[u8]>),
}

impl Links {
    /// Whether the upstream required authentication at the last check.
    pub fn auth_required(&self) -> bool {
        self.strangers.needs_auth.get().unwrap_or(false)
    }

    /// Checks whether a client that connects now may run commands without authenticating. Clients that arrive during a check share the next
    /// one.
    pub async fn admits_strangers(self: Rc<Self>) -> Admitted {
        let before = if injected_bug("auth-check-cached-forever") { 0 } else { self.strangers.begun.get() };
        while self.strangers.answered.get() <= before {
            if self.away().is_some() {
                return Admitted::Perhaps(!self.auth_required());
            }
            let over = self.strangers.over.notified();
            if !self.strangers.is_asking() {
                self.strangers.begun.set(self.strangers.begun.get() + 1);
                // A separate task, so that a client that disconnects does not cancel the check for the others.
                tokio::task::spawn_local(self.clone().ask_for_admission());
            }
            over.await;
        }
        let admits = !self.auth_required();
        match &*self.strangers.in_vain.borrow() {
            None => Admitted::Surely(admits),
            Some(DialError::Refused(line)) => Admitted::Nobody(line.clone()),
            Some(DialError::Unreachable(_)) => Admitted::Perhaps(admits),
        }
    }

    async fn ask_for_admission(self: Rc<Self>) {
        let _over = QuestionOver(self.clone());
        let key = LinkKey { identity: Identity::Stranger, db: self.default_db(), resp: Resp::V2 };
        let asked = self.dial_and(Greet::ForAuth, &key, self.silence_max()).await;
        self.strangers.in_vain.replace(asked.as_ref().err().cloned());
        match asked {
            Ok(dialled) => {
                self.strangers.has_met(dialled.needs_auth);
                self.came_up();
            }
            Err(DialError::Refused(_)) => self.came_up(),
            Err(DialError::Unreachable(why)) => self.went_down(&why),
        }
    }
}

/// Marks the running check as finished on drop, even after a panic.
struct QuestionOver(Rc<Links>);

impl Drop for QuestionOver {
    fn drop(&mut self) {
        self.0.strangers.answered.set(self.0.strangers.begun.get());
        self.0.strangers.over.notify_waiters();
    }
}
