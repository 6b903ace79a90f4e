//! `LOCK.LIST`: pages through the locks of a database with `SCAN`. Reads use the client's identity and are filtered by its Lockgate ACL, so
//! a client sees only keys that it may read.

use super::info::told as lock_info;
use super::many::join_all;
use super::{Asker, Coordinator, LockReply, holder};
use crate::commands::lock_args::ListArgs;
use crate::domain::{Db, LockKey};
use crate::protocol::args::encode_command;
use crate::protocol::frame::{self, Value};
use crate::protocol::unavailable::{self, Upshot};
use crate::store::value::Fields;
use crate::store::{Held, StoreError, companion};
use crate::upstream::call::{CallError, Caller};

/// The default `COUNT`: roughly how many keys one call examines.
const COUNT: u64 = 100;
/// The largest `COUNT`, so that one call does not stall other clients.
const COUNT_MAX: u64 = 1000;
/// Most bytes read from a value, because any string may be large data. A longer lock value has its owner and meta truncated.
const VALUE_SHOWN: usize = 4096;

/// Why a page could not be listed.
enum Trouble {
    /// The upstream's own error line, without its `-`.
    Refused(String),
    Call(CallError),
}

impl From<CallError> for Trouble {
    fn from(error: CallError) -> Self {
        Trouble::Call(error)
    }
}

impl Coordinator {
    /// `LOCK.LIST`
    pub(super) async fn list<C: Caller>(&self, asker: &Asker<C>, args: ListArgs) -> LockReply {
        let page = match asker.caller.masters() {
            Some(masters) => self.page_of_most(asker, &args, masters).await,
            None => self.page(asker, &args).await,
        };
        match page {
            Ok((cursor, locks)) => LockReply::Array(vec![LockReply::Bulk(cursor), LockReply::Array(locks)]),
            Err(Trouble::Refused(line)) => LockReply::Error(line),
            Err(Trouble::Call(error)) => LockReply::Error(unavailable::because(error, Upshot::TryAgain)),
        }
    }

    async fn page<C: Caller>(&self, asker: &Asker<C>, args: &ListArgs) -> Result<(Vec<u8>, Vec<LockReply>), Trouble> {
        let (cursor, found) = self.standing(&asker.caller, asker.db, args).await?;
        let waiting = self.wait_counts().await;
        let wanted = found
            .iter()
            .filter(|(key, _)| asker.judge.lets_read(&key.name, asker.db))
            .filter(|(_, held)| args.owner.as_ref().is_none_or(|owner| holder(&held.value) == &**owner))
            .map(|(key, held)| lock_info(key, Some(held), waiting.of(key)));
        Ok((cursor, wanted.collect()))
    }

    /// Runs one `SCAN` step and returns the next cursor and the locks found. Ignores the owner filter in `args`.
    async fn standing<C: Caller>(
        &self,
        caller: &C,
        db: Db,
        args: &ListArgs,
    ) -> Result<(Vec<u8>, Vec<(LockKey, Held)>), Trouble> {
        let (cursor, names) = scan(caller, args).await?;
        // Pipeline all reads before awaiting the first reply.
        let asked: Vec<_> = names
            .into_iter()
            .map(|name| {
                let end = (VALUE_SHOWN - 1).to_string();
                let value = send(caller, &[b"GETRANGE", &name, b"0", end.as_bytes()]);
                let left = send(caller, &[b"PTTL", &name]);
                (name, value, left)
            })
            .collect();
        let mut locks = Vec::new();
        for (name, value, left) in asked {
            let (value, left) = (value.await?, left.await?);
            let key = LockKey::at(db, name.into());
            if let Some(held) = self.held(&key, &value, &left)? {
                locks.push((key, held));
            }
        }
        Ok((cursor, locks))
    }

    /// Runs one scan step for internal use, and returns the next cursor (0 at the end) and the locks found. `None` on an error or on a
    /// quorum.
    pub(super) async fn some_standing<C: Caller>(
        &self,
        caller: &C,
        db: Db,
        cursor: u64,
    ) -> Option<(u64, Vec<(LockKey, Held)>)> {
        if caller.masters().is_some() {
            return None;
        }
        let args = ListArgs { cursor, pattern: None, count: Some(COUNT_MAX), owner: None };
        let (next, locks) = self.standing(caller, db, &args).await.ok()?;
        Some((std::str::from_utf8(&next).ok()?.parse().ok()?, locks))
    }

    /// Lists one page of the locks that a majority of masters hold. The masters are scanned in order, with the index encoded in the cursor.
    /// Each lock is listed with the first master that has it.
    async fn page_of_most<C: Caller>(
        &self,
        asker: &Asker<C>,
        args: &ListArgs,
        masters: &[C],
    ) -> Result<(Vec<u8>, Vec<LockReply>), Trouble> {
        let count = masters.len() as u64;
        let (at, inner) = (args.cursor % count, args.cursor / count);
        let at = usize::try_from(at).unwrap_or_default();
        let next_master = if at + 1 < masters.len() { (at + 1).to_string() } else { "0".to_owned() }.into_bytes();
        let (cursor, names) = match scan(&masters[at], &ListArgs { cursor: inner, ..args.clone() }).await {
            Ok(page) => page,
            // Skip an unreachable master: a lock with a majority is also on another one.
            Err(Trouble::Call(_)) => return Ok((next_master, Vec::new())),
            Err(trouble) => return Err(trouble),
        };
        let told = names.into_iter().map(|name| async move {
            for other in &masters[..at] {
                if send(other, &[b"EXISTS", &name]).await.is_ok_and(|reply| reply == b":1\r\n") {
                    return Ok(None);
                }
            }
            let key = LockKey::at(asker.db, name.into());
            let is_rule_key = self.settings.lock_keys.matches(&key.name);
            match self.store.look(&asker.caller, &key, is_rule_key).await {
                Ok(held) => Ok(held.map(|held| (key, held))),
                Err(StoreError::Refused(line)) => refused(line.as_bytes()).map(|()| None),
                Err(StoreError::NotALock(_)) => Ok(None),
                Err(error) => Err(Trouble::Refused(error.into_line())),
            }
        });
        let (told, waiting) = (join_all(told).await, self.wait_counts().await);
        let mut locks = Vec::new();
        for held in told {
            let Some((key, held)) = held? else { continue };
            let is_lock = Fields::read(&held.value).is_some() || self.settings.lock_keys.matches(&key.name);
            let is_theirs = args.owner.as_ref().is_none_or(|owner| holder(&held.value) == &**owner);
            if is_lock && is_theirs && asker.judge.lets_read(&key.name, asker.db) && !held.is_claim() {
                locks.push(lock_info(&key, Some(&held), waiting.of(&key)));
            }
        }
        let inner: u64 = std::str::from_utf8(&cursor).ok().and_then(|cursor| cursor.parse().ok()).unwrap_or(0);
        match inner {
            0 => Ok((next_master, locks)),
            inner => Ok(((inner * count + at as u64).to_string().into_bytes(), locks)),
        }
    }

    /// Parses the `GETRANGE` and `PTTL` replies. `None` for data, a deleted key, a claim or a key that the client may not read.
    fn held(&self, key: &LockKey, value: &[u8], left: &[u8]) -> Result<Option<Held>, Trouble> {
        let (value, left) = match (frame::decode(value), frame::decode(left)) {
            (Ok(Value::Bulk(value)), Ok(Value::Integer(left))) => (value, left),
            (Ok(Value::Error(line)), _) | (_, Ok(Value::Error(line))) => return refused(line).map(|()| None),
            _ => return Ok(None),
        };
        // The key was deleted after the scan.
        if left == -2 {
            return Ok(None);
        }
        let is_lock = Fields::read(value).is_some() || self.settings.lock_keys.matches(&key.name);
        let held = is_lock.then(|| Held { value: value.into(), left_ms: u64::try_from(left).ok() });
        Ok(held.filter(|held| !held.is_claim()))
    }
}

/// Ignores errors for a key that the client may not read or whose type changed after the scan. Returns any other error.
fn refused(line: &[u8]) -> Result<(), Trouble> {
    let is_about_the_key = line.starts_with(b"WRONGTYPE")
        || (line.starts_with(b"NOPERM") && memchr::memmem::find(line, b" key").is_some());
    if is_about_the_key { Ok(()) } else { Err(Trouble::Refused(String::from_utf8_lossy(line).into_owned())) }
}

/// Returns the next cursor and the names of string keys, without Lockgate's reserved keys.
async fn scan<C: Caller>(caller: &C, args: &ListArgs) -> Result<(Vec<u8>, Vec<Vec<u8>>), Trouble> {
    let cursor = args.cursor.to_string();
    let count = args.count.unwrap_or(COUNT).min(COUNT_MAX).to_string();
    let mut words: Vec<&[u8]> = vec![b"SCAN", cursor.as_bytes()];
    if let Some(pattern) = &args.pattern {
        words.extend([&b"MATCH"[..], pattern]);
    }
    words.extend([&b"COUNT"[..], count.as_bytes(), b"TYPE", b"string"]);
    let reply = send(caller, &words).await?;
    let page = match frame::decode(&reply) {
        Ok(Value::Error(line)) => return Err(Trouble::Refused(String::from_utf8_lossy(line).into_owned())),
        Ok(Value::Array(page)) => page,
        _ => Vec::new(),
    };
    let [next, names] = page.as_slice() else {
        return Err(Trouble::Refused("ERR invalid SCAN reply from the upstream".into()));
    };
    let names = names.as_array().unwrap_or_default().iter().filter_map(Value::as_bytes);
    let names = names.filter(|name| !companion::is_own(name)).map(<[u8]>::to_vec).collect();
    Ok((next.as_bytes().unwrap_or(b"0").to_vec(), names))
}

fn send<'a, C: Caller>(
    caller: &'a C,
    words: &[&[u8]],
) -> impl Future<Output = Result<Vec<u8>, CallError>> + use<'a, C> {
    let mut request = Vec::new();
    encode_command(words, &mut request);
    caller.call(request)
}
