//! Reads the fields of the maps that `LOCK.*` commands return. A field that an older node lacks reads as unknown.

use std::net::SocketAddr;

use redis::Value;

use super::client::ValueExt;
use super::table::format_duration_ms;
use lockgate_core::text::escape;
use lockgate_telemetry::events::bytes_to_json;

pub(super) fn map_bytes(map: &Value, name: &str) -> Option<Vec<u8>> {
    map.get(name)?.as_bytes().map(<[u8]>::to_vec)
}

/// The field as text that is safe for a terminal; empty if it is unknown.
pub(super) fn map_text(map: &Value, name: &str) -> String {
    match map.get(name) {
        Some(Value::Double(number)) => number.to_string(),
        Some(Value::Int(number)) => number.to_string(),
        Some(value) => value.as_bytes().map(escape).unwrap_or_default(),
        None => String::new(),
    }
}

pub(super) fn map_u64(map: &Value, name: &str) -> Option<u64> {
    match map.get(name)? {
        Value::Int(number) => u64::try_from(*number).ok(),
        value => str::from_utf8(value.as_bytes()?).ok()?.parse().ok(),
    }
}

/// The owner in a `LOCK.INFO` map, or a summary of the holders of a shared or counted lock. `None` if the lock is free.
pub(super) fn describe_holders(info: &Value) -> Option<Vec<u8>> {
    let share = match (map_u64(info, "permits"), map_u64(info, "limit")) {
        (Some(used), Some(limit)) => format!("{used} of {limit} permits: "),
        _ if map_text(info, "mode") == "shared" => format!("{} shared: ", map_u64(info, "holders")?),
        _ => return map_bytes(info, "owner"),
    };
    let owners: Vec<&[u8]> = map_items(info, "owners").iter().filter_map(Value::as_bytes).collect();
    Some([share.into_bytes(), owners.join(&b", "[..])].concat())
}

pub(super) fn map_items<'a>(map: &'a Value, name: &str) -> &'a [Value] {
    map.get(name).and_then(Value::as_array).unwrap_or_default()
}

/// The nodes whose part of the answer `map` lacks.
pub(super) fn missing_nodes(map: &Value) -> Vec<String> {
    map_items(map, "missing_nodes").iter().filter_map(Value::as_bytes).map(escape).collect()
}

/// Converts a RESP3 reply as the HTTP API does.
pub(super) fn reply_to_json(value: &Value) -> serde_json::Value {
    match value {
        Value::Int(number) => (*number).into(),
        Value::Double(number) => (*number).into(),
        Value::Array(items) => items.iter().map(reply_to_json).collect(),
        Value::Map(pairs) => pairs
            .iter()
            .filter_map(|(name, value)| Some((str::from_utf8(name.as_bytes()?).ok()?, reply_to_json(value))))
            .collect(),
        _ => value.as_bytes().map(bytes_to_json).into(),
    }
}

/// The connection behind a holder or a waiter.
#[derive(Clone, Default)]
pub(super) struct ClientIdentity {
    address: Option<Vec<u8>>,
    name: Option<Vec<u8>>,
    user: Option<Vec<u8>>,
    gone_ms: Option<u64>,
}

impl ClientIdentity {
    pub(super) fn from_map(map: &Value) -> Self {
        let [address, name, user] = ["client", "client_name", "user"].map(|field| map_bytes(map, field));
        ClientIdentity { address, name, user, gone_ms: map_u64(map, "client_gone") }
    }

    /// The client of the other holder in an `overlap` event.
    pub(super) fn of_other_holder(event: &Value) -> Self {
        ClientIdentity {
            address: map_bytes(event, "other_client"),
            name: map_bytes(event, "other_client_name"),
            ..ClientIdentity::default()
        }
    }

    /// Such as `billing (app@10.0.0.7:51234)`; not escaped. The user `default` is left out, because it identifies nobody.
    pub(super) fn describe(&self) -> Vec<u8> {
        let user = self.user.as_deref().filter(|user| !matches!(*user, b"" | b"default"));
        let origin = user.into_iter().chain(self.address.as_deref()).collect::<Vec<_>>().join(&b'@');
        let client = match self.name.as_deref().unwrap_or_default() {
            [] => origin,
            name if origin.is_empty() => name.to_vec(),
            name => [name, b" (", &origin, b")"].concat(),
        };
        // It comes first, because a table cuts a long name.
        let mark = self.gone_ms.map(|ms| format!("gone for {}: ", format_duration_ms(ms))).unwrap_or_default();
        [mark.into_bytes(), client].concat()
    }

    /// Whether `wanted` is the client's name, its address, or that without the port.
    pub(super) fn matches(&self, wanted: &str) -> bool {
        let address =
            self.address.as_deref().and_then(|address| str::from_utf8(address).ok()?.parse::<SocketAddr>().ok());
        [&self.name, &self.address].into_iter().flatten().any(|text| text == wanted.as_bytes())
            || address.is_some_and(|address| wanted.parse() == Ok(address.ip().to_canonical()))
    }

    pub(super) fn add_to_json(&self, object: &mut serde_json::Value) {
        for (field, value) in [("client", &self.address), ("client_name", &self.name), ("user", &self.user)] {
            object[field] = value.as_deref().map(bytes_to_json).into();
        }
        object["client_gone"] = self.gone_ms.into();
    }
}
