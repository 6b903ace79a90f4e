//! Passes the requests of other tasks to the writer of this node's lease indexes, and its status back to them.

use lockgate_core::recovery::IndexDetail;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::ordered_watch as watch;

use crate::logic::{IndexManifest, IndexState};

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct IndexRequest {
    /// Rises whenever all leases are to be indexed at once.
    pub number: u64,
    pub detail: IndexDetail,
    /// The node is leaving, and its indexes stay as they are.
    pub is_last: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IndexStatus {
    pub roster_slot: Option<Slot>,
    pub manifest: IndexManifest,
    pub state: IndexState,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct IndexWriterStatus {
    /// The latest request whose keys the indexes have been given.
    pub request_number: u64,
    pub indexes: Vec<IndexStatus>,
    /// An upper bound on the keys that the indexes have been given and have not stored.
    pub unstored_count: u64,
}

impl IndexWriterStatus {
    pub fn state(&self) -> IndexState {
        self.indexes.iter().map(|index| index.state).max().unwrap_or(IndexState::Pending)
    }

    pub fn key_count(&self) -> u64 {
        self.indexes.iter().map(|index| index.manifest.key_count).sum()
    }

    pub fn written_indexes(&self) -> impl Iterator<Item = &IndexStatus> {
        self.indexes.iter().filter(|index| !index.manifest.chunks.is_empty())
    }
}

#[derive(Default)]
pub struct IndexRequests {
    pub(super) request: watch::Sender<IndexRequest>,
    pub(super) status: watch::Sender<IndexWriterStatus>,
}

impl IndexRequests {
    pub(super) fn status(&self) -> IndexWriterStatus {
        self.status.borrow().clone()
    }

    /// Indexes all leases, however young. Resolves when each master has stored or refused its keys, so it waits while a master that should
    /// store some is down.
    pub(super) async fn store_all(&self, detail: IndexDetail) -> IndexWriterStatus {
        let mut number = 0;
        self.request.send_if_modified(|request| {
            number = request.number + 1;
            (request.number, request.detail) = (number, request.detail.max(detail));
            true
        });
        let is_answered =
            |status: &IndexWriterStatus| status.request_number >= number && status.state() != IndexState::Pending;
        let _ = self.status.subscribe().wait_for(is_answered).await;
        self.status()
    }

    /// Ends the writer, and returns what it has stored.
    pub(super) fn finish(&self) -> IndexWriterStatus {
        self.request.send_if_modified(|request| !std::mem::replace(&mut request.is_last, true));
        self.status()
    }
}
