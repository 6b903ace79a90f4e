//! Several calls that do not wait, as one script (`lua/batch.lua`). Most of what a lock costs the upstream is the start of a script,
//! the clock and the fence counter, and a batch pays for these once.

use super::reply::Reply;
use super::script::{self, Script};
use super::words::Words;
use super::{Ask, Store, StoreError, Times, odd_reply, release_terms, standing};
use crate::domain::{Fence, LockKey};
use crate::locks::Form;
use crate::upstream::call::Caller;

/// Most calls in one script. The upstream serves no other client while it runs, for about 3 µs a call.
pub const BATCH_MAX: usize = 64;

/// One call of a batch. This node has no waiter for its key.
#[derive(Debug, Clone, Copy)]
pub struct BatchStep<'a> {
    /// The lock.
    pub key: &'a LockKey,
    /// A rule takes the key for a lock.
    pub is_rule_key: bool,
    /// What is asked for.
    pub transition: Transition<'a>,
}

/// What a call of a batch asks for.
#[derive(Debug, Clone, Copy)]
pub enum Transition<'a> {
    /// `LOCK.ACQUIRE` or `SET NX`, without a wait.
    Acquire(&'a Ask),
    /// `LOCK.RELEASE` by this owner, under this fence if one is named.
    Release(&'a [u8], Option<Fence>),
}

/// What a script answered to one call; [`Store::acquired`] or [`Store::freed`] reads it.
#[derive(Debug)]
pub struct ScriptReply(pub(super) Reply);

impl Store {
    /// Whether the user of `caller` may run a batch on any keys; `None` if the upstream could not be asked.
    pub async fn may_batch<C: Caller>(&self, caller: &C) -> Option<bool> {
        match self.run(&script::MAY_BATCH, caller, &[], &[]).await {
            Ok(reply) => Some(reply == Reply::Integer(1)),
            Err(StoreError::Refused(line)) if line.starts_with("NOPERM") || line.starts_with("ERR") => Some(false),
            Err(_) => None,
        }
    }

    /// Runs `steps` in order on one master, and returns a reply for each. Several steps need an upstream without slots.
    ///
    /// # Errors
    /// The script as a whole was refused or has no reply.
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

    /// The keys of `lua/batch.lua`, then its arguments.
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
