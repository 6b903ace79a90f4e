//! Closes the links to a server that is no longer the master, as shown by discovery or by a `READONLY` error. A DNS name, Kubernetes
//! Service or proxy has no discovery. There, a replica role triggers a new connection, which checks whether the address leads to a new
//! server.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::connector::{FORMER_MASTER_REASON, ServerConnector};
use super::dedicated::DedicatedLinks;
use super::reachability::Reachability;
use super::shared::SharedLinks;
use crate::connect::LinkKey;
use crate::link::dedicated::LinkOwner;
use crate::transport::socket::TcpWriter;
use lockgate_core::domain::Resp;
use lockgate_telemetry::panic_guard::spawn_background;

/// How long the links to a former master stay open for their pending replies.
const GRACE: Duration = Duration::from_millis(500);
/// Minimum interval between two checks of whether the address now leads to another server.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Closes one worker's links to a server that was demoted or replaced.
pub struct Failover {
    connector: Rc<ServerConnector>,
    reachability: Rc<Reachability>,
    shared: Rc<SharedLinks>,
    /// The dedicated links. This type creates them, because they report their `READONLY` errors to it.
    pub dedicated: Rc<DedicatedLinks>,
    /// How often the server at this address had been replaced when this worker last looked.
    replacements_seen: Cell<u64>,
    checked_at: Cell<Option<Instant>>,
    /// A dedicated link has received a `READONLY` error.
    was_read_only: Cell<bool>,
}

impl Failover {
    pub(super) fn new(shared: Rc<SharedLinks>) -> Rc<Failover> {
        let (replacements_seen, checked_at, was_read_only) = Default::default();
        let (connector, reachability) = (shared.connector.clone(), shared.reachability.clone());
        Rc::new_cyclic(|owner: &Weak<Failover>| {
            let dedicated = DedicatedLinks::new(reachability.clone(), owner.clone());
            Failover { connector, reachability, shared, dedicated, replacements_seen, checked_at, was_read_only }
        })
    }

    /// Stops using this server. All its connections are closed after a grace period, because the server may never notice its demotion.
    pub fn mark_former_master(&self) {
        self.connector.set_former(true);
        self.dedicated.close_where(&|_| true);
        let (connector, shared) = (self.connector.clone(), self.shared.clone());
        spawn_background(Box::pin(async move {
            // Retire the links in a separate task, because the caller may be running inside a reply delivery of one of them.
            shared.all_links().iter().for_each(|link| link.retire());
            tokio::time::sleep(GRACE).await;
            if connector.is_former() {
                shared.all_links().iter().for_each(|link| link.abort(FORMER_MASTER_REASON));
                shut_down(&connector.peer_monitor.take_all());
            }
        }));
    }

    /// Starts using this server as the master. The server may have been the master before.
    pub fn mark_current_master(&self) {
        self.connector.set_former(false);
        self.shared.forget_pools();
        // Restart the reconnect loop. It stopped when the server was demoted, and nothing else connects to a server that is marked down.
        self.reachability.reconnect_if_down();
    }

    /// Opens a new connection. If the server's run ID differs from `run_id`, tells all workers to close their old links.
    pub(super) fn check_replaced(&self, run_id: Rc<[u8]>) {
        if self.checked_at.get().is_some_and(|at| at.elapsed() < RECHECK_INTERVAL) {
            return;
        }
        self.checked_at.set(Some(Instant::now()));
        let (connector, reachability) = (self.connector.clone(), self.reachability.clone());
        spawn_background(Box::pin(async move {
            let key = LinkKey { resp: Resp::V3, ..connector.service_key() };
            if reachability.connect(&key).await.is_ok_and(|new| new.run_id.is_some_and(|new| new != run_id)) {
                tracing::warn!(upstream = %connector.endpoint.address, "this address now points to another server; closing the old links");
                connector.server.mark_replaced();
            }
        }));
    }

    /// Closes this worker's links if a different server has taken over the address since the last call.
    pub(super) fn close_links_if_replaced(&self) {
        let times = self.connector.server.replacement_count();
        if self.replacements_seen.replace(times) == times {
            return;
        }
        let old = self.connector.peer_monitor.take_all();
        self.retire_all();
        spawn_background(Box::pin(async move {
            tokio::time::sleep(GRACE).await;
            shut_down(&old);
        }));
    }

    /// Retires all shared links and closes the idle dedicated ones.
    fn retire_all(&self) {
        self.dedicated.close_where(&|_| true);
        self.shared.all_links().iter().for_each(|link| link.retire());
    }
}

/// Shuts down the sockets, even those with data in flight.
fn shut_down(writers: &[Weak<TcpWriter>]) {
    writers.iter().filter_map(Weak::upgrade).for_each(|writer| writer.shut_down());
}

impl LinkOwner for Failover {
    fn record_readonly_error(&self) {
        self.was_read_only.set(true);
    }

    fn handle_readonly_errors(&self) {
        let mut saw_readonly = self.was_read_only.take();
        self.shared.all_links().iter().for_each(|link| saw_readonly |= link.was_read_only.take());
        if saw_readonly {
            (self.connector.context.on_master_suspect)(());
            if self.connector.settings.follows_master {
                self.retire_all();
            }
        }
    }
}
