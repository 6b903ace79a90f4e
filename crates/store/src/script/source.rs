//! Sends Lua scripts to the upstream. The server can lose a script at any time (eviction, `SCRIPT FLUSH`, restart, failover), so `EVALSHA`
//! may need a retry with `EVAL`. Commands pipelined after the script would overtake that retry, so they wait for the reply. Where that would take
//! long, `EVAL` is used at once.

use super::args::ScriptArgs;
use lockgate_resp::protocol::frame;
use lockgate_upstream::link::scripts::{CommandPermission, PipelinePosition, ScriptSupport};

/// The start of a request that runs a script, pre-encoded as RESP in both its `EVAL` and its `EVALSHA` form.
pub struct ScriptSource {
    /// `EVAL` and the script's text, as RESP.
    eval_prefix: Vec<u8>,
    /// `EVALSHA` and the script's SHA1 digest, as RESP.
    evalsha_prefix: Vec<u8>,
}

impl ScriptSource {
    pub fn new(text: &str) -> ScriptSource {
        let evalsha_prefix = encode_prefix(b"EVALSHA", sha1_hex(text.as_bytes()).as_bytes());
        ScriptSource { eval_prefix: encode_prefix(b"EVAL", text.as_bytes()), evalsha_prefix }
    }

    pub fn eval_request(&self, args: &ScriptArgs) -> Vec<u8> {
        args.to_request(&self.eval_prefix)
    }

    pub fn evalsha_request(&self, args: &ScriptArgs) -> Vec<u8> {
        args.to_request(&self.evalsha_prefix)
    }

    /// Runs the script through `send`. `support` records which script commands the connection's user may run. Pass `may_be_final = false`
    /// if the caller may retry the script; no command may then be pipelined behind `position`.
    pub async fn run<E>(
        &self,
        args: &ScriptArgs,
        support: Option<&ScriptSupport>,
        position: Option<&PipelinePosition>,
        may_be_final: bool,
        send: impl AsyncFn(Vec<u8>) -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        if let Some((support, position)) = support.zip(position) {
            let has_choice = may_be_final && support.eval_permission.get() == CommandPermission::Allowed;
            let is_final = has_choice && position.needs_text(support);
            if is_final {
                position.mark_no_retry_needed();
            } else if has_choice {
                position.mark_sent_by_digest();
            }
            // The first script on a connection uses `EVAL`, to find out whether the connection's user may run that command.
            if is_final || support.eval_permission.get() == CommandPermission::Unknown {
                let reply = send(self.eval_request(args)).await?;
                if !reply.starts_with(b"-") {
                    support.eval_permission.set(CommandPermission::Allowed);
                }
                let is_denied = reply.starts_with(b"-NOPERM");
                if is_denied && memchr::memmem::find(&reply, b"'eval'").is_some() {
                    support.eval_permission.set(CommandPermission::Denied);
                } else if !is_denied || is_final {
                    return Ok(reply);
                }
            }
        }
        let reply = send(self.evalsha_request(args)).await?;
        if !reply.starts_with(b"-NOSCRIPT") {
            return Ok(reply);
        }
        send(self.eval_request(args)).await
    }

    /// Whether the command argument `arg` is this script's digest or text.
    pub fn matches_text_or_sha(&self, arg: &[u8]) -> bool {
        // The script follows the two lines of the command and its own length.
        let has_arg = |prefix: &[u8]| {
            prefix.splitn(4, |byte| *byte == b'\n').nth(3).and_then(|script| script.strip_suffix(b"\r\n")) == Some(arg)
        };
        has_arg(&self.eval_prefix) || has_arg(&self.evalsha_prefix)
    }
}

/// The SHA1 digest in hexadecimal, as servers compute it for scripts.
pub fn sha1_hex(text: &[u8]) -> String {
    sha1_smol::Sha1::from(text).digest().to_string()
}

/// Encodes `command` and its script or digest as two RESP bulk strings.
fn encode_prefix(command: &[u8], script: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    frame::bulk(command, &mut out);
    frame::bulk(script, &mut out);
    out
}
