//! Runs an intercepted `SET NX`, `SETNX` or lock script as a step.

use std::cell::RefCell;

use super::LockClient;
use super::filter::{SetNxFilter, set_kind};
use super::pause::wait_out_pause;
use super::set_nx_call::{SetNxCall, set_nx_reply};
use super::set_nx_holds::{SetNxHold, check_holds};
use super::wait::{await_lock_call, has_successor};
use crate::session::auth::{Auth, check_admission};
use crate::session::client::Client;
use crate::session::connection::Connection;
use crate::session::error::{Disconnected, StepError, StepResult};
use crate::wire::{encoded, error_reply};
use lockgate_core::domain::LockKey;
use lockgate_core::testing::injected_bug;
use lockgate_engine::{Rule, RuleCounts, SetNx, SetNxAnswer, StopWaiting};
use lockgate_resp::commands::ArgDependent;
use lockgate_resp::commands::lock_scripts::ScriptCall;
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_resp::protocol::frame;
use lockgate_upstream::call::Caller;

impl LockClient {
    /// Waits for pending replies, then runs the intercepted `command`. Returns `false` if it must be forwarded unchanged, for example
    /// inside a transaction.
    pub async fn intercept(
        &mut self,
        conn: &mut Connection,
        filter: &SetNxFilter,
        command: &[u8],
        name: &[u8],
    ) -> StepResult<bool> {
        let Some(kind) = set_kind(&conn.worker().links().upstream_info().table, name) else { return Ok(false) };
        if conn.dedicated().is_some_and(|dedicated| dedicated.state().is_state_known() && !dedicated.may_intercept()) {
            return Ok(false);
        }
        // A pending reply may open or close a transaction, or end a subscription.
        conn.drain().await?;
        if conn.dedicated().is_some_and(|dedicated| !dedicated.may_intercept() || dedicated.modes().is_pubsub_only()) {
            return Ok(false);
        }
        Box::pin(check_admission(conn)).await?;
        let Some(call) = filter.parse_call(kind, command).filter(|_| !conn.auth().must_authenticate()) else {
            return Ok(false);
        };
        let Some(rule) = filter.find_rule(call.key) else { return Ok(false) };
        if kind == ArgDependent::LockScript && Box::pin(self.check_held_by_token(conn, filter, command)).await? {
            return Ok(false);
        }
        let mut early_reply = Box::pin(wait_out_pause(conn, command)).await?;
        if early_reply.is_none() && filter.is_quorum() && Box::pin(self.check_taken_by_data(conn, &call)).await? {
            early_reply = Some(set_nx_reply(call.form, false, conn.key().resp));
        }
        let Some(reply) = early_reply else { return self.run_set_nx(conn, command, rule, &call).await.map(|()| true) };
        if let Some(dedicated) = conn.dedicated_mut() {
            dedicated.consume_pending_caching();
        }
        conn.send_reply(&reply);
        Ok(true)
    }

    /// Returns whether a lock script's key is already held under the script's token. Such a script lets its holder acquire again.
    async fn check_held_by_token(
        &mut self,
        conn: &Connection,
        filter: &SetNxFilter,
        command: &[u8],
    ) -> Result<bool, Disconnected> {
        let Some(ScriptCall { call, token: Some(token) }) = filter.script_call(command) else { return Ok(false) };
        let context = self.request_context(conn.client(), conn.auth());
        if filter.is_quorum() {
            let key = LockKey::new(context.db, call.key);
            let held = conn.while_connected(conn.worker().lock_service().read_lock_value(&context, &key)).await?;
            return Ok(!token.is_empty() && held.is_some_and(|held| held.starts_with(token)));
        }
        let last = token.len().saturating_sub(1).to_string();
        let reply =
            conn.while_connected(context.caller.call(encoded(&[b"GETRANGE", call.key, b"0", last.as_bytes()]))).await?;
        Ok(!token.is_empty()
            && reply.is_ok_and(|reply| frame::decode(&reply).is_ok_and(|held| held.as_bytes() == Some(token))))
    }

    /// Returns whether the call finds data on the first master of a quorum, which a majority would overrule.
    async fn check_taken_by_data(&mut self, conn: &Connection, call: &SetNxArgs<'_>) -> Result<bool, Disconnected> {
        let (masters, key) = (self.master_callers(conn.client(), conn.auth()), LockKey::new(conn.key().db, call.key));
        conn.while_connected(conn.worker().lock_service().quorum().prepare_set_nx(&masters, &key, call.value)).await
    }

    /// Runs `args`, whose key `rule` identifies as a lock.
    async fn run_set_nx(
        &mut self,
        conn: &mut Connection,
        command: &[u8],
        rule: &Rule,
        args: &SetNxArgs<'_>,
    ) -> StepResult {
        RuleCounts::increment(&rule.counts.intercepted);
        self.collect_holds();
        let call = self.build_call(conn.client(), conn.auth(), rule, args);
        let (request, db, may_wait) = (&call.request, call.context.db, call.may_wait());
        let own_holds = match may_wait {
            true if rule.wait_while_holding => self.holds.for_key(db, args.key),
            // The newest hold is the most likely to be still held.
            true => self.holds.newest_first(),
            false => Vec::new(),
        };
        if may_wait && injected_bug("waiting-set-nx-blocks-shared-link") {
            let blpop = encoded(&[b"BLPOP", b"lockgate:wait", b"60"]);
            drop(call.links.caller(&call.links.pool(conn.key().clone())).call(blpop));
        }
        // A waiting call may be granted by another client's script, which does not count as its own write for `NOLOOP`.
        let hides_invalidation = !may_wait && start_hiding_invalidation(conn, args.key);
        let output = conn.client().output().clone();
        let is_connected = move || !(may_wait && output.peer_has_closed());
        let keys = [LockKey::from_shared_name(db, request.key.clone())];
        let request_record =
            call.lock_service.track_request(&keys, &request.value, &call.callers.by, request.terms.wait_ms);
        let stop_waiting = (may_wait && rule.yields).then_some(&call.stop_waiting);
        let running = Box::pin(call.run(own_holds, is_connected));
        let outcome = await_lock_call(conn, running, may_wait.then_some(command), stop_waiting).await;
        self.holds.forget(&call.ended_holds.take());
        if let Ok(Some(answer)) = &outcome {
            request_record.finish_set_nx(answer, request.lease);
        }
        let is_set = matches!(outcome, Ok(Some(SetNxAnswer::Set)));
        let reply = match outcome {
            Ok(Some(SetNxAnswer::NotSet)) if may_wait && has_successor(conn.worker()) => {
                return Err(StepError::Disconnected);
            }
            Ok(Some(SetNxAnswer::NotSent(line) | SetNxAnswer::Unknown(line))) => {
                return Err(StepError::Unavailable(line));
            }
            Ok(Some(SetNxAnswer::Error(line))) => error_reply(line),
            Ok(_) => set_nx_reply(args.form, is_set, conn.key().resp),
            Err(StepError::Reply(error)) => error,
            Err(error) => return Err(error),
        };
        if let Some(dedicated) = conn.dedicated_mut() {
            dedicated.record_write_elsewhere();
        }
        conn.send_reply(&reply);
        if hides_invalidation {
            Box::pin(finish_hiding_invalidation(conn, is_set)).await?;
        }
        if is_set && conn.worker().rules().have_waits() {
            self.record_hold(conn, SetNxHold::new(db, &request.key, &request.value)).await?;
        }
        Ok(())
    }

    fn build_call(&mut self, client: &Client, auth: &Auth, rule: &Rule, args: &SetNxArgs<'_>) -> SetNxCall {
        let lock_service = client.worker().lock_service().clone();
        let (mut terms, lease) = (lock_service.set_nx_terms(rule), lock_service.plain_lease(rule, args.lease));
        if self.holds.has_overflowed() {
            terms.wait_ms = 0;
        }
        SetNxCall {
            lock_service,
            links: client.worker().links(),
            identity: auth.key().identity.clone(),
            context: self.request_context(client, auth),
            callers: self.callers(client, auth).clone(),
            request: SetNx { key: args.key.into(), value: args.value.into(), lease, terms },
            form: args.form,
            is_authorized_upstream: auth.account().is_none(),
            stop_waiting: StopWaiting::default(),
            ended_holds: RefCell::default(),
        }
    }

    async fn record_hold(&mut self, conn: &Connection, hold: SetNxHold) -> Result<(), Disconnected> {
        if self.holds.is_full() {
            // Most tracked holds have ended unobserved, by a script or by expiry.
            let (links, all, ended) = (conn.worker().links(), self.holds.newest_first(), RefCell::default());
            conn.while_connected(Box::pin(check_holds(&links, &conn.key().identity, &all, &ended, false))).await?;
            self.holds.forget(&ended.into_inner());
        }
        self.holds.add(hold);
        Ok(())
    }
}

/// Hides the next invalidation of `key` if the client has `CLIENT TRACKING … NOLOOP` on. Returns whether it has.
fn start_hiding_invalidation(conn: &mut Connection, key: &[u8]) -> bool {
    let Some((client, dedicated)) = conn.client_and_dedicated() else { return false };
    let is_noloop = dedicated.modes().suppresses_own_invalidations(client.info().id);
    if is_noloop {
        dedicated.reader_mut().suppress_invalidation(key);
    }
    is_noloop
}

/// If this client did not write the key, a hidden push is delivered after all.
async fn finish_hiding_invalidation(conn: &mut Connection, was_written: bool) -> Result<(), Disconnected> {
    if was_written {
        // The write's invalidation arrives before the reply to this `PING`.
        conn.call_on_dedicated(&encoded(&[b"PING"])).await?;
    }
    let push = conn.dedicated_mut().and_then(|dedicated| dedicated.reader_mut().stop_suppressing());
    if let Some(push) = push.filter(|_| !was_written) {
        conn.client().output().push(&push);
    }
    Ok(())
}
