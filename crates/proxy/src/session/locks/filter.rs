//! Recognizes the commands that concern lock keys, at almost no cost for other commands, and decides how each command is handled.

use std::rc::Rc;

use super::quorum::{CommandLockKeys, find_lock_keys, may_name_locks};
use crate::session::auth::{Auth, upstream_user};
use crate::wire::split_args;
use crate::worker::Worker;
use lockgate_acl::ClientPermissions;
use lockgate_engine::{Rule, RuleEffect, Rules};
use lockgate_resp::commands::lock_scripts::{ScriptCall, is_eval_command};
use lockgate_resp::commands::lock_writes::manages_scripts;
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_resp::commands::{
    ArgDependent, CommandTable, DedicatedReason, Handling, LocalCommand, is_reserved_channel, resolve,
};
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_upstream::connect::Identity;
use lockgate_upstream::upstream_info::UpstreamInfo;

/// How a possible `SET NX` lock command is handled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FilterDecision {
    /// The command is forwarded unchanged.
    Pass,
    /// The command matches a rule in shadow mode, so it is forwarded and observed.
    Shadow,
    /// The lock engine handles the command.
    Intercept,
}

/// Matches a client's commands against the lock rules. It is a snapshot, valid until the session's state changes.
pub struct SetNxFilter {
    /// `None` if the client is unauthenticated, so that its commands are rejected anyway.
    rules: Option<Rc<Rules>>,
    identity: Identity,
    /// The client's permissions, if it is a Lockgate user.
    permissions: Option<Rc<ClientPermissions>>,
    /// The key positions of commands. Only set on a quorum.
    quorum_info: Option<Rc<UpstreamInfo>>,
}

impl SetNxFilter {
    pub fn new(worker: &Worker, auth: &Auth) -> SetNxFilter {
        SetNxFilter {
            rules: (!auth.must_authenticate()).then(|| worker.rules()),
            identity: auth.key().identity.clone(),
            permissions: auth.account().map(|account| account.permissions().clone()),
            quorum_info: worker.router().is_quorum().then(|| worker.links().upstream_info()),
        }
    }

    /// Whether locks are decided by a majority of several masters.
    pub fn is_quorum(&self) -> bool {
        self.quorum_info.is_some()
    }

    /// How a session in its default state handles the complete `command`.
    pub fn handling(&self, table: &CommandTable, command: &[u8], frame: &RequestFrame) -> Handling {
        match self.single_master_handling(table, command, frame) {
            Handling::Shared | Handling::Script if self.needs_quorum(command) => {
                Handling::ByArgs(ArgDependent::LockWrite)
            }
            Handling::Shared if self.is_quorum() && is_ping_or_echo(&command[frame.name.clone()]) => {
                Handling::ByArgs(ArgDependent::AnyMaster)
            }
            handling => handling,
        }
    }

    /// How `command` is handled when one master has both the data and the locks.
    pub fn single_master_handling(&self, table: &CommandTable, command: &[u8], frame: &RequestFrame) -> Handling {
        let name = &command[frame.name.clone()];
        let Some(entry) = table.find(name) else { return Handling::Dedicated(DedicatedReason::Unknown) };
        // A matching command is left to the lock client, which intercepts it or counts it for shadow mode.
        let unless_lock = |kind, handling| match self.classify_set(kind, command, frame.args) {
            FilterDecision::Pass => handling,
            FilterDecision::Shadow | FilterDecision::Intercept => Handling::ByArgs(kind),
        };
        match entry.handling {
            Handling::ByArgs(kind @ (ArgDependent::Set | ArgDependent::SetNx)) => unless_lock(kind, Handling::Shared),
            Handling::Script if is_eval_command(name) => unless_lock(ArgDependent::LockScript, Handling::Script),
            // These run as a step, which hides the upstream's addresses.
            Handling::ByArgs(ArgDependent::HideAddresses) => entry.handling,
            Handling::ByArgs(kind @ (ArgDependent::Info | ArgDependent::Cluster)) => {
                match resolve(kind, &split_args(command)).0 {
                    Handling::Shared => Handling::ByArgs(ArgDependent::HideAddresses),
                    other => other,
                }
            }
            // `PUBLISH` is frequent, so it is inspected without collecting all arguments.
            Handling::ByArgs(ArgDependent::Publish) => match args(command).nth(1) {
                Some(channel) if is_reserved_channel(channel) => Handling::Local(LocalCommand::ReservedChannel),
                _ => Handling::Shared,
            },
            Handling::ByArgs(kind) => resolve(kind, &split_args(command)).0,
            handling => handling,
        }
    }

    /// Classifies a complete multibulk command.
    pub fn classify(&self, table: &CommandTable, command: &[u8], frame: &RequestFrame) -> FilterDecision {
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
    pub fn classify_set(&self, set_kind: ArgDependent, command: &[u8], arg_count: u32) -> FilterDecision {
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
    pub fn may_intercept(&self, table: &CommandTable, name: &[u8], arg_count: u32, bytes: &[u8]) -> bool {
        let rule = set_kind(table, name).and_then(|set_kind| self.matching_rule(set_kind, arg_count, bytes));
        rule.is_some_and(|(rule, key)| self.rule_status(rule, key) == RuleEffect::Enforced)
    }

    /// The rule and the parsed call of a command that matches a rule in shadow mode.
    pub fn shadowed_call<'a>(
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
        // In a script call, the key follows the script and the key count.
        let key = args(command).nth(if set_kind == ArgDependent::LockScript { 3 } else { 1 })?;
        self.find_rule(key).filter(|rule| self.is_quorum() || !rule.barge).map(|rule| (rule, key))
    }

    /// The rule's status for `key`. On a quorum every rule is active, because no single master can decide a lock.
    fn rule_status(&self, rule: &Rule, key: &[u8]) -> RuleEffect {
        if self.is_quorum() { RuleEffect::Enforced } else { rule.effect(key) }
    }

    /// The rules, if a quorum decides about their keys. It does so for every user, because any of them can name another's lock.
    pub fn quorum_rules(&self) -> Option<&Rules> {
        self.rules.as_deref().filter(|_| self.is_quorum())
    }

    /// Parses `command` as an intercepted `SET NX`, and returns it with its rule.
    pub fn plain_call<'a>(&self, command: &'a [u8], frame: &RequestFrame) -> Option<(&Rule, SetNxArgs<'a>)> {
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

    pub fn parse_call<'a>(&self, set_kind: ArgDependent, command: &'a [u8]) -> Option<SetNxArgs<'a>> {
        match set_kind {
            ArgDependent::Set => SetNxArgs::parse_set(args(command).skip(1)),
            ArgDependent::LockScript => self.script_call(command).map(|script| script.call),
            _ => SetNxArgs::parse_setnx(args(command).skip(1)),
        }
    }

    pub fn script_call<'a>(&self, command: &'a [u8]) -> Option<ScriptCall<'a>> {
        self.rules.as_ref()?.scripts().parse_call(args(command))
    }

    pub fn find_rule(&self, key: &[u8]) -> Option<&Rule> {
        let user = self
            .permissions
            .as_ref()
            .map_or_else(|| upstream_user(&self.identity), |permissions| permissions.user().name());
        self.rules.as_ref()?.find(key, user)
    }

    /// Whether a quorum has to route `command`.
    pub fn needs_quorum(&self, command: &[u8]) -> bool {
        self.is_quorum() && (is_script_management(command) || self.command_lock_keys(command).is_some())
    }

    /// Whether a quorum may have to route the incomplete command that starts with `bytes`.
    pub fn may_need_quorum(&self, table: &CommandTable, name: &[u8], bytes: &[u8]) -> bool {
        self.quorum_rules().is_some_and(|rules| may_name_locks(table, rules, name, bytes))
    }

    pub fn command_lock_keys(&self, command: &[u8]) -> Option<CommandLockKeys> {
        find_lock_keys(self.quorum_info.as_ref()?, self.quorum_rules()?, command)
    }
}

/// The kind of lock call that a command of this name can be.
pub fn set_kind(table: &CommandTable, name: &[u8]) -> Option<ArgDependent> {
    if matches!(name.len(), 4 | 7) {
        return is_eval_command(name).then_some(ArgDependent::LockScript);
    }
    match table.find(name)?.handling {
        Handling::ByArgs(set_kind @ (ArgDependent::Set | ArgDependent::SetNx)) => Some(set_kind),
        _ => None,
    }
}

/// These commands only test liveness, so any master of a quorum can answer them.
fn is_ping_or_echo(name: &[u8]) -> bool {
    name.len() == 4 && (name.eq_ignore_ascii_case(b"ping") || name.eq_ignore_ascii_case(b"echo"))
}

fn is_script_management(command: &[u8]) -> bool {
    let mut argv = args(command);
    argv.next().zip(argv.next()).is_some_and(|(name, subcommand)| manages_scripts(name, subcommand))
}
