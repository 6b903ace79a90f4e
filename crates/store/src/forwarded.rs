//! Reads the keys of a client's forwarded command before and after it, and enters what they show into the lease registry.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, LazyLock};

use futures_util::future::{OptionFuture, join_all};
use lockgate_core::detect::is_extension;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::fair::{KeyKind, KeyProbe, TOKEN_BYTES_MAX, is_token};
use lockgate_core::reclaim::UNLIMITED_LEASE_MS;
use lockgate_core::reclaim::{Fact, KeyState, is_snapshot};
use lockgate_resp::protocol::args::encode_command;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{Admission, CallError, Caller};
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::epoch::Epoch;
use lockgate_upstream::link::{CollectedReplies, Link, ReplyLoss};
use lockgate_upstream::links::MASTER_CHANGED_MESSAGE;
use memchr::memmem::Finder;

use crate::companion::KeyLayout;
use crate::error::{ErrorKind, READONLY_ERROR};

use crate::lease_registry::{LeaseRegistry, Timing};
use crate::probe::{ProbeRequest, parse_probe_reply};
use crate::reclaim::{ReclaimStore, TIME_SCRIPT};
use crate::reply::Reply;

/// `HELLO` without arguments changes nothing, needs no permission, and reports the server's role.
const ROLE_QUERY: &[u8] = b"*1\r\n$5\r\nHELLO\r\n";
static REPLICA_ROLE: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(b"$4\r\nrole\r\n$7\r\nreplica\r\n"));
/// A link collects a limited number of bytes for one callback, so the reads of many keys are sent in groups.
const KEYS_PER_GROUP_MAX: usize = 32;

/// How much of a key is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyRead {
    Nothing,
    Expiry,
    /// Also as much of a string as a token can have. For a key that may hold a large value.
    ValueStart,
    /// Also the whole string.
    Value,
    /// The type and size of any key, the tokens in it, and up to this many members.
    Content(usize),
}

/// What shows that a command has taken or extended a library's lock. A mask has a bit for each of the command's tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HoldEvidence {
    /// The key is a string with an expiry afterwards.
    Expiry,
    /// The key expires, and has one of these tokens.
    StoredToken { mask: u32 },
    /// It had that token before too, and now expires later.
    KeptToken { mask: u32 },
}

impl HoldEvidence {
    fn is_found(self, before: Option<&KeyProbe>, after: &KeyProbe) -> bool {
        match self {
            HoldEvidence::Expiry => !after.is_collection(),
            HoldEvidence::StoredToken { mask } => after.stored_mask & mask != 0,
            HoldEvidence::KeptToken { mask } => before.is_some_and(|before| {
                before.stored_mask & after.stored_mask & mask != 0 && is_extension(before, after)
            }),
        }
    }
}

/// One key of a forwarded command.
#[derive(Debug)]
pub struct ObservedKey {
    pub key: LockKey,
    pub before: KeyRead,
    pub after: KeyRead,
    /// Set if the effect goes into the lease registry.
    pub epoch: Option<Arc<Epoch>>,
    /// The index of the token that is the value of this node's lease, which saves reading the value before.
    pub leased_token: Option<usize>,
    /// A bit for each token that is a holder in this node's lease on a hash or sorted set.
    pub leased_holders: u32,
    /// With this evidence the key's hold becomes a lease of this node.
    pub hold_evidence: Option<HoldEvidence>,
}

/// The keys of one command, and the arguments that may be tokens.
#[derive(Debug)]
pub struct ObservedWrite {
    pub keys: Vec<ObservedKey>,
    pub tokens: Vec<Arc<[u8]>>,
}

/// What the reads have shown about one key. A read that was not made, or has failed, is `None`.
#[derive(Debug, Default)]
pub struct WriteEffect {
    pub before: Option<KeyProbe>,
    pub after: Option<KeyProbe>,
    /// The index of the token that was the key's value, if the command has deleted it.
    pub released_token: Option<usize>,
    /// A bit for each token that the command has removed from a hash or sorted set.
    pub released_holders: u32,
    /// The upstream's error, if it has denied a read.
    pub denial: Option<String>,
}

/// One effect for each key, or what the client gets instead of the command's reply. That reply does not count if a recovery would undo
/// the effect, or if a demoted master has answered.
pub type WriteOutcome = Result<Vec<WriteEffect>, ReplyLoss>;

/// The replies to the reads on one side of the command. One that is missing is `None`.
#[derive(Default)]
pub struct ReadReplies(Vec<Option<Reply>>);

impl ReadReplies {
    /// Whether the last read was a `PTTL` that found no key.
    fn ends_with_absence(&self) -> bool {
        self.0.last() == Some(&Some(Reply::Integer(-2)))
    }
}

/// The reads of one command, from before it is sent.
struct PendingReads {
    leases: Arc<LeaseRegistry>,
    sent_at: MonotonicTime,
    after_reads: AfterReads,
}

/// How the reads after a command get the master's time.
#[derive(Clone, Copy)]
struct AfterReads {
    timing: Option<Timing>,
    key_layout: KeyLayout,
}

impl ObservedWrite {
    /// Appends the commands that read `key` on one side of the command, and returns their number.
    fn encode_read(&self, key: &ObservedKey, read: KeyRead, side: Side, requests: &mut Vec<u8>) -> usize {
        let name = &*key.key.name;

        if let KeyRead::Content(members_max) = read {
            let tokens = self.tokens.iter().map(|token| &**token);
            let probe = match side == Side::After && key.epoch.is_some() {
                true => ProbeRequest::with_snapshot(name, tokens, members_max),
                false => ProbeRequest::new(name, tokens, members_max),
            };
            requests.extend(probe.into_bytes());
        } else if read > KeyRead::Nothing {
            encode_command(&[b"PTTL", name], requests);
        }
        match read {
            KeyRead::ValueStart => {
                encode_command(&[b"GETRANGE", name, b"0", TOKEN_BYTES_MAX.to_string().as_bytes()], requests)
            }
            KeyRead::Value => encode_command(&[b"GET", name], requests),
            _ => {}
        }
        command_count(read)
    }

    /// Takes the replies to `read` from `replies`.
    fn parse_read(
        &self,
        read: KeyRead,
        replies: &mut impl Iterator<Item = Option<Reply>>,
        denial: &mut Option<String>,
    ) -> Option<KeyProbe> {
        let [first, value] =
            [1, 2].map(|number| (number <= command_count(read)).then(|| replies.next().flatten()).flatten());
        for reply in [&first, &value] {
            if let Some(Reply::Error(line)) = reply
                && ErrorKind::from_line(line.as_bytes()).is_permission_denied()
            {
                *denial = Some(line.clone());
            }
        }
        let pttl = match (read, first?) {
            (KeyRead::Content(_), reply) => return parse_probe_reply(reply).ok(),
            (_, Reply::Integer(pttl)) => pttl,
            _ => return None,
        };
        let mut probe =
            KeyProbe { kind: KeyKind::Unknown, size: 1, left_ms: u64::try_from(pttl).ok(), ..KeyProbe::default() };
        match value {
            _ if pttl == -2 => return Some(KeyProbe::default()),
            Some(Reply::Nil) => return Some(KeyProbe::default()),
            Some(Reply::Text(value)) => {
                let stored = self.tokens.iter().enumerate().filter(|(_, token)| ***token == *value);
                probe.stored_mask = stored.map(|(index, _)| 1 << index).sum();
                probe.kind = KeyKind::String;
                probe.value = Some(value);
            }
            Some(Reply::Error(line)) if ErrorKind::from_line(line.as_bytes()) == ErrorKind::WrongType => {
                probe.kind = KeyKind::Other;
            }
            _ => {}
        }
        Some(probe)
    }

    /// The tokens whose bits are set in `mask`.
    pub fn tokens_in(&self, mask: u32) -> impl Iterator<Item = &Arc<[u8]>> {
        self.tokens.iter().enumerate().filter(move |(index, _)| mask >> index & 1 == 1).map(|(_, token)| token)
    }

    fn has_leases(&self) -> bool {
        self.keys.iter().any(|key| key.epoch.is_some())
    }
}

fn command_count(read: KeyRead) -> usize {
    match read {
        KeyRead::Nothing => 0,
        KeyRead::Expiry | KeyRead::Content(_) => 1,
        KeyRead::ValueStart | KeyRead::Value => 2,
    }
}

impl ReclaimStore<'_> {
    /// Runs `send`, which sends the command of `write` on `link`, between the reads of its keys.
    ///
    /// `has_release_reply` is given if the command is expected to delete its only key, and says whether its reply is that of a release. The
    /// node then only checks that the key is gone. Otherwise the reads after the command take one more round trip.
    pub fn send_observed(
        &self,
        (service, link): (&LinkCaller, &Rc<Link>),
        write: Rc<ObservedWrite>,
        send: impl FnOnce(),
        has_release_reply: Option<impl FnOnce() -> bool + 'static>,
        on_outcome: impl FnOnce(WriteOutcome) + 'static,
    ) {
        let reads = self.begin_reads(&write);
        let after_reads = reads.after_reads;
        let missed_epoch = write.keys.iter().filter_map(|key| key.epoch.clone()).find(|epoch| !link.leads_to(epoch));
        let is_other_server = missed_epoch.is_some();
        let observed = write.clone();
        let finish = move |before, after, loss: Option<ReplyLoss>| {
            on_outcome(match loss.filter(|_| observed.has_leases()) {
                _ if is_other_server => Err(master_changed()),
                Some(loss) => Err(loss),
                None => reads.record(&observed, before, after),
            });
        };
        let is_brief = has_release_reply.is_some();
        let collector = match has_release_reply {
            None => Collector::new(finish),
            Some(has_release_reply) => {
                let (link, write) = (link.clone(), write.clone());
                Collector::new(move |before, after, loss| {
                    if loss.is_some()
                        || (after.ends_with_absence() && !before.ends_with_absence() && has_release_reply())
                    {
                        return finish(before, after, loss);
                    }
                    // A link takes no request while it delivers replies.
                    tokio::task::spawn_local(async move {
                        if !link.is_usable() {
                            return finish(before, ReadReplies::default(), Some(master_changed()));
                        }
                        Collector::new(|_, after, loss| finish(before, after, loss)).read_after(
                            &link,
                            &write,
                            after_reads,
                        );
                    });
                })
            }
        };
        collector.send_reads(link, &write, Side::Before, |key, requests| {
            write.encode_read(key, key.before, Side::Before, requests)
        });
        send();
        if is_brief {
            collector.send_reads(link, &write, Side::After, |key, requests| {
                after_reads.encode(&write, key, KeyRead::Expiry, requests)
            });
            collector.finish_part();
        } else {
            collector.read_after(link, &write, after_reads);
        }
        if let Some(epoch) = missed_epoch {
            service.replace_stale_links(link, &epoch);
        }
    }

    /// Reads the keys of a command that will not be sent on a shared link. `service` returns Lockgate's own caller for a key.
    pub async fn read_before(&self, write: &ObservedWrite, service: impl Fn(&LockKey) -> LinkCaller) -> ReadReplies {
        let encode =
            |key: &ObservedKey, requests: &mut Vec<u8>| write.encode_read(key, key.before, Side::Before, requests);
        read_separately(write, write.keys.iter().map(|key| Some(service(&key.key))).collect(), encode).await
    }

    /// Reads the keys of a command that has been answered, and records what they show. Fails if a master that admitted the command has
    /// been replaced, because a recovery would not restore its effect.
    pub async fn read_after(
        &self,
        write: &ObservedWrite,
        before: ReadReplies,
        service: impl Fn(&LockKey) -> LinkCaller,
    ) -> WriteOutcome {
        // Another master than that of the epoch would show the key as it is before its recovery, so such a key is not read.
        let callers = join_all(write.keys.iter().map(|key| self.pin_to_epoch(service(&key.key), key))).await;
        let has_missed_key = callers.iter().any(Option::is_none);
        let reads = self.begin_reads(write);
        let after =
            read_separately(write, callers, |key, requests| reads.after_reads.encode(write, key, key.after, requests))
                .await;
        let effects = reads.record(write, before, after)?;
        let unread = write.keys.iter().zip(&effects).filter(|(_, effect)| effect.after.is_none());
        let callers = join_all(unread.map(|(key, _)| self.pin_to_epoch(service(&key.key), key))).await;
        if has_missed_key || callers.iter().any(Option::is_none) { Err(master_changed()) } else { Ok(effects) }
    }

    /// Returns `None` unless `caller` still leads to the master that has admitted the command on `key`. Any new link to a cluster's node
    /// makes that node unidentified, so this can take a request.
    async fn pin_to_epoch(&self, caller: LinkCaller, key: &ObservedKey) -> Option<LinkCaller> {
        let Some(epoch) = &key.epoch else { return Some(caller) };
        let caller = self.runner.pin_to_identified_master(&caller, &key.key.name).await.ok()?;
        let is_same_master =
            matches!(caller.admission(&key.key.name), Admission::Epoch(now) if Arc::ptr_eq(&now, epoch));
        // The key's slot may have moved to another master, which has lost nothing.
        (is_same_master || (caller.is_cluster() && epoch.is_open())).then_some(caller)
    }

    /// Reads `keys` after a lock script has tried to take them with `token`, and records its grants. Only the first can be other than a string.
    pub async fn read_after_attempt(
        &self,
        service: &LinkCaller,
        keys: &[&LockKey],
        token: &Arc<[u8]>,
        epoch: Option<Arc<Epoch>>,
    ) -> Result<Vec<Option<KeyProbe>>, CallError> {
        let observed = |(index, key): (usize, &&LockKey)| ObservedKey {
            key: (*key).clone(),
            before: KeyRead::Nothing,
            after: if index == 0 { KeyRead::Content(0) } else { KeyRead::ValueStart },
            epoch: epoch.clone(),
            leased_token: None,
            leased_holders: 0,
            hold_evidence: Some(HoldEvidence::StoredToken { mask: 1 }),
        };
        let write =
            ObservedWrite { keys: keys.iter().enumerate().map(observed).collect(), tokens: vec![token.clone()] };
        let effects = self.read_after(&write, ReadReplies::default(), |_| service.clone()).await;
        let effects = effects.map_err(|_| CallError::Lost(MASTER_CHANGED_MESSAGE.into()))?;
        Ok(effects.into_iter().map(|effect| effect.after).collect())
    }

    fn begin_reads(&self, write: &ObservedWrite) -> PendingReads {
        // Several holders change a hash or sorted set at once, so even a lone node needs the order of its snapshots.
        let may_have_snapshot = write.keys.iter().any(|key| matches!(key.after, KeyRead::Content(_)));
        let can_read_time = || may_have_snapshot && !self.runner.capabilities.lacks(Capability::ScriptTime);
        let leases = self.runner.leases.clone();
        let timing = self.runner.timing().or_else(|| can_read_time().then(|| leases.required_timing()).flatten());
        PendingReads { sent_at: leases.now(), leases, after_reads: AfterReads { timing, key_layout: self.key_layout } }
    }
}

impl AfterReads {
    fn encode(self, write: &ObservedWrite, key: &ObservedKey, read: KeyRead, requests: &mut Vec<u8>) -> usize {
        let is_timed = self.timing.is_some() && key.epoch.is_some();
        match self.key_layout {
            _ if !is_timed => {}
            KeyLayout::Plain => encode_command(&[b"TIME"], requests),
            // With several shards, only a command with a key is certain to reach its master.
            _ => encode_command(&[b"EVAL", TIME_SCRIPT, b"1", &key.key.name], requests),
        }
        usize::from(is_timed) + write.encode_read(key, read, Side::After, requests)
    }
}

async fn read_separately(
    write: &ObservedWrite,
    callers: Vec<Option<LinkCaller>>,
    encode: impl Fn(&ObservedKey, &mut Vec<u8>) -> usize,
) -> ReadReplies {
    let mut calls = Vec::new();
    for (key, caller) in write.keys.iter().zip(callers) {
        let mut requests = Vec::new();
        encode(key, &mut requests);
        let mut rest = &requests[..];
        while let Some(request) = split_first_command(&mut rest) {
            calls.push(OptionFuture::from(caller.as_ref().map(|caller| caller.call(request.to_vec()))));
        }
    }
    ReadReplies(join_all(calls).await.into_iter().map(|raw| Reply::parse(&raw?.ok()?)).collect())
}

fn split_first_command<'a>(requests: &mut &'a [u8]) -> Option<&'a [u8]> {
    let all = *requests;
    Reply::parse_next(requests)?;
    Some(&all[..all.len() - requests.len()])
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Before,
    After,
    Role,
}

type OnCollected = Box<dyn FnOnce(ReadReplies, ReadReplies, Option<ReplyLoss>)>;

/// Collects the replies to the reads around one command on a link.
struct Collector {
    before: RefCell<ReadReplies>,
    after: RefCell<ReadReplies>,
    /// Why the command's own reply does not count.
    loss: Cell<Option<ReplyLoss>>,
    /// The groups of reads that are unanswered, and one more until all are sent.
    open_parts: Cell<usize>,
    on_collected: Cell<Option<OnCollected>>,
}

impl Collector {
    fn new(on_collected: impl FnOnce(ReadReplies, ReadReplies, Option<ReplyLoss>) + 'static) -> Rc<Collector> {
        Rc::new(Collector {
            before: RefCell::default(),
            after: RefCell::default(),
            loss: Cell::new(None),
            open_parts: Cell::new(1),
            on_collected: Cell::new(Some(Box::new(on_collected))),
        })
    }

    /// Sends all reads after the command, which are the last.
    fn read_after(self: &Rc<Self>, link: &Link, write: &ObservedWrite, reads: AfterReads) {
        self.send_reads(link, write, Side::After, |key, requests| reads.encode(write, key, key.after, requests));
        // A demoted master still answers reads, unless it is part of a cluster.
        if write.has_leases() && link.cluster_router().is_none() {
            self.send(link, ROLE_QUERY, 1, Side::Role);
        }
        self.finish_part();
    }

    fn send_reads(
        self: &Rc<Self>,
        link: &Link,
        write: &ObservedWrite,
        side: Side,
        encode: impl Fn(&ObservedKey, &mut Vec<u8>) -> usize,
    ) {
        for keys in write.keys.chunks(KEYS_PER_GROUP_MAX) {
            let mut requests = Vec::new();
            let count = keys.iter().map(|key| encode(key, &mut requests)).sum();
            if count > 0 {
                self.send(link, &requests, count, side);
            }
        }
    }

    fn send(self: &Rc<Self>, link: &Link, requests: &[u8], count: usize, side: Side) {
        self.open_parts.update(|parts| parts + 1);
        let collector = self.clone();
        link.send_own(requests, count as u32, Box::new(move |replies| collector.on_replies(replies, count, side)));
    }

    fn on_replies(&self, replies: CollectedReplies<'_>, count: usize, side: Side) {
        let mut raw = match replies {
            CollectedReplies::Complete(raw) => raw,
            CollectedReplies::Lost(loss @ ReplyLoss::Unknown(_)) if !matches!(side, Side::Before) => {
                self.loss.set(Some(loss.clone()));
                &[]
            }
            // A cluster sends the command on to a new master, but not the reads.
            CollectedReplies::Lost(_) | CollectedReplies::TooLong => &[],
        };
        match side {
            Side::Before => self.before.borrow_mut().0.extend((0..count).map(|_| Reply::parse_next(&mut raw))),
            Side::After => self.after.borrow_mut().0.extend((0..count).map(|_| Reply::parse_next(&mut raw))),
            Side::Role if REPLICA_ROLE.find(raw).is_some() => {
                self.loss.set(Some(ReplyLoss::Refused(format!("-{READONLY_ERROR}").as_bytes().into())));
            }
            Side::Role => {}
        }
        self.finish_part();
    }

    fn finish_part(&self) {
        self.open_parts.update(|parts| parts - 1);
        if self.open_parts.get() == 0
            && let Some(on_collected) = self.on_collected.take()
        {
            on_collected(self.before.take(), self.after.take(), self.loss.take());
        }
    }
}

impl PendingReads {
    fn record(&self, write: &ObservedWrite, before: ReadReplies, after: ReadReplies) -> WriteOutcome {
        let (mut before, mut after) = (before.0.into_iter(), after.0.into_iter());
        let (mut effects, mut is_lost) = (Vec::with_capacity(write.keys.len()), false);
        for key in &write.keys {
            let timing = self.after_reads.timing.filter(|_| key.epoch.is_some());
            let time_us = timing.and_then(|_| after.next().flatten()?.as_time_us());
            let mut effect = WriteEffect::default();
            effect.before = write.parse_read(key.before, &mut before, &mut effect.denial);
            effect.after = write.parse_read(key.after, &mut after, &mut effect.denial);
            effect.released_token = released_token(write, key, &effect);
            effect.released_holders = released_holders(write, key, &effect);
            if let Some(epoch) = &key.epoch {
                let mut receipt = self.leases.receipt(Some(epoch.clone()), self.sent_at);
                if let Some((timing, unix_us)) = timing.zip(time_us) {
                    self.leases.add_master_time(&mut receipt, timing, unix_us);
                }
                let left_ms = effect.before.as_ref().and_then(|before| before.left_ms).unwrap_or(0);
                for token in write.tokens_in(effect.released_holders) {
                    is_lost |= self.leases.record(&key.key, Fact::HolderReleased { token, left_ms }, &receipt).is_err();
                }
                if let Some(value) = superseded_value(&effect).filter(|_| self.leases.is_set_lock(&key.key)) {
                    is_lost |= self.leases.record(&key.key, Fact::Superseded { value }, &receipt).is_err();
                }
                match to_fact(&self.leases, write, key, &effect) {
                    Some(fact) => is_lost |= self.leases.record(&key.key, fact, &receipt).is_err(),
                    None => self.leases.request_check(&key.key),
                }
            }
            effects.push(effect);
        }
        if is_lost { Err(master_changed()) } else { Ok(effects) }
    }
}

fn released_token(write: &ObservedWrite, key: &ObservedKey, effect: &WriteEffect) -> Option<usize> {
    effect.after.as_ref().filter(|after| after.kind == KeyKind::Absent)?;
    match effect.before.as_ref().filter(|before| before.kind != KeyKind::Unknown) {
        Some(before) => {
            (0..write.tokens.len()).find(|index| before.kind == KeyKind::String && before.has_token(*index))
        }
        None => key.leased_token,
    }
}

/// The string that the key had before the command, if it is known to have another or none now.
fn superseded_value(effect: &WriteEffect) -> Option<&[u8]> {
    let before = effect.before.as_ref()?.value.as_deref()?;
    let after = effect.after.as_ref()?;
    (after.kind == KeyKind::Absent || after.value.as_deref().is_some_and(|value| value != before)).then_some(before)
}

fn released_holders(write: &ObservedWrite, key: &ObservedKey, effect: &WriteEffect) -> u32 {
    let Some(after) = effect.after.as_ref().filter(|after| after.is_collection() || after.kind == KeyKind::Absent)
    else {
        return 0;
    };
    let before = effect.before.as_ref().filter(|before| before.is_collection() && before.left_ms.is_some());
    let removed = before.map_or(key.leased_holders, |before| before.stored_mask) & !after.stored_mask;
    let bits = write.tokens.iter().enumerate().filter(|(_, token)| is_token(token)).map(|(index, _)| 1 << index);
    removed & bits.sum::<u32>()
}

fn to_fact<'a>(
    leases: &LeaseRegistry,
    write: &'a ObservedWrite,
    key: &ObservedKey,
    effect: &'a WriteEffect,
) -> Option<Fact<'a>> {
    let after = effect.after.as_ref()?;
    let is_held = key.hold_evidence.is_some_and(|evidence| evidence.is_found(effect.before.as_ref(), after));
    let value = after.snapshot.as_deref().or(after.value.as_deref().filter(|value| !is_snapshot(value)));
    let is_unlimited = || matches!(after.kind, KeyKind::String | KeyKind::Unknown) && leases.is_set_lock(&key.key);
    let left_ms = after.left_ms.or_else(|| is_unlimited().then_some(UNLIMITED_LEASE_MS));
    Some(match (after.kind, left_ms, value) {
        (KeyKind::Absent, ..) => Fact::Deleted {
            left_ms: effect.before.as_ref().and_then(|before| before.left_ms).unwrap_or(0),
            token: effect.released_token.map(|index| &*write.tokens[index]),
        },
        (_, Some(left_ms), Some(value)) if is_held => Fact::Held { value, left_ms },
        (KeyKind::Hash | KeyKind::SortedSet, Some(left_ms), None) if is_held => Fact::Oversized { left_ms },
        (_, Some(left_ms), Some(_)) | (KeyKind::String | KeyKind::Unknown, Some(left_ms), None) => {
            Fact::Read(KeyState::Expiring { value, left_ms })
        }
        _ => Fact::Read(KeyState::Data),
    })
}

fn master_changed() -> ReplyLoss {
    ReplyLoss::Unknown(MASTER_CHANGED_MESSAGE.into())
}
