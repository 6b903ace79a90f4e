//! The effects of `ACL` commands, inside or outside a transaction.

use super::LocalReply;
use crate::clients::{ClientInfo, ControlRequest};
use crate::session::{Client, SessionAuth};
use crate::users::AclOutcome;
use lockgate_acl::{AclCaller, ReportedKeys};
use lockgate_telemetry::events::AuditEvent;
use lockgate_upstream::connect::LinkKey;

pub fn execute_acl_command(
    info: &ClientInfo,
    auth: &SessionAuth,
    argv: &[&[u8]],
    reported_keys: Option<&ReportedKeys>,
) -> LocalReply {
    let Some(account) = auth.account() else { return Vec::new().into() };
    let permissions = &account.permissions;
    let &LinkKey { db, resp, .. } = auth.key();
    let caller =
        AclCaller { user: permissions.user(), db, database_count: permissions.database_count(), resp, reported_keys };
    let AclOutcome { reply, deleted_users } = account.user_store.run_acl_command(argv, caller, info.id);
    if !reply.starts_with(b"-") {
        audit_acl_change(info, auth, argv);
    }
    LocalReply { reply, closes_connection: deleted_users.iter().any(|name| **name == *auth.user()) }
}

fn audit_acl_change(info: &ClientInfo, auth: &SessionAuth, argv: &[&[u8]]) {
    let Some(command) = argv.get(1).map(|arg| arg.to_ascii_uppercase()) else { return };
    let users = match command.as_slice() {
        b"SETUSER" => argv.get(2..3),
        b"DELUSER" => argv.get(2..),
        b"LOAD" | b"SAVE" => None,
        _ => return,
    };
    let users: Vec<Vec<u8>> = users.unwrap_or_default().iter().map(|name| name.to_vec()).collect();
    let user_names = users.join(&b' ').escape_ascii().to_string();
    let by = auth.user().escape_ascii();
    let command = String::from_utf8_lossy(&command).into_owned();
    tracing::info!(user = user_names, %by, client = info.id, addr = info.origin.peer, "ACL {command}");
    auth.audit(&AuditEvent::UsersChanged { command, users }, auth.user());
}

/// Disconnects the other clients of the users that a successful `ACL DELUSER` deleted upstream. The upstream cannot do that, because it
/// sees only Lockgate's links. Returns whether this client's own user was deleted.
pub fn disconnect_deleted_users(client: &Client, args: &[&[u8]], reply: &[u8]) -> bool {
    if !reply.starts_with(b":") {
        return false;
    }
    let names = args.get(2..).unwrap_or_default();
    client.worker.links().close_links_of_users(names);
    let affected = client.worker.registry().clients_of_users(names);
    affected
        .iter()
        .filter(|other| other.id != client.info().id)
        .for_each(|other| other.send_control_request(ControlRequest::Kill));
    affected.iter().any(|other| other.id == client.info().id)
}
