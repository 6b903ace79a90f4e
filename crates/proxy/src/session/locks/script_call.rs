//! Runs a lock script that may have to be refused or delayed for the key's pollers.

use super::LockClient;
use super::wait::drive_serially;
use crate::session::auth::{check_auth_required, is_wrong_password};
use crate::session::{Connection, SerialError, SerialResult};
use lockgate_engine::{LockScriptCall, StopWaiting};
use lockgate_resp::protocol::unavailable::{CommandOutcome, unavailable_with_outcome};
use lockgate_upstream::call::CallError;
use lockgate_upstream::links::pools::Lane;

impl LockClient {
    /// Runs a lock script that depends on its key's pollers, after all earlier replies. Returns `false` if it has to be forwarded instead.
    pub async fn run_lock_script(
        &mut self,
        conn: &mut Connection,
        command: &[u8],
        call: &LockScriptCall,
    ) -> SerialResult<bool> {
        conn.drain_replies().await?;
        check_auth_required(conn).await?;
        if conn.dedicated().is_some_and(|dedicated| !dedicated.may_divert_script())
            || conn.auth.must_authenticate()
            || conn.worker().shared.client_pause.are_writes_paused()
        {
            return Ok(false);
        }
        let context = self.request_context(conn);
        let stop_waiting = StopWaiting::default();
        let caller = conn.worker().router.caller(conn.key().clone(), Lane::Scripts);
        self.has_used_blocking_command = false;
        let run = call.run(&context, (command, &caller), conn.key().resp, &stop_waiting);
        let (waiting_command, stop_waiting) = call.may_be_delayed().then_some((command, &stop_waiting)).unzip();
        if let Some(dedicated) = conn.dedicated_mut() {
            dedicated.record_other_link_write();
        }
        let (why, outcome) = match drive_serially(conn, run, waiting_command, stop_waiting).await? {
            // The script has not run. Forwarded, it gets a link that is still logged in, or closes the connection.
            Some(Ok(reply))
                if is_wrong_password(&reply) && conn.worker().links().has_expired_credentials(conn.key()) =>
            {
                return Ok(false);
            }
            Some(Ok(reply)) => {
                conn.send_reply(&reply);
                return Ok(true);
            }
            None => return Err(SerialError::reply("UNBLOCKED client unblocked via CLIENT UNBLOCK")),
            Some(Err(CallError::Unavailable(why))) => (why, CommandOutcome::NotRun),
            Some(Err(CallError::Lost(why))) => (why, CommandOutcome::MaybeRun),
        };
        Err(SerialError::Unavailable(unavailable_with_outcome(why, outcome)))
    }
}
