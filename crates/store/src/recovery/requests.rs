//! Encodes the scripts that a round sends on its own connection.

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::{Condition, NO_EXPIRY, RecoveryStep};
use lockgate_core::value::mode_of;

use super::RecoveryStore;
use crate::group::join_options;
use crate::script::{NUMBER, RESTORE, ScriptArgs};

impl RecoveryStore<'_> {
    /// The command that raises the counter in `counter_key` above every fence and number that this node knows.
    pub fn encode_counter_raise(&self, counter_key: &[u8], uses_digest: bool) -> Vec<u8> {
        let mut args = ScriptArgs::new(&[counter_key], &[]);
        args.push_with(|out| self.runner.write_number_terms(out, self.runner.fences.fence_floor()));
        NUMBER.to_request(&args, uses_digest)
    }

    /// The command that runs `steps`: one on a hold key, or several on locks that share a counter.
    pub fn encode_steps(&self, steps: &[RecoveryStep], uses_digest: bool, now: MonotonicTime) -> Vec<u8> {
        let has_counter = steps.iter().any(|step| step.number > 0);
        let names: Vec<&[u8]> = steps.iter().map(|step| step.key.lock_name()).collect();
        let mut args = ScriptArgs::new(&names, &[]);
        args.push_flag(has_counter);
        for RecoveryStep { number, condition, lease, .. } in steps {
            args.push_number(*number).push_with(|out| match condition {
                Condition::Any => out.push(b'*'),
                Condition::Free => {}
                Condition::Equals(content) => out.extend([&b"="[..], content].concat()),
            });
            match lease {
                None => args.push(b"").push_number(0),
                Some((content, NO_EXPIRY)) => args.push(content).push(b""),
                Some((content, until)) => args.push(content).push_number(until.micros_since(now).div_ceil(1000).max(1)),
            };
        }
        let RecoveryStep { key, condition, lease, .. } = &steps[0];
        if key.holder().is_some() {
            let mode = lease.as_ref().map(|(value, _)| mode_of(value)).unwrap_or_default();
            // The group may still be full of holds that have ended. More holds than permits only keep others waiting.
            let room = match condition {
                Condition::Any => format!("{},any", mode.limit().unwrap_or(0)).into_bytes(),
                _ => join_options(mode),
            };
            self.group_args(key).append_to(&mut args, &room);
        }
        if has_counter {
            let layout = self.runner.key_layout();
            args.add_keys(&[&layout.counter_key_of_slot(layout.counter_slot(key))]);
        }
        RESTORE.to_request(&args, uses_digest)
    }
}
