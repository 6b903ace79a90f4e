//! Checks that a call gets no lower fence than one that a client had for its key when the call was sent.

use std::collections::{BTreeMap, BTreeSet};

use super::Exchange;
use crate::process::connection::Reply;

#[derive(Debug)]
struct Grant {
    fence: i64,
    owner: Vec<u8>,
    replied_us: u64,
}

#[derive(Debug, Default)]
pub struct Fences {
    grants: BTreeMap<String, Vec<Grant>>,
    returned_holds: BTreeSet<(String, u64)>,
}

impl Fences {
    /// A hold that was removed without its token is back, so its owner's repeat may get its fence.
    pub fn allow_repeat(&mut self, key: &str, fence: u64) {
        self.returned_holds.insert((key.to_owned(), fence));
    }

    pub fn record(&mut self, exchange: &Exchange<'_>, now_us: u64) -> Result<(), String> {
        let Exchange { key, command, sent_us, reply, .. } = *exchange;
        let (owner, fence) = match (&command[0][..], reply) {
            (b"LOCK.ACQUIRE", Some(Reply::Integer(fence))) => (command[2].clone(), *fence),
            (b"LOCK.TRANSFER", Some(Reply::Integer(fence))) => (command[3].clone(), *fence),
            _ => return Ok(()),
        };
        if self.returned_holds.contains(&(key.to_owned(), fence.unsigned_abs())) {
            return Ok(());
        }
        let grants = self.grants.entry(key.to_owned()).or_default();
        let earlier = grants.iter().filter(|grant| grant.replied_us < sent_us);
        let conflict = earlier.max_by_key(|grant| grant.fence).filter(|highest| {
            let is_repeat = highest.fence == fence && highest.owner == owner;
            fence <= highest.fence && !is_repeat
        });
        let violation = conflict.map(|highest| format!("{key} gets the fence {fence} after {}", highest.fence));
        grants.push(Grant { fence, owner, replied_us: now_us });
        violation.map_or(Ok(()), Err)
    }
}
