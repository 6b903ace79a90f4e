//! Makes scripts obey `min-replicas-to-write` on Redis 6.2. Up to 6.2.6, Redis applies that setting only to plain commands.
//!
//! A script runs in a transaction together with a no-op write, so the server checks the setting at `EXEC` and runs both or neither. A
//! transaction may be impossible (no permission, no memory, a migrating slot). Then the no-op write is sent before and after the script,
//! and the script's reply counts only if both writes were accepted.

use super::args::ScriptArgs;
use super::source::ScriptSource;
use crate::companion;
use crate::error::ErrorKind;
use crate::reply::send;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::link::Link;
use lockgate_upstream::link::scripts::CommandPermission;

/// The Lua file that precedes every script that writes. On servers older than Redis 7, it returns before the script has any effect.
pub(super) const REDIS_6_CHECK_FILE: &str = "stop_on_redis_6.lua";
/// The reply of a script that stopped early because the server is older than Redis 7. Kvrocks sends it as a bulk string.
pub(super) const REDIS_6_DETECTED_REPLIES: [&[u8]; 2] = [b"+REDIS6\r\n", b"$6\r\nREDIS6\r\n"];

/// Errors that abort a transaction, although the script may succeed without one.
const RETRY_WITHOUT_TRANSACTION_ERRORS: [&[u8]; 5] = [b"-OOM ", b"-MOVED ", b"-ASK ", b"-TRYAGAIN ", b"-CLUSTERDOWN "];

/// Why a transaction produced no result.
enum TransactionError {
    Call(CallError),
    /// The transaction failed with this error reply and nothing ran. The script must run without a transaction.
    Impossible(Vec<u8>),
}

impl From<CallError> for TransactionError {
    fn from(error: CallError) -> Self {
        TransactionError::Call(error)
    }
}

/// Runs the script `source` if the server accepts plain writes, and otherwise returns the error that a plain write gets. `source` must not
/// contain the Redis version check. `only_grants` means that the script only acquires locks, so it cannot succeed without free memory.
pub(super) async fn run_if_server_writable(
    source: &ScriptSource,
    caller: &LinkCaller,
    args: &ScriptArgs,
    only_grants: bool,
) -> Result<Vec<u8>, CallError> {
    let key = args.first_key();
    let connection = || caller.pin_to_link_for_key(key).and_then(|bound| Some((bound.link_for_key(key)?, bound)));
    let mut bound =
        connection().filter(|(link, _)| link.script_support().multi_permission.get() == CommandPermission::Allowed);
    let is_multi_allowed = bound.is_some();
    if !is_multi_allowed {
        // If MULTI turns out to be denied, the script pipelined behind it still runs, so check for write access first.
        if let Some(refusal) = check_writable_before_script(caller, key).await? {
            return Ok(refusal);
        }
        bound =
            connection().filter(|(link, _)| link.script_support().multi_permission.get() != CommandPermission::Denied);
    }
    if let Some((link, bound)) = bound {
        let position = bound.pipeline_position();
        let send = async |script| run_in_transaction(&bound, &link, key, script).await;
        match source
            .run(args, Some(link.script_support()), position.as_deref(), is_multi_allowed && only_grants, send)
            .await
        {
            Ok(reply) => return Ok(reply),
            Err(TransactionError::Call(error)) => return Err(error),
            Err(TransactionError::Impossible(reply)) if position.is_some_and(|at| at.needs_no_retry()) => {
                return Ok(reply);
            }
            Err(TransactionError::Impossible(_)) => {}
        }
        if let Some(refusal) = check_writable_before_script(caller, key).await? {
            return Ok(refusal);
        }
    }
    let reply = source
        .run(args, None, None, false, async |script| caller.call_with_policy(script, args.move_policy).await)
        .await?;
    check_writable_after_script(caller, key, reply).await
}

/// Sends the request `script` in a transaction through `bound`, a caller bound to `link`, and returns the script's reply.
async fn run_in_transaction(
    bound: &LinkCaller,
    link: &Link,
    key: &[u8],
    script: Vec<u8>,
) -> Result<Vec<u8>, TransactionError> {
    // There is no await between these calls, so no other request can end up inside the transaction.
    let multi = send(bound, &[b"MULTI"]);
    let write = send(bound, &[b"DEL", &companion::unused_slot_key(key)]);
    let script = bound.call(script);
    let exec = send(bound, &[b"EXEC"]);
    let permission = &link.script_support().multi_permission;
    let multi = multi.await?;
    if multi != b"+OK\r\n" {
        if is_command_denied(&multi) {
            permission.set(CommandPermission::Denied);
        }
        return Ok(check_writable_after_script(bound, key, script.await?).await?);
    }
    let write = write.await?;
    let script = script.await?;
    let exec = exec.await?;
    if let Some(results) = exec.strip_prefix(b"*2\r\n") {
        permission.set(CommandPermission::Allowed);
        let first_len = memchr::memchr(b'\n', results).map_or(0, |end| end + 1);
        return Ok(results[first_len..].to_vec());
    }
    if !exec.starts_with(b"-EXECABORT ") {
        link.abort("the upstream did not end a transaction");
        return Err(CallError::Lost("the upstream accepts MULTI but not EXEC; enable both or neither".into()).into());
    }
    let at_exec =
        exec.strip_prefix(b"-EXECABORT Transaction discarded because of: ").map(|reason| [b"-", reason].concat());
    if is_command_denied(&write) || at_exec.as_deref().is_some_and(is_command_denied) {
        permission.set(CommandPermission::Denied);
    }
    let error = [write, script].into_iter().find(|reply| reply.starts_with(b"-")).or(at_exec).unwrap_or(exec);
    if permission.get() == CommandPermission::Denied
        || RETRY_WITHOUT_TRANSACTION_ERRORS.iter().any(|code| error.starts_with(code))
    {
        return Err(TransactionError::Impossible(error));
    }
    Ok(error)
}

/// Returns the error reply if the server of `key` refuses plain writes. Runs before the script is sent.
async fn check_writable_before_script(caller: &LinkCaller, key: &[u8]) -> Result<Option<Vec<u8>>, CallError> {
    let checked = probe_write_refusal(caller, key).await;
    checked.map_err(|(CallError::Unavailable(reason) | CallError::Lost(reason))| CallError::Unavailable(reason))
}

/// Returns the script's `reply` if the server still accepts plain writes. Otherwise the call fails as if its reply had been lost: the
/// client gets no grant, and the lock engine undoes whatever the script wrote.
async fn check_writable_after_script(caller: &LinkCaller, key: &[u8], reply: Vec<u8>) -> Result<Vec<u8>, CallError> {
    if reply.starts_with(b"-") {
        return Ok(reply);
    }
    match probe_write_refusal(caller, key).await {
        Ok(None) => Ok(reply),
        Ok(Some(error)) => {
            let error = String::from_utf8_lossy(error[1..].trim_ascii_end());
            Err(CallError::Lost(format!("the upstream stopped accepting writes ({error})")))
        }
        Err(CallError::Unavailable(reason) | CallError::Lost(reason)) => Err(CallError::Lost(reason)),
    }
}

/// Sends a no-op write, and returns the error if the server refuses writes. Tries several commands until the user may run one. Their
/// arguments can be invalid, because the server refuses writes before it parses arguments. The first command names the lock key, so it
/// reaches the lock's master even during a slot migration.
async fn probe_write_refusal(caller: &LinkCaller, key: &[u8]) -> Result<Option<Vec<u8>>, CallError> {
    // The last is the wording of Kvrocks.
    const BAD_ARGUMENTS: [&[u8]; 3] =
        [b"-ERR value is not an integer", b"-ERR syntax error", b"-ERR not started as an integer"];
    let writes: [&[&[u8]]; 3] =
        [&[b"PEXPIRE", key, b""], &[b"DEL", &companion::unused_slot_key(key)], &[b"SET", key, b"", b"NX", b"XX"]];
    let mut reply = Vec::new();
    for write in writes {
        reply = send(caller, write).await?;
        if !is_command_denied(&reply) {
            break;
        }
    }
    let is_accepted = !reply.starts_with(b"-") || BAD_ARGUMENTS.iter().any(|error| reply.starts_with(error));
    Ok((!is_accepted).then_some(reply))
}

fn is_command_denied(reply: &[u8]) -> bool {
    ErrorKind::from_raw_reply(reply).is_some_and(|kind| kind.is_noperm() || kind == ErrorKind::UnknownCommand)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;

    use futures_util::FutureExt;
    use futures_util::future::LocalBoxFuture;
    use lockgate_upstream::call::CallResult;
    use lockgate_upstream::call::caller::CustomLink;

    use super::*;
    use crate::script::RENEW;

    const ACCEPTED: &str = "-ERR value is not an integer or out of range\r\n";
    const REFUSED: &str = "-NOREPLICAS Not enough good replicas to write.\r\n";

    /// Returns canned replies in order, and allows no transactions.
    #[derive(Clone)]
    struct CannedReplies(Rc<RefCell<std::vec::IntoIter<&'static str>>>);

    impl CustomLink for CannedReplies {
        fn call(&self, _request: Vec<u8>) -> LocalBoxFuture<'static, CallResult> {
            Box::pin(std::future::ready(Ok(self.0.borrow_mut().next().expect("a request too many").into())))
        }
    }

    fn renew(replies: &[&'static str]) -> Result<String, CallError> {
        let link = CannedReplies(Rc::new(RefCell::new([&["+REDIS6\r\n"], replies].concat().into_iter())));
        let reply = RENEW.run(&link.caller(), &[b"k"], &[]).now_or_never().unwrap()?;
        Ok(String::from_utf8(reply).unwrap())
    }

    #[test]
    fn without_a_transaction_a_reply_counts_only_between_two_accepted_writes() {
        assert_eq!(renew(&[ACCEPTED, ":1\r\n", ACCEPTED]).unwrap(), ":1\r\n");
        assert_eq!(renew(&[REFUSED]).unwrap(), REFUSED);
        assert_eq!(renew(&["-NOPERM no pexpire\r\n", REFUSED]).unwrap(), REFUSED);
        assert!(matches!(renew(&[ACCEPTED, ":1\r\n", REFUSED]), Err(CallError::Lost(_))));
    }
}
