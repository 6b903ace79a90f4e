//! The simulated server's replies, and their encoding as RESP2 or RESP3.

use lockgate_core::domain::Resp;
use lockgate_resp::protocol::frame;

/// A reply that is independent of the protocol version.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    Simple(String),
    /// The message starts with an error code.
    Error(String),
    Integer(i64),
    Bulk(Vec<u8>),
    /// A verbatim string in RESP3, and a bulk string in RESP2.
    Text(String),
    Nil,
    Array(Vec<Reply>),
    /// Alternating keys and values.
    Map(Vec<Reply>),
}

impl Reply {
    pub fn ok() -> Reply {
        Reply::Simple("OK".into())
    }

    pub fn bulk_or_nil(bytes: Option<&[u8]>) -> Reply {
        bytes.map_or(Reply::Nil, |bytes| Reply::Bulk(bytes.to_vec()))
    }

    /// Appends the reply to `out` in protocol `resp`.
    pub fn encode(&self, resp: Resp, out: &mut Vec<u8>) {
        match self {
            Reply::Simple(text) => frame::write_simple(text, out),
            Reply::Error(line) => frame::write_error(line, out),
            Reply::Integer(number) => frame::write_integer(*number, out),
            Reply::Bulk(bytes) => frame::bulk(bytes, out),
            Reply::Text(text) if resp == Resp::V3 => {
                out.extend_from_slice(format!("={}\r\ntxt:{text}\r\n", text.len() + 4).as_bytes());
            }
            Reply::Text(text) => frame::bulk(text, out),
            Reply::Nil => frame::write_null(resp, out),
            Reply::Array(items) => {
                frame::write_array_header(items.len(), out);
                items.iter().for_each(|item| item.encode(resp, out));
            }
            Reply::Map(items) => {
                frame::write_map_header(resp, items.len() / 2, out);
                items.iter().for_each(|item| item.encode(resp, out));
            }
        }
    }
}
