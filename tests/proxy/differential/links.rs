//! Checks that after all clients have disconnected, no upstream link keeps any of their state.

use std::time::Duration;

use super::connection::field;
use super::side::Side;
use lockgate_testkit::poll_until;

/// The `CLIENT LIST` fields of a clean idle link.
const IDLE_LINK_FIELDS: [(&str, &str); 7] =
    [("flags", "N"), ("sub", "0"), ("psub", "0"), ("ssub", "0"), ("watch", "0"), ("redir", "-1"), ("lib-name", "")];

/// Describes a link that still has a former client's state after the timeout, if there is one.
pub fn find_leaked_state(side: &mut Side, timeout: Duration) -> Option<String> {
    if side.is_direct() {
        return None;
    }
    let mut found = None;
    // Links are reset in the background, so poll.
    poll_until(timeout, || {
        found = side.control.clients().ok()?.iter().find_map(|line| leaked_state(line));
        found.is_none().then_some(())
    });
    found
}

fn leaked_state(line: &str) -> Option<String> {
    // Skip Lockgate's own links, and the control connection that is running this `CLIENT LIST`.
    if matches!(field(line, "user"), Some("gate"))
        || field(line, "cmd").is_some_and(|cmd| cmd.starts_with("client|list"))
    {
        return None;
    }
    // Shared links are named after their node and other links have no name. No conversation uses such a name.
    let name = field(line, "name").filter(|name| !name.is_empty() && !name.starts_with("lockgate:"));
    let wrong = IDLE_LINK_FIELDS.iter().find(|(name, value)| field(line, name).is_some_and(|is| is != *value));
    let wrong = name.map(|_| "name").or(wrong.map(|(name, _)| *name));
    wrong.map(|name| format!("a link at rest has a '{name}' of somebody who has gone:\n  {line}"))
}
