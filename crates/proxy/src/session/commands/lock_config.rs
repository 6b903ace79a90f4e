//! `LOCK.CONFIG`, which reads and changes the reloadable settings.

use crate::session::connection::Connection;
use lockgate_engine::LockReply;
use lockgate_resp::commands::glob;
use lockgate_resp::commands::lock_args::ConfigArgs;
use lockgate_telemetry::events::AuditEvent;

pub async fn lock_config_reply(conn: &Connection, request: ConfigArgs) -> LockReply {
    let config = &conn.worker().shared.live_config;
    let (pairs, is_for_all) = match request {
        ConfigArgs::Get(globs) => {
            let mut values = config.values();
            values.retain(|(name, _)| globs.iter().any(|glob| glob::matches(glob, name.as_bytes())));
            let fields = values.into_iter().map(|(name, value)| (name, LockReply::Bulk(value.into_bytes())));
            return LockReply::Map(fields.collect());
        }
        ConfigArgs::Set(pairs) => (pairs, false),
        ConfigArgs::SetAll(pairs) => (pairs, true),
    };
    if let Err(message) = config.set(&pairs) {
        return LockReply::Error(format!("ERR {message}"));
    }
    let (info, user) = (conn.info(), conn.auth.user().escape_ascii());
    let command = if is_for_all { "LOCK.CONFIG SETALL" } else { "LOCK.CONFIG SET" };
    for (name, value) in &pairs {
        tracing::info!(name, value, %user, client = info.id, addr = info.origin.peer, "{command}");
        conn.auth.audit(&AuditEvent::Configured { name: name.clone(), value: value.clone() }, conn.auth.user());
    }
    let peers = conn.worker().lock_service().peer_config();
    let missing = if is_for_all { peers.configure_peers(&pairs).await } else { Vec::new() };
    if missing.is_empty() {
        return LockReply::ok();
    }
    let missing: Vec<String> = missing.iter().map(|(node, reason)| format!("{node} ({reason})")).collect();
    LockReply::Error(format!("ERR set here, but not on {}; try again", missing.join(", ")))
}
