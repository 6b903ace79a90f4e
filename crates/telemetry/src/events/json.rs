//! Formats lock events and system events as JSON objects.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Value, json};

use super::{LockEvent, LockEventKind, SystemEvent};

/// Serializes bytes as a string if they are UTF-8, otherwise as `{"base64": …}`.
struct TextOrBase64<'a>(&'a [u8]);

impl Serialize for TextOrBase64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.collect_map([("base64", BASE64_STANDARD.encode(self.0))]),
        }
    }
}

/// Converts bytes to a JSON string if they are UTF-8, otherwise to `{"base64": …}`.
pub fn bytes_to_json(bytes: &[u8]) -> Value {
    json!(TextOrBase64(bytes))
}

/// Formats an event on `node` as one line of JSON; `None` if its kind is not published.
pub(super) fn lock_event_json(event: &LockEvent<'_>, node: &str) -> Option<String> {
    to_json_string(&LockEventJson {
        event,
        event_name: event.kind.name()?,
        node,
        is_for_audit_log: false,
        client_address: None,
    })
}

/// Formats an event for the audit log, including the client that caused it; `None` if its kind is not audited.
pub(super) fn audit_json(event: &LockEvent<'_>, node: &str, client_address: Option<&str>) -> Option<String> {
    to_json_string(&LockEventJson {
        event,
        event_name: event.kind.audit_name()?,
        node,
        is_for_audit_log: true,
        client_address,
    })
}

fn to_json_string(json_event: &LockEventJson<'_>) -> Option<String> {
    // Serializing these fields cannot fail.
    let mut text = Vec::with_capacity(256);
    serde_json::to_writer(&mut text, json_event).ok()?;
    String::from_utf8(text).ok()
}

/// Serializes a lock event as JSON. It avoids building a `serde_json::Value`, because with a subscriber it runs for every grant.
struct LockEventJson<'a> {
    event: &'a LockEvent<'a>,
    event_name: &'static str,
    node: &'a str,
    /// Whether the JSON also names the client that caused the event, and that client's address.
    is_for_audit_log: bool,
    client_address: Option<&'a str>,
}

impl Serialize for LockEventJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let LockEvent { kind, key, owner, fence, at_ms, client } = self.event;
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("event", self.event_name)?;
        map.serialize_entry("db", &key.db)?;
        map.serialize_entry("key", &TextOrBase64(&key.name))?;
        map.serialize_entry("owner", &Some(TextOrBase64(owner)).filter(|_| !owner.is_empty()))?;
        map.serialize_entry("fence", &fence.map(|fence| fence.0))?;
        map.serialize_entry("node", self.node)?;
        map.serialize_entry("at_ms", at_ms)?;
        serialize_event_kind_fields(kind, &mut map)?;
        if self.is_for_audit_log {
            map.serialize_entry("user", &client.map(|client| TextOrBase64(&client.user)))?;
            map.serialize_entry("client", &client.map(|client| client.session_id))?;
            map.serialize_entry("addr", &self.client_address)?;
        }
        map.end()
    }
}

/// Writes the fields that are specific to this kind of event.
fn serialize_event_kind_fields<M: SerializeMap>(kind: &LockEventKind<'_>, map: &mut M) -> Result<(), M::Error> {
    let ms = |us: &Option<u64>| us.map(|us| us / 1000);
    match kind {
        LockEventKind::Queued { level } => map.serialize_entry("priority", level.name()),
        LockEventKind::Acquired { waited_us, lease_ms, mode } => {
            map.serialize_entry("waited_ms", &ms(waited_us))?;
            if !mode.is_exclusive() {
                map.serialize_entry("mode", mode.name())?;
                map.serialize_entry("limit", &mode.limit())?;
                map.serialize_entry("permits", &mode.permits())?;
            }
            map.serialize_entry("ttl_ms", lease_ms)
        }
        LockEventKind::Ended { elapsed_us, may_wait, .. } => {
            map.serialize_entry("waited_ms", &ms(&may_wait.then_some(*elapsed_us)))
        }
        LockEventKind::Released { held_us } | LockEventKind::Forced { held_us } => {
            map.serialize_entry("held_ms", &ms(held_us))
        }
        LockEventKind::Transferred { to, held_us } => {
            map.serialize_entry("to", &TextOrBase64(to))?;
            map.serialize_entry("held_ms", &ms(held_us))
        }
        LockEventKind::Expired
        | LockEventKind::Requested { .. }
        | LockEventKind::HandedOver { .. }
        | LockEventKind::ReleasedAfterExpiry => Ok(()),
        LockEventKind::Denied { reason } => map.serialize_entry("why", reason),
        LockEventKind::Lost { reason } => map.serialize_entry("reason", reason),
        LockEventKind::Deadlock { cycle, policy } => {
            map.serialize_entry("cycle", cycle)?;
            map.serialize_entry("policy", policy)
        }
    }
}

/// Formats a system event seen by `node` as one line of JSON.
pub fn system_event_json(system_event: &SystemEvent<'_>, node: &str, at_ms: u64) -> String {
    let (event, extra_fields) = match system_event {
        SystemEvent::NodeUp { peer } => ("node_up", json!({ "peer": peer })),
        SystemEvent::NodeDown { peer } => ("node_down", json!({ "peer": peer })),
        SystemEvent::Breaker { upstream, state, reason } => {
            ("breaker", json!({ "upstream": upstream, "state": state, "why": reason }))
        }
        SystemEvent::Reclaimed { upstream, restored, removed, conflicts, silent_nodes, duration_ms } => {
            let fields = json!({
                "upstream": upstream, "restored": restored, "removed": removed, "conflicts": conflicts,
                "silent_nodes": silent_nodes, "duration_ms": duration_ms,
            });
            ("reclaimed", fields)
        }
        SystemEvent::Dropped { count } => ("dropped", json!({ "count": count })),
    };
    let common = json!({
        "event": event, "db": null, "key": null, "owner": null, "fence": null, "node": node, "at_ms": at_ms,
    });
    merge_json_objects(common, extra_fields).to_string()
}

pub(super) fn merge_json_objects(mut object: Value, more: Value) -> Value {
    if let (Value::Object(fields), Value::Object(more)) = (&mut object, more) {
        fields.extend(more);
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_core::domain::{Fence, LockKey};

    #[test]
    fn an_event_includes_kind_time_lock_and_node() {
        let key = LockKey::new(3, b"orders:1");
        let kind = LockEventKind::Acquired { waited_us: Some(1500), lease_ms: Some(30_000), mode: Default::default() };
        let event = LockEvent { kind, key: &key, owner: b"ann", fence: Some(Fence(7)), at_ms: 5, client: None };
        let json_event: Value = serde_json::from_str(&lock_event_json(&event, "n1").expect("an event")).expect("JSON");
        assert_eq!(
            json_event,
            json!({"event": "acquired", "db": 3, "key": "orders:1", "owner": "ann", "fence": 7, "node": "n1", "at_ms": 5,
                   "waited_ms": 1, "ttl_ms": 30000})
        );
        let binary_key = LockKey::new(0, b"\xff\n");
        let kind = LockEventKind::Released { held_us: None };
        let event = LockEvent { kind, key: &binary_key, owner: b"\"", fence: None, at_ms: 5, client: None };
        let line = lock_event_json(&event, "n1").expect("an event");
        assert!(!line.contains('\n'), "one line: {line}");
        let json_event: Value = serde_json::from_str(&line).expect("JSON");
        assert_eq!((&json_event["key"], &json_event["owner"]), (&json!({"base64": "/wo="}), &json!("\"")));
        assert!(json_event["fence"].is_null() && json_event["held_ms"].is_null());
    }

    #[test]
    fn a_recovery_is_reported_with_its_counts_and_duration() {
        let event = SystemEvent::Reclaimed {
            upstream: "db:6379",
            restored: 4,
            removed: 3,
            conflicts: 2,
            silent_nodes: 1,
            duration_ms: 70,
        };
        assert_eq!(
            serde_json::from_str::<Value>(&system_event_json(&event, "n1", 5)).expect("JSON"),
            json!({"event": "reclaimed", "db": null, "key": null, "owner": null, "fence": null, "node": "n1", "at_ms": 5,
                   "upstream": "db:6379", "restored": 4, "removed": 3, "conflicts": 2, "silent_nodes": 1, "duration_ms": 70})
        );
    }

    #[test]
    fn statistics_only_kinds_are_not_published() {
        let key = LockKey::new(0, b"k");
        let ended = |how, may_wait| {
            let kind = LockEventKind::Ended { outcome: how, elapsed_us: 1, may_wait, rule: None };
            lock_event_json(&LockEvent { kind, key: &key, owner: b"o", fence: None, at_ms: 0, client: None }, "n")
                .is_some()
        };
        use super::super::LockCallOutcome::{Cancelled, Failed, Granted, Refused, TimedOut};
        assert!(ended(TimedOut, true) && ended(Cancelled, true));
        assert!(!ended(Granted, true) && !ended(Refused, false) && !ended(Failed, true) && !ended(Cancelled, false));
    }
}
