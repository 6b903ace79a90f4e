//! Keeps the attempt of a call that has ended from being sent, if a recovery has held it back until then.

use std::rc::Rc;

use lockgate_upstream::call::caller::LinkCaller;
use tokio::time::Instant;

/// Exists until its call is answered or dropped. The call's attempts run in tasks that can outlive it.
#[derive(Default)]
pub struct RunningCall(Rc<()>);

impl RunningCall {
    /// Returns a caller whose calls also count as abandoned once this one has ended. `deadline` is the end of its `WAIT`.
    pub fn bind(&self, caller: &LinkCaller, deadline: Option<Instant>) -> LinkCaller {
        let running = Rc::downgrade(&self.0);
        let client = caller.clone();
        caller
            .clone()
            .with_wait_deadline(deadline)
            .with_abandon_check(Rc::new(move |key| running.strong_count() == 0 || client.check_abandoned(key)))
    }
}
