//! Delays grants after a cold start, for nodes that this one does not know. A master without a roster may have lost it a moment ago,
//! together with the locks of nodes that have yet to reconnect. A node that has known no earlier master cannot tell, and gives them time
//! before it grants anything.
//!
//! The epoch's round does the waiting. This module finds the affected masters as soon as the node starts, because during the wait the node
//! is not ready, and lets only calls that grant nothing pass.
//!
//! Redis does not report the time of a promotion, so on a master that may have been promoted the wait counts from this node's first
//! connection. A script on a declared key waits like a grant, unless the key has one of its tokens.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_config::url::Address;
use lockgate_store::{ErrorKind, StoreError};
use lockgate_upstream::epoch::{MasterIdentity, StartWait};
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::context::RecoveryContext;
use crate::logic::register::is_reconciled_in;
use crate::storage::MasterConnection;

/// How often a master that has not answered is asked again, and the roster is read during the wait.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Until when earlier nodes may still reconnect to this master, if it has no roster. `None` if there is no reason to wait.
pub async fn rejoin_deadline(
    recovery: &RecoveryContext,
    master: &LockMaster,
    connection: &mut MasterConnection,
    identity: &MasterIdentity,
) -> Result<Option<Instant>, StoreError> {
    if recovery.node.settings.is_upstream_embedded {
        return Ok(None);
    }
    let rejoin_time = Duration::from_millis(recovery.node.settings.failover.cold_start_wait_ms);
    let left = connection.time_as_master(identity).await?.map(|age| rejoin_time.saturating_sub(age));
    let Some(deadline) = left.filter(|left| !left.is_zero()).map(|left| Instant::now() + left) else { return Ok(None) };
    Ok((!was_recovered(master, connection, identity).await?).then_some(deadline))
}

/// A resharding takes a master's roster away with its lowest slot. Its register still shows that nodes have recovered its epoch.
pub async fn was_recovered(
    master: &LockMaster,
    connection: &mut MasterConnection,
    identity: &MasterIdentity,
) -> Result<bool, StoreError> {
    let Some(steady_slot) = master.keys.steady_slot() else { return Ok(false) };
    match connection.read_register(steady_slot).await {
        Err(error) if error.is_permanent_refusal() || error.is_caused_by_move() => Ok(false),
        read => Ok(is_reconciled_in(read?, &identity.epoch_name)),
    }
}

pub fn log_wait(recovery: &RecoveryContext, master: &Address, until: Instant) {
    let left = until.saturating_duration_since(Instant::now());
    let until = std::time::UNIX_EPOCH + Duration::from_millis(recovery.node.clock.now_unix_ms()) + left;
    tracing::info!(
        %master, until = %humantime::format_rfc3339_millis(until), wait_ms = left.as_millis(),
        "waiting for earlier nodes before granting locks, because the master may have just started or been promoted, and has no \
         record of them; failover.grace sets the time"
    );
}

/// Finds out on which of its first masters this node has to wait, and ends those waits in time.
pub async fn check_first_masters(recovery: &RecoveryContext, router: &Rc<Router>) {
    let Some(gate) = recovery.leases.gate() else { return };
    if recovery.node.settings.is_upstream_embedded {
        return gate.start_waits.mark_known();
    }
    let mut waits = JoinSet::new();
    let mut checked: Vec<Address> = Vec::new();
    loop {
        let mut masters = router.lock_masters();
        let are_all_known = !masters.is_empty() && masters.iter().all(|master| master.keys.is_from_complete_map());
        masters.retain(|master| !checked.contains(&master.links.endpoint().address));
        let outcomes = join_all(masters.iter().map(|master| find_wait(recovery, master))).await;
        let mut are_all_checked = are_all_known;
        for (master, outcome) in masters.iter().zip(outcomes) {
            if outcome.as_ref().is_err_and(is_temporary) {
                are_all_checked = false;
                continue;
            }
            checked.push(master.links.endpoint().address.clone());
            if let Ok(Some((wait, mut connection))) = outcome {
                log_wait(recovery, &wait.address, wait.until);
                gate.start_waits.begin(wait.clone());
                let gate = gate.clone();
                waits.spawn_local(async move {
                    // The wait also ends when another node has begun a round, or the master has failed.
                    let has_no_round =
                        async || connection.read_roster().await.is_ok_and(|roster| roster.round().is_none());
                    let checks = gate.start_waits.check_while(&wait.address, POLL_INTERVAL, has_no_round);
                    let _ = tokio::time::timeout_at(wait.until, checks).await;
                    gate.start_waits.end(&wait.address);
                });
            }
        }
        if are_all_checked {
            break;
        }
        if !checked.is_empty() {
            gate.start_waits.mark_known();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    gate.start_waits.mark_known();
    waits.join_all().await;
}

async fn find_wait(
    recovery: &RecoveryContext,
    master: &LockMaster,
) -> Result<Option<(StartWait, MasterConnection)>, StoreError> {
    let mut connection = MasterConnection::open(master, recovery.leases.clone()).await?;
    let (identity, _) = connection.identify().await?;
    let until = rejoin_deadline(recovery, master, &mut connection, &identity).await?.filter(|_| !identity.is_replica);
    match until {
        Some(until) if connection.read_roster().await?.round().is_none() => {
            let address = master.links.endpoint().address.clone();
            Ok(Some((StartWait { address, identity, until, confirmed_checks: 0 }, connection)))
        }
        _ => Ok(None),
    }
}

/// Whether to ask the master again. After any other error a recovery does not wait either, or the node is not ready for another reason.
fn is_temporary(error: &StoreError) -> bool {
    matches!(error, StoreError::Call(_)) || error.kind() == Some(ErrorKind::Unavailable)
}
