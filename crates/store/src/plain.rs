//! Sends native commands instead of scripts, above all the `SET … NX` or `SETNX` of a user that may not run the lock scripts.

use crate::error::{StoreError, unexpected_reply};
use crate::reply::Reply;
use crate::reply::{command_to_resp, send};
use lockgate_core::domain::SetNxExpiry;
use lockgate_resp::commands::set_nx::{SetNxArgs, SetNxSyntax};
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;

/// A Lua script that returns 0 if the user may not run `SETNX` on `KEYS[1]`, and 1 otherwise.
const SETNX_ACL_CHECK_SCRIPT: &[u8] =
    b"if redis.acl_check_cmd and not redis.acl_check_cmd('SETNX', KEYS[1], '') then return 0 end return 1";

/// Why a native `SET … NX` or `SETNX` failed.
#[derive(Debug)]
pub enum NativeSetNxError {
    /// The upstream is a quorum, where the command would lock only one master.
    NeedsScripts,
    Call(CallError),
    /// The upstream replied with this error.
    Refused(String),
    InvalidReply,
}

/// Sends one command. An error reply is returned as `Err`.
pub async fn call(caller: &LinkCaller, command: &[&[u8]]) -> Result<Reply, StoreError> {
    match Reply::parse(&send(caller, command).await?) {
        Some(Reply::Error(line)) => Err(StoreError::from_error_line(line)),
        reply => reply.ok_or_else(unexpected_reply),
    }
}

/// Whether the user of `client` may run `SETNX` on `key`, which is a separate permission from `SET`. Returns `true` if this cannot be
/// checked: on a quorum, on Redis 6.2, and for a user that may not run scripts.
pub async fn is_setnx_permitted(client: &LinkCaller, key: &[u8]) -> bool {
    client.quorum_callers().is_some()
        || !send(client, &[b"EVAL", SETNX_ACL_CHECK_SCRIPT, b"1", key]).await.is_ok_and(|reply| reply == b":0\r\n")
}

/// Sends `SET … NX` or `SETNX` as the client's user. Returns whether the key was set.
pub(crate) async fn send_native_set_nx(
    client: &LinkCaller,
    service: &LinkCaller,
    args: &SetNxArgs<'_>,
) -> Result<bool, NativeSetNxError> {
    if client.quorum_callers().is_some() {
        return Err(NativeSetNxError::NeedsScripts);
    }
    let reply = client.call(encode_set_nx(args)).await.map_err(NativeSetNxError::Call)?;
    match decode(&reply) {
        Ok(Value::Simple(_) | Value::Integer(1)) => {}
        Ok(Value::Null | Value::Integer(0)) => return Ok(false),
        Ok(Value::Error(line)) => return Err(NativeSetNxError::Refused(String::from_utf8_lossy(line).into_owned())),
        _ => return Err(NativeSetNxError::InvalidReply),
    }
    if let (SetNxSyntax::SetNx, SetNxExpiry::AfterMs(ms)) = (args.syntax, args.lease) {
        set_expiry_after_setnx(client, service, args.key, ms).await;
    }
    Ok(true)
}

/// Sets the lease that a lock rule prescribes after `SETNX`, which has no expiry option. `PEXPIRE … NX` keeps the expiry of a client that
/// has locked the key meanwhile. Falls back to Lockgate's own user if the client may not run `PEXPIRE`.
async fn set_expiry_after_setnx(client: &LinkCaller, service: &LinkCaller, key: &[u8], ms: u64) {
    let ms = ms.to_string();
    let argv: [&[u8]; 4] = [b"PEXPIRE", key, ms.as_bytes(), b"NX"];
    // Redis 6.2 has no `PEXPIRE … NX`.
    for (caller, count) in [(client, 4), (service, 4), (service, 3)] {
        if send(caller, &argv[..count]).await.is_ok_and(|reply| reply.starts_with(b":")) {
            return;
        }
    }
    tracing::warn!(key = %key.escape_ascii(), ms, "could not set a lease on a forwarded SETNX: PEXPIRE was refused; the lock stays until it is released");
}

/// Encodes the same command that the client sent, because a user that may run `SETNX` may lack permission for `SET`.
fn encode_set_nx(&SetNxArgs { key, value, lease, syntax }: &SetNxArgs<'_>) -> Vec<u8> {
    match lease {
        _ if syntax == SetNxSyntax::SetNx => command_to_resp(&[b"SETNX", key, value]),
        SetNxExpiry::Never => command_to_resp(&[b"SET", key, value, b"NX"]),
        SetNxExpiry::AfterMs(ms) => command_to_resp(&[b"SET", key, value, b"NX", b"PX", ms.to_string().as_bytes()]),
        SetNxExpiry::AtUnixMs(at) => command_to_resp(&[b"SET", key, value, b"NX", b"PXAT", at.to_string().as_bytes()]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_resp::protocol::args::args;

    fn command_args(syntax: SetNxSyntax, lease: SetNxExpiry) -> String {
        let command = encode_set_nx(&SetNxArgs { key: b"k", value: b"v", lease, syntax });
        args(&command).map(String::from_utf8_lossy).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_plain_command_matches_the_clients_command() {
        assert_eq!(command_args(SetNxSyntax::Set, SetNxExpiry::Never), "SET k v NX");
        assert_eq!(command_args(SetNxSyntax::Set, SetNxExpiry::AfterMs(30)), "SET k v NX PX 30");
        assert_eq!(command_args(SetNxSyntax::Set, SetNxExpiry::AtUnixMs(9000)), "SET k v NX PXAT 9000");
        assert_eq!(command_args(SetNxSyntax::SetNx, SetNxExpiry::Never), "SETNX k v");
    }
}
