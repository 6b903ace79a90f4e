//! Whether the upstream requires a login. Only a new connection shows that, because a password can be set or removed at any time.

use std::rc::Rc;

use parking_lot::Mutex;

use lockgate_upstream::links::auth_check::AnonymousAccess;
use lockgate_upstream::router::Router;

/// Remembers the upstream's latest answer for all threads, so that it outlasts an outage and a failover.
#[derive(Default)]
pub struct LoginRequirement {
    is_required: Mutex<Option<bool>>,
    does_default_read_all: Mutex<Option<bool>>,
}

impl LoginRequirement {
    /// Asks the upstream, and returns [`Self::latest`].
    pub async fn check(&self, router: &Rc<Router>) -> Option<bool> {
        match router.clone().check_anonymous_access().await {
            AnonymousAccess::Confirmed(is_allowed) => Some(*self.is_required.lock().insert(!is_allowed)),
            AnonymousAccess::Assumed(_) | AnonymousAccess::Rejected(_) => self.latest(),
        }
    }

    /// Takes the upstream's `answer`, if it gave one, to whether its default user may read all keys. Returns the latest answer.
    pub fn note_default_access(&self, answer: Option<bool>) -> Option<bool> {
        let mut latest = self.does_default_read_all.lock();
        *latest = answer.or(*latest);
        *latest
    }

    /// Whether the upstream required a login when it last answered; `None` if it never has.
    pub fn latest(&self) -> Option<bool> {
        *self.is_required.lock()
    }
}
