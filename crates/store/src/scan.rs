//! Finds locks on one master with `SCAN`.

use crate::companion;
use crate::error::{ErrorKind, Result, StoreError};
use crate::reply::send;
use crate::transition::HeldLock;
use futures_util::future::{LocalBoxFuture, OptionFuture};
use lockgate_core::domain::{Db, FastSet, LockKey};
use lockgate_resp::commands::lock_args::LockListArgs;
use lockgate_resp::protocol::frame::{self, Value};
use lockgate_upstream::call::caller::LinkCaller;

const DEFAULT_SCAN_COUNT: u64 = 100;
/// The largest `COUNT`, so that one page does not stall other clients.
pub const MAX_SCAN_COUNT: u64 = 1000;
/// The scan reads at most this much of each value, because a string may be large. A longer lock value has its owner and metadata truncated.
const MAX_SCANNED_VALUE_BYTES: usize = 4096;

/// Which types of a key are read. Reading a key resets the idle time on which its eviction depends, so data is passed over by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeySelection {
    pub as_string: bool,
    pub as_collection: bool,
    /// The owner can be anywhere in the string, so all of that is read.
    pub is_whole: bool,
}

/// The keys of one page that may be locks.
#[derive(Debug, Default)]
pub struct LockScanPage {
    /// 0 at the end.
    pub next_cursor: u64,
    pub strings: Vec<(LockKey, HeldLock)>,
    /// Hashes and sorted sets, which have not been read.
    pub collections: Vec<LockKey>,
}

/// A request for one page of locks.
pub struct ScanRequest<'a> {
    pub db: Db,
    pub args: &'a LockListArgs,
    pub select: &'a dyn Fn(&LockKey) -> KeySelection,
    /// Whether `select` accepts any key as a collection.
    pub has_collections: bool,
    /// Whether a key that the user may not read is left out. Otherwise the request fails.
    pub may_omit: &'a dyn Fn(&LockKey) -> bool,
    /// Asked before scanned keys are read. Each denied read would leave an entry in `ACL LOG`.
    pub access: Option<&'a dyn KeyAccess>,
}

pub trait KeyAccess {
    /// Drops those of `keys` whose read the upstream is known to deny.
    fn drop_denied(&self, keys: Vec<LockKey>) -> LocalBoxFuture<'_, Result<Vec<LockKey>>>;
}

impl ScanRequest<'_> {
    /// Runs one `SCAN`. Returns the next cursor and the keys found, except Lockgate's own `lockgate:` keys.
    pub(crate) async fn scan_keys(&self, caller: &LinkCaller, cursor: u64) -> Result<(u64, Vec<LockKey>)> {
        let cursor = cursor.to_string();
        let count = scan_count(self.args).to_string();
        let mut command: Vec<&[u8]> = vec![b"SCAN", cursor.as_bytes()];
        if let Some(pattern) = &self.args.pattern {
            command.extend([&b"MATCH"[..], pattern]);
        }
        command.extend([&b"COUNT"[..], count.as_bytes()]);
        if !self.has_collections {
            command.extend([&b"TYPE"[..], b"string"]);
        }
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
        Ok((next.as_bytes().and_then(|next| str::from_utf8(next).ok()?.parse().ok()).unwrap_or(0), keys.collect()))
    }

    /// Reads one page of locks from a single master.
    pub(crate) async fn scan_locks(&self, caller: &LinkCaller) -> Result<LockScanPage> {
        let (next_cursor, keys) = self.scan_keys(caller, self.args.cursor).await?;
        let selected = self.select_readable(keys, |selection| selection.as_string || selection.as_collection).await?;
        Ok(LockScanPage { next_cursor, ..self.read_keys(caller, selected).await? })
    }

    /// Those of the scanned `keys` whose selection `is_read`, unless they are denied.
    pub(crate) async fn select_readable(
        &self,
        keys: Vec<LockKey>,
        is_read: impl Fn(&KeySelection) -> bool,
    ) -> Result<Vec<(KeySelection, LockKey)>> {
        let selected = keys.into_iter().map(|key| ((self.select)(&key), key));
        let mut selected = Vec::from_iter(selected.filter(|(selection, _)| is_read(selection)));
        if let Some(access) = self.access {
            let readable =
                FastSet::from_iter(access.drop_denied(selected.iter().map(|(_, key)| key.clone()).collect()).await?);
            selected.retain(|(_, key)| readable.contains(key));
        }
        Ok(selected)
    }

    /// Reads those of `keys` that are selected, from a single master.
    pub(crate) async fn read_selected(&self, caller: &LinkCaller, keys: Vec<LockKey>) -> Result<LockScanPage> {
        self.read_keys(caller, keys.into_iter().map(|key| ((self.select)(&key), key)).collect()).await
    }

    async fn read_keys(&self, caller: &LinkCaller, selected: Vec<(KeySelection, LockKey)>) -> Result<LockScanPage> {
        let typed: Vec<_> = selected
            .into_iter()
            .filter(|(selection, _)| selection.as_string || selection.as_collection)
            .map(|(selection, key)| (self.has_collections.then(|| send(caller, &[b"TYPE", &key.name])), selection, key))
            .collect();
        let mut strings = Vec::new();
        let mut collections = Vec::new();
        for (kind, selection, key) in typed {
            match OptionFuture::from(kind).await.transpose()?.as_deref() {
                Some(b"+hash\r\n" | b"+zset\r\n") if selection.as_collection => collections.push(key),
                Some(reply @ [b'-', ..]) if selection.as_collection => {
                    self.keep_if_held(key, Err(StoreError::from_raw_reply(reply)))?;
                }
                // If `TYPE` is denied, the read finds out.
                None | Some(b"+string\r\n" | [b'-', ..]) if selection.as_string => {
                    strings.push((key, selection.is_whole))
                }
                _ => {}
            }
        }
        Ok(LockScanPage { next_cursor: 0, strings: read_strings(self, caller, strings).await?, collections })
    }

    /// Returns the key and its value, unless it is free, is reserved for a waiter, has changed its type, or is denied and may be omitted.
    pub(crate) fn keep_if_held(
        &self,
        key: LockKey,
        read: Result<Option<HeldLock>>,
    ) -> Result<Option<(LockKey, HeldLock)>> {
        match read {
            Ok(held) => Ok(held.filter(|held| !held.is_reserved_for_waiter()).map(|held| (key, held))),
            Err(error) if error.is_wrong_type() => Ok(None),
            Err(error) if error.kind() == Some(ErrorKind::KeyDenied) && (self.may_omit)(&key) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Roughly how many keys one page examines.
pub fn scan_count(args: &LockListArgs) -> u64 {
    args.count.unwrap_or(DEFAULT_SCAN_COUNT).min(MAX_SCAN_COUNT)
}

async fn read_strings(
    request: &ScanRequest<'_>,
    caller: &LinkCaller,
    keys: Vec<(LockKey, bool)>,
) -> Result<Vec<(LockKey, HeldLock)>> {
    let end = (MAX_SCANNED_VALUE_BYTES - 1).to_string();
    // Pipeline all reads before awaiting the first reply.
    let read = |(key, is_whole): (LockKey, bool)| {
        let value = send(caller, &[b"GETRANGE", &key.name, b"0", if is_whole { b"-1" } else { end.as_bytes() }]);
        (value, send(caller, &[b"PTTL", &key.name]), key)
    };
    let mut locks = Vec::new();
    for (value, pttl, key) in keys.into_iter().map(read).collect::<Vec<_>>() {
        let value = value.await?;
        let pttl = pttl.await?;
        let held = match (frame::decode(&value), frame::decode(&pttl)) {
            // A `PTTL` of -2 means that the key was deleted after the scan.
            (Ok(Value::Bulk(value)), Ok(Value::Integer(ms))) if ms != -2 => Ok(Some(HeldLock::new(value, ms))),
            (Ok(Value::Error(line)), _) | (_, Ok(Value::Error(line))) => {
                Err(StoreError::from_error_line(String::from_utf8_lossy(line)))
            }
            _ => Ok(None),
        };
        locks.extend(request.keep_if_held(key, held)?);
    }
    Ok(locks)
}
