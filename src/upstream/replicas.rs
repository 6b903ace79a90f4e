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

use super::call::{CallError, Replicated};
use super::caller::call_over;
use super::cluster::slot::Slot;
use super::dial::{Identity, LinkKey};
use super::link::Link;
use super::links::Links;
use super::pools::Lane;
use crate::domain::{Db, FastMap, Replicas, Resp};
use crate::protocol::args::encode_command;
use crate::protocol::frame::{Value, decode};
use crate::testing::injected_bug;

/// The timeout argument of `WAIT`.
const REPLICAS_HAVE_MS: &str = "1000";
/// How often a master's replica count is refreshed.
const COUNT_EVERY: Duration = Duration::from_secs(1);
/// The target of the no-op write. The fence counter exists wherever a lock was granted, and appending nothing leaves it unchanged.
const COUNTER: &str = "lockgate:fence";

type ReplicaOutcome = Result<Replicated, CallError>;

/// One call that waits for replicas.
struct ReplicaWait {
    key: Vec<u8>,
    replicas: Replicas,
    answer: oneshot::Sender<ReplicaOutcome>,
}

/// The calls that wait for one server's replicas, by database.
#[derive(Default)]
pub(super) struct Waits {
    by_db: RefCell<FastMap<Db, Vec<ReplicaWait>>>,
    counted: Cell<Option<Instant>>,
}

impl Links {
    /// See [`super::call::Caller::replicated`].
    pub(super) fn replicated(
        self: &Rc<Self>,
        db: Db,
        key: &[u8],
        replicas: Replicas,
    ) -> impl Future<Output = ReplicaOutcome> + use<> {
        let (answer, answered) = oneshot::channel();
        let mut by_db = self.waits.by_db.borrow_mut();
        let is_first = !by_db.contains_key(&db);
        by_db.entry(db).or_default().push(ReplicaWait { key: key.to_vec(), replicas, answer });
        if is_first {
            let links = self.clone();
            tokio::task::spawn_local(async move {
                let _gone = BatchesOver { links: links.clone(), db };
                links.serve_waits(db).await;
            });
        }
        async move {
            answered.await.unwrap_or_else(|_| Err(CallError::Lost("the wait for replicas did not complete".into())))
        }
    }

    /// Serves one batch after another until no calls are waiting.
    async fn serve_waits(self: &Rc<Self>, db: Db) {
        loop {
            let batch = match self.waits.by_db.borrow_mut().get_mut(&db) {
                Some(asked) if !asked.is_empty() => std::mem::take(asked),
                _ => return,
            };
            let outcomes = self.wait_once(db, &batch).await;
            for (asked, outcome) in batch.into_iter().zip(outcomes) {
                let _ = asked.answer.send(outcome);
            }
        }
    }

    async fn wait_once(self: &Rc<Self>, db: Db, batch: &[ReplicaWait]) -> Vec<ReplicaOutcome> {
        let key = LinkKey { identity: Identity::Service, db, resp: Resp::V2 };
        let pool = self.pool(key).lane(Lane::Replicas);
        let link = match self.pick(&pool) {
            Ok(link) => link,
            Err(away) => return batch.iter().map(|_| Err(CallError::Unavailable(away.0.to_string()))).collect(),
        };
        let replicas = batch.first().map(|asked| asked.replicas).unwrap_or_default();
        let outcomes = match self.wait_over(&link, batch, replicas).await {
            // A client has overwritten the counter with another type. The key is reserved for Lockgate, so delete it.
            Err(Unwaited::CounterIsNone(counter)) => {
                let mut request = Vec::new();
                encode_command(&[b"DEL", counter.as_bytes()], &mut request);
                match call_over(self.clone(), Ok(link.clone()), &request).await {
                    Ok(_) => self.wait_over(&link, batch, replicas).await,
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

    async fn wait_over(
        self: &Rc<Self>,
        link: &Rc<Link>,
        batch: &[ReplicaWait],
        replicas: Replicas,
    ) -> Result<Vec<ReplicaOutcome>, Unwaited> {
        let ask = |words: &[&[u8]]| {
            let mut request = Vec::new();
            encode_command(words, &mut request);
            call_over(self.clone(), Ok(link.clone()), &request)
        };
        if replicas == Replicas::Majority && self.waits.counted.get().is_none_or(|at| at.elapsed() >= COUNT_EVERY) {
            let info = ask(&[b"INFO", b"replication"]).await?;
            self.settings.replicas_seen.fetch_max(replicas_of(&info), Ordering::Relaxed);
            self.waits.counted.set(Some(Instant::now()));
        }
        let needed = replicas.needed(self.settings.replicas_seen.load(Ordering::Relaxed));
        // APPEND, WAIT and the GETs are pipelined in one write.
        let counter = match batch.first().filter(|_| self.is_node()) {
            Some(asked) => format!("{COUNTER}:{{{}}}", Slot::of(&asked.key).tag()),
            None => COUNTER.to_owned(),
        };
        let written = if injected_bug("wait-without-write") { ask(&[b"TOUCH", counter.as_bytes()]) } else { ask(&[b"APPEND", counter.as_bytes(), b""]) };
        let waited = ask(&[b"WAIT", needed.to_string().as_bytes(), REPLICAS_HAVE_MS.as_bytes()]);
        let values: Vec<_> = batch.iter().map(|asked| ask(&[b"GET", &asked.key])).collect();
        let written = written.await?;
        if written.starts_with(b"-WRONGTYPE") {
            return Err(Unwaited::CounterIsNone(counter));
        }
        number(&written)?;
        let have_it = number(&waited.await?)?;
        let mut outcomes = Vec::with_capacity(batch.len());
        for value in values {
            outcomes.push(value.await.map(|value| Replicated { have_it, needed, value }));
        }
        Ok(outcomes)
    }
}

/// Why waiting for replicas failed.
enum Unwaited {
    /// The counter key with this name is not a string.
    CounterIsNone(String),
    Failed(CallError),
}

impl From<CallError> for Unwaited {
    fn from(error: CallError) -> Unwaited {
        Unwaited::Failed(error)
    }
}

impl From<Unwaited> for CallError {
    fn from(why: Unwaited) -> CallError {
        match why {
            Unwaited::CounterIsNone(counter) => CallError::Unavailable(format!("'{counter}' is not a string")),
            Unwaited::Failed(error) => error,
        }
    }
}

/// Removes a database's queue when its task ends, even by a panic. Waiting calls then fail, and the next call starts a new task.
struct BatchesOver {
    links: Rc<Links>,
    db: Db,
}

impl Drop for BatchesOver {
    fn drop(&mut self) {
        self.links.waits.by_db.borrow_mut().remove(&self.db);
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

fn replicas_of(info: &[u8]) -> u64 {
    let text = String::from_utf8_lossy(info);
    let count = text.lines().find_map(|line| line.strip_prefix("connected_slaves:"));
    count.and_then(|count| count.trim().parse().ok()).unwrap_or(0)
}
