//! Checks the upstream's ACL for `LOCK.*` commands that have no key.

use super::{Disconnected, Session};
use lockgate_resp::commands::lock_permissions::RequiredPermission;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_telemetry::events::AuditEvent;
use lockgate_upstream::call::CallError;
use lockgate_upstream::links::DedicatedLinkError;

impl Session {
    /// Asks the upstream whether the client has the permission that the command `name` needs. Returns `false` if the client has received an
    /// error.
    pub(super) async fn check_lock_permission(
        &mut self,
        name: &[u8],
        needed: RequiredPermission,
    ) -> Result<bool, Disconnected> {
        if let Some((reason, may_read)) =
            self.worker.router().available_master().offline_info_permission(&self.link_key.identity)
        {
            // Read-only status commands stay available during an outage, when they are needed most.
            if !(may_read && needed.is_info_permission()) {
                self.reply_unavailable(&CallError::Unavailable(reason.to_string()));
                return Ok(false);
            }
            return Ok(true);
        }
        let mut request = Vec::new();
        encode_command(needed.probe, &mut request);
        let upstream_reply = match needed.has_effect {
            true => self.check_in_discarded_transaction(&request).await?,
            false => self.call_upstream(request).await?,
        };
        let refusal = match upstream_reply {
            Ok(reply) => needed.denial_error(name, &reply),
            Err(error) => {
                self.reply_unavailable(&error);
                return Ok(false);
            }
        };
        let Some(refusal) = refusal else { return Ok(true) };
        if refusal.starts_with(b"NOPERM") {
            self.audit_action(&AuditEvent::denied(name, &refusal), self.user());
        }
        let mut out = Vec::new();
        frame::error(refusal, &mut out);
        self.send_reply(&out);
        Ok(false)
    }

    /// A `LOCK.*` command gets an error during an outage, and keeps its connection.
    fn reply_unavailable(&mut self, error: &CallError) {
        self.send_reply_line(&format!("-{}", unavailable::error_with_outcome(error, CommandOutcome::TryAgain)));
    }

    /// Queues `request` in a transaction and discards it, so that the upstream checks permissions without running it. A user that may not
    /// run `MULTI` is denied.
    async fn check_in_discarded_transaction(
        &mut self,
        request: &[u8],
    ) -> Result<Result<Vec<u8>, CallError>, Disconnected> {
        let links = self.worker.router().available_master();
        let key = self.link_key.clone();
        let mut link = match self.while_connected(links.try_take_dedicated(&key)).await? {
            Ok(link) => link,
            Err(DedicatedLinkError::Unavailable(unavailable)) => {
                return Ok(Err(CallError::Unavailable(unavailable.0.to_string())));
            }
            Err(error) => {
                return Ok(Err(CallError::Unavailable(unavailable::strip_error_code(&error.to_string()).to_owned())));
            }
        };
        let upstream_reply = self.while_connected(async {
            let opened = link.request(b"*1\r\n$5\r\nMULTI\r\n").await?;
            if opened.first() != Some(&b'+') {
                return Ok((opened, false));
            }
            let upstream_reply = link.request(request).await?;
            let discarded = link.request(b"*1\r\n$7\r\nDISCARD\r\n").await?;
            Ok((upstream_reply, discarded.first() == Some(&b'+')))
        });
        Ok(match upstream_reply.await? {
            Ok((upstream_reply, is_reusable)) => {
                if is_reusable {
                    links.return_dedicated(link);
                }
                Ok(upstream_reply)
            }
            Err(error) => {
                let error: std::io::Error = error;
                Err(CallError::Unavailable(error.to_string()))
            }
        })
    }
}
