//! The watch link: one connection to the master that reads keys with waiters, receives their invalidations and carries node messages. This
//! file reconnects the link, and `driver` has its event loop.

mod capabilities;
mod driver;
mod events;
mod link;
mod node_messages;
mod polling;
mod probes;
mod quorum_masters;
mod tracking;
mod wakeups;

pub use capabilities::CapabilityProbes;
pub use driver::{WatchLinkDriver, WatchLinkUsers};
pub use events::EventPublisher;
pub use node_messages::NodeMessenger;
pub use polling::KeyPolling;
pub use probes::ServerProbes;
pub use quorum_masters::watch_quorum_masters;
pub use tracking::KeyTracking;

use std::rc::Rc;
use std::time::Duration;

use lockgate_node::compatibility::CompatibilityCheck;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::connect::incompatibility::Incompatibility;
use lockgate_upstream::connect::{ConnectError, is_busy_error};
use lockgate_upstream::link::LinkLost;
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::router::Router;

use driver::WatchLinkEnd;

const RECONNECT_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Connects and reconnects the watch link until the node shuts down.
pub async fn watch_upstream(driver: &mut WatchLinkDriver, router: &Rc<Router>) {
    let upstream_health = driver.upstream_health.clone();
    let health = upstream_health.monitor();
    let capabilities = driver.node.store.capabilities().clone();
    let mut pause = Duration::ZERO;
    capabilities.set_probing(true);
    while !driver.node.membership.is_shutting_down() {
        let links = &router.master();
        match links.connect_watch_link().await {
            // The server is alive, but would answer every command with -BUSY.
            Ok(link) if link.server().is_server_busy => health.mark_connected(),
            Err(ConnectError::Refused(line)) if is_busy_error(&line) => health.mark_connected(),
            Ok(link) => {
                let incompatibility = link.server().is_cluster_node.then_some(Incompatibility::UnexpectedCluster);
                driver.node.compatibility.record(CompatibilityCheck::Handshake, incompatibility);
                health.mark_connected();
                let begun = driver.node.clock.now();
                match driver.run(link, links, router).await {
                    WatchLinkEnd::Left => break,
                    WatchLinkEnd::Busy => health.mark_connected(),
                    WatchLinkEnd::Lost(why @ LinkLost::UnmarkedMessages) => {
                        capabilities.mark_missing(Capability::Resp3, why.to_string().as_bytes());
                        capabilities.mark_missing(Capability::Tracking, b"it needs RESP3");
                        continue;
                    }
                    WatchLinkEnd::Lost(why) => {
                        tracing::debug!(%why, "the watch link was lost");
                        if !links.is_former() {
                            health.record_connection_failure(&why.to_string(), driver.node.clock.now());
                        }
                        if driver.node.clock.now().micros_since(begun) > 1_000_000 {
                            pause = Duration::ZERO;
                        }
                        pause = pause.max(min_reconnect_pause(driver, links.settings()));
                    }
                }
            }
            // The Sentinels have named no master yet, so no connection was tried.
            Err(why) if links.connector.is_address_unknown() => {
                health.mark_unreachable(&why.to_string(), driver.node.clock.now())
            }
            Err(why) => {
                health.record_connection_failure(&why.to_string(), driver.node.clock.now());
                match &why {
                    // Log only at `debug`, because the links that carry client commands already log an unreachable upstream.
                    ConnectError::Unreachable(_) => tracing::debug!(%why, "no watch link"),
                    ConnectError::Refused(line) => {
                        match Incompatibility::from_handshake_error(links.endpoint(), line) {
                            None => driver.users.key_tracking.warn_unavailable(&why),
                            found => driver.node.compatibility.record(CompatibilityCheck::Handshake, found),
                        }
                    }
                }
            }
        }
        capabilities.set_probing(false);
        // Jitter between half and the full pause, so that nodes do not reconnect simultaneously.
        let sleep =
            tokio::time::sleep(links.settings().limit_to_check_interval(pause).mul_f64(0.5 + fastrand::f64() / 2.0));
        tokio::select! {
            biased;
            () = sleep => {}
            () = driver.node.membership.shutdown_started.notified() => {}
            () = driver.node.membership.reconnect_requested.notified() => {}
            () = links.connector.demoted() => {}
        }
        if links.is_former() {
            pause = Duration::ZERO;
            continue;
        }
        let settings = links.settings();
        pause = (pause * 2).min(settings.backoff_max).max(settings.backoff_base).min(RECONNECT_PAUSE_MAX);
    }
}

/// The shortest pause before a lost watch link reconnects. An idle node in relay mode waits briefly. A client that has just run `CLIENT
/// KILL` on all connections then sees none left, as it would without Lockgate.
fn min_reconnect_pause(driver: &WatchLinkDriver, settings: &LinkSettings) -> Duration {
    let is_idle_relay =
        settings.has_link_per_client && driver.node.membership.is_alone() && driver.wait_queues.total_waiters() == 0;
    if is_idle_relay { settings.backoff_base.min(RECONNECT_PAUSE_MAX) } else { Duration::ZERO }
}
