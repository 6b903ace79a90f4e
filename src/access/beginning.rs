//! Authorizes a partially received command from its complete arguments, so that a value of up to 512 MB can be streamed instead of
//! buffered.

use super::catalog::Catalog;
use super::channels::Channels;
use super::keys::{KeyRefs, Touch};
use super::user::User;
use super::verdict::{Denied, Request, judge_with};

/// Like [`super::authorize`], where `request.args` holds only the first of `count` arguments. Returns `None` if the decision depends on the
/// rest.
pub(super) fn judge_beginning(
    user: &User,
    catalog: &Catalog,
    request: Request<'_>,
    count: usize,
) -> Option<Result<(), Denied>> {
    let command = catalog.command(request.command);
    // Key positions are irrelevant if a selector allows the command on all keys, channels and databases.
    let touches_all = user.selectors.iter().any(|selector| {
        selector.all_keys
            && selector.all_channels
            && selector.all_databases
            && selector.commands.allows(request.command, request.args)
    });
    if touches_all && command.inner_at.is_none() {
        return Some(Ok(()));
    }
    // A database argument may not have arrived yet.
    if user.selectors.iter().any(|selector| !selector.all_databases) && command.reach.is_named() {
        return None;
    }
    let is_told_early = matches!(command.channels, None | Some(Channels::Published));
    if command.inner_at.is_some() || !is_told_early || (command.channels.is_some() && request.args.len() < 2) {
        return None;
    }
    let (keys, may_be_less) = command.keys.find_early(request.args, count)?;
    let verdict = judge_with(user, catalog, request, Some(keys));
    // The key permissions were a worst-case assumption, so a denial is not final.
    if may_be_less && verdict.is_err() { None } else { Some(verdict) }
}

/// A key list with the single key at index `at`, or `None` if that argument is not among the `seen` ones received so far.
pub(super) fn only_key(at: usize, seen: usize, touch: Touch) -> Option<KeyRefs> {
    let mut keys = KeyRefs::default();
    (at < seen).then(|| {
        keys.push(at, touch);
        keys
    })
}
