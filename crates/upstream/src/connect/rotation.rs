//! Logs in while Lockgate's password rotates. Its source and the upstream never change at the same moment.

use std::time::Duration;

use tokio::time::Instant;

use super::connection::{ConnectError, ConnectResult};
use super::key::{Identity, LinkKey};
use crate::wire::is_noauth;
use lockgate_config::url::{Endpoint, Password};
use lockgate_resp::protocol::handshake::is_wrong_password;

const READ_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Runs `connect`. If a rotating password is refused, tries the one before it, and then waits up to `read_timeout` for a newer one.
pub(super) async fn connect_with_valid_password(
    endpoint: &Endpoint,
    key: &LinkKey,
    read_timeout: Duration,
    connect: impl AsyncFn(&Endpoint) -> ConnectResult,
) -> ConnectResult {
    let uses_password = matches!(key.identity, Identity::Service | Identity::Mirrored(_));
    let Some(password) = endpoint.password.as_ref().and_then(Password::as_rotating).filter(|_| uses_password) else {
        return connect(endpoint).await;
    };
    let is_refused = |outcome: &ConnectResult| matches!(outcome, Err(ConnectError::Refused(line)) if is_wrong_password(line) || is_noauth(line));
    let tried = endpoint.current_password();
    let previous = password.previous();
    let outcome = connect(endpoint).await;
    if !is_refused(&outcome) {
        return outcome;
    }
    let read = password.request_read();
    let started_at = Instant::now();
    if let Some(previous) = previous {
        let outcome = connect(&endpoint.with_fixed_password(previous)).await;
        if !is_refused(&outcome) {
            return outcome;
        }
    }
    while !password.has_finished_read(read)
        && endpoint.current_password() == tried
        && started_at.elapsed() < read_timeout
    {
        tokio::time::sleep(READ_POLL_INTERVAL).await;
    }
    if endpoint.current_password() == tried { outcome } else { connect(endpoint).await }
}
