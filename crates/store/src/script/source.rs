//! Sends Lua scripts to the upstream. The server can lose a script at any time (eviction, `SCRIPT FLUSH`, restart, failover), so `EVALSHA`
//! may need a retry with `EVAL`. A retry would run behind any commands pipelined after the call, so such a call uses `EVAL` from the start.

use lockgate_core::testing::injected_bug;
use lockgate_resp::protocol::number;
use lockgate_upstream::link::scripts::{Permission, PipelinePosition, ScriptSupport};

/// The text of a script as it is sent to the upstream.
pub struct ScriptSource {
    text: String,
    /// `EVALSHA` and the digest, encoded as RESP.
    evalsha_prefix: Vec<u8>,
}

/// `KEYS` and `ARGV` of one call.
#[derive(Clone, Copy)]
pub struct Invocation<'a> {
    pub keys: &'a [&'a [u8]],
    pub args: &'a [&'a [u8]],
}

impl<'a> Invocation<'a> {
    /// The first key, which selects the node in a cluster.
    pub fn key(self) -> &'a [u8] {
        self.keys.first().copied().unwrap_or_default()
    }
}

impl ScriptSource {
    pub fn new(text: String) -> ScriptSource {
        ScriptSource { evalsha_prefix: encode_prefix(b"EVALSHA", &digest(&text)), text }
    }

    pub fn eval_request(&self, Invocation { keys, args }: Invocation<'_>) -> Vec<u8> {
        request(&encode_prefix(b"EVAL", &self.text), keys, args)
    }

    /// Runs the script through `send`, which uses the link that `support` describes. If `may_be_final` is false, the caller may retry for
    /// its own reasons, so no command may be pipelined behind `position`.
    pub async fn run<E>(
        &self,
        call: Invocation<'_>,
        support: Option<&ScriptSupport>,
        position: Option<&PipelinePosition>,
        may_be_final: bool,
        send: impl AsyncFn(Vec<u8>) -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        if let Some((support, position)) = support.zip(position) {
            let is_final = may_be_final && position.is_followed() && support.eval.get() == Permission::Allowed;
            if is_final {
                position.mark_final();
            }
            // The first call on a link tests whether its user may run `EVAL`.
            if is_final || support.eval.get() == Permission::Unknown {
                let reply = send(self.eval_request(call)).await?;
                if !reply.starts_with(b"-") {
                    support.eval.set(Permission::Allowed);
                }
                let is_denied = reply.starts_with(b"-NOPERM");
                if is_denied && memchr::memmem::find(&reply, b"'eval'").is_some() {
                    support.eval.set(Permission::Denied);
                } else if !is_denied || is_final {
                    return Ok(reply);
                }
            }
        }
        let reply = send(request(&self.evalsha_prefix, call.keys, call.args)).await?;
        if !reply.starts_with(b"-NOSCRIPT") || injected_bug("no-retry-after-noscript") {
            return Ok(reply);
        }
        send(self.eval_request(call)).await
    }

    /// Whether the command argument `arg` is this script's digest or text.
    #[cfg(feature = "testing")]
    pub fn matches_arg(&self, arg: &[u8]) -> bool {
        arg == self.text.as_bytes() || encode_prefix(b"EVALSHA", &String::from_utf8_lossy(arg)) == self.evalsha_prefix
    }
}

/// The SHA1 digest in hexadecimal, as servers compute it for scripts.
pub fn digest(text: impl AsRef<[u8]>) -> String {
    sha1_smol::Sha1::from(text).digest().to_string()
}

/// Encodes `command` and its script or digest as two RESP bulk strings.
fn encode_prefix(command: &[u8], script: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(command.len() + script.len() + 32);
    push_bulk_string(&mut out, command);
    push_bulk_string(&mut out, script.as_bytes());
    out
}

/// Encodes a full request that starts with `prefix`, the result of [`encode_prefix`].
fn request(prefix: &[u8], keys: &[&[u8]], args: &[&[u8]]) -> Vec<u8> {
    let args_len = keys.iter().chain(args).map(|arg| arg.len() + 16).sum::<usize>();
    let mut out = Vec::with_capacity(prefix.len() + args_len + 32);
    push_length(&mut out, b'*', 3 + keys.len() + args.len());
    out.extend_from_slice(prefix);
    push_bulk_string(&mut out, itoa::Buffer::new().format(keys.len()).as_bytes());
    keys.iter().for_each(|arg| push_bulk_string(&mut out, arg));
    args.iter().for_each(|arg| push_bulk_string(&mut out, arg));
    out
}

#[inline]
fn push_bulk_string(out: &mut Vec<u8>, arg: &[u8]) {
    push_length(out, b'$', arg.len());
    out.extend_from_slice(arg);
    out.extend_from_slice(b"\r\n");
}

#[inline]
fn push_length(out: &mut Vec<u8>, kind: u8, length: usize) {
    // Fast path: nearly all lengths have one or two digits.
    if let Ok(length @ ..100) = u8::try_from(length) {
        let (tens, ones) = (b'0' + length / 10, b'0' + length % 10);
        return match length {
            ..10 => out.extend_from_slice(&[kind, ones, b'\r', b'\n']),
            _ => out.extend_from_slice(&[kind, tens, ones, b'\r', b'\n']),
        };
    }
    out.push(kind);
    number::push(length as i64, out);
    out.extend_from_slice(b"\r\n");
}
