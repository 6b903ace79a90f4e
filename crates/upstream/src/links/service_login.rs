//! Tracks whether a server accepts Lockgate's own credentials. Open links outlive a password change, so only a new connection shows it.

use std::rc::{Rc, Weak};
use std::time::Duration;

use super::connector::ServerConnector;
use crate::connect::incompatibility::Incompatibility;
use crate::connect::{ConnectError, HandshakeMode, Identity, LinkKey};

/// How often rejected credentials are tried again.
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// Records how an attempt to connect as `key` ended, for readiness and health.
pub(super) fn record_login_result(connector: &Rc<ServerConnector>, key: &LinkKey, error: Option<&ConnectError>) {
    let rejection = match error {
        _ if key.identity != Identity::Service => return,
        Some(ConnectError::Refused(line)) => Incompatibility::from_handshake_error(&connector.endpoint, line),
        Some(ConnectError::Unreachable(_)) | None => None,
    };
    if connector.server.set_rejection(rejection.map(|incompatibility| incompatibility.to_string())) {
        tokio::task::spawn_local(retry(Rc::downgrade(connector), key.clone()));
    }
}

/// A node that is not ready gets no clients, so nothing else would connect again.
async fn retry(connector: Weak<ServerConnector>, key: LinkKey) {
    loop {
        tokio::time::sleep(RETRY_EVERY).await;
        let Some(connector) = connector.upgrade().filter(|connector| connector.server.rejection().is_some()) else {
            return;
        };
        let outcome = connector.connect(HandshakeMode::Minimal, &key, connector.silence_timeout()).await;
        record_login_result(&connector, &key, outcome.as_ref().err());
    }
}
