//! Parses the arguments of the multi-key commands `LOCK.ACQUIREALL`, `LOCK.ACQUIREANY` and `LOCK.RELEASEALL`.

use std::collections::HashSet;
use std::sync::Arc;

use super::values::{parse_owner, parse_priority, parse_ttl, parse_wait_ms, set_option_once, syntax_error};
use super::{AcquireArgs, ArgsError};
use crate::protocol::number::parse_safe_integer;
use lockgate_core::domain::{OwnerId, PriorityLevel};

/// Maximum number of keys in `LOCK.ACQUIREALL` or `LOCK.RELEASEALL`. One script handles all keys, and blocks the upstream while it runs.
pub(super) const LOCK_KEYS_PER_COMMAND_MAX: usize = 1024;
/// Maximum number of keys in `LOCK.ACQUIREANY`, which waits in the queue of each.
const ALTERNATIVES_MAX: usize = 128;

/// The arguments of `LOCK.ACQUIREALL`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquireAllArgs {
    /// The lock keys, without duplicates.
    pub keys: Vec<Arc<[u8]>>,
    pub owner: OwnerId,
    /// The lease duration; `None` selects the default.
    pub ttl_ms: Option<u64>,
    /// The maximum wait; 0 means do not wait.
    pub wait_ms: u64,
    pub priority: Option<PriorityLevel>,
}

impl AcquireAllArgs {
    /// Parses `numkeys key… owner [TTL ms] [WAIT ms] [PRIORITY level]`.
    pub(super) fn parse(args: &[&[u8]]) -> Result<Self, ArgsError> {
        let (keys, owner, options) = parse_keys_and_owner(args, LOCK_KEYS_PER_COMMAND_MAX)?;
        let mut ttl_ms = None;
        let mut wait_ms = None;
        let mut priority = None;
        let mut remaining = options.iter();
        while let Some(option) = remaining.next() {
            let mut value = || remaining.next().copied().ok_or_else(|| syntax_error(option));
            match option.to_ascii_lowercase().as_slice() {
                b"ttl" => set_option_once(&mut ttl_ms, option, parse_ttl(value()?))?,
                b"wait" => set_option_once(&mut wait_ms, option, parse_wait_ms(value()?))?,
                b"priority" => set_option_once(&mut priority, option, parse_priority(value()?))?,
                _ => return Err(syntax_error(option)),
            }
        }
        Ok(AcquireAllArgs { keys, owner, ttl_ms, wait_ms: wait_ms.unwrap_or(0), priority })
    }
}

/// The arguments of `LOCK.ACQUIREANY`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquireAnyArgs {
    /// The lock keys, without duplicates.
    pub keys: Vec<Arc<[u8]>>,
    /// The owner and the options, as those of a `LOCK.ACQUIRE` of the first key.
    pub acquire: AcquireArgs,
}

impl AcquireAnyArgs {
    /// Parses `numkeys key… owner [options]`.
    pub(super) fn parse(args: &[&[u8]]) -> Result<Self, ArgsError> {
        let (keys, owner, options) = parse_keys_and_owner(args, ALTERNATIVES_MAX)?;
        let mut remaining = options.iter();
        while let Some(option) = remaining.next() {
            let is_named = |name: &&str| option.eq_ignore_ascii_case(name.as_bytes());
            if let Some(name) = ["FENCE", "SUPERSEDE", "SHARED", "LIMIT", "PERMITS"].into_iter().find(is_named) {
                return Err(ArgsError::NotForAcquireAny(name));
            }
            // Its text can be the name of an option.
            if is_named(&"META") {
                remaining.next();
            }
        }
        let acquire = AcquireArgs::parse(&keys[0], owner.as_bytes(), None, options)?;
        Ok(AcquireAnyArgs { keys, acquire })
    }
}

/// The keys, the owner and the remaining arguments.
type KeysAndOwner<'a, 'b> = (Vec<Arc<[u8]>>, OwnerId, &'b [&'a [u8]]);

/// Parses `numkeys key… owner`.
pub(super) fn parse_keys_and_owner<'a, 'b>(
    args: &'b [&'a [u8]],
    keys_max: usize,
) -> Result<KeysAndOwner<'a, 'b>, ArgsError> {
    let (count, rest) = args.split_first().ok_or(ArgsError::KeyCountMissing)?;
    let count = parse_safe_integer(count, 1).ok_or(ArgsError::NoKeys)?;
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    // The owner must follow the keys, so one more argument is needed.
    if count >= rest.len() {
        return Err(ArgsError::KeysMissing);
    }
    if count > keys_max {
        return Err(ArgsError::TooManyKeys { max: keys_max });
    }
    let (keys, rest) = rest.split_at(count);
    let mut seen = HashSet::with_capacity(keys.len());
    if let Some(duplicate) = keys.iter().find(|key| !seen.insert(**key)) {
        return Err(ArgsError::DuplicateKey(duplicate.to_vec()));
    }
    let owner = parse_owner(rest[0])?;
    Ok((keys.iter().map(|key| Arc::from(*key)).collect(), owner, &rest[1..]))
}
