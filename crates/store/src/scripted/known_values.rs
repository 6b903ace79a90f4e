//! The values of the holds that a batch releases, as far as this node has leases on them. The script compares such a value as a whole,
//! which costs less than looking for the owner in it.

use lockgate_core::value::LockValue;

use crate::lease_registry::LeaseRegistry;
use crate::reply::Reply;
use crate::transition::{BatchOperation, BatchReplies, BatchScriptCall, ScriptReply};

/// By the index of the call. Empty if no value is known.
#[derive(Default)]
pub(crate) struct KnownValues(Vec<Option<Vec<u8>>>);

impl KnownValues {
    pub fn find(leases: &LeaseRegistry, calls: &[BatchScriptCall<'_>]) -> KnownValues {
        let is_release = |call: &BatchScriptCall<'_>| matches!(call.operation, BatchOperation::Release(..));
        if calls.len() < 2 || !calls.iter().any(is_release) {
            return KnownValues::default();
        }
        let value_of = |(at, &BatchScriptCall { key, operation, .. }): (usize, &BatchScriptCall<'_>)| {
            let BatchOperation::Release(Some(owner), fence) = operation else { return None };
            // The script deletes these keys at its end.
            if calls[at + 1..].iter().any(|later| later.key.cached_hash() == key.cached_hash()) {
                return None;
            }
            let is_named = |hold: LockValue<'_>| {
                hold.owner == owner
                    && !hold.is_claim
                    && hold.fence.0 > 0
                    && fence.is_none_or(|fence| fence == hold.fence)
            };
            let copy_if_named = |value: &[u8]| LockValue::parse(value).is_some_and(is_named).then(|| value.to_vec());
            leases.read_lease(key.cached_hash(), key.db, &key.name, copy_if_named)?
        };
        KnownValues(calls.iter().enumerate().map(value_of).collect())
    }

    #[inline]
    pub fn get(&self, call_index: usize) -> Option<&[u8]> {
        self.0.get(call_index)?.as_deref()
    }

    /// Gives each release that has found its value the reply of `lua/release.lua`, which is that value.
    pub fn fill_in(self, replies: &mut BatchReplies) {
        for (value, reply) in self.0.into_iter().zip(replies) {
            if let (Some(value), Ok(ScriptReply::Raw(reply @ Reply::Integer(1), _))) = (value, reply) {
                *reply = Reply::Text(value);
            }
        }
    }
}
