//! Waits until replicas acknowledge earlier writes. Concurrent callers share one `WAIT`.
//!
//! `WAIT` covers only the writes of its own connection, but replication offsets are server-wide. A small write just before it therefore
//! makes it cover all earlier writes of all connections. Without that write it would cover nothing.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::call::{CallError, ReplicationStatus};
use super::caller::call_on_link;
use super::cluster::slot::Slot;
use super::connect::{Identity, LinkKey};
use super::link::Link;
use super::links::Links;
use super::pools::Lane;
use lockgate_core::domain::{Db, FastMap, ReplicaRequirement, Resp};
use lockgate_core::testing::injected_bug;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::{Value, decode};

/// The timeout argument of `WAIT`.
const WAIT_TIMEOUT_MS: &str = "1000";
/// How often a master's replica count is refreshed.
const REPLICA_COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// The target of the no-op write. The fence counter exists wherever a lock was granted, and appending nothing leaves it unchanged.
const FENCE_COUNTER_KEY: &str = "lockgate:fence";

type ReplicaOutcome = Result<ReplicationStatus, CallError>;

/// One call that waits for replicas.
struct ReplicaWait {
    key: Vec<u8>,
    replicas: ReplicaRequirement,
    reply_tx: oneshot::Sender<ReplicaOutcome>,
}

/// The calls that wait for one server's replicas, by database.
#[derive(Default)]
pub(super) struct ReplicaWaits {
    by_db: RefCell<FastMap<Db, Vec<ReplicaWait>>>,
    counted_at: Cell<Option<Instant>>,
}

impl Links {
    /// See [`super::call::Caller::replicated`].
    pub(super) fn wait_for_replicas(
        self: &Rc<Self>,
        db: Db,
        key: &[u8],
        replicas: ReplicaRequirement,
    ) -> impl Future<Output = ReplicaOutcome> + use<> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let mut by_db = self.replica_waits.by_db.borrow_mut();
        let is_first = !by_db.contains_key(&db);
        by_db.entry(db).or_default().push(ReplicaWait { key: key.to_vec(), replicas, reply_tx });
        if is_first {
            let links = self.clone();
            tokio::task::spawn_local(async move {
                let _guard = BatchLoopGuard { links: links.clone(), db };
                links.serve_waits(db).await;
            });
        }
        async move {
            reply_rx.await.unwrap_or_else(|_| Err(CallError::Lost("the wait for replicas did not complete".into())))
        }
    }

    /// Serves one batch after another until no calls are waiting.
    async fn serve_waits(self: &Rc<Self>, db: Db) {
        loop {
            let batch = match self.replica_waits.by_db.borrow_mut().get_mut(&db) {
                Some(wait) if !wait.is_empty() => std::mem::take(wait),
                _ => return,
            };
            let outcomes = self.wait_for_batch(db, &batch).await;
            for (wait, outcome) in batch.into_iter().zip(outcomes) {
                let _ = wait.reply_tx.send(outcome);
            }
        }
    }

    async fn wait_for_batch(self: &Rc<Self>, db: Db, batch: &[ReplicaWait]) -> Vec<ReplicaOutcome> {
        let key = LinkKey { identity: Identity::Service, db, resp: Resp::V2 };
        let pool = self.pool(key).lane(Lane::Replicas);
        let link = match self.pick(&pool) {
            Ok(link) => link,
            Err(unavailable) => {
                return batch.iter().map(|_| Err(CallError::Unavailable(unavailable.0.to_string()))).collect();
            }
        };
        let replicas = batch.first().map(|wait| wait.replicas).unwrap_or_default();
        let outcomes = match self.wait_on_link(&link, batch, replicas).await {
            // A client has overwritten the counter with another type. The key is reserved for Lockgate, so delete it.
            Err(ReplicaWaitError::CounterWrongType(counter)) => {
                let mut request = Vec::new();
                encode_command(&[b"DEL", counter.as_bytes()], &mut request);
                match call_on_link(self.clone(), Ok(link.clone()), &request).await {
                    Ok(_) => self.wait_on_link(&link, batch, replicas).await,
                    Err(error) => Err(error.into()),
                }
            }
            outcomes => outcomes,
        };
        match outcomes.map_err(CallError::from) {
            Ok(outcomes) => outcomes,
            Err(error) => batch.iter().map(|_| Err(error.clone())).collect(),
        }
    }

    async fn wait_on_link(
        self: &Rc<Self>,
        link: &Rc<Link>,
        batch: &[ReplicaWait],
        replicas: ReplicaRequirement,
    ) -> Result<Vec<ReplicaOutcome>, ReplicaWaitError> {
        let send = |args: &[&[u8]]| {
            let mut request = Vec::new();
            encode_command(args, &mut request);
            call_on_link(self.clone(), Ok(link.clone()), &request)
        };
        if replicas == ReplicaRequirement::Majority
            && self.replica_waits.counted_at.get().is_none_or(|at| at.elapsed() >= REPLICA_COUNT_INTERVAL)
        {
            let info = send(&[b"INFO", b"replication"]).await?;
            self.settings.max_replicas_seen.fetch_max(parse_replica_count(&info), Ordering::Relaxed);
            self.replica_waits.counted_at.set(Some(Instant::now()));
        }
        let needed = replicas.required_acks(self.settings.max_replicas_seen.load(Ordering::Relaxed));
        // APPEND, WAIT and the GETs are pipelined in one write.
        let counter = match batch.first().filter(|_| self.is_node()) {
            Some(wait) => format!("{FENCE_COUNTER_KEY}:{{{}}}", Slot::for_key(&wait.key).tag()),
            None => FENCE_COUNTER_KEY.to_owned(),
        };
        let written = if injected_bug("wait-without-write") {
            send(&[b"TOUCH", counter.as_bytes()])
        } else {
            send(&[b"APPEND", counter.as_bytes(), b""])
        };
        let waited = send(&[b"WAIT", needed.to_string().as_bytes(), WAIT_TIMEOUT_MS.as_bytes()]);
        let values: Vec<_> = batch.iter().map(|wait| send(&[b"GET", &wait.key])).collect();
        let written = written.await?;
        if written.starts_with(b"-WRONGTYPE") {
            return Err(ReplicaWaitError::CounterWrongType(counter));
        }
        number(&written)?;
        let replicas_acked = number(&waited.await?)?;
        let mut outcomes = Vec::with_capacity(batch.len());
        for value in values {
            outcomes.push(value.await.map(|value| ReplicationStatus {
                replicas_acked,
                replicas_needed: needed,
                value,
            }));
        }
        Ok(outcomes)
    }
}

/// Why waiting for replicas failed.
enum ReplicaWaitError {
    /// The counter key with this name is not a string.
    CounterWrongType(String),
    Failed(CallError),
}

impl From<CallError> for ReplicaWaitError {
    fn from(error: CallError) -> ReplicaWaitError {
        ReplicaWaitError::Failed(error)
    }
}

impl From<ReplicaWaitError> for CallError {
    fn from(why: ReplicaWaitError) -> CallError {
        match why {
            ReplicaWaitError::CounterWrongType(counter) => {
                CallError::Unavailable(format!("'{counter}' is not a string"))
            }
            ReplicaWaitError::Failed(error) => error,
        }
    }
}

/// Removes a database's queue when its task ends, even by a panic. Waiting calls then fail, and the next call starts a new task.
struct BatchLoopGuard {
    links: Rc<Links>,
    db: Db,
}

impl Drop for BatchLoopGuard {
    fn drop(&mut self) {
        self.links.replica_waits.by_db.borrow_mut().remove(&self.db);
    }
}

fn number(reply: &[u8]) -> Result<u64, CallError> {
    match decode(reply) {
        Ok(Value::Integer(number)) => Ok(u64::try_from(number).unwrap_or(0)),
        Ok(Value::Error(line)) => Err(CallError::Unavailable(format!(
            "it refuses to wait for replicas: {}; Lockgate's user needs +append and +wait",
            String::from_utf8_lossy(line)
        ))),
        _ => Err(CallError::Lost("invalid WAIT reply".into())),
    }
}

fn parse_replica_count(info: &[u8]) -> u64 {
    let text = String::from_utf8_lossy(info);
    let count = text.lines().find_map(|line| line.strip_prefix("connected_slaves:"));
    count.and_then(|count| count.trim().parse().ok()).unwrap_or(0)
}
