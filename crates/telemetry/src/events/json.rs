//! Formats lock events and system events as JSON objects.

use base64::prelude::{BASE64_STANDARD, Engine};
use lockgate_core::client::ClientLabel;
use serde::ser::{Serialize, Serializer};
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

/// The inverse of [`bytes_to_json`].
pub fn bytes_from_json(value: &Value) -> Option<Vec<u8>> {
    value.as_str().map(Vec::from).or_else(|| BASE64_STANDARD.decode(value["base64"].as_str()?).ok())
}

/// Formats an event on `node` as one line of JSON; `None` if its kind is not published.
pub(super) fn lock_event_json(event: &LockEvent<'_>, node: &str) -> Option<String> {
    lock_event_object(event, event.kind.name()?, node).finish()
}

/// Formats an event for the audit log, including the client that caused it; `None` if its kind is not audited.
pub(super) fn audit_json(event: &LockEvent<'_>, node: &str, client_address: Option<&str>) -> Option<String> {
    let mut object = lock_event_object(event, event.kind.audit_name()?, node);
    object.field("user", &event.client.map(|client| TextOrBase64(&client.user)));
    object.field("client", &event.client.map(|client| client.session_id)).field("addr", &client_address);
    // An overrun names its client in every form.
    if !matches!(event.kind, LockEventKind::Overrun { .. }) {
        object.field("client_name", &event.client.and_then(|client| client.label.fields()[1]).map(TextOrBase64));
    }
    object.finish()
}

/// Writes a JSON object. With a subscriber that happens for every grant, so text that needs no escaping is only copied.
struct ObjectWriter(Vec<u8>);

impl ObjectWriter {
    /// `name` must need no escaping.
    #[inline(always)]
    fn begin_field(&mut self, name: &'static str) {
        self.0.extend_from_slice(if self.0.is_empty() { b"{\"" } else { b",\"" });
        self.0.extend_from_slice(name.as_bytes());
        self.0.extend_from_slice(b"\":");
    }

    #[inline]
    fn field(&mut self, name: &'static str, value: &impl Serialize) -> &mut Self {
        self.begin_field(name);
        serde_json::to_writer(&mut self.0, value).expect("an event has no map whose keys are not strings");
        self
    }

    fn text(&mut self, name: &'static str, text: &[u8]) -> &mut Self {
        // Without an early exit, the compiler tests many bytes at once.
        let is_plain = |byte: u8| matches!(byte, b' '..=b'~') & (byte != b'"') & (byte != b'\\');
        if !text.iter().fold(true, |are_plain, byte| are_plain & is_plain(*byte)) {
            return self.field(name, &TextOrBase64(text));
        }
        self.begin_field(name);
        self.0.push(b'"');
        self.0.extend_from_slice(text);
        self.0.push(b'"');
        self
    }

    fn finish(mut self) -> Option<String> {
        self.0.push(b'}');
        String::from_utf8(self.0).ok()
    }
}

fn lock_event_object(event: &LockEvent<'_>, event_name: &str, node: &str) -> ObjectWriter {
    let LockEvent { kind, key, owner, fence, at_ms, .. } = event;
    let mut object = ObjectWriter(Vec::with_capacity(256));
    object.text("event", event_name.as_bytes()).field("db", &key.db).text("key", &key.name);
    if owner.is_empty() {
        object.field("owner", &Value::Null);
    } else {
        object.text("owner", owner);
    }
    object.field("fence", &fence.map(|fence| fence.0)).text("node", node.as_bytes()).field("at_ms", at_ms);
    write_event_kind_fields(kind, &mut object);
    if let (LockEventKind::Overrun { .. }, Some(client)) = (kind, event.client) {
        write_client(["client_addr", "client_name"], &client.label, &mut object);
    }
    object
}

/// Writes a client's address and name under these `names`.
fn write_client(names: [&'static str; 2], client: &ClientLabel, object: &mut ObjectWriter) {
    for (name, value) in names.into_iter().zip(client.fields()) {
        object.field(name, &value.map(TextOrBase64));
    }
}

/// Writes the fields that are specific to this kind of event.
fn write_event_kind_fields(kind: &LockEventKind<'_>, object: &mut ObjectWriter) {
    let ms = |us: &Option<u64>| us.map(|us| us / 1000);
    match kind {
        LockEventKind::Queued { level } => object.field("priority", &level.name()),
        LockEventKind::Acquired { waited_us, lease_ms, mode } => {
            object.field("waited_ms", &ms(waited_us));
            if !mode.is_exclusive() {
                object.field("mode", &mode.name()).field("limit", &mode.limit()).field("permits", &mode.permits());
            }
            object.field("ttl_ms", lease_ms)
        }
        LockEventKind::Ended { elapsed_us, may_wait, .. } => {
            object.field("waited_ms", &ms(&may_wait.then_some(*elapsed_us)))
        }
        LockEventKind::Released { held_us } | LockEventKind::Forced { held_us } => {
            object.field("held_ms", &ms(held_us))
        }
        LockEventKind::Transferred { to, held_us } => object.text("to", to).field("held_ms", &ms(held_us)),
        LockEventKind::Expired | LockEventKind::Requested { .. } => object,
        LockEventKind::Overrun { late_ms, other } => {
            if let Some(other) = other {
                write_client(
                    ["other_client_addr", "other_client_name"],
                    &other.client,
                    object.text("other_owner", &other.owner),
                );
            }
            object.field("late_ms", late_ms)
        }
        LockEventKind::Denied { reason } => object.field("why", reason),
        LockEventKind::Lost { reason } => object.field("reason", reason),
        LockEventKind::Deadlock { cycle, policy } => object.field("cycle", cycle).field("policy", policy),
    };
}

/// Formats a system event seen by `node` as one line of JSON.
pub fn system_event_json(system_event: &SystemEvent<'_>, node: &str, at_ms: u64) -> String {
    let (event, extra_fields) = match system_event {
        SystemEvent::NodeUp { peer } => ("node_up", json!({ "peer": peer })),
        SystemEvent::NodeDown { peer } => ("node_down", json!({ "peer": peer })),
        SystemEvent::Breaker { upstream, state, reason } => {
            ("breaker", json!({ "upstream": upstream, "state": state, "why": reason }))
        }
        SystemEvent::Recovered { upstream, restored, removed, conflicts, silent_nodes, duration_ms } => {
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
    fn text_is_written_as_by_the_library() {
        for text in (0..=u8::MAX).map(|byte| [b'a', byte]).chain([*b"\xc3\xa4"]) {
            let mut object = ObjectWriter(Vec::new());
            object.text("key", &text);
            assert_eq!(object.finish(), Some(json!({ "key": bytes_to_json(&text) }).to_string()));
        }
    }

    #[test]
    fn a_recovery_is_reported_with_its_counts_and_duration() {
        let event = SystemEvent::Recovered {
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
