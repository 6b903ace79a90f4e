//! `LOCK.LIST`: all locks of a database, a page at a time, as `SCAN` goes through keys. Everything is asked under the client's own
//! identity, or by the rights of Lockgate's own user, so that a client sees only keys that it may read.

use super::info::told as told_of;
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

/// Keys looked at in one call, about, where the client does not say.
const COUNT: u64 = 100;
/// And at most, so that one call holds up nobody.
const COUNT_MAX: u64 = 1000;
/// So much of a value is read, in bytes: any string in the database may turn out to be data, and large. Owner and meta of a lock
/// whose value is longer are told as far as that goes.
const VALUE_SHOWN: usize = 4096;

/// Why a page cannot be told.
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
            .map(|(key, held)| told_of(key, Some(held), waiting.of(key)));
        Ok((cursor, wanted.collect()))
    }

    /// The next cursor, and the locks among the keys of one step, in `db`; the owner that `args` may name is not looked at.
    async fn standing<C: Caller>(
        &self,
        caller: &C,
        db: Db,
        args: &ListArgs,
    ) -> Result<(Vec<u8>, Vec<(LockKey, Held)>), Trouble> {
        let (cursor, names) = scan(caller, args).await?;
        // All of them are sent before the first reply is awaited.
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

    /// The next cursor, 0 at the end, and some of the locks that stand in `db`, for Lockgate's own use; `None` where the upstream does not tell,
    /// or has no keys of its own to go through.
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

    /// A page of the locks that most masters hold: one master after the other, whose number is in the cursor. Each lock is told with the first
    /// master that has it.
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
            // What only this one has no majority has.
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
                locks.push(told_of(&key, Some(&held), waiting.of(&key)));
            }
        }
        let inner: u64 = std::str::from_utf8(&cursor).ok().and_then(|cursor| cursor.parse().ok()).unwrap_or(0);
        match inner {
            0 => Ok((next_master, locks)),
            inner => Ok(((inner * count + at as u64).to_string().into_bytes(), locks)),
        }
    }

    /// The lock that `value` and `left` tell of; `None` for what is no lock, no more, not held yet, or none of the client's business.
    fn held(&self, key: &LockKey, value: &[u8], left: &[u8]) -> Result<Option<Held>, Trouble> {
        let (value, left) = match (frame::decode(value), frame::decode(left)) {
            (Ok(Value::Bulk(value)), Ok(Value::Integer(left))) => (value, left),
            (Ok(Value::Error(line)), _) | (_, Ok(Value::Error(line))) => return refused(line).map(|()| None),
            _ => return Ok(None),
        };
        // Gone since the scan.
        if left == -2 {
            return Ok(None);
        }
        let is_lock = Fields::read(value).is_some() || self.settings.lock_keys.matches(&key.name);
        let held = is_lock.then(|| Held { value: value.into(), left_ms: u64::try_from(left).ok() });
        Ok(held.filter(|held| !held.is_claim()))
    }
}

/// A key that the client may not read, or that has become something else since the scan, is left out; any other error is the answer.
fn refused(line: &[u8]) -> Result<(), Trouble> {
    let is_about_the_key = line.starts_with(b"WRONGTYPE")
        || (line.starts_with(b"NOPERM") && memchr::memmem::find(line, b" key").is_some());
    if is_about_the_key { Ok(()) } else { Err(Trouble::Refused(String::from_utf8_lossy(line).into_owned())) }
}

/// The next cursor, and names of strings; Lockgate's own keys are left out.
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
