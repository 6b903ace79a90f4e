//! Sends the reads around a client's forwarded command. The client gets its reply after they have been recorded.

mod dry_run;
mod effect;
mod probes;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{LocalBoxFuture, join, join_all, try_join_all};
use lockgate_core::domain::LockKey;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::epoch::WriteEpoch;
use lockgate_upstream::link::{CollectedReplies, Link, ReplyLoss};
use lockgate_upstream::links::MASTER_CHANGED_MESSAGE;
use tokio::sync::oneshot;

pub use self::dry_run::{DryRecorder, KeyChange};
use self::effect::NumberedRead;
pub use self::effect::{HoldEvidence, LockRecord, ObservedKey, ObservedWrite, WriteEffect};
use self::probes::read_separately;
pub use self::probes::{KeyRead, ReadReplies};
use crate::error::{Result, StoreError};
use crate::recovery::{KeyReader, ReadFailure, ReadOutcome, ReadRequest, RecoveryStore, finish_reads_of, read_behind};
use crate::reply::Reply;
use crate::scripted::runner::ScriptRunner;

/// A link collects a limited number of bytes for one callback, so the reads of many keys are sent in groups.
const KEYS_PER_GROUP_MAX: usize = 32;

/// One effect for each key, or what the client gets instead of the command's reply. That reply does not count if a recovery would undo
/// the effect, or if a demoted master has answered.
pub type WriteOutcome = Result<Vec<WriteEffect>, ReplyLoss>;

impl RecoveryStore<'_> {
    /// Runs `send`, which sends the command of `write` on `link`, between the reads of its keys.
    pub fn send_observed(
        &self,
        (service, link): (&LinkCaller, &Rc<Link>),
        write: Rc<ObservedWrite>,
        send: impl FnOnce(),
        on_outcome: impl FnOnce(WriteOutcome) + 'static,
    ) {
        finish_reads_of(link, write.keys.iter().map(|key| &key.key));
        let collector = Collector::new(self.runner, (service, link), write, Box::new(on_outcome));
        collector.send_probes(|key| key.before, |replies| &mut replies.before);
        send();
        collector.send_reads_after();
    }

    /// Reads the keys of a command that another link has answered, and records what they show. `service` is Lockgate's own caller.
    pub fn read_after<'a>(
        &'a self,
        service: &'a LinkCaller,
        write: Rc<ObservedWrite>,
        before: ReadReplies,
    ) -> LocalBoxFuture<'a, WriteOutcome> {
        Box::pin(async move {
            // The command was admitted a round trip ago. A link that has the same epoch open cannot lead to a master that has lost it.
            let is_admitted =
                |link: &Rc<Link>| write.keys.iter().flat_map(|key| &key.epoch).all(|epoch| link.is_open_in(epoch));
            let Some(link) = service.open_server_link().filter(is_admitted) else {
                return self.read_after_with(service, service, &write, before).await;
            };
            let (sender, receiver) = oneshot::channel();
            let collector =
                Collector::new(self.runner, (service, &link), write, Box::new(|outcome| _ = sender.send(outcome)));
            collector.replies.borrow_mut().before = before;
            collector.send_reads_after();
            receiver.await.unwrap_or_else(|_| Err(ReplyLoss::Unknown(MASTER_CHANGED_MESSAGE.into())))
        })
    }

    /// Like [`Self::read_after`], but `reader` makes the reads that need no number.
    pub fn read_after_with<'a>(
        &'a self,
        service: &'a LinkCaller,
        reader: &'a LinkCaller,
        write: &'a ObservedWrite,
        before: ReadReplies,
    ) -> LocalBoxFuture<'a, WriteOutcome> {
        Box::pin(async move {
            let read_at_once = async |key: &ObservedKey| match key.is_numbered_at_once() {
                true => read_numbered(self.runner, service, key).await,
                false => Ok(None),
            };
            let numbered = try_join_all(write.keys.iter().map(read_at_once));
            let (after, numbered) = join(write.probe(ObservedKey::probe_after, reader), numbered).await;
            let effects = write.parse_probes(before, after);
            let reads = write.keys.iter().zip(&effects).zip(numbered.map_err(to_loss)?);
            let reads = reads.map(|((key, effect), read)| {
                (key.is_numbered_at_once() || key.can_do_without_number(effect)).then_some(read)
            });
            let reads = reads.collect();
            write.complete_and_record(self.runner, service, effects, reads).await
        })
    }

    /// Reads `keys` after a lock script has tried to take them with `token`, and records its grants. Only the first can be other than a string.
    pub async fn read_after_attempt(
        &self,
        service: &LinkCaller,
        keys: &[&LockKey],
        token: &Arc<[u8]>,
        epoch: Option<WriteEpoch>,
    ) -> Result<Vec<WriteEffect>, CallError> {
        let observed = |(index, key): (usize, &&LockKey)| ObservedKey {
            after: if index == 0 { KeyRead::Content(0) } else { KeyRead::ValueStart },
            epoch: epoch.clone(),
            hold_evidence: Some(HoldEvidence::StoredToken { mask: 1 }),
            ..ObservedKey::unread((*key).clone())
        };
        let write =
            ObservedWrite { keys: keys.iter().enumerate().map(observed).collect(), tokens: vec![token.clone()] };
        let effects = self.read_after(service, Rc::new(write), ReadReplies::default()).await;
        effects.map_err(|_| CallError::Lost(MASTER_CHANGED_MESSAGE.into()))
    }
}

impl ObservedWrite {
    /// Reads the keys of a command that will not be sent on a shared link. `service` is Lockgate's own caller.
    pub async fn read_before(&self, service: &LinkCaller) -> ReadReplies {
        self.probe(|key| key.before, service).await
    }

    /// Makes the numbered read of each key whose entry in `reads` is `None`, and then records all reads.
    async fn complete_and_record(
        &self,
        runner: &ScriptRunner,
        service: &LinkCaller,
        effects: Vec<WriteEffect>,
        reads: Vec<Option<NumberedRead>>,
    ) -> WriteOutcome {
        let complete = async |(key, read): (&ObservedKey, Option<NumberedRead>)| match read {
            Some(read) => Ok(read),
            None => read_numbered(runner, service, key).await,
        };
        let reads: Result<Vec<_>> = join_all(self.keys.iter().zip(reads).map(complete)).await.into_iter().collect();
        reads.and_then(|reads| self.record(&runner.leases, effects, reads)).map_err(to_loss)
    }

    async fn probe(&self, read_of: fn(&ObservedKey) -> KeyRead, service: &LinkCaller) -> ReadReplies {
        let mut requests = Vec::new();
        for key in &self.keys {
            read_of(key).encode(&key.key.name, &self.tokens, service, &mut requests);
        }
        read_separately(&requests, service).await
    }
}

async fn read_numbered(runner: &ScriptRunner, service: &LinkCaller, key: &ObservedKey) -> Result<NumberedRead> {
    let Some(epoch) = &key.epoch else { return Ok(None) };
    KeyReader { runner }.read_after_write(service, &key.key, epoch).await
}

fn to_loss(error: StoreError) -> ReplyLoss {
    match error {
        StoreError::Refused(refusal) => ReplyLoss::Refused(format!("-{refusal}").as_bytes().into()),
        _ => ReplyLoss::Unknown(MASTER_CHANGED_MESSAGE.into()),
    }
}

#[derive(Default)]
struct Replies {
    before: ReadReplies,
    after: ReadReplies,
    /// One for each key that has an epoch.
    numbered: Vec<ReadOutcome>,
}

/// Collects the replies to the reads around one command on a link.
struct Collector {
    runner: Arc<ScriptRunner>,
    service: LinkCaller,
    link: Rc<Link>,
    write: Rc<ObservedWrite>,
    replies: RefCell<Replies>,
    /// The groups of reads that are unanswered, and one more until all are sent.
    open_parts: Cell<usize>,
    on_outcome: Cell<Option<OnOutcome>>,
}

type OnOutcome = Box<dyn FnOnce(WriteOutcome)>;

impl Collector {
    fn new(
        runner: &Arc<ScriptRunner>,
        (service, link): (&LinkCaller, &Rc<Link>),
        write: Rc<ObservedWrite>,
        on_outcome: OnOutcome,
    ) -> Rc<Collector> {
        Rc::new(Collector {
            runner: runner.clone(),
            service: service.clone(),
            link: link.clone(),
            write,
            replies: RefCell::default(),
            open_parts: Cell::new(1),
            on_outcome: Cell::new(Some(on_outcome)),
        })
    }

    fn send_reads_after(self: Rc<Self>) {
        self.send_probes(ObservedKey::probe_after, |replies| &mut replies.after);
        self.send_numbered_reads();
        self.finish_part();
    }

    fn send_probes(self: &Rc<Self>, read_of: fn(&ObservedKey) -> KeyRead, side: fn(&mut Replies) -> &mut ReadReplies) {
        for keys in self.write.keys.chunks(KEYS_PER_GROUP_MAX) {
            let mut requests = Vec::new();
            let count: usize = keys
                .iter()
                .map(|key| read_of(key).encode(&key.key.name, &self.write.tokens, &self.service, &mut requests))
                .sum();
            if count == 0 {
                continue;
            }
            let collector = self.begin_part();
            let on_replies = move |replies: CollectedReplies<'_>| {
                let mut raw = if let CollectedReplies::Complete(raw) = replies { raw } else { &[] };
                side(&mut collector.replies.borrow_mut())
                    .replies
                    .extend((0..count).map(|_| Reply::parse_next(&mut raw)));
                collector.finish_part();
            };
            self.link.send_own(&requests, count as u32, Box::new(on_replies));
        }
    }

    fn send_numbered_reads(self: &Rc<Self>) {
        let request = |key: &ObservedKey| {
            let epoch = key.epoch.as_ref().filter(|_| key.is_numbered_at_once())?;
            Some(ReadRequest { key: key.key.clone(), form: key.form, epoch: Arc::clone(epoch) })
        };
        let requests: Vec<ReadRequest> = self.write.keys.iter().filter_map(request).collect();
        if !requests.is_empty() {
            let collector = self.begin_part();
            let on_read = move |outcomes| {
                collector.replies.borrow_mut().numbered = outcomes;
                collector.finish_part();
            };
            read_behind(&self.runner, &self.link, requests, Box::new(on_read));
        }
    }

    fn begin_part(self: &Rc<Self>) -> Rc<Self> {
        self.open_parts.update(|parts| parts + 1);
        self.clone()
    }

    fn finish_part(self: &Rc<Self>) {
        self.open_parts.update(|parts| parts - 1);
        let Some(on_outcome) = (self.open_parts.get() == 0).then(|| self.on_outcome.take()).flatten() else { return };
        let Replies { before, after, numbered } = self.replies.take();
        let mut epochs = self.write.keys.iter().filter_map(|key| key.epoch.as_ref());
        if let Some(epoch) = epochs.find(|epoch| !self.link.leads_to(epoch)).cloned() {
            let this = self.clone();
            // A link takes no request while it delivers replies.
            tokio::task::spawn_local(async move { this.service.replace_stale_links(&this.link, &epoch) });
            return on_outcome(Err(ReplyLoss::Unknown(MASTER_CHANGED_MESSAGE.into())));
        }
        let effects = self.write.parse_probes(before, after);
        let mut outcomes = numbered.into_iter();
        let mut reads = Vec::with_capacity(self.write.keys.len());
        for (key, effect) in self.write.keys.iter().zip(&effects) {
            reads.push(match key.is_numbered_at_once().then(|| outcomes.next()).flatten() {
                Some(Ok((number, content))) => {
                    Some(Some((content, self.runner.receipt(key.epoch.clone(), &key.key, number))))
                }
                Some(Err(ReadFailure::Lost(loss))) => return on_outcome(Err(loss)),
                Some(Err(ReadFailure::Incomplete)) => None,
                None => key.can_do_without_number(effect).then_some(None),
            });
        }
        if reads.iter().all(Option::is_some) {
            let recorded = self.write.record(&self.runner.leases, effects, reads.into_iter().flatten());
            return on_outcome(recorded.map_err(to_loss));
        }
        let this = self.clone();
        tokio::task::spawn_local(async move {
            on_outcome(this.write.complete_and_record(&this.runner, &this.service, effects, reads).await);
        });
    }
}
