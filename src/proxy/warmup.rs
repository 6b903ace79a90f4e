//! Makes all workers open their shared links before clients need them.

use std::sync::{Mutex, PoisonError};

use tokio::sync::{mpsc, oneshot};

/// A warm-up request. The worker replies with the number of connection attempts that it started.
pub type WarmupReply = oneshot::Sender<usize>;

/// The channels that send warm-up requests to the workers.
#[derive(Debug, Default)]
pub struct Warmups(Mutex<Vec<mpsc::UnboundedSender<WarmupReply>>>);

impl Warmups {
    /// Adds a worker and returns its receiver. Requests sent before the worker starts are queued.
    pub fn of_worker(&self) -> mpsc::UnboundedReceiver<WarmupReply> {
        let (tell, told) = mpsc::unbounded_channel();
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(tell);
        told
    }

    /// Sends a request to every worker and returns the total number of connection attempts started.
    pub async fn all(&self) -> usize {
        let workers = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let asked: Vec<_> = workers
            .iter()
            .filter_map(|worker| {
                let (answer, answered) = oneshot::channel();
                worker.send(answer).ok().map(|()| answered)
            })
            .collect();
        let mut dialled = 0;
        for answered in asked {
            // A worker that is shutting down does not reply.
            dialled += answered.await.unwrap_or(0);
        }
        dialled
    }
}
