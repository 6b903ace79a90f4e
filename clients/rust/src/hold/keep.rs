//! Renews a lease until the hold ends. The node does that too, except for a leadership, but only a reply tells this process that
//! the lock is still held.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use redis::Value;
use tokio::time::{Instant, sleep, sleep_until};

use super::state::{Grant, Hold, Lease, to_millis};
use crate::connection::Outcome;
use crate::error::{Error, Loss};
use crate::link::{Link, NODE_PATIENCE};
use crate::reply::parse_lease;
use crate::session::RETRY_DELAY;

/// A shorter hold costs no poll.
const WATCH_DELAY: Duration = Duration::from_millis(20);

/// Returns when the lock is to be released.
pub(super) async fn keep(hold: &Hold, link: &mut Link) {
    let lifeline = link.home_connection().filter(|_| hold.options.is_ephemeral);
    let watch = async {
        sleep(WATCH_DELAY).await;
        let disconnected = async {
            match &lifeline {
                Some(connection) => connection.closed().await,
                None => pending().await,
            }
        };
        hold.lose(tokio::select! {
            biased;
            loss = hold.lost() => loss,
            _ = disconnected => Loss::Disconnected,
            loss = renew_until_lost(hold, link) => loss,
        });
        // The work may not have stopped yet, so the lock is left as it is.
        pending().await
    };
    tokio::select! {
        biased;
        () = hold.abandoned() => {}
        () = hold.overheld() => {}
        () = watch => {}
    }
    if lifeline.is_some_and(|connection| connection.is_closed()) {
        hold.lose(Loss::Disconnected);
    }
}

async fn renew_until_lost(hold: &Hold, link: &mut Link) -> Loss {
    let mut check_every = hold.options.check_every;
    let mut retry_at = None;
    loop {
        let Grant { fence, lease, .. } = hold.granted().expect("only a granted lock is kept");
        let renew_at = retry_at.unwrap_or(lease.start + hold.options.renewal_delay(lease.length));
        let mut check_at = check_every.map(|interval| Instant::now() + interval).filter(|at| *at < renew_at);
        let patience = NODE_PATIENCE.min(lease.length / 10);
        tokio::select! {
            biased;
            outcome = link.next_outcome() => match outcome.map(|outcome| to_loss(&outcome, fence).filter(|_| outcome.key == hold.stored_key())) {
                Ok(Some(loss)) => return loss,
                Ok(None) => continue,
                Err(_) => link.home = None,
            },
            () = hold.suspicion.notified() => check_at = None,
            () = sleep_until(check_at.unwrap_or(renew_at)) => {}
        }
        if check_at.is_some() && link.home.is_some() {
            match link.call(|| hold.command("LOCK.POSITION"), patience).await {
                Ok(position) if position.value == Value::Int(0) => continue,
                Err(error) if error.is_denial() => check_every = None,
                // The renewal decides.
                _ => {}
            }
        }
        match renew(hold, link, (fence, lease), patience).await {
            Ok(Some(lease)) => {
                hold.renew(lease);
                retry_at = None;
            }
            Ok(None) => return Loss::Revoked,
            Err(error) => {
                if retry_at.replace(Instant::now() + RETRY_DELAY).is_none() {
                    tracing::warn!("the lock '{}' could not be renewed, which is tried again: {error}", hold.key());
                }
                if error.has_lasting_cause() {
                    hold.refuse_renewal(error);
                }
            }
        }
    }
}

fn to_loss(outcome: &Outcome, fence: u64) -> Option<Loss> {
    let is_own_loss = outcome.event == "lost" && outcome.fence.is_none_or(|lost| lost == fence);
    is_own_loss.then_some(match outcome.reason.as_str() {
        "expired" => Loss::Expired,
        "max_hold" => Loss::MaxHold,
        _ => Loss::Revoked,
    })
}

/// Starts a new lease, and moves a lock that is not ephemeral to the connection that answers. Returns `None` if it is no longer held.
pub(super) async fn renew(
    hold: &Hold,
    link: &mut Link,
    (fence, lease): (u64, Lease),
    patience: Duration,
) -> Result<Option<Lease>, Error> {
    let resume = || hold.lease_command(hold.ttl()).arg("FENCE").arg(fence).take();
    let extend =
        || hold.command("LOCK.EXTEND").arg(to_millis(hold.ttl())).arg("FENCE").arg(fence).arg("WITHTTL").take();
    let is_resumed = hold.options.is_bound() && !hold.options.is_ephemeral;
    let mut reply = if is_resumed { link.call(resume, patience).await } else { link.call(extend, patience).await };
    // Only its own connection can move the node's deadline for an ephemeral lock. A reply that is overdue would end that connection, and
    // so the extension has first shown that the upstream answers.
    if hold.options.is_ephemeral
        && hold.renewal_limit().is_some()
        && reply.as_ref().is_ok_and(|reply| parse_lease(&reply.value).is_some())
        && let Some(home) = link.home_connection()
    {
        reply = link.send(&home, resume()).await;
    }
    let reply = match reply {
        Err(error) if error.shows_data() => return Ok(None),
        reply => reply?,
    };
    if !hold.options.is_ephemeral {
        // The earlier connection may still be open, and then ends the lock by the `MAXHOLD` that came with `lease`.
        if is_resumed && link.home_connection().is_none_or(|home| !Arc::ptr_eq(&home, &reply.attachment.connection)) {
            hold.start_max_hold(lease.start);
        }
        link.home = Some(reply.attachment);
    }
    Ok(parse_lease(&reply.value).map(|(_, length)| Lease { start: reply.sent_at, length }))
}
