//! Acquires several locks atomically: all of them or none.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::reply::Reply;
use super::value::{FENCE_MAX, Fields};
use super::{Layout, Store, StoreError, flag, odd_reply, script};
use crate::domain::{CallId, FIELD_SEPARATOR, Fence, Level, LockKey};
use crate::locks::Grant;
use crate::upstream::call::Caller;
use crate::upstream::cluster::slot::Slot;

/// One attempt to acquire several locks.
#[derive(Debug, Clone, Copy)]
pub struct AllAsked<'a> {
    pub owner: &'a [u8],
    /// The call ID to write into the lock values.
    pub call: CallId,
    pub level: Level,
    /// The lease of each lock.
    pub lease_ms: u64,
    /// Unix time in ms.
    pub now_ms: u64,
}

/// One lock of a successful [`AcquireAllAttempt`].
#[derive(Debug, Clone)]
pub struct Taken {
    pub grant: Grant,
    /// `true` if this call acquired the lock, `false` if the owner already held it.
    pub is_new: bool,
    /// The previous full value, if the owner already held the lock.
    pub before: Option<Arc<[u8]>>,
}

/// The result of an [`AcquireAllAttempt`].
#[derive(Debug, Clone)]
pub enum AllAcquired {
    /// All locks were granted. They are listed in key order.
    Granted(Vec<Taken>),
    /// No lock was granted, because a key has another holder or a waiter.
    InTheWay {
        /// The index of the first such key.
        place: usize,
        /// The key is under a short provisional hold of another `LOCK.ACQUIREALL`.
        is_bridge: bool,
    },
}

/// The meta field that marks a provisional hold: a short hold that `LOCK.ACQUIREALL` keeps until it attempts all of its keys.
pub const BRIDGE: &[u8] = b"lockgate:bridge";

impl Store {
    /// Acquires all `keys` or none. The keys must share a slot. Retrying with the same call ID is safe.
    pub async fn acquire_all<C: Caller>(
        &self,
        caller: &C,
        keys: &[LockKey],
        asked: &AllAsked<'_>,
        is_rule_key: impl Fn(&LockKey) -> bool,
    ) -> Result<AllAcquired, StoreError> {
        if let Some(masters) = caller.masters() {
            return Box::pin(self.acquire_all_on_most(masters, keys, asked, is_rule_key)).await;
        }
        self.take(caller, keys, asked, is_rule_key, b"").await
    }

    /// Takes provisional holds on all free keys or on none, and leaves keys that the owner holds unchanged. `acquire_all` makes the holds
    /// permanent.
    pub async fn take_for_now<C: Caller>(
        &self,
        caller: &C,
        keys: &[LockKey],
        asked: &AllAsked<'_>,
        is_rule_key: impl Fn(&LockKey) -> bool,
    ) -> Result<AllAcquired, StoreError> {
        self.take(caller, keys, asked, is_rule_key, BRIDGE).await
    }

    /// Groups the indices of `keys` by cluster slot, in order of first appearance. Outside a cluster there is one group.
    pub fn groups(&self, keys: &[LockKey]) -> Vec<Vec<usize>> {
        if self.layout == Layout::Plain {
            return vec![(0..keys.len()).collect()];
        }
        let mut groups: Vec<(Slot, Vec<usize>)> = Vec::new();
        for (place, key) in keys.iter().enumerate() {
            let slot = Slot::of(&key.name);
            match groups.iter_mut().find(|(known, _)| *known == slot) {
                Some((_, places)) => places.push(place),
                None => groups.push((slot, vec![place])),
            }
        }
        groups.into_iter().map(|(_, places)| places).collect()
    }

    async fn take<C: Caller>(
        &self,
        caller: &C,
        keys: &[LockKey],
        asked: &AllAsked<'_>,
        is_rule_key: impl Fn(&LockKey) -> bool,
        meta: &[u8],
    ) -> Result<AllAcquired, StoreError> {
        const SEPARATOR: char = FIELD_SEPARATOR as char;
        let AllAsked { owner, call, level, lease_ms, now_ms } = *asked;
        let Some(first) = keys.first() else { return Ok(AllAcquired::Granted(Vec::new())) };
        let caller = &self.reach(caller, &first.name).await?;
        let (floor, ahead, lease) = (self.floor().to_string(), self.ahead_us().to_string(), lease_ms.to_string());
        let (level, node) = (level.number(), &self.node);
        let tail = format!("{SEPARATOR}{level}{SEPARATOR}{now_ms}{SEPARATOR}{node}:{call}{SEPARATOR}");
        let tail = [tail.as_bytes(), meta].concat();
        let queues: Vec<Vec<u8>> = keys.iter().map(|key| self.layout.queue(key)).collect();
        let mut names: Vec<&[u8]> = keys.iter().map(|key| &*key.name).collect();
        names.extend(queues.iter().map(Vec::as_slice));
        let counter = self.layout.fence_counter(first);
        names.push(&counter);
        let mut args = vec![floor.as_bytes(), owner, lease.as_bytes(), &tail, BRIDGE, ahead.as_bytes()];
        args.extend(keys.iter().map(|key| flag(is_rule_key(key))));
        let Reply::Array(parts) = self.run(&script::ACQUIRE_ALL, caller, &names, &args).await? else {
            return Err(odd_reply());
        };
        let place = |number: i64| {
            let place = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
            place.filter(|place| *place < keys.len()).ok_or_else(odd_reply)
        };
        match parts.as_slice() {
            [Reply::Text(word), taken @ ..] if word == b"granted" && taken.len() == keys.len() => {
                let taken = taken.iter().map(|taken| self.taken(taken, owner, &tail, call));
                Ok(AllAcquired::Granted(taken.collect::<Result<_, _>>()?))
            }
            [Reply::Text(word), Reply::Integer(number), Reply::Integer(is_bridge)] if word == b"in the way" => {
                Ok(AllAcquired::InTheWay { place: place(*number)?, is_bridge: *is_bridge == 1 })
            }
            [Reply::Text(word), Reply::Integer(number)] if word == b"no lock" => {
                Err(StoreError::NotALock(keys[place(*number)?].clone()))
            }
            _ => Err(odd_reply()),
        }
    }

    fn taken(&self, taken: &Reply, owner: &[u8], tail: &[u8], call: CallId) -> Result<Taken, StoreError> {
        match taken {
            Reply::Integer(fence) => {
                let fence =
                    u64::try_from(*fence).ok().filter(|fence| (1..=FENCE_MAX).contains(fence)).ok_or_else(odd_reply)?;
                self.fence_max.fetch_max(fence, Ordering::Relaxed);
                let digits = fence.to_string();
                let value: Arc<[u8]> = [owner, &[FIELD_SEPARATOR], digits.as_bytes(), tail].concat().into();
                Ok(Taken { grant: Grant { fence: Fence(fence), value }, is_new: true, before: None })
            }
            Reply::Array(values) => {
                let [Reply::Text(before), Reply::Text(now)] = values.as_slice() else { return Err(odd_reply()) };
                let fence = Fields::read(now).ok_or_else(odd_reply)?.fence;
                // If the previous value names this call, an earlier attempt acquired the lock and its reply was lost.
                let is_new = self.names_call(before).is_some_and(|named| named.call == call && !named.is_repeat);
                let grant = Grant { fence, value: now.as_slice().into() };
                Ok(Taken { grant, is_new, before: Some(before.as_slice().into()) })
            }
            _ => Err(odd_reply()),
        }
    }
}
