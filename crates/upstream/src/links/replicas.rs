//! Waits until replicas acknowledge earlier writes. Concurrent callers share one `WAIT`.
//!
//! `WAIT` covers only the replication stream up to the last write of its own connection. Lockgate therefore sends a no-op write just before
//! `WAIT`, which makes it cover all earlier writes of all connections.
//!
//! `WAIT` also counts a change feed that acknowledges what it reads. While the master lists such a connection, the replicas' own offsets in
//! `INFO replication` decide.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::liveness::call_on_link;
use super::pools::Lane;
use super::shared::SharedLinks;
use crate::ReplicationInfo;
use crate::cluster::slot::Slot;
use crate::connect::LinkKey;
use crate::link::Link;
use crate::link::reply_slot::CallError;
use crate::replica_list::ReplicaList;
use crate::wire::{command_bytes, denial_line};
use lockgate_core::domain::{Db, FastMap, ReplicaRequirement};
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_telemetry::panic_guard::catch_panic;

const REPLICA_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The key for the no-op write before `WAIT`. This counter exists wherever a lock was granted, and an empty `APPEND` leaves it unchanged.
const FENCE_COUNTER_KEY: &str = "lockgate:fence";

type ReplicaWaitResult = Result<ReplicaWaitOutcome, CallError>;
/// One outcome per wait in the batch; `None` if a client has overwritten the fencing token counter with a non-string type.
type ReplicaBatchResult = Result<Option<Vec<ReplicaWaitOutcome>>, CallError>;

struct ReplicaWait {
    key: Vec<u8>,
    required_replicas: ReplicaRequirement,
    reply_tx: oneshot::Sender<ReplicaWaitResult>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaWaitOutcome {
    Waited(ReplicationStatus),
    /// Lockgate's user may not run `APPEND` or `WAIT`. Contains the error line.
    Denied(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// The number of replicas that acknowledged all earlier writes.
    pub replicas_acked: u64,
    /// The number of replicas that were required to acknowledge the writes.
    pub replicas_needed: u64,
    /// The raw replies to a `GET` and a `PTTL` of the key, sent after `WAIT`.
    pub get_reply: Vec<u8>,
    pub pttl_reply: Vec<u8>,
}

/// Collects the requests to wait for one server's replicas, and serves them with one `WAIT` per batch and database.
pub(crate) struct ReplicaWaitBatcher {
    shared_links: Rc<SharedLinks>,
    /// The server is a cluster node, so it has one fencing token counter per slot.
    is_cluster_node: bool,
    waits_by_db: RefCell<FastMap<Db, Vec<ReplicaWait>>>,
}

impl ReplicaWaitBatcher {
    pub(super) fn new(shared_links: Rc<SharedLinks>, is_cluster_node: bool) -> Rc<Self> {
        Rc::new(ReplicaWaitBatcher { shared_links, is_cluster_node, waits_by_db: RefCell::default() })
    }

    pub fn wait(
        self: &Rc<Self>,
        db: Db,
        key: &[u8],
        required_replicas: ReplicaRequirement,
    ) -> impl Future<Output = ReplicaWaitResult> + use<> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let mut by_db = self.waits_by_db.borrow_mut();
        if !by_db.contains_key(&db) {
            let this = self.clone();
            tokio::task::spawn_local(async move {
                // Catch a panic, so that the pending waits fail and the next wait starts a new task.
                let _ = catch_panic(this.serve_waits(db)).await;
                this.waits_by_db.borrow_mut().remove(&db);
            });
        }
        by_db.entry(db).or_default().push(ReplicaWait { key: key.to_vec(), required_replicas, reply_tx });
        async move {
            reply_rx.await.unwrap_or_else(|_| Err(CallError::Lost("the wait for replicas did not complete".into())))
        }
    }

    /// Sends one `WAIT` for all queued waits of `db`, and repeats until none are queued.
    async fn serve_waits(&self, db: Db) {
        loop {
            let batch = match self.waits_by_db.borrow_mut().get_mut(&db) {
                Some(wait) if !wait.is_empty() => std::mem::take(wait),
                _ => return,
            };
            let outcomes = match self.wait_for_batch(db, &batch).await {
                Ok(outcomes) => outcomes.into_iter().map(Ok).collect(),
                Err(error) => vec![Err(error); batch.len()],
            };
            for (wait, outcome) in batch.into_iter().zip(outcomes) {
                let _ = wait.reply_tx.send(outcome);
            }
        }
    }

    async fn wait_for_batch(&self, db: Db, batch: &[ReplicaWait]) -> Result<Vec<ReplicaWaitOutcome>, CallError> {
        let pool = self.shared_links.pool(LinkKey::for_service_user(db)).for_lane(Lane::Replicas);
        let link = self.shared_links.pick_link(&pool)?;
        let counter = match batch.first().filter(|_| self.is_cluster_node) {
            Some(wait) => format!("{FENCE_COUNTER_KEY}:{{{}}}", Slot::for_key(&wait.key).hash_tag()),
            None => FENCE_COUNTER_KEY.to_owned(),
        };
        if let Some(outcomes) = self.wait_on_link(&link, batch, &counter).await? {
            return Ok(outcomes);
        }
        // A client has overwritten the counter with another type. The key is reserved for Lockgate, so delete it.
        call_on_link(self.shared_links.clone(), Ok(link.clone()), &command_bytes(&[b"DEL", counter.as_bytes()]))
            .await?;
        let outcomes = self.wait_on_link(&link, batch, &counter).await?;
        outcomes.ok_or_else(|| CallError::Unavailable(format!("'{counter}' is not a string")))
    }

    async fn wait_on_link(&self, link: &Rc<Link>, batch: &[ReplicaWait], counter: &str) -> ReplicaBatchResult {
        let send = |args: &[&[u8]]| call_on_link(self.shared_links.clone(), Ok(link.clone()), &command_bytes(args));
        let read_list = || send(ReplicationInfo::COMMAND);
        let max_seen = &self.shared_links.connector.settings.max_replicas_seen;
        let requirement = batch.first().map(|wait| wait.required_replicas).unwrap_or_default();
        let required_acks = || requirement.required_acks(max_seen.load(Ordering::Relaxed));
        let deadline = Instant::now() + REPLICA_WAIT_TIMEOUT;
        let mut acks_wanted = required_acks();
        loop {
            // A timeout of 0 would mean none.
            let timeout_ms = deadline.saturating_duration_since(Instant::now()).as_millis().max(1);
            // These commands are pipelined in one write.
            let written = send(&[b"APPEND", counter.as_bytes(), b""]);
            let listed = read_list();
            let waited = send(&[b"WAIT", acks_wanted.to_string().as_bytes(), timeout_ms.to_string().as_bytes()]);
            let reads: Vec<_> =
                batch.iter().map(|wait| (send(&[b"GET", &wait.key]), send(&[b"PTTL", &wait.key]))).collect();
            let written = written.await?;
            if written.starts_with(b"-WRONGTYPE") {
                return Ok(None);
            }
            let list = ReplicationInfo(&listed.await?).replicas();
            let waited = waited.await?;
            if let Some(line) = denial_line(&written).or_else(|| denial_line(&waited)) {
                return Ok(Some(vec![ReplicaWaitOutcome::Denied(line); batch.len()]));
            }
            parse_integer_reply(&written)?;
            let acks = parse_integer_reply(&waited)?;
            max_seen.fetch_max(list.as_ref().map_or(0, ReplicaList::count), Ordering::Relaxed);
            let replicas_needed = required_acks();
            let replicas_acked = match list.filter(|list| list.other_connections > 0) {
                Some(before) => ReplicationInfo(&read_list().await?)
                    .replicas()
                    .map_or(0, |after| after.count_at(before.master_offset).min(acks)),
                None => acks,
            };
            // `WAIT` has ended early, because it counted another connection or the majority has just grown. Each round asks for more.
            if replicas_acked < replicas_needed && acks >= acks_wanted && Instant::now() < deadline {
                acks_wanted = replicas_needed.max(acks + 1);
                continue;
            }
            let mut outcomes = Vec::with_capacity(batch.len());
            for (value, pttl) in reads {
                let get_reply = value.await?;
                let pttl_reply = pttl.await?;
                let status = ReplicationStatus { replicas_acked, replicas_needed, get_reply, pttl_reply };
                outcomes.push(ReplicaWaitOutcome::Waited(status));
            }
            return Ok(Some(outcomes));
        }
    }
}

fn parse_integer_reply(reply: &[u8]) -> Result<u64, CallError> {
    match decode(reply) {
        Ok(Value::Integer(number)) => Ok(u64::try_from(number).unwrap_or(0)),
        Ok(Value::Error(line)) => {
            Err(CallError::Unavailable(format!("it cannot wait for replicas: {}", String::from_utf8_lossy(line))))
        }
        _ => Err(CallError::Lost("invalid WAIT reply".into())),
    }
}
