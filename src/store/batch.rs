//! Runs several non-waiting lock calls in one script (`lua/batch.lua`). Most of a lock's cost on the upstream is starting a script, reading
//! the clock and writing the fence counter, and a batch does these once.

use super::reply::Reply;
use super::script::{self, Script};
use super::words::Words;
use super::{Ask, Store, StoreError, Times, odd_reply, release_terms, standing};
use crate::domain::{Fence, LockKey};
use crate::locks::Form;
use crate::upstream::call::Caller;

/// Maximum number of calls in one batch. The script blocks the upstream for about 3 µs per call.
pub const BATCH_MAX: usize = 64;

/// One call in a batch. This node must have no waiter for its key.
#[derive(Debug, Clone, Copy)]
pub struct BatchStep<'a> {
    pub key: &'a LockKey,
    /// Whether the key matches a lock rule.
    pub is_rule_key: bool,
    pub transition: Transition<'a>,
}

/// The operation that a batched call performs.
#[derive(Debug, Clone, Copy)]
pub enum Transition<'a> {
    /// `LOCK.ACQUIRE` or `SET NX` without waiting.
    Acquire(&'a Ask),
    /// `LOCK.RELEASE` with the owner and an optional fence.
    Release(&'a [u8], Option<Fence>),
}

/// A script's reply to one call, to be parsed by [`Store::parse_acquire_reply`] or [`Store::parse_release_reply`].
#[derive(Debug)]
pub struct ScriptReply(pub(super) Reply);

impl Store {
    /// Checks whether the user of `caller` may run a batch on arbitrary keys. Returns `None` if the upstream could not answer.
    pub async fn may_batch<C: Caller>(&self, caller: &C) -> Option<bool> {
        match self.run(&script::MAY_BATCH, caller, &[], &[]).await {
            Ok(reply) => Some(reply == Reply::Integer(1)),
            Err(StoreError::Refused(line)) if line.starts_with("NOPERM") || line.starts_with("ERR") => Some(false),
            Err(_) => None,
        }
    }

    /// Runs `steps` in order on one master and returns one reply per step. In a cluster, a batch must have only one step.
    ///
    /// # Errors
    /// Fails if the upstream rejects the whole script or does not reply.
    pub async fn run_batch<C: Caller>(
        &self,
        caller: &C,
        steps: &[BatchStep<'_>],
        times: Times,
    ) -> Result<Vec<Result<ScriptReply, StoreError>>, StoreError> {
        let Some(first) = steps.first() else { return Ok(Vec::new()) };
        let caller = &self.reach(caller, &first.key.name).await?;
        if steps.len() == 1 {
            let (script, words) = self.single(first, times);
            return Ok(vec![self.run_on(script, caller, first.key, &words.list()).await.map(ScriptReply)]);
        }
        let words = self.batch_words(first.key, steps, times);
        let words = words.list();
        let (keys, args) = words.split_at(2 * steps.len() + 1);
        match self.run(&script::BATCH, caller, keys, args).await? {
            Reply::Array(replies) if replies.len() == steps.len() => {
                Ok(replies.into_iter().map(|reply| self.unless_refused(reply).map(ScriptReply)).collect())
            }
            _ => Err(odd_reply()),
        }
    }

    fn single(&self, step: &BatchStep<'_>, times: Times) -> (&'static Script, Words) {
        match step.transition {
            Transition::Acquire(ask) => self.asking(ask, &[], times, step.is_rule_key),
            Transition::Release(owner, fence) => {
                (&script::RELEASE, self.releasing(Some(owner), fence, &[], times, step.is_rule_key))
            }
        }
    }

    /// Encodes `KEYS` and then `ARGV` for `lua/batch.lua`.
    fn batch_words(&self, first: &LockKey, steps: &[BatchStep<'_>], times: Times) -> Words {
        let mut words = Words::for_calls(steps.len());
        steps.iter().for_each(|step| words.word(&step.key.name));
        steps.iter().for_each(|step| words.put(super::companion::QUEUE_PREFIX).word(&step.key.name));
        words.word(&self.layout.fence_counter(first));
        self.write_head(&mut words, times);
        for step in steps {
            words.put(match step.transition {
                Transition::Acquire(Ask { form: Form::Lock { .. }, .. }) => b"A",
                Transition::Acquire(Ask { form: Form::Plain { .. }, .. }) => b"S",
                Transition::Release(..) => b"R",
            });
        }
        words.end();
        for step in steps {
            if let Transition::Acquire(ask) = step.transition {
                standing(&mut words, ask, step.is_rule_key);
            }
            words.put(b"\n");
        }
        words.end();
        for step in steps {
            match step.transition {
                Transition::Acquire(ask) => self.write_form(&mut words, ask, times),
                Transition::Release(owner, fence) => release_terms(&mut words, Some(owner), fence, step.is_rule_key),
            }
        }
        words
    }
}
