//! One forwarded command between the reads of its keys. The client gets its reply after them, so it cannot act on an effect that Lockgate
//! does not know yet.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, OptionFuture, try_join_all};
use lockgate_core::detect::KeyScope;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::fair::{KeyKind, KeyProbe, ScriptDigest};
use lockgate_locks::events::{GrantKind, Granted, HoldChange};
use lockgate_locks::holds::{Deletion, Deletions, Holds, RecordedLease};
use lockgate_locks::queue_driver::QueueDriver;
use lockgate_node::Node;
use lockgate_node::hold_id::{HoldId, token_hold_key};
use lockgate_recovery::RecoveryPeers;
use lockgate_store::StoreError;
use lockgate_store::forwarded::{
    DryRecorder, HoldEvidence, KeyChange, KeyRead, ObservedKey, ObservedWrite, ReadReplies, WriteEffect,
};
use lockgate_store::probe::ProbeRequest;
use lockgate_store::recovery::Access;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::epoch::WriteEpoch;
use lockgate_upstream::link::{Link, ReplyLoss};
use lockgate_upstream::router::Router;

use super::command::WriteKind;
use super::writing_scripts::WritingScripts;
use crate::admission::Stops;
use crate::detection::{DetectionTable, Learner, LearningCall, has_filled};
use crate::fair::{FairKeys, ScriptAttempt, apply_write, record_script_holder};

const RECOVERY_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The command tries to take one of its keys.
#[derive(Clone, Copy)]
pub(super) struct KeyAttempt {
    pub stops: Stops,
    pub is_set_nx: bool,
}

/// The components that learn what a forwarded command has done.
pub struct EffectTargets {
    pub node: Arc<Node>,
    pub holds: Arc<Holds>,
    pub deletions: Arc<Deletions>,
    pub fair: Arc<FairKeys>,
    pub learner: Arc<Learner>,
    pub detection_table: Arc<DetectionTable>,
    pub queue_driver: Arc<QueueDriver>,
    pub recovery_peers: Arc<RecoveryPeers>,
    pub writing_scripts: WritingScripts,
}

/// Whether a command can give its client the lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum GrantAbility {
    Never,
    /// The command is a script. If the key already has one of the script's tokens, it only extends or releases the lock.
    UnlessHeld,
    Maybe,
}

/// Why a key is read.
pub(super) struct KeyInterest {
    pub scope: KeyScope,
    /// Some node may have a hold on the key as a string.
    pub may_change_hold: bool,
    /// The key may be a lock, so its state goes into the ledger.
    pub is_recorded: bool,
    /// The value of this node's hold.
    pub own_value: Option<Arc<[u8]>>,
    /// The lease of this node's `LOCK.*` hold before the command was sent.
    pub own_lease: Option<RecordedLease>,
    /// The key has pollers, or the token of a lock script.
    pub has_fair_state: bool,
    /// The call of a lock script that tries to take the key, and the index of its token.
    pub attempt: Option<(usize, Box<ScriptAttempt>)>,
    /// The index of the token with which a lock script may take this key besides its first.
    pub further_token: Option<usize>,
    /// Set if a freeze or a restart guard can stop the command for this key.
    pub taking: Option<KeyAttempt>,
    pub learning: Option<Learning>,
    pub grants: GrantAbility,
    /// The hash of the command's script, unless the script is [known to write](WritingScripts).
    pub unproven_script: Option<u64>,
}

impl KeyInterest {
    pub fn new(scope: KeyScope) -> KeyInterest {
        KeyInterest {
            scope,
            may_change_hold: false,
            is_recorded: false,
            own_value: None,
            own_lease: None,
            has_fair_state: false,
            attempt: None,
            further_token: None,
            taking: None,
            learning: None,
            grants: GrantAbility::Never,
            unproven_script: None,
        }
    }
}

/// The script, function or command of a call that may show a lock.
pub(super) struct Learning {
    pub name_hash: u64,
    pub digest: ScriptDigest,
    /// The numbers among the arguments of a script.
    pub numbers: Option<Vec<(u8, u64)>>,
    pub further_keys: Vec<LockKey>,
    /// The text of the script shows a release or an extension, so the call is evidence even if it comes too late.
    pub counts_if_late: bool,
}

/// Everything about a command that the store's reads do not need.
pub(super) struct Interests {
    pub targets: Arc<EffectTargets>,
    pub client: Arc<EventClient>,
    pub keys: Vec<KeyInterest>,
    /// The possible tokens, with their indexes among the arguments.
    tokens: Vec<(u8, Arc<[u8]>)>,
    /// The command is of a kind that libraries release with.
    is_release: bool,
}

pub struct Observation {
    pub(super) write: ObservedWrite,
    pub(super) interests: Interests,
    subject: Subject,
    pub(super) lock_use: LockUse,
}

/// What a command does, as far as its request shows that.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockUse {
    /// It tries to take its only key.
    Acquire,
    /// It ends a hold on its only key, or at most extends that hold.
    Release,
    /// It tries to take several keys, or does something else to the hold whose token it has.
    Other,
    /// Its keys may have data.
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Write,
    /// A write that only deletes its keys.
    Deletion,
    /// The command only waits for the recovery, so that a holder does not find its lock missing.
    Read,
    WholeDatabase,
}

impl Observation {
    pub(super) fn new(
        targets: Arc<EffectTargets>,
        client: Arc<EventClient>,
        keys: Vec<(ObservedKey, KeyInterest)>,
        tokens: Vec<(u8, Arc<[u8]>)>,
        kind: WriteKind,
    ) -> Observation {
        let is_release = matches!(kind, WriteKind::Delete | WriteKind::Script | WriteKind::Conditional);
        let (keys, interests) = keys.into_iter().unzip();
        let write = ObservedWrite { keys, tokens: tokens.iter().map(|(_, token)| token.clone()).collect() };
        let interests = Interests { targets, client, keys: interests, tokens, is_release };
        Observation {
            write,
            interests,
            subject: if kind == WriteKind::Delete { Subject::Deletion } else { Subject::Write },
            lock_use: LockUse::Unknown,
        }
    }

    pub fn key_count(&self) -> usize {
        self.write.keys.len()
    }

    pub fn lock_use(&self) -> LockUse {
        self.lock_use
    }

    pub fn key_hashes(&self) -> impl Iterator<Item = u64> {
        self.write.keys.iter().map(|key| key.key.cached_hash())
    }

    /// Observes a command that changes whole databases. Every node then reads all its locks again.
    pub(super) fn of_whole_database(targets: Arc<EffectTargets>, client: Arc<EventClient>) -> Observation {
        Observation {
            subject: Subject::WholeDatabase,
            ..Observation::new(targets, client, Vec::new(), Vec::new(), WriteKind::Other)
        }
    }

    pub(super) fn of_read(targets: Arc<EffectTargets>, client: Arc<EventClient>, key: LockKey) -> Observation {
        let keys = vec![(
            ObservedKey::unread(key),
            KeyInterest { is_recorded: true, ..KeyInterest::new(KeyScope::Unmatched) },
        )];
        Observation { subject: Subject::Read, ..Observation::new(targets, client, keys, Vec::new(), WriteKind::Other) }
    }

    /// Whether nothing remains to be done once the masters have recovered.
    pub fn is_read(&self) -> bool {
        self.subject == Subject::Read
    }

    /// Whether the command may run on a master whose recovery has failed with `error`. A later recovery may undo the command, so an
    /// ordinary write may run only after a permanent refusal other than a lack of memory. A read may always run, and so may a deletion,
    /// which is what frees a full master.
    pub fn may_run_without_recovery(&self, error: &StoreError) -> bool {
        self.subject != Subject::Write || (error.is_permanent_refusal() && !error.is_out_of_memory())
    }

    /// Whether the command is a script that may only read. A pause of writes must then not hold it back.
    pub fn may_only_read(&self) -> bool {
        self.subject == Subject::Write
            && self
                .interests
                .keys
                .iter()
                .all(|key| key.unproven_script.is_some() || key.learning.is_some() && !key.is_recorded)
    }

    /// Whether the command can be [sent](Self::send) together with its reads.
    pub fn can_be_pipelined(&self) -> bool {
        self.subject != Subject::WholeDatabase
    }

    /// Whether an epoch has admitted the command. The reply to such a write may be settled after later ones have arrived.
    pub fn is_admitted(&self) -> bool {
        self.epochs().next().is_some()
    }

    /// The epochs that have admitted the command.
    pub fn epochs(&self) -> impl Iterator<Item = &WriteEpoch> {
        self.write.keys.iter().filter_map(|key| key.epoch.as_ref())
    }

    /// Whether the command tries to take a lock, and counts as held back after it has waited since then.
    pub fn is_attempt_held_back_since(&self, since: tokio::time::Instant) -> bool {
        self.interests.keys.iter().any(|key| key.attempt.is_some())
            && self.interests.targets.node.store.is_held_back_since(since)
    }

    /// The indexes of the keys whose effect goes into the lease registry.
    fn leased_keys(&self) -> Vec<usize> {
        let leases = self.interests.targets.node.store.leases();
        let has_leases = leases.is_recording() && (leases.is_in_use() || leases.has_peers());
        let is_kept = |at: usize| has_leases || self.write.keys[at].hold_evidence.is_some();
        (0..self.write.keys.len()).filter(|at| is_kept(*at) && self.interests.keys[*at].is_recorded).collect()
    }

    /// Returns whether the masters of the locks among the keys are known to have recovered, so that the command may be sent.
    pub fn find_open_epochs(&mut self, service: &LinkCaller) -> bool {
        self.leased_keys().into_iter().all(|at| {
            let key = &mut self.write.keys[at];
            let known = key.epoch.take().filter(|epoch| epoch.is_open() && !epoch.has_ended_for(&key.key.name));
            key.epoch = self.interests.targets.node.store.recovery_store().open_epoch(service, &key.key.name).or(known);
            key.epoch.is_some()
        })
    }

    /// Resolves when those masters have recovered. One that is unavailable is waited for as long as any forwarded command would wait.
    pub fn wait_for_recovery<'a>(&'a mut self, service: &'a LinkCaller) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let targets = self.interests.targets.clone();
            let store = targets.node.store.recovery_store();
            let leased = self.leased_keys();
            let mut hold = pin!(service.hold_timer());
            while !self.find_open_epochs(service) {
                let wait = async |at: &usize| {
                    let access = self.access(service, *at).await;
                    store.wait_for_recovery(service, &self.write.keys[*at].key.name, access).await
                };
                let error = match try_join_all(leased.iter().map(wait)).await {
                    Ok(epochs) => {
                        for (at, epoch) in leased.iter().zip(epochs) {
                            self.interests.keys[*at].is_recorded &= epoch.is_some();
                            self.write.keys[*at].epoch = epoch;
                        }
                        break;
                    }
                    Err(error) if error.is_permanent_refusal() => return Err(error),
                    Err(error) => error,
                };
                tokio::select! {
                    biased;
                    () = &mut hold => return Err(error),
                    () = tokio::time::sleep(RECOVERY_RETRY_PAUSE) => {}
                }
            }
            Ok(())
        })
    }

    /// What the command may do to the key at `index`. The key is read only while the node is starting, when grants wait and calls on an
    /// existing hold do not.
    async fn access(&self, service: &LinkCaller, index: usize) -> Access {
        let is_held = async || {
            let probe =
                ProbeRequest::new(&self.write.keys[index].key.name, self.write.tokens.iter().map(|token| &**token), 0);
            probe.run(service).await.is_ok_and(|key| key.stored_mask != 0)
        };
        match self.interests.keys[index].grants {
            GrantAbility::Never => Access::ExistingHold,
            GrantAbility::UnlessHeld if self.interests.targets.node.store.leases().is_starting() && is_held().await => {
                Access::ExistingHold
            }
            GrantAbility::UnlessHeld | GrantAbility::Maybe => Access::Grant,
        }
    }

    /// Runs `send`, which sends the command on `link`, between the reads. Then `reply` returns the command's reply, unless that is an error
    /// or is long, and `settle` learns what the client gets instead of it, if anything.
    pub fn send(
        self,
        (service, link): (&LinkCaller, &Rc<Link>),
        send: impl FnOnce(),
        reply: impl Fn() -> Option<Vec<u8>> + 'static,
        settle: impl FnOnce(Option<ReplyLoss>) + 'static,
    ) {
        let Observation { write, interests, .. } = self;
        let targets = interests.targets.clone();
        let write = Rc::new(write);
        let sent_at = targets.node.clock.now();
        targets.node.store.recovery_store().send_observed((service, link), write.clone(), send, move |outcome| {
            let effects = match outcome {
                Ok(effects) => effects,
                Err(loss) => return settle(Some(loss)),
            };
            interests.apply(&write, &effects, reply().as_deref(), sent_at);
            match interests.confirmation(&write, &effects) {
                None => settle(None),
                Some(confirmation) => interests.targets.node.tasks.spawn(Box::pin(async move {
                    settle(confirmation.await.err().map(|why| ReplyLoss::Unknown(why.to_string().into())));
                })),
            }
        });
    }

    /// Reads the keys of a command that is not sent on a shared link. `router` provides Lockgate's own links.
    pub fn read_before(self, router: &Rc<Router>) -> LocalBoxFuture<'_, SentWrite> {
        Box::pin(async move {
            let targets = &self.interests.targets;
            let before = match self.write.keys.iter().find(|key| key.before != KeyRead::Nothing) {
                Some(key) if self.may_only_read() => self.write.read_before(&router.service_reader(key.key.db)).await,
                Some(key) => self.write.read_before(&router.service_caller(key.key.db)).await,
                None => ReadReplies::default(),
            };
            SentWrite { sent_at: targets.node.clock.now(), observation: self, before }
        })
    }

    /// Applies the effect of a command that is not sent, and whose keys are known to change as `changes` say.
    pub fn apply_known(mut self, changes: &[KeyChange], recorder: &mut DryRecorder) {
        let targets = self.interests.targets.clone();
        let leased = self.leased_keys();
        let effects = recorder.record_write(targets.node.store.leases(), &mut self.write, &leased, changes);
        self.interests.apply(&self.write, &effects, Some(b""), targets.node.clock.now());
    }

    /// Has the keys read later, because the command is sent where its effect cannot be awaited.
    pub fn give_up(&self) {
        self.write.keys.iter().for_each(|key| self.interests.mark_unverified(&key.key));
    }
}

/// A command that is sent on a link of its client's own, with what its keys had before.
pub struct SentWrite {
    observation: Observation,
    before: ReadReplies,
    sent_at: MonotonicTime,
}

impl SentWrite {
    /// Reads the keys again once the command has been answered, and applies its effect. Returns `false` if the client must not get the
    /// reply, because a recovery might not restore that effect.
    pub fn read_after(self, router: &Rc<Router>) -> LocalBoxFuture<'_, bool> {
        let may_only_read = self.observation.may_only_read();
        let SentWrite { observation: Observation { write, interests, subject, .. }, before, sent_at } = self;
        Box::pin(async move {
            if subject == Subject::WholeDatabase {
                interests.targets.fair.on_flush();
                interests.targets.recovery_peers.check_all_locks().await;
            }
            let Some(db) = write.keys.first().map(|key| key.key.db) else { return true };
            let write = Rc::new(write);
            let store = interests.targets.node.store.recovery_store();
            let service = router.service_caller(db);
            let effects = match may_only_read {
                true => store.read_after_with(&service, &router.service_reader(db), &write, before).await,
                false => store.read_after(&service, write.clone(), before).await,
            };
            let Ok(effects) = effects else { return false };
            interests.apply(&write, &effects, Some(b""), sent_at);
            OptionFuture::from(interests.confirmation(&write, &effects)).await.is_none_or(|outcome| outcome.is_ok())
        })
    }
}

impl Interests {
    fn mark_unverified(&self, key: &LockKey) {
        self.targets.node.store.leases().request_check(key);
        self.targets.holds.apply(key, HoldChange::Unverified, self.targets.node.clock.now());
    }

    /// `reply` is `None` if the command has failed, and empty if it is unknown.
    fn apply(&self, write: &ObservedWrite, effects: &[WriteEffect], reply: Option<&[u8]>, sent_at: MonotonicTime) {
        let Interests { targets, client, .. } = self;
        self.learn_from_attempt(effects);
        for ((ObservedKey { key, hold_evidence, leased_tokens, .. }, interest), effect) in
            write.keys.iter().zip(&self.keys).zip(effects)
        {
            if let Some(error) = effect.denial.as_ref().filter(|_| interest.learning.is_some() && reply.is_some()) {
                targets.detection_table.report_denial(error.clone(), targets.node.clock.now());
            }
            if let Some(script) = interest.unproven_script.filter(|_| effect.shows_write) {
                targets.writing_scripts.insert(script);
            }
            let Some(after) = &effect.after else {
                targets.holds.apply(key, HoldChange::Unverified, sent_at);
                continue;
            };
            if let Some((index, attempt)) = &interest.attempt {
                if let Some(reply) = reply {
                    let read = (after, after.has_token(*index));
                    attempt.record_forwarded(&targets.fair, (key, client), read, reply, sent_at);
                }
                continue;
            }
            if let Some(index) =
                interest.further_token.filter(|index| after.has_token(*index) && after.left_ms.is_some())
            {
                record_script_holder(&targets.fair, key, (&write.tokens[index], client), sent_at, after);
                targets.fair.record_granted_attempt(key, &write.tokens[index]);
                continue;
            }
            if let KeyScope::Detected(form) = interest.scope
                && has_filled(form, effect.before.as_ref(), *leased_tokens != 0, after)
            {
                targets.detection_table.mark_cache(key);
            }
            if let (Some(learning), Some(before), Some(reply)) = (&interest.learning, &effect.before, reply) {
                self.learn((key, interest.scope), learning, (before, after), reply, sent_at);
            }
            if self.is_release && reply.is_some() && interest.scope.has_library_locks() {
                self.report_if_token_was_missing(key, write, effect);
            }
            // Detection may just have made pollers of the key's waiters.
            let has_fair_state = interest.has_fair_state
                || (interest.learning.is_some() && targets.fair.table().interest_in(key.cached_hash()).0);
            let is_readable = !matches!(after.kind, KeyKind::Unknown | KeyKind::Other);
            let released = match has_fair_state && is_readable {
                true => apply_write(&targets.fair, key, (&write.tokens, after), client, sent_at),
                false => Vec::new(),
            };
            if interest.may_change_hold && effect.before.is_some() {
                let foreign = write.tokens_in(effect.released_holders).filter(|token| !released.contains(token));
                foreign.for_each(|token| self.report_foreign_release((key, interest.scope), token, sent_at));
            }
            if interest.may_change_hold && released.is_empty() && effect.released_holders == 0 {
                self.apply_to_hold(key, interest, (effect.before.as_ref(), after), sent_at);
            }
            if *hold_evidence == Some(HoldEvidence::Exists) && reply.is_some() {
                self.record_if_taken_without_expiry(key, effect.before.as_ref(), after, sent_at);
            }
            if hold_evidence.is_some() && interest.own_value.is_none() {
                self.report_if_extended(key, write, effect.before.as_ref(), after);
            }
            if after.kind == KeyKind::Absent {
                targets.queue_driver.on_key_deleted(key);
            }
        }
    }

    fn learn(
        &self,
        (key, scope): (&LockKey, KeyScope),
        learning: &Learning,
        (before, after): (&KeyProbe, &KeyProbe),
        reply: &[u8],
        sent_at: MonotonicTime,
    ) {
        let Interests { targets, client, tokens, .. } = self;
        let further_keys = &learning.further_keys;
        let call = LearningCall { learner: &targets.learner, key, further_keys, scope, client, sent_at };
        let script = (learning.name_hash, learning.digest);
        call.learn(script, tokens, learning.numbers.as_deref(), (before, after), reply);
        if learning.counts_if_late && before.stored_mask | after.stored_mask == 0 {
            call.learn_from_late_call(script, tokens);
        }
    }

    /// Under a default rule, only a record of its holder tells a lock without an expiry from data. The ledger keeps no value for it.
    fn record_if_taken_without_expiry(
        &self,
        key: &LockKey,
        before: Option<&KeyProbe>,
        after: &KeyProbe,
        sent_at: MonotonicTime,
    ) {
        let was_absent = before.is_some_and(|before| before.kind == KeyKind::Absent);
        let Some(token) = after.value.as_deref().filter(|_| was_absent && after.left_ms.is_none()) else { return };
        if self.targets.node.settings.lock_keys.read(|rules| rules.is_declared_by_default(&key.name)) {
            let kind = GrantKind::Script { token };
            let granted =
                Granted { kind, client: &self.client, lease_ms: None, waited_us: None, tracks_connection: false };
            self.targets.holds.apply(key, HoldChange::Granted(granted), sent_at);
        }
    }

    fn report_foreign_release(&self, (key, scope): (&LockKey, KeyScope), token: &Arc<[u8]>, sent_at: MonotonicTime) {
        let key = token_hold_key(key, token);
        let value = Some(token.clone());
        let client = self.client.clone();
        self.targets.deletions.report(Deletion { key, value, client, sent_at }, scope, None);
    }

    /// The hold that the command has renewed may be another node's.
    fn report_if_extended(&self, key: &LockKey, write: &ObservedWrite, before: Option<&KeyProbe>, after: &KeyProbe) {
        let is_longer = before.is_none_or(|before| before.size > 0 && before.left_ms < after.left_ms);
        let Some(lease_ms) = after.left_ms.filter(|_| is_longer) else { return };
        let EffectTargets { node, holds, .. } = &*self.targets;
        let report = |key: &LockKey, id| holds.report_if_foreign_extension(key, Some(id), lease_ms, node.clock.now());
        match &after.value {
            Some(value) => report(key, HoldId::from_value(value)),
            None => write
                .tokens_in(after.stored_mask)
                .for_each(|token| report(&token_hold_key(key, token), HoldId::from_set_nx_value(token))),
        }
    }

    /// A release that has not found its token may be an overrun.
    fn report_if_token_was_missing(&self, key: &LockKey, write: &ObservedWrite, effect: &WriteEffect) {
        let has_no_token =
            |read: &KeyProbe| read.stored_mask == 0 && !matches!(read.kind, KeyKind::Unknown | KeyKind::Other);
        let was_missing = [&effect.before, &effect.after].iter().all(|read| read.as_ref().is_some_and(has_no_token));
        if let Some(token) = write.tokens.first().filter(|_| was_missing) {
            self.targets.holds.report_missing_hold(key, (token, true), &self.client);
        }
    }

    /// Notes how a lock script has stored its token: in a string or not, and whether in all its keys.
    fn learn_from_attempt(&self, effects: &[WriteEffect]) {
        let Some((index, attempt)) = self.keys.first().and_then(|first| first.attempt.as_ref()) else { return };
        let table = self.targets.fair.table();
        let script = &attempt.script;
        let taken = |effect: &WriteEffect| {
            effect.after.as_ref().filter(|after| after.has_token(*index)).map(|after| after.kind)
        };
        if let Some(kind) = effects.first().and_then(taken)
            && script.takes_string != (kind == KeyKind::String)
        {
            table.set_takes_string(script.digest, !script.takes_string);
        }
        if attempt.untested_key_count == Some(effects.len()) && effects.iter().all(|effect| taken(effect).is_some()) {
            table.on_all_keys_taken(script.digest);
        }
    }

    fn apply_to_hold(
        &self,
        key: &LockKey,
        interest: &KeyInterest,
        (before, after): (Option<&KeyProbe>, &KeyProbe),
        sent_at: MonotonicTime,
    ) {
        let targets = &self.targets;
        let present = after.value.as_deref().map(HoldId::from_value);
        if let Some((id, left_ms)) = present.zip(after.left_ms) {
            let now = targets.node.clock.now();
            let until = now.plus_ms(left_ms);
            // A lease that was recorded meanwhile may be later than the read, and `LOCK.POLL` must not report more time than is left.
            let latest = id.fence().and_then(|_| targets.holds.table().fenced_lease(key.cached_hash()));
            if latest == interest.own_lease || latest.is_none_or(|lease| until < lease.end) {
                targets.holds.apply(key, HoldChange::Extended { hold: Some(id), until }, now);
            }
        }
        let value = match before {
            Some(KeyProbe { kind: KeyKind::Absent, .. }) => return,
            Some(KeyProbe { value: Some(value), .. }) => Some(Arc::from(&value[..])),
            _ => interest.own_value.clone(),
        };
        // Unless both reads share a link with the command, the next holder can be there already.
        let is_replaced =
            self.is_release && value.as_deref().zip(present).is_some_and(|(value, id)| HoldId::from_value(value) != id);
        if (after.kind == KeyKind::Absent && (value.is_some() || before.is_some())) || is_replaced {
            let deletion = Deletion { key: key.clone(), value, client: self.client.clone(), sent_at };
            targets.deletions.report(deletion, interest.scope, present);
        }
    }
}
