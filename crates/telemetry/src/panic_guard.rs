//! Panic isolation. A panic ends only the task in which it happens: a caller that awaits the task gets an error, and a permanent background
//! task is restarted. The panic message goes to standard error.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use tokio::time::Instant;

/// The delay before a panicked task is first restarted. The delay doubles with each further panic.
const MIN_RESTART_DELAY: Duration = Duration::from_millis(100);
/// The longest delay before a restart. If a task ran for longer than this before it panicked, the delay is reset to the minimum.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);

/// The error for a future that panicked. The future is dropped, so its possibly inconsistent state is never used again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Panicked;

/// Awaits `work`, and converts a panic into an error.
pub async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T, Panicked> {
    let mut work = pin!(work);
    std::future::poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(cx))) {
        Ok(polled) => polled.map(Ok),
        Err(_) => Poll::Ready(Err(Panicked)),
    })
    .await
}

/// Runs the future returned by `work` to completion. After a panic, logs an error, pauses, and calls `work` again.
pub async fn restart_on_panic(what: &'static str, mut work: impl AsyncFnMut()) {
    let mut pause = MIN_RESTART_DELAY;
    loop {
        let started = Instant::now();
        if catch_panic(work()).await.is_ok() {
            return;
        }
        if started.elapsed() > MAX_RESTART_DELAY {
            pause = MIN_RESTART_DELAY;
        }
        tracing::error!(
            what,
            again_in_ms = pause.as_millis() as u64,
            "internal error in a background task; restarting it; please report this with the panic above"
        );
        // Boxed so that the rarely needed timer does not enlarge every such future.
        Box::pin(tokio::time::sleep(pause)).await;
        pause = (pause * 2).min(MAX_RESTART_DELAY);
    }
}

/// A type-erased task.
pub type BoxedTask<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

/// Spawns a background task that runs under [`restart_on_panic`].
pub fn spawn_restart_on_panic(what: &'static str, work: impl AsyncFnMut() + 'static) {
    tokio::task::spawn_local(restart_on_panic(what, work));
}

/// Failpoints that let a test trigger a panic.
#[cfg(feature = "testing")]
pub mod failpoint {
    use std::cell::Cell;

    thread_local! {
        static ARMED: Cell<Option<&'static str>> = const { Cell::new(None) };
    }

    /// Makes this thread panic the next time that it reaches the failpoint `name`.
    pub fn arm(name: &'static str) {
        ARMED.set(Some(name));
    }

    /// Whether the armed failpoint has been reached.
    pub fn has_fired() -> bool {
        ARMED.get().is_none()
    }

    /// Marks a failpoint, and panics if it is armed.
    pub fn hit(name: &'static str) {
        if ARMED.get() == Some(name) {
            ARMED.set(None);
            panic!("failpoint reached: {name}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_panicking_task_restarts_with_backoff_until_it_completes() {
        let started = Instant::now();
        let times = Cell::new(0);
        restart_on_panic("a test", async || {
            times.set(times.get() + 1);
            tokio::task::yield_now().await;
            assert!(times.get() == 4, "a fault");
        })
        .await;
        assert_eq!(times.get(), 4);
        assert_eq!(started.elapsed().as_millis(), 700, "100, 200 and 400 ms");
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_running_task_restarts_after_the_shortest_pause() {
        let started = Instant::now();
        let times = Cell::new(0);
        restart_on_panic("a test", async || {
            times.set(times.get() + 1);
            tokio::time::sleep(MAX_RESTART_DELAY * 2).await;
            assert!(times.get() == 3, "a fault");
        })
        .await;
        assert_eq!(started.elapsed(), MAX_RESTART_DELAY * 6 + MIN_RESTART_DELAY * 2);
    }

    #[tokio::test]
    async fn catch_panic_returns_the_output_or_an_error() {
        assert_eq!(catch_panic(async { 5 }).await, Ok(5));
        assert_eq!(catch_panic(async { assert!(std::hint::black_box(false), "a fault") }).await, Err(Panicked));
    }
}
