//! Server commands whose reply Lockgate extends or acts on: `INFO lockgate`, `COMMAND` and `ACL DELUSER`.

use super::acl::disconnect_deleted_users;
use super::addresses::rewrite_info_or_role;
use crate::session::auth::forward_stateless;
use crate::session::{Connection, SerialResult};
use crate::wire::bulk_text;
use lockgate_core::domain::Resp;

use lockgate_resp::commands::{IntrospectionPlan, plan_introspection};
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::frame;

/// Runs an `INFO` that requests the `lockgate` section, which Lockgate appends to the upstream's reply. If the upstream denies `INFO`, the
/// client does not get the section either.
pub async fn run_info(conn: &mut Connection, command: &[u8]) -> SerialResult {
    let worker = conn.worker();
    let auth = &conn.auth;
    // During an outage, every client that may run `LOCK.HEALTH` can still get `INFO lockgate`.
    let reply = if let Some((_, could_run_info)) =
        worker.router.available_master().info_access_if_down(&auth.key().identity)
        && (could_run_info || auth.account().is_some())
        && !auth.must_authenticate()
        && args(command).count() == 2
    {
        frame::verbatim_reply(&worker.lock_service().info_section(), auth.key().resp)
    } else {
        let reply = conn.call_upstream(command.to_vec()).await?;
        append_info_section(&rewrite_info_or_role(conn, command, reply).await?, &worker.lock_service().info_section())
    };
    conn.send_reply(&reply);
    Ok(())
}

/// Appends `section` to a text reply. Other replies are returned unchanged.
fn append_info_section(reply: &[u8], section: &str) -> Vec<u8> {
    let Some(upstream) = bulk_text(reply) else { return reply.to_vec() };
    let separator: &[u8] = if upstream.is_empty() { b"" } else { b"\r\n" };
    let resp = if reply.starts_with(b"=") { Resp::V3 } else { Resp::V2 };
    frame::verbatim_reply_from_bytes(&[upstream, separator, section.as_bytes()].concat(), resp)
}

/// Runs `COMMAND …`, adding the `LOCK.*` commands to the reply.
pub async fn run_command_introspection(conn: &mut Connection, command: &[u8], args: &[&[u8]]) -> SerialResult {
    let IntrospectionPlan::Rewrite { request, merge } = plan_introspection(args, conn.key().resp) else {
        return forward_stateless(conn, command).await;
    };
    let reply = conn.call_upstream(request).await?;
    conn.send_reply(&merge.rewrite(reply));
    Ok(())
}

/// Runs `ACL DELUSER` for the upstream's users, outside a transaction.
pub async fn run_deluser(conn: &mut Connection, command: &[u8], args: &[&[u8]]) -> SerialResult {
    // If the client is unauthenticated or its user is unknown, only its current link has the right permissions.
    if conn.auth.must_authenticate() || conn.is_user_unknown() {
        return forward_stateless(conn, command).await;
    }
    let reply = conn.run_admin_command(command).await?;
    match disconnect_deleted_users(&conn.client, args, &reply) {
        true => conn.reply_and_close(&reply).await?,
        false => conn.send_reply(&reply),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_section_is_appended_in_both_protocols() {
        assert_eq!(append_info_section(b"$0\r\n\r\n", "# L\r\n"), b"$5\r\n# L\r\n\r\n");
        assert_eq!(append_info_section(b"$5\r\n# A\r\n\r\n", "# L\r\n"), b"$12\r\n# A\r\n\r\n# L\r\n\r\n");
        assert_eq!(append_info_section(b"=9\r\ntxt:# A\r\n\r\n", "# L\r\n"), b"=16\r\ntxt:# A\r\n\r\n# L\r\n\r\n");
        assert_eq!(append_info_section(b"-NOPERM no\r\n", "# L\r\n"), b"-NOPERM no\r\n");
    }
}
