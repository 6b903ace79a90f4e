//! Checks the upstream's ACL for `LOCK.*` commands that have no key.

use std::rc::Rc;

use crate::session::{Connection, SerialError, SerialResult};
use crate::wire::{DISCARD_COMMAND, MULTI_COMMAND, as_byte_slices, encoded, error_reply};
use lockgate_resp::commands::lock_permissions::RequiredPermission;
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_telemetry::events::AuditEvent;
use lockgate_upstream::call::CallError;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::links::{DedicatedLinkError, ServerLinks};

/// Asks the upstream whether the client has the permission that the command `name` needs. During an outage the client gets an error, but
/// stays connected.
pub async fn check_lock_permission(conn: &Connection, name: &[u8], needed: RequiredPermission) -> SerialResult {
    let outage_error =
        |error: CallError| SerialError::reply(unavailable::unavailable_with_outcome(error, CommandOutcome::TryAgain));
    let (links, auth) = (conn.worker().router.available_master(), &conn.auth);
    match links.info_access_if_down(&auth.key().identity) {
        // Read-only status commands stay available during an outage, when they are needed most.
        Some((_, true)) if needed.is_info_permission() => return Ok(()),
        Some((reason, _)) => return Err(outage_error(CallError::Unavailable(reason.to_string()))),
        None => {}
    }
    let request = encoded(&as_byte_slices(needed.test_command));
    let reply = match needed.test_has_side_effect {
        true => probe_acl_in_transaction(&links, auth.key(), &request).await.map_err(CallError::Unavailable),
        false => auth.call_upstream(request).await,
    };
    let Some(refusal) = needed.denial_error(name, &reply.map_err(outage_error)?) else { return Ok(()) };
    if refusal.starts_with(b"NOPERM") {
        auth.audit(&AuditEvent::denied(name, &refusal), auth.user());
    }
    Err(SerialError::Reply(error_reply(refusal)))
}

/// Queues `request` in a transaction and discards it, so that the upstream checks permissions without running it. A user that may not run
/// `MULTI` is denied. The error is the reason why the upstream is unavailable.
async fn probe_acl_in_transaction(links: &Rc<ServerLinks>, key: &LinkKey, request: &[u8]) -> Result<Vec<u8>, String> {
    let mut link = links.try_take_dedicated(key).await.map_err(|error| match error {
        DedicatedLinkError::Unavailable(cause) => cause.0.to_string(),
        error => unavailable::strip_unavailable_code(&error.to_string()).to_owned(),
    })?;
    let opened = link.request(MULTI_COMMAND).await.map_err(|error| error.to_string())?;
    if !opened.starts_with(b"+") {
        return Ok(opened);
    }
    let reply = link.request(request).await.map_err(|error| error.to_string())?;
    if link.request(DISCARD_COMMAND).await.map_err(|error| error.to_string())?.starts_with(b"+") {
        links.dedicated.put_back(link);
    }
    Ok(reply)
}
