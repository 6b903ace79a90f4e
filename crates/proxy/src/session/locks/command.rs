//! Runs a `LOCK.*` command alone, after all earlier replies. A waiting call blocks only its own connection, like `BLPOP`.

use super::LockClient;
use super::filter::LockCommandFilter;
use super::observed::{Sender, read_around};
use super::permissions::{check_lock_permission, name_upstream};
use super::poll::run_poll;
use super::wait::run_lock_call_serially;
use crate::session::commands::{lock_help_reply, run_lock_guard};
use crate::session::{Connection, SerialError, SerialResult};
use crate::wire::{as_byte_slices, build_frame};
use lockgate_engine::{LockAnswer, LockReply, Request};
use lockgate_resp::commands::glob;
use lockgate_resp::commands::lock_args::{LockCommand, LockConfigArgs, LockGuardArgs, LockRequest};
use lockgate_resp::commands::lock_permissions::required_permission;
use lockgate_telemetry::events::AuditEvent;

/// The error for a client whose user, and therefore permissions, are unknown.
const UNKNOWN_USER_ERROR: &str = "NOPERM a failed HELLO may have changed this connection's user, and the upstream refuses \
                            ACL WHOAMI and CLIENT LIST; authenticate again";

impl LockClient {
    /// Runs the `LOCK.*` command that was parsed as `request`. The client must be authenticated, and have no pending replies.
    pub async fn run_command(
        &mut self,
        conn: &mut Connection,
        command: &[u8],
        name: &[u8],
        request: LockRequest,
    ) -> SerialResult {
        if conn.is_user_unknown() {
            return Err(SerialError::reply(UNKNOWN_USER_ERROR));
        }
        if required_permission(&request).is_some() {
            let check = check_lock_permission(&conn.auth, name, &request, |reason| name_upstream(conn, reason));
            conn.while_connected(Box::pin(check)).await??;
        }
        let answer = match request {
            LockRequest::Engine(call) => Box::pin(self.call_lock_engine(conn, command, call)).await?,
            LockRequest::Guard(guard) => return Box::pin(self.run_guard(conn, guard)).await,
            LockRequest::Config(args) => {
                LockAnswer::Reply(conn.while_connected(Box::pin(lock_config_reply(conn, args))).await?)
            }
            LockRequest::Poll { wait_ms } => LockAnswer::Reply(Box::pin(run_poll(conn, command, wait_ms)).await?),
            LockRequest::Help => LockAnswer::Reply(lock_help_reply()),
        };
        conn.send_reply(&build_frame(|out| answer.encode(conn.key().resp, out)));
        Ok(())
    }

    /// Runs `LOCK.GUARD`, whose command may itself write to a lock.
    async fn run_guard(&mut self, conn: &mut Connection, guard: LockGuardArgs) -> SerialResult {
        let lock_link = self.request_context(conn).client_link;
        let filter = LockCommandFilter::new(conn.worker(), &conn.auth);
        let sender = Sender { client: &conn.client, auth: &conn.auth, filter: &filter, dedicated: conn.dedicated() };
        if let Some(mut observation) = self.plan_guarded_write(&sender, &as_byte_slices(&guard.guarded_command))
            && self.wait_for_recovery(conn, &mut observation).await?
        {
            self.admit(conn, &mut observation, true).await?;
            return read_around(conn, vec![*observation], async |conn| run_lock_guard(conn, guard, &lock_link).await)
                .await;
        }
        run_lock_guard(conn, guard, &lock_link).await
    }

    async fn call_lock_engine(
        &mut self,
        conn: &mut Connection,
        command: &[u8],
        call: LockCommand,
    ) -> SerialResult<LockAnswer> {
        if let Err(error) = conn.client.admit_lock_command(&call) {
            return Ok(LockAnswer::Error(error));
        }

        let has_wait = call.has_wait();
        let output = conn.client.output.clone();
        let context = self.request_context(conn);
        // If the client has disconnected when the grant arrives, the lock goes to the next waiter.
        let is_connected = move || !(has_wait && output.peer_has_closed());
        let answer = run_lock_call_serially(
            conn,
            command,
            &context,
            Request::from_command(context.db, call),
            &is_connected,
            None,
        );
        Ok(answer.await?.unwrap_or(LockAnswer::Reply(LockReply::Nil)))
    }
}

/// Runs `LOCK.CONFIG`, which reads and changes the reloadable settings.
async fn lock_config_reply(conn: &Connection, request: LockConfigArgs) -> LockReply {
    let config = &conn.worker().shared.live_config;
    let (pairs, is_for_all) = match request {
        LockConfigArgs::Get(globs) => {
            let mut values = config.formatted_settings();
            values.retain(|(name, _)| globs.iter().any(|glob| glob::matches(glob, name.as_bytes())));
            let fields = values.into_iter().map(|(name, value)| (name, LockReply::Bulk(value.into_bytes())));
            return LockReply::Map(fields.collect());
        }
        LockConfigArgs::Set(pairs) => (pairs, false),
        LockConfigArgs::SetAll(pairs) => (pairs, true),
    };
    if let Err(message) = config.set(&pairs) {
        return LockReply::Error(format!("ERR {message}"));
    }
    let info = conn.info();
    let user = conn.auth.user().escape_ascii();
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
