//! One key's lock, from its first request until the node has confirmed its release. A task of its own does the I/O, so that neither a
//! dropped future nor a busy holder can leave a lock behind or let it expire.

mod acquire;
pub(crate) mod entry;
mod keep;
mod release;
pub(crate) mod state;
mod sweeper;

use std::sync::Arc;

use tokio::time::Instant;

use self::state::{End, Hold};
use crate::connection::ANY_KEY;
use crate::error::{Error, ErrorKind, Loss};
use crate::link::Link;
use crate::owner::Turn;
use crate::sync::OnDrop;

/// Takes the lock by `deadline`, keeps it while it has users, and releases it. `pass_on` can find a user for a grant that comes too late.
pub(crate) async fn run(hold: Arc<Hold>, turn: Turn, deadline: Option<Instant>, pass_on: impl FnOnce(&Arc<Hold>)) {
    let _stop = OnDrop(|| {
        if hold.end().is_none() && hold.has_users() {
            hold.refuse(Error::new(ErrorKind::Cancelled, "the runtime has shut down"));
            hold.lose(Loss::Closed);
        }
    });
    let listener_key = if hold.options.is_any { ANY_KEY } else { hold.stored_key() };
    let mut link = Link::new(&hold.session, listener_key, &hold.owner.name);
    let mut wait = acquire::Wait::new(&hold, &mut link, deadline);
    let result = wait.run().await;
    let fence = wait.fence;
    let is_in_doubt = wait.is_in_doubt;
    match result {
        Ok(lease) => {
            hold.grant(fence.unwrap_or_default(), lease);
            if !hold.has_users() && !is_in_doubt && Instant::now() < lease.time_at(0.25) {
                pass_on(&hold);
            }
            keep::keep(&hold, &mut link).await;
        }
        Err(error) => hold.refuse(error.with_key(hold.key())),
    }
    let has_stragglers = link.has_stragglers();
    let end = match hold.expires_at() {
        Some(expires_at) => release::leave_to_expire(&hold, &mut link, expires_at).await,
        // A request without a reply may have got another fence.
        None if is_in_doubt => release::release(&hold, &mut link, None).await,
        None if fence.is_some() => release::release(&hold, &mut link, fence).await,
        None => End::Released,
    };
    link.home = None;
    if is_in_doubt || end != End::Released || link.has_stragglers() {
        hold.owner.retire(hold.stored_key());
    }
    drop(turn);
    hold.finish(end);
    if is_in_doubt && has_stragglers && end == End::Released {
        // A copy of the request may have run after the release, and taken the lock again.
        link.await_stragglers().await;
        release::release(&hold, &mut link, None).await;
    }
}
