//! Tracks whether a server accepts Lockgate's own credentials. Open links outlive a password change, so only a new connection shows it.

use std::rc::{Rc, Weak};
use std::time::Duration;

use super::connect::{ConnectError, HandshakeMode, Identity, LinkKey};
use super::incompatibility::Incompatibility;
use super::links::Links;

/// How often rejected credentials are tried again.
const RETRY_EVERY: Duration = Duration::from_secs(1);

impl Links {
    /// Records how an attempt to connect as `key` ended, for readiness and health.
    pub(super) fn record_login_result(self: &Rc<Self>, key: &LinkKey, error: Option<&ConnectError>) {
        if key.identity != Identity::Service {
            return;
        }
        let rejection = match error {
            Some(ConnectError::Refused(line)) => Incompatibility::from_handshake_error(self.endpoint(), line),
            Some(ConnectError::Unreachable(_)) | None => None,
        };
        if self.server().set_rejection(rejection.map(|incompatibility| incompatibility.to_string())) {
            tokio::task::spawn_local(retry(Rc::downgrade(self), key.clone()));
        }
    }
}

/// A node that is not ready gets no clients, so nothing else would connect again.
async fn retry(links: Weak<Links>, key: LinkKey) {
    loop {
        tokio::time::sleep(RETRY_EVERY).await;
        let Some(links) = links.upgrade().filter(|links| links.server().rejection().is_some()) else { return };
        let outcome = links.connect_unrecorded(HandshakeMode::Minimal, &key, links.silence_timeout()).await;
        links.record_login_result(&key, outcome.as_ref().err());
    }
}
