//! Authorizes the commands of one connection. Errors have Redis' wording and precedence: unknown command, wrong arity, `NOAUTH`, `NOPERM`.

use std::sync::Arc;

use super::decision::{Denial, Request, authorize, is_unrestricted};
use super::prefix::authorize_prefix;
use crate::arguments::to_single_line;
use crate::commands::catalog::{Catalog, Command, CommandLookup, ImplicitAccess};
use crate::log::Reason;
use crate::rules::user::User;
use crate::users::Users;
use lockgate_core::domain::Db;
use lockgate_resp::commands::errors::{self, PREVIEW_MAX_BYTES, wrong_arity_error};
use lockgate_resp::protocol::args::args;

/// Commands with up to this many arguments are authorized without allocating.
const INLINE_ARGS_MAX: usize = 16;

/// Commands that need no permission and that older servers omit from `COMMAND`: `QUIT`, and the HTTP keywords that close the connection.
const UNLISTED_COMMANDS: [&[u8]; 3] = [b"quit", b"post", b"host:"];

const NOAUTH: &str = "NOAUTH Authentication required.";

/// The permissions of one connection: its user, its authentication state and a snapshot of all users.
#[derive(Clone, Debug)]
pub struct ClientPermissions {
    users: Arc<Users>,
    user: Arc<User>,
    is_authenticated: bool,
    is_unrestricted: bool,
    database_count: u32,
    scripts: ScriptPolicy,
}

/// Whether a connection may run scripts, whose commands Lockgate cannot check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScriptPolicy {
    /// Scripts need no check, or the upstream checks them under the connection's upstream identity.
    Allowed,
    /// Scripts cannot be checked, so they are rejected with this reason.
    Refused(Arc<str>),
}

/// The reason why a command is rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// The error text for the client, without the leading `-`.
    pub line: Vec<u8>,
    /// The reason and object (command, key, channel or database) to record in `ACL LOG`, if any.
    pub log_entry: Option<(Reason, Vec<u8>)>,
    /// The error text to use if the command was permitted when it was queued and is rejected at `EXEC`.
    pub exec_error: String,
}

/// The authorization decision for a partially received command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PrefixDecision<T> {
    /// The command is permitted, whatever its remaining arguments are.
    Permitted(T),
    Refused(Box<Refusal>),
    /// The decision depends on arguments that have not arrived yet.
    Undecided,
}

impl<T> PrefixDecision<T> {
    pub(crate) fn map<U>(self, make: impl FnOnce(T) -> U) -> PrefixDecision<U> {
        match self {
            PrefixDecision::Permitted(value) => PrefixDecision::Permitted(make(value)),
            PrefixDecision::Refused(refusal) => PrefixDecision::Refused(refusal),
            PrefixDecision::Undecided => PrefixDecision::Undecided,
        }
    }
}

fn refusal(line: impl Into<Vec<u8>>) -> Box<Refusal> {
    Box::new(Refusal { line: to_single_line(line.into()), log_entry: None, exec_error: String::new() })
}

impl ClientPermissions {
    /// `is_authenticated` is also `true` for a connection that does not need to authenticate.
    pub fn new(users: Arc<Users>, user: Arc<User>, is_authenticated: bool, database_count: u32) -> ClientPermissions {
        let is_unrestricted = is_unrestricted(&user);
        ClientPermissions {
            users,
            user,
            is_authenticated,
            is_unrestricted,
            database_count,
            scripts: ScriptPolicy::Allowed,
        }
    }

    #[must_use]
    pub fn with_scripts(self, scripts: ScriptPolicy) -> ClientPermissions {
        ClientPermissions { scripts, ..self }
    }

    pub fn user(&self) -> &Arc<User> {
        &self.user
    }

    /// The snapshot of all users from when these permissions were created.
    pub fn users(&self) -> &Arc<Users> {
        &self.users
    }

    /// The number of databases on the upstream.
    pub fn database_count(&self) -> u32 {
        self.database_count
    }

    /// Whether the connection has authenticated or does not need to.
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated
    }

    pub fn scripts(&self) -> &ScriptPolicy {
        &self.scripts
    }

    /// Authorizes a complete multibulk command in the database `db`.
    pub(crate) fn authorize(&self, command: &[u8], db: Db) -> Result<(), Box<Refusal>> {
        if self.is_unrestricted && self.is_authenticated {
            return Ok(());
        }
        let (mut inline, mut count) = ([&[][..]; INLINE_ARGS_MAX], 0);
        let mut argv = args(command);
        for arg in argv.by_ref().take(INLINE_ARGS_MAX) {
            inline[count] = arg;
            count += 1;
        }
        match argv.next() {
            None => self.authorize_args(&inline[..count], db),
            Some(next) => {
                let all: Vec<&[u8]> = inline.into_iter().chain([next]).chain(argv).collect();
                self.authorize_args(&all, db)
            }
        }
    }

    fn authorize_args(&self, argv: &[&[u8]], db: Db) -> Result<(), Box<Refusal>> {
        let catalog = self.users.catalog();
        let is_unlisted =
            || argv.first().is_some_and(|name| UNLISTED_COMMANDS.iter().any(|known| name.eq_ignore_ascii_case(known)));
        let found = catalog.find(argv);
        let is_no_auth = matches!(found, CommandLookup::Command(id) if catalog.command(id).is_no_auth);
        if !self.is_authenticated && self.users.dialect().hides_commands_before_auth && !is_no_auth && !is_unlisted() {
            return Err(refusal(NOAUTH));
        }
        let CommandLookup::Command(id) = found else {
            if is_unlisted() {
                return Ok(());
            }
            return if self.is_unrestricted && self.is_authenticated {
                Ok(())
            } else {
                Err(refusal(unknown_command_error(argv, catalog)))
            };
        };
        let command = catalog.command(id);
        self.check_arity_and_auth(command, argv.len())?;
        let request = Request { command: id, args: argv, db, database_count: self.database_count };
        authorize(&self.user, catalog, request).map_err(|denied| self.refusal_for(denied, argv))?;
        self.check_implicit_access(command, argv)?;
        let Some(inner) = command.nested_command_index.and_then(|at| argv.get(at..)) else { return Ok(()) };
        match catalog.find(inner) {
            CommandLookup::Command(id) => self.check_implicit_access(catalog.command(id), inner),
            _ => Ok(()),
        }
    }

    pub(crate) fn runs_script(&self, command: &[u8]) -> bool {
        let (argv, catalog) = (args(command).take(2).collect::<Vec<_>>(), self.users.catalog());
        matches!(catalog.find(&argv), CommandLookup::Command(id) if catalog.command(id).implicit_access == ImplicitAccess::Script)
    }

    /// Checks the arity, then that the connection is authenticated if the command requires it.
    fn check_arity_and_auth(&self, command: &Command, arg_count: usize) -> Result<(), Box<Refusal>> {
        if !command.accepts_arg_count(arg_count) {
            return Err(refusal(wrong_arity_error(&command.name)));
        }
        if !self.is_authenticated && !command.is_no_auth {
            return Err(refusal(NOAUTH));
        }
        Ok(())
    }

    fn refusal_for(&self, denied: Denial, argv: &[&[u8]]) -> Box<Refusal> {
        let (catalog, dialect) = (self.users.catalog(), self.users.dialect());
        Box::new(Refusal {
            line: denied.noperm_error(&self.user, catalog, dialect),
            log_entry: Some((denied.log_reason(), denied.log_object(catalog, argv).to_vec())),
            exec_error: denied.exec_error(),
        })
    }

    /// Checks access to keys that the arguments do not name: by scripts, and by `SORT … BY` or `GET`.
    fn check_implicit_access(&self, command: &Command, argv: &[&[u8]]) -> Result<(), Box<Refusal>> {
        match command.implicit_access {
            ImplicitAccess::None => Ok(()),
            ImplicitAccess::Script => match &self.scripts {
                ScriptPolicy::Allowed => Ok(()),
                ScriptPolicy::Refused(reason) => Err(refusal(format!("NOPERM {reason}"))),
            },
            ImplicitAccess::KeysByPattern => match sort_pattern_option(argv) {
                Some(option) if !self.user.can_read_all_keys(argv, self.users.catalog()) => {
                    Err(refusal(format!("ERR {option} option of SORT denied due to insufficient ACL permissions.")))
                }
                _ => Ok(()),
            },
        }
    }

    pub(crate) fn authorize_prefix(&self, bytes: &[u8], count: usize, db: Db) -> PrefixDecision<()> {
        if self.is_unrestricted && self.is_authenticated {
            return PrefixDecision::Permitted(());
        }
        let seen: Vec<&[u8]> = args(bytes).collect();
        let catalog = self.users.catalog();
        let id = match catalog.find(&seen) {
            // The subcommand may not have arrived yet.
            _ if seen.len() < 2 && seen.len() < count => return PrefixDecision::Undecided,
            CommandLookup::Command(id) => id,
            _ => return PrefixDecision::Refused(refusal(unknown_command_error(&seen, catalog))),
        };
        let command = catalog.command(id);
        if let Err(refusal) = self.check_arity_and_auth(command, count) {
            return PrefixDecision::Refused(refusal);
        }
        if command.implicit_access != ImplicitAccess::None && self.check_implicit_access(command, &seen).is_err() {
            return PrefixDecision::Undecided;
        }
        let request = Request { command: id, args: &seen, db, database_count: self.database_count };
        match authorize_prefix(&self.user, catalog, request, count) {
            Some(Ok(())) => PrefixDecision::Permitted(()),
            Some(Err(denied)) => PrefixDecision::Refused(self.refusal_for(denied, &seen)),
            None => PrefixDecision::Undecided,
        }
    }
}

/// Redis' error for an unknown command or subcommand.
fn unknown_command_error(argv: &[&[u8]], catalog: &Catalog) -> Vec<u8> {
    let truncate = |arg: &[u8], max_len: usize| arg[..arg.len().min(max_len)].to_vec();
    let name = argv.first().copied().unwrap_or_default();
    if let CommandLookup::UnknownSubcommand(_) = catalog.find(argv) {
        let arg = truncate(argv.get(1).copied().unwrap_or_default(), PREVIEW_MAX_BYTES);
        return [b"ERR unknown subcommand '", arg.as_slice(), b"'. Try ", &name.to_ascii_uppercase(), b" HELP."]
            .concat();
    }
    errors::unknown_command_error(argv, truncate)
}

/// Returns the first `SORT` option, `BY` or `GET`, that reads other keys by pattern.
fn sort_pattern_option(argv: &[&[u8]]) -> Option<&'static str> {
    let is = |at: usize, option: &str| argv.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(option.as_bytes()));
    let mut at = 2;
    while at < argv.len() {
        let left = argv.len() - at - 1;
        if is(at, "limit") && left >= 2 {
            at += 2;
        } else if is(at, "store") && left >= 1 {
            at += 1;
        } else if is(at, "by") && left >= 1 {
            if argv[at + 1].contains(&b'*') {
                return Some("BY");
            }
            at += 1;
        } else if is(at, "get") && left >= 1 {
            return Some("GET");
        }
        at += 1;
    }
    None
}
