//! Refreshes the slot map with `CLUSTER NODES`: periodically, and immediately when it may be stale.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use super::Seeds;
use super::identity::ClusterIdentity;
use super::map::{SlotMap, View};
use super::state::ClusterState;
use crate::domain::Resp;
use crate::protocol::args::encode_command;
use crate::protocol::frame::decode;
use crate::upstream::dial::{DialTerms, Dialled, Greet, Identity, LinkKey, dial};
use crate::upstream::links::LinkSettings;
use crate::upstream::url::{Address, Endpoint};

/// How often one node is queried while the map is stable.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// How often all nodes are queried while the map is incomplete or may be stale.
const LOOK_SOON: Duration = Duration::from_millis(100);
/// How long fast refreshes continue after the last sign of a stale map.
const DOUBT_LASTS: Duration = Duration::from_secs(2);
/// How long the other nodes may take after the first has replied.
const OTHERS_HAVE: Duration = Duration::from_millis(100);
/// Replaces `OTHER_NODES_TIMEOUT` while more replies are needed to choose between clusters.
const VOTE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum nodes queried at once.
const ASKED_MAX: usize = 16;

/// Keeps `state` up to date until the future is dropped.
pub async fn follow(seeds: &Seeds, settings: &LinkSettings, state: &ClusterState) {
    let identity = ClusterIdentity::new(&seeds.addresses);
    let mut asker = SeedAsker { seeds, settings, identity, links: HashMap::new(), turn: 0 };
    let mut doubted = Some(Instant::now());
    loop {
        let doubts = doubted.is_some_and(|since| since.elapsed() < DOUBT_LASTS);
        let known = state.map().borrow().clone();
        let refreshes = state.take_refreshes();
        let views = asker.ask_around(&known, doubts || !known.is_whole() || !refreshes.is_empty()).await;
        if !views.is_empty() {
            state.has_map(SlotMap::of(&views));
        }
        for refresh in refreshes {
            let _ = refresh.send(views.iter().any(|view| view.is_resharding));
        }
        let is_settled = !doubts && state.map().borrow().is_whole();
        let pause = if is_settled { LOOK_EVERY } else { LOOK_SOON };
        let next = tokio::time::sleep(pause);
        tokio::select! {
            biased;
            () = state.has_doubts() => {
                doubted = Some(Instant::now());
                // Wait briefly, so that one refresh serves a burst of requests.
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            () = state.wants_refresh.notified() => tokio::time::sleep(Duration::from_millis(5)).await,
            () = next => {}
        }
    }
}

struct SeedAsker<'a> {
    seeds: &'a Seeds,
    settings: &'a LinkSettings,
    identity: ClusterIdentity,
    /// Connections to nodes that have replied before.
    links: HashMap<Address, Dialled>,
    turn: usize,
}

impl SeedAsker<'_> {
    /// Collects the views of all known nodes, or of just one unless `query_all` is set.
    async fn ask_around(&mut self, known: &SlotMap, all: bool) -> Vec<View> {
        let mut places: Vec<Address> = known.masters.iter().map(|master| master.address.clone()).collect();
        places.extend(known.others.iter().chain(&self.seeds.addresses).cloned());
        let mut seen = Vec::new();
        places.retain(|place| {
            !seen.contains(place) && {
                seen.push(place.clone());
                true
            }
        });
        self.turn = self.turn.wrapping_add(1);
        let begin = self.turn % places.len().max(1);
        places.rotate_left(begin);
        self.links.retain(|place, _| places.contains(place));
        if !all {
            for place in &places {
                let views = self.ask(vec![place.clone()]).await;
                if !self.identity.needs_vote(&views) {
                    return self.identity.select(views);
                }
            }
        }
        places.truncate(ASKED_MAX);
        let views = self.ask(places).await;
        self.identity.select(views)
    }

    async fn ask(&mut self, places: Vec<Address>) -> Vec<(Address, View)> {
        let limit = self.settings.connect_timeout;
        let asked = places.into_iter().map(|place| {
            let (link, like, settings) = (self.links.remove(&place), &self.seeds.like, self.settings);
            async move {
                let told = tokio::time::timeout(limit, tell(link, &place, like, settings)).await.ok()??;
                Some((place, told))
            }
        });
        let mut asked: FuturesUnordered<_> = asked.collect();
        let mut views = Vec::new();
        let mut until = Instant::now() + limit;
        let mut first_answer = None;
        while let Ok(Some(told)) = tokio::time::timeout_at(until, asked.next()).await {
            let Some((place, (link, view))) = told else { continue };
            self.links.insert(place.clone(), link);
            views.push((place, view));
            let grace = if self.identity.needs_vote(&views) { VOTE_TIMEOUT } else { OTHERS_HAVE };
            until = *first_answer.get_or_insert_with(Instant::now) + grace;
        }
        views
    }
}

/// Sends `CLUSTER NODES` to `address`, reusing `link` if it still works.
async fn tell(
    link: Option<Dialled>,
    place: &Address,
    like: &Endpoint,
    settings: &LinkSettings,
) -> Option<(Dialled, View)> {
    let mut asked = Vec::new();
    encode_command(&["CLUSTER", "NODES"], &mut asked);
    let mut link = match link {
        Some(mut link) => match link.ask(&asked, 1).await {
            Ok(told) => return Some((link, read(&told.concat(), place, like)?)),
            Err(_) => connect(place, like, settings).await?,
        },
        None => connect(place, like, settings).await?,
    };
    let told = link.ask(&asked, 1).await.ok()?.concat();
    Some((link, read(&told, place, like)?))
}

async fn connect(place: &Address, like: &Endpoint, settings: &LinkSettings) -> Option<Dialled> {
    let endpoint = Endpoint { address: place.clone(), ..like.clone() };
    let key = LinkKey { identity: Identity::Service, db: 0, resp: Resp::V2 };
    let limit = settings.connect_timeout;
    let terms = DialTerms { connect: limit, answer: limit, masters_only: false };
    dial(&endpoint, &key, Greet::Barely, &settings.connector, terms, settings.keepalive)
        .await
        .inspect_err(|why| tracing::debug!(node = %place, %why, "a node of the cluster does not answer"))
        .ok()
}

fn read(reply: &[u8], place: &Address, like: &Endpoint) -> Option<View> {
    let value = decode(reply).ok()?;
    let Some(text) = value.as_str() else {
        tracing::debug!(node = %place, reply = %reply.escape_ascii(), "a node did not report the cluster topology");
        return None;
    };
    Some(View::read(text, place, like.is_tls)).filter(|view| !view.is_empty())
}
