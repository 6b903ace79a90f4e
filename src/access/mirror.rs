//! Translates a Lockgate user into rules for a *mirror* user on the upstream. Only the server sees the commands in a script, and it checks
//! them against the connection's user. A restricted user that may run scripts therefore connects as a mirror with the same permissions.

use std::sync::Arc;

use super::catalog::{Beyond, Catalog};
use super::describe;
use super::selector::{Commands, Selector};
use super::told::is_of_lockgate;
use super::user::User;
use super::verdict::may_all;

/// Commands that Lockgate itself sends on a client's links. Allowing them gives scripts no access to data.
const FOR_LOCKGATE: [&[u8]; 7] = [b"+multi", b"+exec", b"+discard", b"+watch", b"+unwatch", b"+ping", b"+client"];

/// Whether the user is restricted and may run scripts, so that the upstream must check the scripts' commands.
pub fn needs_mirror(user: &User, catalog: &Catalog) -> bool {
    let mut scripts = catalog.iter().filter(|(_, command)| command.beyond == Beyond::Script);
    !may_all(user) && scripts.any(|(id, _)| user.selectors.iter().any(|selector| selector.commands.allows_some(id)))
}

/// The `ACL SETUSER` rules that create the mirror of `user`, excluding its password.
pub fn mirror_of(user: &User, catalog: &Arc<Catalog>) -> Vec<Vec<u8>> {
    let mut rules = vec![b"reset".to_vec(), b"on".to_vec()];
    for (place, selector) in user.selectors.iter().enumerate() {
        let own = selector_rules(selector, catalog);
        match place {
            0 => {
                rules.extend(own);
                rules.extend(FOR_LOCKGATE.map(<[u8]>::to_vec));
            }
            _ => rules.push([b"(", own.join(&b' ').as_slice(), b")"].concat()),
        }
    }
    rules
}

fn selector_rules(selector: &Selector, catalog: &Catalog) -> Vec<Vec<u8>> {
    let mut rules = describe::reach(selector);
    rules.extend(commands(&selector.commands, catalog));
    rules
}

/// Lists allowed commands individually, because categories differ between servers and include Lockgate's own commands.
fn commands(commands: &Commands, catalog: &Catalog) -> Vec<Vec<u8>> {
    let mut rules = vec![if commands.all { b"+@all".to_vec() } else { b"-@all".to_vec() }];
    if commands.all {
        return rules;
    }
    for (id, command) in catalog.iter().filter(|(_, command)| !is_of_lockgate(&command.name)) {
        let is_allowed = commands.allowed.has(id);
        // A rule for a command also covers its subcommands.
        let is_given = command.parent.is_some_and(|parent| commands.allowed.has(parent));
        match (is_allowed, is_given) {
            (true, false) => rules.push([b"+", command.name.as_bytes()].concat()),
            (false, true) => rules.push([b"-", command.name.as_bytes()].concat()),
            _ => {}
        }
        let words = commands.first_args.iter().filter(|(of, _)| *of == id && !is_allowed).flat_map(|(_, words)| words);
        rules.extend(words.map(|word| [b"+", command.name.as_bytes(), b"|", word].concat()));
    }
    rules
}
