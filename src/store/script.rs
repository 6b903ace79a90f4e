//! Lua on the upstream: by its digest, and once more in full where the upstream does not know it (yet, or any more).

use std::sync::LazyLock;

use crate::protocol::number;
use crate::upstream::call::{CallError, Caller};

/// One transition of a lock.
pub struct Script {
    text: String,
    digest: String,
    /// The first words of a command that runs it by its digest.
    by_digest: Vec<u8>,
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
    fn new(name: &str, built_in: &str) -> Self {
        let include = |text: String, (line, name, built_in): &(&str, &str, &str)| match text.contains(line) {
            true => text.replace(line, &text_of(name, built_in)),
            false => text,
        };
        let text = INCLUDES.iter().fold(text_of(name, built_in), include);
        let digest = sha1_smol::Sha1::from(&text).digest().to_string();
        let by_digest = named(b"EVALSHA", &digest);
        Script { text, digest, by_digest }
    }

    /// Runs the script and returns its raw reply. Any upstream may have lost its scripts at any time (SCRIPT FLUSH, a failover),
    /// hence NOSCRIPT is not an error but the way to learn that.
    pub async fn run<C: Caller>(
        &'static self,
        caller: &C,
        keys: &[&[u8]],
        args: &[&[u8]],
    ) -> Result<Vec<u8>, CallError> {
        let key = keys.first().copied().unwrap_or_default();
        let in_full = || request(&named(b"EVAL", &self.text), keys, args);
        if !caller.has_script(&self.digest, key) {
            let reply = caller.call(in_full()).await?;
            caller.notes_script(&self.digest, key, !reply.starts_with(b"-"));
            // A user may be allowed the one and not the other.
            if !reply.starts_with(b"-NOPERM") {
                return Ok(reply);
            }
        }
        let reply = caller.call(request(&self.by_digest, keys, args)).await?;
        if !reply.starts_with(b"-NOSCRIPT") {
            return Ok(reply);
        }
        caller.notes_script(&self.digest, key, false);
        caller.call(in_full()).await
    }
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
    ($doc:literal, $name:ident, $file:literal) => {
        #[doc = $doc]
        pub static $name: LazyLock<Script> =
            LazyLock::new(|| Script::new($file, include_str!(concat!("../../lua/", $file))));
    };
}

script!("Asks for a lock.", ACQUIRE, "acquire.lua");
script!("SET NX on a lock key.", SET_NX, "set_nx.lua");
script!("A node's own turn at a lock.", HAND_OVER, "hand_over.lua");
script!("Ends a hold and hands over in the same step.", RELEASE, "release.lua");
script!("Several acquires and releases that do not wait.", BATCH, "batch.lua");
script!("Whether a connection may run batches.", MAY_BATCH, "may_batch.lua");
script!("Sets the lease of the owner who holds the lock.", EXTEND, "extend.lua");
script!("Renews the lease of one grant.", RENEW, "renew.lua");
script!("Gives a lock to another owner.", TRANSFER, "transfer.lua");
script!("Takes several locks, all or none.", ACQUIRE_ALL, "acquire_all.lua");
script!("Takes back what a SET NX has just written.", UNDO, "undo.lua");
script!("Who holds a lock, and for how long.", LOOK, "look.lua");
script!("The same, for a user that may change the queue.", MAY_CHANGE, "may_change.lua");
script!("Takes, keeps or lays down the lead among nodes.", LEAD, "lead.lua");
script!("Writes a lock as it stood elsewhere.", IMPORT, "import.lua");
script!("Removes registrations that have no waiter.", CLEAN, "clean.lua");
script!("One master's part in a step on a lock that several decide about.", BALLOT, "ballot.lua");
script!("Records the other masters' run IDs on a new master.", FOUND, "found.lua");

/// The owner (`None` for `LOCK.FORCE`) and fence of each release of `key` among the calls that `words` stand for.
#[cfg(test)]
pub fn releases_of<'a>(words: &[&'a [u8]], key: &[u8]) -> Vec<(Option<&'a [u8]>, Option<u64>)> {
    let runs = |script: &Script| {
        words.get(1).is_some_and(|word| [&script.digest, &script.text].iter().any(|name| name.as_bytes() == *word))
    };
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
    words.get(1).is_some_and(|script| *script == RENEW.digest.as_bytes() || *script == RENEW.text.as_bytes())
}

/// Whether they give a lock to another owner.
#[cfg(test)]
pub fn is_transfer(words: &[&[u8]]) -> bool {
    words.get(1).is_some_and(|script| *script == TRANSFER.digest.as_bytes() || *script == TRANSFER.text.as_bytes())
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
            assert!(!script.text.contains("-- include"), "{}", script.text);
        }
    }
}
