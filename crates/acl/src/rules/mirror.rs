//! Builds a mirror user: a copy of a Lockgate ACL user on the upstream server. Only the server sees the commands that a script calls. So a
//! restricted user who may run scripts connects as the mirror user, and the server enforces the same permissions.

use std::sync::Arc;

use super::describe::{allow_or_deny_rule, first_arg_rules, key_channel_db_rules};
use super::selector::Selector;
use super::user::User;
use crate::checks::decision::is_unrestricted_user;
use crate::commands::catalog::{Catalog, IndirectKeyAccess};
use crate::commands::own::is_lockgate_command;

/// Allows the commands that Lockgate itself sends on a client's upstream connections. They give scripts no access to data.
const PROXY_COMMAND_RULES: [&[u8]; 7] =
    [b"+multi", b"+exec", b"+discard", b"+watch", b"+unwatch", b"+ping", b"+client"];

/// Whether the user is restricted and may run scripts, so that the upstream must check the scripts' commands.
pub fn needs_upstream_user(user: &User, catalog: &Catalog) -> bool {
    let mut scripts = catalog.iter().filter(|(_, command)| command.indirect_key_access == IndirectKeyAccess::Script);
    !is_unrestricted_user(user)
        && scripts.any(|(id, _)| user.selectors.iter().any(|selector| selector.commands.allows_with_some_args(id)))
}

/// The `ACL SETUSER` rules that create a copy of `user` on the upstream server, without a password.
pub fn upstream_user_rules(user: &User, catalog: &Arc<Catalog>) -> Vec<Vec<u8>> {
    let mut rules = vec![b"reset".to_vec(), b"on".to_vec()];
    rules.extend(selector_rules(&user.selectors[0], catalog));
    rules.extend(PROXY_COMMAND_RULES.map(<[u8]>::to_vec));
    for selector in &user.selectors[1..] {
        rules.push([b"(", selector_rules(selector, catalog).join(&b' ').as_slice(), b")"].concat());
    }
    rules
}

/// Formats `selector` for the upstream server. Names each command, because categories differ between servers and include Lockgate's
/// commands.
fn selector_rules(selector: &Selector, catalog: &Catalog) -> Vec<Vec<u8>> {
    let commands = &selector.commands;
    let mut rules = key_channel_db_rules(selector);
    rules.push(allow_or_deny_rule(commands.allows_all, b"@all"));
    if commands.allows_all {
        return rules;
    }
    for (id, command) in catalog.iter().filter(|(_, command)| !is_lockgate_command(&command.name)) {
        let is_allowed = commands.contains(id);
        // A subcommand needs its own rule only if it differs from its parent command.
        if is_allowed != command.parent.is_some_and(|parent| commands.contains(parent)) {
            rules.push(allow_or_deny_rule(is_allowed, command.name.as_bytes()));
        }
        if !is_allowed {
            rules.extend(first_arg_rules(commands, id, &command.name));
        }
    }
    rules
}
