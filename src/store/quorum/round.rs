//! Sends a step to all masters concurrently, and finishes as soon as enough of them have replied. Late replies are still processed, and
//! late writes that belong to no grant are undone.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::Instant;

use super::client_keys::RoutingState;
use super::runs::{SeenInUse, guard_left_ms, on_current_run, run_id};
use super::turn::NodeWaiter;
use super::votes::{EndedHold, Vote, Votes, Word};
use crate::domain::{FastMap, Fence, LockKey};
use crate::store::reply::Reply;
use crate::store::script::{BALLOT, Script};
use crate::store::{Held, StoreError, companion, fence_arg, flag};
use crate::upstream::call::{CallError, Caller};

/// How long a step waits for the masters' replies.
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// Maximum number of keys with tracked undelivered values. Beyond that, such values are left to expire.
const UNTOLD_MAX: usize = 4096;
/// A master with this many requests in flight is considered stalled, and gets no more.
const UNDER_WAY_MAX: usize = 4096;
/// The number of masters in the largest supported quorum.
pub const MEMBERS_MAX: usize = 5;
/// Indices of the two `lua/ballot.lua` arguments that differ per master: the run ID and the remaining restart guard.
const RUN_ID_AT: usize = 7;
const GUARD_LEFT_AT: usize = 12;

/// This node's state for a quorum upstream.
#[derive(Debug, Default)]
pub struct Quorum {
    spots: Mutex<FastMap<LockKey, Arc<tokio::sync::Mutex<Spot>>>>,
    /// How long the votes of a restarted master are ignored.
    pub guard_ms: AtomicU64,
    pub(super) seen_in_use: Arc<SeenInUse>,
    under_way: [Arc<AtomicUsize>; MEMBERS_MAX],
    /// Values from failed steps that may remain on masters whose replies were lost, by key. No client was granted them. They are tracked
    /// until their lease ends.
    untold: Mutex<FastMap<LockKey, Vec<UntoldValue>>>,
    /// The source of clients' scripts, by SHA1 digest.
    pub(super) scripts: Mutex<HashMap<Vec<u8>, Arc<[u8]>>>,
    pub(super) routing: RoutingState,
}

/// A value that no client was granted, and its expiry if it has one.
type UntoldValue = (Arc<[u8]>, Option<Instant>);

/// Per-key state, kept while a step is in flight or the key has a waiter.
#[derive(Debug, Default)]
pub struct Spot {
    /// This node's best waiter.
    pub registered: Option<NodeWaiter>,
    /// The value that the last step left in the key; `None` if the key has no value from this node.
    pub stands: Option<Arc<[u8]>>,
    /// One receiver for each step that a majority has not answered, and that may therefore still run. It turns `true` once enough masters
    /// have replied.
    settles: Vec<watch::Receiver<bool>>,
}

/// The exclusive right to run a step on a key from this node. Dropping the guard lets the next step proceed.
pub struct StepPlace {
    quorum: Arc<Quorum>,
    pub key: LockKey,
    spot: Option<OwnedMutexGuard<Spot>>,
}

impl StepPlace {
    pub fn spot(&mut self) -> &mut Spot {
        self.spot.as_mut().expect("the state is taken only on drop")
    }
}

impl Drop for StepPlace {
    fn drop(&mut self) {
        self.spot = None;
        self.quorum.forget_idle(&self.key);
    }
}

/// The hold that a step ends.
#[derive(Debug, Clone, Copy)]
pub enum Ends<'a> {
    /// None: the step only takes a free key.
    Nothing,
    /// The hold of a given owner, or of any owner.
    Hold(Release<'a>),
    /// The hold with exactly this value.
    Value(&'a [u8]),
    /// The hold with exactly this value, whose fence was too low. The new fence is above every fence that a majority knew.
    LowFence(&'a [u8]),
}

/// Selects the hold that a release ends.
#[derive(Debug, Clone, Copy)]
pub struct Release<'a> {
    /// `None` matches any owner.
    pub owner: Option<&'a [u8]>,
    /// `None` if the release names no fence.
    pub fence: Option<Fence>,
    /// This node's name and the highest fence it knows. A master that receives the release late keeps any grant that the node has made
    /// since.
    pub known: (&'a str, u64),
}

/// One lock transition, as it is sent to every master.
#[derive(Debug, Clone, Copy)]
pub struct Step<'a> {
    pub ends: Ends<'a>,
    /// Whether the key matches a lock rule.
    pub is_rule_key: bool,
    /// The full value to write, its lease in the encoding of `lua/turn.lua`, and its new fence (0 for none).
    pub next: Option<(&'a [u8], &'a str, u64)>,
    /// Whether the hold to end must exist. If so, a free key is not a vote for the new value.
    pub replaces: bool,
}

impl<'a> Step<'a> {
    /// Creates a step that ends a hold and writes nothing.
    pub fn ending(ends: Ends<'a>, is_rule_key: bool) -> Step<'a> {
        Step { ends, is_rule_key, next: None, replaces: false }
    }
}

/// The masters that a request goes to, as indices in URL order.
pub type Whom<'a> = &'a [usize];
pub const ALL: Whom<'static> = &[0, 1, 2, 3, 4];

/// A master's index and its raw reply.
pub type SaidByMaster = (usize, Result<Vec<u8>, CallError>);
/// Requests that masters have not answered yet.
pub type Outstanding = FuturesUnordered<Pin<Box<dyn Future<Output = SaidByMaster>>>>;

impl Quorum {
    /// Waits until this node has no other step in flight on `key`.
    pub async fn enter(self: &Arc<Self>, key: &LockKey) -> Result<StepPlace, StoreError> {
        let spot = self.open().entry(key.clone()).or_default().clone();
        let entering = async {
            let mut spot = spot.lock_owned().await;
            for settles in &mut spot.settles {
                // A dropped sender also means that the step has finished.
                let _ = settles.wait_for(|is_settled| *is_settled).await;
            }
            spot.settles.clear();
            spot
        };
        match tokio::time::timeout(ANSWER_MAX, entering).await {
            Ok(spot) => Ok(StepPlace { quorum: self.clone(), key: key.clone(), spot: Some(spot) }),
            Err(_) => {
                self.forget_idle(key);
                Err(StoreError::NoMajority(format!(
                    "most masters of the quorum have not answered the previous request for '{key}'"
                )))
            }
        }
    }

    fn open(&self) -> std::sync::MutexGuard<'_, FastMap<LockKey, Arc<tokio::sync::Mutex<Spot>>>> {
        self.spots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn forget_idle(&self, key: &LockKey) {
        let mut spots = self.open();
        let is_idle = |spot: &Arc<tokio::sync::Mutex<Spot>>| {
            Arc::strong_count(spot) == 1 && spot.try_lock().is_ok_and(|spot| spot.registered.is_none())
        };
        if spots.get(key).is_some_and(is_idle) {
            spots.remove(key);
        }
    }

    /// Sends `script` to the target masters concurrently.
    pub fn ask_all<C: Caller>(
        &self,
        (masters, whom): (&[C], Whom<'_>),
        script: &'static Script,
        keys: &[&[u8]],
        args: &[&[u8]],
    ) -> Outstanding {
        let owned = |words: &[&[u8]]| -> Rc<[Vec<u8>]> { words.iter().map(|word| word.to_vec()).collect() };
        let (keys, args) = (owned(keys), owned(args));
        self.each((masters, whom), move |master| {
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
    pub fn each<C: Caller, F>(&self, (masters, whom): (&[C], Whom<'_>), ask: impl Fn(C) -> F) -> Outstanding
    where
        F: Future<Output = Result<Vec<u8>, CallError>> + 'static,
    {
        self.each_numbered((masters, whom), |_, master| ask(master))
    }

    /// Like [`Quorum::fan_out`], and also passes each master's index.
    pub fn each_numbered<C: Caller, F>(
        &self,
        (masters, whom): (&[C], Whom<'_>),
        ask: impl Fn(usize, C) -> F,
    ) -> Outstanding
    where
        F: Future<Output = Result<Vec<u8>, CallError>> + 'static,
    {
        let members = masters.iter().enumerate().filter(|(at, _)| whom.contains(at));
        let asked = members.map(|(at, master)| -> Pin<Box<dyn Future<Output = SaidByMaster>>> {
            let Some(one) = self.under_way.get(at).and_then(OneMore::of) else {
                return Box::pin(async move { (at, Err(CallError::Unavailable("no reply".into()))) });
            };
            let asked = ask(at, master.clone());
            Box::pin(async move {
                let _one = one;
                (at, asked.await)
            })
        });
        asked.collect()
    }

    /// Sends one step on `key` to each target master.
    pub fn ask_step<C: Caller>(&self, (masters, whom): (&[C], Whom<'_>), key: &LockKey, step: Step<'_>) -> Outstanding {
        let (what, whose, fence, (node, known)) = match step.ends {
            Ends::Nothing => ("", &b""[..], None, ("", 0)),
            Ends::Hold(Release { owner: Some(owner), fence, known }) => ("owner", owner, fence, known),
            Ends::Hold(Release { owner: None, fence, known }) => ("anybody", &b""[..], fence, known),
            Ends::Value(value) | Ends::LowFence(value) => ("value", value, None, ("", 0)),
        };
        let known = known.to_string();
        let guard_ms = self.guard_ms.load(Ordering::Relaxed);
        let (fence, guard) = (fence_arg(fence), guard_ms.to_string());
        let (value, lease, next_fence) = step.next.unwrap_or_default();
        let next_fence = next_fence.to_string();
        let args: [&[u8]; 14] = [
            what.as_bytes(),
            whose,
            fence.as_bytes(),
            flag(step.is_rule_key),
            value,
            lease.as_bytes(),
            next_fence.as_bytes(),
            b"",
            guard.as_bytes(),
            node.as_bytes(),
            known.as_bytes(),
            flag(matches!(step.ends, Ends::LowFence(_))),
            b"",
            flag(step.replaces),
        ];
        let keys: [&[u8]; 4] = [&key.name, companion::shared_counter(key), companion::LIFE, &companion::low_fence(key)];
        let request = Rc::new((keys.map(<[u8]>::to_vec), args.map(<[u8]>::to_vec)));
        let (db, writes) = (key.db, step.next.is_some());
        self.each_numbered((masters, whom), |at, master| {
            let (request, seen) = (request.clone(), self.seen_in_use.clone());
            on_current_run(master, move |master, run| async move {
                let guard_left = guard_left_ms(guard_ms, &run).to_string();
                let (keys, mut args) =
                    (request.0.each_ref().map(Vec::as_slice), request.1.each_ref().map(Vec::as_slice));
                (args[RUN_ID_AT], args[GUARD_LEFT_AT]) = (run_id(&run), guard_left.as_bytes());
                let reply = BALLOT.run(&master, &keys, &args).await?;
                if writes
                    && !seen.contains((db, at), &run)
                    && matches!(vote(Ok(reply.clone())), Word::Vote(Vote { newborn: None, .. }))
                {
                    seen.publish((db, at), &master, &run);
                }
                Ok(reply)
            })
        })
    }

    /// Runs one step until the votes decide it. Returns the votes and the requests that are still outstanding.
    pub async fn ballot<C: Caller>(
        &self,
        (masters, whom): (&[C], Whom<'_>),
        key: &LockKey,
        step: Step<'_>,
    ) -> (Votes, Outstanding) {
        let mut asked = self.ask_step((masters, whom), key, step);
        let mut votes = Votes::of(masters.len(), whom);
        let most_say = |votes: &Votes, how| votes.count(|vote| vote.ended == how) >= votes.most();
        gather(&mut asked, &mut votes, vote, |votes| {
            let is_done = match (step.next, step.replaces) {
                (None, _) => most_say(votes, EndedHold::Yes) || most_say(votes, EndedHold::Nobody),
                (Some(_), true) => votes.have_replaced() || most_say(votes, EndedHold::Nobody),
                (Some(_), false) => votes.have_won(),
            };
            is_done || votes.are_lost()
        })
        .await;
        (votes, asked)
    }

    /// Processes outstanding replies in the background, and undoes late writes of `value` unless it is still the key's current value. While
    /// a majority is outstanding, the next step on the key waits, because their late writes could undo it.
    pub fn hear_late<C: Caller>(
        self: &Arc<Self>,
        place: &mut StepPlace,
        masters: &[C],
        mut asked: Outstanding,
        value: &[u8],
    ) {
        let few = (masters.len() - 1) / 2;
        if asked.is_empty() {
            return;
        }
        let (settled, settles) = watch::channel(asked.len() <= few);
        if asked.len() > few {
            place.spot().settles.push(settles);
        }
        let Some(spot) = self.open().get(&place.key).cloned() else { return };
        let (quorum, key, value) = (self.clone(), place.key.clone(), value.to_vec());
        let masters: Vec<C> = masters.to_vec();
        tokio::task::spawn_local(async move {
            let mut written = Vec::new();
            let mut late = Votes::of(masters.len(), ALL);
            while let Some((at, said)) = asked.next().await {
                late.0[at] = Some(vote(said));
                if matches!(&late.0[at], Some(Word::Vote(Vote { is_written: true, .. }))) {
                    written.push(at);
                }
                if asked.len() > few {
                    continue;
                }
                settled.send_replace(true);
                for at in written.drain(..) {
                    let spot = spot.lock().await;
                    if spot.stands.as_deref() != Some(&*value) {
                        quorum.take_back((&masters, &[at]), &key, &value).await;
                    }
                }
            }
            drop(spot);
            quorum.forget_idle(&key);
            if late.newborn().iter().any(Option::is_some) {
                quorum.founds(&masters, key.db, &mut late).await;
            }
        });
    }

    /// Records the `value` of a failed step, which masters may have written without confirming it, and starts to undo it in the background.
    pub fn is_untold<C: Caller>(self: &Arc<Self>, masters: &[C], key: &LockKey, value: &[u8], lease_ms: Option<u64>) {
        let until = lease_ms.map(|ms| Instant::now() + Duration::from_millis(ms));
        let mut untold = self.untold.lock().unwrap_or_else(PoisonError::into_inner);
        untold.retain(|_, values| {
            values.retain(|(_, until)| until.is_none_or(|until| until > Instant::now()));
            !values.is_empty()
        });
        if untold.len() < UNTOLD_MAX {
            untold.entry(key.clone()).or_default().push((value.into(), until));
        }
        let (quorum, masters, key, value) = (self.clone(), masters.to_vec(), key.clone(), value.to_vec());
        tokio::task::spawn_local(async move {
            quorum.take_back((&masters, ALL), &key, &value).await;
        });
    }

    /// Whether `value` comes from a failed step of this node and is not yet known to be deleted.
    pub fn told_nobody(&self, key: &LockKey, value: &[u8]) -> bool {
        let untold = self.untold.lock().unwrap_or_else(PoisonError::into_inner);
        untold.get(key).is_some_and(|values| values.iter().any(|(untold, _)| **untold == *value))
    }

    /// Deletes this node's undelivered values for `key`. The next step would otherwise mistake one for a hold, although its fence may be
    /// lower than fences already returned to clients.
    pub async fn forget_untold<C: Caller>(&self, masters: &[C], key: &LockKey) {
        let untold = self.untold.lock().unwrap_or_else(PoisonError::into_inner).get(key).cloned();
        for (value, _) in untold.unwrap_or_default() {
            let (votes, _) = self.ballot((masters, ALL), key, Step::ending(Ends::Value(&value), true)).await;
            if votes
                .count(|vote| vote.held.as_ref().is_none_or(|held| held.value != value || vote.ended == EndedHold::Yes))
                < votes.most()
            {
                continue;
            }
            let mut untold = self.untold.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(values) = untold.get_mut(key) {
                values.retain(|(other, _)| *other != value);
                if values.is_empty() {
                    untold.remove(key);
                }
            }
        }
    }

    /// Deletes `value` on each target master that still has it. Returns whether all of them confirmed that it is gone.
    pub async fn take_back<C: Caller>(&self, (masters, whom): (&[C], Whom<'_>), key: &LockKey, value: &[u8]) -> bool {
        let (votes, _) = self.ballot((masters, whom), key, Step::ending(Ends::Value(value), true)).await;
        let is_gone =
            |vote: &Vote| vote.ended == EndedHold::Yes || vote.held.as_ref().is_none_or(|held| *held.value != *value);
        votes.count(is_gone) == whom.len().min(masters.len())
    }
}

/// Collects replies until `is_decided` is true, all masters have replied or the timeout expires.
pub async fn gather(
    asked: &mut Outstanding,
    votes: &mut Votes,
    read: impl Fn(Result<Vec<u8>, CallError>) -> Word,
    is_decided: impl Fn(&Votes) -> bool,
) {
    let mut too_late = pin!(tokio::time::sleep(ANSWER_MAX));
    poll_fn(|cx| {
        // Drain all ready replies first. This polls, and therefore sends, every request before a decision is made.
        loop {
            match asked.poll_next_unpin(cx) {
                Poll::Ready(Some((at, said))) => votes.0[at] = Some(read(said)),
                Poll::Ready(None) => return Poll::Ready(()),
                Poll::Pending => break,
            }
        }
        if is_decided(votes) { Poll::Ready(()) } else { too_late.as_mut().poll(cx) }
    })
    .await;
}

/// Waits for all replies until the timeout, and returns them indexed by master.
pub async fn answers(mut asked: Outstanding, masters: usize) -> Vec<Option<Reply>> {
    let mut answers: Vec<Option<Reply>> = (0..masters).map(|_| None).collect();
    let hears = async {
        while let Some((at, said)) = asked.next().await {
            answers[at] = said.ok().and_then(|raw| Reply::read(&raw));
        }
    };
    let _ = tokio::time::timeout(ANSWER_MAX, hears).await;
    answers
}

/// Parses one master's reply to `lua/ballot.lua`.
fn vote(said: Result<Vec<u8>, CallError>) -> Word {
    let Ok(raw) = said else { return Word::Silent };
    let parts = match Reply::read(&raw) {
        Some(Reply::Error(line)) => return refused(line),
        Some(Reply::Array(parts)) => parts,
        _ => {
            return Word::Refused("ERR unexpected reply to a lock script; is every master a Redis or Valkey?".into());
        }
    };
    let [
        Reply::Integer(ended),
        Reply::Text(value),
        Reply::Integer(left),
        Reply::Integer(is_written),
        Reply::Integer(fence_max),
        Reply::Integer(counts_in_ms),
        Reply::Text(newborn),
    ] = parts.as_slice()
    else {
        return Word::Refused("ERR unexpected reply to a lock script; is every master a Redis or Valkey?".into());
    };
    let number = |number: i64| u64::try_from(number).unwrap_or(0);
    Word::Vote(Vote {
        ended: ended_by(*ended),
        held: (*left != -2).then(|| Held { value: value.as_slice().into(), left_ms: u64::try_from(*left).ok() }),
        is_written: *is_written == 1,
        fence_max: number(*fence_max),
        counts_in_ms: number(*counts_in_ms),
        newborn: (!newborn.is_empty()).then(|| String::from_utf8_lossy(newborn).into()),
    })
}

/// Classifies an error reply. A transient error, such as from a loading, busy or demoted master, counts as no reply.
pub fn refused(line: String) -> Word {
    const PASSING: [&str; 6] = ["LOADING", "READONLY", "MASTERDOWN", "BUSY", "MISCONF", "NOREPLICAS"];
    let is_passing = line.split(' ').next().is_some_and(|code| PASSING.contains(&code));
    if is_passing { Word::Silent } else { Word::Refused(line) }
}

/// Parses a script's result code for the targeted hold.
pub fn ended_by(number: i64) -> EndedHold {
    match number {
        1 => EndedHold::Yes,
        -1 => EndedHold::Nobody,
        -2 => EndedHold::Data,
        _ => EndedHold::Another,
    }
}

/// Counts one request in flight on a master until it is dropped.
struct OneMore(Arc<AtomicUsize>);

impl OneMore {
    fn of(count: &Arc<AtomicUsize>) -> Option<OneMore> {
        if count.load(Ordering::Relaxed) >= UNDER_WAY_MAX {
            return None;
        }
        count.fetch_add(1, Ordering::Relaxed);
        Some(OneMore(count.clone()))
    }
}

impl Drop for OneMore {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
