//! Acquires several locks atomically: all of them or none.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::reply::Reply;
use super::value::{LockValue, MAX_FENCE};
use super::{KeyLayout, Store, StoreError, encode_flag, script, unexpected_reply};
use lockgate_core::domain::{CallId, FIELD_SEPARATOR, Fence, LockKey, PriorityLevel};
use lockgate_core::locks::Grant;
use lockgate_upstream::call::Caller;
use lockgate_upstream::cluster::slot::Slot;

/// One attempt to acquire several locks.
#[derive(Debug, Clone, Copy)]
pub struct AcquireAllAttempt<'a> {
    pub owner: &'a [u8],
    /// The call ID to write into the lock values.
    pub call: CallId,
    pub level: PriorityLevel,
    /// The lease of each lock.
    pub lease_ms: u64,
    /// Unix time in ms.
    pub now_ms: u64,
}

/// One lock of a successful [`AcquireAllAttempt`].
#[derive(Debug, Clone)]
pub struct AcquiredLock {
    pub grant: Grant,
    /// `true` if this call acquired the lock, `false` if the owner already held it.
    pub is_new: bool,
    /// The previous full value, if the owner already held the lock.
    pub previous_value: Option<Arc<[u8]>>,
}

/// The result of an [`AcquireAllAttempt`].
#[derive(Debug, Clone)]
pub enum AcquireAllReply {
    /// All locks were granted. They are listed in key order.
    Granted(Vec<AcquiredLock>),
    /// No lock was granted, because a key has another holder or a waiter.
    Blocked {
        /// The index of the first such key.
        key_index: usize,
        /// The key is under a short provisional hold of another `LOCK.ACQUIREALL`.
        is_provisional: bool,
    },
}

/// The meta field that marks a provisional hold: a short hold that `LOCK.ACQUIREALL` keeps until it attempts all of its keys.
pub const PROVISIONAL_META: &[u8] = b"lockgate:bridge";

impl Store {
    /// Acquires all `keys` or none. The keys must share a slot. Retrying with the same call ID is safe.
    pub async fn acquire_all<C: Caller>(
        &self,
        caller: &C,
        keys: &[LockKey],
        request: &AcquireAllAttempt<'_>,
        is_rule_key: impl Fn(&LockKey) -> bool,
    ) -> Result<AcquireAllReply, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.acquire_all_on_quorum(masters, keys, request, is_rule_key)).await;
        }
        self.run_acquire_all(caller, keys, request, is_rule_key, b"").await
    }

    /// Takes provisional holds on all free keys or on none, and leaves keys that the owner holds unchanged. `acquire_all` makes the holds
    /// permanent.
    pub async fn acquire_provisionally<C: Caller>(
        &self,
        caller: &C,
        keys: &[LockKey],
        request: &AcquireAllAttempt<'_>,
        is_rule_key: impl Fn(&LockKey) -> bool,
    ) -> Result<AcquireAllReply, StoreError> {
        self.run_acquire_all(caller, keys, request, is_rule_key, PROVISIONAL_META).await
    }

    /// Groups the indices of `keys` by cluster slot, in order of first appearance. Outside a cluster there is one group.
    pub fn group_by_slot(&self, keys: &[LockKey]) -> Vec<Vec<usize>> {
        if self.layout == KeyLayout::Plain {
            return vec![(0..keys.len()).collect()];
        }
        let mut groups: Vec<(Slot, Vec<usize>)> = Vec::new();
        for (key_index, key) in keys.iter().enumerate() {
            let slot = Slot::for_key(&key.name);
            match groups.iter_mut().find(|(group_slot, _)| *group_slot == slot) {
                Some((_, indices)) => indices.push(key_index),
                None => groups.push((slot, vec![key_index])),
            }
        }
        groups.into_iter().map(|(_, indices)| indices).collect()
    }

    async fn run_acquire_all<C: Caller>(
        &self,
        caller: &C,
        keys: &[LockKey],
        request: &AcquireAllAttempt<'_>,
        is_rule_key: impl Fn(&LockKey) -> bool,
        meta: &[u8],
    ) -> Result<AcquireAllReply, StoreError> {
        const SEPARATOR: char = FIELD_SEPARATOR as char;
        let AcquireAllAttempt { owner, call, level, lease_ms, now_ms } = *request;
        let Some(first) = keys.first() else { return Ok(AcquireAllReply::Granted(Vec::new())) };
        let caller = &self.bind_to_master(caller, &first.name).await?;
        let (floor, ahead, lease) = (self.floor().to_string(), self.ahead_us().to_string(), lease_ms.to_string());
        let (level, node) = (level.number(), &self.node);
        let suffix = format!("{SEPARATOR}{level}{SEPARATOR}{now_ms}{SEPARATOR}{node}:{call}{SEPARATOR}");
        let suffix = [suffix.as_bytes(), meta].concat();
        let queues: Vec<Vec<u8>> = keys.iter().map(|key| self.layout.queue_key(key)).collect();
        let mut names: Vec<&[u8]> = keys.iter().map(|key| &*key.name).collect();
        names.extend(queues.iter().map(Vec::as_slice));
        let counter = self.layout.fence_counter_key(first);
        names.push(&counter);
        let mut args = vec![floor.as_bytes(), owner, lease.as_bytes(), &suffix, PROVISIONAL_META, ahead.as_bytes()];
        args.extend(keys.iter().map(|key| encode_flag(is_rule_key(key))));
        let Reply::Array(parts) = self.run(&script::ACQUIRE_ALL, caller, &names, &args).await? else {
            return Err(unexpected_reply());
        };
        let key_index = |number: i64| {
            let key_index = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
            key_index.filter(|key_index| *key_index < keys.len()).ok_or_else(unexpected_reply)
        };
        match parts.as_slice() {
            [Reply::Text(status), entry @ ..] if status == b"granted" && entry.len() == keys.len() => {
                let entry = entry.iter().map(|entry| self.parse_acquired_lock(entry, owner, &suffix, call));
                Ok(AcquireAllReply::Granted(entry.collect::<Result<_, _>>()?))
            }
            [Reply::Text(status), Reply::Integer(number), Reply::Integer(is_provisional)]
                if status == b"in the way" =>
            {
                Ok(AcquireAllReply::Blocked { key_index: key_index(*number)?, is_provisional: *is_provisional == 1 })
            }
            [Reply::Text(status), Reply::Integer(number)] if status == b"no lock" => {
                Err(StoreError::NotALock(keys[key_index(*number)?].clone()))
            }
            _ => Err(unexpected_reply()),
        }
    }

    fn parse_acquired_lock(
        &self,
        entry: &Reply,
        owner: &[u8],
        suffix: &[u8],
        call: CallId,
    ) -> Result<AcquiredLock, StoreError> {
        match entry {
            Reply::Integer(fence) => {
                let fence = u64::try_from(*fence)
                    .ok()
                    .filter(|fence| (1..=MAX_FENCE).contains(fence))
                    .ok_or_else(unexpected_reply)?;
                self.max_fence.fetch_max(fence, Ordering::Relaxed);
                let digits = fence.to_string();
                let value: Arc<[u8]> = [owner, &[FIELD_SEPARATOR], digits.as_bytes(), suffix].concat().into();
                Ok(AcquiredLock { grant: Grant { fence: Fence(fence), value }, is_new: true, previous_value: None })
            }
            Reply::Array(values) => {
                let [Reply::Text(before), Reply::Text(current)] = values.as_slice() else {
                    return Err(unexpected_reply());
                };
                let fence = LockValue::parse(current).ok_or_else(unexpected_reply)?.fence;
                // If the previous value names this call, an earlier attempt acquired the lock and its reply was lost.
                let is_new =
                    self.resolve_local_call(before).is_some_and(|named| named.call == call && !named.is_repeat);
                let grant = Grant { fence, value: current.as_slice().into() };
                Ok(AcquiredLock { grant, is_new, previous_value: Some(before.as_slice().into()) })
            }
            _ => Err(unexpected_reply()),
        }
    }
}
