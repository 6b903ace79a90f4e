//! Sends Lua scripts to the upstream. The server can lose a script at any time (eviction, `SCRIPT FLUSH`, restart, failover), so `EVALSHA`
//! may need a retry with `EVAL`. A retry would run behind any commands pipelined after the call, so such a call uses `EVAL` from the start.

use std::sync::LazyLock;

use super::min_replicas::{self, OLD_SERVER_REPLY, VERSION_CHECK};
use lockgate_core::testing::injected_bug;
use lockgate_resp::protocol::number;
use lockgate_upstream::call::{CallError, Caller};
use lockgate_upstream::scripts::{Permission, PipelinePosition, ScriptSupport};

/// A Lua script that performs one lock transition.
pub struct Script {
    /// The source, prefixed with [`VERSION_CHECK`] unless the script is read-only.
    source: ScriptSource,
    /// The source without the version check, for [`min_replicas::run`].
    unchecked: ScriptSource,
    effect: ScriptEffect,
}

/// The kind of writes that a script can make.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScriptEffect {
    Reads,
    /// The script acquires a lock, which a server that is out of memory refuses.
    Grants,
    /// The script can also delete or extend a lock, which a server that is out of memory accepts.
    Writes,
}

/// The text of a script as it is sent to the upstream.
pub(super) struct ScriptSource {
    text: String,
    #[cfg(feature = "testing")]
    digest: String,
    /// `EVALSHA` and the digest, encoded as RESP.
    evalsha_prefix: Vec<u8>,
}

/// `KEYS` and `ARGV` of one call.
#[derive(Clone, Copy)]
pub(super) struct Invocation<'a> {
    keys: &'a [&'a [u8]],
    args: &'a [&'a [u8]],
}

impl<'a> Invocation<'a> {
    /// The first key, which selects the node in a cluster.
    pub(super) fn key(self) -> &'a [u8] {
        self.keys.first().copied().unwrap_or_default()
    }
}

/// Shared Lua files as (include line, file name, source). An included file may include only files listed after it.
const INCLUDES: [(&str, &str, &str); 9] = [
    ("-- include acquire.lua\n", "acquire.lua", include_str!("../../../lua/acquire.lua")),
    ("-- include set_nx.lua\n", "set_nx.lua", include_str!("../../../lua/set_nx.lua")),
    ("-- include release.lua\n", "release.lua", include_str!("../../../lua/release.lua")),
    ("-- include ask.lua\n", "ask.lua", include_str!("../../../lua/ask.lua")),
    ("-- include turn.lua\n", "turn.lua", include_str!("../../../lua/turn.lua")),
    ("-- include queue.lua\n", "queue.lua", include_str!("../../../lua/queue.lua")),
    ("-- include fence.lua\n", "fence.lua", include_str!("../../../lua/fence.lua")),
    ("-- include holds.lua\n", "holds.lua", include_str!("../../../lua/holds.lua")),
    ("-- include look.lua\n", "look.lua", include_str!("../../../lua/look.lua")),
];

/// Returns the compiled-in source of a file in `lua/`.
#[cfg(not(feature = "testing"))]
fn load_source(_name: &str, built_in: &str) -> String {
    built_in.to_owned()
}

/// Reads the file from the folder in `LOCKGATE_LUA` if that is set, so that one build can test many mutated scripts.
#[cfg(feature = "testing")]
fn load_source(name: &str, built_in: &str) -> String {
    let Some(folder) = std::env::var_os("LOCKGATE_LUA") else { return built_in.to_owned() };
    std::fs::read_to_string(std::path::Path::new(&folder).join(name)).expect("LOCKGATE_LUA has every script")
}

impl Script {
    fn new(name: &str, built_in: &str, effect: ScriptEffect) -> Self {
        let include = |text: String, (line, name, built_in): &(&str, &str, &str)| match text.contains(line) {
            true => text.replace(line, &load_source(name, built_in)),
            false => text,
        };
        let text = minify(&INCLUDES.iter().fold(load_source(name, built_in), include));
        let check = if effect == ScriptEffect::Reads { "" } else { VERSION_CHECK };
        Script { source: ScriptSource::new(format!("{check}{text}")), unchecked: ScriptSource::new(text), effect }
    }

    /// Runs the script and returns its raw reply.
    pub async fn run<C: Caller>(
        &'static self,
        caller: &C,
        keys: &[&[u8]],
        args: &[&[u8]],
    ) -> Result<Vec<u8>, CallError> {
        let call = Invocation { keys, args };
        let link = (self.effect != ScriptEffect::Reads).then(|| caller.link_for(call.key())).flatten();
        let support = link.as_ref().map(|link| link.scripts());
        if !support.is_some_and(|support| support.is_redis_6.get()) {
            let send = async |request| caller.call(request).await;
            let reply = self.source.run(call, support, caller.position().as_deref(), true, send).await?;
            if reply != OLD_SERVER_REPLY {
                return Ok(reply);
            }
            support.inspect(|support| support.is_redis_6.set(true));
        }
        Box::pin(min_replicas::run(&self.unchecked, caller, call, self.effect == ScriptEffect::Grants)).await
    }
}

impl ScriptSource {
    fn new(text: String) -> ScriptSource {
        let digest = sha1_smol::Sha1::from(&text).digest().to_string();
        ScriptSource {
            text,
            evalsha_prefix: encode_prefix(b"EVALSHA", &digest),
            #[cfg(feature = "testing")]
            digest,
        }
    }

    /// Runs the script through `send`, which uses the link that `support` describes. If `may_be_final` is false, the caller may retry for
    /// its own reasons, so no command may be pipelined behind `position`.
    pub(super) async fn run<E>(
        &self,
        Invocation { keys, args }: Invocation<'_>,
        support: Option<&ScriptSupport>,
        position: Option<&PipelinePosition>,
        may_be_final: bool,
        send: impl AsyncFn(Vec<u8>) -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        let eval_request = || request(&encode_prefix(b"EVAL", &self.text), keys, args);
        if let Some((support, position)) = support.zip(position) {
            let is_final = may_be_final && position.is_followed() && support.eval.get() == Permission::Allowed;
            if is_final {
                position.mark_final();
            }
            // The first call on a link tests whether its user may run `EVAL`.
            if is_final || support.eval.get() == Permission::Unknown {
                let reply = send(eval_request()).await?;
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
        let reply = send(request(&self.evalsha_prefix, keys, args)).await?;
        if !reply.starts_with(b"-NOSCRIPT") || injected_bug("no-retry-after-noscript") {
            return Ok(reply);
        }
        send(eval_request()).await
    }

    /// Whether the command argument `arg` is this script's digest or text.
    #[cfg(feature = "testing")]
    fn matches_arg(&self, arg: &[u8]) -> bool {
        arg == self.digest.as_bytes() || arg == self.text.as_bytes()
    }
}

/// Removes comment lines and indentation, because the server hashes the whole text of every `EVAL`. Line numbers are preserved.
fn minify(text: &str) -> String {
    let is_comment = |line: &str| line.starts_with("--") && !line.starts_with("-- include");
    text.lines().map(str::trim).flat_map(|line| [if is_comment(line) { "" } else { line }, "\n"]).collect()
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

macro_rules! script {
    ($doc:literal, $name:ident, $file:literal, $effect:ident) => {
        #[doc = $doc]
        pub static $name: LazyLock<Script> =
            LazyLock::new(|| Script::new($file, include_str!(concat!("../../../lua/", $file)), ScriptEffect::$effect));
    };
}

script!("Attempts to acquire a lock.", ACQUIRE, "acquire.lua", Grants);
script!("Runs `SET NX` on a lock key.", SET_NX, "set_nx.lua", Grants);
script!("Confirms a claim, undoes a grant or checks the key.", HAND_OVER, "hand_over.lua", Writes);
script!("Releases a lock and hands it over atomically.", RELEASE, "release.lua", Writes);
script!("Runs several non-waiting acquires and releases.", BATCH, "batch.lua", Writes);
script!("Checks whether the user may run batches.", MAY_BATCH, "may_batch.lua", Reads);
script!("Sets the holder's lease.", EXTEND, "extend.lua", Writes);
script!("Renews the lease of one grant.", RENEW, "renew.lua", Writes);
script!("Transfers a lock to another owner.", TRANSFER, "transfer.lua", Writes);
script!("Acquires several locks, all or none.", ACQUIRE_ALL, "acquire_all.lua", Writes);
script!("Undoes a `SET NX`.", UNDO, "undo.lua", Writes);
script!("Reads the holder and the remaining lease.", LOOK, "look.lua", Reads);
script!("Reads the holder if the user may modify the queue.", MAY_CHANGE, "may_change.lua", Writes);
script!("Acquires, renews or gives up the leader lease.", LEAD, "lead.lua", Writes);
script!("Writes an imported lock.", IMPORT, "import.lua", Writes);
script!("Removes registrations that have no waiter.", CLEAN, "clean.lua", Writes);
script!("Casts one master's vote in a quorum step.", BALLOT, "ballot.lua", Writes);
script!("Records the other masters' run IDs on a new master.", FOUND, "found.lua", Writes);

/// Returns the owner (`None` for `LOCK.FORCE`) and fence of each release of `key` in a release or batch command.
#[cfg(feature = "testing")]
pub fn releases_of<'a>(argv: &[&'a [u8]], key: &[u8]) -> Vec<(Option<&'a [u8]>, Option<u64>)> {
    let runs_script = |script: &Script| argv.get(1).is_some_and(|arg| script.source.matches_arg(arg));
    let release = |index: usize| {
        let conditions: Vec<&str> = std::str::from_utf8(argv[index + 1]).unwrap().split('\x1f').collect();
        ((conditions[2] != "1").then_some(argv[index]), conditions[0].parse().ok())
    };
    if !runs_script(&BATCH) {
        return runs_script(&RELEASE).then(|| release(8)).into_iter().collect();
    }
    let args_start = 3 + std::str::from_utf8(argv[2]).unwrap().parse::<usize>().unwrap();
    let (mut index, mut releases) = (args_start + 4, Vec::new());
    for (kind, lock) in argv[args_start + 2].iter().zip(&argv[3..]) {
        releases.extend((*kind == b'R' && *lock == key).then(|| release(index)));
        index += if *kind == b'A' { 3 } else { 2 };
    }
    releases
}

/// Whether the command runs the renew script.
#[cfg(feature = "testing")]
pub fn is_renewal(argv: &[&[u8]]) -> bool {
    argv.get(1).is_some_and(|script| RENEW.source.matches_arg(script))
}

/// Whether the command runs the transfer script.
#[cfg(feature = "testing")]
pub fn is_transfer(argv: &[&[u8]]) -> bool {
    argv.get(1).is_some_and(|script| TRANSFER.source.matches_arg(script))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_include_is_found() {
        for script in [
            &ACQUIRE,
            &SET_NX,
            &HAND_OVER,
            &RELEASE,
            &BATCH,
            &EXTEND,
            &RENEW,
            &UNDO,
            &LOOK,
            &MAY_CHANGE,
            &TRANSFER,
            &ACQUIRE_ALL,
            &LEAD,
            &CLEAN,
            &BALLOT,
            &FOUND,
        ] {
            assert!(!script.source.text.contains("-- include"), "{}", script.source.text);
        }
    }
}
