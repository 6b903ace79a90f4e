//! Closes the links to a server that is no longer the master, as shown by discovery or by a `READONLY` error. A DNS name, Kubernetes
//! Service or proxy has no discovery. There, a replica role triggers a new connection, which checks whether the address leads to a new
//! server.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use super::connector::{MASTER_CHANGED_MESSAGE, ServerConnector};
use super::dedicated::DedicatedLinks;
use super::reachability::Reachability;
use super::shared::SharedLinks;
use crate::connect::LinkKey;
use crate::link::Link;
use crate::link::dedicated::FailoverObserver;
use crate::transport::socket::TcpWriter;
use lockgate_core::domain::Resp;

/// How long the links to a former master stay open for their pending replies.
const OLD_MASTER_REPLY_GRACE: Duration = Duration::from_millis(500);
/// Minimum interval between two checks of whether the address now leads to another server.
const REPLACEMENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Closes one worker's links to a server that was demoted or replaced.
pub struct FailoverHandler {
    connector: Rc<ServerConnector>,
    reachability: Rc<Reachability>,
    shared_links: Rc<SharedLinks>,
    /// The dedicated links. This type creates them, because they report their `READONLY` errors to it.
    pub dedicated_links: Rc<DedicatedLinks>,
    /// The latest run that had replaced another server at this address when this worker last looked.
    replacing_run_seen: Cell<u64>,
    replacement_checked_at: Cell<Option<Instant>>,
    /// A dedicated link has received a `READONLY` error.
    saw_readonly_error: Cell<bool>,
}

impl FailoverHandler {
    pub(super) fn new(shared_links: Rc<SharedLinks>) -> Rc<FailoverHandler> {
        let (replacing_run_seen, replacement_checked_at, saw_readonly_error) = Default::default();
        let connector = shared_links.connector.clone();
        let reachability = shared_links.reachability.clone();
        Rc::new_cyclic(|owner: &Weak<FailoverHandler>| {
            let dedicated_links = DedicatedLinks::new(reachability.clone(), owner.clone());
            FailoverHandler {
                connector,
                reachability,
                shared_links,
                dedicated_links,
                replacing_run_seen,
                replacement_checked_at,
                saw_readonly_error,
            }
        })
    }

    /// Stops using this server. All its connections are closed after a delay, because the server may never notice its demotion.
    pub fn mark_former_master(&self) {
        self.connector.set_former_master(true);
        self.dedicated_links.close_idle_matching(&|_| true);
        let connector = self.connector.clone();
        let shared = self.shared_links.clone();
        tokio::task::spawn_local(async move {
            // Retire the links in a separate task, because the caller may be running inside a reply delivery of one of them.
            shared.all_links().iter().for_each(|link| link.retire());
            tokio::time::sleep(OLD_MASTER_REPLY_GRACE).await;
            if connector.is_former() {
                shared.all_links().iter().for_each(|link| link.abort(MASTER_CHANGED_MESSAGE));
                shut_down_sockets(&connector.peer_monitor.take_connections());
            }
        });
    }

    /// Starts using this server as the master. The server may have been the master before.
    pub fn mark_current_master(&self) {
        self.connector.set_former_master(false);
        self.shared_links.clear_pools();
        // Restart the reconnect loop. It stopped when the server was demoted, and nothing else connects to a server that is marked down.
        self.reachability.reconnect_if_down();
    }

    /// Opens a new connection. If the server's run ID differs from `run_id`, tells all workers to close their old links.
    pub(super) fn check_server_replaced(&self, run_id: Rc<[u8]>) {
        if self.replacement_checked_at.get().is_some_and(|at| at.elapsed() < REPLACEMENT_CHECK_INTERVAL) {
            return;
        }
        self.replacement_checked_at.set(Some(Instant::now()));
        let connector = self.connector.clone();
        let reachability = self.reachability.clone();
        tokio::task::spawn_local(async move {
            let key = LinkKey { resp: Resp::V3, ..connector.service_link_key() };
            if reachability.connect(&key).await.is_ok_and(|new| new.run_id.is_some_and(|new| new != run_id)) {
                connector.mark_replaced();
            }
        });
    }

    /// Closes this worker's links to earlier servers, if a different one has taken over the address since the last call.
    pub(super) fn close_links_if_replaced(&self) {
        let health = &self.connector.server_health;
        let leads_to_earlier_run =
            |link: &Link| link.server_run_id.borrow().as_deref().is_some_and(|run_id| health.is_earlier_run(run_id));
        let links = self.shared_links.all_links();
        // A restart closes the links. So one that is still open leads to a server that has vanished, or has lost the address.
        let has_outlived_run = self.connector.settings.rejoin.is_some()
            && links.iter().any(|link| link.is_open() && leads_to_earlier_run(link));
        if has_outlived_run {
            self.connector.mark_replaced();
        }
        let run = health.replacing_run();
        if self.replacing_run_seen.replace(run) == run && !has_outlived_run {
            return;
        }
        let old_sockets = self.connector.peer_monitor.take_connections_except_to_run(health.run_number());
        let is_old =
            |link: &Rc<Link>| leads_to_earlier_run(link) || (link.is_open() && link.server_run_id.borrow().is_none());
        let old_links: Vec<_> = links.into_iter().filter(is_old).collect();
        old_links.iter().for_each(|link| link.retire());
        self.dedicated_links.close_idle_matching(&|_| true);
        tokio::task::spawn_local(async move {
            tokio::time::sleep(OLD_MASTER_REPLY_GRACE).await;
            old_links.iter().for_each(|link| link.abort(MASTER_CHANGED_MESSAGE));
            shut_down_sockets(&old_sockets);
        });
    }

    /// Retires all shared links and closes the idle dedicated ones.
    fn retire_all_links(&self) {
        self.dedicated_links.close_idle_matching(&|_| true);
        self.shared_links.all_links().iter().for_each(|link| link.retire());
    }
}

/// Shuts down the sockets, even those with data in flight.
fn shut_down_sockets(writers: &[Weak<TcpWriter>]) {
    writers.iter().filter_map(Weak::upgrade).for_each(|writer| writer.shut_down());
}

impl FailoverObserver for FailoverHandler {
    fn run_number(&self) -> u64 {
        self.connector.server_health.run_number()
    }

    fn has_master_moved(&self, run_number: u64) -> bool {
        self.connector.is_former() || self.connector.server_health.replacing_run() > run_number
    }

    fn record_readonly_error(&self) {
        self.saw_readonly_error.set(true);
    }

    fn handle_readonly_errors(&self) {
        let mut saw_readonly = self.saw_readonly_error.take();
        self.shared_links.all_links().iter().for_each(|link| saw_readonly |= link.saw_readonly_error.take());
        if saw_readonly {
            (self.connector.context.on_possible_failover)(());
            if self.connector.settings.follows_master {
                self.retire_all_links();
            }
        }
    }
}
