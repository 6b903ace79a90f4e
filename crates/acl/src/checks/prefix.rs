//! Authorizes a partially received command from its complete arguments, so that a value of up to 512 MB can be streamed instead of
//! buffered.

use super::decision::{Denial, Request, authorize_with_keys};
use crate::commands::catalog::Catalog;
use crate::commands::channels::ChannelUsage;
use crate::rules::user::User;

/// Authorizes a command with `count` arguments, of which only `request.args` have arrived. `None` if the missing arguments matter.
pub(crate) fn authorize_partial_command(
    user: &User,
    catalog: &Catalog,
    request: Request<'_>,
    count: usize,
) -> Option<Result<(), Denial>> {
    let command = catalog.command(request.command);
    if command.nested_command_index.is_some() || command.pattern_use.is_some() {
        return None;
    }
    // Key positions are irrelevant if a selector allows the command on all keys, channels and databases.
    let mut unrestricted = user.selectors.iter().filter(|selector| selector.allows_all_resources());
    if unrestricted.any(|selector| selector.commands.allows(request.command, request.args)) {
        return Some(Ok(()));
    }
    // A database argument may not have arrived yet.
    if user.selectors.iter().any(|selector| !selector.all_databases) && command.database_scope.depends_on_args() {
        return None;
    }
    // Subscribe commands need all their arguments checked. Only `PUBLISH` can be decided early, once its channel has arrived.
    if command.channels.is_some_and(|usage| usage != ChannelUsage::Published || request.args.len() < 2) {
        return None;
    }
    let (keys, is_worst_case) = command.keys.find_in_partial_args(request.args, count)?;
    let decision = authorize_with_keys(user, catalog, request, Some(keys));
    // If the check assumed the strictest key permissions, a denial is not final: the missing arguments may need less.
    if is_worst_case && decision.is_err() { None } else { Some(decision) }
}
