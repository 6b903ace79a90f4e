//! Executes `ACL` and `AUTH` for Lockgate's own users. The caller performs all file I/O.

use std::sync::Arc;

use crate::arguments::{parse_integer, truncate};
use crate::checks::decision::{Request, authorize_with_reported_keys};
use crate::commands::catalog::{Catalog, Command, CommandLookup};
use crate::commands::reported_keys::ReportedKeys;
use crate::log::AclLog;
use crate::replies;
use crate::rules::password::{GENPASS_BITS_MAX, genpass};
use crate::rules::user::User;
use crate::users::{DEFAULT_USER, Users};
use lockgate_core::domain::Resp;
use lockgate_resp::commands::errors::{ERROR_QUOTE_MAX_BYTES, wrong_arity_error};
use lockgate_resp::protocol::frame::Value;

#[derive(Clone, Copy, Debug)]
pub struct AclCaller<'a> {
    pub user: &'a User,
    /// The connection's selected database.
    pub db: u32,
    /// The number of databases on the upstream.
    pub database_count: u32,
    pub resp: Resp,
    /// The keys of the command that an `ACL DRYRUN` tests, if the upstream had to name them.
    pub reported_keys: Option<&'a ReportedKeys>,
}

/// The result of an `ACL` command, including any follow-up work for the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AclCommandResult {
    /// An encoded reply; nothing else is needed.
    Reply(Vec<u8>),
    /// The named user was created or modified. The caller replies `+OK` and rechecks that user's connections.
    UserChanged(Box<[u8]>),
    /// The encoded reply and the deleted users, whose connections the caller closes.
    UsersDeleted(Vec<u8>, Vec<Box<[u8]>>),
    /// The caller must read the ACL file and pass it to [`Users::from_acl_file`].
    Load,
    /// The caller must write the output of [`Users::to_acl_file`] to the ACL file.
    Save,
}

const OK_REPLY: &[u8] = b"+OK\r\n";
const NOT_AN_INTEGER_ERROR: &[u8] = b"-ERR value is not an integer or out of range\r\n";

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
    let resp = caller.resp;
    let subcommand = args.get(1).copied().unwrap_or_default();
    let CommandLookup::Command(id) = catalog.find(args) else {
        return AclCommandResult::Reply(subcommand_error(b"unknown subcommand", subcommand));
    };
    if !catalog.command(id).accepts_arg_count(args.len()) {
        return AclCommandResult::Reply(arity_error(catalog.command(id)));
    }
    AclCommandResult::Reply(match (subcommand.to_ascii_lowercase().as_slice(), &args[2..]) {
        (b"whoami", []) => Value::Bulk(caller.user.name()).encode(resp),
        (b"users", []) => Value::Array(users.iter().map(|user| Value::Bulk(user.name())).collect()).encode(resp),
        (b"list", []) => Value::Array(users.acl_list_lines().iter().map(Value::bulk).collect()).encode(resp),
        (b"getuser", [name]) => replies::getuser_reply(users, name, resp),
        (b"setuser", [name, rules @ ..]) => match users.set_user(name, rules) {
            Ok(()) => return AclCommandResult::UserChanged((*name).into()),
            Err(text) => encode_error(&[&text]),
        },
        (b"deluser", names) => return delete_users(names, users, resp),
        (b"cat", []) => {
            Value::Array(catalog.categories().iter().map(|(name, _)| Value::bulk(name)).collect()).encode(resp)
        }
        (b"cat", [name]) => acl_cat_reply(name, &catalog, resp),
        (b"log", []) => replies::log(log, 10, users.dialect(), resp, now_ms),
        (b"log", [arg]) if arg.eq_ignore_ascii_case(b"reset") => {
            log.reset();
            OK_REPLY.to_vec()
        }
        (b"log", [count]) => match parse_integer(count) {
            Some(count) => replies::log(log, usize::try_from(count).unwrap_or(0), users.dialect(), resp, now_ms),
            None => NOT_AN_INTEGER_ERROR.to_vec(),
        },
        (b"dryrun", [name, command @ ..]) => acl_dryrun_reply(name, command, caller, users),
        (b"genpass", []) => generate_password(b"256", fill_random, resp),
        (b"genpass", [bits]) => generate_password(bits, fill_random, resp),
        (b"load", []) => return AclCommandResult::Load,
        (b"save", []) => return AclCommandResult::Save,
        (b"help", []) => replies::acl_help_reply(resp),
        _ => subcommand_error(b"unknown subcommand or wrong number of arguments for", subcommand),
    })
}

/// Encodes an `ERR` reply whose message consists of `parts`.
fn encode_error(parts: &[&[u8]]) -> Vec<u8> {
    Value::Error(&[b"ERR ", parts.concat().as_slice()].concat()).encode(Resp::V2)
}

fn arity_error(command: &Command) -> Vec<u8> {
    Value::Error(wrong_arity_error(&command.name).as_bytes()).encode(Resp::V2)
}

fn subcommand_error(problem: &[u8], subcommand: &[u8]) -> Vec<u8> {
    encode_error(&[problem, b" '", truncate(subcommand, ERROR_QUOTE_MAX_BYTES), b"'. Try ACL HELP."])
}

fn delete_users(names: &[&[u8]], users: &mut Users, resp: Resp) -> AclCommandResult {
    let deleted = names.iter().filter(|name| users.get(name).is_some()).map(|name| (*name).into()).collect();
    match users.delete(names) {
        Ok(count) => AclCommandResult::UsersDeleted(Value::Integer(count as i64).encode(resp), deleted),
        Err(error) => AclCommandResult::Reply(encode_error(&[error.to_string().as_bytes()])),
    }
}

fn acl_cat_reply(name: &[u8], catalog: &Catalog, resp: Resp) -> Vec<u8> {
    let Some(category) = catalog.categories().find(name) else {
        return encode_error(&[b"Unknown category '", truncate(name, ERROR_QUOTE_MAX_BYTES), b"'"]);
    };
    Value::Array(catalog.commands_in_category(category).map(|(_, command)| Value::bulk(&*command.name)).collect())
        .encode(resp)
}

fn acl_dryrun_reply(name: &[u8], args: &[&[u8]], caller: AclCaller<'_>, users: &Users) -> Vec<u8> {
    let AclCaller { db, database_count, resp, .. } = caller;
    let catalog = users.catalog();
    let Some(user) = users.get(name) else { return encode_error(&[b"User '", name, b"' not found"]) };
    let CommandLookup::Command(command) = catalog.find(args) else {
        return encode_error(&[b"Command '", args[0], b"' not found"]);
    };
    if !catalog.command(command).accepts_arg_count(args.len()) {
        return arity_error(catalog.command(command));
    }
    match authorize_with_reported_keys(
        user,
        catalog,
        Request { command, args, db, database_count },
        caller.reported_keys,
    ) {
        Ok(()) => OK_REPLY.to_vec(),
        Err(denied) => Value::Bulk(&denied.dry_run_message(user, catalog, users.dialect(), args)).encode(resp),
    }
}

fn generate_password(bits: &[u8], fill_random: impl FnOnce(&mut [u8]), resp: Resp) -> Vec<u8> {
    let Some(bits) = parse_integer(bits) else { return NOT_AN_INTEGER_ERROR.to_vec() };
    match genpass(bits, fill_random) {
        Some(password) => Value::bulk(&password).encode(resp),
        None => encode_error(&[
            b"ACL GENPASS argument must be the number of bits for the output password, a positive number up to ",
            GENPASS_BITS_MAX.to_string().as_bytes(),
        ]),
    }
}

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
