//! Converts `LOCK.*` replies to JSON.

use serde_json::{Map, Value, json};

use lockgate_engine::LockReply;
use lockgate_telemetry::events::bytes_to_json;

pub(super) fn from_reply(reply: &LockReply) -> Value {
    match reply {
        LockReply::Simple(text) => json!(text),
        LockReply::Nil => Value::Null,
        LockReply::Integer(number) => json!(number),
        LockReply::Double(number) => json!(number),
        LockReply::Bulk(bytes) => bytes_to_json(bytes),
        LockReply::Array(items) => Value::Array(items.iter().map(from_reply).collect()),
        LockReply::Map(fields) => Value::Object(
            fields.iter().map(|(name, value)| ((*name).to_owned(), from_reply(value))).collect::<Map<_, _>>(),
        ),
        LockReply::Error(line) => json!({ "error": line }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reply_type_converts_to_json() {
        let reply = LockReply::Map(vec![
            ("key", LockReply::Bulk(b"a\xff".to_vec())),
            ("held", LockReply::Integer(1)),
            ("more", LockReply::Array(vec![LockReply::Nil, LockReply::Double(1.5), LockReply::ok()])),
        ]);
        assert_eq!(from_reply(&reply), json!({"key": {"base64": "Yf8="}, "held": 1, "more": [null, 1.5, "OK"]}));
    }
}
