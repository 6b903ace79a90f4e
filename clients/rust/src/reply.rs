//! Reads the replies of `LOCK.*` commands, in RESP3.

use std::time::Duration;

use redis::Value;

pub(crate) trait ValueExt {
    fn field(&self, name: &str) -> &Value;
    fn items(&self) -> &[Value];
    fn text(&self) -> Option<String>;
    /// `None` for anything but an integer that is not negative.
    fn number(&self) -> Option<u64>;

    fn millis(&self) -> Option<Duration> {
        self.number().map(Duration::from_millis)
    }
}

impl ValueExt for Value {
    fn field(&self, name: &str) -> &Value {
        static NIL: Value = Value::Nil;
        let Value::Map(fields) = self else { return &NIL };
        fields.iter().find(|(key, _)| bytes(key) == Some(name.as_bytes())).map_or(&NIL, |(_, value)| value)
    }

    fn items(&self) -> &[Value] {
        if let Value::Array(items) = self { items } else { &[] }
    }

    fn text(&self) -> Option<String> {
        bytes(self).map(|bytes| String::from_utf8_lossy(bytes).into_owned())
    }

    fn number(&self) -> Option<u64> {
        if let Value::Int(number) = self { u64::try_from(*number).ok() } else { None }
    }
}

fn bytes(value: &Value) -> Option<&[u8]> {
    match value {
        Value::BulkString(bytes) => Some(bytes),
        Value::SimpleString(text) => Some(text.as_bytes()),
        _ => None,
    }
}

/// The number and the lease in a reply to a command with `WITHTTL`, if it has succeeded.
pub(crate) fn parse_lease(reply: &Value) -> Option<(u64, Duration)> {
    let [.., number, lease] = reply.items() else { return None };
    number.number().zip(lease.millis())
}
