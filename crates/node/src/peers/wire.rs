//! The format of RPC requests and responses. [`RpcRequest`] lists the requests and their responses.

use lockgate_core::domain::LockKey;
use lockgate_resp::protocol::args::args;

use super::field::{RpcArgs, encode_number, encode_resp_array, parse_number};
use super::request::RpcRequest;

impl RpcRequest {
    pub fn encode(&self, id: u64) -> Vec<u8> {
        let (method, key, args) = self.to_wire();
        let (db, name) = key.as_ref().map_or((0, &b""[..]), |key| (key.db, &key.name));
        encode_rpc_message(&[b"ask", &encode_number(id), method.as_bytes(), &encode_number(db), name], &args)
    }
}

pub fn encode_rpc_response(id: u64, fields: &[Vec<u8>]) -> Vec<u8> {
    encode_rpc_message(&[b"answer", &encode_number(id)], fields)
}

fn encode_rpc_message(header: &[&[u8]], rest: &[Vec<u8>]) -> Vec<u8> {
    encode_resp_array(&header.iter().copied().chain(rest.iter().map(Vec::as_slice)).collect::<Vec<_>>())
}

/// An RPC request or response from a peer. A response carries the ID of its request.
#[derive(Debug, PartialEq, Eq)]
pub enum RpcMessage {
    Request { id: u64, request: RpcRequest },
    Response { id: u64, fields: RpcArgs },
}

impl RpcMessage {
    /// Returns `None` if `body` is malformed, or is a request that this version does not know.
    pub fn decode(body: &[u8]) -> Option<RpcMessage> {
        let mut fields = args(body);
        let tag = fields.next()?;
        let id = parse_number(fields.next()?)?;
        match tag {
            b"answer" => Some(RpcMessage::Response { id, fields: fields.map(<[u8]>::to_vec).collect() }),
            b"ask" => {
                let method = fields.next()?;
                let key = LockKey::new(parse_number(fields.next()?)?, fields.next()?);
                let request = RpcRequest::from_wire(method, &key, &fields.map(<[u8]>::to_vec).collect::<RpcArgs>())?;
                Some(RpcMessage::Request { id, request })
            }
            _ => None,
        }
    }
}
