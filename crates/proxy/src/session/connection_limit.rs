//! The per-user connection limit (`acl.limits.NAME.max_connections`).

use super::{Disconnected, Session};
use crate::registry::ControlRequest;
use lockgate_telemetry::rate_limit::LogRateLimiter;

impl Session {
    /// Counts the connection towards its current user's limit. Over the limit, sends an error unless `already_replied`, and disconnects.
    pub(super) async fn acquire_connection_permit(&mut self, already_replied: bool) -> Result<(), Disconnected> {
        let Err(line) = self.update_connection_permit() else { return Ok(()) };
        if !already_replied {
            self.send_reply_line(&format!("-{line}"));
        }
        self.flush_output().await?;
        Err(Disconnected)
    }

    /// Enforces the limit after the user changed on the dedicated link, as by `AUTH` inside a transaction. The client already has its
    /// reply.
    pub(super) fn enforce_user_connections(&mut self) {
        if self.update_connection_permit().is_err() {
            self.client_info().signal(ControlRequest::Kill);
        }
    }

    fn update_connection_permit(&mut self) -> Result<(), String> {
        let limits = self.worker.lock_service().user_limits().clone();
        if !limits.has_limits() {
            return Ok(());
        }
        let user = self.client_info().profile().user.clone();
        if self.connection_permit.as_ref().is_some_and(|permit| permit.belongs_to(&user)) {
            return Ok(());
        }
        self.connection_permit = None;
        match limits.reserve_connection(&user) {
            Ok(permit) => {
                self.connection_permit = permit;
                Ok(())
            }
            Err(line) => {
                static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
                if let Some(times) = LOG_LIMITER.record() {
                    tracing::warn!(times, user = %user.escape_ascii(), addr = self.client_info().peer, "a client was rejected: {line}");
                }
                Err(line)
            }
        }
    }
}
