//! The text of clients' scripts, for masters that reply `NOSCRIPT`.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::reply::command_to_resp;
use crate::script::source::sha1_hex;
use lockgate_resp::protocol::args::args;

const MAX_CACHED_SCRIPTS: usize = 64;
const MAX_CACHED_SCRIPT_BYTES: usize = 64 << 10;

/// The text of clients' Lua scripts, by SHA1 digest.
#[derive(Default)]
pub struct ScriptCache(Mutex<HashMap<Vec<u8>, Vec<u8>>>);

impl ScriptCache {
    /// Caches the script of an `EVAL` or `SCRIPT LOAD`. For an `EVALSHA` of a cached script, returns the equivalent `EVAL` command.
    pub fn cache_or_expand_evalsha(&self, command: &[u8]) -> Option<Vec<u8>> {
        let argv: Vec<&[u8]> = args(command).collect();
        let is_arg = |index: usize, name: &[u8]| argv.get(index).is_some_and(|arg| arg.eq_ignore_ascii_case(name));
        let is_load = is_arg(0, b"script") && is_arg(1, b"load");
        let text = if is_load { argv.get(2) } else { argv.get(1).filter(|_| is_arg(0, b"eval")) };
        let mut scripts = self.0.lock();
        if let Some(text) = text.filter(|text| text.len() <= MAX_CACHED_SCRIPT_BYTES) {
            let digest = sha1_hex(text).into_bytes();
            if scripts.len() >= MAX_CACHED_SCRIPTS && !scripts.contains_key(&digest) {
                scripts.clear();
            }
            scripts.insert(digest, text.to_vec());
        }
        if !is_arg(0, b"evalsha") {
            return None;
        }
        let text = scripts.get(&argv.get(1)?.to_ascii_lowercase())?;
        Some(command_to_resp(&[&[b"EVAL", &text[..]], &argv[2..]].concat()))
    }
}
