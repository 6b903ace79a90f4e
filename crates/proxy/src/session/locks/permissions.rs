//! Checks the upstream's ACL for `LOCK.*` commands that have no key.

use crate::session::auth::ProbeError;
use crate::session::{Connection, SerialError, SerialResult, SessionAuth};
use crate::wire::error_reply;
use lockgate_resp::commands::lock_permissions::{ADMIN_PROBES, Probe, RequiredPermission};
use lockgate_telemetry::events::AuditEvent;
use lockgate_upstream::call::CallError;

/// Asks the upstream whether the client has the permission that the command `name` needs. During an outage the client gets an error, but
/// stays connected.
pub async fn check_lock_permission(conn: &Connection, name: &[u8], needed: RequiredPermission) -> SerialResult {
    let auth = &conn.auth;
    let to_reply = |error: ProbeError| SerialError::Reply(error_reply(error.into_text()));
    match conn.worker().router.available_master().info_access_if_down(&auth.key().identity) {
        // Read-only status commands stay available during an outage, when they are needed most.
        Some((_, true)) if needed.is_info_permission() => return Ok(()),
        Some((reason, _)) => return Err(to_reply(ProbeError::Call(CallError::Unavailable(reason.to_string())))),
        None => {}
    }
    let denial = match auth.passes(&needed.probe).await.map_err(to_reply)? {
        Some(true) => return Ok(()),
        Some(false) => needed.denial(name),
        None => match failed_admin_probe(auth, needed.is_write).await.map_err(to_reply)? {
            Some(failed) => needed.denial_without_command(name, failed),
            None => return Ok(()),
        },
    };
    auth.audit(&AuditEvent::denied(name, denial.as_bytes()), auth.user());
    Err(SerialError::reply(denial))
}

/// `None` for an administrator, who may access all keys and run an administrative command.
async fn failed_admin_probe(auth: &SessionAuth, is_write: bool) -> Result<Option<&'static Probe>, ProbeError> {
    if let Some(failed) = auth.lacks_all_keys(is_write).await? {
        return Ok(Some(failed));
    }
    for probe in &ADMIN_PROBES {
        if let Some(is_permitted) = auth.passes(probe).await? {
            return Ok((!is_permitted).then_some(probe));
        }
    }
    Ok(ADMIN_PROBES.last())
}
