//! Checks the upstream's ACL for `LOCK.*` commands that have no key.

use crate::session::auth::ProbeError;
use crate::session::{Connection, SerialError, SerialResult, SessionAuth};
use crate::wire::error_reply;
use lockgate_resp::commands::glob::CompiledGlob;
use lockgate_resp::commands::lock_args::LockRequest;
use lockgate_resp::commands::lock_permissions::{ADMIN_PROBES, Probe, required_permission};
use lockgate_telemetry::events::AuditEvent;
use lockgate_upstream::call::CallError;

const PATTERN_ERROR: &str = "NOPERM this pattern matches keys that this user may not SET; use a narrower pattern";

/// Asks the upstream whether the client may run `request`, which it has sent as the command `name`. During an outage the client gets an
/// error, but stays connected.
pub async fn check_lock_permission(
    auth: &SessionAuth,
    name: &[u8],
    request: &LockRequest,
    describe_outage: impl FnOnce(String) -> String,
) -> SerialResult {
    let denial = find_upstream_denial(auth, name, request).await.map_err(|error| match error {
        ProbeError::Call(CallError::Unavailable(reason)) => {
            ProbeError::Call(CallError::Unavailable(describe_outage(reason)))
        }
        error => error,
    });
    let Some(denial) = denial.map_err(|error| SerialError::Reply(error_reply(error.into_text())))? else {
        return Ok(());
    };
    auth.audit(&AuditEvent::denied(name, denial.as_bytes()), auth.user());
    Err(SerialError::reply(denial))
}

/// The error, without `-`, if the upstream's ACL does not allow `request`. Lockgate's own users have been authorized before.
pub async fn find_upstream_denial(
    auth: &SessionAuth,
    name: &[u8],
    request: &LockRequest,
) -> Result<Option<String>, ProbeError> {
    if auth.account().is_some() {
        return Ok(None);
    }
    if let Some(denial) = find_missing_permission(auth, name, request).await? {
        return Ok(Some(denial));
    }
    let LockRequest::Engine(command) = request else { return Ok(None) };
    // The upstream does not tell its patterns to every user, and can only be asked about single keys.
    for example in command.changed_pattern().iter().flat_map(|pattern| CompiledGlob::new(pattern).examples()) {
        if !auth.can_write_upstream_key(&example).await? {
            return Ok(Some(PATTERN_ERROR.to_owned()));
        }
    }
    Ok(None)
}

/// The error if the user lacks the upstream's command that stands for `request`.
pub async fn find_missing_permission(
    auth: &SessionAuth,
    name: &[u8],
    request: &LockRequest,
) -> Result<Option<String>, ProbeError> {
    let Some(needed) = required_permission(request) else { return Ok(None) };
    match auth.worker().router.available_master().info_access_if_down(&auth.key().identity) {
        // Read-only status commands stay available during an outage, when they are needed most.
        Some((_, true)) if needed.is_info_permission() => return Ok(None),
        Some((reason, _)) => return Err(ProbeError::Call(CallError::Unavailable(reason.to_string()))),
        None => {}
    }
    Ok(match auth.passes(&needed.probe).await? {
        Some(is_permitted) => (!is_permitted).then(|| needed.denial(name)),
        None => {
            failed_admin_probe(auth, needed.is_write).await?.map(|failed| needed.denial_without_command(name, failed))
        }
    })
}

/// No login can be verified during an outage. A client on this machine may learn the addresses all the same, as from the admin server.
pub(super) fn name_upstream(conn: &Connection, reason: String) -> String {
    let addresses = conn.worker().shared.startup_config.upstream.addresses();
    let is_remote = conn.info().origin.peer_ip.is_some_and(|ip| !ip.is_loopback());
    if is_remote || addresses.is_empty() {
        return reason;
    }
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    format!("{reason} (upstream {})", addresses.join(", "))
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
