//! Reads and raises the counters of a recovery, and runs its writes: many keys to a script, and several scripts to a round trip.

use super::connection::MasterConnection;
use lockgate_core::decimal::parse_decimal;
use lockgate_core::recovery::{CounterId, KeyState, RecoveryStep, Unprotected};
use lockgate_core::value::MAX_FENCE;
use lockgate_store::recovery::RecoveryStore;
use lockgate_store::reply::{Reply, command_to_resp};
use lockgate_store::{KeyLayout, Result, StoreError, unexpected_reply};
use lockgate_upstream::cluster::slot::Slot;

/// One script blocks the master for about a millisecond.
const KEYS_PER_SCRIPT_MAX: usize = 256;

#[derive(Debug)]
pub enum StepOutcome {
    Unchanged,
    /// The key was written, lengthened or deleted.
    Applied,
    /// The lease has replaced other content.
    Replaced,
    /// The key does not meet the step's condition.
    Found(Reply),
    /// The master refuses this key for good, or because its slot is moving.
    Refused(StoreError),
}

impl StepOutcome {
    pub fn found_state(&self) -> Option<KeyState<'_>> {
        let StepOutcome::Found(Reply::Array(parts)) = self else { return None };
        let (pttl, content) = match &parts[..] {
            [Reply::Integer(pttl), Reply::Text(content)] => (pttl, Ok(&content[..])),
            [Reply::Integer(pttl)] => (pttl, Err(Unprotected::Type)),
            _ => return Some(KeyState::Absent),
        };
        Some(KeyState::Present { content, left_ms: u64::try_from(*pttl).ok() })
    }

    fn parse(reply: Reply) -> StepOutcome {
        match reply {
            Reply::Integer(0) => StepOutcome::Unchanged,
            Reply::Integer(1) => StepOutcome::Applied,
            Reply::Integer(2) => StepOutcome::Replaced,
            reply => StepOutcome::Found(reply),
        }
    }
}

impl MasterConnection {
    /// The counter on this master that serves the keys of `counter`.
    pub fn stored_counter(&self, counter: CounterId) -> CounterId {
        CounterId { slot: if self.has_slots { counter.slot } else { 0 }, ..counter }
    }

    /// Returns the value of each of `counters`, which are sorted, or the redirect for it. A counter that is missing or damaged has the
    /// value 0.
    pub async fn read_counters(&mut self, counters: &[CounterId]) -> Result<Vec<Result<u64>>> {
        let replies = self.call_on_counters(counters, |key| command_to_resp(&[b"GET", key])).await?;
        let value = |reply: Result<Reply>| match reply {
            Ok(Reply::Text(text)) => Ok(parse_decimal(&text).filter(|value| *value <= MAX_FENCE).unwrap_or(0)),
            Err(error) if error.is_redirect() => Err(error),
            _ => Ok(0),
        };
        Ok(replies.into_iter().map(value).collect())
    }

    /// Raises each of `counters`, which are sorted, above every fence and number that this node knows.
    pub async fn raise_counters(&mut self, counters: &[CounterId], store: &RecoveryStore<'_>) -> Result<()> {
        let mut uses_digest = false;
        let encode = |key: &[u8]| store.encode_counter_raise(key, std::mem::replace(&mut uses_digest, true));
        self.call_on_counters(counters, encode).await.map(drop)
    }

    /// Pipelines the request that `encode` returns for the key of each counter. A refusal fails only the request that was refused.
    async fn call_on_counters(
        &mut self,
        counters: &[CounterId],
        mut encode: impl FnMut(&[u8]) -> Vec<u8>,
    ) -> Result<Vec<Result<Reply>>> {
        let layout = if self.has_slots { KeyLayout::BySlot } else { KeyLayout::PerDatabase };
        let is_refusal = |error: &StoreError| error.is_permanent_refusal() || error.is_redirect();
        let mut replies = Vec::with_capacity(counters.len());
        for counters in counters.chunk_by(|one, next| one.db == next.db) {
            match self.select(counters[0].db).await {
                Err(error) if is_refusal(&error) => {
                    replies.extend(counters.iter().map(|_| Err(error.clone())));
                    continue;
                }
                selected => selected?,
            }
            for counter in counters {
                let request = encode(&layout.counter_key_of_slot(Slot::from_number(counter.slot)));
                self.send_on_keys(&request);
            }
            for _ in counters {
                replies.push(match self.receive_on_keys().await {
                    Err(error) if !is_refusal(&error) => return Err(error),
                    reply => reply,
                });
            }
        }
        Ok(replies)
    }

    /// Sorts `steps` so that those that can share a script are adjacent.
    pub fn sort_steps(&self, steps: &mut [RecoveryStep]) {
        steps.sort_by_cached_key(|step| (step.key.db, step.key.holder().is_some(), self.slot_of(step)));
    }

    fn slot_of(&self, step: &RecoveryStep) -> Option<Slot> {
        self.has_slots.then(|| Slot::for_key(step.key.lock_name()))
    }

    /// Runs `steps`, which must be in one database, and returns an outcome for each.
    pub async fn run_steps(&mut self, steps: &[RecoveryStep], store: &RecoveryStore<'_>) -> Result<Vec<StepOutcome>> {
        let Some(first) = steps.first() else { return Ok(Default::default()) };
        let mut outcomes = Vec::with_capacity(steps.len());
        match self.select(first.key.db).await {
            Err(error) if error.is_permanent_refusal() => {
                outcomes.extend(steps.iter().map(|_| StepOutcome::Refused(error.clone())))
            }
            selected => {
                selected?;
                let by_slot = steps.chunk_by(|one, next| {
                    self.slot_of(one) == self.slot_of(next) && one.key.holder().is_none() && next.key.holder().is_none()
                });
                let scripts: Vec<&[RecoveryStep]> =
                    by_slot.flat_map(|steps| steps.chunks(KEYS_PER_SCRIPT_MAX)).collect();
                for (steps, reply) in scripts.iter().zip(self.run_scripts(&scripts, store).await?) {
                    match reply {
                        Ok(replies) => outcomes.extend(replies),
                        // One key can fail the script, by its permissions or by being on another node.
                        Err(_) => outcomes.extend(self.run_singly(steps, store).await?),
                    }
                }
            }
        }
        Ok(outcomes)
    }

    async fn run_singly(&mut self, steps: &[RecoveryStep], store: &RecoveryStore<'_>) -> Result<Vec<StepOutcome>> {
        let scripts: Vec<_> = steps.chunks(1).collect();
        let mut outcomes = Vec::new();
        // If the script was refused, the master may not have it.
        self.has_restore_script = false;
        for reply in self.run_scripts(&scripts, store).await? {
            match reply {
                Ok(replies) => outcomes.extend(replies),
                Err(error) if error.is_permanent_refusal() || error.is_caused_by_move() => {
                    outcomes.push(StepOutcome::Refused(error))
                }
                Err(error) => return Err(error),
            }
        }
        Ok(outcomes)
    }

    /// Pipelines one script for each of `scripts`. Fails only if the connection does.
    async fn run_scripts(
        &mut self,
        scripts: &[&[RecoveryStep]],
        store: &RecoveryStore<'_>,
    ) -> Result<Vec<Result<Vec<StepOutcome>>>> {
        let now = self.leases.now();
        let mut replies = Vec::new();
        let mut has_shared_form = false;
        for steps in scripts {
            let is_shared = steps[0].key.holder().is_some();
            let may_use_digest =
                if is_shared { std::mem::replace(&mut has_shared_form, true) } else { self.has_restore_script };
            self.send_on_keys(&store.encode_steps(steps, may_use_digest, now));
        }
        for steps in scripts {
            match self.receive_on_keys().await {
                Err(error @ StoreError::Call(_)) => return Err(error),
                reply => replies.push(reply.and_then(|reply| parse_outcomes(reply, steps.len()))),
            }
        }
        self.has_restore_script =
            scripts.iter().zip(&replies).any(|(steps, reply)| reply.is_ok() && steps[0].key.holder().is_none());
        Ok(replies)
    }
}

fn parse_outcomes(reply: Reply, count: usize) -> Result<Vec<StepOutcome>> {
    match reply {
        Reply::Array(replies) if replies.len() == count => Ok(replies.into_iter().map(StepOutcome::parse).collect()),
        Reply::Error(line) => Err(StoreError::from_error_line(line)),
        _ => Err(unexpected_reply()),
    }
}
