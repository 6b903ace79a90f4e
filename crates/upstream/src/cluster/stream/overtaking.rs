//! Finds a command that could overtake an earlier one with several keys. No I/O.
//!
//! While a slot moves key by key, its old master postpones a command if it has only some of its keys. It would still run a later command on
//! just those. That one therefore waits for the earlier reply.

use lockgate_acl::Catalog;
use lockgate_core::domain::{FastMap, LockKey};
use lockgate_resp::protocol::args::args;
use smallvec::SmallVec;

use super::queue::{ReplyQueue, SubrequestId};
use crate::cluster::route::{command_keys, scan_request_frame};

/// The keys of a client's unanswered requests that have several.
#[derive(Default)]
pub(super) struct KeysInFlight {
    /// Commands that may have several keys. They are read only when another follows, so they cost nothing without a pipeline.
    unread: Vec<u64>,
    /// By the hash of a key: the latest such command on it, and its [`RequestKeys::group`].
    latest: FastMap<u64, (u64, u64)>,
    /// The highest command in `latest`.
    last_seq: u64,
}

struct RequestKeys {
    hashes: SmallVec<u64, 8>,
    /// Requests of one group do not wait for one another. A master postpones either all or none of those with the same keys.
    group: u64,
}

impl KeysInFlight {
    /// Whether the command `seq` has to wait for the earlier replies. If not, it counts as sent.
    #[inline]
    pub fn must_wait(&mut self, queue: &ReplyQueue, catalog: &Catalog, seq: u64, has_one_key: bool) -> bool {
        let must_wait = !(self.unread.is_empty() && self.latest.is_empty()) && self.may_overtake(queue, catalog, seq);
        if !must_wait && !has_one_key {
            self.unread.push(seq);
        }
        must_wait
    }

    fn may_overtake(&mut self, queue: &ReplyQueue, catalog: &Catalog, seq: u64) -> bool {
        let is_pending = |seq: u64| seq >= queue.front_seq;
        if !is_pending(self.last_seq) {
            self.latest.clear();
        } else if self.latest.len() == self.latest.capacity() {
            self.latest.retain(|_, (seq, _)| is_pending(*seq));
        }
        for earlier in self.unread.drain(..).filter(|earlier| is_pending(*earlier)) {
            for keys in RequestKeys::of(queue, catalog, earlier).filter(|keys| keys.hashes.len() > 1) {
                self.latest.extend(keys.hashes.iter().map(|hash| (*hash, (earlier, keys.group))));
                self.last_seq = earlier;
            }
        }
        !self.latest.is_empty()
            && RequestKeys::of(queue, catalog, seq).any(|keys| {
                let mut earlier = keys.hashes.iter().filter_map(|hash| self.latest.get(hash));
                earlier.any(|(earlier, group)| is_pending(*earlier) && *group != keys.group)
            })
    }
}

impl RequestKeys {
    /// Those of each request for the command `seq`. A call on a lock has none, because the session orders it.
    fn of(queue: &ReplyQueue, catalog: &Catalog, seq: u64) -> impl Iterator<Item = RequestKeys> {
        let is_on_data = queue.batch_of(seq).is_some_and(|batch| !batch.fail_fast && !batch.awaits_recovery);
        let indices = 0..if is_on_data { queue.subrequest_count(seq) } else { 0 };
        let requests = indices.filter_map(move |index| queue.pending_request(SubrequestId { command_seq: seq, index }));
        requests.map(|(_, request)| RequestKeys::read(catalog, request))
    }

    /// `request` is a command, or all those of a transaction.
    fn read(catalog: &Catalog, mut request: &[u8]) -> RequestKeys {
        let mut hashes = SmallVec::<u64, 8>::new();
        while let Some(frame) = scan_request_frame(request) {
            let argv: SmallVec<&[u8], 8> = args(&request[..frame.len]).collect();
            hashes.extend(command_keys(catalog, &argv).into_iter().map(|key| LockKey::hash_of(0, key)));
            request = &request[frame.len..];
        }
        hashes.sort_unstable();
        hashes.dedup();
        RequestKeys { group: hashes.iter().fold(0, |group, hash| group ^ hash), hashes }
    }
}
