//! Finds out which master a link leads to, before the first lock script is sent on it.

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;

use crate::connect::{Identity, LinkKey};
use crate::epoch::MasterIdentity;
use crate::link::reply_slot::CallResult;
use crate::links::liveness::call_on_link;
use crate::links::{LinkOrUnavailable, ServerLinks};
use crate::wire::{INFO_REPLICATION_COMMAND, is_busy_error};

const INFO_SERVER_COMMAND: &[u8] = b"*2\r\n$4\r\nINFO\r\n$6\r\nserver\r\n";

/// Sends `INFO replication` on `link`, and records that `master` is identified: on the link, or on the node if the upstream is a cluster.
/// If the user of `key` gets `NOPERM`, the command is repeated as Lockgate's own user. Returns the reply, to which a single server's
/// `run_id` is added.
pub(super) fn query_master_identity(
    links: Rc<ServerLinks>,
    master: Rc<ServerLinks>,
    link: LinkOrUnavailable,
    key: &LinkKey,
) -> LocalBoxFuture<'static, CallResult> {
    let is_service = key.identity == Identity::Service;
    let db = key.db;
    let pending = call_on_link(master.clone(), link.clone(), INFO_REPLICATION_COMMAND);
    Box::pin(async move {
        let or_as_service = async |reply: Vec<u8>, command| match !is_service && reply.starts_with(b"-NOPERM") {
            true => master.call_as_service(db, command).await.unwrap_or(reply),
            false => reply,
        };
        let info = or_as_service(pending.await?, INFO_REPLICATION_COMMAND).await;
        let link = link?;
        // The server is busy with a script. Record nothing, so that the next call asks again.
        if is_busy_error(&info) {
            return Ok(info);
        }
        let mut epoch = None;
        if let Some(gate) = links.epoch_gate() {
            let run_id = link.server_run_id.borrow().clone();
            let mut identity = MasterIdentity::new(run_id.as_deref(), &info);
            if run_id.is_none() && !info.starts_with(b"-") && link.is_usable() {
                let server_info = call_on_link(master.clone(), Ok(link.clone()), INFO_SERVER_COMMAND).await?;
                identity = MasterIdentity::from_info(&or_as_service(server_info, INFO_SERVER_COMMAND).await, &info);
            }
            epoch = Some(gate.epoch(&master.endpoint().address, identity));
        }
        let Some(cluster) = links.cluster() else {
            link.is_master_identified.set(true);
            link.epoch.replace(epoch);
            let run_id = link.server_run_id.borrow().clone();
            return Ok(
                run_id.map_or_else(|| info.clone(), |run_id| [&info, &b"run_id:"[..], &run_id, b"\r\n"].concat())
            );
        };
        master.shared.set_master_identified(true);
        master.shared.epoch.replace(epoch);
        Ok(cluster.record_replication_info(&master.endpoint().address, &info))
    })
}
