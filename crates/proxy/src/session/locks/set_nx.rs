//! Runs an intercepted `SET NX`, `SETNX` or lock script alone, after all earlier replies.

use std::cell::RefCell;

use super::LockClient;
use super::callers::{LockCallers, SetNxExecution};
use super::filter::SetNxMatch;
use super::pause::{PauseOutcome, wait_out_client_pause};
use super::requester::{SessionRequester, SetNxWait};
use super::set_nx_holds::{SetNxHold, verify_set_nx_holds};
use super::wait::run_lock_call_serially;
use crate::session::auth::check_auth_required;
use crate::session::{Connection, Disconnected, SerialError, SerialResult};
use crate::wire::{build_frame, encoded};
use lockgate_core::domain::LockKey;
use lockgate_engine::{LockAnswer, Request, RuleCounts, StopWaiting};
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_resp::protocol::frame;

impl LockClient {
    /// Waits for pending replies, then runs the `SET NX` through the lock service. Returns `false` if the command must be forwarded
    /// unchanged instead, for example inside a transaction.
    pub async fn intercept_set_nx(
        &mut self,
        conn: &mut Connection,
        command: &[u8],
        found: &SetNxMatch<'_>,
    ) -> SerialResult<bool> {
        if conn
            .dedicated()
            .is_some_and(|dedicated| dedicated.state.has_only_stateless_pending() && !dedicated.may_answer_locally())
        {
            return Ok(false);
        }
        // A pending reply may open or close a transaction, or end a subscription.
        conn.drain_replies().await?;
        if conn
            .dedicated()
            .is_some_and(|dedicated| !dedicated.may_answer_locally() || dedicated.modes().is_pubsub_only())
        {
            return Ok(false);
        }
        check_auth_required(conn).await?;
        if conn.auth.must_authenticate() {
            return Ok(false);
        }
        if let Some(token) = found.owner_token
            && Box::pin(self.check_held_by_token(conn, found.args.key, token)).await?
        {
            return Ok(false);
        }
        if wait_out_client_pause(conn, command).await? == PauseOutcome::Denied {
            return Ok(true);
        }
        if !(conn.worker().router.is_quorum() && Box::pin(self.check_key_holds_data(conn, &found.args)).await?) {
            return self.run_set_nx(conn, command, found).await.map(|()| true);
        }
        let reply = build_frame(|out| LockAnswer::NotSet(found.args.syntax).encode(conn.key().resp, out));
        if let Some(dedicated) = conn.dedicated_mut() {
            dedicated.consume_client_caching();
        }
        conn.send_reply(&reply);
        Ok(true)
    }

    /// Returns whether `key` is already held with the owner `token`. The client's lock script then reacquires it, and runs unchanged.
    async fn check_held_by_token(&mut self, conn: &Connection, key: &[u8], token: &[u8]) -> Result<bool, Disconnected> {
        let context = self.request_context(conn);
        if conn.worker().router.is_quorum() {
            let key = LockKey::new(context.db, key);
            let held = conn.while_connected(conn.worker().lock_service().read_lock_value(&context, &key)).await?;
            return Ok(!token.is_empty() && held.is_some_and(|held| held.starts_with(token)));
        }
        let last = token.len().saturating_sub(1).to_string();
        let reply =
            conn.while_connected(context.client_link.call(encoded(&[b"GETRANGE", key, b"0", last.as_bytes()]))).await?;
        Ok(!token.is_empty()
            && reply.is_ok_and(|reply| frame::decode(&reply).is_ok_and(|held| held.as_bytes() == Some(token))))
    }

    /// Returns whether the key holds ordinary data on a quorum's data master. The other masters lack the key, and would grant the lock.
    async fn check_key_holds_data(&mut self, conn: &Connection, call: &SetNxArgs<'_>) -> Result<bool, Disconnected> {
        let masters = self.master_callers(conn);
        let key = LockKey::new(conn.key().db, call.key);
        conn.while_connected(conn.worker().lock_service().quorum_writes().prepare_set_nx(&masters, &key, call.value))
            .await
    }

    async fn run_set_nx(&mut self, conn: &mut Connection, command: &[u8], found: &SetNxMatch<'_>) -> SerialResult {
        let SetNxMatch { rule, args, .. } = found;
        RuleCounts::increment(&rule.counts.intercepted_set_nx);
        self.collect_set_nx_holds();
        let context = self.request_context(conn);
        let mut request = conn.worker().lock_service().set_nx_request(context.db, rule, args);
        if let Request::SetNx(_, set_nx) = &mut request {
            set_nx.follows_blocking_command = std::mem::take(&mut self.has_used_blocking_command) && set_nx.is_retry();
            // Do not wait if the connection may hold locks that are not tracked: it could not release them while waiting.
            if self.set_nx_holds.has_untracked_holds {
                set_nx.wait_ms = 0;
            }
        }
        let wait = request.may_wait().then(|| self.prepare_set_nx_wait(conn, found));
        // `NOLOOP` hides only a client's own writes. A waiting call may be granted by another client's script, so hide nothing then.
        let hides_invalidation = wait.is_none()
            && conn
                .backend
                .dedicated_mut()
                .is_some_and(|backend| self.hide_own_invalidation(&conn.client, backend, args.key));
        let callers = LockCallers::get_or_refresh(&mut self.callers, &conn.client, &conn.auth).clone();
        let requester = SessionRequester::new(conn.worker(), &callers, wait.as_ref());
        let stop_waiting = wait.as_ref().filter(|_| rule.stops_wait_on_command).map(|wait| &wait.stop_waiting);
        let outcome = run_lock_call_serially(conn, command, &context, request, &requester, stop_waiting).await;
        if let Some(wait) = &wait {
            self.set_nx_holds.remove_ended(&wait.ended_holds.take());
        }
        if matches!(outcome, Ok(Some(LockAnswer::Set { .. } | LockAnswer::NotSet(_))))
            && callers.set_nx_execution.get() == SetNxExecution::Unknown
        {
            callers.set_nx_execution.set(SetNxExecution::LockEngine);
        }
        let (reply, hold) = match outcome.map(|answer| answer.unwrap_or(LockAnswer::NotSet(args.syntax))) {
            Ok(answer) => (build_frame(|out| answer.encode(conn.key().resp, out)), SetNxHold::from_answer(&answer)),
            Err(SerialError::Reply(error)) => (error, None),
            Err(error) => return Err(error),
        };
        if let Some(dedicated) = conn.dedicated_mut() {
            dedicated.record_other_link_write();
        }
        conn.send_reply(&reply);
        if hides_invalidation {
            Box::pin(self.stop_hiding_invalidations(conn, hold.is_some().then_some(args.key))).await?;
        }
        if let Some(hold) = hold.filter(|_| conn.worker().lock_service().lock_key_rules().lets_set_nx_wait()) {
            self.record_hold(conn, hold).await?;
        }
        Ok(())
    }

    fn prepare_set_nx_wait(&mut self, conn: &Connection, found: &SetNxMatch<'_>) -> SetNxWait {
        SetNxWait {
            output: conn.client.output.clone(),
            identity: conn.key().identity.clone(),
            stop_waiting: StopWaiting::default(),

            own_holds: match found.rule.wait_while_holding {
                true => self.set_nx_holds.for_key(conn.key().db, found.args.key),
                // The newest hold is the most likely to be still held.
                false => self.set_nx_holds.newest_first(),
            },
            ended_holds: RefCell::default(),
        }
    }

    async fn record_hold(&mut self, conn: &Connection, hold: SetNxHold) -> Result<(), Disconnected> {
        if self.set_nx_holds.is_full() {
            // Make room: most recorded locks were released by a script or have expired without Lockgate noticing.
            let links = conn.worker().links();
            let all = self.set_nx_holds.newest_first();
            let ended = RefCell::default();
            conn.while_connected(Box::pin(verify_set_nx_holds(&links, &conn.key().identity, &all, &ended, false)))
                .await?;
            self.set_nx_holds.remove_ended(&ended.into_inner());
        }
        self.set_nx_holds.add(hold);
        Ok(())
    }
}
