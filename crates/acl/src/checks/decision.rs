//! Decides whether a user may run a command. Allocates only for commands with many keys.

use crate::arguments::to_single_line;
use crate::commands::catalog::{Catalog, Command, CommandId, CommandLookup};
use crate::commands::channels::ChannelUsage;
use crate::commands::key_refs::{KeyArgs, KeyPermission};
use crate::commands::own::PatternUse;
use crate::commands::reported_keys::ReportedKeys;
use crate::dialect::Dialect;
use crate::log::AclLogReason;
use crate::rules::selector::Selector;
use crate::rules::user::User;
use lockgate_resp::commands::lock_args::LockCommand;

const UNKNOWN_KEYS_MESSAGE: &[u8] =
    b"this user may use only some keys, and the upstream has not named those of this command; \
    Lockgate's account needs '+command'";

/// A command to authorize.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The command's ID from [`Catalog::find`].
    pub command: CommandId,
    /// All arguments, including the command name.
    pub args: &'a [&'a [u8]],
    /// The connection's selected database.
    pub db: u32,
    /// The number of databases on the upstream.
    pub database_count: u32,
}

/// The kind of permission that is missing. If a user's selectors deny a command for different reasons, the variant declared last wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum DenialKind {
    Database,
    Command,
    Key,
    Channel,
    /// A selector allows the command on some keys, and only the upstream can name those of this call.
    UnknownKeys,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Denial {
    pub(crate) kind: DenialKind,
    /// The denied command. For `LOCK.GUARD`, which wraps another command, this can be the wrapped command.
    pub(crate) command: CommandId,
    /// The argument index of the denied key, channel, database or command name.
    pub(crate) arg_index: usize,
    /// The argument index of the denied command's name: 0, unless the command is wrapped in `LOCK.GUARD`.
    pub(crate) nested_start: usize,
}

/// Checks whether `user` may run `request`. A single selector must allow the command with all its keys, channels and databases.
pub fn authorize(user: &User, catalog: &Catalog, request: Request<'_>) -> Result<(), Denial> {
    authorize_with_reported_keys(user, catalog, request, None)
}

/// Like [`authorize`]. `reported` has the keys of [`Catalog::command_with_unknown_keys`].
pub fn authorize_with_reported_keys(
    user: &User,
    catalog: &Catalog,
    request: Request<'_>,
    reported: Option<&ReportedKeys>,
) -> Result<(), Denial> {
    let authorize_one = |request: Request<'_>| {
        let found = catalog.command(request.command).keys(request.args);
        let reported = reported.filter(|_| found.is_incomplete()).and_then(|keys| keys.locate(request.args));
        authorize_with_keys(user, catalog, request, reported.map(|keys| keys.or_guess(found)))
    };
    authorize_one(request)?;
    let Some(nested_index) = catalog.command(request.command).nested_command_index else { return Ok(()) };
    let args = request.args.get(nested_index..).unwrap_or_default();
    let in_guard =
        |denied: Denial| Denial { arg_index: denied.arg_index + nested_index, nested_start: nested_index, ..denied };
    let CommandLookup::Command(command) = catalog.find(args) else {
        let denied = Denial { kind: DenialKind::Command, command: request.command, arg_index: 0, nested_start: 0 };
        return if is_unrestricted_user(user) { Ok(()) } else { Err(in_guard(denied)) };
    };
    // A `LOCK.GUARD` inside another `LOCK.GUARD` passes here. The command parser rejects it later as invalid.
    if catalog.command(command).nested_command_index.is_some() {
        return Ok(());
    }
    authorize_one(Request { command, args, ..request }).map_err(in_guard)
}

/// Whether one of the user's selectors allows everything. Only such a user may run commands that the catalog lacks, because their keys
/// cannot be checked.
pub fn is_unrestricted_user(user: &User) -> bool {
    user.selectors.iter().any(|selector| selector.commands.allows_all && selector.allows_all_resources())
}

/// Authorizes one command, but not a command wrapped inside it. The caller passes `keys` if it has already found them.
pub(crate) fn authorize_with_keys(
    user: &User,
    catalog: &Catalog,
    request: Request<'_>,
    mut keys: Option<KeyArgs>,
) -> Result<(), Denial> {
    let command = catalog.command(request.command);
    let mut worst = (DenialKind::Database, 0);
    for selector in &user.selectors {
        match first_denial(selector, command, &request, &mut keys) {
            None => return Ok(()),
            Some(denied) => worst = worst.max(denied),
        }
    }
    let (kind, arg_index) = worst;
    Err(Denial { kind, command: request.command, arg_index, nested_start: 0 })
}

/// Returns the kind and argument index of the first access that `selector` denies. `keys` caches the command's keys across selectors.
fn first_denial(
    selector: &Selector,
    command: &Command,
    request: &Request<'_>,
    keys: &mut Option<KeyArgs>,
) -> Option<(DenialKind, usize)> {
    let args = request.args;
    if !selector.all_databases {
        let allowed = |db| selector.allows_database(db);
        if let Some(at) = command.database_scope.first_denied_arg(args, request.db, request.database_count, allowed) {
            return Some((DenialKind::Database, at));
        }
    }
    if !command.is_no_auth && !selector.commands.allows(request.command, args) {
        return Some((DenialKind::Command, 0));
    }
    if command.pattern_use == Some(PatternUse::Changes) {
        let is_allowed = args.get(1).is_some_and(|pattern| selector.allows_pattern(pattern, KeyPermission::WRITE));
        return (!is_allowed).then_some((DenialKind::Key, 1));
    }
    let is_search = || {
        command.pattern_use == Some(PatternUse::MaySearch)
            && matches!(LockCommand::parse(args), Ok(LockCommand::History(history)) if history.is_glob)
    };
    if !selector.all_keys && command.keys.has_keys() && !is_search() {
        let keys = keys.get_or_insert_with(|| command.keys.find(args));
        if keys.is_incomplete() {
            return Some((DenialKind::UnknownKeys, 0));
        }
        let denied = |at: usize, permission| args.get(at).is_none_or(|key| !selector.allows_key(key, permission));
        if let Some(key) = keys.as_slice().iter().find(|key| denied(key.arg_index, key.permission)) {
            return Some((DenialKind::Key, key.arg_index));
        }
    }
    let channels = command.channels.filter(|_| !selector.all_channels)?;
    let is_denied = |at: &usize| match channels {
        ChannelUsage::Patterns => !selector.allows_channel_pattern(args[*at]),
        ChannelUsage::Published | ChannelUsage::Subscribed => !selector.allows_channel(args[*at]),
    };
    channels.arg_indices(args.len()).find(is_denied).map(|at| (DenialKind::Channel, at))
}

impl Denial {
    /// Whether the command may be permitted once the upstream has named its keys.
    pub fn needs_reported_keys(&self) -> bool {
        self.kind == DenialKind::UnknownKeys
    }

    /// The `NOPERM` error text for the client, without the leading `-`.
    pub fn noperm_error(&self, user: &User, catalog: &Catalog, dialect: Dialect) -> Vec<u8> {
        let name = catalog.command(self.command).name.as_bytes();
        // A denied `EXEC` aborts the transaction.
        let abort_prefix: &[u8] = if name == b"exec" { b"EXECABORT Transaction discarded because of: " } else { b"" };
        let message: &[&[u8]] = match (self.kind, dialect.errors_include_user_name) {
            (DenialKind::Command, true) => {
                &[b"User ", user.name(), b" has no permissions to run the '", name, b"' command"]
            }
            (DenialKind::Command, false) => &[b"this user has no permissions to run the '", name, b"' command"],
            (DenialKind::Key, true) => &[b"No permissions to access a key"],
            (DenialKind::Key, false) => &[b"this user has no permissions to access one of the keys used as arguments"],
            (DenialKind::Channel, true) => &[b"No permissions to access a channel"],
            (DenialKind::Channel, false) => {
                &[b"this user has no permissions to access one of the channels used as arguments"]
            }
            (DenialKind::Database, _) => &[b"No permissions to access database"],
            (DenialKind::UnknownKeys, _) => &[UNKNOWN_KEYS_MESSAGE],
        };
        to_single_line([abort_prefix, b"NOPERM ", &message.concat()].concat())
    }

    /// The error text for a command that was permitted when it was queued and is denied at `EXEC`.
    pub fn exec_time_error(&self) -> String {
        let reason = match self.kind {
            DenialKind::Command => "no permission to execute the command or subcommand",
            DenialKind::Key | DenialKind::UnknownKeys => "no permission to touch the specified keys",
            DenialKind::Channel => "no permission to access one of the channels used as arguments",
            DenialKind::Database => "no permission",
        };
        format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no longer allowed \
             for the following reason: {reason}"
        )
    }

    /// The message for `ACL DRYRUN`, which returns it as a bulk string rather than an error.
    pub fn dry_run_message(&self, user: &User, catalog: &Catalog, dialect: Dialect, args: &[&[u8]]) -> Vec<u8> {
        let subject: &[&[u8]] =
            if dialect.errors_include_user_name { &[b"User ", user.name()] } else { &[b"This user"] };
        let object = args.get(self.arg_index).copied().unwrap_or_default();
        let action: &[&[u8]] = match self.kind {
            DenialKind::Command => &[b"run the '", catalog.command(self.command).name.as_bytes(), b"' command"],
            DenialKind::Key => &[b"access the '", object, b"' key"],
            DenialKind::Channel => &[b"access the '", object, b"' channel"],
            DenialKind::Database => &[b"access database ", object],
            DenialKind::UnknownKeys => &[b"access keys that the upstream has not named"],
        };
        [subject.concat().as_slice(), b" has no permissions to ", &action.concat()].concat()
    }

    /// The `reason` field for `ACL LOG`.
    pub fn acl_log_reason(&self) -> AclLogReason {
        match self.kind {
            DenialKind::Database => AclLogReason::Database,
            DenialKind::Command => AclLogReason::Command,
            DenialKind::Key | DenialKind::UnknownKeys => AclLogReason::Key,
            DenialKind::Channel => AclLogReason::Channel,
        }
    }

    /// The `object` field for `ACL LOG`: the command name, key, channel or database.
    pub fn acl_log_object<'a>(&self, catalog: &'a Catalog, args: &[&'a [u8]]) -> &'a [u8] {
        let name = catalog.command(self.command).name.as_bytes();
        match self.kind {
            DenialKind::Command | DenialKind::UnknownKeys => name,
            DenialKind::Database if self.arg_index == self.nested_start => name,
            _ => args.get(self.arg_index).copied().unwrap_or_default(),
        }
    }
}
