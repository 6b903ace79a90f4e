//! Runs an intercepted `SET NX`, `SETNX` or lock script alone, after all earlier replies.

use std::cell::RefCell;

use super::LockClient;
use super::callers::{LockCallers, SetNxPath};
use super::filter::SetNxMatch;
use super::pause::wait_out_pause;
use super::requester::{SessionRequester, SetNxWait};
use super::set_nx_holds::{SetNxHold, check_holds};
use super::wait::run_as_step;
use crate::session::auth::check_admission;
use crate::session::{Connection, Disconnected, StepError, StepResult};
use crate::wire::{build_frame, encoded};
use lockgate_core::domain::LockKey;
use lockgate_core::testing::injected_bug;
use lockgate_engine::{Answer, Request, RuleCounts, StopWaiting};
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_resp::protocol::frame;
use lockgate_upstream::call::Caller;

impl LockClient {
    /// Waits for pending replies, then runs the `SET NX` through the lock service. Returns `false` if the command must be forwarded
    /// unchanged instead, for example inside a transaction.
    pub async fn intercept(
        &mut self,
        conn: &mut Connection,
        command: &[u8],
        found: &SetNxMatch<'_>,
    ) -> StepResult<bool> {
        if conn.dedicated().is_some_and(|dedicated| dedicated.state.is_state_known() && !dedicated.may_intercept()) {
            return Ok(false);
        }
        // A pending reply may open or close a transaction, or end a subscription.
        conn.drain().await?;
        if conn.dedicated().is_some_and(|dedicated| !dedicated.may_intercept() || dedicated.modes().is_pubsub_only()) {
            return Ok(false);
        }
        check_admission(conn).await?;
        if conn.auth.must_authenticate() {
            return Ok(false);
        }
        if let Some(token) = found.token
            && Box::pin(self.check_held_by_token(conn, found.args.key, token)).await?
        {
            return Ok(false);
        }
        let is_paused = conn.worker().shared.pause.is_paused();
        let mut early_reply = if is_paused { Box::pin(wait_out_pause(conn, command)).await? } else { None };
        if early_reply.is_none()
            && conn.worker().router.is_quorum()
            && Box::pin(self.check_taken_by_data(conn, &found.args)).await?
        {
            early_reply = Some(build_frame(|out| Answer::NotSet(found.args.form).encode(conn.key().resp, out)));
        }
        let Some(reply) = early_reply else { return self.run_set_nx(conn, command, found).await.map(|()| true) };
        if let Some(dedicated) = conn.dedicated_mut() {
            dedicated.consume_pending_caching();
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
            conn.while_connected(context.caller.call(encoded(&[b"GETRANGE", key, b"0", last.as_bytes()]))).await?;
        Ok(!token.is_empty()
            && reply.is_ok_and(|reply| frame::decode(&reply).is_ok_and(|held| held.as_bytes() == Some(token))))
    }

    /// Returns whether the key holds ordinary data on a quorum's data master. The other masters lack the key, and would grant the lock.
    async fn check_taken_by_data(&mut self, conn: &Connection, call: &SetNxArgs<'_>) -> Result<bool, Disconnected> {
        let (masters, key) = (self.master_callers(conn), LockKey::new(conn.key().db, call.key));
        conn.while_connected(conn.worker().lock_service().quorum().prepare_set_nx(&masters, &key, call.value)).await
    }

    async fn run_set_nx(&mut self, conn: &mut Connection, command: &[u8], found: &SetNxMatch<'_>) -> StepResult {
        let SetNxMatch { rule, args, .. } = found;
        RuleCounts::increment(&rule.counts.intercepted);
        self.collect_holds();
        let context = self.request_context(conn);
        let mut request = conn.worker().lock_service().set_nx_request(context.db, rule, args);
        // Do not wait if the connection may hold locks that are not tracked: it could not release them while waiting.
        if let (Request::SetNx(_, set_nx), true) = (&mut request, self.holds.has_overflowed) {
            set_nx.wait_ms = 0;
        }
        let wait = request.may_wait().then(|| self.prepare_wait(conn, found));
        // `NOLOOP` hides only a client's own writes. A waiting call may be granted by another client's script, so hide nothing then.
        let hides_invalidation = wait.is_none() && start_hiding_invalidation(conn, args.key);
        let callers = LockCallers::current(&mut self.callers, &conn.client, &conn.auth).clone();
        let requester = SessionRequester::new(conn.worker(), &callers, wait.as_ref());
        let stop_waiting = wait.as_ref().filter(|_| rule.yields).map(|wait| &wait.stop);
        let outcome = run_as_step(conn, command, &context, request, &requester, stop_waiting).await;
        if let Some(wait) = &wait {
            self.holds.forget(&wait.ended_holds.take());
        }
        if matches!(outcome, Ok(Some(Answer::Set { .. } | Answer::NotSet(_))))
            && callers.set_nx_path.get() == SetNxPath::Unknown
        {
            callers.set_nx_path.set(SetNxPath::LockEngine);
        }
        let (reply, hold) = match outcome.map(|answer| answer.unwrap_or(Answer::NotSet(args.form))) {
            Ok(answer) => (build_frame(|out| answer.encode(conn.key().resp, out)), SetNxHold::from_answer(&answer)),
            Err(StepError::Reply(error)) => (error, None),
            Err(error) => return Err(error),
        };
        if let Some(dedicated) = conn.dedicated_mut() {
            dedicated.record_write_elsewhere();
        }
        conn.send_reply(&reply);
        if hides_invalidation {
            Box::pin(finish_hiding_invalidation(conn, hold.is_some())).await?;
        }
        if let Some(hold) = hold.filter(|_| conn.worker().lock_service().lock_keys().have_waits()) {
            self.record_hold(conn, hold).await?;
        }
        Ok(())
    }

    fn prepare_wait(&self, conn: &Connection, found: &SetNxMatch<'_>) -> SetNxWait {
        if injected_bug("waiting-set-nx-blocks-shared-link") {
            let (links, blpop) = (conn.worker().links(), encoded(&[b"BLPOP", b"lockgate:wait", b"60"]));
            drop(links.caller(&links.pool(conn.key().clone())).call(blpop));
        }
        SetNxWait {
            output: conn.client.output.clone(),
            identity: conn.key().identity.clone(),
            stop: StopWaiting::default(),
            own_holds: match found.rule.wait_while_holding {
                true => self.holds.for_key(conn.key().db, found.args.key),
                // The newest hold is the most likely to be still held.
                false => self.holds.newest_first(),
            },
            ended_holds: RefCell::default(),
        }
    }

    async fn record_hold(&mut self, conn: &Connection, hold: SetNxHold) -> Result<(), Disconnected> {
        if self.holds.is_full() {
            // Make room: most recorded locks were released by a script or have expired without Lockgate noticing.
            let (links, all, ended) = (conn.worker().links(), self.holds.newest_first(), RefCell::default());
            conn.while_connected(Box::pin(check_holds(&links, &conn.key().identity, &all, &ended, false))).await?;
            self.holds.forget(&ended.into_inner());
        }
        self.holds.add(hold);
        Ok(())
    }
}

/// Hides the next invalidation of `key` if the client has `CLIENT TRACKING … NOLOOP` on. Returns whether hiding has started.
fn start_hiding_invalidation(conn: &mut Connection, key: &[u8]) -> bool {
    let Some(dedicated) = conn.backend.dedicated_mut() else { return false };
    let is_noloop = dedicated.modes().suppresses_own_invalidations(conn.client.info().id);
    if is_noloop {
        dedicated.reader.suppress_invalidation(key);
    }
    is_noloop
}

/// Stops hiding the invalidation. If this client did not write the key, an invalidation that was hidden is sent now.
async fn finish_hiding_invalidation(conn: &mut Connection, was_written: bool) -> Result<(), Disconnected> {
    if was_written {
        // The write's invalidation arrives before the reply to this `PING`.
        conn.call_on_dedicated(&encoded(&[b"PING"])).await?;
    }
    let push = conn.dedicated_mut().and_then(|dedicated| dedicated.reader.stop_suppressing());
    if let Some(push) = push.filter(|_| !was_written) {
        conn.client.output.push(&push);
    }
    Ok(())
}
