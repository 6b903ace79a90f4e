//! Executes `ACL` and `AUTH` for Lockgate's own users. The caller performs all file I/O.

use std::sync::Arc;

use crate::arguments::parse_integer;
use crate::checks::decision::{Request, authorize};
use crate::commands::catalog::CommandLookup;
use crate::log::{AclLog, LogEntry};
use crate::replies;
use crate::rules::password::{GENPASS_BITS_MAX, genpass};
use crate::rules::user::User;
use crate::users::{DEFAULT_USER, Users};
use lockgate_core::domain::Resp;
use lockgate_resp::commands::errors::wrong_arity_error;
use lockgate_resp::protocol::frame;

/// The connection that runs an `ACL` command.
#[derive(Clone, Copy, Debug)]
pub struct AclCaller<'a> {
    pub user: &'a User,
    /// The connection's selected database.
    pub db: u32,
    /// The number of databases on the upstream.
    pub database_count: u32,
    pub resp: Resp,
}

/// The result of an `ACL` command, including any follow-up work for the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AclCommandResult {
    /// An encoded reply; nothing else is needed.
    Reply(Vec<u8>),
    /// This user was created or modified. The caller replies `+OK` and rechecks the user's connections.
    UserChanged(Box<[u8]>),
    /// The encoded reply and the deleted users, whose connections the caller closes.
    UsersDeleted(Vec<u8>, Vec<Box<[u8]>>),
    /// The caller must read the ACL file and pass it to [`Users::load`].
    Load,
    /// The caller must write the output of [`Users::save`] to the ACL file.
    Save,
}

fn error_reply(text: impl AsRef<[u8]>) -> AclCommandResult {
    reply_with(|out| frame::error([b"ERR ", text.as_ref()].concat(), out))
}

/// Redis' error for an unknown subcommand, or for one with the wrong number of arguments.
fn unknown_subcommand_error(subcommand: &[u8], is_arity_error: bool) -> AclCommandResult {
    let message =
        if is_arity_error { "unknown subcommand or wrong number of arguments for" } else { "unknown subcommand" };
    let subcommand = &subcommand[..subcommand.len().min(128)];
    error_reply([message.as_bytes(), b" '", subcommand, b"'. Try ACL HELP."].concat())
}

/// Executes an `ACL` command. `args` includes the command name, and `fill_random` supplies the bytes for `GENPASS`.
pub fn execute_acl(
    args: &[&[u8]],
    caller: AclCaller<'_>,
    users: &mut Users,
    log: &mut AclLog,
    now_ms: u64,
    fill_random: impl FnOnce(&mut [u8]),
) -> AclCommandResult {
    let catalog = Arc::clone(users.catalog());
    match catalog.find(args) {
        CommandLookup::Command(id) if !catalog.command(id).accepts_arg_count(args.len()) => {
            return reply_with(|out| frame::error(wrong_arity_error(&catalog.command(id).name), out));
        }
        CommandLookup::Command(_) => {}
        CommandLookup::UnknownSubcommand(_) | CommandLookup::UnknownCommand => {
            return unknown_subcommand_error(args.get(1).copied().unwrap_or_default(), false);
        }
    }
    let subcommand = args[1].to_ascii_lowercase();
    match (subcommand.as_slice(), &args[2..]) {
        (b"whoami", []) => reply_with(|out| frame::bulk(caller.user.name(), out)),
        (b"users", []) => reply_with(|out| replies::bulk_array(users.iter().map(|user| user.name()), out)),
        (b"list", []) => reply_with(|out| replies::bulk_array(users.list().into_iter(), out)),
        (b"getuser", [name]) => reply_with(|out| replies::user(users, name, caller.resp, out)),
        (b"setuser", [name, rules @ ..]) => match users.set(name, rules) {
            Ok(()) => AclCommandResult::UserChanged((*name).into()),
            Err(text) => error_reply(text),
        },
        (b"deluser", names) => delete_users(names, users),
        (b"cat", []) => reply_with(|out| replies::bulk_array(catalog.categories().iter().map(|(name, _)| name), out)),
        (b"cat", [name]) => category(name, users),
        (b"log", rest) => execute_log(args[1], rest, caller.resp, users, log, now_ms),
        (b"dryrun", [name, command @ ..]) => dry_run(name, command, caller, users),
        (b"genpass", []) => password(256, fill_random),
        (b"genpass", [bits]) => match parse_integer(bits) {
            Some(bits) => password(bits, fill_random),
            None => error_reply(NOT_AN_INTEGER_ERROR),
        },
        (b"load", []) => AclCommandResult::Load,
        (b"save", []) => AclCommandResult::Save,
        (b"help", []) => reply_with(replies::help),
        _ => unknown_subcommand_error(args[1], true),
    }
}

const NOT_AN_INTEGER_ERROR: &str = "value is not an integer or out of range";

fn reply_with(encode: impl FnOnce(&mut Vec<u8>)) -> AclCommandResult {
    let mut out = Vec::new();
    encode(&mut out);
    AclCommandResult::Reply(out)
}

fn delete_users(names: &[&[u8]], users: &mut Users) -> AclCommandResult {
    let deleted: Vec<Box<[u8]>> =
        names.iter().filter(|name| users.get(name).is_some()).map(|name| (*name).into()).collect();
    match users.delete(names) {
        Ok(count) => {
            let mut out = Vec::new();
            frame::integer(i64::try_from(count).unwrap_or(i64::MAX), &mut out);
            AclCommandResult::UsersDeleted(out, deleted)
        }
        Err(text) => error_reply(text),
    }
}

fn category(name: &[u8], users: &Users) -> AclCommandResult {
    let catalog = users.catalog();
    match catalog.categories().find(name) {
        Some(category) => {
            let members = catalog.iter().filter(|(_, command)| command.categories.intersects(category));
            reply_with(|out| replies::bulk_array(members.map(|(_, command)| command.name.as_bytes()), out))
        }
        None => error_reply([b"Unknown category '", &name[..name.len().min(128)], b"'"].concat()),
    }
}

fn execute_log(
    arg: &[u8],
    rest: &[&[u8]],
    resp: Resp,
    users: &Users,
    log: &mut AclLog,
    now_ms: u64,
) -> AclCommandResult {
    let count = match rest {
        [] => 10,
        [arg] if arg.eq_ignore_ascii_case(b"reset") => {
            log.reset();
            return reply_with(|out| frame::simple("OK", out));
        }
        [count] => match parse_integer(count) {
            Some(count) => usize::try_from(count).unwrap_or(0),
            None => return error_reply(NOT_AN_INTEGER_ERROR),
        },
        _ => return unknown_subcommand_error(arg, true),
    };
    let entries: Vec<&LogEntry> = log.entries().take(count).collect();
    reply_with(|out| replies::log(&entries, users.dialect(), resp, now_ms, out))
}

fn dry_run(name: &[u8], args: &[&[u8]], caller: AclCaller<'_>, users: &Users) -> AclCommandResult {
    let (catalog, dialect) = (users.catalog(), users.dialect());
    let Some(user) = users.get(name) else { return error_reply([b"User '", name, b"' not found"].concat()) };
    let CommandLookup::Command(id) = catalog.find(args) else {
        return error_reply([b"Command '", args[0], b"' not found"].concat());
    };
    let command = catalog.command(id);
    if !command.accepts_arg_count(args.len()) {
        return reply_with(|out| frame::error(wrong_arity_error(&command.name), out));
    }
    match authorize(user, catalog, Request { command: id, args, db: caller.db, database_count: caller.database_count })
    {
        Ok(()) => reply_with(|out| frame::simple("OK", out)),
        Err(denied) => reply_with(|out| frame::bulk(denied.dry_run_message(user, catalog, dialect, args), out)),
    }
}

fn password(bits: i64, fill_random: impl FnOnce(&mut [u8])) -> AclCommandResult {
    match genpass(bits, fill_random) {
        Some(password) => reply_with(|out| frame::bulk(password, out)),
        None => error_reply(format!(
            "ACL GENPASS argument must be the number of bits for the output password, a positive number up to {GENPASS_BITS_MAX}"
        )),
    }
}

/// The reason why `AUTH` failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AuthError {
    #[error("ERR wrong number of arguments for 'auth' command")]
    TooFewArgs,
    #[error("ERR syntax error")]
    TooManyArgs,
    /// Only a password was given, but the default user has `nopass`.
    #[error(
        "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?"
    )]
    NoPasswordConfigured,
    /// The user is unknown or disabled, or the password is wrong. The caller records this in `ACL LOG` under the given name.
    #[error("WRONGPASS invalid username-password pair or user is disabled.")]
    WrongPassword,
}

/// Executes `AUTH` and returns the authenticated user. `args` includes the command name.
pub fn execute_auth<'a>(args: &[&[u8]], users: &'a Users) -> Result<&'a Arc<User>, AuthError> {
    let (name, password) = match args {
        [_, password] if users.get(DEFAULT_USER).is_some_and(|user| !user.is_nopass()) => (DEFAULT_USER, *password),
        [_, _] => return Err(AuthError::NoPasswordConfigured),
        [_, name, password] => (*name, *password),
        [] | [_] => return Err(AuthError::TooFewArgs),
        _ => return Err(AuthError::TooManyArgs),
    };
    users.authenticate(name, password).ok_or(AuthError::WrongPassword)
}
