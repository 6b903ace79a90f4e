//! Starts further attempts beside one that gets no answer, and takes the first that does.
//!
//! Behind a Kubernetes service, a virtual address or a name, an attempt can go to a dead server while the next would reach its successor.
//! A shorter timeout would not do, because it would cut off distant servers.

use std::cell::Cell;
use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;

/// How many further attempts run beside the first. Another one replaces the oldest of them.
const FURTHER_ATTEMPTS_MAX: usize = 8;

/// Paces the further attempts to one server. However many callers wait for a stalled server, it gets only one per interval.
pub(crate) struct AttemptRace {
    /// `None` if there are no further attempts.
    interval: Option<Duration>,
    last_further_attempt_at: Cell<Option<Instant>>,
    /// When the latest attempt that has succeeded was started.
    success_started_at: Cell<Option<Instant>>,
}

impl AttemptRace {
    pub fn new(interval: Option<Duration>) -> AttemptRace {
        AttemptRace { interval, last_further_attempt_at: Cell::new(None), success_started_at: Cell::new(None) }
    }

    /// Returns the outcome of the first attempt, unless a further one succeeds before that. The errors of further attempts are ignored, so
    /// the first one alone decides when a server counts as down.
    pub async fn run<T, E, F: Future<Output = Result<T, E>>>(&self, mut attempt: impl FnMut() -> F) -> Result<T, E> {
        let mut first = pin!(attempt());
        let Some(interval) = self.interval else { return first.await };
        let first_started_at = Instant::now();
        let mut newest_started_at = first_started_at;
        let mut further = VecDeque::new();
        loop {
            tokio::select! {
                biased;
                outcome = &mut first => return outcome.inspect(|_| self.record_success(first_started_at)),
                (started_at, success) = first_success(&mut further) => {
                    self.record_success(started_at);
                    return Ok(success);
                }
                () = tokio::time::sleep(interval) => {}
            }
            if self.try_start_further_attempt(newest_started_at, interval) {
                if further.len() == FURTHER_ATTEMPTS_MAX {
                    further.pop_front();
                }
                newest_started_at = Instant::now();
                further.push_back((newest_started_at, Box::pin(attempt())));
            }
        }
    }

    fn record_success(&self, started_at: Instant) {
        self.success_started_at.set(self.success_started_at.get().max(Some(started_at)));
    }

    /// A caller need not wait for its turn if a much later attempt has overtaken its own. The server then answers, but not to that one.
    fn try_start_further_attempt(&self, newest_started_at: Instant, interval: Duration) -> bool {
        if self.success_started_at.get().is_some_and(|at| at >= newest_started_at + interval / 2) {
            return true;
        }
        let is_due = self.last_further_attempt_at.get().is_none_or(|at| at.elapsed() >= interval);
        if is_due {
            self.last_further_attempt_at.set(Some(Instant::now()));
        }
        is_due
    }
}

/// Resolves with the oldest attempt that has succeeded, and removes those that have failed.
async fn first_success<T, E>(
    attempts: &mut VecDeque<(Instant, Pin<Box<impl Future<Output = Result<T, E>>>>)>,
) -> (Instant, T) {
    std::future::poll_fn(|cx| {
        let mut index = 0;
        while let Some((started_at, attempt)) = attempts.get_mut(index) {
            match attempt.as_mut().poll(cx) {
                Poll::Ready(Ok(success)) => return Poll::Ready((*started_at, success)),
                Poll::Ready(Err(_)) => drop(attempts.remove(index)),
                Poll::Pending => index += 1,
            }
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use futures_util::future::join_all;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);
    const TIMEOUT: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn a_distant_server_answers_the_first_attempt_and_gets_few_others_at_a_time() {
        let race = AttemptRace::new(Some(INTERVAL));
        let running = Rc::new(());
        let mut number = 0;
        let attempt = || {
            number += 1;
            let running = running.clone();
            async move {
                assert!(Rc::strong_count(&running) <= 2 + FURTHER_ATTEMPTS_MAX);
                tokio::time::sleep(INTERVAL * 30).await;
                Ok::<_, ()>(number)
            }
        };
        assert_eq!(race.run(attempt).await, Ok(1));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_attempt_decides_on_a_failure() {
        let mut is_first = true;
        let attempt = || {
            let delay = if std::mem::take(&mut is_first) { TIMEOUT } else { Duration::ZERO };
            async move {
                tokio::time::sleep(delay).await;
                Err::<(), _>(delay)
            }
        };
        assert_eq!(AttemptRace::new(Some(INTERVAL)).run(attempt).await, Err(TIMEOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn many_callers_share_their_further_attempts_and_all_connect_soon_after_the_server_is_back() {
        let race = AttemptRace::new(Some(INTERVAL));
        let unanswered = Cell::new(0);
        let back_at = Instant::now() + INTERVAL * 10;
        let attempt = || async {
            if Instant::now() < back_at {
                unanswered.set(unanswered.get() + 1);
                tokio::time::sleep(TIMEOUT).await;
                return Err(());
            }
            Ok(())
        };
        assert!(join_all((0..20).map(|_| race.run(attempt))).await.iter().all(Result::is_ok));
        assert!(unanswered.get() <= 20 + 10, "{unanswered:?}");
        assert!(back_at.elapsed() <= INTERVAL * 2);
    }
}
