//! Broadcasts a client's own write to lock keys to every master, and returns the majority's reply.

use std::sync::{Arc, PoisonError};

use futures_util::stream::StreamExt;
use sha1_smol::Sha1;

use super::round::{ALL, Outstanding, Quorum, gather};
use super::votes::{Votes, Word};
use crate::commands::lock_writes::uses_undeclared_keys;
use crate::domain::LockKey;
use crate::protocol::args::{args, encode_command};
use crate::store::{Store, StoreError};
use crate::upstream::call::{CallError, Caller};

/// Maximum number of client scripts that are cached for masters that reply `NOSCRIPT`.
const SCRIPTS_MAX: usize = 64;
/// Longer scripts are not cached.
const SCRIPT_LENGTH_MAX: usize = 64 << 10;

impl Store {
    /// Whether `command` runs a script whose text is known and uses keys that it does not declare.
    pub fn script_uses_undeclared_keys(&self, command: &[u8]) -> bool {
        let in_full = self.quorum.knows_script(command);
        let mut words = args(in_full.as_deref().unwrap_or(command));
        words.next().is_some_and(|name| name.eq_ignore_ascii_case(b"eval"))
            && words.next().is_some_and(uses_undeclared_keys)
    }

    /// Runs `command`, which writes only to `keys`, on every master and returns the majority's raw reply. Masters in `ignored` get no vote.
    pub async fn everywhere<C: Caller>(
        &self,
        caller: &C,
        keys: &[LockKey],
        command: &[u8],
        ignored: &[usize],
    ) -> Result<Vec<u8>, StoreError> {
        let Some(masters) = caller.masters() else { return Ok(caller.call(command.to_vec()).await?) };
        let mut places = self.enter_all(keys).await?;
        let in_full = self.quorum.knows_script(command);
        let command: Arc<[u8]> = command.into();
        let mut asked = self.quorum.each_numbered((masters, ALL), |at, master| {
            let (command, in_full, is_ignored) = (command.clone(), in_full.clone(), ignored.contains(&at));
            async move {
                // On a pipelined link the client's next command could overtake a retry, so send the script's text from the start.
                let text_first = in_full.as_ref().filter(|_| master.position().is_some());
                let mut reply = master.call(text_first.unwrap_or(&command).to_vec()).await?;
                if text_first.is_some() && reply.starts_with(b"-NOPERM") {
                    reply = master.call(command.to_vec()).await?;
                }
                if let Some(in_full) = in_full.filter(|_| reply.starts_with(b"-NOSCRIPT")) {
                    reply = master.call(in_full.to_vec()).await?;
                }
                if is_ignored { Err(CallError::Unavailable("its vote does not count".into())) } else { Ok(reply) }
            }
        });
        let mut replies: Vec<Vec<u8>> = Vec::new();
        let most = masters.len() / 2 + 1;
        let deletes = deletes(&command);
        let outcome = answer_of_most(&mut asked, &mut replies, masters.len(), deletes).await;
        // The client's command may have replaced this node's value.
        places.iter_mut().for_each(|place| place.spot().stands = None);
        match (&outcome, places.first_mut()) {
            (Some(outcome), Some(place)) if !deletes && keys.len() == 1 => {
                let (key, differs) = (place.key.clone(), replies.iter().any(|reply| reply != outcome));
                self.quorum.looks_for_missing(masters, key, asked, (outcome.clone(), differs));
            }
            (_, Some(place)) => self.quorum.hear_late(place, masters, asked, b""),
            (_, None) => drop(tokio::task::spawn_local(async move { while asked.next().await.is_some() {} })),
        }
        outcome.ok_or_else(|| {
            let (all, silent) = (masters.len(), masters.len() - replies.len());
            StoreError::NoMajority(match replies.len() < most {
                true => format!(
                    "{silent} of {all} masters of the quorum do not answer; the command may have run on the others"
                ),
                false => "the masters of the quorum disagree; check the key and try again".to_owned(),
            })
        })
    }
}

/// Collects replies until a majority agrees or the timeout expires.
async fn answer_of_most(
    asked: &mut Outstanding,
    replies: &mut Vec<Vec<u8>>,
    all: usize,
    deletes: bool,
) -> Option<Vec<u8>> {
    let said = std::cell::RefCell::new(std::mem::take(replies));
    let read = |reply: Result<Vec<u8>, _>| match reply {
        Ok(reply) => {
            said.borrow_mut().push(reply);
            // A placeholder: `gather` only needs to know that a reply has arrived.
            Word::Refused(String::new())
        }
        Err(_) => Word::Silent,
    };
    let most = all / 2 + 1;
    let is_said_by_most = || {
        let said = said.borrow();
        said.iter().any(|reply| said.iter().filter(|other| *other == reply).count() >= most)
    };
    gather(asked, &mut Votes::of(all, ALL), read, |_| is_said_by_most()).await;
    *replies = said.into_inner();
    agreed(replies, all, deletes)
}

/// Whether `command` only deletes keys. Such a command cannot grant a lock, so a master that does not reply may be counted as having had
/// the key.
fn deletes(command: &[u8]) -> bool {
    let name = args(command).next().unwrap_or_default().to_ascii_lowercase();
    matches!(name.as_slice(), b"del" | b"unlink" | b"getdel" | b"delex" | b"delifeq")
}

/// Returns the quorum's reply, given the `replies` received from `total` masters.
fn agreed(replies: &[Vec<u8>], all: usize, deletes: bool) -> Option<Vec<u8>> {
    let (most, silent) = (all / 2 + 1, if deletes { all - replies.len() } else { 0 });
    if replies.len() < most {
        return None;
    }
    let number = |reply: &[u8]| -> Option<i64> {
        std::str::from_utf8(reply.strip_prefix(b":")?.strip_suffix(b"\r\n")?).ok()?.parse().ok()
    };
    // For integers, use the highest number that a majority reached. A key counts as deleted even if one master did not have it.
    if let Some(mut numbers) = replies.iter().map(|reply| number(reply)).collect::<Option<Vec<i64>>>() {
        numbers.sort_unstable_by_key(|number| std::cmp::Reverse(*number));
        let reached = numbers[most - silent.min(most - 1) - 1];
        // The result is undecided if the silent masters could raise it.
        if !deletes && numbers.len() < all && numbers[most - (all - numbers.len()).min(most - 1) - 1] != reached {
            return None;
        }
        return Some(format!(":{reached}\r\n").into_bytes());
    }
    let count = |reply: &Vec<u8>| replies.iter().filter(|other| *other == reply).count();
    let is_nothing = |reply: &Vec<u8>| matches!(&reply[..], b"$-1\r\n" | b"*-1\r\n" | b"_\r\n");
    let something = replies.iter().filter(|reply| !is_nothing(reply) && !reply.starts_with(b"-"));
    let something = something.max_by_key(|reply| count(reply)).filter(|reply| count(reply) + silent >= most);
    let otherwise = || replies.iter().max_by_key(|reply| count(reply)).filter(|reply| count(reply) + silent >= most);
    something.or_else(otherwise).cloned()
}

impl Quorum {
    /// Caches the script of an `EVAL` or `SCRIPT LOAD`. For an `EVALSHA` of a cached script, returns the equivalent `EVAL` command.
    fn knows_script(&self, command: &[u8]) -> Option<Arc<[u8]>> {
        let words: Vec<&[u8]> = args(command).collect();
        let is = |at: usize, name: &[u8]| words.get(at).is_some_and(|word| word.eq_ignore_ascii_case(name));
        let text = match () {
            () if is(0, b"eval") => words.get(1),
            () if is(0, b"script") && is(1, b"load") => words.get(2),
            () => None,
        };
        let mut scripts = self.scripts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(text) = text.filter(|text| text.len() <= SCRIPT_LENGTH_MAX) {
            let digest = Sha1::from(text).digest().to_string().into_bytes();
            if scripts.len() >= SCRIPTS_MAX && !scripts.contains_key(&digest) {
                scripts.clear();
            }
            scripts.insert(digest, (*text).into());
        }
        if !is(0, b"evalsha") {
            return None;
        }
        let text = scripts.get(&words.get(1)?.to_ascii_lowercase())?;
        let mut in_full = Vec::new();
        let all: Vec<&[u8]> = [&b"EVAL"[..], text].into_iter().chain(words.iter().skip(2).copied()).collect();
        encode_command(&all, &mut in_full);
        Some(in_full.into())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_answer_is_what_most_masters_say() {
        let said = |replies: &[&str], deletes| {
            let replies: Vec<Vec<u8>> = replies.iter().map(|reply| format!("{reply}\r\n").into_bytes()).collect();
            super::agreed(&replies, 3, deletes).map(|reply| String::from_utf8_lossy(&reply).trim_end().to_owned())
        };
        let agreed = |replies: &[&str]| said(replies, false);
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(agreed(&[":1", ":0", ":1"]), some(":1"));
        assert_eq!(agreed(&[":1", ":0", ":0"]), some(":0"), "only a minority had the key");
        assert_eq!(said(&[":1", ":0"], true), some(":1"), "the silent master may have had the key");
        assert_eq!(agreed(&[":1", ":0"]), None, "a silent master does not count for a grant");
        assert_eq!((agreed(&[":1", ":1"]), agreed(&[":0", ":0"])), (some(":1"), some(":0")));
        assert_eq!((agreed(&["+OK", "$-1"]), said(&["+OK", "$-1"], true)), (None, some("+OK")));
        assert_eq!(agreed(&[":1"]), None);
        assert_eq!(agreed(&["$1\r\na", "$-1", "$1\r\na"]), some("$1\r\na"));
        assert_eq!(agreed(&["+OK", "-OOM no", "+OK"]), some("+OK"));
        assert_eq!(agreed(&["-NOSCRIPT no", "-NOSCRIPT no", ":1"]), some("-NOSCRIPT no"));
        assert_eq!(agreed(&["$1\r\na", "$1\r\nb", "$1\r\nc"]), None);
    }
}
