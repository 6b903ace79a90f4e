//! Tracks whether a server accepts Lockgate's own credentials. Open links outlive a password change, so only a new connection shows it.

use std::rc::{Rc, Weak};
use std::time::Duration;

use super::dial::{DialError, Greet, Identity, LinkKey};
use super::links::Links;
use super::misfit::Misfit;

/// How often rejected credentials are tried again.
const RETRY_EVERY: Duration = Duration::from_secs(1);

impl Links {
    /// Records how an attempt to connect as `key` ended, for readiness and health.
    pub(super) fn note_login(self: &Rc<Self>, key: &LinkKey, error: Option<&DialError>) {
        if key.identity != Identity::Service {
            return;
        }
        let rejection = match error {
            Some(DialError::Refused(line)) => Misfit::of_refusal(self.endpoint(), line),
            Some(DialError::Unreachable(_)) | None => None,
        };
        if self.server().set_rejection(rejection.map(|misfit| misfit.to_string())) {
            tokio::task::spawn_local(retry(Rc::downgrade(self), key.clone()));
        }
    }
}

/// A node that is not ready gets no clients, so nothing else would connect again.
async fn retry(links: Weak<Links>, key: LinkKey) {
    loop {
        tokio::time::sleep(RETRY_EVERY).await;
        let Some(links) = links.upgrade().filter(|links| links.server().rejection().is_some()) else { return };
        let outcome = links.dial_and(Greet::Barely, &key, links.silence_max()).await;
        links.note_login(&key, outcome.as_ref().err());
    }
}
