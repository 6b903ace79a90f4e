//! Makes all workers open their shared links before clients need them.

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

/// A warm-up request. The worker replies with the number of connection attempts that it started.
pub type WarmupReply = oneshot::Sender<usize>;

/// The channels that send warm-up requests to the workers.
#[derive(Debug, Default)]
pub struct WarmupChannels(Mutex<Vec<mpsc::UnboundedSender<WarmupReply>>>);

impl WarmupChannels {
    /// Adds a worker and returns its receiver. Requests sent before the worker starts are queued.
    pub fn add_worker(&self) -> mpsc::UnboundedReceiver<WarmupReply> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.0.lock().push(sender);
        receiver
    }

    /// Sends a request to every worker and returns the total number of connection attempts started.
    pub async fn warm_up_all(&self) -> usize {
        let workers = self.0.lock().clone();
        let pending: Vec<_> = workers
            .iter()
            .filter_map(|worker| {
                let (reply_sender, reply_receiver) = oneshot::channel();
                worker.send(reply_sender).ok().map(|()| reply_receiver)
            })
            .collect();
        let mut started = 0;
        for reply_receiver in pending {
            // A worker that is shutting down does not reply.
            started += reply_receiver.await.unwrap_or(0);
        }
        started
    }
}
