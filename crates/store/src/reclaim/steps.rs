//! Runs the writes of a recovery, many keys to a script and several scripts to a round trip.

use super::connection::MasterConnection;
use super::{ReclaimStore, parse_key_state};
use crate::error::{Result, StoreError, unexpected_reply};
use crate::group::join_options;
use crate::lease_registry::LeaseRegistry;
use crate::reply::Reply;
use crate::script::{RECLAIM, ScriptArgs};
use futures_util::future::join_all;
use lockgate_core::domain::LockKey;
use lockgate_core::domain::{Db, MonotonicTime};
use lockgate_core::group::is_group_marker;
use lockgate_core::reclaim::is_unlimited_lease;
use lockgate_core::reclaim::{KeyState, RecoveryStep, RoundTrip};
use lockgate_core::value::mode_of;
use lockgate_resp::protocol::args::args;
use lockgate_upstream::call::Caller;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::link::MovePolicy;

/// One script blocks the master for about a millisecond.
const KEYS_PER_SCRIPT_MAX: usize = 256;

#[derive(Debug)]
pub enum StepOutcome {
    Unchanged,
    /// The key was written, lengthened or deleted.
    Applied,
    /// The key has an unexpected value or type.
    Found(Reply),
    /// The master refuses this key for good, or the key's other master has failed.
    Refused(StoreError),
}

impl StepOutcome {
    pub fn found_state(&self, leases: &LeaseRegistry, key: &LockKey) -> Option<KeyState<'_>> {
        if let StepOutcome::Found(reply) = self { parse_key_state(leases, key, reply).ok() } else { None }
    }

    fn parse(reply: Reply) -> StepOutcome {
        match reply {
            Reply::Integer(0) => StepOutcome::Unchanged,
            Reply::Integer(1) => StepOutcome::Applied,
            reply => StepOutcome::Found(reply),
        }
    }
}

impl MasterConnection {
    /// Sorts `steps` so that those that can share a script are adjacent.
    pub fn sort_steps(&self, steps: &mut [RecoveryStep]) {
        steps.sort_by_cached_key(|step| (step.key.db, step.key.holder().is_some(), self.slot_of(step)));
    }

    fn slot_of(&self, step: &RecoveryStep) -> Option<Slot> {
        self.has_slots.then(|| Slot::for_key(step.key.lock_name()))
    }

    /// Runs `steps`, which must be in one database, and returns an outcome for each. `router` follows a key whose slot is being moved.
    pub async fn run_steps(
        &mut self,
        steps: &[RecoveryStep],
        (store, router): (&ReclaimStore<'_>, &LinkCaller),
    ) -> Result<(Vec<StepOutcome>, RoundTrip)> {
        let Some(first) = steps.first() else { return Ok(Default::default()) };
        let sent_at = self.leases.now();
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
                        Err(_) => outcomes.extend(self.run_singly(steps, (store, router)).await?),
                    }
                }
            }
        }
        Ok((outcomes, RoundTrip::new(sent_at, self.leases.now())))
    }

    async fn run_singly(
        &mut self,
        steps: &[RecoveryStep],
        (store, router): (&ReclaimStore<'_>, &LinkCaller),
    ) -> Result<Vec<StepOutcome>> {
        let (scripts, mut outcomes): (Vec<_>, _) = (steps.chunks(1).collect(), Vec::new());
        // If the script was refused, the master may not have it.
        self.has_reclaim_script = false;
        for (step, mut reply) in scripts.iter().zip(self.run_scripts(&scripts, store).await?) {
            if reply.as_ref().is_err_and(StoreError::is_redirect) {
                // Trouble on another master must not keep this one closed.
                reply = Ok(vec![store.run_routed_step(&step[0], router).await]);
            }
            match reply {
                Ok(replies) => outcomes.extend(replies),
                Err(error) if error.is_permanent_refusal() => outcomes.push(StepOutcome::Refused(error)),
                Err(error) => return Err(error),
            }
        }
        Ok(outcomes)
    }

    /// Pipelines one script for each of `scripts`. Fails only if the connection does.
    async fn run_scripts(
        &mut self,
        scripts: &[&[RecoveryStep]],
        store: &ReclaimStore<'_>,
    ) -> Result<Vec<Result<Vec<StepOutcome>>>> {
        let (now, mut replies) = (self.leases.now(), Vec::new());
        let mut has_shared_form = false;
        for steps in scripts {
            let is_shared = steps[0].key.holder().is_some();
            let may_use_digest =
                if is_shared { std::mem::replace(&mut has_shared_form, true) } else { self.has_reclaim_script };
            self.send(&args(&encode_request(store, steps, may_use_digest, now)).collect::<Vec<_>>());
        }
        for steps in scripts {
            match self.receive().await {
                Err(error @ StoreError::Call(_)) => return Err(error),
                reply => replies.push(reply.and_then(|reply| parse_outcomes(reply, steps.len()))),
            }
        }
        self.has_reclaim_script =
            scripts.iter().zip(&replies).any(|(steps, reply)| reply.is_ok() && steps[0].key.holder().is_none());
        Ok(replies)
    }
}

impl ReclaimStore<'_> {
    /// Runs each of `steps` on the master that has its key. `service` returns Lockgate's own caller for a database.
    pub async fn run_routed_steps(
        &self,
        steps: &[RecoveryStep],
        service: impl Fn(Db) -> LinkCaller,
    ) -> (Vec<StepOutcome>, RoundTrip) {
        let sent_at = self.runner.leases.now();
        let outcomes =
            join_all(steps.iter().map(async |step| self.run_routed_step(step, &service(step.key.db)).await)).await;
        (outcomes, RoundTrip::new(sent_at, self.runner.leases.now()))
    }

    async fn run_routed_step(&self, step: &RecoveryStep, router: &LinkCaller) -> StepOutcome {
        let request = encode_request(self, std::slice::from_ref(step), false, self.runner.leases.now());
        let raw = router.call_with_policy(request, MovePolicy::Restore).await.map_err(StoreError::from);
        let outcomes = raw.and_then(|raw| parse_outcomes(Reply::parse(&raw).ok_or_else(unexpected_reply)?, 1));
        outcomes.map_or_else(StepOutcome::Refused, |mut outcomes| outcomes.remove(0))
    }
}

fn parse_outcomes(reply: Reply, count: usize) -> Result<Vec<StepOutcome>> {
    match reply {
        Reply::Array(replies) if replies.len() == count => Ok(replies.into_iter().map(StepOutcome::parse).collect()),
        Reply::Error(line) => Err(StoreError::from_error_line(line)),
        _ => Err(unexpected_reply()),
    }
}

/// The command that runs `steps`: one on a hold key, or several on locks.
fn encode_request(store: &ReclaimStore<'_>, steps: &[RecoveryStep], uses_digest: bool, now: MonotonicTime) -> Vec<u8> {
    let names: Vec<&[u8]> = steps.iter().map(|step| step.key.lock_name()).collect();
    let mut args = ScriptArgs::new(&names, &[]);
    for RecoveryStep { key, expected, lease } in steps {
        args.push(&expected.as_ref().map(|value| [b"=", &value[..]].concat()).unwrap_or_default());
        args.push(lease.as_ref().map_or(&[][..], |(value, _)| value));
        let lease_ms = lease.as_ref().map_or(0, |(_, until)| until.micros_since(now).div_ceil(1000).max(1));
        if is_unlimited_lease(lease_ms) && store.runner.leases.is_set_lock(key) {
            args.push(b"");
        } else {
            args.push_number(lease_ms);
        }
    }
    let RecoveryStep { key, expected, lease } = &steps[0];
    if key.holder().is_none() {
        return RECLAIM.to_request(&args, uses_digest);
    }
    let mode = lease.as_ref().map(|(value, _)| mode_of(value)).unwrap_or_default();
    // A marker changes while other nodes restore their holds, so it cannot be compared.
    let options = match expected {
        Some(value) if is_group_marker(value) => format!("{},any", mode.limit().unwrap_or(0)).into_bytes(),
        _ => join_options(mode),
    };
    store.group_args(key).append_to(&mut args, &options);
    RECLAIM.to_request(&args, uses_digest)
}
