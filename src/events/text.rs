//! Events as JSON objects.

use base64::Engine;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Value, json};

use super::{By, Happened, Notice, What};

/// Serializes bytes as a string if they are UTF-8, otherwise as `{"base64": …}`.
struct TextOrBase64<'a>(&'a [u8]);

impl Serialize for TextOrBase64<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(self.0) {
            Ok(text) => to.serialize_str(text),
            Err(_) => {
                let mut map = to.serialize_map(Some(1))?;
                map.serialize_entry("base64", &base64::engine::general_purpose::STANDARD.encode(self.0))?;
                map.end()
            }
        }
    }
}

/// Converts bytes to a JSON string if they are UTF-8, otherwise to `{"base64": …}`.
pub fn shown(bytes: &[u8]) -> Value {
    json!(TextOrBase64(bytes))
}

/// Formats an event on `node` as one line of JSON; `None` if its kind is not published.
pub(super) fn of(happened: &Happened<'_>, node: &str) -> Option<String> {
    written(&EventLine { happened, name: happened.what.name()?, node, by: None })
}

/// Formats an event for the audit log, including the client that caused it; `None` if its kind is not audited.
pub(super) fn audited(happened: &Happened<'_>, node: &str, address: Option<&str>) -> Option<String> {
    written(&EventLine {
        happened,
        name: happened.what.audited_name()?,
        node,
        by: Some(Author { by: happened.by, address }),
    })
}

fn written(told: &EventLine<'_>) -> Option<String> {
    // Serializing these fields cannot fail.
    let mut text = Vec::with_capacity(256);
    serde_json::to_writer(&mut text, told).ok()?;
    String::from_utf8(text).ok()
}

/// The client that caused an event and its address, as far as they are known.
struct Author<'a> {
    by: Option<&'a By>,
    address: Option<&'a str>,
}

/// The JSON form of a lock event. With a subscriber, every grant is serialized, so this writes directly instead of building a `Value`.
struct EventLine<'a> {
    happened: &'a Happened<'a>,
    name: &'static str,
    node: &'a str,
    by: Option<Author<'a>>,
}

impl Serialize for EventLine<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Happened { what, key, owner, fence, at_ms, .. } = self.happened;
        let mut map = to.serialize_map(None)?;
        map.serialize_entry("event", self.name)?;
        map.serialize_entry("db", &key.db)?;
        map.serialize_entry("key", &TextOrBase64(&key.name))?;
        map.serialize_entry("owner", &Some(TextOrBase64(owner)).filter(|_| !owner.is_empty()))?;
        map.serialize_entry("fence", &fence.map(|fence| fence.0))?;
        map.serialize_entry("node", self.node)?;
        map.serialize_entry("at_ms", at_ms)?;
        more(what, &mut map)?;
        if let Some(Author { by, address }) = &self.by {
            map.serialize_entry("user", &by.map(|by| TextOrBase64(&by.user)))?;
            map.serialize_entry("client", &by.map(|by| by.session))?;
            map.serialize_entry("addr", address)?;
        }
        map.end()
    }
}

/// Writes the fields that are specific to this kind of event.
fn more<M: SerializeMap>(what: &What<'_>, map: &mut M) -> Result<(), M::Error> {
    let ms = |us: &Option<u64>| us.map(|us| us / 1000);
    match what {
        What::Queued { level } => map.serialize_entry("priority", level.name()),
        What::Acquired { waited_us, lease_ms } => {
            map.serialize_entry("waited_ms", &ms(waited_us))?;
            map.serialize_entry("ttl_ms", lease_ms)
        }
        What::Ended { took_us, may_wait, .. } => map.serialize_entry("waited_ms", &ms(&may_wait.then_some(*took_us))),
        What::Released { held_us } | What::Forced { held_us } => map.serialize_entry("held_ms", &ms(held_us)),
        What::Transferred { to, held_us } => {
            map.serialize_entry("to", &TextOrBase64(to))?;
            map.serialize_entry("held_ms", &ms(held_us))
        }
        What::Expired | What::Asked { .. } | What::HandedOver { .. } | What::FoundOver => Ok(()),
        What::Denied { why } => map.serialize_entry("why", why),
        What::Lost { reason } => map.serialize_entry("reason", reason),
        What::Deadlock { cycle, policy } => {
            map.serialize_entry("cycle", cycle)?;
            map.serialize_entry("policy", policy)
        }
    }
}

/// Formats a system event seen by `node` as one line of JSON.
pub fn of_notice(notice: &Notice<'_>, node: &str, at_ms: u64) -> String {
    let (event, more) = match notice {
        Notice::NodeUp { peer } => ("node_up", json!({ "peer": peer })),
        Notice::NodeDown { peer } => ("node_down", json!({ "peer": peer })),
        Notice::Breaker { upstream, state, why } => {
            ("breaker", json!({ "upstream": upstream, "state": state, "why": why }))
        }
        Notice::Dropped { count } => ("dropped", json!({ "count": count })),
    };
    let mut told = json!({
        "event": event, "db": null, "key": null, "owner": null, "fence": null, "node": node, "at_ms": at_ms,
    });
    if let (Value::Object(told), Value::Object(more)) = (&mut told, more) {
        told.extend(more);
    }
    told.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::{Fence, LockKey};

    #[test]
    fn an_event_tells_what_when_to_which_lock_and_where() {
        let key = LockKey::new(3, b"orders:1");
        let what = What::Acquired { waited_us: Some(1500), lease_ms: Some(30_000) };
        let happened = Happened { what, key: &key, owner: b"ann", fence: Some(Fence(7)), at_ms: 5, by: None };
        let told: Value = serde_json::from_str(&of(&happened, "n1").expect("an event")).expect("JSON");
        assert_eq!(
            told,
            json!({"event": "acquired", "db": 3, "key": "orders:1", "owner": "ann", "fence": 7, "node": "n1", "at_ms": 5,
                   "waited_ms": 1, "ttl_ms": 30000})
        );
        let odd = LockKey::new(0, b"\xff\n");
        let what = What::Released { held_us: None };
        let happened = Happened { what, key: &odd, owner: b"\"", fence: None, at_ms: 5, by: None };
        let line = of(&happened, "n1").expect("an event");
        assert!(!line.contains('\n'), "one line: {line}");
        let told: Value = serde_json::from_str(&line).expect("JSON");
        assert_eq!((&told["key"], &told["owner"]), (&json!({"base64": "/wo="}), &json!("\"")));
        assert!(told["fence"].is_null() && told["held_ms"].is_null());
    }

    #[test]
    fn what_is_only_counted_is_no_event() {
        let key = LockKey::new(0, b"k");
        let ended = |how, may_wait| {
            let what = What::Ended { how, took_us: 1, may_wait, rule: None };
            of(&Happened { what, key: &key, owner: b"o", fence: None, at_ms: 0, by: None }, "n").is_some()
        };
        use super::super::End::{Cancelled, Failed, Granted, Refused, TimedOut};
        assert!(ended(TimedOut, true) && ended(Cancelled, true));
        assert!(!ended(Granted, true) && !ended(Refused, false) && !ended(Failed, true) && !ended(Cancelled, false));
    }
}
