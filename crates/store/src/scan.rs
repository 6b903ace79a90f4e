//! Finds locks on one master with `SCAN`.

use crate::any_caller::TypeErasedCaller;
use crate::companion;
use crate::error::{BoxedResult, ErrorKind, Result, StoreError};
use crate::reply::send;
use crate::transition::HeldLock;
use lockgate_core::domain::{Db, LockKey};
use lockgate_core::value::LockValue;
use lockgate_resp::commands::lock_args::LockListArgs;
use lockgate_resp::protocol::frame::{self, Value};

/// The default `COUNT`: roughly how many keys one page examines.
const DEFAULT_SCAN_COUNT: u64 = 100;
/// The largest `COUNT`, so that one page does not stall other clients.
const MAX_SCAN_COUNT: u64 = 1000;
/// The scan reads at most this much of each value, because a string may be large. A longer lock value has its owner and metadata truncated.
const MAX_SCANNED_VALUE_BYTES: usize = 4096;

/// The cursor for the next page (`0` at the end), and the locks on this page.
pub type LockScanPage = (Vec<u8>, Vec<(LockKey, HeldLock)>);

/// A request for one page of locks.
pub(crate) struct ScanRequest<'a> {
    pub db: Db,
    pub args: &'a LockListArgs,
    pub is_rule_key: &'a dyn Fn(&LockKey) -> bool,
}

impl ScanRequest<'_> {
    /// Runs one `SCAN`. Returns the next cursor and the string keys found, except Lockgate's own `lockgate:` keys.
    pub async fn scan_keys(&self, caller: &TypeErasedCaller, cursor: u64) -> Result<(Vec<u8>, Vec<LockKey>)> {
        self.scan(caller, cursor, &[b"TYPE", b"string"]).await
    }

    async fn scan(&self, caller: &TypeErasedCaller, cursor: u64, filter: &[&[u8]]) -> Result<(Vec<u8>, Vec<LockKey>)> {
        let (cursor, count) =
            (cursor.to_string(), self.args.count.unwrap_or(DEFAULT_SCAN_COUNT).min(MAX_SCAN_COUNT).to_string());
        let mut command: Vec<&[u8]> = vec![b"SCAN", cursor.as_bytes()];
        if let Some(pattern) = &self.args.pattern {
            command.extend([&b"MATCH"[..], pattern]);
        }
        command.extend([&b"COUNT"[..], count.as_bytes()]);
        command.extend(filter);
        let reply = send(caller, &command).await?;
        let page = match frame::decode(&reply) {
            Ok(Value::Error(line)) => return Err(StoreError::from_error_line(String::from_utf8_lossy(line))),
            Ok(Value::Array(page)) => page,
            _ => Vec::new(),
        };
        let [next, names] = page.as_slice() else {
            return Err(StoreError::from_error_line("ERR invalid SCAN reply from the upstream"));
        };
        let names = names.as_array().unwrap_or_default().iter().filter_map(Value::as_bytes);
        let keys = names.filter(|name| !companion::is_reserved_key(name)).map(|name| LockKey::new(self.db, name));
        Ok((next.as_bytes().unwrap_or(b"0").to_vec(), keys.collect()))
    }

    /// Reads one page of locks from a single master.
    pub fn scan_locks(&self, caller: TypeErasedCaller) -> BoxedResult<'_, LockScanPage> {
        Box::pin(async move {
            let (cursor, keys) = self.scan_keys(&caller, self.args.cursor).await?;
            Ok((cursor, self.read_locks(&caller, keys).await?))
        })
    }

    /// Like [`Self::scan_locks`], and also returns the page's hashes and sorted sets.
    pub fn scan_locks_and_collections(
        &self,
        caller: TypeErasedCaller,
    ) -> BoxedResult<'_, (LockScanPage, Vec<LockKey>)> {
        Box::pin(async move {
            let (cursor, keys) = self.scan(&caller, self.args.cursor, &[]).await?;
            let types: Vec<_> = keys.iter().map(|key| send(&caller, &[b"TYPE", &key.name])).collect();
            let (mut strings, mut collections) = (Vec::new(), Vec::new());
            for (key, kind) in keys.into_iter().zip(types) {
                match &kind.await?[..] {
                    b"+hash\r\n" | b"+zset\r\n" => collections.push(key),
                    // If `TYPE` is denied, the read finds out.
                    b"+string\r\n" | [b'-', ..] => strings.push(key),
                    _ => {}
                }
            }
            Ok(((cursor, self.read_locks(&caller, strings).await?), collections))
        })
    }

    async fn read_locks(&self, caller: &TypeErasedCaller, keys: Vec<LockKey>) -> Result<Vec<(LockKey, HeldLock)>> {
        let end = (MAX_SCANNED_VALUE_BYTES - 1).to_string();
        // Pipeline all reads before awaiting the first reply.
        let read = |key: LockKey| {
            let value = send(caller, &[b"GETRANGE", &key.name, b"0", end.as_bytes()]);
            (value, send(caller, &[b"PTTL", &key.name]), key)
        };
        let mut locks = Vec::new();
        for (value, pttl, key) in keys.into_iter().map(read).collect::<Vec<_>>() {
            let (value, pttl) = (value.await?, pttl.await?);
            let held = match (frame::decode(&value), frame::decode(&pttl)) {
                // A `PTTL` of -2 means that the key was deleted after the scan.
                (Ok(Value::Bulk(value)), Ok(Value::Integer(ms))) if ms != -2 => Ok(Some(HeldLock::new(value, ms))),
                (Ok(Value::Error(line)), _) | (_, Ok(Value::Error(line))) => {
                    Err(StoreError::from_error_line(String::from_utf8_lossy(line)))
                }
                _ => Ok(None),
            };
            locks.extend(self.keep_if_lock(key, held)?);
        }
        Ok(locks)
    }

    /// Returns the key and its holder if the key is a held lock. Skips ordinary data, reservations, keys that the user may not read and
    /// keys whose type has changed.
    pub fn keep_if_lock(&self, key: LockKey, read: Result<Option<HeldLock>>) -> Result<Option<(LockKey, HeldLock)>> {
        let is_lock = |held: &HeldLock| LockValue::parse(&held.value).is_some() || (self.is_rule_key)(&key);
        match read {
            Ok(held) => Ok(held.filter(|held| is_lock(held) && !held.is_reserved_for_waiter()).map(|held| (key, held))),
            Err(StoreError::NotALock(_)) => Ok(None),
            Err(error) if matches!(error.kind(), Some(ErrorKind::WrongType | ErrorKind::KeyDenied)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
