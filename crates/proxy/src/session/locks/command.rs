//! Runs a `LOCK.*` command as a step. A waiting call blocks only its own connection, like `BLPOP`.

use super::LockClient;
use super::permissions::check_lock_permission;
use super::wait::{await_lock_call, has_successor};
use crate::session::commands::{lock_config_reply, lock_help_reply, run_guard};
use crate::session::connection::Connection;
use crate::session::error::{StepError, StepResult};
use crate::wire::build_frame;
use lockgate_engine::LockReply;
use lockgate_resp::commands::lock_args::{LockCommand, LockRequest};
use lockgate_resp::commands::lock_permissions::required_permission;

/// The error for a client whose user, and therefore permissions, are unknown.
const UNKNOWN_USER_ERROR: &str = "NOPERM a failed HELLO may have changed this connection's user, and the upstream refuses \
                            ACL WHOAMI and CLIENT LIST; authenticate again";

impl LockClient {
    /// The client must be authenticated, and have no pending replies.
    pub async fn run_command(&mut self, conn: &mut Connection, command: &[u8], args: &[&[u8]]) -> StepResult {
        let request = LockRequest::parse(args).map_err(StepError::reply)?;
        if conn.is_user_unknown() {
            return Err(StepError::reply(UNKNOWN_USER_ERROR));
        }
        if conn.auth().account().is_none()
            && let Some(needed) = required_permission(&request)
        {
            conn.while_connected(Box::pin(check_lock_permission(conn.worker(), conn.auth(), args[0], needed)))
                .await??;
        }
        let reply = match request {
            LockRequest::Engine(call) => Box::pin(self.call_engine(conn, command, call)).await?,
            LockRequest::Guard(guard) => return Box::pin(run_guard(conn, guard)).await,
            LockRequest::Config(request) => {
                conn.while_connected(Box::pin(lock_config_reply(conn.client(), conn.auth(), request))).await?
            }
            LockRequest::Help => lock_help_reply(),
        };
        let reply = build_frame(|out| reply.encode(conn.key().resp, out));
        conn.send_reply(&reply);
        Ok(())
    }

    async fn call_engine(&mut self, conn: &mut Connection, command: &[u8], call: LockCommand) -> StepResult<LockReply> {
        let (may_wait, context) = (call.may_wait(), self.request_context(conn.client(), conn.auth()));
        let (lock_service, output) = (conn.worker().lock_service().clone(), conn.client().output().clone());
        // If the client has disconnected when the grant arrives, the lock goes to the next waiter.
        let is_connected = move || !(may_wait && output.peer_has_closed());
        let call = Box::pin(lock_service.run_if_connected(&context, call, is_connected));
        match await_lock_call(conn, call, may_wait.then_some(command), None).await? {
            Some(LockReply::Nil | LockReply::Error(_)) if may_wait && has_successor(conn.worker()) => {
                Err(StepError::Disconnected)
            }
            reply => Ok(reply.unwrap_or(LockReply::Nil)),
        }
    }
}
