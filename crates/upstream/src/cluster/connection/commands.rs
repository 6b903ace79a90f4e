//! Which commands a cluster connection rejects, and how others change its settings. No I/O.

use std::rc::Rc;

use crate::connect::{Credentials, Identity, LinkKey};
use crate::wire::parse_number;
use lockgate_core::domain::Resp;
use lockgate_resp::protocol::args::args;

pub(super) fn is_named(command: &[u8], name: &[u8]) -> bool {
    args(command).next().is_some_and(|first| first.eq_ignore_ascii_case(name))
}

/// Whether `command` is `QUIT` or a valid `RESET`, which run at once even inside a transaction.
pub(super) fn ends_connection_state(command: &[u8]) -> bool {
    is_named(command, b"quit") || (is_named(command, b"reset") && args(command).nth(1).is_none())
}

/// The error text if the command `name` is unsupported, or not allowed while subscribed.
pub(super) fn command_rejection(name: &str, is_resp2_subscriber: bool) -> Option<String> {
    if is_resp2_subscriber && !(name.ends_with("subscribe") || matches!(name, "ping" | "quit" | "reset")) {
        return Some(format!(
            "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
        ));
    }
    // These commands address one specific server, so they make no sense for a whole cluster.
    let advice = match name {
        "sync" | "psync" | "replconf" => "a cluster has no single replication stream",
        "failover" | "replicaof" | "slaveof" => "connect to the node directly",
        "shutdown" => "connect to the node that you want to stop",
        "migrate" => "use redis-cli --cluster reshard",
        "module" => "load modules in each node's configuration",
        _ => return None,
    };
    Some(format!("ERR '{name}' is not available through Lockgate on a cluster; {advice}"))
}

/// Returns the connection settings (identity, database, protocol) that result from a successful `AUTH`, `SELECT` or `HELLO`.
pub(super) fn link_key_after_command(key: &LinkKey, argv: &[&[u8]]) -> LinkKey {
    let named = |user: Option<&[u8]>, password: &[u8]| {
        Identity::Named(Rc::new(Credentials { user: user.map(<[u8]>::to_vec), password: password.to_vec() }))
    };
    let mut key = key.clone();
    match argv {
        [name, password] if name.eq_ignore_ascii_case(b"auth") => key.identity = named(None, password),
        [name, user, password] if name.eq_ignore_ascii_case(b"auth") => key.identity = named(Some(user), password),
        [name, db] if name.eq_ignore_ascii_case(b"select") => key.db = parse_number(db).unwrap_or(key.db),
        [_, version, rest @ ..] => {
            key.resp = if *version == b"3" { Resp::V3 } else { Resp::V2 };
            if let Some(at) = rest.iter().position(|arg| arg.eq_ignore_ascii_case(b"auth"))
                && let [user, password, ..] = &rest[at + 1..]
            {
                key.identity = named(Some(user), password);
            }
        }
        _ => {}
    }
    key
}
