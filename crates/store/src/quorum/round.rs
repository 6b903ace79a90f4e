//! Sends a step to all masters concurrently, and finishes as soon as enough of them have replied. Late replies are still processed, and
//! late writes that belong to no grant are undone.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::Instant;

use super::client_keys::RoutingState;
use super::grant_order::NodeWaiter;
use super::runs::{RunsInUse, guard_left_ms, on_current_run, run_id};
use super::votes::{MasterResponse, TargetState, Vote, Votes};
use crate::reply::Reply;
use crate::script::{BALLOT, Script};
use crate::{HeldLock, StoreError, companion, encode_flag, fence_arg};
use lockgate_core::domain::{FastMap, Fence, LockKey};
use lockgate_upstream::call::{CallError, Caller};

/// How long a step waits for the masters' replies.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of keys with tracked undelivered values. Beyond that, such values are left to expire.
const MAX_UNDELIVERED_KEYS: usize = 4096;
/// A master with this many requests in flight is considered stalled, and gets no more.
const MAX_IN_FLIGHT: usize = 4096;
/// The number of masters in the largest supported quorum.
pub const MAX_MASTERS: usize = 5;
/// Indices of the two `lua/ballot.lua` arguments that differ per master: the run ID and the remaining restart guard.
const RUN_ID_ARG_INDEX: usize = 7;
const GUARD_LEFT_ARG_INDEX: usize = 12;

/// This node's state for a quorum upstream.
#[derive(Debug, Default)]
pub struct Quorum {
    key_states: Mutex<FastMap<LockKey, Arc<tokio::sync::Mutex<KeyStepState>>>>,
    /// How long the votes of a restarted master are ignored.
    pub restart_guard_ms: AtomicU64,
    pub runs_in_use: Arc<RunsInUse>,
    in_flight: [Arc<AtomicUsize>; MAX_MASTERS],
    /// Values from failed steps that may remain on masters whose replies were lost, by key. No client was granted them. They are tracked
    /// until their lease ends.
    undelivered: Mutex<FastMap<LockKey, Vec<UndeliveredValue>>>,
    /// The source of clients' scripts, by SHA1 digest.
    pub(super) scripts: Mutex<HashMap<Vec<u8>, Arc<[u8]>>>,
    pub(super) routing: RoutingState,
}

/// A value that no client was granted, and its expiry if it has one.
type UndeliveredValue = (Arc<[u8]>, Option<Instant>);

/// Per-key state, kept while a step is in flight or the key has a waiter.
#[derive(Debug, Default)]
pub struct KeyStepState {
    /// This node's best waiter.
    pub registered: Option<NodeWaiter>,
    /// The value that the last step left in the key; `None` if the key has no value from this node.
    pub current_value: Option<Arc<[u8]>>,
    /// One receiver for each step that a majority has not answered, and that may therefore still run. It turns `true` once enough masters
    /// have replied.
    pending_steps: Vec<watch::Receiver<bool>>,
}

/// The exclusive right to run a step on a key from this node. Dropping the guard lets the next step proceed.
pub struct StepGuard {
    quorum: Arc<Quorum>,
    pub key: LockKey,
    state: Option<OwnedMutexGuard<KeyStepState>>,
}

impl StepGuard {
    pub fn state(&mut self) -> &mut KeyStepState {
        self.state.as_mut().expect("the state is taken only on drop")
    }
}

impl Drop for StepGuard {
    fn drop(&mut self) {
        self.state = None;
        self.quorum.remove_if_idle(&self.key);
    }
}

/// The hold that a step ends.
#[derive(Debug, Clone, Copy)]
pub enum StepTarget<'a> {
    /// None: the step only takes a free key.
    FreeKey,
    /// The hold of a given owner, or of any owner.
    Hold(HoldSelector<'a>),
    /// The hold with exactly this value.
    Value(&'a [u8]),
    /// The hold with exactly this value, whose fence was too low. The new fence is above every fence that a majority knew.
    LowFence(&'a [u8]),
}

/// Selects the hold that a release ends.
#[derive(Debug, Clone, Copy)]
pub struct HoldSelector<'a> {
    /// `None` matches any owner.
    pub owner: Option<&'a [u8]>,
    /// `None` if the release names no fence.
    pub fence: Option<Fence>,
    /// This node's name and the highest fence it knows. A master that receives the release late keeps any grant that the node has made
    /// since.
    pub sender: (&'a str, u64),
}

/// One lock transition, as it is sent to every master.
#[derive(Debug, Clone, Copy)]
pub struct Step<'a> {
    pub target: StepTarget<'a>,
    /// Whether the key matches a lock rule.
    pub is_rule_key: bool,
    /// The full value to write, its lease in the encoding of `lua/turn.lua`, and its new fence (0 for none).
    pub new_value: Option<(&'a [u8], &'a str, u64)>,
    /// Whether the hold to end must exist. If so, a free key is not a vote for the new value.
    pub replaces: bool,
}

impl<'a> Step<'a> {
    /// Creates a step that ends a hold and writes nothing.
    pub fn without_write(target: StepTarget<'a>, is_rule_key: bool) -> Step<'a> {
        Step { target, is_rule_key, new_value: None, replaces: false }
    }
}

/// The masters that a request goes to, as indices in URL order.
pub type MasterIndices<'a> = &'a [usize];
pub const ALL_MASTERS: MasterIndices<'static> = &[0, 1, 2, 3, 4];

/// A master's index and its raw reply.
pub type IndexedReply = (usize, Result<Vec<u8>, CallError>);
/// Requests that masters have not answered yet.
pub type PendingReplies = FuturesUnordered<Pin<Box<dyn Future<Output = IndexedReply>>>>;

impl Quorum {
    /// Waits until this node has no other step in flight on `key`.
    pub async fn lock_key(self: &Arc<Self>, key: &LockKey) -> Result<StepGuard, StoreError> {
        let state = self.lock_key_states().entry(key.clone()).or_default().clone();
        let acquire_state = async {
            let mut state = state.lock_owned().await;
            for pending_step in &mut state.pending_steps {
                // A dropped sender also means that the step has finished.
                let _ = pending_step.wait_for(|is_settled| *is_settled).await;
            }
            state.pending_steps.clear();
            state
        };
        match tokio::time::timeout(REPLY_TIMEOUT, acquire_state).await {
            Ok(state) => Ok(StepGuard { quorum: self.clone(), key: key.clone(), state: Some(state) }),
            Err(_) => {
                self.remove_if_idle(key);
                Err(StoreError::NoMajority(format!(
                    "most masters of the quorum have not answered the previous request for '{key}'"
                )))
            }
        }
    }

    fn lock_key_states(&self) -> MutexGuard<'_, FastMap<LockKey, Arc<tokio::sync::Mutex<KeyStepState>>>> {
        self.key_states.lock()
    }

    fn remove_if_idle(&self, key: &LockKey) {
        let mut key_states = self.lock_key_states();
        let is_idle = |state: &Arc<tokio::sync::Mutex<KeyStepState>>| {
            Arc::strong_count(state) == 1 && state.try_lock().is_ok_and(|state| state.registered.is_none())
        };
        if key_states.get(key).is_some_and(is_idle) {
            key_states.remove(key);
        }
    }

    /// Sends `script` to the target masters concurrently.
    pub fn send_script<C: Caller>(
        &self,
        (masters, targets): (&[C], MasterIndices<'_>),
        script: &'static Script,
        keys: &[&[u8]],
        args: &[&[u8]],
    ) -> PendingReplies {
        let owned = |parts: &[&[u8]]| -> Rc<[Vec<u8>]> { parts.iter().map(|part| part.to_vec()).collect() };
        let (keys, args) = (owned(keys), owned(args));
        self.fan_out((masters, targets), move |master| {
            let (keys, args) = (keys.clone(), args.clone());
            // Wait for the link in the same way as a step, so that scripts and steps stay in order.
            on_current_run(master, move |master, _| async move {
                let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
                let keys: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
                script.run(&master, &keys, &args).await
            })
        })
    }

    /// Calls `send` for each target master. A stalled master fails immediately instead.
    pub fn fan_out<C: Caller, F>(
        &self,
        (masters, targets): (&[C], MasterIndices<'_>),
        send: impl Fn(C) -> F,
    ) -> PendingReplies
    where
        F: Future<Output = Result<Vec<u8>, CallError>> + 'static,
    {
        self.fan_out_indexed((masters, targets), |_, master| send(master))
    }

    /// Like [`Quorum::fan_out`], and also passes each master's index.
    pub fn fan_out_indexed<C: Caller, F>(
        &self,
        (masters, targets): (&[C], MasterIndices<'_>),
        send: impl Fn(usize, C) -> F,
    ) -> PendingReplies
    where
        F: Future<Output = Result<Vec<u8>, CallError>> + 'static,
    {
        let members = masters.iter().enumerate().filter(|(index, _)| targets.contains(index));
        let pending = members.map(|(index, master)| -> Pin<Box<dyn Future<Output = IndexedReply>>> {
            let Some(in_flight_guard) = self.in_flight.get(index).and_then(InFlightGuard::try_acquire) else {
                return Box::pin(async move { (index, Err(CallError::Unavailable("no reply".into()))) });
            };
            let pending = send(index, master.clone());
            Box::pin(async move {
                let _in_flight_guard = in_flight_guard;
                (index, pending.await)
            })
        });
        pending.collect()
    }

    /// Sends one step on `key` to each target master.
    pub fn send_step<C: Caller>(
        &self,
        (masters, targets): (&[C], MasterIndices<'_>),
        key: &LockKey,
        step: Step<'_>,
    ) -> PendingReplies {
        let (target_kind, target_value, fence, (node, known_fence)) = match step.target {
            StepTarget::FreeKey => ("", &b""[..], None, ("", 0)),
            StepTarget::Hold(HoldSelector { owner: Some(owner), fence, sender: known_fence }) => {
                ("owner", owner, fence, known_fence)
            }
            StepTarget::Hold(HoldSelector { owner: None, fence, sender: known_fence }) => {
                ("anybody", &b""[..], fence, known_fence)
            }
            StepTarget::Value(value) | StepTarget::LowFence(value) => ("value", value, None, ("", 0)),
        };
        let known_fence = known_fence.to_string();
        let restart_guard_ms = self.restart_guard_ms.load(Ordering::Relaxed);
        let (fence, guard) = (fence_arg(fence), restart_guard_ms.to_string());
        let (value, lease, next_fence) = step.new_value.unwrap_or_default();
        let next_fence = next_fence.to_string();
        let args: [&[u8]; 14] = [
            target_kind.as_bytes(),
            target_value,
            fence.as_bytes(),
            encode_flag(step.is_rule_key),
            value,
            lease.as_bytes(),
            next_fence.as_bytes(),
            b"",
            guard.as_bytes(),
            node.as_bytes(),
            known_fence.as_bytes(),
            encode_flag(matches!(step.target, StepTarget::LowFence(_))),
            b"",
            encode_flag(step.replaces),
        ];
        let keys: [&[u8]; 4] =
            [&key.name, companion::quorum_counter_key(key), companion::RUN_RECORD_KEY, &companion::low_fence_key(key)];
        let request = Rc::new((keys.map(<[u8]>::to_vec), args.map(<[u8]>::to_vec)));
        let (db, writes) = (key.db, step.new_value.is_some());
        self.fan_out_indexed((masters, targets), |index, master| {
            let (request, seen) = (request.clone(), self.runs_in_use.clone());
            on_current_run(master, move |master, run| async move {
                let guard_left = guard_left_ms(restart_guard_ms, &run).to_string();
                let (keys, mut args) =
                    (request.0.each_ref().map(Vec::as_slice), request.1.each_ref().map(Vec::as_slice));
                (args[RUN_ID_ARG_INDEX], args[GUARD_LEFT_ARG_INDEX]) = (run_id(&run), guard_left.as_bytes());
                let reply = BALLOT.run(&master, &keys, &args).await?;
                if writes
                    && !seen.contains((db, index), &run)
                    && matches!(
                        parse_ballot_reply(Ok(reply.clone())),
                        MasterResponse::Vote(Vote { new_run_id: None, .. })
                    )
                {
                    seen.publish((db, index), &master, &run);
                }
                Ok(reply)
            })
        })
    }

    /// Runs one step until the votes decide it. Returns the votes and the requests that are still outstanding.
    pub async fn run_ballot<C: Caller>(
        &self,
        (masters, targets): (&[C], MasterIndices<'_>),
        key: &LockKey,
        step: Step<'_>,
    ) -> (Votes, PendingReplies) {
        let mut pending = self.send_step((masters, targets), key, step);
        let mut votes = Votes::new(masters.len(), targets);
        let majority_reports = |votes: &Votes, target_state| {
            votes.count(|master_vote| master_vote.target_state == target_state) >= votes.majority()
        };
        collect_votes(&mut pending, &mut votes, parse_ballot_reply, |votes| {
            let is_done = match (step.new_value, step.replaces) {
                (None, _) => {
                    majority_reports(votes, TargetState::Matched) || majority_reports(votes, TargetState::Free)
                }
                (Some(_), true) => votes.has_replace_majority() || majority_reports(votes, TargetState::Free),
                (Some(_), false) => votes.has_write_majority(),
            };
            is_done || votes.has_majority_holder()
        })
        .await;
        (votes, pending)
    }

    /// Processes outstanding replies in the background, and undoes late writes of `value` unless it is still the key's current value. While
    /// a majority is outstanding, the next step on the key waits, because their late writes could undo it.
    pub fn process_late_replies<C: Caller>(
        self: &Arc<Self>,
        guard: &mut StepGuard,
        masters: &[C],
        mut pending: PendingReplies,
        value: &[u8],
    ) {
        let max_minority = (masters.len() - 1) / 2;
        if pending.is_empty() {
            return;
        }
        let (settled_tx, settled_rx) = watch::channel(pending.len() <= max_minority);
        if pending.len() > max_minority {
            guard.state().pending_steps.push(settled_rx);
        }
        let Some(state) = self.lock_key_states().get(&guard.key).cloned() else { return };
        let (quorum, key, value) = (self.clone(), guard.key.clone(), value.to_vec());
        let masters: Vec<C> = masters.to_vec();
        tokio::task::spawn_local(async move {
            let mut written = Vec::new();
            let mut late = Votes::new(masters.len(), ALL_MASTERS);
            while let Some((index, response)) = pending.next().await {
                late.0[index] = Some(parse_ballot_reply(response));
                if matches!(&late.0[index], Some(MasterResponse::Vote(Vote { is_written: true, .. }))) {
                    written.push(index);
                }
                if pending.len() > max_minority {
                    continue;
                }
                settled_tx.send_replace(true);
                for index in written.drain(..) {
                    let state = state.lock().await;
                    if state.current_value.as_deref() != Some(&*value) {
                        quorum.undo_write((&masters, &[index]), &key, &value).await;
                    }
                }
            }
            drop(state);
            quorum.remove_if_idle(&key);
            if late.new_run_ids().iter().any(Option::is_some) {
                quorum.bootstrap(&masters, key.db, &mut late).await;
            }
        });
    }

    /// Records the `value` of a failed step, which masters may have written without confirming it, and starts to undo it in the background.
    pub fn track_undelivered<C: Caller>(
        self: &Arc<Self>,
        masters: &[C],
        key: &LockKey,
        value: &[u8],
        lease_ms: Option<u64>,
    ) {
        let until = lease_ms.map(|ms| Instant::now() + Duration::from_millis(ms));
        let mut undelivered = self.undelivered.lock();
        undelivered.retain(|_, values| {
            values.retain(|(_, until)| until.is_none_or(|until| until > Instant::now()));
            !values.is_empty()
        });
        if undelivered.len() < MAX_UNDELIVERED_KEYS {
            undelivered.entry(key.clone()).or_default().push((value.into(), until));
        }
        let (quorum, masters, key, value) = (self.clone(), masters.to_vec(), key.clone(), value.to_vec());
        tokio::task::spawn_local(async move {
            quorum.undo_write((&masters, ALL_MASTERS), &key, &value).await;
        });
    }

    /// Whether `value` comes from a failed step of this node and is not yet known to be deleted.
    pub fn is_undelivered(&self, key: &LockKey, value: &[u8]) -> bool {
        let undelivered = self.undelivered.lock();
        undelivered.get(key).is_some_and(|values| values.iter().any(|(undelivered, _)| **undelivered == *value))
    }

    /// Deletes this node's undelivered values for `key`. The next step would otherwise mistake one for a hold, although its fence may be
    /// lower than fences already returned to clients.
    pub async fn undo_undelivered<C: Caller>(&self, masters: &[C], key: &LockKey) {
        let undelivered = self.undelivered.lock().get(key).cloned();
        for (value, _) in undelivered.unwrap_or_default() {
            let (votes, _) = self
                .run_ballot((masters, ALL_MASTERS), key, Step::without_write(StepTarget::Value(&value), true))
                .await;
            if votes.count(|master_vote| {
                master_vote
                    .previous
                    .as_ref()
                    .is_none_or(|held| held.value != value || master_vote.target_state == TargetState::Matched)
            }) < votes.majority()
            {
                continue;
            }
            let mut undelivered = self.undelivered.lock();
            if let Some(values) = undelivered.get_mut(key) {
                values.retain(|(other, _)| *other != value);
                if values.is_empty() {
                    undelivered.remove(key);
                }
            }
        }
    }

    /// Deletes `value` on each target master that still has it. Returns whether all of them confirmed that it is gone.
    pub async fn undo_write<C: Caller>(
        &self,
        (masters, targets): (&[C], MasterIndices<'_>),
        key: &LockKey,
        value: &[u8],
    ) -> bool {
        let (votes, _) =
            self.run_ballot((masters, targets), key, Step::without_write(StepTarget::Value(value), true)).await;
        let is_gone = |master_vote: &Vote| {
            master_vote.target_state == TargetState::Matched
                || master_vote.previous.as_ref().is_none_or(|held| *held.value != *value)
        };
        votes.count(is_gone) == targets.len().min(masters.len())
    }
}

/// Collects replies until `is_decided` is true, all masters have replied or the timeout expires.
pub async fn collect_votes(
    pending: &mut PendingReplies,
    votes: &mut Votes,
    parse_vote_reply: impl Fn(Result<Vec<u8>, CallError>) -> MasterResponse,
    is_decided: impl Fn(&Votes) -> bool,
) {
    let mut deadline = pin!(tokio::time::sleep(REPLY_TIMEOUT));
    poll_fn(|cx| {
        // Drain all ready replies first. This polls, and therefore sends, every request before a decision is made.
        loop {
            match pending.poll_next_unpin(cx) {
                Poll::Ready(Some((index, response))) => votes.0[index] = Some(parse_vote_reply(response)),
                Poll::Ready(None) => return Poll::Ready(()),
                Poll::Pending => break,
            }
        }
        if is_decided(votes) { Poll::Ready(()) } else { deadline.as_mut().poll(cx) }
    })
    .await;
}

/// Waits for all replies until the timeout, and returns them indexed by master.
pub async fn collect_replies(mut pending: PendingReplies, masters: usize) -> Vec<Option<Reply>> {
    let mut replies: Vec<Option<Reply>> = (0..masters).map(|_| None).collect();
    let receive_all = async {
        while let Some((index, response)) = pending.next().await {
            replies[index] = response.ok().and_then(|raw| Reply::parse(&raw));
        }
    };
    let _ = tokio::time::timeout(REPLY_TIMEOUT, receive_all).await;
    replies
}

/// Parses one master's reply to `lua/ballot.lua`.
fn parse_ballot_reply(response: Result<Vec<u8>, CallError>) -> MasterResponse {
    let Ok(raw) = response else { return MasterResponse::Silent };
    let parts = match Reply::parse(&raw) {
        Some(Reply::Error(line)) => return classify_error(line),
        Some(Reply::Array(parts)) => parts,
        _ => {
            return MasterResponse::Refused(
                "ERR unexpected reply to a lock script; is every master a Redis or Valkey?".into(),
            );
        }
    };
    let [
        Reply::Integer(target_code),
        Reply::Text(value),
        Reply::Integer(left),
        Reply::Integer(is_written),
        Reply::Integer(fence_max),
        Reply::Integer(guard_left_ms),
        Reply::Text(new_run_id),
    ] = parts.as_slice()
    else {
        return MasterResponse::Refused(
            "ERR unexpected reply to a lock script; is every master a Redis or Valkey?".into(),
        );
    };
    let number = |number: i64| u64::try_from(number).unwrap_or(0);
    MasterResponse::Vote(Vote {
        target_state: parse_target_state(*target_code),
        previous: (*left != -2)
            .then(|| HeldLock { value: value.as_slice().into(), left_ms: u64::try_from(*left).ok() }),
        is_written: *is_written == 1,
        max_fence: number(*fence_max),
        guard_left_ms: number(*guard_left_ms),
        new_run_id: (!new_run_id.is_empty()).then(|| String::from_utf8_lossy(new_run_id).into()),
    })
}

/// Classifies an error reply. A transient error, such as from a loading, busy or demoted master, counts as no reply.
pub fn classify_error(line: String) -> MasterResponse {
    const TRANSIENT_ERRORS: [&str; 6] = ["LOADING", "READONLY", "MASTERDOWN", "BUSY", "MISCONF", "NOREPLICAS"];
    let is_transient = line.split(' ').next().is_some_and(|code| TRANSIENT_ERRORS.contains(&code));
    if is_transient { MasterResponse::Silent } else { MasterResponse::Refused(line) }
}

/// Parses a script's result code for the targeted hold.
pub fn parse_target_state(number: i64) -> TargetState {
    match number {
        1 => TargetState::Matched,
        -1 => TargetState::Free,
        -2 => TargetState::Data,
        _ => TargetState::OtherHold,
    }
}

/// Counts one request in flight on a master until it is dropped.
struct InFlightGuard(Arc<AtomicUsize>);

impl InFlightGuard {
    fn try_acquire(count: &Arc<AtomicUsize>) -> Option<InFlightGuard> {
        if count.load(Ordering::Relaxed) >= MAX_IN_FLIGHT {
            return None;
        }
        count.fetch_add(1, Ordering::Relaxed);
        Some(InFlightGuard(count.clone()))
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
