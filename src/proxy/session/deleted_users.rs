//! `ACL DELUSER` for the upstream's users. A server disconnects their clients before it replies. Behind Lockgate it can close only links,
//! so Lockgate disconnects the clients.

use super::{Gone, Session};
use crate::proxy::registry::Wish;

impl Session {
    /// Runs `ACL DELUSER` outside a transaction.
    pub(super) async fn delete_users(&mut self, command: &[u8], args: &[&[u8]]) -> Result<(), Gone> {
        // In these cases only the client's current link has the right permissions.
        if self.must_authenticate() || self.own.as_ref().is_some_and(|own| own.talk.is_user_unknown()) {
            return self.relay(command).await;
        }
        let Some(reply) = self.administer(command).await? else { return Ok(()) };
        let is_deleted = self.disconnect_deleted(args, &reply);
        if is_deleted && !self.is_heard() {
            return self.is_to_leave().await;
        }
        self.answer(&reply);
        if is_deleted {
            self.flushed().await?;
            return Err(Gone);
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
        for card in self.worker.registry().authenticated_as(names) {
            match card.id == self.card().id {
                true => is_deleted = true,
                false => card.wish(Wish::Kill),
            }
        }
        is_deleted
    }
}
