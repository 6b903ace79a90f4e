//! Limits how much work a task does before it yields to the other tasks of its worker.
//!
//! A connection that always has more to read would otherwise starve the others. Tokio's own budget is not enough: it allows 128 reads, and
//! each can return a full buffer of commands.

use std::cell::Cell;
use std::future::Future;
use std::pin::pin;
use std::task::Context;

use crate::testing::injected_bug;

/// Bytes that a connection's task handles before it yields: one full buffer, or a fraction of a millisecond of work.
const BYTES: usize = 64 << 10;
/// The extra cost charged for a command that runs alone. Many short commands are more work than a few long ones.
const STEP: usize = 4096;

/// The budget of the running task. A worker runs one task at a time, so it needs only one.
#[derive(Default)]
pub struct TaskTurn {
    /// The budget for the client's requests.
    pub requests: TurnSide,
    /// A separate budget for replies, so that a flood of messages cannot block the client's requests.
    pub replies: TurnSide,
}

impl TaskTurn {
    /// Refills both budgets. Called when a task starts to run.
    pub fn begins(&self) {
        self.requests.left.set(BYTES);
        self.replies.left.set(BYTES);
    }
}

/// The remaining budget for one direction.
#[derive(Default)]
pub struct TurnSide {
    left: Cell<usize>,
}

impl TurnSide {
    /// Charges the budget for `bytes` that the task has read.
    pub fn reads(&self, bytes: usize) {
        self.left.set(self.left.get().saturating_sub(bytes));
    }

    /// Charges the budget for a command that runs alone.
    pub fn steps(&self) {
        self.reads(STEP);
    }

    /// If the budget is exhausted, reschedules the task behind all others and returns `true`. The caller must then return `Pending`.
    pub fn is_over(&self, cx: &mut Context<'_>) -> bool {
        let is_over = self.left.get() == 0 && !injected_bug("task-never-yields");
        if is_over {
            gives_way(cx);
        }
        is_over
    }
}

/// Reschedules the current task after all ready tasks and one I/O poll. A task that simply wakes itself can run up to 61 times before the
/// runtime polls for I/O.
pub fn gives_way(cx: &mut Context<'_>) {
    let _ = pin!(tokio::task::yield_now()).poll(cx);
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_turn_is_over_after_a_full_buffer_or_many_steps() {
        let turn = TaskTurn::default();
        let cx = &mut Context::from_waker(Waker::noop());
        turn.begins();
        turn.requests.reads(BYTES - 1);
        assert!(!turn.requests.is_over(cx));
        turn.requests.reads(BYTES);
        assert!(turn.requests.is_over(cx));
        assert!(!turn.replies.is_over(cx));
        turn.begins();
        for _ in 0..BYTES / STEP {
            assert!(!turn.requests.is_over(cx));
            turn.requests.steps();
        }
        assert!(turn.requests.is_over(cx));
    }
}
