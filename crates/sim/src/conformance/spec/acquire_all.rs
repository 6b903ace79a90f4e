//! Specification of `LOCK.ACQUIREALL`.

use super::{
    Ownership, PROVISIONAL_META, Sender, Spec, SpecError, encode_lock_value, format_call_field, is_lock, new_grant,
    ownership,
};
use lockgate_core::value::LockValue;
use lockgate_store::{AcquireAllAttempt, AcquireAllReply, AcquiredLock};

impl Spec {
    /// Acquires all `keys` or none.
    pub fn acquire_all(
        &mut self,
        keys: &[Vec<u8>],
        sender: &Sender,
        request: &AcquireAllAttempt<'_>,
        is_rule_key: bool,
        as_provisional: bool,
    ) -> Result<AcquireAllReply, SpecError> {
        for (key_index, key) in keys.iter().enumerate() {
            match self.get_string(key)? {
                None if self.queues.contains_key(key) => {
                    return Ok(AcquireAllReply::Blocked { key_index, is_provisional: false });
                }
                None => {}
                Some((value, _)) if matches!(ownership(value, request.owner), Ownership::HeldByOwner(Some(_))) => {}
                Some((value, until_ms)) => {
                    if !is_lock(value, until_ms, is_rule_key) {
                        return Err(SpecError::NotALock);
                    }
                    let is_provisional = LockValue::parse(value).is_some_and(|fields| fields.is_provisional());
                    return Ok(AcquireAllReply::Blocked { key_index, is_provisional });
                }
            }
        }
        let taken = keys.iter().map(|key| self.acquire_one(key, sender, request, as_provisional)).collect();
        Ok(AcquireAllReply::Granted(taken))
    }

    fn acquire_one(
        &mut self,
        key: &[u8],
        sender: &Sender,
        request: &AcquireAllAttempt<'_>,
        as_provisional: bool,
    ) -> AcquiredLock {
        let until_ms = Some(self.now_ms() + request.lease_ms);
        let name = format_call_field(&sender.node, request.call_id);
        let Ok(Some((before, _))) = self.get_string(key) else {
            let fence = self.next_fence(sender.floor, sender.ahead_us);
            let value = encode_lock_value(
                request.owner,
                fence,
                request.priority,
                request.now_ms,
                &name,
                if as_provisional { PROVISIONAL_META } else { b"" },
            );
            self.write(key, value.clone(), until_ms);
            return AcquiredLock { grant: new_grant(fence, value), is_new: true, previous_value: None };
        };
        let before = before.to_vec();
        let fields = LockValue::parse(&before).expect("the owner has a LOCK.* hold");
        let is_same = fields.node == sender.node.as_bytes() && fields.call_id == request.call_id.to_string().as_bytes();
        let is_new = is_same && !fields.is_reacquired;
        if as_provisional {
            return AcquiredLock {
                grant: new_grant(fields.fence.0, before.clone()),
                is_new,
                previous_value: Some(before.into()),
            };
        }
        let meta = fields.client_meta();
        let name = if is_new || fields.is_provisional() { name } else { format!("{name}+") };
        let mut fence = fields.fence.0;
        if fence < sender.failover_floor {
            self.ending_fence = Some(fence);
            fence = self.next_fence(sender.floor, sender.ahead_us);
        }
        let new_value = encode_lock_value(request.owner, fence, fields.priority, fields.acquired_at_ms, &name, meta);
        self.write(key, new_value.clone(), until_ms);
        AcquiredLock { grant: new_grant(fence, new_value), is_new, previous_value: Some(before.into()) }
    }
}
