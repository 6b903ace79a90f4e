//! The periodic checks, which compare the clients' calls with the holds that the upstream has.

use super::history::{Call, Check, History, Outcome, excludes};
use super::{KEY_COUNT, LIMIT, key_name};
use crate::redis::data::StoredValue;
use lockgate_core::group::is_group_marker;
use lockgate_core::mode::LockMode;
use lockgate_core::value::{mode_of, owner_of};

/// The digits that follow the value in a hold's member: the end of its lease and one flag.
const MEMBER_SUFFIX_BYTES: usize = 17;

impl History {
    pub fn check_liveness(&mut self) {
        for key in 0..KEY_COUNT {
            let holds = self.upstream_holds(key);
            self.check_room_is_used(key, &holds);
            self.check_no_orphans(key, &holds);
        }
        self.check_no_lasting_cycle();
    }

    /// The owner and mode of each unexpired hold or claim.
    fn upstream_holds(&self, key: usize) -> Vec<(Vec<u8>, LockMode)> {
        let (name, now_ms) = (key_name(key), format!("{:016}", self.now_us() / 1000));
        let parse = |value: &[u8]| (owner_of(value).to_vec(), mode_of(value));
        let parse_member = |member: &Vec<u8>| {
            let (value, suffix) = member.strip_prefix(b"o")?.split_last_chunk::<MEMBER_SUFFIX_BYTES>()?;
            (&suffix[..] > now_ms.as_bytes()).then(|| parse(value))
        };
        self.world.net.with_server(|server| {
            match (server.value(name.as_bytes()), server.value(format!("lockgate:h:{name}").as_bytes())) {
                (Some(StoredValue::Text(value)), _) if !is_group_marker(value) => vec![parse(value)],
                (Some(_), Some(StoredValue::SortedSet(members))) => members.iter().filter_map(parse_member).collect(),
                _ => Vec::new(),
            }
        })
    }

    fn check_room_is_used(&mut self, key: usize, holds: &[(Vec<u8>, LockMode)]) {
        let (now_us, used) = (self.now_us(), holds.iter().map(|(_, mode)| mode.permits()).sum::<u64>());
        let fits = |call: &Call| {
            !holds.iter().any(|(_, mode)| excludes(*mode, call.mode))
                && (call.mode.limit().is_none() || used + call.mode.permits() <= LIMIT)
        };
        let waiters: Vec<&Call> = self.waiting_calls().map(|(_, call)| call).filter(|call| call.key == key).collect();
        let (oldest_us, all_fit) = (waiters.iter().map(|call| call.sent_us).min(), waiters.into_iter().all(fits));
        let is_enforced = oldest_us.is_some() && self.enforces(Check::RoomIsUsed, self.had_fault_since(now_us));
        self.unused_since_us[key] = (is_enforced && all_fit).then(|| self.unused_since_us[key].unwrap_or(now_us));
        if self.unused_since_us[key].max(oldest_us).is_some_and(|since_us| now_us > since_us + self.propagation_us())
            && self.unused_since_us[key].is_some()
        {
            self.fail(format!("lock {key} has room for all its waiters, and grants none"));
        }
    }

    /// A grant that races with the end of its call must be undone, even if its reply was lost.
    fn check_no_orphans(&mut self, key: usize, holds: &[(Vec<u8>, LockMode)]) {
        let now_us = self.now_us();
        if self.had_fault_since(now_us) {
            return;
        }
        for index in 0..self.calls.len() {
            let call = self.calls[index].clone();
            let is_due = matches!(call.end, Some((at_us, Outcome::Refused | Outcome::Failed)) if now_us > at_us + self.propagation_us());
            if call.key != key || call.is_orphan_checked || !is_due {
                continue;
            }
            self.calls[index].is_orphan_checked = true;
            if self.calls[index + 1..].iter().any(|later| later.key == key && later.owner == call.owner) {
                continue;
            }
            let is_forgotten =
                self.checker(|checker| !checker.availability.has_run_on_one_master(call.run, call.sent_us));
            if self.enforces(Check::NoOrphan, is_forgotten)
                && holds.iter().any(|(owner, _)| owner == call.owner.as_bytes())
            {
                self.fail(format!("{call:?} was not granted, and has a hold"));
            }
        }
    }
}
