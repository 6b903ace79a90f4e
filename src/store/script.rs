//! Lua on the upstream. The server may lose a script at any time (eviction, `SCRIPT FLUSH`, a restart, a failover), so a call by digest
//! may need a retry with the full text. A call that other commands follow cannot be retried in order, and carries the text at once.

use std::sync::LazyLock;

use super::min_replicas::{self, OLD_SERVER, VERSION_CHECK};
use crate::protocol::number;
use crate::upstream::call::{CallError, Caller};
use crate::upstream::scripts::{Permission, PipelinePosition, ScriptSupport};

/// One transition of a lock.
pub struct Script {
    /// With [`VERSION_CHECK`], unless it only reads.
    source: ScriptSource,
    /// Without it, for [`min_replicas::run`].
    unchecked: ScriptSource,
    effect: ScriptEffect,
}

/// What a script may do to the data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScriptEffect {
    Reads,
    /// It takes a lock, which a server without memory refuses.
    Grants,
    /// It may also delete or extend, which a server without memory accepts.
    Writes,
}

/// The text of a script as it is sent.
pub(super) struct ScriptSource {
    text: String,
    #[cfg(test)]
    digest: String,
    /// The first words of a command that runs it by its digest.
    by_digest: Vec<u8>,
}

/// `KEYS` and `ARGV` of one call.
#[derive(Clone, Copy)]
pub(super) struct Invocation<'a> {
    keys: &'a [&'a [u8]],
    args: &'a [&'a [u8]],
}

impl<'a> Invocation<'a> {
    /// The key that decides the node of a cluster.
    pub(super) fn key(self) -> &'a [u8] {
        self.keys.first().copied().unwrap_or_default()
    }
}

/// What scripts share, by the line in their text that asks for it. What is included may ask for what stands below it.
const INCLUDES: [(&str, &str, &str); 9] = [
    ("-- include acquire.lua\n", "acquire.lua", include_str!("../../lua/acquire.lua")),
    ("-- include set_nx.lua\n", "set_nx.lua", include_str!("../../lua/set_nx.lua")),
    ("-- include release.lua\n", "release.lua", include_str!("../../lua/release.lua")),
    ("-- include ask.lua\n", "ask.lua", include_str!("../../lua/ask.lua")),
    ("-- include turn.lua\n", "turn.lua", include_str!("../../lua/turn.lua")),
    ("-- include queue.lua\n", "queue.lua", include_str!("../../lua/queue.lua")),
    ("-- include fence.lua\n", "fence.lua", include_str!("../../lua/fence.lua")),
    ("-- include holds.lua\n", "holds.lua", include_str!("../../lua/holds.lua")),
    ("-- include look.lua\n", "look.lua", include_str!("../../lua/look.lua")),
];

/// The text of a file of `lua/`, as it was built in.
#[cfg(not(test))]
fn text_of(_name: &str, built_in: &str) -> String {
    built_in.to_owned()
}

/// The same; tests take it from the folder that `LOCKGATE_LUA` names, so that many changed scripts are tried by one build.
#[cfg(test)]
fn text_of(name: &str, built_in: &str) -> String {
    let Some(folder) = std::env::var_os("LOCKGATE_LUA") else { return built_in.to_owned() };
    std::fs::read_to_string(std::path::Path::new(&folder).join(name)).expect("LOCKGATE_LUA has every script")
}

impl Script {
    fn new(name: &str, built_in: &str, effect: ScriptEffect) -> Self {
        let include = |text: String, (line, name, built_in): &(&str, &str, &str)| match text.contains(line) {
            true => text.replace(line, &text_of(name, built_in)),
            false => text,
        };
        let text = minify(&INCLUDES.iter().fold(text_of(name, built_in), include));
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
            if reply != OLD_SERVER {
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
            by_digest: named(b"EVALSHA", &digest),
            #[cfg(test)]
            digest,
        }
    }

    /// Runs the script through `send`, which uses the link that `support` describes. Without `may_be_final`, the caller may retry for
    /// reasons of its own, and nothing may follow at `position`.
    pub(super) async fn run<E>(
        &self,
        Invocation { keys, args }: Invocation<'_>,
        support: Option<&ScriptSupport>,
        position: Option<&PipelinePosition>,
        may_be_final: bool,
        send: impl AsyncFn(Vec<u8>) -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        let in_full = || request(&named(b"EVAL", &self.text), keys, args);
        if let Some((support, position)) = support.zip(position) {
            let is_final = may_be_final && position.is_followed() && support.eval.get() == Permission::Allowed;
            if is_final {
                position.mark_final();
            }
            // The first call on a link finds out whether its user may send the text.
            if is_final || support.eval.get() == Permission::Unknown {
                let reply = send(in_full()).await?;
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
        let reply = send(request(&self.by_digest, keys, args)).await?;
        if !reply.starts_with(b"-NOSCRIPT") {
            return Ok(reply);
        }
        send(in_full()).await
    }

    /// Whether `word` of a command names this script.
    #[cfg(test)]
    fn is_named_by(&self, word: &[u8]) -> bool {
        word == self.digest.as_bytes() || word == self.text.as_bytes()
    }
}

/// Removes comment lines and indentation, because the server hashes the whole text of every `EVAL`. Line numbers stay.
fn minify(text: &str) -> String {
    let is_comment = |line: &str| line.starts_with("--") && !line.starts_with("-- include");
    text.lines().map(str::trim).flat_map(|line| [if is_comment(line) { "" } else { line }, "\n"]).collect()
}

/// `command` and the script that it names, as RESP writes them.
fn named(command: &[u8], script: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(command.len() + script.len() + 32);
    push_word(&mut out, command);
    push_word(&mut out, script.as_bytes());
    out
}

/// A whole command that begins with these two words.
fn request(named: &[u8], keys: &[&[u8]], args: &[&[u8]]) -> Vec<u8> {
    let words = keys.iter().chain(args).map(|word| word.len() + 16).sum::<usize>();
    let mut out = Vec::with_capacity(named.len() + words + 32);
    push_length(&mut out, b'*', 3 + keys.len() + args.len());
    out.extend_from_slice(named);
    push_word(&mut out, itoa::Buffer::new().format(keys.len()).as_bytes());
    keys.iter().for_each(|word| push_word(&mut out, word));
    args.iter().for_each(|word| push_word(&mut out, word));
    out
}

#[inline]
fn push_word(out: &mut Vec<u8>, word: &[u8]) {
    push_length(out, b'$', word.len());
    out.extend_from_slice(word);
    out.extend_from_slice(b"\r\n");
}

#[inline]
fn push_length(out: &mut Vec<u8>, kind: u8, length: usize) {
    // Nearly all of them.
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
            LazyLock::new(|| Script::new($file, include_str!(concat!("../../lua/", $file)), ScriptEffect::$effect));
    };
}

script!("Asks for a lock.", ACQUIRE, "acquire.lua", Grants);
script!("SET NX on a lock key.", SET_NX, "set_nx.lua", Grants);
script!("A node's own turn at a lock.", HAND_OVER, "hand_over.lua", Writes);
script!("Ends a hold and hands over in the same step.", RELEASE, "release.lua", Writes);
script!("Several acquires and releases that do not wait.", BATCH, "batch.lua", Writes);
script!("Whether a connection may run batches.", MAY_BATCH, "may_batch.lua", Reads);
script!("Sets the lease of the owner who holds the lock.", EXTEND, "extend.lua", Writes);
script!("Renews the lease of one grant.", RENEW, "renew.lua", Writes);
script!("Gives a lock to another owner.", TRANSFER, "transfer.lua", Writes);
script!("Takes several locks, all or none.", ACQUIRE_ALL, "acquire_all.lua", Writes);
script!("Takes back what a SET NX has just written.", UNDO, "undo.lua", Writes);
script!("Who holds a lock, and for how long.", LOOK, "look.lua", Reads);
script!("The same, for a user that may change the queue.", MAY_CHANGE, "may_change.lua", Writes);
script!("Takes, keeps or lays down the lead among nodes.", LEAD, "lead.lua", Writes);
script!("Writes a lock as it stood elsewhere.", IMPORT, "import.lua", Writes);
script!("Removes registrations that have no waiter.", CLEAN, "clean.lua", Writes);
script!("One master's part in a step on a lock that several decide about.", BALLOT, "ballot.lua", Writes);
script!("Records the other masters' run IDs on a new master.", FOUND, "found.lua", Writes);

/// The owner (`None` for `LOCK.FORCE`) and fence of each release of `key` among the calls that `words` stand for.
#[cfg(test)]
pub fn releases_of<'a>(words: &[&'a [u8]], key: &[u8]) -> Vec<(Option<&'a [u8]>, Option<u64>)> {
    let runs = |script: &Script| words.get(1).is_some_and(|word| script.source.is_named_by(word));
    let release = |at: usize| {
        let terms: Vec<&str> = std::str::from_utf8(words[at + 1]).unwrap().split('\x1f').collect();
        ((terms[2] != "1").then_some(words[at]), terms[0].parse().ok())
    };
    if !runs(&BATCH) {
        return runs(&RELEASE).then(|| release(8)).into_iter().collect();
    }
    let args = 3 + std::str::from_utf8(words[2]).unwrap().parse::<usize>().unwrap();
    let (mut at, mut releases) = (args + 4, Vec::new());
    for (kind, lock) in words[args + 2].iter().zip(&words[3..]) {
        releases.extend((*kind == b'R' && *lock == key).then(|| release(at)));
        at += if *kind == b'A' { 3 } else { 2 };
    }
    releases
}

/// Whether these words ask for a renewal.
#[cfg(test)]
pub fn is_renewal(words: &[&[u8]]) -> bool {
    words.get(1).is_some_and(|script| RENEW.source.is_named_by(script))
}

/// Whether they give a lock to another owner.
#[cfg(test)]
pub fn is_transfer(words: &[&[u8]]) -> bool {
    words.get(1).is_some_and(|script| TRANSFER.source.is_named_by(script))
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
