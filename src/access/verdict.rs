//! Decides whether a user may run a command. Allocates only for commands with many keys.

use super::catalog::{Catalog, Command, CommandId, Found};
use super::channels::Channels;
use super::dialect::Dialect;
use super::keys::KeyRefs;
use super::log::Reason;
use super::selector::Selector;
use super::user::User;
use super::users::one_line;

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
    pub databases: u32,
}

/// The kind of permission that is missing. If selectors deny a command for different reasons, the greatest variant is reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DeniedWhat {
    Database,
    Command,
    Key,
    Channel,
}

/// The details of a denied command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Denied {
    pub what: DeniedWhat,
    /// The denied command. For `LOCK.GUARD`, this can be the guarded command.
    pub command: CommandId,
    /// The argument index of the denied key, channel, database or command name.
    pub at: usize,
    /// The argument index at which the denied command starts; nonzero for a guarded command.
    pub from: usize,
}

/// Checks whether `user` may run `request`. A single selector must allow the command with all its keys, channels and databases.
pub fn judge(user: &User, catalog: &Catalog, request: Request<'_>) -> Result<(), Denied> {
    judge_one(user, catalog, request)?;
    let Some(inner_at) = catalog.command(request.command).inner_at else { return Ok(()) };
    let args = request.args.get(inner_at..).unwrap_or_default();
    let Found::Command(command) = catalog.find(args) else {
        let denied = Denied { what: DeniedWhat::Command, command: request.command, at: inner_at, from: inner_at };
        return if may_all(user) { Ok(()) } else { Err(denied) };
    };
    // A nested `LOCK.GUARD` is rejected later as invalid, not as a permission error.
    if catalog.command(command).inner_at.is_some() {
        return Ok(());
    }
    judge_one(user, catalog, Request { command, args, ..request }).map_err(|denied| Denied {
        at: denied.at + inner_at,
        from: inner_at,
        ..denied
    })
}

/// Whether one of the user's selectors allows everything. Only such a user may run commands that are missing from the catalog: the upstream
/// may have gained them since, and their keys are unknown.
pub fn may_all(user: &User) -> bool {
    user.selectors
        .iter()
        .any(|selector| selector.commands.all && selector.all_keys && selector.all_channels && selector.all_databases)
}

fn judge_one(user: &User, catalog: &Catalog, request: Request<'_>) -> Result<(), Denied> {
    judge_with(user, catalog, request, None)
}

/// Authorizes one command, ignoring any nested command. `keys` holds its keys if they are already known.
pub(super) fn judge_with(
    user: &User,
    catalog: &Catalog,
    request: Request<'_>,
    mut keys: Option<KeyRefs>,
) -> Result<(), Denied> {
    let command = catalog.command(request.command);
    let mut worst = (DeniedWhat::Database, 0);
    for selector in &user.selectors {
        match denied_by(selector, command, &request, &mut keys) {
            None => return Ok(()),
            Some(denied) => worst = worst.max(denied),
        }
    }
    let (what, at) = worst;
    Err(Denied { what, command: request.command, at, from: 0 })
}

/// Returns the kind and argument index of the first thing that `selector` denies, if any. `keys` caches the command's keys across
/// selectors.
fn denied_by(
    selector: &Selector,
    command: &Command,
    request: &Request<'_>,
    keys: &mut Option<KeyRefs>,
) -> Option<(DeniedWhat, usize)> {
    let args = request.args;
    if !selector.all_databases {
        let allowed = |db| selector.allows_database(db);
        if let Some(at) = command.reach.first_denied(args, request.db, request.databases, allowed) {
            return Some((DeniedWhat::Database, at));
        }
    }
    if !command.is_free && !selector.commands.allows(request.command, args) {
        return Some((DeniedWhat::Command, 0));
    }
    if !selector.all_keys && command.is_opaque {
        return Some((DeniedWhat::Key, 0));
    }
    if !selector.all_keys && command.keys.has_keys() {
        let keys = keys.get_or_insert_with(|| command.keys.find(args));
        let denied = |at: usize, touch| args.get(at).is_none_or(|key| !selector.allows_key(key, touch));
        if let Some(key) = keys.as_slice().iter().find(|key| denied(key.at, key.touch)) {
            return Some((DeniedWhat::Key, key.at));
        }
    }
    let channels = command.channels.filter(|_| !selector.all_channels)?;
    let is_denied = |at: &usize| match channels {
        Channels::Patterns => !selector.allows_channel_pattern(args[*at]),
        Channels::Published | Channels::Subscribed => !selector.allows_channel(args[*at]),
    };
    channels.places(args.len()).find(is_denied).map(|at| (DeniedWhat::Channel, at))
}

impl Denied {
    /// The `NOPERM` error text for the client, without the leading `-`.
    pub fn noperm(&self, user: &User, catalog: &Catalog, dialect: Dialect) -> Vec<u8> {
        let name = catalog.command(self.command).name.as_bytes();
        // A denied `EXEC` aborts the transaction.
        let ends: &[u8] = if name == b"exec" { b"EXECABORT Transaction discarded because of: " } else { b"" };
        let says = self.refusal(name, user, dialect);
        one_line([ends, &says].concat())
    }

    fn refusal(&self, name: &[u8], user: &User, dialect: Dialect) -> Vec<u8> {
        match (self.what, dialect.names_the_user) {
            (DeniedWhat::Command, true) => {
                [b"NOPERM User ", user.name(), b" has no permissions to run the '", name, b"' command"].concat()
            }
            (DeniedWhat::Command, false) => {
                [b"NOPERM this user has no permissions to run the '", name, b"' command"].concat()
            }
            (DeniedWhat::Key, true) => b"NOPERM No permissions to access a key".to_vec(),
            (DeniedWhat::Channel, true) => b"NOPERM No permissions to access a channel".to_vec(),
            (DeniedWhat::Key, false) => {
                b"NOPERM this user has no permissions to access one of the keys used as arguments".to_vec()
            }
            (DeniedWhat::Channel, false) => {
                b"NOPERM this user has no permissions to access one of the channels used as arguments".to_vec()
            }
            (DeniedWhat::Database, _) => b"NOPERM No permissions to access database".to_vec(),
        }
    }

    /// The error text for a command that was permitted when it was queued and is denied at `EXEC`.
    pub fn at_exec(&self) -> String {
        let reason = match self.what {
            DeniedWhat::Command => "no permission to execute the command or subcommand",
            DeniedWhat::Key => "no permission to touch the specified keys",
            DeniedWhat::Channel => "no permission to access one of the channels used as arguments",
            DeniedWhat::Database => "no permission",
        };
        format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no longer allowed \
             for the following reason: {reason}"
        )
    }

    /// The message for `ACL DRYRUN`, which returns it as a bulk string rather than an error.
    pub fn dry_run(&self, user: &User, catalog: &Catalog, dialect: Dialect, args: &[&[u8]]) -> Vec<u8> {
        let who: &[u8] = if dialect.names_the_user { b"User " } else { b"This user" };
        let name: &[u8] = if dialect.names_the_user { user.name() } else { b"" };
        let command = catalog.command(self.command).name.as_bytes();
        let object = args.get(self.at).copied().unwrap_or_default();
        match self.what {
            DeniedWhat::Command => [who, name, b" has no permissions to run the '", command, b"' command"].concat(),
            DeniedWhat::Key => [who, name, b" has no permissions to access the '", object, b"' key"].concat(),
            DeniedWhat::Channel => [who, name, b" has no permissions to access the '", object, b"' channel"].concat(),
            DeniedWhat::Database => [who, name, b" has no permissions to access database ", object].concat(),
        }
    }

    /// The `reason` field for `ACL LOG`.
    pub fn reason(&self) -> Reason {
        match self.what {
            DeniedWhat::Database => Reason::Database,
            DeniedWhat::Command => Reason::Command,
            DeniedWhat::Key => Reason::Key,
            DeniedWhat::Channel => Reason::Channel,
        }
    }

    /// The `object` field for `ACL LOG`: the command name, key, channel or database.
    pub fn object<'a>(&self, catalog: &'a Catalog, args: &[&'a [u8]]) -> &'a [u8] {
        match self.what {
            DeniedWhat::Command => catalog.command(self.command).name.as_bytes(),
            DeniedWhat::Database if self.at == self.from => catalog.command(self.command).name.as_bytes(),
            _ => args.get(self.at).copied().unwrap_or_default(),
        }
    }
}
