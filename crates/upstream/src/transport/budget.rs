//! Limits how much work a task does before it yields to the other tasks of its worker.
//!
//! A connection that always has more to read would otherwise starve the others. Tokio's own budget is not enough: it allows 128 reads, and
//! each can return a full buffer of commands.

use std::cell::Cell;
use std::pin::pin;
use std::task::Context;

/// Bytes that a connection's task handles before it yields: one full buffer, or a fraction of a millisecond of work.
const TASK_BUDGET_BYTES: usize = 64 << 10;
/// The extra budget charged for a serial command (one that runs alone, after all earlier replies). Such a command costs more than its size.
const SERIAL_COMMAND_COST_BYTES: usize = 4096;

/// How much more work the running task may do before it yields. A worker runs one task at a time, so its tasks share one instance.
#[derive(Default)]
pub struct TaskBudget {
    pub requests: ByteBudget,
    /// Replies have a separate budget, so that a flood of pub/sub messages cannot block the client's requests.
    pub replies: ByteBudget,
}

impl TaskBudget {
    /// Refills both budgets. Called when a task starts to run.
    pub fn reset(&self) {
        self.requests.remaining_bytes.set(TASK_BUDGET_BYTES);
        self.replies.remaining_bytes.set(TASK_BUDGET_BYTES);
    }
}

#[derive(Default)]
pub struct ByteBudget {
    remaining_bytes: Cell<usize>,
}

impl ByteBudget {
    pub fn consume(&self, bytes: usize) {
        self.remaining_bytes.set(self.remaining_bytes.get().saturating_sub(bytes));
    }

    pub fn consume_serial_command(&self) {
        self.consume(SERIAL_COMMAND_COST_BYTES);
    }

    /// If the budget is exhausted, reschedules the task behind all others and returns `true`. The caller must then return `Pending`.
    pub fn yield_if_exhausted(&self, cx: &mut Context<'_>) -> bool {
        let is_exhausted = self.remaining_bytes.get() == 0;
        if is_exhausted {
            yield_to_other_tasks(cx);
        }
        is_exhausted
    }
}

/// Reschedules the current task after all ready tasks and one I/O poll. A task that simply wakes itself can run up to 61 times before the
/// runtime polls for I/O.
pub fn yield_to_other_tasks(cx: &mut Context<'_>) {
    let _ = pin!(tokio::task::yield_now()).poll(cx);
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn budget_is_exhausted_after_a_full_buffer_or_many_steps() {
        let budget = TaskBudget::default();
        let cx = &mut Context::from_waker(Waker::noop());
        budget.reset();
        budget.requests.consume(TASK_BUDGET_BYTES - 1);
        assert!(!budget.requests.yield_if_exhausted(cx));
        budget.requests.consume(TASK_BUDGET_BYTES);
        assert!(budget.requests.yield_if_exhausted(cx));
        assert!(!budget.replies.yield_if_exhausted(cx));
        budget.reset();
        for _ in 0..TASK_BUDGET_BYTES / SERIAL_COMMAND_COST_BYTES {
            assert!(!budget.requests.yield_if_exhausted(cx));
            budget.requests.consume_serial_command();
        }
        assert!(budget.requests.yield_if_exhausted(cx));
    }
}
