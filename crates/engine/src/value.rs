//! Interprets lock values for the queues and the wait-for graph.

use lockgate_core::domain::{Fence, OwnerId};
use lockgate_core::locks::ObservedLock;
use lockgate_core::locks::wait::HeldBy;
use lockgate_core::value::LockValue;
use lockgate_store::{HeldLock, Store};

pub fn to_observation(store: &Store, held: HeldLock) -> ObservedLock {
    let by =
        LockValue::parse(&held.value).filter(|fields| !fields.is_claim).and_then(|fields| OwnerId::new(fields.owner));
    ObservedLock {
        local_call: store.resolve_local_call(&held.value),
        owner: by,
        value: held.value,
        remaining_ms: held.left_ms,
    }
}

/// The holder named in a lock value. `None` for an unconfirmed claim, and for a provisional hold of ACQUIREALL, which is undone before its
/// owner waits again.
pub fn held_by(value: &[u8]) -> Option<HeldBy> {
    match LockValue::parse(value) {
        Some(fields) if fields.is_claim || fields.is_provisional() => None,
        Some(fields) => Some(HeldBy::Owner {
            owner: OwnerId::new(fields.owner)?,
            fence: fields.fence,
            since_ms: fields.acquired_at_ms,
        }),
        None => Some(HeldBy::from_set_nx_value(value)),
    }
}

/// The fence in a lock value. A `SET NX` value has none.
pub fn fence_of(value: &[u8]) -> Option<Fence> {
    LockValue::parse(value).map(|fields| fields.fence)
}
