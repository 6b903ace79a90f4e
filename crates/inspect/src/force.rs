//! `LOCK.FORCE`. On the keys of `fair` rules, it also has to expect data, and a library's hash or sorted set.

use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{LockKey, OwnerId};
use lockgate_core::fair::LibraryProfile;
use lockgate_core::group::is_group_marker;
use lockgate_libraries::fair::{FairKeys, publish_wake_up, record_key_size};
use lockgate_libraries::logic::fair::KeySize;
use lockgate_libraries::logic::fair::wake_channel::{MessageLibrary, fair_lock_channel, fair_lock_queue};
use lockgate_locks::call::release::{Releaser, end_hold, force_hold};
use lockgate_locks::context::RequestContext;
use lockgate_locks::events::{EndCause, Ended, HoldChange};
use lockgate_locks::holds::Holds;
use lockgate_locks::value::parse_fence;
use lockgate_locks::versions::Versions;
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::hold_id::token_hold_key;
use lockgate_node::peers::RpcRequest;
use lockgate_node::reply::{CallResult, LockReply};
use lockgate_resp::commands::lock_args::ForceCondition;
use lockgate_store::plain::call;
use lockgate_store::reply::Reply;
use lockgate_store::{HolderOutcome, StoreError};

use crate::holders::{CollectionLock, HolderLookup, LockReader};
use lockgate_upstream::call::caller::LinkCaller;

/// The index of the last waiter for Redisson's fair lock that is woken. Its script drops those that are gone.
const LAST_WOKEN_WAITER: &[u8] = b"15";

/// Removes the holder `ARGV[1]` from a library's hash or sorted set, and the key with its last holder. `mode` and `__write__` are the
/// markers of Redisson and Symfony. Returns 0 if it was no holder, 1 if the key is gone, and 2 if other holders remain.
const REMOVE_HOLDER_SCRIPT: &[u8] = b"\
local kind = redis.call('TYPE', KEYS[1]).ok
local markers = {mode = true, __write__ = true}
if markers[ARGV[1]] or (kind ~= 'hash' and kind ~= 'zset') then return 0 end
local is_hash = kind == 'hash'
if redis.call(is_hash and 'HDEL' or 'ZREM', KEYS[1], ARGV[1]) == 0 then return 0 end
local members = is_hash and redis.call('HGETALL', KEYS[1]) or redis.call('ZRANGE', KEYS[1], 0, -1, 'WITHSCORES')
for index = 1, #members, 2 do
  if not markers[members[index]] then return 2 end
end
redis.call('DEL', KEYS[1])
return 1";

pub struct Force<'a> {
    pub node: &'a Node,
    pub holds: &'a Holds,
    pub fair: &'a FairKeys,
    pub holders: &'a HolderLookup,
    pub reader: &'a LockReader,
    pub releaser: &'a Arc<Releaser>,
    pub versions: &'a Versions,
}

impl Force<'_> {
    /// `LOCK.FORCE`: ends the holds of all owners, or the one that meets `condition`, and hands the lock to the next waiter.
    pub async fn run(&self, ctx: &RequestContext, key: LockKey, condition: Option<ForceCondition>) -> CallResult {
        if self.node.settings.is_fair_key(&key)
            && let Some(reply) = self.force_fair_key(ctx, &key, condition.as_ref()).await?
        {
            return Ok(reply);
        }
        let sent_at = self.node.clock.now();
        let forced_value = match &condition {
            None => None,
            Some(condition) => match self.find_hold(&ctx.client_link, &key, condition).await? {
                None => return Ok(LockReply::Integer(0)),
                value => value,
            },
        };
        // This comes first, so that it leaves the version of the waiter that gets the lock.
        self.versions.forget(ctx, &key).await?;
        let (outcome, taken) = match forced_value {
            None => end_hold(self.releaser, ctx, key.clone(), None).await?,
            Some(value) => force_hold(self.releaser, ctx, key.clone(), value).await?,
        };
        if outcome == HolderOutcome::Applied && self.fair.table().has_keys() {
            record_key_size(self.fair, &key, KeySize::ABSENT, sent_at);
        }
        for value in taken {
            let fence = parse_fence(&value).map_or(0, |fence| fence.0);
            let owner = self.node.settings.lock_keys.logged_owner_of(&key, &value);
            let owner = owner.escape_ascii();
            tracing::warn!(%key, %owner, fence, by = ctx.session_id, user = %ctx.user.escape_ascii(), "a lock was taken from its holder (LOCK.FORCE)");
            self.broadcast_forced_release(&key, &value);
        }
        Ok(LockReply::Integer(i64::from(outcome == HolderOutcome::Applied)))
    }

    /// The value of the hold that meets `condition`. The script cannot decide that alone, because a rule may find the owner in the value.
    async fn find_hold(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        condition: &ForceCondition,
    ) -> Result<Option<Arc<[u8]>>, LockError> {
        let held = match self.node.store.read_holder(caller, key, true).await? {
            Some(held) if is_group_marker(&held.value) => {
                self.node.store.read_holder(caller, &key.for_holder(&condition.owner), true).await?
            }
            held => held,
        };
        let Some(held) = held else { return Ok(None) };
        let fence = parse_fence(&held.value);
        if fence.is_none() && !self.node.settings.is_rule_key(key) && !self.node.settings.is_fair_key(key) {
            return Err(StoreError::NotALock(key.clone()).into());
        }
        let is_met = *self.reader.owner_of(key, &held.value) == *condition.owner
            && (condition.fence.is_none() || condition.fence == fence);
        Ok(is_met.then_some(held.value))
    }

    /// Frees a hash or sorted set, and refuses data. Returns `None` for a string lock or a free key, which the release script handles.
    async fn force_fair_key(
        &self,
        ctx: &RequestContext,
        key: &LockKey,
        condition: Option<&ForceCondition>,
    ) -> Result<Option<LockReply>, LockError> {
        let lock = match self.node.store.read_holder(&ctx.client_link, key, true).await {
            Ok(None) => return Ok(None),
            Ok(Some(held)) => {
                let report = self.holders.find_holder(key, Some(&held)).await;
                return if self.reader.is_string_lock(key, &held, &report) {
                    Ok(None)
                } else {
                    Err(StoreError::NotALock(key.clone()).into())
                };
            }
            Err(error) => self.reader.read_collection_lock(&ctx.client_link, key, error, false).await?,
        };
        let CollectionLock { held, profile: Some(profile), .. } = lock else {
            let line = format!(
                "ERR '{key}' is a lock of a library that Lockgate has no profile for; free it with that library, or with DEL"
            );
            return Err(StoreError::from_error_line(line).into());
        };
        let removed = match condition {
            None => call(&ctx.client_link, &[b"DEL", &key.name]).await?,
            Some(ForceCondition { owner, fence: None }) => {
                call(&ctx.client_link, &[b"EVAL", REMOVE_HOLDER_SCRIPT, b"1", &key.name, owner]).await?
            }
            Some(_) => Reply::Integer(0),
        };
        if removed == Reply::Integer(0) {
            return Ok(Some(LockReply::Integer(0)));
        }
        let token = condition.map_or(&held.value, |condition| &condition.owner);
        let owner = self.node.settings.lock_keys.logged_owner_of(key, token);
        let owner = owner.escape_ascii();
        tracing::warn!(%key, %owner, by = ctx.session_id, user = %ctx.user.escape_ascii(), "a lock was taken from its holder (LOCK.FORCE)");
        let now = self.node.clock.now();
        let ended = Ended { client: Some(&ctx.client), ..Ended::of_value(EndCause::Forced { since_ms: None }, token) };
        self.holds.apply(&token_hold_key(key, token), HoldChange::Ended(ended), now);
        if removed == Reply::Integer(1) {
            record_key_size(self.fair, key, KeySize::ABSENT, now);
        }
        if profile != LibraryProfile::Symfony {
            wake_redisson_waiters(self.fair, &ctx.client_link, &key.name).await;
        }
        Ok(Some(LockReply::Integer(1)))
    }

    /// Tells the peers to recheck their renewal of the lock, so that the holder learns of the loss promptly.
    fn broadcast_forced_release(&self, key: &LockKey, value: &[u8]) {
        let Some(owner) = OwnerId::new(&self.reader.owner_of(key, value)) else { return };

        if !self.node.membership.is_alone() {
            self.node.rpc.broadcast(&RpcRequest::ForceReleased { key: key.clone(), owner });
        }
    }
}

/// Sends the messages of Redisson's `forceUnlock()`, also to waiters that bypass Lockgate. If that fails, they wake when the lease would
/// have ended.
async fn wake_redisson_waiters(fair: &FairKeys, caller: &LinkCaller, name: &[u8]) {
    let queue = call(caller, &[b"LRANGE", &fair_lock_queue(name), b"0", LAST_WOKEN_WAITER]).await;
    let queued = queue.iter().flat_map(|queue| queue.as_array().unwrap_or_default());
    let own_channel =
        |token: &Reply| if let Reply::Text(token) = token { Some(fair_lock_channel(name, token)) } else { None };
    let shared_channels = MessageLibrary::Redisson.channels(name).into_iter().map(|channel| channel.name);
    let publish = async |channel: Vec<u8>| {
        // Readers have to be woken together, and otherwise one thread of each process is enough.
        let message = if channel.starts_with(b"redisson_rwlock") { b"1" } else { b"0" };
        publish_wake_up(fair, caller, &channel, message).await
    };
    join_all(shared_channels.chain(queued.filter_map(own_channel)).map(publish)).await;
}
