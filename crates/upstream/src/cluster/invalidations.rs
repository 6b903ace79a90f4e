//! Carries invalidations to the cluster connection that `CLIENT TRACKING … REDIRECT` names, which may run on another worker.

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The start of an invalidation push. The list of keys follows, or nil for all keys.
pub(super) const INVALIDATION_HEADER: &[u8] = b">2\r\n$10\r\ninvalidate\r\n";
pub(super) const INVALIDATE_ALL: &[u8] = b">2\r\n$10\r\ninvalidate\r\n_\r\n";
/// When more bytes than this wait for a slow client, one invalidation of all keys replaces them.
const INBOX_MAX_BYTES: usize = 1 << 20;

#[derive(Default)]
struct Pushes {
    frames: Vec<Vec<u8>>,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct InvalidationInbox {
    pushes: Mutex<Pushes>,
    arrived: Notify,
}

impl InvalidationInbox {
    pub(super) fn add(&self, push: Vec<u8>) {
        let mut pushes = self.pushes.lock();
        if pushes.bytes > INBOX_MAX_BYTES {
            *pushes = Pushes { frames: vec![INVALIDATE_ALL.to_vec()], bytes: INVALIDATE_ALL.len() };
        } else {
            pushes.bytes += push.len();
            pushes.frames.push(push);
        }
        self.arrived.notify_one();
    }

    /// Waits for pushes and takes them all.
    pub(super) async fn take(&self) -> Vec<Vec<u8>> {
        self.arrived.notified().await;
        std::mem::take(&mut *self.pushes.lock()).frames
    }
}
