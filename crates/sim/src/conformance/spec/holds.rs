//! Specification of the extend, renew, transfer, undo, import, read, leader and cleanup scripts.

use super::{
    KeyContent, Ownership, Sender, Spec, SpecError, encode_lock_value, format_call_field, is_lock, new_grant, ownership,
};
use lockgate_core::domain::{CallId, Fence, PriorityLevel};
use lockgate_core::locks::Grant;
use lockgate_core::value::LockValue;
use lockgate_store::import::{ImportOutcome, ImportedLock};
use lockgate_store::{HeldLock, HolderOutcome, TransferRequest, TransferredLock};

impl Spec {
    fn set_lease(&mut self, key: &[u8], lease_ms: u64) {
        let until = self.now_ms() + lease_ms;
        if let Some(KeyContent::StringValue(_, until_ms)) = self.locks.get_mut(key) {
            *until_ms = Some(until);
        }
    }

    /// Checks whether `owner` holds `key`, under `fence` if one is given. A claim is not a hold.
    fn check_holder(
        &self,
        key: &[u8],
        owner: &[u8],
        fence: Option<Fence>,
        is_rule_key: bool,
    ) -> Result<HolderOutcome, SpecError> {
        let Some((value, until_ms)) = self.get_string(key)? else { return Ok(HolderOutcome::NotHeld) };
        if !is_lock(value, until_ms, is_rule_key) {
            return Err(SpecError::NotALock);
        }
        Ok(match (ownership(value, owner), fence) {
            (Ownership::HeldByOwner(_), None) => HolderOutcome::Applied,
            (Ownership::HeldByOwner(Some(held_fence)), Some(fence)) if held_fence == fence.0 => HolderOutcome::Applied,
            _ => HolderOutcome::HeldByAnother,
        })
    }

    /// Deletes a `SET NX` value, unless its remaining lease is too long for it to come from the call being undone.
    pub fn undo(&mut self, key: &[u8], value: &[u8], left_max_ms: Option<u64>) -> Result<bool, SpecError> {
        let is_own_value = self.get_string(key)?.is_some_and(|(held, until_ms)| {
            let left_ms = self.left_ms(until_ms);
            held == value && left_ms.is_some() == left_max_ms.is_some() && left_ms <= left_max_ms
        });
        if is_own_value {
            self.locks.remove(key);
        }
        Ok(is_own_value)
    }

    /// Writes an imported lock if the key does not exist. Later fences are higher than its fence.
    pub fn import(
        &mut self,
        key: &[u8],
        sender: &Sender,
        import: &ImportedLock<'_>,
    ) -> Result<ImportOutcome, SpecError> {
        if self.locks.contains_key(key) {
            return Ok(ImportOutcome::KeyExists);
        }
        let (value, lease_ms, fence) = match *import {
            ImportedLock::SetNx { value, lease_ms } => (value.to_vec(), lease_ms, 0),
            ImportedLock::Fenced { owner, fence, level, acquired_at_ms, meta, lease_ms, .. } => {
                if fence.is_some_and(|fence| fence.0 >= self.now_us + super::MAX_FENCE_LEAD_US) {
                    return Err(SpecError::ImplausibleFence);
                }
                let issued_fence = self.next_fence(fence.map_or(sender.floor, |fence| fence.0), 0);
                let fence = fence.map_or(issued_fence, |fence| fence.0);
                let call = format_call_field(&sender.node, CallId(0));
                (encode_lock_value(owner, fence, level, acquired_at_ms, &call, meta), Some(lease_ms), fence)
            }
        };
        self.write(key, value.clone(), lease_ms.map(|ms| self.now_ms() + ms));
        Ok(ImportOutcome::Written(Grant { fence: Fence(fence), value: value.into() }))
    }

    /// EXTEND can lengthen or shorten the lease. It marks a hold as a repeat.
    pub fn extend(
        &mut self,
        key: &[u8],
        (owner, fence): (&[u8], Option<Fence>),
        lease_ms: u64,
        is_rule_key: bool,
    ) -> Result<HolderOutcome, SpecError> {
        let outcome = self.check_holder(key, owner, fence, is_rule_key)?;
        if outcome == HolderOutcome::Applied {
            let own = self
                .get_string(key)?
                .filter(|(value, _)| LockValue::parse(value).is_some_and(|hold| hold.owner == owner));
            if let Some(marked) = own.and_then(|(value, _)| lockgate_core::value::extended_value(value)) {
                self.write(key, marked.to_vec(), None);
            }
            self.set_lease(key, lease_ms);
        }
        Ok(outcome)
    }

    /// A renewal never shortens the lease.
    pub fn renew(&mut self, key: &[u8], value: &[u8], lease_ms: u64) -> Result<bool, SpecError> {
        let Some((held, until_ms)) = self.get_string(key)? else { return Ok(false) };
        if held != value {
            return Ok(false);
        }
        if self.left_ms(until_ms).is_some_and(|left| left < lease_ms) {
            self.set_lease(key, lease_ms);
        }
        Ok(true)
    }

    /// TRANSFER issues a new fence to the new owner. It keeps the level and meta, and the lease unless a new one is given.
    pub fn transfer(
        &mut self,
        key: &[u8],
        sender: &Sender,
        transfer: &TransferRequest<'_>,
        is_rule_key: bool,
    ) -> Result<Option<TransferredLock>, SpecError> {
        let TransferRequest { from_owner, fence, to_owner, lease_ms, call_id, now_ms } = *transfer;
        if self.check_holder(key, from_owner, fence, is_rule_key)? != HolderOutcome::Applied {
            return Ok(None);
        }
        let Some((value, until_ms)) = self.get_string(key)? else { return Ok(None) };
        let fields = LockValue::parse(value);
        let (level, meta) = fields
            .map_or((PriorityLevel::Normal, Vec::new()), |fields| (fields.priority, fields.client_meta().to_vec()));
        let since_ms = fields.map(|fields| fields.acquired_at_ms).filter(|since| *since > 0);
        let ending = fields.map(|fields| fields.fence.0);
        // A transfer to the same owner keeps the start time of the hold.
        let acquired_at_ms = fields.filter(|_| from_owner == to_owner).map_or(now_ms, |fields| fields.acquired_at_ms);
        let until_ms = lease_ms.map_or(until_ms, |ms| Some(self.now_ms() + ms));
        self.ending_fence = ending;
        let fence = self.next_fence(sender.floor, sender.ahead_us);
        let new_value =
            encode_lock_value(to_owner, fence, level, acquired_at_ms, &format_call_field(&sender.node, call_id), &meta);
        self.write(key, new_value.clone(), until_ms);
        Ok(Some(TransferredLock {
            grant: new_grant(fence, new_value),
            left_ms: self.left_ms(until_ms),
            previous_acquired_at_ms: since_ms,
        }))
    }

    pub fn read_holder(&self, key: &[u8], is_rule_key: bool) -> Result<Option<HeldLock>, SpecError> {
        let Some((value, until_ms)) = self.get_string(key)? else { return Ok(None) };
        if !is_lock(value, until_ms, is_rule_key) {
            return Err(SpecError::NotALock);
        }
        Ok(Some(HeldLock { value: value.into(), left_ms: self.left_ms(until_ms) }))
    }

    /// Removes the registrations that are unchanged since they were read.
    pub fn remove_registrations(&mut self, key: &[u8], registrations: &[(Vec<u8>, Vec<u8>)]) -> u64 {
        let mut removed = 0;
        for (node, text) in registrations {
            let node = String::from_utf8_lossy(node).into_owned();
            if self.registration_of(key, &node).is_some_and(|waiter| waiter.encode() == *text) {
                self.unregister(key, &node);
                removed += 1;
            }
        }
        removed
    }

    /// A node stays leader until its lease expires or it resigns.
    pub fn update_leader_lease(&mut self, leader: &[u8], node: &str, lease_ms: u64) -> Result<bool, SpecError> {
        if self.get_string(leader)?.is_some_and(|(current_leader, _)| current_leader != node.as_bytes()) {
            return Ok(false);
        }
        self.locks.remove(leader);
        if lease_ms > 0 {
            self.write(leader, node.as_bytes().to_vec(), Some(self.now_ms() + lease_ms));
        }
        Ok(lease_ms > 0)
    }
}
