//! Writes a lock that was exported from another upstream.

use super::reply::Reply;
use super::{Store, StoreError, script, unexpected_reply};
use lockgate_core::domain::{FIELD_SEPARATOR, Fence, LockKey, PriorityLevel};
use lockgate_upstream::call::Caller;

/// The lock to import.
#[derive(Debug, Clone, Copy)]
pub enum ImportedLock<'a> {
    /// A `SET NX` lock.
    Plain {
        value: &'a [u8],
        /// The remaining lease; `None` for no expiry.
        lease_ms: Option<u64>,
    },
    /// A `LOCK.*` lock.
    Fenced {
        owner: &'a [u8],
        /// The fence that the holder was given; `None` issues a new one.
        fence: Option<Fence>,
        level: PriorityLevel,
        /// Start of the hold, in Unix ms.
        acquired_at_ms: u64,
        /// Client-supplied metadata.
        meta: &'a [u8],
        /// The remaining lease.
        lease_ms: u64,
    },
}

/// The result of an import.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImportOutcome {
    /// The lock was written with this fence (0 for a `SET NX` lock).
    Written(Fence),
    /// The key already exists and was left unchanged.
    KeyExists,
}

impl Store {
    /// Writes a lock if its key does not exist. Fences issued afterwards are higher than the imported one.
    pub async fn import<C: Caller>(
        &self,
        caller: &C,
        key: &LockKey,
        import: &ImportedLock<'_>,
    ) -> Result<ImportOutcome, StoreError> {
        let caller = &self.bind_to_master(caller, &key.name).await?;
        let (owner, lease, fence, suffix) = match *import {
            ImportedLock::Plain { value, lease_ms } => {
                (value, lease_ms.map(|ms| ms.to_string()).unwrap_or_default(), "none".to_owned(), Vec::new())
            }
            ImportedLock::Fenced { owner, fence, level, acquired_at_ms, meta, lease_ms } => {
                let separator = char::from(FIELD_SEPARATOR);
                let (level, node) = (level.number(), self.node());
                let head = format!("{separator}{level}{separator}{acquired_at_ms}{separator}{node}:0{separator}");
                let fence = fence.map(|fence| fence.0.to_string()).unwrap_or_default();
                (owner, lease_ms.to_string(), fence, [head.as_bytes(), meta].concat())
            }
        };
        let args = [self.floor().to_string().as_bytes(), lease.as_bytes(), fence.as_bytes(), owner, &suffix]
            .map(<[u8]>::to_vec);
        let args = args.each_ref().map(Vec::as_slice);
        match self.run(&script::IMPORT, caller, &[&key.name, &self.layout.fence_counter_key(key)], &args).await? {
            Reply::Integer(-1) => Ok(ImportOutcome::KeyExists),
            Reply::Integer(-2) => Err(StoreError::Refused(
                "ERR the fence is too far ahead of the upstream's clock; omit it to get a new one".into(),
            )),
            Reply::Integer(fence) => {
                Ok(ImportOutcome::Written(Fence(u64::try_from(fence).map_err(|_| unexpected_reply())?)))
            }
            _ => Err(unexpected_reply()),
        }
    }
}
