//! Formats the lines of `CLIENT LIST` and `CLIENT INFO`, with the same fields as the upstream server.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::info::ClientInfo;
use super::registry::ClientListFieldNames;
use crate::wire::parse_unsigned;
use lockgate_core::domain::Resp;

/// The fields of Redis 7.0, used until the upstream's own `CLIENT LIST` has been seen.
const DEFAULT_CLIENT_LIST_FIELDS: &str = "id addr laddr fd name age idle flags db sub psub ssub multi qbuf qbuf-free argv-mem multi-mem rbs rbp \
                              obl oll omem tot-mem events cmd user redir resp";

/// Returns the field names in the first line of an upstream's `CLIENT LIST` reply; `None` if the reply is empty.
pub fn parse_client_list_fields(listed: &[u8]) -> Option<ClientListFieldNames> {
    let line = listed.split(|byte| *byte == b'\n').next().filter(|line| !line.is_empty())?;
    Some(split_client_fields(line).map(|(name, _)| name.into()).collect())
}

pub struct ClientListEntry {
    pub client_info: Arc<ClientInfo>,
    /// The line about this client's dedicated connection in the upstream's own `CLIENT LIST`, if there is one.
    pub upstream_line: Option<Box<[u8]>>,
}

impl ClientListEntry {
    pub fn from_client_info(client_info: Arc<ClientInfo>) -> ClientListEntry {
        ClientListEntry { client_info, upstream_line: None }
    }

    /// Builds an entry for each client from `listed`, the upstream's `CLIENT LIST` reply. `clients` pairs each client with the `CLIENT ID`
    /// that its dedicated upstream connection had when that command was sent.
    pub fn from_upstream_list(clients: Vec<(Arc<ClientInfo>, u64)>, listed: &[u8]) -> Vec<ClientListEntry> {
        let lines: HashMap<u64, &[u8]> =
            listed.split(|byte| *byte == b'\n').filter_map(|line| Some((parse_client_id(line)?, line))).collect();
        let with_link = |(client_info, link): (Arc<ClientInfo>, u64)| {
            // Ignore the line if the client has returned its upstream connection to the pool since `CLIENT LIST` was sent.
            let line = lines.get(&link).filter(|_| client_info.upstream_id() == link);
            ClientListEntry { client_info, upstream_line: line.map(|line| Box::from(*line)) }
        };
        clients.into_iter().map(with_link).collect()
    }

    /// Edits the upstream's `CLIENT LIST` line to show an open transaction with `queued` commands, including those that Lockgate added.
    /// Needed when the line was not read while the transaction was open.
    pub fn set_multi_count(&mut self, queued: u64) {
        let Some(link) = &self.upstream_line else { return };
        let fields = split_client_fields(link.trim_ascii_end()).map(|(name, value)| match name {
            b"flags" => (name, sort_client_flags([value, b"x"].concat())),
            b"multi" => (name, queued.to_string().into_bytes()),
            _ => (name, value.to_vec()),
        });
        self.upstream_line = Some(join_fields(fields).into());
    }

    /// Appends the client's `CLIENT LIST` line, with the same fields as the upstream prints. Unknown fields are shown as 0.
    pub fn write_line(&self, fields: Option<&[Box<[u8]>]>, out: &mut Vec<u8>) {
        if let Some(link) = &self.upstream_line {
            return out.extend(rewrite_client_list_line(&self.client_info, link));
        }
        let known: Vec<&[u8]> = match fields {
            Some(fields) => fields.iter().map(|name| &**name).collect(),
            None => DEFAULT_CLIENT_LIST_FIELDS.split(' ').map(str::as_bytes).collect(),
        };
        let value = |name| {
            client_identity_field(&self.client_info, name).or_else(|| connection_state_field(&self.client_info, name))
        };
        out.extend(join_fields(known.into_iter().map(|name| (name, value(name).unwrap_or_else(|| b"0".to_vec())))));
        out.push(b'\n');
    }

    pub fn flags(&self) -> Vec<u8> {
        match self.upstream_line.as_deref().and_then(|link| client_field_value(link, b"flags")) {
            Some(link_flags) => merge_client_flags(&self.client_info, link_flags),
            None => client_list_flags(&self.client_info),
        }
    }

    /// Whether the client's user is `name`. After a failed `HELLO` only the upstream knows the user, so its `CLIENT LIST` line decides.
    pub fn is_authenticated_as(&self, name: &[u8]) -> bool {
        let link =
            self.upstream_line.as_deref().filter(|_| self.client_info.status.is_identity_stale.load(Ordering::Relaxed));
        link.and_then(|link| client_field_value(link, b"user"))
            .map_or_else(|| self.client_info.profile().user == name, |user| user == name)
    }
}

/// Takes a `CLIENT LIST` or `CLIENT INFO` line from the upstream, which describes Lockgate's connection, and replaces its fields so that it
/// describes the client's connection.
pub fn rewrite_client_list_line(client_info: &ClientInfo, upstream: &[u8]) -> Vec<u8> {
    // After a failed `HELLO`, only the upstream knows the client's user and name.
    let is_unverified = client_info.status.is_identity_stale.load(Ordering::Relaxed);
    let mut line = join_fields(split_client_fields(upstream.trim_ascii_end()).map(|(name, value)| {
        let override_value = match name {
            b"flags" => Some(merge_client_flags(client_info, value)),
            b"user" if is_unverified => None,
            b"name" if is_unverified && !value.is_empty() => None,
            b"cmd" => connection_state_field(client_info, name),
            b"multi" => client_multi_count(client_info, value),
            _ => client_identity_field(client_info, name),
        };
        (name, override_value.unwrap_or_else(|| value.to_vec()))
    }));
    line.push(b'\n');
    line
}

/// Subtracts the commands that Lockgate itself queued from the `multi` field of `CLIENT LIST`; `None` if Lockgate queued none.
fn client_multi_count(client_info: &ClientInfo, queued: &[u8]) -> Option<Vec<u8>> {
    let markers = u64::from(client_info.status.injected_multi_commands.load(Ordering::Relaxed));
    let queued = parse_unsigned(queued).filter(|queued| markers > 0 && *queued >= markers)?;
    Some((queued - markers).to_string().into_bytes())
}

/// Finds the line with the client ID `id` in the upstream's `CLIENT LIST` reply.
pub fn find_line(listed: &[u8], id: u64) -> Option<&[u8]> {
    listed.split(|byte| *byte == b'\n').find(|line| parse_client_id(line) == Some(id))
}

fn parse_client_id(line: &[u8]) -> Option<u64> {
    parse_unsigned(client_field_value(line, b"id")?)
}

pub fn client_field_value<'a>(line: &'a [u8], wanted: &[u8]) -> Option<&'a [u8]> {
    split_client_fields(line.trim_ascii_end()).find(|(name, _)| *name == wanted).map(|(_, value)| value)
}

/// Joins `name=value` fields into a `CLIENT LIST` line, without the line break.
fn join_fields<'a>(fields: impl Iterator<Item = (&'a [u8], Vec<u8>)>) -> Vec<u8> {
    fields.map(|(name, value)| [name, b"=", &value].concat()).collect::<Vec<_>>().join(&b' ')
}

/// Splits a `CLIENT LIST` line into field names and values. A value that is a path may contain spaces.
fn split_client_fields(line: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut rest = line;
    std::iter::from_fn(move || {
        let equals = memchr::memchr(b'=', rest)?;
        let name = &rest[..equals];
        let remainder = &rest[equals + 1..];
        // A value may contain spaces, so it ends at the last space before the next `=`.
        let end = memchr::memchr(b'=', remainder).and_then(|next| memchr::memrchr(b' ', &remainder[..next]));
        let value = &remainder[..end.unwrap_or(remainder.len())];
        rest = end.map_or(&[][..], |end| &remainder[end + 1..]);
        Some((name, value))
    })
}

/// Returns the value of a `CLIENT LIST` field that only Lockgate knows, such as the client's ID or address.
fn client_identity_field(client_info: &ClientInfo, name: &[u8]) -> Option<Vec<u8>> {
    let text = |shown: &dyn std::fmt::Display| Some(shown.to_string().into_bytes());
    match name {
        b"id" => text(&client_info.id),
        b"addr" => text(&client_info.origin.peer),
        b"laddr" => text(&client_info.origin.local_addr),
        b"fd" => text(&client_info.origin.fd),
        b"age" => text(&client_info.connected_at.elapsed().as_secs()),
        b"idle" => text(&client_info.idle_secs()),
        b"name" => Some(client_info.profile().name.clone()),
        b"user" => Some(client_info.profile().user.clone()),
        b"lib-name" => Some(client_info.profile().lib_name.clone()),
        b"lib-ver" => Some(client_info.profile().lib_ver.clone()),
        b"capa" => Some(client_capabilities(client_info).as_bytes().to_vec()),
        b"redir" => text(&client_info.status.tracking_redirect.load(Ordering::Relaxed)),
        _ => None,
    }
}

/// Returns the value of a `CLIENT LIST` field about connection state, such as `db` or `sub`, as Lockgate has tracked it.
fn connection_state_field(client_info: &ClientInfo, name: &[u8]) -> Option<Vec<u8>> {
    let text = |shown: &dyn std::fmt::Display| Some(shown.to_string().into_bytes());
    let count = |n: &AtomicU32| text(&n.load(Ordering::Relaxed));
    match name {
        b"flags" => Some(client_list_flags(client_info)),
        b"db" => text(&client_info.profile().db),
        b"sub" => count(&client_info.status.subscription_counts[0]),
        b"psub" => count(&client_info.status.subscription_counts[1]),
        b"ssub" => count(&client_info.status.subscription_counts[2]),
        b"multi" => text(&client_info.status.queued_commands.load(Ordering::Relaxed)),
        b"watch" => text(&u8::from(client_info.status.is_watching_keys.load(Ordering::Relaxed))),
        b"events" => Some(b"r".to_vec()),
        b"cmd" => Some(client_info.last_command()).filter(|name| !name.is_empty()).or(Some(b"NULL".to_vec())),
        b"resp" => text(&if client_info.profile().resp_version == Resp::V3 { 3 } else { 2 }),
        _ => None,
    }
}

pub fn client_capabilities(client_info: &ClientInfo) -> &'static str {
    if client_info.profile().supports_redirect { "r" } else { "" }
}

/// Converts the `CLIENT LIST` flags of an upstream connection into those of its client. Sets `b` if the client waits in Lockgate, `c` if it
/// is quitting, and `U` only if the client itself uses a unix socket.
fn merge_client_flags(client_info: &ClientInfo, flags: &[u8]) -> Vec<u8> {
    let client_flags = [
        (client_info.status.is_blocked_locally(), b'b'),
        (client_info.status.is_quitting.load(Ordering::Relaxed), b'c'),
        (client_info.origin.is_unix, b'U'),
    ];
    let mut merged = enabled_flag_letters(&client_flags);
    merged.extend(flags.iter().filter(|flag| **flag != b'U'));
    sort_client_flags(merged)
}

fn enabled_flag_letters(flags: &[(bool, u8)]) -> Vec<u8> {
    flags.iter().filter_map(|&(is_set, flag)| is_set.then_some(flag)).collect()
}

/// Sorts `CLIENT LIST` flags in Redis' order and removes duplicates. Returns `N` if there are no flags.
fn sort_client_flags(flags: Vec<u8>) -> Vec<u8> {
    const ORDER: &[u8] = b"OSMPxbtRBdcuAUreTI";
    let mut sorted: Vec<u8> = ORDER.iter().copied().filter(|known| flags.contains(known)).collect();
    sorted.extend(flags.iter().filter(|flag| **flag != b'N' && !ORDER.contains(flag)));
    sorted.dedup();
    if sorted.is_empty() { b"N".to_vec() } else { sorted }
}

/// Builds a client's `CLIENT LIST` flags from the state that Lockgate tracks, without asking the upstream.
fn client_list_flags(client_info: &ClientInfo) -> Vec<u8> {
    let status = &client_info.status;
    let is_on = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
    // After these commands the connection carries a replication stream.
    let is_replica = [&b"sync"[..], b"psync", b"replconf"].contains(&client_info.last_command().as_slice());
    let all = [
        (is_on(&status.is_monitor), b'O'),
        (is_replica, b'S'),
        (!is_replica && status.is_subscribed(), b'P'),
        (status.queued_commands.load(Ordering::Relaxed) >= 0, b'x'),
        (is_on(&status.is_blocked) || status.is_blocked_locally(), b'b'),
        (is_on(&status.is_quitting), b'c'),
        (is_on(&status.is_tracking_keys), b't'),
        (client_info.origin.is_unix, b'U'),
    ];
    let set = enabled_flag_letters(&all);
    if set.is_empty() { b"N".to_vec() } else { set }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::{ClientOrigin, ClientProfile};

    pub fn client() -> Arc<ClientInfo> {
        let profile = ClientProfile { name: b"bob".to_vec(), user: b"ann".to_vec(), db: 3, ..ClientProfile::default() };
        let origin =
            ClientOrigin { peer: "127.0.0.1:5".into(), local_addr: "127.0.0.1:6".into(), ..Default::default() };
        Arc::new(ClientInfo::new(1, origin, profile))
    }

    #[test]
    fn a_line_has_the_fields_of_the_upstream() {
        let upstream = b"id=5 addr=/a b/s:0 name= new-one=7 flags=U user=x resp=2\nid=6 addr=\n";
        let fields = parse_client_list_fields(upstream).expect("one is listed");
        let mut listed = Vec::new();
        ClientListEntry::from_client_info(client()).write_line(Some(&fields), &mut listed);
        assert_eq!(listed, b"id=1 addr=127.0.0.1:5 name=bob new-one=0 flags=N user=ann resp=2\n");
        let first = upstream.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let merged = rewrite_client_list_line(&client(), first);
        assert_eq!(merged, b"id=1 addr=127.0.0.1:5 name=bob new-one=7 flags=N user=ann resp=2\n");
        assert_eq!(parse_client_list_fields(b""), None);
    }
}
