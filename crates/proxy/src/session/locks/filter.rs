//! Recognizes the commands that concern lock keys, at almost no cost for other commands, and decides how each command is handled.

use std::rc::Rc;

use super::quorum::{CommandLockKeys, find_lock_keys, find_unnamed_lock, may_contain_lock_keys};
use crate::session::auth::{SessionAuth, upstream_user};
use crate::wire::split_args;
use crate::worker::Worker;
use lockgate_acl::ClientPermissions;
use lockgate_core::domain::{Db, SetNxExpiry};
use lockgate_engine::{LockKeyRule, LockKeyRules, RuleEffect, WriteCommand, WriteObserver};
use lockgate_resp::commands::lock_scripts::{LockScriptCall, is_eval_command};
use lockgate_resp::commands::lock_writes::loads_or_removes_scripts;
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_resp::commands::{
    ArgDependent, CommandEntry, CommandTable, DedicatedReason, Handling, LocalCommand, is_reserved_channel,
    resolve_handling,
};
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_upstream::connect::Identity;
use lockgate_upstream::links::upstream_info::UpstreamInfo;

/// How a session on shared links handles a command.
pub enum Route<'a> {
    /// The lock client intercepts the command, or observes it in shadow mode.
    SetNx(SetNxMatch<'a>),
    /// The command may need several masters of a quorum. If the data master alone is enough, this handling applies.
    Quorum(Handling),
    Other(Handling),
}

/// A parsed `SET NX`, `SETNX` or lock script whose key matches a lock rule.
pub struct SetNxMatch<'a> {
    pub rule: &'a LockKeyRule,
    pub args: SetNxArgs<'a>,
    /// The owner token, if the command is a lock script that lets its holder acquire again.
    pub owner_token: Option<&'a [u8]>,
    /// The rule is in shadow mode, so the command is forwarded and observed.
    pub is_shadow_mode: bool,
}

/// Matches a client's commands against the lock rules. It is a snapshot, valid until the session's state changes.
pub struct LockCommandFilter {
    /// `None` if the client is unauthenticated, so that its commands are rejected anyway.
    rules: Option<Rc<LockKeyRules>>,
    identity: Identity,
    /// The client's permissions, if it is a Lockgate user.
    permissions: Option<Rc<ClientPermissions>>,
    worker: Rc<Worker>,
    upstream: Rc<UpstreamInfo>,
    db: Db,
    is_quorum: bool,
}

impl LockCommandFilter {
    pub fn new(worker: &Rc<Worker>, auth: &SessionAuth) -> LockCommandFilter {
        LockCommandFilter {
            rules: (!auth.must_authenticate()).then(|| worker.lock_key_rules()),
            identity: auth.key().identity.clone(),
            permissions: auth.account().map(|account| account.permissions.clone()),
            worker: worker.clone(),
            upstream: worker.links().upstream_info(),
            db: auth.key().db,
            is_quorum: worker.router.is_quorum(),
        }
    }

    /// Whether locks are decided by a majority of several masters.
    pub fn is_quorum(&self) -> bool {
        self.is_quorum
    }

    #[inline]
    pub fn upstream(&self) -> &UpstreamInfo {
        &self.upstream
    }

    /// Decides how the complete `command` is handled. `entry` is its entry in the command table.
    pub fn route<'a>(&'a self, entry: Option<&CommandEntry>, command: &'a [u8], frame: &RequestFrame) -> Route<'a> {
        let name = &command[frame.name_range.clone()];
        let Some(entry) = entry else { return Route::Other(Handling::Dedicated(DedicatedReason::Unknown)) };
        let handling = match entry.handling {
            Handling::ByArgs(kind @ (ArgDependent::Set | ArgDependent::SetNx)) => {
                match self.parse_set_nx(kind, command, frame.arg_count) {
                    Some(found) => return Route::SetNx(found),
                    None => Handling::Shared,
                }
            }
            Handling::Script if is_eval_command(name) => {
                match self.parse_set_nx(ArgDependent::LockScript, command, frame.arg_count) {
                    Some(found) => return Route::SetNx(found),
                    None => Handling::Script,
                }
            }
            // These commands bypass the fast path, so that Lockgate can hide the upstream's addresses in their replies.
            Handling::ByArgs(ArgDependent::HideAddresses) => entry.handling,
            Handling::ByArgs(kind @ (ArgDependent::Info | ArgDependent::Cluster)) => {
                match resolve_handling(kind, &split_args(command)).0 {
                    Handling::Shared => Handling::ByArgs(ArgDependent::HideAddresses),
                    other => other,
                }
            }
            // `PUBLISH` is frequent, so it is inspected without collecting all arguments.
            Handling::ByArgs(ArgDependent::Publish) => match args(command).nth(1) {
                Some(channel) if is_reserved_channel(channel) => Handling::Local(LocalCommand::ReservedChannel),
                _ => Handling::Shared,
            },
            Handling::ByArgs(kind) => resolve_handling(kind, &split_args(command)).0,
            handling => handling,
        };
        match handling {
            _ if !self.is_quorum() => Route::Other(handling),
            Handling::Shared | Handling::Script if self.needs_quorum(command) => Route::Quorum(handling),
            Handling::Shared if is_ping_or_echo(name) => Route::Other(Handling::ByArgs(ArgDependent::AnyMaster)),
            _ => Route::Other(handling),
        }
    }

    /// Parses a complete multibulk command if it is a `SET NX` on a lock key.
    pub fn find_set_nx<'a>(
        &'a self,
        table: &CommandTable,
        command: &'a [u8],
        frame: &RequestFrame,
    ) -> Option<SetNxMatch<'a>> {
        // The length check spares most commands a second table lookup.
        if !matches!(frame.name_range.len(), 3 | 4 | 5 | 7) {
            return None;
        }
        self.parse_set_nx(command_kind(table, &command[frame.name_range.clone()])?, command, frame.arg_count)
    }

    /// Parses `command` if it acquires a lock key. The argument count is checked first, which rules out most commands cheaply.
    fn parse_set_nx<'a>(&'a self, set_kind: ArgDependent, command: &'a [u8], arg_count: u32) -> Option<SetNxMatch<'a>> {
        let rules = self.rules.as_ref()?;
        if set_kind == ArgDependent::Set
            && rules.has_set_locks()
            && let Some(found) = self.parse_set_on_set_lock(command)
        {
            return Some(found);
        }
        if !has_lock_arity(set_kind, arg_count) {
            return None;
        }
        let (LockScriptCall { set_nx_args, holder_token }, (rule, effect)) = if set_kind == ArgDependent::LockScript {
            // The key comes first, because recognizing a script may need its digest.
            let rule = self.matching_rule(lock_key(set_kind, command)?)?;
            // A fair rule matches the keys of many other scripts, so their digests are kept.
            let mut head = args(command);
            if rule.0.fair_hold_ms.is_some() && !self.observer().is_known_script(rules, head.next()?, head.next()?) {
                return None;
            }
            (rules.known_lock_scripts().parse_eval(args(command))?, rule)
        } else {
            let mut params = args(command);
            params.next()?;
            let set_nx_args = match set_kind {
                ArgDependent::Set => SetNxArgs::parse_set(params)?,
                _ => SetNxArgs::parse_setnx(params)?,
            };
            (LockScriptCall { set_nx_args, holder_token: None }, self.matching_rule(set_nx_args.key)?)
        };
        let is_lock_attempt = || {
            let has_expiry = set_nx_args.lease != SetNxExpiry::Never;
            let is_script = set_kind == ArgDependent::LockScript;
            self.observer().key_scope(rules, self.db, set_nx_args.key).is_lock_attempt(
                set_nx_args.value,
                has_expiry,
                is_script,
            )
        };
        if rule.detects && !is_lock_attempt() {
            return None;
        }
        Some(SetNxMatch {
            rule,
            args: set_nx_args,
            owner_token: holder_token,
            is_shadow_mode: effect == RuleEffect::Shadow,
        })
    }

    /// Parses a `SET`, with or without `NX`, whose key is under a rule with `set_acquires`.
    fn parse_set_on_set_lock<'a>(&'a self, command: &'a [u8]) -> Option<SetNxMatch<'a>> {
        let rule = self.set_acquires_rule(lock_key(ArgDependent::Set, command)?)?;
        let args = SetNxArgs::parse_any_set(args(command).skip(1))?;
        Some(SetNxMatch { rule, args, owner_token: None, is_shadow_mode: false })
    }

    fn set_acquires_rule(&self, key: &[u8]) -> Option<&LockKeyRule> {
        self.rules.as_ref().filter(|rules| rules.has_set_locks())?.find_set_acquires(key, self.user())
    }

    fn user(&self) -> &[u8] {
        let local_user = self.permissions.as_ref().map(|permissions| permissions.user().name());
        local_user.unwrap_or_else(|| upstream_user(&self.identity))
    }

    /// Whether the incomplete command that starts with `bytes` could be a lock acquisition that Lockgate executes itself.
    pub fn may_intercept(&self, table: &CommandTable, name: &[u8], arg_count: u32, bytes: &[u8]) -> bool {
        let Some(set_kind) = command_kind(table, name) else { return false };
        let Some(key) = lock_key(set_kind, bytes) else { return false };
        if set_kind == ArgDependent::Set && self.set_acquires_rule(key).is_some() {
            return true;
        }
        if !has_lock_arity(set_kind, arg_count) {
            return false;
        }
        // A command of this size has no token as its value.
        let is_declared =
            |rule: &LockKeyRule| !rule.detects || self.rules.as_ref().is_some_and(|rules| rules.matches(key));
        self.matching_rule(key).is_some_and(|(rule, effect)| effect == RuleEffect::Enforced && is_declared(rule))
    }

    /// The lock rule that matches `key`, and its effect. `None` if no rule matches or the rule is disabled for that key.
    pub(super) fn matching_rule(&self, key: &[u8]) -> Option<(&LockKeyRule, RuleEffect)> {
        let rules = self.rules.as_ref()?;
        // On a quorum every rule is enforced, because no single master can decide a lock.
        if self.is_quorum() {
            return Some((rules.find(key, self.user())?, RuleEffect::Enforced));
        }
        rules.find_effective(key, self.user())
    }

    #[inline]
    fn observer(&self) -> &WriteObserver {
        self.worker.lock_service().write_observer()
    }

    /// The lock rules, if `command`, an `entry` with `arg_count` arguments, can concern a lock. On a quorum, such writes are not forwarded.
    #[inline]
    pub(super) fn rules_for_write(
        &self,
        entry: &CommandEntry,
        command: &[u8],
        arg_count: u32,
    ) -> Option<&LockKeyRules> {
        let may_take_lock = |rules: &LockKeyRules| {
            !rules.is_empty() && WriteCommand::may_take_lock(entry, command, arg_count as usize, rules)
        };
        self.rules
            .as_deref()
            .filter(|rules| !self.is_quorum && (self.observer().is_active(rules) || may_take_lock(rules)))
    }

    /// The lock rules for a write under `WATCH`, which can take a lock with any command.
    pub(super) fn rules_for_watched_write(&self) -> Option<&LockKeyRules> {
        self.rules.as_deref().filter(|rules| !self.is_quorum && !rules.is_empty())
    }

    /// Whether `command`, which is an `entry`, may write to a library's lock as its first key.
    pub fn writes_library_key(&self, entry: &CommandEntry, command: &[u8]) -> bool {
        let key = self.rules.as_deref().zip(WriteCommand::first_key(entry, command));
        key.is_some_and(|(rules, key)| self.observer().is_library_key(rules, self.db, key))
    }

    /// The lock rules, if the first argument of `entry`, which does not write, can be a lock that a recovery restores.
    #[inline]
    pub(super) fn rules_for_read(&self, entry: &CommandEntry) -> Option<&LockKeyRules> {
        let is_read = entry.first_key == 1 && !matches!(entry.handling, Handling::Local(_));
        if is_read { self.rules_for_recovery() } else { None }
    }

    /// The lock rules, if a recovery can restore a library's lock.
    #[inline]
    pub(super) fn rules_for_recovery(&self) -> Option<&LockKeyRules> {
        self.rules.as_deref().filter(|rules| !rules.is_empty() && self.observer().may_restore_locks())
    }

    /// The lock rules, if the upstream is a quorum. They then apply to every user, because any user can write another user's lock key.
    pub fn quorum_rules(&self) -> Option<&LockKeyRules> {
        self.rules.as_deref().filter(|_| self.is_quorum())
    }

    /// Whether `command` may have to run on several masters of a quorum, because it names a lock key, takes a lock or manages scripts.
    pub fn needs_quorum(&self, command: &[u8]) -> bool {
        self.is_quorum()
            && (is_script_management(command)
                || self.command_lock_keys(command).is_some()
                || self.unnamed_lock(command).is_some())
    }

    /// The key of the lock that `command` would take on only one master of a quorum, because no rule names it.
    pub(super) fn unnamed_lock<'a>(&self, command: &'a [u8]) -> Option<&'a [u8]> {
        let rules = self.quorum_rules()?;
        find_unnamed_lock(rules, command, |name, script| self.observer().is_known_script(rules, name, script))
    }

    /// Whether the incomplete command that starts with `bytes` could turn out to need several masters of a quorum.
    pub fn may_need_quorum(&self, table: &CommandTable, name: &[u8], bytes: &[u8]) -> bool {
        self.quorum_rules().is_some_and(|rules| may_contain_lock_keys(table, rules, name, bytes))
    }

    pub fn command_lock_keys(&self, command: &[u8]) -> Option<CommandLockKeys> {
        find_lock_keys(&self.upstream, self.quorum_rules()?, command)
    }
}

/// Whether the command `name` is `SET`, `SETNX` or a script call, any of which can acquire a lock.
fn command_kind(table: &CommandTable, name: &[u8]) -> Option<ArgDependent> {
    if matches!(name.len(), 4 | 7) {
        return is_eval_command(name).then_some(ArgDependent::LockScript);
    }
    match table.find(name)?.handling {
        Handling::ByArgs(set_kind @ (ArgDependent::Set | ArgDependent::SetNx)) => Some(set_kind),
        _ => None,
    }
}

/// Whether a command with `arg_count` arguments can acquire a lock. A `SET` without options, the most common write, cannot.
fn has_lock_arity(set_kind: ArgDependent, arg_count: u32) -> bool {
    match set_kind {
        ArgDependent::Set => arg_count >= 4,
        ArgDependent::LockScript => arg_count >= 5,
        _ => arg_count == 3,
    }
}

fn lock_key(set_kind: ArgDependent, command: &[u8]) -> Option<&[u8]> {
    // In a script call, the key follows the script and the key count.
    args(command).nth(if set_kind == ArgDependent::LockScript { 3 } else { 1 })
}

/// These commands only test liveness, so any master of a quorum can answer them.
fn is_ping_or_echo(name: &[u8]) -> bool {
    name.len() == 4 && (name.eq_ignore_ascii_case(b"ping") || name.eq_ignore_ascii_case(b"echo"))
}

fn is_script_management(command: &[u8]) -> bool {
    let mut argv = args(command);
    argv.next().zip(argv.next()).is_some_and(|(name, subcommand)| loads_or_removes_scripts(name, subcommand))
}
