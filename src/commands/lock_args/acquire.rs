//! Parses the arguments of `LOCK.ACQUIRE`, `LOCK.PRIORITY` and `LOCK.TRANSFER`.

use std::sync::Arc;

use super::words::{fence, level, lower_case, once, owner, syntax_error, ttl, wait};
use crate::domain::{Fence, Level, OwnerId};

/// Whether a lock is tied to the connection that acquired it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Bond {
    /// The lock expires at the end of its lease.
    #[default]
    None,
    /// The lease is renewed while the connection is open.
    KeepAlive,
    /// Like `KeepAlive`, and the lock is also released when the connection closes.
    Ephemeral,
}

/// The arguments of `LOCK.ACQUIRE` and `LOCK.PRIORITY`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AcquireArgs {
    pub key: Arc<[u8]>,
    pub owner: OwnerId,
    /// The lease duration; `None` selects the default.
    pub ttl_ms: Option<u64>,
    /// The maximum wait; 0 means do not wait.
    pub wait_ms: u64,
    /// The priority level, if the client specified one.
    pub level: Option<Level>,
    /// Free-form metadata, visible to every client that can read the key.
    pub meta: Arc<[u8]>,
    pub bond: Bond,
}

impl AcquireArgs {
    /// Parses the key, owner and options. `positional_level` is the level argument of `LOCK.PRIORITY`, which excludes the `PRIORITY`
    /// option.
    pub(super) fn parse(
        key: &[u8],
        owner_text: &[u8],
        named_level: Option<Level>,
        options: &[&[u8]],
    ) -> Result<Self, String> {
        let owner = owner(owner_text)?;
        let (mut ttl_ms, mut wait_ms, mut level_option, mut meta, mut bond) = (None, None, None, None, None);
        let mut words = options.iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().copied().ok_or_else(|| syntax_error(word));
            match lower_case(word, &mut [0; 9]) {
                b"ttl" => once(&mut ttl_ms, word, ttl(value()?))?,
                b"wait" => once(&mut wait_ms, word, wait(value()?))?,
                b"priority" if named_level.is_none() => once(&mut level_option, word, level(value()?))?,
                b"meta" => once(&mut meta, word, Ok(value()?))?,
                b"keepalive" => once(&mut bond, word, Ok(Bond::KeepAlive))?,
                b"ephemeral" => once(&mut bond, word, Ok(Bond::Ephemeral))?,
                _ => return Err(syntax_error(word)),
            }
        }
        Ok(AcquireArgs {
            key: key.into(),
            owner,
            ttl_ms,
            wait_ms: wait_ms.unwrap_or(0),
            level: named_level.or(level_option),
            meta: meta.map(Arc::from).unwrap_or_default(),
            bond: bond.unwrap_or_default(),
        })
    }
}

/// The arguments of `LOCK.TRANSFER`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransferArgs {
    pub key: Arc<[u8]>,
    /// The current owner.
    pub from: OwnerId,
    /// The new owner.
    pub to: OwnerId,
    /// The new owner's lease duration; `None` keeps the remaining lease.
    pub ttl_ms: Option<u64>,
    /// If set, the transfer happens only if `from` holds the lock with this fence.
    pub fence: Option<Fence>,
}

impl TransferArgs {
    /// Parses `key from to [TTL ms] [FENCE n]`.
    pub(super) fn parse(args: &[&[u8]]) -> Result<Self, String> {
        let (mut ttl_ms, mut fence_option) = (None, None);
        let mut words = args[3..].iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().copied().ok_or_else(|| syntax_error(word));
            match lower_case(word, &mut [0; 9]) {
                b"ttl" => once(&mut ttl_ms, word, ttl(value()?))?,
                b"fence" => once(&mut fence_option, word, fence(value()?))?,
                _ => return Err(syntax_error(word)),
            }
        }
        Ok(TransferArgs {
            key: args[0].into(),
            from: owner(args[1])?,
            to: owner(args[2])?,
            ttl_ms,
            fence: fence_option,
        })
    }
}
