//! Reads keys under a new number, with `lua/read.lua`.

use std::sync::Arc;

use lockgate_core::domain::LockKey;
use lockgate_core::fair::KeyKind;
use lockgate_core::recovery::{KeyState, Origin, SET_LOCK_VALUE_BYTES_MAX, Unprotected, is_snapshot};
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::epoch::WriteEpoch;
use lockgate_upstream::links::MASTER_CHANGED_MESSAGE;

use crate::error::{BoxedResult, ErrorKind, Result, StoreError, unexpected_reply};
use crate::group::GroupArgs;
use crate::lease_registry::{Numbering, Receipt};
use crate::probe::parse_key_kind;
use crate::reply::Reply;
use crate::script::{self, Script, ScriptArgs};
use crate::scripted::runner::{Access, ScriptRunner, SendConditions};

/// A longer string is read only in part, unless it is this node's lock already or a set lock.
const UNKNOWN_STRING_BYTES_MAX: usize = 16 << 10;

/// What a read has shown about one key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyContent {
    pub kind: KeyKind,
    pub left_ms: Option<u64>,
    /// A string or a snapshot, or the start of a long string.
    pub bytes: Vec<u8>,
    pub is_complete: bool,
}

impl KeyContent {
    pub fn state(&self) -> KeyState<'_> {
        let content = match self.kind {
            KeyKind::Absent => return KeyState::Absent,
            KeyKind::Other | KeyKind::Unknown => Err(Unprotected::Type),
            KeyKind::String if is_snapshot(&self.bytes) => Err(Unprotected::Type),
            _ if self.is_complete => Ok(&self.bytes[..]),
            _ => Err(Unprotected::Size),
        };
        // Redis rounds the rest of a lease down.
        KeyState::Present { content, left_ms: self.left_ms.map(|left_ms| left_ms + 1) }
    }

    /// Parses one element of the script's reply.
    pub(super) fn parse(reply: Reply) -> Result<KeyContent> {
        let Reply::Array(parts) = reply else { return reply.as_integer().map(|_| KeyContent::default()) };
        match <[Reply; 4]>::try_from(parts) {
            Ok([Reply::Text(kind), Reply::Integer(pttl), Reply::Integer(is_complete), Reply::Text(bytes)]) => {
                let left_ms = u64::try_from(pttl).ok();
                Ok(KeyContent { kind: parse_key_kind(&kind), left_ms, bytes, is_complete: is_complete == 1 })
            }
            _ => Err(unexpected_reply()),
        }
    }
}

/// The options of `lua/read.lua`.
#[derive(Clone, Copy, Default)]
pub(super) struct ReadOptions<'a> {
    /// The keys may have been written, so they need a number even if they are absent.
    pub follows_write: bool,
    pub asks_permission: bool,
    /// This node's name, which the read of a hold key needs.
    pub node: &'a str,
}

pub(crate) struct KeyReader<'a> {
    pub runner: &'a ScriptRunner,
}

impl KeyReader<'_> {
    /// `keys` are one hold key, or locks that share a counter.
    pub(super) fn encode(&self, keys: &[LockKey], options: ReadOptions<'_>) -> ScriptArgs {
        let leases = &self.runner.leases;
        let may_be_long = |key: &LockKey| {
            let lease_bytes = leases.read_lease(key.cached_hash(), key.db, &key.name, <[u8]>::len);
            lease_bytes.is_some_and(|bytes| bytes > UNKNOWN_STRING_BYTES_MAX) || leases.is_set_lock(key)
        };
        let bytes_max = if keys.iter().any(may_be_long) { SET_LOCK_VALUE_BYTES_MAX } else { UNKNOWN_STRING_BYTES_MAX };
        let names: Vec<&[u8]> = keys.iter().map(LockKey::lock_name).collect();
        let mut args = ScriptArgs::new(&names, &[]).with_only_first_key_needed();
        args.push_number(bytes_max as u64).push_flag(options.follows_write).push_flag(options.asks_permission);
        if keys[0].holder().is_some() {
            let layout = self.runner.key_layout();
            let clock_estimate_us = self.runner.clock_estimate_us();
            GroupArgs { layout, node: options.node, clock_estimate_us, key: &keys[0] }.append_to(&mut args, b"");
        }
        args
    }

    /// Reads `keys` on their master, once that has recovered. In a cluster there must be only one.
    pub(super) fn read<'a>(
        &'a self,
        caller: &'a LinkCaller,
        keys: &'a [LockKey],
        options: ReadOptions<'a>,
    ) -> BoxedResult<'a, (Vec<KeyContent>, Receipt)> {
        Box::pin(async move {
            let read = async || {
                let mut encode = |_| Ok((&*script::READ, self.encode(keys, options)));
                let (reply, receipt) = self.runner.run_numbered(caller, (&keys[0], Access::Grant), &mut encode).await?;
                match reply? {
                    Reply::Array(states) if states.len() == keys.len() => {
                        Ok((states.into_iter().map(KeyContent::parse).collect::<Result<Vec<_>>>()?, receipt))
                    }
                    _ => Err::<_, StoreError>(unexpected_reply()),
                }
            };
            let (contents, receipt) = read().await?;
            if receipt.numbering != Numbering::Failed {
                return Ok((contents, receipt));
            }
            // A low counter may mean that the slot has been away, and must not be raised before its round.
            caller.refresh_slots(keys[0].lock_name()).await;
            // In a slot that is being moved, the counter can be on the other master. Otherwise this shows why it was refused.
            let number = self.take_number(caller, &keys[0]).await?;
            let (contents, receipt) = read().await?;
            if matches!(receipt.numbering, Numbering::Number(_)) {
                return Ok((contents, receipt));
            }
            Ok((contents, self.runner.receipt(receipt.epoch, &keys[0], number)))
        })
    }

    async fn take_number(&self, caller: &LinkCaller, key: &LockKey) -> Result<u64> {
        let runner = self.runner;
        let slot = runner.key_layout().counter_slot(key);
        let admitted = runner.admit(caller, key.lock_name(), Access::Grant).await?;
        let mut args = ScriptArgs::new(&[&runner.key_layout().counter_key_of_slot(slot)], &[]);
        args.push_with(|out| runner.write_number_terms(out, runner.leases.numbers().highest(key.db, slot)));
        Ok(runner.run(&script::NUMBER, &admitted.caller, &args).await?.as_integer()?.unsigned_abs())
    }

    /// Reads `key` after a write that `epoch` has admitted. `None` if the upstream refuses, which leaves the key to a check. Fails if the
    /// epoch has ended for the key, because its recovery does not know of the write.
    pub async fn read_after_write(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        epoch: &WriteEpoch,
    ) -> Result<Option<(KeyContent, Receipt)>> {
        let master_changed = || Err(CallError::Lost(MASTER_CHANGED_MESSAGE.into()).into());
        let has_ended = || epoch.has_ended_for(key.lock_name());
        if has_ended() {
            return master_changed();
        }
        let options = ReadOptions { follows_write: true, ..ReadOptions::default() };
        match self.read(caller, &[key.lock().into_owned()], options).await {
            Ok((mut contents, receipt)) => {
                let is_same_master = receipt.epoch.as_ref().is_some_and(|now| Arc::ptr_eq(now, epoch));
                // The key's slot may have moved to another master, which has lost nothing.
                match !has_ended() && (is_same_master || (caller.is_cluster() && epoch.is_open())) {
                    true => Ok(contents.pop().map(|content| (content, receipt))),
                    false => master_changed(),
                }
            }
            Err(StoreError::Call(_)) => master_changed(),
            Err(error) if error.kind() == Some(ErrorKind::ReadOnly) => Err(error),
            // The counter is on a master that has failed. Without a record, another node's earlier one would end the lock.
            Err(error) if has_ended() || error.kind() == Some(ErrorKind::TryAgain) => master_changed(),
            Err(error) => {
                self.runner.leases.request_check(key);
                if error.is_permission_denied() {
                    self.runner.leases.ledger(key).record_unreadable(key, Origin::Write, self.runner.leases.now());
                }
                Ok(None)
            }
        }
    }

    /// Like [`Self::read_after_write`], and records the state. Returns whether there was one.
    pub async fn record_after_write(
        &self,
        caller: &LinkCaller,
        key: &LockKey,
        epoch: &WriteEpoch,
        origin: Origin,
    ) -> Result<bool> {
        let Some((content, receipt)) = self.read_after_write(caller, key, epoch).await? else { return Ok(false) };
        self.runner.leases.record(key, (content.state(), origin), [], &receipt).map(|()| true)
    }
}

impl ScriptRunner {
    /// Like [`Self::run_numbered`], but reads the key under a number if the script could take none.
    pub async fn run_admitted(
        &self,
        caller: &LinkCaller,
        (key, access): (&LockKey, Access),
        mut encode: impl FnMut(SendConditions) -> Result<(&'static Script, ScriptArgs)>,
    ) -> Result<(Result<Reply>, Receipt)> {
        let (reply, mut receipt) = self.run_numbered(caller, (key, access), &mut encode).await?;
        // In a slot that is being moved, the script may have run without its counter.
        if let (Numbering::Failed, Some(epoch)) = (receipt.numbering, &receipt.epoch)
            && caller.is_cluster()
        {
            let reader = KeyReader { runner: self };
            if Box::pin(reader.record_after_write(caller, key, epoch, Origin::Take)).await? {
                receipt.numbering = Numbering::Read;
            }
        }
        Ok((reply, receipt))
    }
}
