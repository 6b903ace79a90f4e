//! The Lua scripts, and how they are assembled and sent.

mod args;
#[cfg(feature = "testing")]
pub(crate) mod inspect;
pub(crate) mod loader;
mod min_replicas;
pub(crate) mod source;

use std::sync::{LazyLock, OnceLock};

use crate::probe::{NO_WRITES_PROBE_SCRIPT, PROBE_SCRIPT};
pub(crate) use args::{FieldWriter, ScriptArgs};
pub use loader::assemble_script;
use lockgate_resp::protocol::number::parse_length_line;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;
use min_replicas::{REDIS_6_CHECK_FILE, REDIS_6_DETECTED_REPLIES};
use source::ScriptSource;

/// A Lua script that performs one lock operation.
pub struct Script {
    /// The script's text. If the script writes, the text starts with a check that stops it on servers older than Redis 7.
    source: ScriptSource,
    /// The text for Redis 6, where the script runs in a transaction to obey `min-replicas-to-write`.
    unchecked: ScriptSource,
    effect: ScriptEffect,
    file: &'static str,
    numbered: OnceLock<Box<Script>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScriptEffect {
    Reads,
    /// The script acquires a lock, which a server that is out of memory refuses.
    Grants,
    /// The script can also delete or extend a lock, which a server that is out of memory accepts.
    Writes,
}

impl Script {
    fn new(file: &'static str, text: &str, effect: ScriptEffect) -> Self {
        let check = match effect {
            ScriptEffect::Reads => String::new(),
            ScriptEffect::Grants | ScriptEffect::Writes => assemble_script(REDIS_6_CHECK_FILE),
        };
        let source = ScriptSource::new(&(check + text));
        Script { source, unchecked: ScriptSource::new(text), effect, file, numbered: OnceLock::new() }
    }

    /// The same script inside `lua/numbered.lua`, whose reply `split_numbered_reply` reads.
    pub fn numbered(&self) -> &Script {
        self.numbered.get_or_init(|| {
            Box::new(Script::new(self.file, &loader::assemble_wrapped_script("numbered.lua", self.file), self.effect))
        })
    }

    /// The request for a caller that has a connection of its own, and knows whether the server has the script.
    pub(crate) fn to_request(&self, args: &ScriptArgs, uses_digest: bool) -> Vec<u8> {
        if uses_digest { self.source.evalsha_request(args) } else { self.source.eval_request(args) }
    }

    /// Runs the script and returns its raw reply.
    pub async fn run(&self, caller: &LinkCaller, keys: &[&[u8]], args: &[&[u8]]) -> Result<Vec<u8>, CallError> {
        self.run_with_encoded_args(caller, &ScriptArgs::new(keys, args)).await
    }

    pub(crate) async fn run_with_encoded_args(
        &self,
        caller: &LinkCaller,
        args: &ScriptArgs,
    ) -> Result<Vec<u8>, CallError> {
        let link = (self.effect != ScriptEffect::Reads).then(|| caller.link_for_key(args.first_key())).flatten();
        let support = link.as_ref().map(|link| link.script_support());
        if !support.is_some_and(|support| support.is_redis_6.get()) {
            let send = async |request| caller.call_with_policy(request, args.move_policy).await;
            let reply = self.source.run(args, support, caller.pipeline_position().as_deref(), true, send).await?;
            if !REDIS_6_DETECTED_REPLIES.contains(&&reply[..]) {
                return Ok(reply);
            }
            support.inspect(|support| support.is_redis_6.set(true));
        }
        Box::pin(min_replicas::run_if_server_writable(
            &self.unchecked,
            caller,
            args,
            self.effect == ScriptEffect::Grants,
        ))
        .await
    }
}

/// Splits the raw reply of a [numbered](Script::numbered) script into its number, which is 0 for an error, and the script's own reply.
pub(crate) fn split_numbered_reply(raw: &[u8]) -> (u64, &[u8]) {
    let elements = match raw {
        [b'*', b'2', b'\r', b'\n', elements @ ..] => elements,
        [b':', ..] => return (parse_length_line(raw).map_or(0, |(fence, _)| fence), raw),
        _ => return (0, raw),
    };
    parse_length_line(elements).map_or((0, raw), |(number, len)| (number, &elements[len..]))
}

/// Whether `arg` is the text or digest of a script with which a node reads a key that need not be a lock.
pub fn is_read_script(arg: &[u8]) -> bool {
    arg == PROBE_SCRIPT.as_bytes()
        || arg == NO_WRITES_PROBE_SCRIPT.as_bytes()
        || [&LOOK, &READ, READ.numbered()].iter().any(|script| script.source.matches_text_or_sha(arg))
}

macro_rules! script {
    ($doc:literal, $name:ident, $file:literal, $effect:ident) => {
        #[doc = $doc]
        pub static $name: LazyLock<Script> =
            LazyLock::new(|| Script::new($file, &assemble_script($file), ScriptEffect::$effect));
    };
}

script!("Attempts to acquire a lock exclusively.", ACQUIRE, "acquire.lua", Grants);
script!("Attempts to acquire a lock in any mode.", ACQUIRE_SHARED, "acquire_shared.lua", Grants);
script!("Runs `SET NX` on a lock key.", SET_NX, "set_nx.lua", Grants);
script!("Confirms a claim, undoes a grant or checks the key.", HAND_OVER, "hand_over.lua", Writes);
script!("Releases an exclusive hold and hands the lock over atomically.", RELEASE, "release.lua", Writes);
script!("Releases a hold in any mode and admits waiters atomically.", RELEASE_SHARED, "release_shared.lua", Writes);
script!("Reads shared or counted holds.", READ_GROUP, "read_group.lua", Reads);
script!("Prepares the keys that a guard of a shared or counted hold watches.", GUARD, "guard.lua", Reads);
script!("Replaces the stored freezes.", SWAP, "swap.lua", Writes);
script!("Raises the highest version that has asked for a lock.", VERSION, "version.lua", Writes);
script!("Runs several acquires and releases.", BATCH, "batch.lua", Writes);
script!("Checks whether the user may run batches.", MAY_BATCH, "may_batch.lua", Reads);
script!("Sets the holder's lease.", EXTEND, "extend.lua", Writes);
script!("Renews the lease of one grant.", RENEW, "renew.lua", Writes);
script!("Replaces a set lock's value.", REPLACE, "replace.lua", Grants);
script!("Transfers a lock to another owner.", TRANSFER, "transfer.lua", Writes);
script!("Acquires several locks, all or none.", ACQUIRE_ALL, "acquire_all.lua", Writes);
script!("Shows that a lock could be granted.", READY, "ready.lua", Grants);
script!("Undoes a `SET NX`.", UNDO, "undo.lua", Writes);
script!("Reads the holder and the remaining lease.", LOOK, "look.lua", Reads);
script!("Reads the holder if the user may modify the queue.", MAY_CHANGE, "may_change.lua", Writes);
script!("Acquires, renews or gives up the leader lease.", LEAD, "lead.lua", Writes);
script!("Writes an imported lock.", IMPORT, "import.lua", Writes);
script!("Removes registrations that have no waiter.", CLEAN, "clean.lua", Writes);
script!("Reads keys for the ledger.", READ, "read.lua", Reads);
script!("Takes a number from a counter.", NUMBER, "number.lua", Reads);
// A recovery sends these two on a connection of its own.
script!("Restores records.", RESTORE, "restore.lua", Reads);
#[cfg(feature = "testing")]
script!("Changes and reads the roster.", ROSTER, "roster.lua", Reads);
script!("Casts one master's vote in a quorum step.", BALLOT, "ballot.lua", Writes);
script!("Records the other masters' run IDs on a new master.", FOUND, "found.lua", Writes);
