//! `LOCK.INFO`, and `LOCK.LIST`, which pages through the locks of a database with `SCAN`. Reads use the client's identity and are filtered by its Lockgate ACL, so
//! a client sees only keys that it may read.

use std::future::Future;
use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::{Db, LockKey};
use lockgate_core::value::{LockValue, owner_of};
use lockgate_resp::commands::lock_args::ListArgs;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::frame::Value;
use lockgate_store::{ErrorKind, HeldLock, Store, StoreError, companion};
use lockgate_upstream::call::{CallError, Caller};

use super::queue_lengths::QueueLengths;
use crate::call::{Access, QueueDriver};
use crate::context::RequestContext;
use crate::error::LockError;
use crate::peers::parse_number;
use crate::reply::{CallResult, LockReply, bulk, integer};
use crate::settings::LockSettings;
use crate::shared::Shared;

/// The default `COUNT`: roughly how many keys one call examines.
const DEFAULT_COUNT: u64 = 100;
/// The largest `COUNT`, so that one call does not stall other clients.
const COUNT_MAX: u64 = 1000;
/// Most bytes read from a value, because any string may be large data. A longer lock value has its owner and meta truncated.
const VALUE_BYTES_MAX: usize = 4096;

/// Describes held locks.
pub struct LockListing {
    settings: Arc<LockSettings>,
    store: Arc<Store>,
    queues: Arc<QueueDriver>,
    queue_lengths: Arc<QueueLengths>,
}

impl LockListing {
    pub fn new(shared: &Shared, queues: Arc<QueueDriver>, queue_lengths: Arc<QueueLengths>) -> Arc<Self> {
        let Shared { settings, store, .. } = shared.clone();
        Arc::new(LockListing { settings, store, queues, queue_lengths })
    }

    /// `LOCK.INFO`
    pub async fn info<C: Caller>(&self, ctx: &RequestContext<C>, key: LockKey) -> CallResult {
        let held = self.queues.read_lock(&ctx.caller, &key, Access::Read).await?;
        Ok(lock_info_reply(&key, held.as_ref(), self.queue_lengths.count_waiters(&key).await))
    }

    /// `LOCK.LIST`
    pub async fn list<C: Caller>(&self, ctx: &RequestContext<C>, args: ListArgs) -> CallResult {
        let (cursor, locks) = match ctx.caller.masters() {
            Some(masters) => self.list_quorum_page(ctx, &args, masters).await?,
            None => self.list_page(ctx, &args).await?,
        };
        Ok(LockReply::Array(vec![LockReply::Bulk(cursor), LockReply::Array(locks)]))
    }

    async fn list_page<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        args: &ListArgs,
    ) -> Result<(Vec<u8>, Vec<LockReply>), LockError> {
        let (cursor, found) = self.scan_locks(&ctx.caller, ctx.db, args).await?;
        let waiting = self.queue_lengths.wait_counts().await;
        let wanted = found
            .iter()
            .filter(|(key, _)| ctx.authorizer.can_read_key(&key.name, ctx.db))
            .filter(|(_, held)| args.owner.as_ref().is_none_or(|owner| owner_of(&held.value) == &**owner))
            .map(|(key, held)| lock_info_reply(key, Some(held), waiting(key)));
        Ok((cursor, wanted.collect()))
    }

    /// Runs one `SCAN` step and returns the next cursor and the locks found. Ignores the owner filter in `args`.
    async fn scan_locks<C: Caller>(
        &self,
        caller: &C,
        db: Db,
        args: &ListArgs,
    ) -> Result<(Vec<u8>, Vec<(LockKey, HeldLock)>), LockError> {
        let (cursor, names) = scan(caller, args).await?;
        // Pipeline all reads before awaiting the first reply.
        let pending: Vec<_> = names
            .into_iter()
            .map(|name| {
                let end = (VALUE_BYTES_MAX - 1).to_string();
                let value = send(caller, &[b"GETRANGE", &name, b"0", end.as_bytes()]);
                let left = send(caller, &[b"PTTL", &name]);
                (name, value, left)
            })
            .collect();
        let mut locks = Vec::new();
        for (name, value, left) in pending {
            let (value, left) = (value.await?, left.await?);
            let key = LockKey::from_shared_name(db, name.into());
            if let Some(held) = self.parse_held_lock(&key, &value, &left)? {
                locks.push((key, held));
            }
        }
        Ok((cursor, locks))
    }

    /// Runs one scan step for internal use, and returns the next cursor (0 at the end) and the locks found. `None` on an error or on a
    /// quorum.
    pub async fn scan_held_locks<C: Caller>(
        &self,
        caller: &C,
        db: Db,
        cursor: u64,
    ) -> Option<(u64, Vec<(LockKey, HeldLock)>)> {
        if caller.masters().is_some() {
            return None;
        }
        let args = ListArgs { cursor, pattern: None, count: Some(COUNT_MAX), owner: None };
        let (next, locks) = self.scan_locks(caller, db, &args).await.ok()?;
        Some((parse_number(&next)?, locks))
    }

    /// Lists one page of the locks that a majority of masters hold. The masters are scanned in order, with the index encoded in the cursor.
    /// Each lock is listed with the first master that has it.
    async fn list_quorum_page<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        args: &ListArgs,
        masters: &[C],
    ) -> Result<(Vec<u8>, Vec<LockReply>), LockError> {
        let count = masters.len() as u64;
        let (at, inner) = (args.cursor % count, args.cursor / count);
        let at = usize::try_from(at).unwrap_or_default();
        let next_master = if at + 1 < masters.len() { (at + 1).to_string() } else { "0".to_owned() }.into_bytes();
        let (cursor, names) = match scan(&masters[at], &ListArgs { cursor: inner, ..args.clone() }).await {
            Ok(page) => page,
            // Skip an unreachable master: a lock with a majority is also on another one.
            Err(LockError::Unavailable { .. }) => return Ok((next_master, Vec::new())),
            Err(error) => return Err(error),
        };
        let reads = names.into_iter().map(|name| async move {
            for other in &masters[..at] {
                if send(other, &[b"EXISTS", &name]).await.is_ok_and(|reply| reply == b":1\r\n") {
                    return Ok(None);
                }
            }
            let key = LockKey::from_shared_name(ctx.db, name.into());
            let is_rule_key = self.settings.is_rule_key(&key);
            match self.store.read_holder(&ctx.caller, &key, is_rule_key).await {
                Ok(held) => Ok(held.map(|held| (key, held))),
                Err(StoreError::Refused(refusal)) => skip_key_error(refusal.line().as_bytes()).map(|()| None),
                Err(StoreError::NotALock(_)) => Ok(None),
                Err(error) => Err(LockError::from(error)),
            }
        });
        let (reads, waiting) = (join_all(reads).await, self.queue_lengths.wait_counts().await);
        let mut locks = Vec::new();
        for held in reads {
            let Some((key, held)) = held? else { continue };
            let is_lock = LockValue::parse(&held.value).is_some() || self.settings.is_rule_key(&key);
            let matches_owner = args.owner.as_ref().is_none_or(|owner| owner_of(&held.value) == &**owner);
            if is_lock && matches_owner && ctx.authorizer.can_read_key(&key.name, ctx.db) && !held.is_claim() {
                locks.push(lock_info_reply(&key, Some(&held), waiting(&key)));
            }
        }
        let inner: u64 = parse_number(&cursor).unwrap_or(0);
        match inner {
            0 => Ok((next_master, locks)),
            inner => Ok(((inner * count + at as u64).to_string().into_bytes(), locks)),
        }
    }

    /// Parses the `GETRANGE` and `PTTL` replies. `None` for data, a deleted key, a claim or a key that the client may not read.
    fn parse_held_lock(&self, key: &LockKey, value: &[u8], left: &[u8]) -> Result<Option<HeldLock>, LockError> {
        let (value, left) = match (frame::decode(value), frame::decode(left)) {
            (Ok(Value::Bulk(value)), Ok(Value::Integer(left))) => (value, left),
            (Ok(Value::Error(line)), _) | (_, Ok(Value::Error(line))) => return skip_key_error(line).map(|()| None),
            _ => return Ok(None),
        };
        // The key was deleted after the scan.
        if left == -2 {
            return Ok(None);
        }
        let is_lock = LockValue::parse(value).is_some() || self.settings.is_rule_key(&key);
        let held = is_lock.then(|| HeldLock { value: value.into(), left_ms: u64::try_from(left).ok() });
        Ok(held.filter(|held| !held.is_claim()))
    }
}

/// Builds the reply map for one key, with nil for unknown fields. A claim does not count as held.
fn lock_info_reply(key: &LockKey, held: Option<&HeldLock>, waiters: u64) -> LockReply {
    let held = held.filter(|held| !held.is_claim());
    let value = held.map(|held| &*held.value);
    let fields = value.and_then(LockValue::parse);

    let field = |read: fn(&LockValue<'_>) -> LockReply| fields.as_ref().map_or(LockReply::Nil, read);
    let owner = fields.as_ref().map(|fields| fields.owner).or(value);
    LockReply::Map(vec![
        ("key", bulk(&key.name)),
        ("held", LockReply::Integer(i64::from(held.is_some()))),
        ("owner", owner.map_or(LockReply::Nil, bulk)),
        ("fence", field(|fields| integer(fields.fence.0))),
        ("ttl", held.map_or(LockReply::Nil, |held| held.left_ms.map_or(LockReply::Integer(-1), integer))),
        ("priority", field(|fields| LockReply::Bulk(fields.level.name().into()))),
        ("acquired_at", field(|fields| integer(fields.acquired_at_ms))),
        ("meta", field(|fields| LockReply::Bulk(fields.meta.to_vec()))),
        ("waiters", integer(waiters)),
        ("node", field(|fields| LockReply::Bulk(fields.node.to_vec()))),
    ])
}

/// Ignores errors for a key that the client may not read or whose type changed after the scan. Returns any other error.
fn skip_key_error(line: &[u8]) -> Result<(), LockError> {
    let is_about_the_key = matches!(ErrorKind::of(line), ErrorKind::WrongType | ErrorKind::KeyDenied);
    if is_about_the_key { Ok(()) } else { Err(LockError::Relayed(String::from_utf8_lossy(line).into_owned())) }
}

/// Returns the next cursor and the names of string keys, without Lockgate's reserved keys.
async fn scan<C: Caller>(caller: &C, args: &ListArgs) -> Result<(Vec<u8>, Vec<Vec<u8>>), LockError> {
    let cursor = args.cursor.to_string();
    let count = args.count.unwrap_or(DEFAULT_COUNT).min(COUNT_MAX).to_string();
    let mut command: Vec<&[u8]> = vec![b"SCAN", cursor.as_bytes()];
    if let Some(pattern) = &args.pattern {
        command.extend([&b"MATCH"[..], pattern]);
    }
    command.extend([&b"COUNT"[..], count.as_bytes(), b"TYPE", b"string"]);
    let reply = send(caller, &command).await?;
    let page = match frame::decode(&reply) {
        Ok(Value::Error(line)) => return Err(LockError::Relayed(String::from_utf8_lossy(line).into_owned())),
        Ok(Value::Array(page)) => page,
        _ => Vec::new(),
    };
    let [next, names] = page.as_slice() else {
        return Err(LockError::InvalidScanReply);
    };
    let names = names.as_array().unwrap_or_default().iter().filter_map(Value::as_bytes);
    let names = names.filter(|name| !companion::is_reserved(name)).map(<[u8]>::to_vec).collect();
    Ok((next.as_bytes().unwrap_or(b"0").to_vec(), names))
}

fn send<'a, C: Caller>(
    caller: &'a C,
    command: &[&[u8]],
) -> impl Future<Output = Result<Vec<u8>, CallError>> + use<'a, C> {
    let mut request = Vec::new();
    encode_command(command, &mut request);
    caller.call(request)
}
