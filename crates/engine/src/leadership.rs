//! Leader election and cleanup. The leader holds an upstream lock and removes the queue registrations of dead nodes. Also implements
//! `LOCK.NODES` and `LOCK.CLEANUP`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::presence::{FORMAT, Load, Peer};
use super::rpc::RpcRequest;
use super::{LockReply, LockService, RequestContext, integer};
use lockgate_core::domain::{Db, LockKey, MonotonicTime};
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_store::StoreError;
use lockgate_telemetry::panic_guard::{Panicked, catch_panic};
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::call::{CallError, Caller};
use lockgate_upstream::router::Router;

/// The pause after each cleanup scan step, which limits the load on a large database.
const SCAN_PAUSE: Duration = Duration::from_millis(2);
/// How often a forced election checks for a new leader.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often `LOCK.CLEANUP` checks whether the watch link has subscribed, in milliseconds.
const SUBSCRIPTION_POLL_MS: u64 = 20;

impl LockService {
    /// Competes for leadership and runs cleanups until dropped.
    pub(super) async fn run_housekeeping(self: Arc<Self>, router: Rc<Router>) {
        let nodes = &self.nodes;
        // A node that has resigned does not compete again until this time.
        let mut abstains_until = self.now();
        loop {
            let next_heartbeat = self.now().plus_ms(nodes.me.heartbeat_ms);
            // The first cleanup is due as soon as peer discovery completes.
            let deadlines = [nodes.discovery_complete_at(), Some(abstains_until)]
                .into_iter()
                .flatten()
                .filter(|at| *at > self.now());
            let wake_at = deadlines.fold(next_heartbeat, MonotonicTime::min);
            tokio::select! {
                biased;
                () = nodes.housekeeping_notify.notified() => {}
                () = self.sleep_until(wake_at) => {}
            }
            #[cfg(feature = "testing")]
            lockgate_telemetry::panic_guard::failpoint::hit("node housekeeping");
            if nodes.take_resignation_request() {
                self.resign_leadership(&router).await;
                abstains_until = self.now().plus_ms(nodes.me.timeout_ms);
                nodes.request_heartbeat();
            }
            if abstains_until <= self.now() {
                self.update_leadership(&router).await;
            }
            let status = nodes.update_status(self.now());
            let is_responsible = status.is_leader || !status.has_peers;
            let cleanup_requests = nodes.take_cleanup_requests();
            let must_clean = status.must_clean && is_responsible && nodes.knows_all_peers(self.now());
            if must_clean || !cleanup_requests.is_empty() {
                nodes.begin_cleanup();
                // Runs as a separate task, so that the leader lease is still renewed.
                let (coordinator, router) = (self.clone(), router.clone());
                tokio::task::spawn_local(async move {
                    let removed =
                        catch_panic(coordinator.remove_stale_registrations(&router)).await.unwrap_or_else(|Panicked| {
                            Err(StoreError::Call(CallError::Lost("internal error during cleanup".to_owned())))
                        });
                    match &removed {
                        Ok(0) => {}
                        Ok(removed) => tracing::info!(removed, "removed queue entries left by dead nodes"),
                        Err(error) => {
                            static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
                            if coordinator.compatibility.is_compatible()
                                && let Some(times) = LOG_LIMITER.record()
                            {
                                tracing::warn!(%error, times, "could not remove queue entries left by dead nodes");
                            }
                            coordinator.nodes.reschedule_cleanup();
                        }
                    }
                    for requester in cleanup_requests {
                        let _ = requester.send(removed.as_ref().copied().map_err(ToString::to_string));
                    }
                });
            }
        }
    }

    /// Acquires, renews or releases the leader lock. A lone node leads without it.
    async fn update_leadership(&self, router: &Rc<Router>) {
        let begun = self.now();
        let status = self.nodes.update_status(begun);
        let service = router.service_caller(router.default_db());
        let should_acquire =
            status.has_peers && (status.is_leader || !status.peer_is_leader) && self.nodes.can_reach_peers(begun);
        if should_acquire {
            let lease_ms = self.nodes.me.timeout_ms;
            let until = match self.store.update_leader_lease(&service, &self.leader_value(), lease_ms).await {
                // Counted from before the request, so that this node never leads beyond the upstream's lease.
                Ok(leads) => leads.then(|| begun.plus_ms(lease_ms)),
                Err(error) => {
                    tracing::debug!(%error, "could not determine whether this node is the leader");
                    return;
                }
            };
            if self.nodes.set_leader_until(until, self.now()) {
                match until {
                    Some(_) => tracing::info!("this node is now the leader"),
                    None => tracing::info!("this node is no longer the leader"),
                }
                self.nodes.request_heartbeat();
            }
        } else if status.is_leader && !status.has_peers {
            self.resign_leadership(router).await;
        }
    }

    /// Asks the leader to resign. Returns the old and the current leader once they differ, or after two node timeouts.
    pub async fn force_election(&self) -> (Option<Arc<str>>, Option<Arc<str>>) {
        let before = self.nodes.leader(self.now());
        if self.nodes.is_alone() {
            return (before.clone(), before);
        }
        if !self.nodes.request_resignation(self.now()) {
            self.query_peers(&LockKey::new(0, b""), &RpcRequest::Resign, &[]).await;
        }
        let until = self.now().plus_ms(self.nodes.me.timeout_ms.saturating_mul(2));
        loop {
            let leader = self.nodes.leader(self.now());
            if (leader.is_some() && leader != before) || self.now() >= until {
                return (before, leader);
            }
            tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
        }
    }

    /// Releases the leader lock, so that the peers need not wait for it to expire.
    pub(super) async fn resign_leadership(&self, router: &Rc<Router>) {
        if self.nodes.update_status(self.now()).is_leader {
            self.nodes.set_leader_until(None, self.now());
            let service = router.service_caller(router.default_db());
            if let Err(error) = self.store.update_leader_lease(&service, &self.leader_value(), 0).await {
                tracing::debug!(%error, "could not step down as leader; the leader lease will expire");
            }
        }
    }

    fn leader_value(&self) -> String {
        format!("{}:{}", self.nodes.me.id, self.nodes.me.run_id)
    }

    /// Removes from all queues the registrations of dead nodes, and this node's own that have no waiter.
    async fn remove_stale_registrations(&self, router: &Rc<Router>) -> Result<u64, StoreError> {
        let service = |db: Db| router.service_caller(db);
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
        let Some(name) = self.store.layout().lock_name_of_queue(queue) else { return Ok(0) };
        let key = LockKey::new(db, name);
        let mut stale = self.store.registrations(service, queue).await?;
        stale.retain(|(node, _)| match **node == *self.nodes.me.id.as_bytes() {
            true => self.shards.read(&key, |line| line.waiter_count()).unwrap_or(0) == 0,
            false => !self.nodes.is_alive(node),
        });
        if stale.is_empty() {
            return Ok(0);
        }
        self.store.remove_registrations(service, queue, &stale).await
    }

    /// `LOCK.CLEANUP`: returns the number of registrations removed.
    pub async fn cleanup<C: Caller>(&self, requester: &RequestContext<C>) -> LockReply {
        // The cleanup uses Lockgate's own links, so first check that the upstream's ACL lets the client scan queues.
        if let Err(error) = self.store.scan_queues(&requester.caller, b"0").await {
            return LockReply::Error(error.into_error_reply());
        }
        if !self.discover_peers().await {
            return LockReply::Error(unavailable::error_with_outcome(
                "this node is not receiving node messages, so it cannot detect dead nodes; see its log",
                CommandOutcome::TryAgain,
            ));
        }
        match self.nodes.request_cleanup().await {
            Ok(Ok(removed)) => integer(removed),
            Ok(Err(error)) => LockReply::Error(unavailable::error_with_outcome(
                format_args!("{error}; cleanup is incomplete"),
                CommandOutcome::TryAgain,
            )),
            Err(_) => LockReply::Error(unavailable::SHUTTING_DOWN.into()),
        }
    }

    /// Waits until this node knows all its peers, which takes one node timeout after the watch link has subscribed. A link that is
    /// still connecting, or reconnects meanwhile, gets one more. Returns whether the peers are known.
    async fn discover_peers(&self) -> bool {
        let timeout_ms = self.nodes.me.timeout_ms;
        let deadline = self.now().plus_ms(timeout_ms.saturating_mul(2));
        loop {
            let (known_at, now) = (self.nodes.discovery_complete_at(), self.now());
            let earliest = known_at.unwrap_or(now.plus_ms(timeout_ms));
            if earliest <= now || earliest > deadline {
                return self.nodes.knows_all_peers(now);
            }
            self.sleep_until(known_at.unwrap_or(now.plus_ms(SUBSCRIPTION_POLL_MS))).await;
        }
    }

    /// The ID and client address of each live node, with `true` for this one.
    pub fn node_addresses(&self) -> Vec<(Arc<str>, Arc<str>, bool)> {
        let others = self.nodes.peers().into_iter().map(|(id, peer)| (id, peer.address, false));
        others.chain([(self.nodes.me.id.clone(), self.nodes.me.address.clone(), true)]).collect()
    }

    /// `LOCK.NODES`: one entry per live node, including this one.
    pub fn nodes(&self) -> LockReply {
        let now = self.now();
        let me = &self.nodes.me;
        let leader = self.nodes.leader(now);
        let mut entries: Vec<(Arc<str>, LockReply)> = Vec::new();
        let mut add_entry = |id: &Arc<str>, info: &NodeInfo<'_>| {
            entries.push((id.clone(), entry(id, leader.as_ref() == Some(id), info)));
        };
        for (id, peer) in self.nodes.peers() {
            let silent_ms = now.since_us(peer.last_seen) / 1000;
            let Peer { address, version, format, started_at_ms, load, .. } = &peer;
            let (format, started_at_ms, load) = (*format, *started_at_ms, *load);
            add_entry(&id, &NodeInfo { address, version, format, is_self: false, started_at_ms, silent_ms, load });
        }
        let info = NodeInfo {
            address: &me.address,
            version: env!("CARGO_PKG_VERSION"),
            format: FORMAT,
            is_self: true,
            started_at_ms: me.started_at_ms,
            silent_ms: 0,
            load: self.load(),
        };
        add_entry(&me.id, &info);
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        LockReply::Array(entries.into_iter().map(|(_, entry)| entry).collect())
    }
}

struct NodeInfo<'a> {
    address: &'a str,
    version: &'a str,
    format: u64,
    is_self: bool,
    started_at_ms: u64,
    silent_ms: u64,
    load: Load,
}

fn entry(id: &str, is_leader: bool, info: &NodeInfo<'_>) -> LockReply {
    let text = |text: &str| LockReply::Bulk(text.as_bytes().to_vec());
    let flag = |condition: bool| LockReply::Integer(i64::from(condition));
    LockReply::Map(vec![
        ("id", text(id)),
        ("address", text(info.address)),
        ("version", text(info.version)),
        ("format", integer(info.format)),
        ("is_leader", flag(is_leader)),
        ("is_self", flag(info.is_self)),
        ("started_at", integer(info.started_at_ms)),
        ("last_seen", integer(info.silent_ms)),
        ("waiters", integer(info.load.waiters)),
        ("locks", integer(info.load.locks)),
    ])
}
