//! Reads keys on which a lease may have changed without a lock script.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::join_all;

use super::{key_state, parse_key_state};
use crate::companion::KeyLayout;
use crate::error::{ErrorKind, Result};
use crate::lease_registry::LeaseRegistry;
use crate::reply::Reply;
use crate::script::{self, ScriptArgs};
use crate::scripted::runner::ScriptRunner;
use lockgate_core::domain::LockKey;
use lockgate_core::reclaim::{Fact, KeyState};
use lockgate_resp::protocol::args::encode_command;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{Admission, Caller};
use lockgate_upstream::epoch::Epoch;
use lockgate_upstream::link::Link;

/// A client's command that is forwarded unchanged, and may end or extend a lease on `key`.
#[derive(Debug)]
pub struct ForwardedWrite {
    pub key: LockKey,
    /// The command replaces the value, so a different value afterwards is the client's data.
    pub is_overwrite: bool,
    /// This node has a lease on the key. Otherwise only its peers are interested, and the value is not read.
    pub has_lease: bool,
    pub epoch: Arc<Epoch>,
}

pub struct ReclaimStore<'a> {
    pub(crate) runner: &'a ScriptRunner,
    pub(crate) key_layout: KeyLayout,
}

impl ReclaimStore<'_> {
    /// Identifies the master of `key`, which costs no request unless the link is new. Returns its epoch.
    pub async fn identify(&self, caller: &LinkCaller, key: &[u8]) -> Result<Option<Arc<Epoch>>> {
        let caller = self.runner.pin_to_identified_master(caller, key).await?;
        Ok(if let Admission::Epoch(epoch) = caller.admission(key) { Some(epoch) } else { None })
    }

    /// Resolves when the master of `key` has recovered.
    pub async fn wait_for_recovery(&self, caller: &LinkCaller, key: &[u8]) -> Result<()> {
        if self.runner.leases.gate().is_some() {
            self.runner.admit(caller, key).await?;
        }
        Ok(())
    }

    /// The epoch of the master of `key`, if it is known without a request and open.
    pub fn open_epoch(&self, caller: &LinkCaller, key: &[u8]) -> Option<Arc<Epoch>> {
        caller.identified_epoch(key).filter(|epoch| epoch.is_open())
    }

    /// Reads `keys`, which are in the database of `caller`, and updates their leases. A key that cannot be read is checked again later.
    pub async fn inspect(&self, caller: &LinkCaller, keys: &[LockKey]) {
        let keys_per_script = if self.key_layout == KeyLayout::Plain { keys.len().max(1) } else { 1 };
        let inspect = |keys| {
            self.inspect_in_one_script(caller, keys).map(move |outcome| {
                let leases = &self.runner.leases;
                keys.iter()
                    .filter(|_| outcome.is_err())
                    .for_each(|key| leases.ledger(key).repeat_check(key, leases.now()));
            })
        };
        join_all(keys.chunks(keys_per_script).map(inspect)).await;
    }

    async fn inspect_in_one_script(&self, caller: &LinkCaller, keys: &[LockKey]) -> Result<()> {
        let names: Vec<&[u8]> = keys.iter().map(|key| &*key.name).collect();
        let encode = |_| Ok((&*script::INSPECT, ScriptArgs::new(&names, &[])));
        let (reply, receipt) = self.runner.run_admitted(caller, names[0], encode).await?;
        for (key, reply) in keys.iter().zip(reply?.as_array()?) {
            let state = parse_key_state(reply)?;
            self.runner.leases.record(key, Fact::Read { state, is_overwrite: false }, &receipt)?;
        }
        Ok(())
    }

    /// Reads the key of `write` on the `link` that has just carried it. The replies arrive together with the client's, so the registry
    /// knows the effect before the client can act on it.
    pub fn observe_write(&self, link: &Link, write: ForwardedWrite) {
        let (leases, mut requests) = (self.runner.leases.clone(), Vec::new());
        if !link.leads_to(&write.epoch) {
            return;
        }
        encode_command(&[b"PTTL", &*write.key.name], &mut requests);
        if write.has_lease {
            encode_command(&[b"GET", &*write.key.name], &mut requests);
        }
        let (sent_at, count) = (leases.now(), 1 + u32::from(write.has_lease));
        let on_replies = move |replies: &[u8]| {
            let (pttl, value) = replies.split_at(memchr::memchr(b'\n', replies).map_or(0, |end| end + 1));
            let (value, ForwardedWrite { key, is_overwrite, epoch, .. }) = (Reply::parse(value), write);
            let state = match (Reply::parse(pttl), &value) {
                // A link to a demoted master still answers reads.
                _ if !epoch.is_open() => None,
                (Some(Reply::Integer(_)), Some(Reply::Nil)) => Some(KeyState::Absent),
                (Some(Reply::Integer(pttl)), Some(Reply::Text(value))) => Some(key_state(Some(value), pttl)),
                (_, Some(Reply::Error(line))) if ErrorKind::from_line(line.as_bytes()) == ErrorKind::WrongType => {
                    Some(KeyState::Data)
                }
                (Some(Reply::Integer(pttl)), _) => Some(key_state(None, pttl)),
                _ => None,
            };
            let receipt = leases.receipt(Some(epoch), sent_at);
            if state.is_none_or(|state| leases.record(&key, Fact::Read { state, is_overwrite }, &receipt).is_err()) {
                request_check(&leases, &key);
            }
        };
        link.send_behind(&requests, count, Box::new(on_replies));
    }

    /// Schedules a read of `key`, whose change could not be observed.
    pub fn request_check(&self, key: &LockKey) {
        request_check(&self.runner.leases, key);
    }
}

fn request_check(leases: &LeaseRegistry, key: &LockKey) {
    if leases.ledger(key).on_key_changed(key) {
        leases.request_checks();
    }
}
