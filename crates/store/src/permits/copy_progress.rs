//! Lets the workers wait for the task that copies long leases to the peers. It sends them in numbered batches.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lockgate_upstream::ordered_watch as watch;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub struct CopyProgress {
    has_peers: AtomicBool,
    has_complete_peer: AtomicBool,
    begun_count: AtomicU64,
    finished_count: watch::Sender<u64>,
    pub batch_requested: Notify,
}

impl CopyProgress {
    /// Whether there is a peer to copy to.
    #[inline]
    pub fn has_peers(&self) -> bool {
        self.has_peers.load(Ordering::SeqCst)
    }

    /// Whether a peer has all of this node's long leases.
    pub fn has_complete_peer(&self) -> bool {
        self.has_complete_peer.load(Ordering::Relaxed)
    }

    /// Call it before a new peer is sent the leases that exist, so that each lease is among those or waits for a batch.
    pub fn set_peers(&self, has_peers: bool, has_complete_peer: bool) {
        self.has_peers.store(has_peers, Ordering::SeqCst);
        self.has_complete_peer.store(has_complete_peer, Ordering::Relaxed);
    }

    /// Resolves when all that the ledgers have queued has been sent, and the peers have answered or had the time to.
    pub async fn wait_for_batch(&self) {
        let number = self.begun_count.load(Ordering::SeqCst) + 1;
        self.batch_requested.notify_one();
        let _ = self.finished_count.subscribe().wait_for(|finished| *finished >= number).await;
    }

    /// Call it before the ledgers' queues are emptied. Returns the batch's number.
    pub fn begin_batch(&self) -> u64 {
        self.begun_count.fetch_add(1, Ordering::SeqCst) + 1
    }

    pub fn finish_batch(&self, number: u64) {
        self.finished_count.send_replace(number);
    }
}
