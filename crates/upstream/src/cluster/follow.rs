//! Refreshes the slot map with `CLUSTER NODES`: periodically, and immediately when it may be stale.

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::Arc;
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
use crate::epoch::{MasterIdentity, Poll};
use crate::links::LinkSettings;
use crate::wire::{INFO_REPLICATION_COMMAND, command_bytes, info_field, is_busy_error};
use lockgate_config::url::{Address, ClusterSeeds, Endpoint};
use lockgate_resp::protocol::frame::decode;

/// How often the nodes are queried while the map is stable.
const MAP_REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How often they are queried while a slot is moving.
const MOVE_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How often they are queried while the map is incomplete or may be stale.
const FAST_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// How long fast refreshes continue after the last sign of a stale map.
const FAST_REFRESH_DURATION: Duration = Duration::from_secs(2);
/// After the first node has answered `CLUSTER NODES`, how long to wait for the other nodes.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_millis(100);
/// Replaces [`LATE_REPLY_TIMEOUT`] if a slot has moved and one of its masters has not answered. Without that answer, the move counts as a
/// possible loss.
const MOVE_REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// A burst of requests within this time causes only one refresh.
const REQUEST_WINDOW: Duration = Duration::from_millis(1);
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
        let refreshes = std::mem::take(&mut *state.refresh_waiters.lock());
        let is_resharding = poller.refresh().await;
        for refresh in refreshes {
            let _ = refresh.send(is_resharding);
        }
        let is_settled = !is_fast_refresh && state.map().borrow().is_complete();
        let settled_pause =
            if !state.map().borrow().open_slots.is_empty() { MOVE_REFRESH_INTERVAL } else { MAP_REFRESH_INTERVAL };
        let pause = if is_settled { settled_pause } else { settings.limit_to_check_interval(FAST_REFRESH_INTERVAL) };
        tokio::select! {
            biased;
            () = state.map_stale_notify.notified() => refresh_requested_at = Some(Instant::now()),
            () = state.refresh_requested.notified() => {}
            () = tokio::time::sleep(pause) => continue,
        }
        tokio::time::sleep(REQUEST_WINDOW).await;
    }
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
    /// Polls the cluster, and applies the result. Returns whether a slot is migrating.
    async fn refresh(&mut self) -> bool {
        let begun_at = self.state.slots.version();
        let mut answer = self.poll_nodes(self.settings.limit_to_check_interval(LATE_REPLY_TIMEOUT)).await;
        if answer.as_ref().is_some_and(|(poll, _)| self.state.slots.read(|table| table.lacks_answer(poll))) {
            answer = self.poll_nodes(MOVE_REPLY_TIMEOUT).await.or(answer);
        }
        let Some((poll, is_resharding)) = answer else { return false };
        self.state.apply_poll(poll, begun_at);
        is_resharding
    }

    /// Asks all masters, because only a server itself reports its moves and its epoch. `None` if no node of the cluster answers.
    async fn poll_nodes(&mut self, late_timeout: Duration) -> Option<(Poll, bool)> {
        let known = self.state.map().borrow().clone();
        let masters = known.masters.iter().map(|master| &master.address);
        let mut addresses = dedup_addresses(masters.chain(&known.slotless_nodes).chain(&self.seeds.addresses));
        self.round_robin_index = self.round_robin_index.wrapping_add(1);
        let begin = self.round_robin_index % addresses.len().max(1);
        addresses.rotate_left(begin);
        self.links.retain(|address, _| addresses.contains(address));
        let mut others = 0..QUERIED_NODES_MAX;
        let is_importer = |address: &Address| known.importers.values().any(|importer| importer.address == *address);
        addresses.retain(|address| known.has_master(address) || is_importer(address) || others.next().is_some());
        let (views, mut identities) = self.query_nodes(addresses, late_timeout).await;
        let views = self.identity.select_views(views);
        identities.retain(|id, _| views.iter().any(|view| view.reporter().is_some_and(|(own, _)| *own == **id)));
        let poll = Poll { map: Arc::new(SlotMap::from_views(&views)), identities };
        (!views.is_empty()).then(|| (poll, views.iter().any(|view| view.is_resharding)))
    }

    async fn query_nodes(
        &mut self,
        addresses: Vec<Address>,
        late_timeout: Duration,
    ) -> (Vec<(Address, ClusterView)>, BTreeMap<Box<str>, MasterIdentity>) {
        let limit = self.settings.connect_timeout;
        let queries = addresses.into_iter().map(|address| {
            let mut link = self.links.remove(&address);
            let template = &self.seeds.template;
            let settings = self.settings;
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
        let mut identities = BTreeMap::new();
        let mut until = Instant::now() + limit;
        let mut first_answer = None;
        while let Ok(Some(response)) = tokio::time::timeout_at(until, queries.next()).await {
            let Some((address, (link, view, identity))) = response else { continue };
            self.links.insert(address.clone(), link);
            // Trust the identity only if the node was reached at its own address. Another address, such as a seed's, may be a load
            // balancer.
            identities.extend(view.reporter().filter(|(_, own)| **own == address).map(|(id, _)| (id.into(), identity)));
            views.push((address, view));
            let grace = if self.identity.needs_more_views(&views) { CLUSTER_VOTE_TIMEOUT } else { late_timeout };
            until = *first_answer.get_or_insert_with(Instant::now) + grace;
        }
        (views, identities)
    }
}

/// Asks the node at `address` for its view and its epoch, reusing `link` if it still works.
async fn fetch_cluster_view(
    link: Option<ConnectedLink>,
    address: &Address,
    template: &Endpoint,
    settings: &LinkSettings,
    state: &ClusterState,
) -> Option<(ConnectedLink, ClusterView, MasterIdentity)> {
    let requests = [&command_bytes(&[b"CLUSTER", b"NODES"])[..], INFO_REPLICATION_COMMAND].concat();
    let parse = |link: ConnectedLink, replies: Vec<Vec<u8>>| {
        let view = parse_nodes_reply(&replies[0], address, state).filter(|_| !is_busy_error(&replies[1]))?;
        let identity = MasterIdentity::new(link.run_id.as_deref(), &replies[1]);
        Some((link, view, identity))
    };
    if let Some(mut link) = link
        && let Ok(replies) = link.request_many(&requests, 2).await
    {
        return parse(link, replies);
    }
    let endpoint = Endpoint { address: address.clone(), ..template.clone() };
    let key = LinkKey::for_service_user(0);
    let link = settings.connect_for_discovery(&endpoint, &key, settings.connect_timeout).await;
    let mut link =
        link.inspect_err(|why| tracing::debug!(node = %address, %why, "a node of the cluster does not answer")).ok()?;
    let info = link.request_one(&command_bytes(&[b"INFO", b"server"])).await.ok()?;
    if is_busy_error(&info) {
        return None;
    }
    link.run_id = info_field(&info, "run_id").map(Rc::from);
    let slots = link.request_one(&command_bytes(&[b"CLUSTER", b"SLOTS"])).await.ok()?;
    // A node that serves no cluster yet shows no endpoint.
    if !slots.starts_with(b"*0\r\n") && !slots.starts_with(b"-LOADING") {
        *state.endpoint_type.lock() = EndpointType::from_slots_reply(&slots, template.is_tls);
    }
    let replies = link.request_many(&requests, 2).await.ok()?;
    parse(link, replies)
}

pub(crate) fn parse_nodes_reply(reply: &[u8], address: &Address, state: &ClusterState) -> Option<ClusterView> {
    let value = decode(reply).ok()?;
    let Some(text) = value.as_str() else {
        tracing::debug!(node = %address, reply = %reply.escape_ascii(), "a node did not report the cluster topology");
        return None;
    };
    Some(ClusterView::parse(text, address, *state.endpoint_type.lock())).filter(|view| !view.is_empty())
}
