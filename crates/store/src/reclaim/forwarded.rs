//! Learns what a client's forwarded command has done to leases, from reads around it on its link.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};

use memchr::memmem::Finder;

use super::observe::{ReclaimStore, request_check};
use super::{TIME_SCRIPT, key_state};
use crate::companion::KeyLayout;
use crate::error::{ErrorKind, READONLY_ERROR};
use crate::lease_registry::{LeaseRegistry, Timing};
use crate::reply::{Reply, parse_time_us};
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::reclaim::{Fact, KeyState};
use lockgate_resp::protocol::args::encode_command;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::epoch::Epoch;
use lockgate_upstream::link::{CollectedReplies, Link, ReplyLoss};
use lockgate_upstream::links::MASTER_CHANGED_MESSAGE;

/// `HELLO` without arguments changes nothing, needs no permission, and reports the server's role.
const ROLE_QUERY: &[u8] = b"*1\r\n$5\r\nHELLO\r\n";
static REPLICA_ROLE: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(b"$4\r\nrole\r\n$7\r\nreplica\r\n"));

/// A client's command that is forwarded unchanged, and may end or extend a lease on `key`.
#[derive(Debug)]
pub struct ForwardedWrite {
    pub key: LockKey,
    /// The command replaces the value, so a different value afterwards is the client's data.
    pub is_overwrite: bool,
    /// This node has a lease on the key. Otherwise only its peers are interested, and the value is not read.
    pub has_lease: bool,
    pub epoch: Arc<Epoch>,
}

/// What the reads around a forwarded command have shown about one of its keys.
#[derive(Debug)]
pub struct WriteEffect<'a> {
    pub write: &'a ForwardedWrite,
    /// Read only while there are peers.
    pub existed_before: Option<bool>,
    pub after: KeyState<'a>,
}

impl ReclaimStore<'_> {
    /// Runs `send`, which sends the command of `writes` on `link`, between reads of their keys, and records what those find. `settle`
    /// then learns whether the command's reply counts. It does not if a recovery would undo the effect, or if a demoted master has answered.
    /// Before that, `on_effect` gets each effect that counts, with its index in `writes`.
    pub fn send_observed(
        &self,
        (service, link): (&LinkCaller, &Link),
        writes: Vec<ForwardedWrite>,
        send: impl FnOnce(),
        on_effect: impl Fn(usize, &WriteEffect<'_>) + 'static,
        settle: impl FnOnce(Option<ReplyLoss>) + 'static,
    ) {
        let (leases, mut requests, mut count) = (self.runner.leases.clone(), Vec::new(), 0);
        let (sent_at, timing) = (leases.now(), self.runner.timing());
        let pttls_before = if leases.has_peers() { read_pttls(link, &writes) } else { Rc::default() };
        send();
        for write in &writes {
            if timing.is_some() {
                encode_time_query(self.key_layout, &write.key, &mut requests);
            }
            encode_command(&[b"PTTL", &*write.key.name], &mut requests);
            if write.has_lease {
                encode_command(&[b"GET", &*write.key.name], &mut requests);
            }
            count += u32::from(timing.is_some()) + 1 + u32::from(write.has_lease);
        }
        // A demoted master still answers reads, unless it is part of a cluster.
        if link.cluster_router().is_none() {
            requests.extend_from_slice(ROLE_QUERY);
            count += 1;
        }
        let missed_epoch = writes.iter().map(|write| &write.epoch).find(|epoch| !link.leads_to(epoch)).cloned();
        let is_other_server = missed_epoch.is_some();
        let on_replies = move |replies: CollectedReplies<'_>| {
            settle(match replies {
                _ if is_other_server => Some(master_changed()),
                CollectedReplies::Complete(replies) => {
                    record_reads(&leases, &writes, (&pttls_before.take(), replies), (sent_at, timing), on_effect)
                }
                CollectedReplies::Lost(loss @ ReplyLoss::Unknown(_)) => Some(loss.clone()),
                // A cluster sends the command on to a new master, but not the reads.
                CollectedReplies::Lost(_) | CollectedReplies::TooLong => {
                    writes.iter().for_each(|write| request_check(&leases, &write.key));
                    None
                }
            });
        };
        link.send_own(&requests, count, Box::new(on_replies));
        if let Some(epoch) = missed_epoch {
            service.replace_stale_links(link, &epoch);
        }
    }
}

/// Asks the master of `key` for its time. With several shards, only a command with a key is certain to reach it.
fn encode_time_query(layout: KeyLayout, key: &LockKey, requests: &mut Vec<u8>) {
    match layout {
        KeyLayout::Plain => encode_command(&[b"TIME"], requests),
        _ => encode_command(&[b"EVAL", TIME_SCRIPT, b"1", &key.name], requests),
    }
}

/// Reads how long the keys have to live. A peer may not know that of a hold which the command deletes.
fn read_pttls(link: &Link, writes: &[ForwardedWrite]) -> Rc<Cell<Vec<Reply>>> {
    let (pttls, mut requests) = (Rc::<Cell<Vec<Reply>>>::default(), Vec::new());
    writes.iter().for_each(|write| encode_command(&[b"PTTL", &*write.key.name], &mut requests));
    let result = pttls.clone();
    let on_replies = move |replies: CollectedReplies<'_>| {
        if let CollectedReplies::Complete(mut replies) = replies {
            pttls.set(std::iter::from_fn(|| Reply::parse_next(&mut replies)).collect());
        }
    };
    link.send_own(&requests, writes.len() as u32, Box::new(on_replies));
    result
}

/// Returns what the client gets instead of the command's reply, if that does not count.
fn record_reads(
    leases: &LeaseRegistry,
    writes: &[ForwardedWrite],
    (pttls_before, mut replies): (&[Reply], &[u8]),
    (sent_at, timing): (MonotonicTime, Option<Timing>),
    on_effect: impl Fn(usize, &WriteEffect<'_>),
) -> Option<ReplyLoss> {
    let mut read = |write: &ForwardedWrite| {
        [timing.is_some(), true, write.has_lease]
            .map(|is_sent| is_sent.then(|| Reply::parse_next(&mut replies)).flatten())
    };
    let reads: Vec<_> = writes.iter().map(&mut read).collect();
    if REPLICA_ROLE.find(replies).is_some() {
        return Some(ReplyLoss::Refused(format!("-{READONLY_ERROR}").as_bytes().into()));
    }
    let mut loss = None;
    for (index, (write, [time, pttl, value])) in writes.iter().zip(&reads).enumerate() {
        let Some(after) = parse_reads(pttl.as_ref(), value.as_ref()) else {
            request_check(leases, &write.key);
            continue;
        };
        let before = parse_reads(pttls_before.get(index), None);
        let fact = match (before, after) {
            (Some(KeyState::Expiring { left_ms, .. }), KeyState::Absent) => Fact::Deleted { left_ms },
            _ => Fact::Read { state: after, is_overwrite: write.is_overwrite },
        };
        let existed_before = before.map(|state| state != KeyState::Absent);
        let mut receipt = leases.receipt(Some(write.epoch.clone()), sent_at);
        if let Some((timing, unix_us)) = timing.zip(time.as_ref().and_then(parse_time)) {
            leases.add_master_time(&mut receipt, timing, unix_us);
        }
        match leases.record(&write.key, fact, &receipt) {
            Ok(()) => on_effect(index, &WriteEffect { write, existed_before, after }),
            Err(_) => loss = Some(master_changed()),
        }
    }
    loss
}

fn parse_time(reply: &Reply) -> Option<u64> {
    let [Reply::Text(secs), Reply::Text(micros)] = reply.as_array().ok()? else { return None };
    parse_time_us(secs, micros).ok()
}

fn parse_reads<'a>(pttl: Option<&Reply>, value: Option<&'a Reply>) -> Option<KeyState<'a>> {
    match (pttl?, value) {
        (Reply::Integer(_), Some(Reply::Nil)) => Some(KeyState::Absent),
        (Reply::Integer(pttl), Some(Reply::Text(value))) => Some(key_state(Some(value), *pttl)),
        (_, Some(Reply::Error(line))) if ErrorKind::from_line(line.as_bytes()) == ErrorKind::WrongType => {
            Some(KeyState::Data)
        }
        (Reply::Integer(pttl), _) => Some(key_state(None, *pttl)),
        _ => None,
    }
}

fn master_changed() -> ReplyLoss {
    ReplyLoss::Unknown(MASTER_CHANGED_MESSAGE.into())
}
