//! Ends a hold on the node.

use std::time::Duration;

use redis::Value;
use tokio::time::{Instant, sleep};

use super::state::{End, Hold};
use crate::connection::Role;
use crate::error::{Error, Loss};
use crate::link::{Link, NODE_PATIENCE};
use crate::reply::parse_lease;
use crate::session::RETRY_DELAY;

/// Releases the lock, or leaves its queue. It retries for one lease, after which the lock has expired unless a node renews it.
pub(super) async fn release(hold: &Hold, link: &mut Link, fence: Option<u64>) -> End {
    let give_up_at = Instant::now() + hold.options.ttl;
    let sent_before = link.sent_count;
    let command = || hold.release_command(fence);
    let error = loop {
        let was_held = match link.call(command, NODE_PATIENCE / 2).await {
            // An earlier copy may have released the lock and lost its reply.
            Ok(reply) => {
                Ok(matches!(reply.value, Value::Int(1..)) || link.sent_count > sent_before + 1 || hold.is_swept())
            }
            Err(error) if error.shows_data() => Ok(false),
            Err(error) if error.is_denial() => release_by_disconnect(hold, link).await,
            Err(error) => Err(error),
        };
        // Giving up closes the connection, and an outage is no reason to cost its other ephemeral locks.
        let is_bound = hold.options.is_ephemeral && link.home_connection().is_some_and(|home| !home.is_closed());
        match was_held {
            Ok(true) => return End::Released,
            Ok(false) => {
                hold.lose(Loss::Revoked);
                return End::Released;
            }
            Err(error) if error.is_transient() && (is_bound || Instant::now() < give_up_at) => sleep(RETRY_DELAY).await,
            Err(error) => break error,
        }
    };
    if hold.granted().is_some() {
        tracing::warn!("the lock '{}' could not be released, and is left to expire: {error}", hold.key());
    }
    stop_renewals(link);
    End::Unconfirmed
}

/// Releases the lock without permission for `LOCK.RELEASE`: acquires it again as `EPHEMERAL`, and closes that connection.
async fn release_by_disconnect(hold: &Hold, link: &mut Link) -> Result<bool, Error> {
    let connection = hold.session.connect(Role::Private).await?;
    let mut command = hold.command("LOCK.ACQUIRE");
    hold.add_mode(command.arg("EPHEMERAL"));
    let fence = link.send(&connection, command).await?.value;
    Ok(hold.granted().is_some_and(|grant| fence == Value::Int(grant.fence.cast_signed())))
}

/// Sets the lease to end at `expires_at`, and stops the renewals. It resumes the hold, which needs no permission beyond the grant's.
pub(super) async fn leave_to_expire(hold: &Hold, link: &mut Link, expires_at: Instant) -> End {
    let give_up_at = Instant::now() + hold.options.ttl;
    let fence = hold.granted().map(|grant| grant.fence);
    stop_renewals(link);
    loop {
        let resume = async {
            let connection = hold.session.connect(Role::Private).await?;
            let left = expires_at.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
            link.send(&connection, hold.lease_command(left).arg("FENCE").arg(fence).take()).await
        };
        match resume.await.map(|reply| parse_lease(&reply.value)) {
            Ok(Some((_, length))) => return End::Kept(length),
            Ok(None) => {
                // Otherwise the new lease has ended before the node read it back.
                if Instant::now() < expires_at {
                    hold.lose(Loss::Revoked);
                }
                return End::Released;
            }
            Err(error) if error.is_transient() && Instant::now() < give_up_at => sleep(RETRY_DELAY).await,
            Err(_) => return End::Unconfirmed,
        }
    }
}

/// A node renews a lock until the connection closes. A copy of a renewal may have bound it to another one than its home.
fn stop_renewals(link: &Link) {
    link.home_connection().inspect(|home| home.close());
    link.session.disconnect();
}
