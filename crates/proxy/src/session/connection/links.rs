//! Takes dedicated links for a connection: to keep, or for a single command.
//!
//! While a script keeps Redis busy, a new link cannot select a database. Outside database 0, `MULTI` and `WATCH` can then get `-BUSY`, and
//! the connection is closed so that the commands behind them do not run.

use super::Connection;
use crate::session::{Backend, DedicatedBackend, Disconnected, SerialError, SerialResult};
use crate::wire::is_error;
use lockgate_resp::commands::DedicatedReason;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::link::dedicated::DedicatedLink;
use lockgate_upstream::links::DedicatedLinkError;
use lockgate_upstream::router::{MasterSelector, Router};

impl Connection {
    /// Waits for pending replies, then moves to a dedicated link. `Ok(Err(_))` is a failure to report to the client. In a cluster,
    /// `blocking_slot` is that of the blocking command which needs the link.
    pub async fn acquire_dedicated_link(
        &mut self,
        reason: DedicatedReason,
        blocking_slot: Option<Slot>,
    ) -> Result<Result<(), DedicatedLinkError>, Disconnected> {
        if self.dedicated().is_some() {
            return Ok(Ok(()));
        }
        self.drain_replies().await?;
        let taken =
            self.while_connected(self.worker().router.clone().take_dedicated_link(self.key(), blocking_slot)).await?;
        Ok(taken.map(|link| {
            self.worker().registry().count_dedicated_link(reason);
            tracing::debug!(client = self.info().id, why = reason.metric_label(), "taking a dedicated link");
            self.info().attach_dedicated_link(link.client_id());
            self.use_dedicated_link(link, false);
        }))
    }

    pub async fn require_dedicated_link(&mut self, reason: DedicatedReason) -> SerialResult {
        self.acquire_dedicated_link(reason, None).await?.map_err(|error| SerialError::no_dedicated_link(reason, error))
    }

    /// Opens the upstream link that a session in relay mode keeps for its whole lifetime.
    pub async fn open_relay_link(&mut self) -> SerialResult {
        let link = self.while_connected(self.worker().router.clone().open_relay_link(self.key())).await??;
        self.use_dedicated_link(link, true);
        Ok(())
    }

    /// Makes `link` the session's dedicated link. It must be idle, and no replies may be pending.
    fn use_dedicated_link(&mut self, link: DedicatedLink, is_relay: bool) {
        self.client.mark_servers_used();
        let had_big_reply = matches!(&self.backend, Backend::Shared(links) if links.had_big_reply);
        let dedicated = DedicatedBackend::new(link, is_relay, had_big_reply, &self.client, &self.auth);
        self.backend = Backend::Dedicated(Box::new(dedicated));
    }

    /// Runs an administrative command on a separate link to the master, in database 0, because it could stall or close links in use.
    pub async fn run_admin_command(&mut self, command: &[u8]) -> SerialResult<Vec<u8>> {
        self.call_on_separate_link(Router::master, LinkKey { db: 0, ..self.key().clone() }, command).await
    }

    /// Runs a command on a separate link with the settings `key`. The link is reused only if the command fails, and so changed nothing.
    pub async fn call_on_separate_link(
        &mut self,
        server: MasterSelector,
        key: LinkKey,
        command: &[u8],
    ) -> SerialResult<Vec<u8>> {
        self.drain_replies().await?;
        let (links, mut link) =
            self.while_connected(self.worker().router.clone().take_dedicated_link_to(server, &key)).await??;
        let reply = self.while_connected(link.request(command)).await?.map_err(SerialError::link_lost)?;
        if is_error(&reply) {
            links.dedicated.reset_and_put_back(link);
        }
        Ok(reply)
    }
}
