//! Refreshes the slot map with `CLUSTER NODES`: periodically, and immediately when it may be stale.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use super::endpoint_type::EndpointType;
use super::identity::{ClusterSelector, dedup_addresses};
use super::map::{ClusterView, SlotMap};
use super::state::ClusterState;
use crate::connect::attempts::AttemptRace;
use crate::connect::{ConnectedLink, LinkKey};
use crate::links::LinkSettings;
use crate::wire::{command_bytes, info_field, is_busy_error, parse_number};
use lockgate_config::url::{Address, ClusterSeeds, Endpoint};
use lockgate_resp::protocol::frame::decode;

/// How often one node is queried while the map is stable.
const MAP_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How often all nodes are queried while a slot is moving.
const MOVE_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How often all nodes are queried while the map is incomplete or may be stale.
const FAST_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How long fast refreshes continue after the last sign of a stale map.
const FAST_REFRESH_DURATION: Duration = Duration::from_secs(2);
/// After the first node has answered `CLUSTER NODES`, how long to wait for the other nodes.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_millis(100);
/// How long to wait for more nodes while the replies so far do not settle which cluster to use.
const CLUSTER_VOTE_TIMEOUT: Duration = Duration::from_millis(500);
/// Limit on the nodes without slots that one poll asks.
const QUERIED_NODES_MAX: usize = 16;

/// Keeps the slot map in `state` up to date until the future is dropped.
pub async fn follow_slot_map(seeds: &ClusterSeeds, settings: &LinkSettings, state: &ClusterState) {
    let identity = ClusterSelector::new(&seeds.addresses);
    let mut poller = SlotMapPoller { seeds, settings, state, identity, links: HashMap::new(), round_robin_index: 0 };
    let mut refresh_requested_at = Some(Instant::now());
    loop {
        let is_fast_refresh = refresh_requested_at.is_some_and(|since| since.elapsed() < FAST_REFRESH_DURATION);
        let known = state.map().borrow().clone();
        let refreshes = std::mem::take(&mut *state.refresh_waiters.lock());
        let query_all =
            is_fast_refresh || !known.is_complete() || !refreshes.is_empty() || needs_all_views(state, &known);
        let views = tokio::select! {
            biased;
            views = poller.poll_nodes(&known, query_all) => views,
            // The one node that is being asked may be the master that has failed.
            () = state.map_stale_notify.notified(), if !query_all => {
                refresh_requested_at = Some(Instant::now());
                continue;
            }
        };
        if !views.is_empty() {
            state.apply_views(&views, query_all);
            if !query_all && needs_all_views(state, &state.map().borrow().clone()) {
                continue;
            }
        }
        for refresh in refreshes {
            let _ = refresh.send(views.iter().any(|view| view.is_resharding));
        }
        let is_settled = !is_fast_refresh && state.map().borrow().is_complete();
        let settled_pause = if state.moves.lock().has_moves() { MOVE_REFRESH_INTERVAL } else { MAP_REFRESH_INTERVAL };
        let pause = if is_settled { settled_pause } else { settings.limit_to_check_interval(FAST_REFRESH_INTERVAL) };
        tokio::select! {
            biased;
            () = state.map_stale_notify.notified() => refresh_requested_at = Some(Instant::now()),
            () = state.refresh_requested.notified() => {}
            () = tokio::time::sleep(pause) => continue,
        }
        // Wait briefly, so that a burst of refresh requests causes only one refresh.
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Only the two masters of a moving slot report the move, and only a server itself reports its run.
fn needs_all_views(state: &ClusterState, map: &SlotMap) -> bool {
    let moves = state.moves.lock();
    let mut addresses = map.masters.iter().map(|master| &master.address).chain(&map.slotless_nodes);
    moves.has_moves() || moves.has_failures() || addresses.any(|address| !moves.has_met(address))
}

struct SlotMapPoller<'a> {
    seeds: &'a ClusterSeeds,
    settings: &'a LinkSettings,
    state: &'a ClusterState,
    identity: ClusterSelector,
    /// Connections to nodes that have replied before.
    links: HashMap<Address, ConnectedLink>,
    round_robin_index: usize,
}

impl SlotMapPoller<'_> {
    /// Fetches `CLUSTER NODES` from one node, or from all known nodes if `query_all` is set.
    async fn poll_nodes(&mut self, known: &SlotMap, query_all: bool) -> Vec<ClusterView> {
        let masters = known.masters.iter().map(|master| &master.address);
        let mut addresses = dedup_addresses(masters.chain(&known.slotless_nodes).chain(&self.seeds.addresses));
        self.round_robin_index = self.round_robin_index.wrapping_add(1);
        let begin = self.round_robin_index % addresses.len().max(1);
        addresses.rotate_left(begin);
        self.links.retain(|address, _| addresses.contains(address));
        self.state.moves.lock().retain_servers(&addresses);
        if !query_all {
            for address in &addresses {
                let views = self.query_nodes(vec![address.clone()]).await;
                if !self.identity.needs_more_views(&views) {
                    return self.identity.select_views(views);
                }
            }
        }
        // Any master may be moving a slot.
        let mut others = 0..QUERIED_NODES_MAX;
        addresses.retain(|address| known.has_master(address) || others.next().is_some());
        let views = self.query_nodes(addresses).await;
        self.identity.select_views(views)
    }

    async fn query_nodes(&mut self, addresses: Vec<Address>) -> Vec<(Address, ClusterView)> {
        let limit = self.settings.connect_timeout;
        let queries = addresses.into_iter().map(|address| {
            let (mut link, template, settings) = (self.links.remove(&address), &self.seeds.template, self.settings);
            let state = self.state;
            async move {
                // If the open link has gone silent, a further attempt replaces it with a new one.
                let attempt =
                    || fetch_cluster_view(link.take(), &address, template, settings, state).map(|view| view.ok_or(()));
                let response =
                    tokio::time::timeout(limit, AttemptRace::new(settings.attempt_interval()).run(attempt)).await;
                Some((address, response.ok()?.ok()?))
            }
        });
        let mut queries: FuturesUnordered<_> = queries.collect();
        let mut views = Vec::new();
        let mut until = Instant::now() + limit;
        let mut first_answer = None;
        while let Ok(Some(response)) = tokio::time::timeout_at(until, queries.next()).await {
            let Some((address, (link, view))) = response else { continue };
            self.links.insert(address.clone(), link);
            views.push((address, view));
            let grace = match self.identity.needs_more_views(&views) {
                true => CLUSTER_VOTE_TIMEOUT,
                false => self.settings.limit_to_check_interval(LATE_REPLY_TIMEOUT),
            };
            until = *first_answer.get_or_insert_with(Instant::now) + grace;
        }
        views
    }
}

/// Sends `CLUSTER NODES` to `address`, reusing `link` if it still works.
async fn fetch_cluster_view(
    link: Option<ConnectedLink>,
    address: &Address,
    template: &Endpoint,
    settings: &LinkSettings,
    state: &ClusterState,
) -> Option<(ConnectedLink, ClusterView)> {
    let request = command_bytes(&[b"CLUSTER", b"NODES"]);
    if let Some(mut link) = link
        && let Ok(reply) = link.request_one(&request).await
    {
        return Some((link, parse_nodes_reply(&reply, address, state)?));
    }
    let (endpoint, key) = (Endpoint { address: address.clone(), ..template.clone() }, LinkKey::for_service_user(0));
    let link = settings.connect_for_discovery(&endpoint, &key, settings.connect_timeout).await;
    let mut link = link
        .inspect_err(|why| {
            tracing::debug!(node = %address, %why, "a node of the cluster does not answer");
            state.moves.lock().observe_role(address, false);
        })
        .ok()?;
    let info = link.request_one(&command_bytes(&[b"INFO", b"server"])).await.ok()?;
    if is_busy_error(&info) {
        return None;
    }
    let uptime = info_field(&info, "uptime_in_seconds").and_then(parse_number).map(Duration::from_secs);
    state.moves.lock().observe_run(address, info_field(&info, "run_id").unwrap_or_default(), uptime);
    let slots = link.request_one(&command_bytes(&[b"CLUSTER", b"SLOTS"])).await.ok()?;
    // A node that serves no cluster yet shows no endpoint.
    if !slots.starts_with(b"*0\r\n") && !slots.starts_with(b"-LOADING") {
        *state.endpoint_type.lock() = EndpointType::from_slots_reply(&slots, template.is_tls);
    }
    let reply = link.request_one(&request).await.ok()?;
    Some((link, parse_nodes_reply(&reply, address, state)?))
}

pub(crate) fn parse_nodes_reply(reply: &[u8], address: &Address, state: &ClusterState) -> Option<ClusterView> {
    let value = decode(reply).ok()?;
    let Some(text) = value.as_str() else {
        tracing::debug!(node = %address, reply = %reply.escape_ascii(), "a node did not report the cluster topology");
        return None;
    };
    Some(ClusterView::parse(text, address, *state.endpoint_type.lock())).filter(|view| !view.is_empty())
}
