//! Evaluates the filters of `CLIENT LIST` and `CLIENT KILL`, which the upstream has already validated.

use std::collections::HashMap;

use super::info::ClientInfo;
use super::list::{ClientListEntry, client_capabilities};
use crate::wire::parse_unsigned;
use lockgate_resp::protocol::number;

const SUPPORTED_CLIENT_FILTERS: [&str; 14] = [
    "id", "type", "addr", "laddr", "user", "maxage", "idle", "flags", "name", "lib-name", "lib-ver", "db", "capa", "ip",
];

#[derive(Debug, thiserror::Error)]
#[error("ERR Lockgate does not know the filter '{0}' of this upstream; use ID instead")]
pub struct UnknownFilter(String);

/// The filters of one `CLIENT LIST` or `CLIENT KILL`. A client must match all of them.
#[derive(Default)]
pub struct ClientFilters {
    /// Keyed by filter name and whether it is negated (`NOT-…`). If a filter is repeated, the last one applies.
    conditions: HashMap<(&'static str, bool), Vec<Vec<u8>>>,
    skipped_id: Option<u64>,
}

impl ClientFilters {
    /// Parses filters that the upstream has accepted. `CLIENT KILL` skips the client `caller_id` unless `SKIPME no` is given.
    /// `collects_ids` means that repeated `ID` filters add up.
    pub fn parse(args: &[&[u8]], caller_id: u64, is_kill: bool, collects_ids: bool) -> Result<Self, UnknownFilter> {
        let mut filters = ClientFilters { skipped_id: is_kill.then_some(caller_id), ..ClientFilters::default() };
        let mut rest = args;
        while let [arg, value, remainder @ ..] = rest {
            rest = remainder;
            let arg = arg.to_ascii_lowercase();
            if arg == b"skipme" {
                filters.skipped_id = value.eq_ignore_ascii_case(b"yes").then_some(caller_id);
                continue;
            }
            let (name, is_negated) = arg.strip_prefix(b"not-").map_or((&*arg, false), |name| (name, true));
            let Some(name) = SUPPORTED_CLIENT_FILTERS.into_iter().find(|known| known.as_bytes() == name) else {
                return Err(UnknownFilter(String::from_utf8_lossy(&arg).into_owned()));
            };
            let values = filters.conditions.entry((name, is_negated)).or_default();
            if !(name == "id" && collects_ids) {
                values.clear();
            }
            let more = rest.iter().take_while(|arg| name == "id" && number::parse_i64(arg).is_some()).count();
            values.extend(std::iter::once(value).chain(&rest[..more]).map(|value| value.to_vec()));
            rest = &rest[more..];
        }
        // Valkey accepts a trailing `ID` without a number, which matches no client.
        if let [arg] = rest
            && arg.eq_ignore_ascii_case(b"id")
        {
            filters.conditions.entry(("id", false)).or_default();
        }
        Ok(filters)
    }

    /// The filter for the legacy form `CLIENT KILL addr`.
    pub fn for_address(addr: &[u8]) -> Self {
        ClientFilters { conditions: HashMap::from([(("addr", false), vec![addr.to_vec()])]), skipped_id: None }
    }

    /// Returns the client IDs if `ID` is the only filter. Redis lists those clients in the given order, including duplicates.
    pub fn ids_if_sole_filter(&self) -> Option<impl Iterator<Item = u64>> {
        let ids =
            self.conditions.get(&("id", false)).filter(|_| self.conditions.len() == 1 && self.skipped_id.is_none())?;
        Some(ids.iter().filter_map(|id| parse_unsigned(id)))
    }

    /// Whether a filter needs the upstream's own `CLIENT LIST` output about the clients' dedicated connections.
    pub fn needs_upstream_list(&self) -> bool {
        self.conditions.keys().any(|(name, _)| matches!(*name, "flags" | "type" | "user"))
    }

    /// Whether the upstream's own `CLIENT LIST` output is enough to evaluate all filters.
    pub fn uses_only_upstream_fields(&self) -> bool {
        self.skipped_id.is_none() && self.conditions.keys().all(|(name, _)| matches!(*name, "flags" | "type" | "db"))
    }

    pub fn matches(&self, client: &ClientListEntry) -> bool {
        self.skipped_id != Some(client.client_info.id)
            && self.conditions.iter().all(|((name, is_negated), values)| {
                values.iter().any(|value| matches_filter(client, name, value)) != *is_negated
            })
    }
}

fn matches_filter(client: &ClientListEntry, name: &str, value: &[u8]) -> bool {
    let client_info = &client.client_info;
    let number = || parse_unsigned(value);
    // An unset field matches nothing, not even an empty value.
    let is_set_to = |set: &[u8]| !set.is_empty() && set == value;
    match name {
        "id" => number() == Some(client_info.id),
        "type" => {
            let flags = client.flags();
            let is_replica = flags.contains(&b'S');
            let is_subscriber = flags.contains(&b'P');
            match value.to_ascii_lowercase().as_slice() {
                b"normal" => !is_replica && !is_subscriber,
                b"pubsub" => !is_replica && is_subscriber,
                b"replica" | b"slave" => is_replica,
                // The type `master` matches no client, because a Redis master never connects to Lockgate.
                _ => false,
            }
        }
        "addr" => client_info.origin.peer.as_bytes() == value,
        "laddr" => client_info.origin.local_addr.as_bytes() == value,
        "user" => client.is_authenticated_as(value),
        "maxage" => number().is_some_and(|min_secs| client_info.connected_at.elapsed().as_secs() >= min_secs),
        "idle" => number().is_some_and(|min_secs| client_info.idle_secs() >= min_secs),
        "flags" => {
            let shown = client.flags();
            value.iter().all(|flag| shown.contains(flag))
        }
        "name" => is_set_to(&client_info.profile().name),
        "lib-name" => is_set_to(&client_info.profile().lib_name),
        "lib-ver" => is_set_to(&client_info.profile().lib_ver),
        "db" => number() == Some(u64::from(client_info.profile().db)),
        "capa" => value.iter().all(|capability| client_capabilities(client_info).as_bytes().contains(capability)),
        "ip" => client_ip(client_info) == value,
        _ => false,
    }
}

fn client_ip(client_info: &ClientInfo) -> &[u8] {
    let host = client_info.origin.peer.rsplit_once(':').map_or(client_info.origin.peer.as_str(), |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']').as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::{ClientOrigin, ClientProfile};

    fn client() -> ClientListEntry {
        let profile = ClientProfile { name: b"bob".to_vec(), user: b"ann".to_vec(), db: 3, ..ClientProfile::default() };
        let origin = ClientOrigin { peer: "127.0.0.1:5".into(), ..ClientOrigin::default() };
        ClientListEntry::from_client_info(ClientInfo::new(1, origin, profile).into())
    }

    fn filter_matches(args: &str) -> bool {
        let args: Vec<&[u8]> = args.split(' ').map(str::as_bytes).collect();
        ClientFilters::parse(&args, 99, false, true).expect("known").matches(&client())
    }

    #[test]
    fn filters_match_clients_as_the_server_does() {
        for args in [
            "ID 7 1",
            "ID 7 ID 1",
            "id 1 NAME bob",
            "NAME x NAME bob",
            "NOT-NAME x",
            "TYPE normal",
            "NOT-TYPE pubsub",
            "USER ann",
            "DB 3",
            "FLAGS NN",
            "NOT-FLAGS Nx",
            "IP 127.0.0.1",
            "ADDR 127.0.0.1:5",
            "NOT-CAPA r",
            "MAXAGE 0",
            "SKIPME yes",
            "NOT-ID 2 3",
        ] {
            assert!(filter_matches(args), "{args}");
        }
        for args in [
            "ID 7",
            "NAME x",
            "NAME bob NAME x",
            "NOT-ID 1",
            "FLAGS Nx",
            "LIB-NAME ",
            "IP 127",
            "TYPE primary",
            "CAPA r",
            "DB 0",
        ] {
            assert!(!filter_matches(args), "{args}");
        }
    }

    #[test]
    fn unknown_filter_is_an_error() {
        assert!(ClientFilters::parse(&[b"SHOE", b"44"], 1, true, false).is_err());
    }

    #[test]
    fn last_repeated_filter_wins_unless_the_upstream_combines_ids() {
        let ids = [&b"ID"[..], b"1", b"ID", b"2"];
        assert!(!ClientFilters::parse(&ids, 9, true, false).expect("known").matches(&client()));
        assert!(ClientFilters::parse(&ids, 9, true, true).expect("known").matches(&client()));
    }
}
