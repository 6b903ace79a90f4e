//! Translates a Lockgate user into rules for a *mirror* user on the upstream. Only the server sees the commands in a script, and it checks
//! them against the connection's user. A restricted user that may run scripts therefore connects as a mirror with the same permissions.

use std::sync::Arc;

use super::describe;
use super::selector::{AllowedCommands, Selector};
use super::user::User;
use crate::checks::decision::is_unrestricted;
use crate::commands::catalog::{Catalog, ImplicitAccess};
use crate::commands::command_info::is_lockgate_command;

/// Commands that Lockgate itself sends on a client's links. Allowing them gives scripts no access to data.
const LINK_MANAGEMENT_RULES: [&[u8]; 7] =
    [b"+multi", b"+exec", b"+discard", b"+watch", b"+unwatch", b"+ping", b"+client"];

/// Whether the user is restricted and may run scripts, so that the upstream must check the scripts' commands.
pub fn needs_mirror(user: &User, catalog: &Catalog) -> bool {
    let mut scripts = catalog.iter().filter(|(_, command)| command.implicit_access == ImplicitAccess::Script);
    !is_unrestricted(user)
        && scripts.any(|(id, _)| user.selectors.iter().any(|selector| selector.commands.allows_with_some_args(id)))
}

/// The `ACL SETUSER` rules that create the mirror of `user`, excluding its password.
pub fn mirror_rules(user: &User, catalog: &Arc<Catalog>) -> Vec<Vec<u8>> {
    let mut rules = vec![b"reset".to_vec(), b"on".to_vec()];
    for (index, selector) in user.selectors.iter().enumerate() {
        let selector_tokens = selector_rules(selector, catalog);
        match index {
            0 => {
                rules.extend(selector_tokens);
                rules.extend(LINK_MANAGEMENT_RULES.map(<[u8]>::to_vec));
            }
            _ => rules.push([b"(", selector_tokens.join(&b' ').as_slice(), b")"].concat()),
        }
    }
    rules
}

fn selector_rules(selector: &Selector, catalog: &Catalog) -> Vec<Vec<u8>> {
    let mut rules = describe::resource_rules(selector);
    rules.extend(commands(&selector.commands, catalog));
    rules
}

/// Lists allowed commands individually, because categories differ between servers and include Lockgate's own commands.
fn commands(commands: &AllowedCommands, catalog: &Catalog) -> Vec<Vec<u8>> {
    let mut rules = vec![if commands.all { b"+@all".to_vec() } else { b"-@all".to_vec() }];
    if commands.all {
        return rules;
    }
    for (id, command) in catalog.iter().filter(|(_, command)| !is_lockgate_command(&command.name)) {
        let is_allowed = commands.allowed.contains(id);
        // A rule for a command also covers its subcommands.
        let is_parent_allowed = command.parent.is_some_and(|parent| commands.allowed.contains(parent));
        match (is_allowed, is_parent_allowed) {
            (true, false) => rules.push([b"+", command.name.as_bytes()].concat()),
            (false, true) => rules.push([b"-", command.name.as_bytes()].concat()),
            _ => {}
        }
        let first_args = commands
            .first_args
            .iter()
            .filter(|(command_id, _)| *command_id == id && !is_allowed)
            .flat_map(|(_, first_args)| first_args);
        rules.extend(first_args.map(|arg| [b"+", command.name.as_bytes(), b"|", arg].concat()));
    }
    rules
}
