//! Polls the masters and their promotable replicas while this node has peers, each on a connection of its own. The Sentinels are polled
//! where the master is discovered.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};

use super::cluster_views::ClusterViews;
use super::replication::ReplicationReport;
use super::shared::MasterConfirmation;
use super::state::Peers;
use crate::ReplicationInfo;
use crate::cluster::follow::parse_nodes_reply;
use crate::cluster::state::ClusterState;
use crate::connect::{ConnectError, ConnectResult, ConnectedLink, LinkKey};
use crate::links::LinkSettings;
use crate::wire::{command_bytes, denial_line};
use lockgate_config::url::{Address, Endpoint};
use lockgate_core::domain::{FastMap, MonotonicTime};
use lockgate_telemetry::panic_guard::restart_on_panic;

/// A connection that is silent for this long, and for longer than a confirmation lasts, is replaced.
const REPLY_TIMEOUT_MIN: Duration = Duration::from_secs(1);

pub(crate) struct ConfirmationMonitor {
    confirmation: Arc<MasterConfirmation>,
    /// Supplies the credentials for every server.
    template: Endpoint,
    settings: LinkSettings,
    cluster: Option<Arc<ClusterState>>,
    views: RefCell<ClusterViews>,
    has_new_views: Cell<bool>,
}

impl ConfirmationMonitor {
    pub fn new(
        confirmation: Arc<MasterConfirmation>,
        template: Endpoint,
        settings: LinkSettings,
        cluster: Option<Arc<ClusterState>>,
    ) -> Rc<Self> {
        let (views, has_new_views) = Default::default();
        Rc::new(ConfirmationMonitor { confirmation, template, settings, cluster, views, has_new_views })
    }

    /// Runs until dropped. Calls `on_cut_off` when this node stops acknowledging leases on a master.
    pub async fn run(self: Rc<Self>, peers: &dyn Fn() -> Peers, on_cut_off: &dyn Fn()) {
        let mut tasks = JoinSet::new();
        let mut probes = FastMap::default();
        let mut slot_maps = self.cluster.as_ref().map(|cluster| cluster.map());
        let mut cut_off = Vec::new();
        self.apply_cluster_views();
        loop {
            if self.has_new_views.get() {
                self.apply_cluster_views();
            }
            let peers = peers();
            let (servers, now_cut_off): (_, Vec<Address>) = self.confirmation.update(|state, now| {
                state.tick(peers, now);
                (state.servers(), state.cut_off_masters().cloned().collect())
            });
            if log_changes(&std::mem::replace(&mut cut_off, now_cut_off), &cut_off) {
                on_cut_off();
            }
            self.reconcile_probes(&servers, &mut tasks, &mut probes);
            tokio::select! {
                biased;
                Some(Ok(())) = OptionFuture::from(slot_maps.as_mut().map(|maps| maps.changed())) => {
                    self.apply_cluster_views();
                    self.confirmation.poll_requested.notify_waiters();
                }
                () = tokio::time::sleep(Duration::from_millis(self.confirmation.timing.tick_ms)) => {}
            }
        }
    }

    fn reconcile_probes(
        self: &Rc<Self>,
        servers: &[Address],
        tasks: &mut JoinSet<()>,
        probes: &mut FastMap<Address, AbortHandle>,
    ) {
        if probes.is_empty() && !servers.is_empty() {
            // The Sentinels were polled at their slower rate so far.
            self.confirmation.poll_requested.notify_waiters();
        }
        probes.extract_if(|server, _| !servers.contains(server)).for_each(|(_, probe)| probe.abort());
        while tasks.try_join_next().is_some() {}
        for server in servers {
            if !probes.contains_key(server) {
                let monitor = self.clone();
                let address = server.clone();
                let probe = async move || monitor.poll_server(&address).await;
                let task = tasks.spawn_local(restart_on_panic("confirming the master", probe));
                probes.insert(server.clone(), task);
            }
        }
    }

    async fn poll_server(&self, server: &Address) {
        let limit = Duration::from_millis(self.confirmation.timing.validity_ms).max(REPLY_TIMEOUT_MIN);
        let endpoint = Endpoint { address: server.clone(), ..self.template.clone() };
        let key = LinkKey::for_service_user(0);
        loop {
            let started_at = Instant::now();
            let sent_at = self.confirmation.now();
            match self.settings.connect_for_discovery(&endpoint, &key, limit.max(self.settings.connect_timeout)).await {
                Ok(mut link) => loop {
                    let polled_at = Instant::now();
                    if !matches!(timeout(limit, self.query(server, &mut link)).await, Ok(Ok(()))) {
                        break;
                    }
                    self.wait_for_next_poll(polled_at).await;
                },
                Err(ConnectError::Refused(line)) => {
                    if let Some(line) = denial_line(&line) {
                        self.record_report(server, &ReplicationReport::Denied(line), sent_at);
                    }
                }
                Err(why) => tracing::debug!(%server, %why, "a server cannot confirm the master"),
            }
            // A server that stays away is not retried at the faster rate.
            tokio::time::sleep_until(started_at + Duration::from_millis(self.confirmation.timing.poll_interval_ms))
                .await;
        }
    }

    async fn wait_for_next_poll(&self, polled_at: Instant) {
        let interval = self.confirmation.poll_interval().unwrap_or(REPLY_TIMEOUT_MIN);
        let _ = tokio::time::timeout_at(polled_at + interval, self.confirmation.poll_requested()).await;
    }

    /// Asks `server` for its role and offset, and a master of a cluster for its view as well.
    async fn query(&self, server: &Address, link: &mut ConnectedLink) -> ConnectResult<()> {
        let is_master =
            |cluster: &&Arc<ClusterState>| cluster.map().borrow().masters.iter().any(|own| own.address == *server);
        let cluster = self.cluster.as_ref().filter(is_master);
        let mut requests = vec![command_bytes(ReplicationInfo::COMMAND)];
        requests.extend(cluster.map(|_| command_bytes(&[b"CLUSTER", b"NODES"])));
        let sent_at = self.confirmation.now();
        let replies = link.request_many(&requests.concat(), requests.len()).await?;
        if let Some(report) = ReplicationReport::parse(&replies[0]) {
            self.record_report(server, &report, sent_at);
        }
        if let Some(cluster) = cluster
            && let Some(view) = parse_nodes_reply(&replies[1], server, cluster)
        {
            let map = cluster.map().borrow().clone();
            if !self.views.borrow_mut().record(server, &view, sent_at, &map) {
                cluster.mark_map_stale();
            } else if view.has_news_for(&map) {
                cluster.request_refresh();
            }
            // Counting the views is costly in a large cluster, so it waits for the next tick unless lock calls do.
            self.has_new_views.set(true);
            if !self.confirmation.are_all_confirmed() {
                self.apply_cluster_views();
            }
        }
        Ok(())
    }

    fn record_report(&self, server: &Address, report: &ReplicationReport, sent_at: MonotonicTime) {
        self.confirmation.update(|state, now| state.record_report(server, report, sent_at, now));
    }

    fn apply_cluster_views(&self) {
        let Some(map) = self.cluster.as_ref().map(|cluster| cluster.map().borrow().clone()) else { return };
        self.has_new_views.set(false);
        let layouts = self.views.borrow().layouts(&map);
        self.confirmation.update(|state, now| state.set_layouts(layouts, Some(map), now));
    }
}

/// Logs the differences between two lists of cut-off masters, and returns whether one was added.
fn log_changes(before: &[Address], now: &[Address]) -> bool {
    for master in before.iter().filter(|master| !now.contains(master)) {
        tracing::info!(%master, "the master is confirmed again, or has been replaced; acknowledging leases again");
    }
    let added = now.iter().filter(|master| !before.contains(master));
    added.inspect(|master| tracing::error!(%master, "cannot confirm the master; acknowledging no leases on it")).count()
        > 0
}
