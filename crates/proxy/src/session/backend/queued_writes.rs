//! The commands of a transaction that concern locks. Their keys are read around `EXEC`.

use lockgate_core::domain::Db;
use lockgate_engine::Observation;

/// The most memory that the observations of one transaction may need. The effects of further commands are found by tracking.
const OBSERVED_BYTES_MAX: usize = 1 << 20;
/// What an observation needs for a key, beside the bytes of its command.
const OBSERVED_KEY_BYTES: usize = 256;

/// It exists from when `MULTI` is sent, so that a pipelined transaction does not wait for a reply.
#[derive(Default)]
pub struct QueuedWrites {
    pub observations: Vec<Observation>,
    /// The database of the latest queued `SELECT`.
    pub db: Option<Db>,
    bytes: usize,
}

impl QueuedWrites {
    /// Keeps the `observation` of a queued command that has `command_bytes`.
    pub fn add(&mut self, observation: Observation, command_bytes: usize) {
        self.bytes += command_bytes + observation.key_count() * OBSERVED_KEY_BYTES;
        if self.bytes <= OBSERVED_BYTES_MAX { self.observations.push(observation) } else { observation.give_up() }
    }
}
