//! Makes all workers open their shared upstream connections before clients need them.

use parking_lot::Mutex;
use tokio::sync::mpsc;

/// Sent to a worker to make it open its upstream connections. The worker replies on it with the number of connections being opened.
pub type WarmupReplySender = mpsc::UnboundedSender<usize>;

#[derive(Default)]
pub struct LinkWarmupChannels(Mutex<Vec<mpsc::UnboundedSender<WarmupReplySender>>>);

impl LinkWarmupChannels {
    /// Registers a worker and returns its receiver for warm-up requests. Requests sent before the worker starts are queued.
    pub fn add_worker(&self) -> mpsc::UnboundedReceiver<WarmupReplySender> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.0.lock().push(sender);
        receiver
    }

    /// Asks every worker to open its shared upstream connections. Returns the total number of connection attempts started.
    pub async fn warm_up_all(&self) -> usize {
        let (reply_sender, mut replies) = mpsc::unbounded_channel();
        // A worker that is shutting down drops its request.
        self.0.lock().iter().for_each(move |worker| drop(worker.send(reply_sender.clone())));
        let mut started = 0;
        while let Some(attempts) = replies.recv().await {
            started += attempts;
        }
        started
    }
}
