//! Chooses the form in which the calls of a batch are sent. `docs/contributing/internals/proxy.md` has what each form gains.

use std::rc::Rc;

use lockgate_upstream::call::Admission;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::epoch::WriteEpoch;
use lockgate_upstream::link::Link;

use super::runner::ScriptRunner;
use crate::recovery::can_read_by_commands;
use crate::transition::{BatchOperation, BatchScriptCall};

pub(super) enum RequestForm {
    /// `SET NX` commands on this link, which the numbered read follows. The epoch is `None` without recovery.
    SetCommands(Rc<Link>, Option<WriteEpoch>),
    /// The script of one operation, which also knows freezes, groups and this node's waiters.
    OwnScript,
    /// `lua/batch.lua`.
    SharedScript,
}

impl RequestForm {
    /// `calls` must not be empty.
    #[inline]
    pub fn choose(runner: &ScriptRunner, caller: &LinkCaller, calls: &[BatchScriptCall<'_>]) -> RequestForm {
        if calls.iter().all(|call| needs_no_script(runner, call))
            && let Some(form) = RequestForm::set_commands(runner, caller, &calls[0])
        {
            return form;
        }
        if calls.len() == 1 { RequestForm::OwnScript } else { RequestForm::SharedScript }
    }

    /// `None` unless the commands can be sent at once, in their client's pipeline.
    fn set_commands(runner: &ScriptRunner, caller: &LinkCaller, first: &BatchScriptCall<'_>) -> Option<RequestForm> {
        let link = caller.pipelined_link()?;
        let is_ready = !runner.capabilities.is_probing()
            && can_read_by_commands(runner, &link, first.key)
            && link.is_ready_for_locks(&first.key.name);
        match is_ready.then(|| caller.admission(&first.key.name))? {
            Admission::Ungated => Some(RequestForm::SetCommands(link, None)),
            Admission::Epoch(epoch) if epoch.is_open() => Some(RequestForm::SetCommands(link, Some(epoch))),
            _ => None,
        }
    }
}

/// All that a script adds to a `SET NX` is the order among waiters, and the refusal of a frozen key.
#[inline]
fn needs_no_script(runner: &ScriptRunner, call: &BatchScriptCall<'_>) -> bool {
    // A call with an arrival time has waited before, so this node may have registered it.
    matches!(call.operation, BatchOperation::Acquire(attempt)
        if attempt.value_spec.is_set_nx() && !attempt.rank_input.may_queue && attempt.rank_input.arrival_us.is_none())
        && call.offered_waiters.is_empty()
        && !runner.keys_awaited_elsewhere().may_contain(call.key)
        && runner.may_share_script(call.key)
}
