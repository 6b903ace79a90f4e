//! Keeps clients' writes to a key in one order on all masters.
//!
//! A client is answered once a majority has replied. The next write can take another link, and overtake the first on the remaining master.
//! A lock is then held on only two masters of three, and they disagree as soon as one of those two fails.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::quorum::fan_out::REPLY_TIMEOUT;
use lockgate_core::domain::{FastMap, LockKey};

/// The latest unanswered write to each key on each master. Its channel closes when the write is over.
#[derive(Default)]
pub struct WriteOrder(Mutex<FastMap<(LockKey, usize), watch::Receiver<()>>>);

/// A write to one master. Dropping it lets the next one go.
pub struct QueuedWrite {
    order: Arc<WriteOrder>,
    places: Vec<(LockKey, usize)>,
    earlier: Vec<watch::Receiver<()>>,
    sender: watch::Sender<()>,
}

impl WriteOrder {
    /// Call it while the keys' mutexes are held, which makes the order the same for every master.
    pub fn enqueue(self: &Arc<Self>, keys: &[LockKey], master: usize) -> QueuedWrite {
        let (sender, receiver) = watch::channel(());
        let places: Vec<_> = keys.iter().map(|key| (key.clone(), master)).collect();
        let mut latest = self.0.lock();
        let replaced = places.iter().filter_map(|place| latest.insert(place.clone(), receiver.clone()));
        // A command can name a key twice.
        let earlier = replaced.filter(|other| !other.same_channel(&receiver)).collect();
        QueuedWrite { order: self.clone(), places, earlier, sender }
    }
}

impl QueuedWrite {
    /// Waits until the master has answered the earlier writes. One that hangs is not waited for longer than its vote.
    pub async fn wait_for_earlier(&mut self) {
        let answered = async {
            for earlier in &mut self.earlier {
                while earlier.changed().await.is_ok() {}
            }
        };
        let _ = tokio::time::timeout(REPLY_TIMEOUT, answered).await;
    }
}

impl Drop for QueuedWrite {
    fn drop(&mut self) {
        let own = self.sender.subscribe();
        let mut latest = self.order.0.lock();
        for place in &self.places {
            if latest.get(place).is_some_and(|receiver| receiver.same_channel(&own)) {
                latest.remove(place);
            }
        }
    }
}
