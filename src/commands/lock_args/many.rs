//! Parses the arguments of the multi-key commands `LOCK.ACQUIREALL` and `LOCK.RELEASEALL`.

use std::collections::HashSet;
use std::sync::Arc;

use super::words::{level, number, once, owner, syntax_error, ttl, wait};
use crate::domain::{Level, OwnerId};

/// Maximum number of keys per command. They are acquired in one script, which blocks the upstream while it runs.
pub const KEYS_MAX: usize = 1024;

/// The arguments of `LOCK.ACQUIREALL`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquireAllArgs {
    /// Contains no duplicates.
    pub keys: Vec<Arc<[u8]>>,
    pub owner: OwnerId,
    /// The lease duration; `None` selects the default.
    pub ttl_ms: Option<u64>,
    /// The maximum wait; 0 means do not wait.
    pub wait_ms: u64,
    /// The priority level, if the client specified one.
    pub level: Option<Level>,
}

impl AcquireAllArgs {
    /// Parses `numkeys key… owner [TTL ms] [WAIT ms] [PRIORITY level]`.
    pub(super) fn parse(args: &[&[u8]]) -> Result<Self, String> {
        let (keys, owner, options) = keys_and_owner(args)?;
        let (mut ttl_ms, mut wait_ms, mut level_option) = (None, None, None);
        let mut words = options.iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().copied().ok_or_else(|| syntax_error(word));
            match word.to_ascii_lowercase().as_slice() {
                b"ttl" => once(&mut ttl_ms, word, ttl(value()?))?,
                b"wait" => once(&mut wait_ms, word, wait(value()?))?,
                b"priority" => once(&mut level_option, word, level(value()?))?,
                _ => return Err(syntax_error(word)),
            }
        }
        Ok(AcquireAllArgs { keys, owner, ttl_ms, wait_ms: wait_ms.unwrap_or(0), level: level_option })
    }
}

/// Parses `numkeys key… owner` and rejects any further argument.
pub(super) fn release_all(args: &[&[u8]]) -> Result<(KeyNames, OwnerId), String> {
    match keys_and_owner(args)? {
        (keys, owner, []) => Ok((keys, owner)),
        (_, _, [word, ..]) => Err(syntax_error(word)),
    }
}

type KeyNames = Vec<Arc<[u8]>>;

/// The keys, the owner and the remaining arguments.
type KeysAndOwner<'a, 'b> = (KeyNames, OwnerId, &'b [&'a [u8]]);

fn keys_and_owner<'a, 'b>(args: &'b [&'a [u8]]) -> Result<KeysAndOwner<'a, 'b>, String> {
    let (count, rest) = args.split_first().ok_or("ERR numkeys is missing")?;
    let count = number(count, 1).ok_or("ERR numkeys should be greater than 0")?;
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    // The owner must follow the keys, so one more argument is needed.
    if count >= rest.len() {
        return Err("ERR Number of keys can't be greater than number of args".into());
    }
    if count > KEYS_MAX {
        return Err(format!("ERR numkeys must be at most {KEYS_MAX}; lock fewer keys at a time"));
    }
    let (keys, rest) = rest.split_at(count);
    let mut seen = HashSet::with_capacity(keys.len());
    if let Some(twice) = keys.iter().find(|key| !seen.insert(**key)) {
        return Err(format!("ERR '{}' is named twice; name each key once", twice.escape_ascii()));
    }
    let owner = owner(rest[0])?;
    Ok((keys.iter().map(|key| Arc::from(*key)).collect(), owner, &rest[1..]))
}
