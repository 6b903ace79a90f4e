//! Sends a client's write command on lock keys to every master of the quorum, and returns the majority's reply.

use std::cell::Cell;

use futures_util::stream::StreamExt;

use super::state::conditional_delete_request;
use crate::companion::turn_key;
use crate::error::{BoxedResult, StoreError};
use crate::quorum::fan_out::{ALL_MASTERS, MasterIndexAndReply, collect_until};
use crate::quorum::round::QuorumCaller;
use crate::reply::{Reply, send};
use lockgate_core::domain::LockKey;
use lockgate_core::fair::is_token;
use lockgate_resp::commands::lock_writes::is_script_command;
use lockgate_resp::protocol::args::args;
use lockgate_upstream::call::CallError;

/// For a command with more keys, other nodes find the remaining locks free by polling.
const MAX_NOTIFIED_KEYS: usize = 16;

/// What the lookup before a broadcast has found.
#[derive(Default)]
pub struct BroadcastPlan {
    /// The masters whose replies do not count, because they may have lost a lock.
    pub(super) ignored: Vec<usize>,
    /// For each key, the digest of its holder's value, or nothing.
    pub(super) held_digests: Vec<Vec<u8>>,
    /// The command with its script's text in place of the digest. A client does not hear that a minority of the masters has lost the script.
    pub with_text: Option<Vec<u8>>,
}

/// Runs `command` on every master and returns the majority's raw reply.
pub(super) fn broadcast_command<'a>(
    quorum: QuorumCaller,
    keys: &'a [LockKey],
    command: &'a [u8],
    plan: &'a BroadcastPlan,
) -> BoxedResult<'a, Vec<u8>> {
    Box::pin(async move {
        let mut guards = quorum.shared.key_mutexes.lock_all(keys).await?;
        let total = quorum.masters.count();
        let kind = CommandKind::of(plan.with_text.as_deref().unwrap_or(command));
        // A lock is free once some masters have run its delete. On the others, that can arrive after the next holder's value.
        let conditional = conditional_delete_request(command, keys, &plan.held_digests);
        // While a master may have lost a lock, a value on a minority can be what is left of it.
        let tokens = if plan.ignored.is_empty() { script_tokens(command) } else { Vec::new() };
        let eval_request = plan.with_text.clone();
        let command = command.to_vec();
        let ignored = plan.ignored.clone();
        let order = quorum.shared.write_order.clone();
        let written_keys = keys.to_vec();
        let mut pending = quorum.masters.send(ALL_MASTERS, async move |index, master| {
            let mut write = order.enqueue(&written_keys, index);
            // The client's next commands follow on such a link, so nothing may be held back there.
            if master.pipeline_position().is_none() {
                write.wait_for_earlier().await;
            }
            // On a pipelined connection, the client's next command could overtake a retry after `NOSCRIPT`. So send `EVAL` at once.
            let text_first = eval_request.as_ref().filter(|_| master.pipeline_position().is_some());
            let mut reply = master.call(conditional.as_ref().or(text_first).unwrap_or(&command).clone()).await?;
            // The client gets the error of its own command, or its reply if only the script is refused.
            if (conditional.is_some() && reply.starts_with(b"-"))
                || (text_first.is_some() && reply.starts_with(b"-NOPERM"))
            {
                reply = master.call(command.clone()).await?;
            }
            if let Some(eval_request) = eval_request.as_ref().filter(|_| reply.starts_with(b"-NOSCRIPT")) {
                reply = master.call(eval_request.clone()).await?;
            }
            let is_ignored = ignored.contains(&index);
            if is_ignored { Err(CallError::Unavailable("its vote does not count".into())) } else { Ok(reply) }
        });
        let mut replies: Vec<Vec<u8>> = Vec::new();
        let majority = total / 2 + 1;
        let has_majority = |replies: &Vec<Vec<u8>>| {
            replies.iter().any(|reply| replies.iter().filter(|other| *other == reply).count() >= majority)
        };
        let last_to_reply = Cell::new(None);
        let record = |replies: &mut Vec<Vec<u8>>, (index, reply): MasterIndexAndReply| {
            replies.extend(reply.inspect(|_| last_to_reply.set(Some(index))))
        };
        collect_until(&mut pending, &mut replies, record, has_majority).await;
        if let Some(index) = last_to_reply.get() {
            keys.iter().take(MAX_NOTIFIED_KEYS).for_each(|key| notify_waiting_nodes(&quorum, index, key));
        }
        let outcome = majority_reply(&replies, total, kind);
        // The client's command may have overwritten the lock value that this node wrote.
        guards.iter_mut().for_each(|guard| guard.state().last_written_value = None);
        match (&outcome, guards.first_mut()) {
            (Some(outcome), Some(guard)) if kind != CommandKind::Delete && keys.len() == 1 => {
                let key = guard.key.clone();
                let differs = replies.iter().any(|reply| reply != outcome);
                let outcome = outcome.clone();
                quorum.repair_if_inconsistent((key, tokens), pending, move |reply| reply == outcome, differs);
            }
            (_, Some(guard)) => quorum.process_late_replies(guard, pending, b""),
            (_, None) => drop(tokio::task::spawn_local(async move { while pending.next().await.is_some() {} })),
        }
        outcome.ok_or_else(|| {
            let silent = total - replies.len();
            StoreError::NoMajority(match replies.len() < majority {
                true => format!(
                    "{silent} of {total} masters of the quorum do not answer; the command may have run on the others"
                ),
                false => "the masters of the quorum disagree; check the key and try again".to_owned(),
            })
        })
    })
}

/// Tells the nodes that the master at `index` lists as waiting that the command may have freed `key`. Runs in the background.
fn notify_waiting_nodes(quorum: &QuorumCaller, index: usize, key: &LockKey) {
    let master = quorum.masters.callers[index].clone();
    let shared = quorum.shared.clone();
    let key = key.clone();
    tokio::task::spawn_local(async move {
        let reply = send(&master, &[b"GET", &turn_key(&key)]).await;
        if let Some(Reply::Text(registrations)) = reply.ok().and_then(|raw| Reply::parse(&raw)) {
            shared.turns.notify_registered_nodes(&key, &registrations, &shared.node);
        }
    });
}

/// The arguments of a script on one key that may be the value of its lock.
fn script_tokens(command: &[u8]) -> Vec<Vec<u8>> {
    let is_script = args(command).next().is_some_and(is_script_command);
    args(command).skip(4).filter(|arg| is_script && is_token(arg)).map(<[u8]>::to_vec).collect()
}

/// What a silent master can mean for a command's result.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CommandKind {
    /// A delete cannot grant a lock, so it is safe to assume that a silent master had the key.
    Delete,
    /// A script that returns a lease's remaining time, as Redisson does for a refusal. No two masters need agree on that time.
    TimedScript,
    Other,
}

impl CommandKind {
    fn of(command: &[u8]) -> Self {
        let mut words = args(command);
        let name = words.next().unwrap_or_default().to_ascii_lowercase();
        let returns_time = |text: &[u8]| {
            let text = String::from_utf8_lossy(text).to_ascii_lowercase().replace('"', "'");
            text.contains("return redis.call('pttl'")
        };
        match name.as_slice() {
            b"del" | b"unlink" | b"getdel" | b"delex" | b"delifeq" => Self::Delete,
            b"eval" if words.next().is_some_and(returns_time) => Self::TimedScript,
            _ => Self::Other,
        }
    }
}

/// Returns the reply on which a majority of the `total` masters agrees, or `None` if `replies` has no such majority.
fn majority_reply(replies: &[Vec<u8>], total: usize, kind: CommandKind) -> Option<Vec<u8>> {
    let majority = total / 2 + 1;
    let is_delete = kind == CommandKind::Delete;
    let silent = if is_delete { total - replies.len() } else { 0 };
    if replies.len() < majority {
        return None;
    }
    let number = |reply: &[u8]| -> Option<i64> {
        std::str::from_utf8(reply.strip_prefix(b":")?.strip_suffix(b"\r\n")?).ok()?.parse().ok()
    };
    if kind == CommandKind::TimedScript {
        // 0 and 1 can mean no and yes.
        let mut times: Vec<i64> = replies.iter().filter_map(|reply| number(reply)).filter(|ms| *ms > 1).collect();
        times.sort_unstable_by_key(|ms| std::cmp::Reverse(*ms));
        if let Some(reached) = times.get(majority - 1) {
            return Some(format!(":{reached}\r\n").into_bytes());
        }
    }
    // For integers, use the highest number that a majority reached. A key counts as deleted even if one master did not have it.
    if let Some(mut numbers) = replies.iter().map(|reply| number(reply)).collect::<Option<Vec<i64>>>() {
        numbers.sort_unstable_by_key(|number| std::cmp::Reverse(*number));
        let reached = numbers[majority - silent.min(majority - 1) - 1];
        // The result is undecided if the masters that did not reply could still raise the majority's number.
        if !is_delete
            && numbers.len() < total
            && numbers[majority - (total - numbers.len()).min(majority - 1) - 1] != reached
        {
            return None;
        }
        return Some(format!(":{reached}\r\n").into_bytes());
    }
    let count = |reply: &Vec<u8>| replies.iter().filter(|other| *other == reply).count();
    let is_nil = |reply: &Vec<u8>| matches!(&reply[..], b"$-1\r\n" | b"*-1\r\n" | b"_\r\n");
    let non_nil = replies.iter().filter(|reply| !is_nil(reply) && !reply.starts_with(b"-"));
    let non_nil = non_nil.max_by_key(|reply| count(reply)).filter(|reply| count(reply) + silent >= majority);
    let fallback = || replies.iter().max_by_key(|reply| count(reply)).filter(|reply| count(reply) + silent >= majority);
    non_nil.or_else(fallback).cloned()
}

#[cfg(test)]
mod tests {
    use super::CommandKind::{Delete, Other, TimedScript};

    #[test]
    fn only_a_script_that_returns_the_time_itself_is_timed() {
        let kind = |text: &str| {
            super::CommandKind::of(format!("*3\r\n$4\r\nEVAL\r\n${}\r\n{text}\r\n$1\r\n0\r\n", text.len()).as_bytes())
        };
        assert!(kind("if free then return nil end return redis.call('pttl', KEYS[1]);") == TimedScript);
        assert!(
            kind("if free then return redis.call('incr', KEYS[2]) end return -redis.call('pttl', KEYS[1])") == Other
        );
    }

    #[test]
    fn the_majority_reply_is_returned() {
        let decide = |replies: &[&str], kind| {
            let replies: Vec<Vec<u8>> = replies.iter().map(|reply| format!("{reply}\r\n").into_bytes()).collect();
            super::majority_reply(&replies, 3, kind).map(|reply| String::from_utf8_lossy(&reply).trim_end().to_owned())
        };
        let majority_reply = |replies: &[&str]| decide(replies, Other);
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(majority_reply(&[":1", ":0", ":1"]), some(":1"));
        assert_eq!(majority_reply(&[":1", ":0", ":0"]), some(":0"), "only a minority had the key");
        assert_eq!(decide(&[":1", ":0"], Delete), some(":1"), "the silent master may have had the key");
        assert_eq!(majority_reply(&[":1", ":0"]), None, "a silent master does not count for a grant");
        assert_eq!((majority_reply(&[":1", ":1"]), majority_reply(&[":0", ":0"])), (some(":1"), some(":0")));
        assert_eq!((majority_reply(&["+OK", "$-1"]), decide(&["+OK", "$-1"], Delete)), (None, some("+OK")));
        assert_eq!(majority_reply(&[":1"]), None);
        assert_eq!(majority_reply(&[":900", ":899"]), None);
        assert_eq!(decide(&[":900", ":899"], TimedScript), some(":899"));
        assert_eq!(decide(&[":900", ":5", ":900"], TimedScript), some(":900"));
        for grant in [":0", ":1", "$-1"] {
            assert_eq!(decide(&[":900", grant], TimedScript), None, "{grant}");
            assert_eq!(decide(&[grant, ":900", ":899"], TimedScript), some(":899"));
            assert_eq!(decide(&[grant, ":900", grant], TimedScript), some(grant));
        }
        assert_eq!(majority_reply(&["$1\r\na", "$-1", "$1\r\na"]), some("$1\r\na"));
        assert_eq!(majority_reply(&["+OK", "-OOM no", "+OK"]), some("+OK"));
        assert_eq!(majority_reply(&["-NOSCRIPT no", "-NOSCRIPT no", ":1"]), some("-NOSCRIPT no"));
        assert_eq!(majority_reply(&["$1\r\na", "$1\r\nb", "$1\r\nc"]), None);
    }
}
