//! Panic isolation. A panic ends only the task in which it happens: a caller that awaits the task gets an error, and a permanent background
//! task is restarted. The panic message goes to standard error.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;

/// The pause before the first restart; it doubles with each panic.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The longest pause. A task that ran for longer than this restarts after `PAUSE_MIN` again.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The future panicked. State that only the future owned is not used afterwards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault;

/// Awaits `work`, and converts a panic into an error.
pub async fn caught<T>(work: impl Future<Output = T>) -> Result<T, Fault> {
    let mut work = pin!(work);
    std::future::poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(cx))) {
        Ok(polled) => polled.map(Ok),
        Err(_) => Poll::Ready(Err(Fault)),
    })
    .await
}

/// Runs the future returned by `work` to completion. After a panic, logs an error, pauses, and calls `work` again.
pub async fn kept_up(what: &'static str, mut work: impl AsyncFnMut()) {
    let mut pause = PAUSE_MIN;
    loop {
        let begun = Instant::now();
        if caught(work()).await.is_ok() {
            return;
        }
        if begun.elapsed() > PAUSE_MAX {
            pause = PAUSE_MIN;
        }
        tracing::error!(
            what,
            again_in_ms = pause.as_millis() as u64,
            "internal error in a background task; restarting it; please report this with the panic above"
        );
        // Boxed so that the rarely needed timer does not enlarge every such future.
        Box::pin(tokio::time::sleep(pause)).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Failpoints that let a test trigger a panic.
#[cfg(test)]
pub mod failpoint {
    use std::cell::Cell;

    thread_local! {
        static ARMED: Cell<Option<&'static str>> = const { Cell::new(None) };
    }

    /// Makes this thread panic the next time that it reaches the failpoint `name`.
    pub fn arm(place: &'static str) {
        ARMED.set(Some(place));
    }

    /// Whether the armed failpoint has been reached.
    pub fn has_happened() -> bool {
        ARMED.get().is_none()
    }

    /// Marks a failpoint, and panics if it is armed.
    pub fn pass(place: &'static str) {
        if ARMED.get() == Some(place) {
            ARMED.set(None);
            panic!("failpoint reached: {place}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_panics_begins_anew_after_growing_pauses_until_it_ends() {
        let (begun, times) = (Instant::now(), Cell::new(0));
        kept_up("a test", async || {
            times.set(times.get() + 1);
            tokio::task::yield_now().await;
            assert!(times.get() == 4, "a fault");
        })
        .await;
        assert_eq!(times.get(), 4);
        assert_eq!(begun.elapsed().as_millis(), 700, "100, 200 and 400 ms");
    }

    #[tokio::test(start_paused = true)]
    async fn what_ran_well_for_long_begins_anew_soon() {
        let (begun, times) = (Instant::now(), Cell::new(0));
        kept_up("a test", async || {
            times.set(times.get() + 1);
            tokio::time::sleep(PAUSE_MAX * 2).await;
            assert!(times.get() == 3, "a fault");
        })
        .await;
        assert_eq!(begun.elapsed(), PAUSE_MAX * 6 + PAUSE_MIN * 2);
    }

    #[tokio::test]
    async fn work_that_does_not_panic_is_what_it_was() {
        assert_eq!(caught(async { 5 }).await, Ok(5));
        assert_eq!(caught(async { assert!(std::hint::black_box(false), "a fault") }).await, Err(Fault));
    }
}
