//! `ACL DELUSER` for the upstream's users. A server disconnects their clients before it replies. Behind Lockgate it can close only links,
//! so Lockgate disconnects the clients.

use super::{Disconnected, Session};
use crate::registry::ControlRequest;

impl Session {
    /// Runs `ACL DELUSER` outside a transaction.
    pub(super) async fn delete_users(&mut self, command: &[u8], args: &[&[u8]]) -> Result<(), Disconnected> {
        // In these cases only the client's current link has the right permissions.
        if self.must_authenticate()
            || self.dedicated.as_ref().is_some_and(|dedicated| dedicated.state.is_user_unknown())
        {
            return self.forward_stateless(command).await;
        }
        let Some(reply) = self.run_admin_command(command).await? else { return Ok(()) };
        let is_deleted = self.disconnect_deleted(args, &reply);
        if is_deleted && !self.replies_enabled() {
            return self.wait_for_client_close().await;
        }
        self.send_reply(&reply);
        if is_deleted {
            self.flush_output().await?;
            return Err(Disconnected);
        }
        Ok(())
    }

    /// Disconnects the other clients of the users that `ACL DELUSER` names in `args`, if `reply` shows that it succeeded. Returns whether
    /// this client's user is among them.
    pub(super) fn disconnect_deleted(&self, args: &[&[u8]], reply: &[u8]) -> bool {
        if !reply.starts_with(b":") {
            return false;
        }
        let names = args.get(2..).unwrap_or_default();
        self.worker.links().close_links_of(names);
        let mut is_deleted = false;
        for client_info in self.worker.registry().authenticated_as(names) {
            match client_info.id == self.client_info().id {
                true => is_deleted = true,
                false => client_info.signal(ControlRequest::Kill),
            }
        }
        is_deleted
    }
}
