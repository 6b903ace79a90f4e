//! Leader election and cleanup. The leader holds an upstream lock and removes the queue registrations of dead nodes. Also implements
//! `LOCK.NODES` and `LOCK.CLEANUP`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::peers::Question;
use super::presence::{FORMAT, Load, Peer};
use super::{Asker, Coordinator, LockReply, integer};
use crate::domain::{Db, LockKey, Moment};
use crate::observe::fault::{Fault, caught};
use crate::observe::seldom::Seldom;
use crate::protocol::unavailable::{self, Upshot};
use crate::store::StoreError;
use crate::upstream::call::{CallError, Caller};
use crate::upstream::router::Router;

/// The pause after each cleanup scan step, which limits the load on a large database.
const SCAN_PAUSE: Duration = Duration::from_millis(2);
/// How often a forced election checks for a new leader.
const ELECTION_LOOK: Duration = Duration::from_millis(20);
/// How often `LOCK.CLEANUP` checks whether the watch link has subscribed, in milliseconds.
const SUBSCRIPTION_LOOK_MS: u64 = 20;

impl Coordinator {
    /// Competes for leadership and runs cleanups until dropped.
    pub(super) async fn keep_leadership(self: Arc<Self>, router: Rc<Router>) {
        let nodes = &self.nodes;
        // A node that has resigned does not compete again until this time.
        let mut abstains_until = self.now();
        loop {
            let next_beat = self.now().plus_ms(nodes.me.heartbeat_ms);
            // The first cleanup is due as soon as peer discovery completes.
            let dues = [nodes.knows_all_at(), Some(abstains_until)].into_iter().flatten().filter(|at| *at > self.now());
            let wake_at = dues.fold(next_beat, Moment::min);
            tokio::select! {
                biased;
                () = nodes.duty.notified() => {}
                () = self.sleep_until(wake_at) => {}
            }
            #[cfg(test)]
            crate::observe::fault::failpoint::pass("node housekeeping");
            if nodes.take_election() {
                self.lays_down_lead(&router).await;
                abstains_until = self.now().plus_ms(nodes.me.timeout_ms);
                nodes.speaks_up();
            }
            if abstains_until <= self.now() {
                self.lead_if_need_be(&router).await;
            }
            let duty = nodes.duties(self.now());
            let is_my_turn = duty.leads || !duty.has_peers;
            let asked_for = nodes.take_clean_ups();
            let must_clean = duty.must_clean && is_my_turn && nodes.knows_all(self.now());
            if must_clean || !asked_for.is_empty() {
                nodes.begins_to_clean();
                // Runs as a separate task, so that the leader lease is still renewed.
                let (coordinator, router) = (self.clone(), router.clone());
                tokio::task::spawn_local(async move {
                    let removed = caught(coordinator.clean_up(&router)).await.unwrap_or_else(|Fault| {
                        Err(StoreError::Call(CallError::Lost("internal error during cleanup".to_owned())))
                    });
                    match &removed {
                        Ok(0) => {}
                        Ok(removed) => tracing::info!(removed, "removed queue entries left by dead nodes"),
                        Err(error) => {
                            static TOLD: Seldom = Seldom::new();
                            if coordinator.fit.is_good()
                                && let Some(times) = TOLD.happened()
                            {
                                tracing::warn!(%error, times, "could not remove queue entries left by dead nodes");
                            }
                            coordinator.nodes.must_clean_again();
                        }
                    }
                    for asker in asked_for {
                        let _ = asker.send(removed.as_ref().copied().map_err(ToString::to_string));
                    }
                });
            }
        }
    }

    /// Acquires, renews or releases the leader lock. A lone node leads without it.
    async fn lead_if_need_be(&self, router: &Rc<Router>) {
        let begun = self.now();
        let duty = self.nodes.duties(begun);
        let service = router.service(router.default_db());
        let takes = duty.has_peers && (duty.leads || !duty.is_led) && self.nodes.can_talk(begun);
        if takes {
            let lease_ms = self.nodes.me.timeout_ms;
            let until = match self.store.lead(&service, &self.leader_value(), lease_ms).await {
                // Counted from before the request, so that this node never leads beyond the upstream's lease.
                Ok(leads) => leads.then(|| begun.plus_ms(lease_ms)),
                Err(error) => {
                    tracing::debug!(%error, "could not determine whether this node is the leader");
                    return;
                }
            };
            if self.nodes.leads_until(until, self.now()) {
                match until {
                    Some(_) => tracing::info!("this node is now the leader"),
                    None => tracing::info!("this node is no longer the leader"),
                }
                self.nodes.speaks_up();
            }
        } else if duty.leads && !duty.has_peers {
            self.lays_down_lead(router).await;
        }
    }

    /// Asks the leader to resign. Returns the old and the current leader once they differ, or after two node timeouts.
    pub async fn elects(&self) -> (Option<Arc<str>>, Option<Arc<str>>) {
        let before = self.nodes.leader(self.now());
        if self.nodes.is_alone() {
            return (before.clone(), before);
        }
        if !self.nodes.is_to_cede(self.now()) {
            self.ask_others(&LockKey::new(0, b""), &Question::Cede, &[]).await;
        }
        let until = self.now().plus_ms(self.nodes.me.timeout_ms.saturating_mul(2));
        loop {
            let leader = self.nodes.leader(self.now());
            if (leader.is_some() && leader != before) || self.now() >= until {
                return (before, leader);
            }
            tokio::time::sleep(ELECTION_LOOK).await;
        }
    }

    /// Releases the leader lock, so that the peers need not wait for it to expire.
    pub(super) async fn lays_down_lead(&self, router: &Rc<Router>) {
        if self.nodes.duties(self.now()).leads {
            self.nodes.leads_until(None, self.now());
            let service = router.service(router.default_db());
            if let Err(error) = self.store.lead(&service, &self.leader_value(), 0).await {
                tracing::debug!(%error, "could not step down as leader; the leader lease will expire");
            }
        }
    }

    fn leader_value(&self) -> String {
        format!("{}:{}", self.nodes.me.id, self.nodes.me.instance)
    }

    /// Removes from all queues the registrations of dead nodes, and this node's own that have no waiter.
    async fn clean_up(&self, router: &Rc<Router>) -> Result<u64, StoreError> {
        let service = |db: Db| router.service(db);
        let mut removed = 0;
        for db in self.store.databases(&service(router.default_db())).await? {
            let service = service(db);
            let mut cursor = Some(b"0".to_vec());
            while let Some(at) = cursor {
                let scanned = self.store.scan_queues(&service, &at).await?;
                for queue in scanned.queues {
                    removed += self.clean_queue(&service, db, &queue).await?;
                }
                cursor = scanned.cursor;
                if cursor.is_some() {
                    tokio::time::sleep(SCAN_PAUSE).await;
                }
            }
        }
        Ok(removed)
    }

    async fn clean_queue<C: Caller>(&self, service: &C, db: Db, queue: &[u8]) -> Result<u64, StoreError> {
        let Some(name) = self.store.layout().queued_name(queue) else { return Ok(0) };
        let key = LockKey::new(db, name);
        let mut left_over = self.store.registrations(service, queue).await?;
        left_over.retain(|(node, _)| match **node == *self.nodes.me.id.as_bytes() {
            true => self.shards.read(&key, |line| line.waiting()).unwrap_or(0) == 0,
            false => !self.nodes.is_there(node),
        });
        if left_over.is_empty() {
            return Ok(0);
        }
        self.store.clean(service, queue, &left_over).await
    }

    /// `LOCK.CLEANUP`: returns the number of registrations removed.
    pub async fn cleanup<C: Caller>(&self, asker: &Asker<C>) -> LockReply {
        // The cleanup uses Lockgate's own links, so first check that the upstream's ACL lets the client scan queues.
        if let Err(error) = self.store.scan_queues(&asker.caller, b"0").await {
            return LockReply::Error(error.into_line());
        }
        if !self.discover_peers().await {
            return LockReply::Error(unavailable::because(
                "this node is not receiving node messages, so it cannot detect dead nodes; see its log",
                Upshot::TryAgain,
            ));
        }
        match self.nodes.asks_to_clean().await {
            Ok(Ok(removed)) => integer(removed),
            Ok(Err(error)) => {
                LockReply::Error(unavailable::because(format_args!("{error}; cleanup is incomplete"), Upshot::TryAgain))
            }
            Err(_) => LockReply::Error(unavailable::SHUTTING_DOWN.into()),
        }
    }

    /// Waits until this node knows all its peers, which takes one node timeout after the watch link has subscribed. A link that is
    /// still connecting, or reconnects meanwhile, gets one more. Returns whether the peers are known.
    async fn discover_peers(&self) -> bool {
        let timeout_ms = self.nodes.me.timeout_ms;
        let deadline = self.now().plus_ms(timeout_ms.saturating_mul(2));
        loop {
            let (known_at, now) = (self.nodes.knows_all_at(), self.now());
            let earliest = known_at.unwrap_or(now.plus_ms(timeout_ms));
            if earliest <= now || earliest > deadline {
                return self.nodes.knows_all(now);
            }
            self.sleep_until(known_at.unwrap_or(now.plus_ms(SUBSCRIPTION_LOOK_MS))).await;
        }
    }

    /// The ID and client address of each live node, with `true` for this one.
    pub fn places(&self) -> Vec<(Arc<str>, Arc<str>, bool)> {
        let others = self.nodes.peers().into_iter().map(|(id, peer)| (id, peer.address, false));
        others.chain([(self.nodes.me.id.clone(), self.nodes.me.address.clone(), true)]).collect()
    }

    /// `LOCK.NODES`: one entry per live node, including this one.
    pub fn nodes(&self) -> LockReply {
        let now = self.now();
        let me = &self.nodes.me;
        let leader = self.nodes.leader(now);
        let mut entries: Vec<(Arc<str>, LockReply)> = Vec::new();
        let mut tell = |id: &Arc<str>, facts: &NodeFacts<'_>| {
            entries.push((id.clone(), entry(id, leader.as_ref() == Some(id), facts)));
        };
        for (id, peer) in self.nodes.peers() {
            let silent_ms = now.since_us(peer.heard) / 1000;
            let Peer { address, version, format, started_at_ms, load, .. } = &peer;
            let (format, started_at_ms, load) = (*format, *started_at_ms, *load);
            tell(&id, &NodeFacts { address, version, format, is_self: false, started_at_ms, silent_ms, load });
        }
        let facts = NodeFacts {
            address: &me.address,
            version: env!("CARGO_PKG_VERSION"),
            format: FORMAT,
            is_self: true,
            started_at_ms: me.started_at_ms,
            silent_ms: 0,
            load: self.load(),
        };
        tell(&me.id, &facts);
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        LockReply::Array(entries.into_iter().map(|(_, entry)| entry).collect())
    }
}

struct NodeFacts<'a> {
    address: &'a str,
    version: &'a str,
    format: u64,
    is_self: bool,
    started_at_ms: u64,
    silent_ms: u64,
    load: Load,
}

fn entry(id: &str, is_leader: bool, facts: &NodeFacts<'_>) -> LockReply {
    let text = |text: &str| LockReply::Bulk(text.as_bytes().to_vec());
    let flag = |is_so: bool| LockReply::Integer(i64::from(is_so));
    LockReply::Map(vec![
        ("id", text(id)),
        ("address", text(facts.address)),
        ("version", text(facts.version)),
        ("format", integer(facts.format)),
        ("is_leader", flag(is_leader)),
        ("is_self", flag(facts.is_self)),
        ("started_at", integer(facts.started_at_ms)),
        ("last_seen", integer(facts.silent_ms)),
        ("waiters", integer(facts.load.waiters)),
        ("locks", integer(facts.load.locks)),
    ])
}
