//! Reads the holds that the upstream has, and those that it had before and after each failover or flush.

use super::history::{History, Hold, Lease};
use super::key_name;
use crate::redis::data::{Entry, StoredValue};
use crate::redis::server::{DataLoss, Snapshot};
use lockgate_core::group::is_group_marker;
use lockgate_core::mode::LockMode;
use lockgate_core::value::{LockValue, mode_of, owner_of};

/// The digits that follow the value in a hold's member: the end of its lease and one flag.
const MEMBER_SUFFIX_BYTES: usize = 17;

/// An unexpired hold or claim.
pub struct UpstreamHold {
    pub owner: Vec<u8>,
    pub fence: Option<u64>,
    pub is_claim: bool,
    pub mode: LockMode,
    pub until_ms: u64,
}

fn parse_holds<'a>(key: usize, now_us: u64, entry: impl Fn(&[u8]) -> Option<&'a Entry>) -> Vec<UpstreamHold> {
    let name = key_name(key);
    let parse = |value: &[u8], until_ms| UpstreamHold {
        owner: owner_of(value).to_vec(),
        fence: LockValue::parse(value).map(|hold| hold.fence.0),
        is_claim: LockValue::parse(value).is_some_and(|hold| hold.is_claim),
        mode: mode_of(value),
        until_ms,
    };
    let parse_member = |member: &Vec<u8>| {
        let (value, [digits @ .., _flag]) = member.strip_prefix(b"o")?.split_last_chunk::<MEMBER_SUFFIX_BYTES>()?;
        let until_ms: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
        (until_ms >= now_us / 1000).then(|| parse(value, until_ms))
    };
    let Some(lock) = entry(name.as_bytes()) else { return Vec::new() };
    match (&lock.value, entry(format!("lockgate:h:{name}").as_bytes()).map(|holders| &holders.value)) {
        (StoredValue::Text(value), _) if !is_group_marker(value) => {
            vec![parse(value, lock.expires_at_ms.unwrap_or(u64::MAX))]
        }
        (_, Some(StoredValue::SortedSet(members))) => members.keys().filter_map(parse_member).collect(),
        _ => Vec::new(),
    }
}

impl History {
    pub fn upstream_holds(&self, key: usize) -> Vec<UpstreamHold> {
        self.world.net.with_server(|server| parse_holds(key, self.now_us(), |name| server.entry(name)))
    }

    /// Whether the upstream has lost the hold, its mode or a part of `lease` since that was asked for.
    pub fn has_upstream_lost(&self, hold: &Hold, lease: Lease) -> bool {
        let losses = self.world.data_losses.borrow();
        losses.iter().any(|loss| loss.at_us >= lease.sent_us && loses_lease(loss, hold, lease))
    }
}

fn loses_lease(loss: &DataLoss, hold: &Hold, lease: Lease) -> bool {
    let find = |data: &Snapshot| {
        let holds = parse_holds(hold.key, loss.at_us, |name| data.entry(name));
        holds.into_iter().find(|found| found.fence == Some(hold.fence))
    };
    find(&loss.before).is_some_and(|old| {
        // A claim has the fence of the hold that replaces it.
        let kept = find(&loss.after).filter(|new| old.is_claim || !new.is_claim);
        kept.is_none_or(|new| new.mode != old.mode || new.until_ms < lease.until_us.div_ceil(1000))
    })
}
