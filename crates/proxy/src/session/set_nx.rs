//! Recognizes `SET … NX` and `SETNX` on lock keys, at almost no cost for other `SET` commands. A call that may wait runs as a step, and the
//! others are pipelined ([`super::pipelined_locks`]).

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use super::dedicated::noop_write;
use super::{Disconnected, Session};
use lockgate_acl::ClientPermissions;
use lockgate_core::domain::{LockKey, Resp};
use lockgate_engine::{Rule, RuleEffect, Rules};
use lockgate_resp::commands::lock_scripts::{ScriptCall, is_eval_command};
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_resp::commands::{ArgDependent, CommandTable, DedicatedReason, Handling};
use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_resp::protocol::frame::decode;
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_upstream::call::Caller;
use lockgate_upstream::connect::{Identity, LinkKey};
use lockgate_upstream::links::Links;
use lockgate_upstream::pools::Lane;
use lockgate_upstream::upstream_info::UpstreamInfo;

/// How often a call blocked by `CLIENT PAUSE` checks whether the pause has ended.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How a possible `SET NX` lock command is handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FilterDecision {
    /// The command is forwarded unchanged.
    Pass,
    /// The command matches a rule in shadow mode, so it is forwarded and observed.
    Shadow,
    /// The lock engine handles the command.
    Intercept,
}

/// Matches a client's commands against the lock rules. It is a snapshot, valid until the session's state changes.
pub(super) struct SetNxFilter {
    /// `None` if the client is unauthenticated, so that its commands are rejected anyway.
    rules: Option<Rc<Rules>>,
    identity: Identity,
    /// The client's permissions, if it is a Lockgate user.
    permissions: Option<Rc<ClientPermissions>>,
    /// Locks are decided by a majority of several masters.
    pub(super) is_quorum: bool,
    /// The key positions of commands. Only set on a quorum.
    pub(super) quorum_facts: Option<Rc<UpstreamInfo>>,
}

impl SetNxFilter {
    /// Classifies a complete multibulk command.
    pub(super) fn classify(&self, table: &CommandTable, command: &[u8], frame: &RequestFrame) -> FilterDecision {
        // The length check spares most commands a second table lookup.
        if !matches!(frame.name.len(), 3 | 4 | 5 | 7) {
            return FilterDecision::Pass;
        }
        match set_kind(table, &command[frame.name.clone()]) {
            Some(set_kind) => self.classify_set(set_kind, command, frame.args),
            None => FilterDecision::Pass,
        }
    }

    /// Classifies a complete command of a known `SET` kind. Most are ruled out by their argument count or key.
    pub(super) fn classify_set(&self, set_kind: ArgDependent, command: &[u8], arg_count: u32) -> FilterDecision {
        match self.matching_rule(set_kind, arg_count, command) {
            Some((rule, key)) if self.parse_call(set_kind, command).is_some() => match self.rule_status(rule, key) {
                RuleEffect::Enforced => FilterDecision::Intercept,
                RuleEffect::Shadow => FilterDecision::Shadow,
                RuleEffect::Disabled => FilterDecision::Pass,
            },
            _ => FilterDecision::Pass,
        }
    }

    /// Whether the incomplete command that starts with `bytes` could be intercepted.
    pub(super) fn may_intercept(&self, table: &CommandTable, name: &[u8], arg_count: u32, bytes: &[u8]) -> bool {
        let rule = set_kind(table, name).and_then(|set_kind| self.matching_rule(set_kind, arg_count, bytes));
        rule.is_some_and(|(rule, key)| self.rule_status(rule, key) == RuleEffect::Enforced)
    }

    /// The rule and the parsed call of a command that matches a rule in shadow mode.
    pub(super) fn shadowed_call<'a>(
        &self,
        table: &CommandTable,
        command: &'a [u8],
        frame: &RequestFrame,
    ) -> Option<(&Rule, SetNxArgs<'a>)> {
        let set_kind = set_kind(table, &command[frame.name.clone()])?;
        let (rule, _) = self.matching_rule(set_kind, frame.args, command)?;
        Some((rule, self.parse_call(set_kind, command)?))
    }

    /// The rule that matches the command's key, and that key.
    fn matching_rule<'a>(
        &self,
        set_kind: ArgDependent,
        arg_count: u32,
        command: &'a [u8],
    ) -> Option<(&Rule, &'a [u8])> {
        // Rule out a `SET` without options first: it is the most common write, and cannot have `NX`.
        let has_valid_arity = match set_kind {
            ArgDependent::Set => arg_count >= 4,
            ArgDependent::LockScript => arg_count >= 5,
            _ => arg_count == 3,
        };
        if !has_valid_arity || self.rules.is_none() {
            return None;
        }
        let key = args(command).nth(key_index(set_kind == ArgDependent::LockScript))?;
        self.find_rule(key).filter(|rule| self.is_quorum || !rule.barge).map(|rule| (rule, key))
    }

    /// The rule's status for `key`. On a quorum every rule is active, because no single master can decide a lock.
    fn rule_status(&self, rule: &Rule, key: &[u8]) -> RuleEffect {
        if self.is_quorum { RuleEffect::Enforced } else { rule.effect(key) }
    }

    /// The rules, if a quorum decides about their keys. It does so for every user, because any of them can name another's lock.
    pub(super) fn quorum_rules(&self) -> Option<&Rules> {
        self.rules.as_deref().filter(|_| self.is_quorum)
    }

    /// Parses `command` as an intercepted `SET NX`, and returns it with its rule.
    pub(super) fn plain_call<'a>(&self, command: &'a [u8], frame: &RequestFrame) -> Option<(&Rule, SetNxArgs<'a>)> {
        // No `LOCK.*` command has a name this short.
        let set_kind = match frame.name.len() {
            3 => ArgDependent::Set,
            5 => ArgDependent::SetNx,
            _ => return None,
        };
        let (rule, key) = self.matching_rule(set_kind, frame.args, command)?;
        let is_intercepted = self.rule_status(rule, key) == RuleEffect::Enforced;
        self.parse_call(set_kind, command).filter(|_| is_intercepted).map(|call| (rule, call))
    }

    fn parse_call<'a>(&self, set_kind: ArgDependent, command: &'a [u8]) -> Option<SetNxArgs<'a>> {
        match set_kind {
            ArgDependent::Set => SetNxArgs::parse_set(args(command).skip(1)),
            ArgDependent::LockScript => self.script_call(command).map(|script| script.call),
            _ => SetNxArgs::parse_setnx(args(command).skip(1)),
        }
    }

    fn script_call<'a>(&self, command: &'a [u8]) -> Option<ScriptCall<'a>> {
        self.rules.as_ref()?.scripts().parse_call(args(command))
    }

    fn find_rule(&self, key: &[u8]) -> Option<&Rule> {
        let user =
            self.permissions.as_ref().map_or_else(|| user(&self.identity), |permissions| permissions.user().name());
        self.rules.as_ref()?.find(key, user)
    }
}

/// The index of the key argument: after the command name, or after a script and its key count.
fn key_index(is_script: bool) -> usize {
    if is_script { 3 } else { 1 }
}

/// The upstream user name for `identity`.
pub(super) fn user(identity: &Identity) -> &[u8] {
    match identity {
        Identity::Named(credentials) => credentials.name(),
        Identity::Anonymous | Identity::Unauthenticated | Identity::Service | Identity::Mirrored(_) => b"default",
    }
}

fn set_kind(table: &CommandTable, name: &[u8]) -> Option<ArgDependent> {
    if matches!(name.len(), 4 | 7) {
        return is_eval_command(name).then_some(ArgDependent::LockScript);
    }
    match table.find(name)?.handling {
        Handling::ByArgs(set_kind @ (ArgDependent::Set | ArgDependent::SetNx)) => Some(set_kind),
        _ => None,
    }
}

impl Session {
    /// Creates the filter for the session's current identity and rules.
    pub(super) fn set_nx_filter(&self) -> SetNxFilter {
        let rules = (!self.must_authenticate()).then(|| self.worker.rules());
        let is_quorum = self.worker.router().is_quorum();
        SetNxFilter {
            rules,
            identity: self.link_key.identity.clone(),
            permissions: self.account.as_ref().map(|account| account.permissions().clone()),
            is_quorum,
            quorum_facts: is_quorum.then(|| self.worker.links().upstream_info()),
        }
    }

    /// Waits for pending replies, then runs an intercepted `SET NX`. Returns `false` if it must be forwarded unchanged, for example inside
    /// a transaction.
    pub(super) async fn intercept(
        &mut self,
        filter: &SetNxFilter,
        command: &[u8],
        frame: &RequestFrame,
    ) -> Result<bool, Disconnected> {
        let facts = self.worker.links().upstream_info();
        let Some(set_kind) = set_kind(&facts.table, &command[frame.name.clone()]) else { return Ok(false) };
        if self
            .dedicated
            .as_ref()
            .is_some_and(|dedicated| dedicated.state.is_state_known() && !dedicated.may_intercept())
        {
            return Ok(false);
        }
        // A pending reply may open or close a transaction, or end a subscription.
        self.drain().await?;
        if self
            .dedicated
            .as_ref()
            .is_some_and(|dedicated| !dedicated.may_intercept() || dedicated.state.is_pubsub_only())
        {
            return Ok(false);
        }
        Box::pin(self.check_admission()).await?;
        if self.must_authenticate() {
            return Ok(false);
        }
        let Some(call) = filter.parse_call(set_kind, command) else { return Ok(false) };
        let Some(rule) = filter.find_rule(call.key) else { return Ok(false) };
        if set_kind == ArgDependent::LockScript && Box::pin(self.check_held_by_token(filter, command)).await? {
            return Ok(false);
        }
        if Box::pin(self.wait_out_pause(command)).await? {
            return Ok(true);
        }
        if filter.is_quorum && Box::pin(self.is_taken_by_data(call.key, call.value)).await? {
            self.refuse_set_nx(call.form);
            return Ok(true);
        }
        self.set_nx(rule, &call).await?;
        Ok(true)
    }

    /// Returns whether a lock script's key is already held under the script's token. Such a script lets its holder acquire again.
    async fn check_held_by_token(&mut self, filter: &SetNxFilter, command: &[u8]) -> Result<bool, Disconnected> {
        let Some(ScriptCall { call, token: Some(token) }) = filter.script_call(command) else { return Ok(false) };
        if filter.is_quorum {
            let (context, key) = (self.request_context(), LockKey::new(self.link_key.db, call.key));
            let lock_service = self.worker.lock_service().clone();
            let held = self.while_connected(async move { lock_service.read_lock_value(&context, &key).await }).await?;
            return Ok(!token.is_empty() && held.is_some_and(|held| held.starts_with(token)));
        }
        let last = token.len().saturating_sub(1).to_string();
        let mut request = Vec::new();
        encode_command(&[b"GETRANGE", call.key, b"0", last.as_bytes()], &mut request);
        let pending_reply = self.request_context().caller.call(request);
        let reply = self.while_connected(pending_reply).await?;
        let held =
            reply.ok().and_then(|reply| decode(&reply).ok().and_then(|held| held.as_bytes().map(<[u8]>::to_vec)));
        Ok(!token.is_empty() && held.as_deref() == Some(token))
    }

    /// Waits until `CLIENT PAUSE` ends, because a blocked write would delay every session on its link. A client without permission for the
    /// command gets the error immediately, as in Redis, and `true` is returned.
    async fn wait_out_pause(&mut self, command: &[u8]) -> Result<bool, Disconnected> {
        let registry = self.worker.registry().clone();
        if !registry.is_paused() {
            return Ok(false);
        }
        let mut permission_check =
            pin!(check_permission_during_pause(self.worker.links(), self.link_key.clone(), command.to_vec()));
        // `CLIENT PAUSE … ALL` also blocks a new link, so the permission cannot be checked.
        let mut is_checked = registry.is_all_paused();
        while registry.is_paused() {
            if let Some(pause_count) = registry.start_pause_probe() {
                self.probe_pause_end(pause_count);
            }
            // Another client is waiting to redirect its invalidations here.
            if self.dedicated.is_none() && self.client_info().needs_dedicated_link() {
                Box::pin(self.switch_to_dedicated(DedicatedReason::Tracking)).await?;
            }
            let next_poll = async {
                tokio::select! {
                    biased;
                    reply = &mut permission_check, if !is_checked => reply,
                    () = tokio::time::sleep(PAUSE_POLL_INTERVAL) => None,
                }
            };
            if let Some(reply) = self.while_connected(next_poll).await? {
                is_checked = true;
                if reply.starts_with(b"-NOPERM") {
                    if let Some(dedicated) = self.dedicated.as_mut() {
                        dedicated.consume_pending_caching();
                    }
                    self.send_reply(&reply);
                    return Ok(true);
                }
            }
            if self.io.peer_has_closed() {
                return Err(Disconnected);
            }
        }
        Ok(false)
    }

    /// Detects a pause that was ended directly on the upstream, by sending a no-op write that completes when the pause ends. Only other
    /// probes share its links.
    fn probe_pause_end(&self, pause_count: u64) {
        let (router, registry) = (self.worker.router(), self.worker.registry().clone());
        let key = LinkKey { identity: Identity::Service, db: router.default_db(), resp: Resp::V2 };
        let probe = router.caller(key, Lane::Scripts).call(noop_write());
        tokio::task::spawn_local(async move {
            if probe.await.is_ok_and(|reply| reply.starts_with(b":")) {
                registry.finish_pause_probe(pause_count);
            }
        });
    }
}

/// Sends a write during a pause, which gets an immediate reply only if it is denied. It is queued in a transaction that is never executed,
/// in case the pause ends. If the client may not run `MULTI`, it is sent only after `ACL DRYRUN` shows a denial.
async fn check_permission_during_pause(links: Rc<Links>, key: LinkKey, command: Vec<u8>) -> Option<Vec<u8>> {
    if let Ok(mut link) = links.try_take_dedicated(&key).await {
        let is_queued = link.request(b"*1\r\n$5\r\nMULTI\r\n").await.is_ok_and(|reply| reply == b"+OK\r\n");
        if (is_queued || denied_by_dry_run(&links, &key, &command).await)
            && let Ok(reply) = link.request(&command).await
        {
            return Some(reply);
        }
    }
    std::future::pending().await
}

async fn denied_by_dry_run(links: &Rc<Links>, key: &LinkKey, command: &[u8]) -> bool {
    let argv: Vec<&[u8]> = [&b"ACL"[..], b"DRYRUN", user(&key.identity)].into_iter().chain(args(command)).collect();
    let mut request = Vec::new();
    encode_command(&argv, &mut request);
    let reply = links.caller(&links.service_pool(links.default_db())).call(request).await;
    // `ACL DRYRUN` returns a bulk string for a denial, and `+OK` otherwise.
    reply.is_ok_and(|reply| reply.starts_with(b"$"))
}
