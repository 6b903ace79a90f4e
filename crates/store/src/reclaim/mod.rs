//! The upstream operations of reclaim: those of a recovery on a connection of its own, and the reads that keep the registry true.

mod connection;

mod observe;
mod set_locks;
mod steps;
mod stored_leases;

pub use connection::{MasterConnection, NotesChange};

pub use observe::ReclaimStore;
pub use set_locks::Replacement;
pub use steps::StepOutcome;
pub use stored_leases::StoredLeases;

use crate::error::{Result, unexpected_reply};
use crate::lease_registry::LeaseRegistry;
use crate::reply::Reply;
use lockgate_core::domain::LockKey;
use lockgate_core::reclaim::UNLIMITED_LEASE_MS;
use lockgate_core::reclaim::is_snapshot;
use lockgate_core::reclaim::{KeyState, Roster};

/// Reads the clock of the shard that has the script's key.
pub(crate) const TIME_SCRIPT: &[u8] = b"return redis.call('TIME')";

/// Parses the fields and values of the roster's hash.
fn parse_roster(fields: &[Reply]) -> Roster {
    let pair = |pair: &[Reply]| match pair {
        [Reply::Text(field), Reply::Text(value)] => Some((field.clone(), value.clone())),
        _ => None,
    };
    fields.chunks(2).filter_map(pair).collect()
}

/// Parses what `lua/inspect.lua` and `lua/reclaim.lua` report about a key.
fn parse_key_state<'a>(leases: &LeaseRegistry, key: &LockKey, reply: &'a Reply) -> Result<KeyState<'a>> {
    match reply {
        Reply::Integer(0) => Ok(KeyState::Absent),
        Reply::Integer(-1) => Ok(KeyState::Data),
        reply => match reply.as_array()? {
            [Reply::Text(value), Reply::Integer(-1)] if leases.is_set_lock(key) && !is_snapshot(value) => {
                Ok(KeyState::Expiring { value: Some(value), left_ms: UNLIMITED_LEASE_MS })
            }
            [Reply::Text(value), Reply::Integer(pttl)] => Ok(key_state(Some(value), *pttl)),
            _ => Err(unexpected_reply()),
        },
    }
}

fn key_state(value: Option<&[u8]>, pttl: i64) -> KeyState<'_> {
    match pttl {
        0.. => KeyState::Expiring { value, left_ms: pttl.unsigned_abs() },
        -1 => KeyState::Data,
        _ => KeyState::Absent,
    }
}
