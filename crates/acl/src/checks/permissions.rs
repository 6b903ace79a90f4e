//! Authorizes the commands of one connection. Errors have Redis' wording and precedence: unknown command, wrong arity, `NOAUTH`, `NOPERM`.

use std::sync::Arc;

use smallvec::SmallVec;

use super::decision::{Denial, Request, authorize, authorize_with_reported_keys, is_unrestricted_user};
use super::prefix::authorize_partial_command;
use super::script_keys::KnownScripts;
use crate::arguments::{is_one_of, to_single_line, truncate};
use crate::commands::catalog::{Catalog, Command, CommandLookup, IndirectKeyAccess};
use crate::commands::reported_keys::ReportedKeys;
use crate::log::AclLogReason;
use crate::rules::user::User;
use crate::users::Users;
use lockgate_core::domain::Db;
use lockgate_resp::commands::errors::{self, ERROR_QUOTE_MAX_BYTES, wrong_arity_error};
use lockgate_resp::protocol::args::args;

/// Commands with up to this many arguments are authorized without allocating.
const INLINE_ARGS_MAX: usize = 16;

/// Commands that need no permission and that older servers omit from `COMMAND`: `QUIT`, and the HTTP keywords that close the connection.
const UNCATALOGED_COMMANDS: [&str; 3] = ["quit", "post", "host:"];

/// Makes a client send the text of a script that Lockgate has not seen.
const NOSCRIPT_ERROR: &str = "NOSCRIPT No matching script. Please use EVAL.";
const NOAUTH_ERROR: &str = "NOAUTH Authentication required.";

/// The permissions of one connection: its user, its authentication state and a snapshot of all users.
#[derive(Clone, Debug)]
pub struct ClientPermissions {
    users: Arc<Users>,
    user: Arc<User>,
    is_authenticated: bool,
    /// Whether the connection is authenticated as an unrestricted user, so that nothing needs to be checked.
    allows_everything: bool,
    database_count: u32,
    script_policy: ScriptPolicy,
}

/// Whether a connection may run scripts. In general, Lockgate cannot check the commands that a script calls.
#[derive(Clone, Debug)]
pub enum ScriptPolicy {
    /// Scripts may run: either the user is unrestricted, or the upstream server enforces the user's ACL inside scripts.
    Allowed,
    /// Scripts are rejected with this message, because nothing would enforce the user's ACL inside them.
    Refused(Arc<str>),
    /// Like `Refused`, except for scripts that visibly keep to their declared keys.
    DeclaredKeysOnly(Arc<str>, Arc<KnownScripts>),
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Refusal {
    /// The error text for the client, without the leading `-`.
    pub error_text: Vec<u8>,
    /// The reason and object (command, key, channel or database) to record in `ACL LOG`, if any.
    pub log_entry: Option<(AclLogReason, Vec<u8>)>,
    /// The error text to use if the command was permitted when it was queued and is rejected at `EXEC`.
    pub exec_time_error: String,
    /// The command may be permitted once the upstream has named its keys.
    pub needs_reported_keys: bool,
}

fn refusal(line: impl Into<Vec<u8>>) -> Box<Refusal> {
    Box::new(Refusal { error_text: to_single_line(line.into()), ..Refusal::default() })
}

impl ClientPermissions {
    /// Pass `is_authenticated = true` also for a connection that does not need to authenticate.
    pub fn new(users: Arc<Users>, user: Arc<User>, is_authenticated: bool, database_count: u32) -> ClientPermissions {
        let allows_everything = is_authenticated && is_unrestricted_user(&user);
        let script_policy = ScriptPolicy::Allowed;
        ClientPermissions { users, user, is_authenticated, allows_everything, database_count, script_policy }
    }

    #[must_use]
    pub fn with_script_policy(self, script_policy: ScriptPolicy) -> ClientPermissions {
        ClientPermissions { script_policy, ..self }
    }

    pub fn user(&self) -> &Arc<User> {
        &self.user
    }

    /// The snapshot of all users from when these permissions were created.
    pub fn users(&self) -> &Arc<Users> {
        &self.users
    }

    pub fn database_count(&self) -> u32 {
        self.database_count
    }

    /// Whether the connection has authenticated or does not need to.
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated
    }

    pub fn script_policy(&self) -> &ScriptPolicy {
        &self.script_policy
    }

    /// Whether the user may run the command `argv` in the database `db` if it has the right keys.
    pub fn may_run_on_some_keys(&self, argv: &[&[u8]], db: Db) -> bool {
        let CommandLookup::Command(id) = self.users.catalog().find(argv) else { return false };
        self.user.selectors.iter().any(|selector| selector.allows_database(db) && selector.commands.allows(id, argv))
    }

    /// Authorizes a complete multibulk command in the database `db`.
    pub(crate) fn authorize(&self, command: &[u8], db: Db, keys: Option<&ReportedKeys>) -> Result<(), Box<Refusal>> {
        if self.allows_everything {
            return Ok(());
        }
        self.authorize_args(&args(command).collect::<SmallVec<_, INLINE_ARGS_MAX>>(), db, keys)
    }

    fn authorize_args(&self, argv: &[&[u8]], db: Db, keys: Option<&ReportedKeys>) -> Result<(), Box<Refusal>> {
        let catalog = self.users.catalog();
        let is_catalog_hidden = !self.is_authenticated && self.users.dialect().hides_commands_before_auth;
        let is_unlisted = || argv.first().is_some_and(|name| is_one_of(name, &UNCATALOGED_COMMANDS));
        let found = catalog.find(argv);
        let is_no_auth = matches!(found, CommandLookup::Command(id) if catalog.command(id).is_no_auth);
        if is_catalog_hidden && !is_no_auth && !is_unlisted() {
            return Err(refusal(NOAUTH_ERROR));
        }
        let CommandLookup::Command(id) = found else {
            return if is_unlisted() { Ok(()) } else { Err(refusal(unknown_command_error(argv, catalog))) };
        };
        let command = catalog.command(id);
        self.check_arity_and_auth(command, argv.len())?;
        let request = Request { command: id, args: argv, db, database_count: self.database_count };
        authorize_with_reported_keys(&self.user, catalog, request, keys)
            .map_err(|denied| self.denial_to_refusal(denied, argv))?;
        if let (ScriptPolicy::DeclaredKeysOnly(_, known), "script|load", [_, _, text]) =
            (&self.script_policy, &*command.name, argv)
        {
            known.add(text);
        }
        self.check_indirect_key_access(command, argv, db)?;
        let Some(inner) = command.nested_command_index.and_then(|at| argv.get(at..)) else { return Ok(()) };
        match catalog.find(inner) {
            CommandLookup::Command(id) => self.check_indirect_key_access(catalog.command(id), inner, db),
            _ => Ok(()),
        }
    }

    pub(crate) fn is_script_command(&self, command: &[u8]) -> bool {
        let argv = args(command).take(2).collect::<Vec<_>>();
        let catalog = self.users.catalog();
        matches!(catalog.find(&argv), CommandLookup::Command(id) if catalog.command(id).indirect_key_access == IndirectKeyAccess::Script)
    }

    fn check_arity_and_auth(&self, command: &Command, arg_count: usize) -> Result<(), Box<Refusal>> {
        if !command.accepts_arg_count(arg_count) {
            let error = wrong_arity_error(&command.name);
            return Err(refusal(match &*command.name {
                "exec" => error.replacen("ERR", "EXECABORT Transaction discarded because of:", 1),
                _ => error,
            }));
        }
        if !self.is_authenticated && !command.is_no_auth {
            return Err(refusal(NOAUTH_ERROR));
        }
        Ok(())
    }

    fn denial_to_refusal(&self, denied: Denial, argv: &[&[u8]]) -> Box<Refusal> {
        let catalog = self.users.catalog();
        let dialect = self.users.dialect();
        Box::new(Refusal {
            error_text: denied.noperm_error(&self.user, catalog, dialect),
            log_entry: Some((denied.acl_log_reason(), denied.acl_log_object(catalog, argv).to_vec())),
            exec_time_error: denied.exec_time_error(),
            needs_reported_keys: denied.needs_reported_keys(),
        })
    }

    /// Checks access to keys that the arguments do not name: by scripts, and by `SORT … BY` or `GET`.
    fn check_indirect_key_access(&self, command: &Command, argv: &[&[u8]], db: Db) -> Result<(), Box<Refusal>> {
        match (command.indirect_key_access, &self.script_policy) {
            (IndirectKeyAccess::None, _) | (IndirectKeyAccess::Script, ScriptPolicy::Allowed) => Ok(()),
            (IndirectKeyAccess::Script, ScriptPolicy::Refused(reason)) => Err(refusal(format!("NOPERM {reason}"))),
            (IndirectKeyAccess::Script, ScriptPolicy::DeclaredKeysOnly(reason, known)) => {
                let commands = match (&*command.name, argv.get(1)) {
                    ("eval" | "eval_ro", Some(text)) => known.add(text),
                    ("evalsha" | "evalsha_ro", Some(sha1)) => {
                        known.find(sha1).ok_or_else(|| refusal(NOSCRIPT_ERROR))?
                    }
                    _ => None,
                };
                self.authorize_script_calls(&commands.ok_or_else(|| refusal(format!("NOPERM {reason}")))?, argv, db)
            }
            (IndirectKeyAccess::KeysByPattern, _) => match sort_pattern_option(argv) {
                Some(option) if !self.user.can_read_all_keys(argv, self.users.catalog()) => {
                    Err(refusal(format!("ERR {option} option of SORT denied due to insufficient ACL permissions.")))
                }
                _ => Ok(()),
            },
        }
    }

    /// Checks that the user may run each of `commands` on every key that the script call `argv` declares.
    fn authorize_script_calls(&self, commands: &[&str], argv: &[&[u8]], db: Db) -> Result<(), Box<Refusal>> {
        let key_count = argv.get(2).and_then(|count| str::from_utf8(count).ok()?.parse().ok()).unwrap_or(0);
        let keys = argv.iter().skip(3).take(key_count);
        for name in commands {
            let calls: Vec<Vec<&[u8]>> = match *name {
                "time" => vec![vec![b"time"]],
                // The option that needs the most permissions.
                "set" => keys.clone().map(|key| vec![&b"set"[..], key, b"", b"get"]).collect(),
                _ => keys.clone().map(|key| vec![name.as_bytes(), key]).collect(),
            };
            for args in &calls {
                let catalog = self.users.catalog();
                let CommandLookup::Command(command) = catalog.find(args) else {
                    return Err(refusal(unknown_command_error(args, catalog)));
                };
                let request = Request { command, args, db, database_count: self.database_count };
                authorize(&self.user, catalog, request).map_err(|denied| self.denial_to_refusal(denied, args))?;
            }
        }
        Ok(())
    }

    /// Authorizes a command with `count` arguments, of which only `bytes` have arrived. `None` if the missing arguments matter.
    pub(crate) fn authorize_partial(&self, bytes: &[u8], count: usize, db: Db) -> Option<Result<(), Box<Refusal>>> {
        if self.allows_everything {
            return Some(Ok(()));
        }
        let seen: Vec<&[u8]> = args(bytes).collect();
        let catalog = self.users.catalog();
        let id = match catalog.find(&seen) {
            // The subcommand may not have arrived yet.
            _ if seen.len() < 2 && seen.len() < count => return None,
            CommandLookup::Command(id) => id,
            _ => return Some(Err(refusal(unknown_command_error(&seen, catalog)))),
        };
        if let Err(refusal) = self.check_arity_and_auth(catalog.command(id), count) {
            return Some(Err(refusal));
        }
        // A script can be checked only with all of its text and keys.
        let is_script = catalog.command(id).indirect_key_access == IndirectKeyAccess::Script;
        if is_script && !matches!(self.script_policy, ScriptPolicy::Allowed) {
            return None;
        }
        self.check_indirect_key_access(catalog.command(id), &seen, db).ok()?;
        let request = Request { command: id, args: &seen, db, database_count: self.database_count };
        Some(
            authorize_partial_command(&self.user, catalog, request, count)?
                .map_err(|denied| self.denial_to_refusal(denied, &seen)),
        )
    }
}

/// Redis' error for an unknown command or subcommand.
fn unknown_command_error(argv: &[&[u8]], catalog: &Catalog) -> Vec<u8> {
    if let (CommandLookup::UnknownSubcommand(_), [name, subcommand, ..]) = (catalog.find(argv), argv) {
        let name = name.to_ascii_uppercase();
        let subcommand = truncate(subcommand, ERROR_QUOTE_MAX_BYTES);
        return [b"ERR unknown subcommand '", subcommand, b"'. Try ", &name, b" HELP."].concat();
    }
    errors::unknown_command_error(argv, |arg, max_len| truncate(arg, max_len).to_vec())
}

/// Returns the first `SORT` option, `BY` or `GET`, that reads other keys by pattern.
fn sort_pattern_option(argv: &[&[u8]]) -> Option<&'static str> {
    let mut options = argv.get(2..)?;
    loop {
        options = match options {
            [option, _, _, rest @ ..] if is_one_of(option, &["limit"]) => rest,
            [option, pattern, ..] if is_one_of(option, &["by"]) && pattern.contains(&b'*') => return Some("BY"),
            [option, _, ..] if is_one_of(option, &["get"]) => return Some("GET"),
            [option, _, rest @ ..] if is_one_of(option, &["store", "by"]) => rest,
            [_, rest @ ..] => rest,
            [] => return None,
        };
    }
}
