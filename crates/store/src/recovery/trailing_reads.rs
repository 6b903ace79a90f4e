//! Numbers the forwarded writes on a shared link, and reads their keys, without a further round trip. The reads are the last requests of the
//! link's next write to its socket, so one number serves all writes before them.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use lockgate_core::domain::LockKey;
use lockgate_core::recovery::UNNUMBERED;
use lockgate_resp::protocol::args::encode_command;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::Epoch;
use lockgate_upstream::link::deferred::DeferredRequest;
use lockgate_upstream::link::scripts::NumberedReads;
use lockgate_upstream::link::{ClusterRouter, CollectedReplies, Link, MovePolicy, ReplyLoss};
use lockgate_upstream::links::MASTER_CHANGED_MESSAGE;

use super::command_reads::{self, ReadForm};
use super::numbers::follows;
use super::read::{KeyContent, KeyReader, ReadOptions};
use crate::companion::KeyLayout;
use crate::error::{ErrorKind, READONLY_ERROR};
use crate::reply::{Reply, command_to_resp};
use crate::script::{self, split_numbered_reply};
use crate::scripted::runner::ScriptRunner;

/// A link collects a limited number of bytes for one callback.
const KEYS_PER_READ_MAX: usize = 64;

pub(crate) struct ReadRequest {
    pub key: LockKey,
    pub form: ReadForm,
    /// The epoch that has admitted the write.
    pub epoch: Arc<Epoch>,
}

#[derive(Debug, Clone)]
pub(crate) enum ReadFailure {
    /// The write has been answered, and its key has to be read again.
    Incomplete,
    /// The write's reply does not count.
    Lost(ReplyLoss),
}

/// The number, and the state that was read after it.
pub(crate) type ReadOutcome = Result<(u64, KeyContent), ReadFailure>;

type OnRead = Box<dyn FnOnce(Vec<ReadOutcome>)>;

/// Collects the outcomes for the keys of one caller, which may be spread over several reads.
struct Outcomes {
    outcomes: RefCell<Vec<ReadOutcome>>,
    key_count: usize,
    on_read: Cell<Option<OnRead>>,
}

impl Outcomes {
    /// A link answers in order, so these arrive in the order of the keys.
    fn push(&self, outcome: ReadOutcome) {
        let mut outcomes = self.outcomes.borrow_mut();
        outcomes.push(outcome);
        if let Some(on_read) = (outcomes.len() == self.key_count).then(|| self.on_read.take()).flatten() {
            let all = std::mem::take(&mut *outcomes);
            drop(outcomes);
            on_read(all);
        }
    }
}

/// The reads of keys that share a counter.
struct TrailingReads {
    runner: Arc<ScriptRunner>,
    link: Rc<Link>,
    epoch: Arc<Epoch>,
    keys: Vec<LockKey>,
    callers: Vec<(ReadForm, Rc<Outcomes>)>,
}

/// Reads the keys of `requests` behind the commands that were just sent on `link`. `on_read` is called after those have been answered.
pub(crate) fn read_behind(runner: &Arc<ScriptRunner>, link: &Rc<Link>, requests: Vec<ReadRequest>, on_read: OnRead) {
    let outcomes = RefCell::new(Vec::with_capacity(requests.len()));
    let outcomes = Rc::new(Outcomes { outcomes, key_count: requests.len(), on_read: Cell::new(Some(on_read)) });
    let is_shared = runner.key_layout() == KeyLayout::PerDatabase && link.cluster_router().is_none();
    let mut open = link.take_trailing::<TrailingReads>();
    for ReadRequest { key, form, epoch } in requests {
        let is_full = |reads: &mut Box<TrailingReads>| {
            !is_shared || reads.keys.len() >= KEYS_PER_READ_MAX || !Arc::ptr_eq(&reads.epoch, &epoch)
        };
        if let Some(reads) = open.take_if(is_full) {
            reads.send();
        }
        let reads = open.get_or_insert_with(|| {
            Box::new(TrailingReads {
                runner: runner.clone(),
                link: link.clone(),
                epoch,
                keys: Vec::new(),
                callers: Vec::new(),
            })
        });
        reads.keys.push(key);
        reads.callers.push((form, outcomes.clone()));
    }
    if let Some(reads) = open {
        if is_shared { link.set_trailing_request(reads) } else { reads.send() }
    }
}

/// Sends the link's open reads now if they have one of `keys`, which are about to be written again.
pub(crate) fn finish_reads_of<'a>(link: &Link, mut keys: impl Iterator<Item = &'a LockKey>) {
    if let Some(reads) = link.take_trailing::<TrailingReads>() {
        let is_read = |key: &LockKey| reads.keys.iter().any(|read| read.cached_hash() == key.cached_hash());
        if keys.any(is_read) { reads.send() } else { link.set_trailing_request(reads) }
    }
}

/// Whether commands on a lock and on its counter run in the order in which `link` sends them. A sharded endpoint does not promise that.
fn keeps_order(runner: &ScriptRunner, link: &Link) -> bool {
    runner.key_layout() == KeyLayout::PerDatabase || link.cluster_router().is_some()
}

/// Whether `INCR` and plain reads behind a write on `link` are likely to number and read `key`, so that no script is needed.
pub(crate) fn can_read_by_commands(runner: &ScriptRunner, link: &Link, key: &LockKey) -> bool {
    let is_slot_ready =
        |slot| runner.leases.numbers().is_counter_current(key.db, slot) && link.is_ready_for_locks(&key.name);
    keeps_order(runner, link) && runner.key_layout().counter_slot(key).is_none_or(is_slot_ready)
}

impl TrailingReads {
    /// The link that reaches the server. In a cluster that is not the client's.
    fn server_link(&self) -> Option<Rc<Link>> {
        match self.link.cluster_router() {
            Some(cluster) => cluster.link_for_key(&self.keys[0].name).map(|(link, _)| link),
            None => Some(self.link.clone()),
        }
    }

    fn encode_script(&self, support: NumberedReads) -> Vec<u8> {
        let is_untried = support == NumberedReads::Untried;
        let asks_permission = is_untried && keeps_order(&self.runner, &self.link);
        let options = ReadOptions { follows_write: true, asks_permission, ..ReadOptions::default() };
        let mut args = KeyReader { runner: &self.runner }.encode(&self.keys, options);
        self.runner.append_number_args(&mut args, &self.keys[0]);
        script::READ.numbered().to_request(&args, !is_untried)
    }

    fn encode_commands(&self, slot: Option<Slot>) -> (Vec<u8>, usize) {
        let mut requests = Vec::with_capacity(64 + 96 * self.keys.len());
        encode_command(&[&b"INCR"[..], &self.runner.key_layout().counter_key_of_slot(slot)], &mut requests);
        let forms = self.callers.iter().map(|(form, _)| *form);
        let count = command_reads::encode(self.keys.iter().map(|key| &*key.name).zip(forms), &mut requests);
        (requests, 1 + count)
    }

    fn fail(&self, failure: &ReadFailure) {
        self.callers.iter().for_each(|(_, outcomes)| outcomes.push(Err(failure.clone())));
    }

    /// Learns from the first reply, if that is an error. Only a master accepts a number, so this is also where a demotion shows.
    fn to_failure(server: &Link, raw: &[u8], if_denied: NumberedReads) -> Option<ReadFailure> {
        let kind = ErrorKind::from_raw_reply(raw)?;
        let support = &server.script_support().numbered_reads;
        if kind == ErrorKind::ReadOnly {
            return Some(ReadFailure::Lost(ReplyLoss::Refused(format!("-{READONLY_ERROR}").as_bytes().into())));
        } else if kind.is_permission_denied() {
            support.set(if_denied);
        } else if raw.starts_with(b"-NOSCRIPT") {
            support.set(NumberedReads::Untried);
        }
        Some(ReadFailure::Incomplete)
    }

    /// `highest` was the highest known number when the commands were sent.
    fn on_command_replies(&self, server: &Link, mut raw: &[u8], highest: u64) {
        if let Some(failure) = Self::to_failure(server, raw, NumberedReads::Script) {
            return self.fail(&failure);
        }
        let number = match Reply::parse_next(&mut raw) {
            Some(Reply::Integer(number)) => u64::try_from(number).ok().filter(|number| follows(*number, highest)),
            _ => None,
        };
        let Some(number) = number else { return self.fail(&ReadFailure::Incomplete) };
        let contents = command_reads::parse(self.callers.iter().map(|(form, _)| *form), raw);
        for ((_, outcomes), content) in self.callers.iter().zip(contents) {
            outcomes.push(content.map(|content| (number, content)).ok_or(ReadFailure::Incomplete));
        }
    }

    fn on_script_reply(&self, server: &Link, raw: &[u8]) {
        if let Some(failure) = Self::to_failure(server, raw, NumberedReads::Denied) {
            return self.fail(&failure);
        }
        let (number, reply) = split_numbered_reply(raw);
        let Some(Reply::Array(mut states)) = Reply::parse(reply) else { return self.fail(&ReadFailure::Incomplete) };
        let support = &server.script_support().numbered_reads;
        match states.split_off(self.keys.len().min(states.len()))[..] {
            [Reply::Integer(1)] => support.set(NumberedReads::CommandsOrScript),
            _ if support.get() == NumberedReads::Untried => support.set(NumberedReads::Script),
            _ => {}
        }
        if number <= UNNUMBERED || states.len() != self.keys.len() {
            return self.fail(&ReadFailure::Incomplete);
        }
        for ((_, outcomes), state) in self.callers.iter().zip(states) {
            outcomes.push(KeyContent::parse(state).map(|content| (number, content)).or(Err(ReadFailure::Incomplete)));
        }
    }
}

impl DeferredRequest for TrailingReads {
    fn send(self: Box<Self>) {
        let link = self.link.clone();
        if !link.is_usable() {
            return self.fail(&ReadFailure::Lost(ReplyLoss::Unknown(MASTER_CHANGED_MESSAGE.into())));
        }
        // Raising the counter of a master that is yet to be recovered would hide what it has lost.
        let server = self.server_link().filter(|server| server.is_open() && server.leads_to(&self.epoch));
        let support =
            server.as_ref().map_or(NumberedReads::Denied, |server| server.script_support().numbered_reads.get());
        let server = server.filter(|_| support != NumberedReads::Denied);
        let slot = self.runner.key_layout().counter_slot(&self.keys[0]);
        let uses_commands = support == NumberedReads::CommandsOrScript
            && self.callers.iter().all(|(form, _)| *form != ReadForm::Any)
            && can_read_by_commands(&self.runner, &link, &self.keys[0]);
        let (requests, count) = match &server {
            Some(_) if uses_commands => self.encode_commands(slot),
            Some(_) => (self.encode_script(support), 1),
            // Any reply to this shows that the writes have been answered.
            None => (command_to_resp(&[b"PTTL", &self.keys[0].name]), 1),
        };
        let is_script = server.is_some() && !uses_commands;
        let highest = self.runner.leases.numbers().highest(self.keys[0].db, slot);
        let pause_count = link.cluster_router().map(ClusterRouter::pause_count);
        let on_replies = move |replies: CollectedReplies<'_>| match (replies, server) {
            (CollectedReplies::Lost(loss @ ReplyLoss::Unknown(_)), _) => self.fail(&ReadFailure::Lost(loss.clone())),
            (CollectedReplies::Complete(raw), Some(server)) if is_script => self.on_script_reply(&server, raw),
            // After a redirect, the number may have been taken before the write, after the read, or on another master.
            (CollectedReplies::Complete(raw), Some(server))
                if self.link.cluster_router().map(ClusterRouter::pause_count) == pause_count =>
            {
                self.on_command_replies(&server, raw, highest)
            }
            _ => self.fail(&ReadFailure::Incomplete),
        };
        link.send_before_deferred(&requests, count as u32, Box::new(on_replies));
        if let Some(cluster) = link.cluster_router().filter(|_| is_script) {
            cluster.set_move_policy(MovePolicy::FirstKeySuffices);
        }
    }

    fn may_be_delayed(&self) -> bool {
        false
    }
}
