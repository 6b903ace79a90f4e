//! State shared by the HTTP handlers. Handlers must be `Send` but lock calls are not, so the calls run as jobs on the admin thread.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::access::Judge;
use crate::commands::lock_args::LockCommand;
use crate::coordinator::{Asker, Keepalives, LockReply};
use crate::domain::Db;
use crate::events::{By, Deed};
use crate::health::Status;
use crate::protocol::unavailable;
use crate::proxy::Handle;
use crate::upstream::call::Caller;
use crate::upstream::router::Router;

/// The user name of admin requests, for logging and lock rules.
const USER: &[u8] = b"(admin)";
/// The upstream is not ready if a `PING` takes longer than this.
const READY_MAX: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The client id of the connection that this task serves.
    pub(super) static CLIENT_ID: u64;
}

pub(super) type Job = Box<dyn FnOnce(Rc<Router>) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// Gives the HTTP handlers access to the proxy and the lock service.
#[derive(Clone)]
pub(super) struct Desk {
    pub handle: Handle,
    pub jobs: mpsc::UnboundedSender<Job>,
    /// The `admin_benchmark` setting.
    pub may_benchmark: bool,
}

impl Desk {
    /// Runs one `LOCK.*` command in `db` (default: the upstream URL's). Dropping the future cancels the call like a client disconnect.
    pub async fn ask(&self, db: Option<Db>, words: Vec<Vec<u8>>) -> LockReply {
        let (db, session) = (db.unwrap_or_else(|| self.handle.default_db()), CLIENT_ID.get());
        let coordinator = self.handle.coordinator().clone();
        let asked = self.on_thread(async move |router: Rc<Router>| {
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            match LockCommand::parse(&words) {
                Ok(command) => {
                    let service = router.service(db);
                    let (caller, keepalives) = (service.clone(), Keepalives::default());
                    let judge = Judge::Upstream;
                    let asker = Asker { db, session, user: USER.into(), caller, service, keepalives, judge };
                    coordinator.run(&asker, command).await
                }
                Err(line) => LockReply::Error(line),
            }
        });
        asked.await.unwrap_or_else(|| LockReply::Error(unavailable::SHUTTING_DOWN.into()))
    }

    /// Writes a wrong `admin_token` to the audit log.
    pub fn audit_wrong_token(&self) {
        let (coordinator, by) = (self.handle.coordinator(), By { session: CLIENT_ID.get(), user: USER.into() });
        coordinator.events().is_done(&Deed::AuthFailed, &by, coordinator.unix_ms());
    }

    /// Whether the upstream can grant locks, or why not.
    pub async fn readiness(&self) -> Result<(), String> {
        let coordinator = self.handle.coordinator();
        if coordinator.has_several_masters() {
            let report = coordinator.fresh_health_report().await;
            let cause = report.reasons.into_iter().next().filter(|_| report.status == Status::Down);
            return cause.map_or(Ok(()), |cause| Err(cause.says));
        }
        let replies = self.replies_to_ping().await;
        match coordinator.why_unusable() {
            Some(why) => Err(why),
            None if replies => Ok(()),
            None => Err("the upstream does not answer".to_owned()),
        }
    }

    async fn replies_to_ping(&self) -> bool {
        let asked = self.on_thread(async |router: Rc<Router>| {
            let ping = router.service(router.default_db()).call(b"*1\r\n$4\r\nPING\r\n".to_vec());
            matches!(tokio::time::timeout(READY_MAX, ping).await, Ok(Ok(reply)) if reply == b"+PONG\r\n")
        });
        asked.await.unwrap_or(false)
    }

    async fn on_thread<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        work: impl FnOnce(Rc<Router>) -> F + Send + 'static,
    ) -> Option<T> {
        let (mut answer, answered) = oneshot::channel();
        let job: Job = Box::new(move |router| {
            Box::pin(async move {
                let done = tokio::select! {
                    biased;
                    () = answer.closed() => return,
                    done = work(router) => done,
                };
                // The caller may have been cancelled.
                let _ = answer.send(done);
            })
        });
        self.jobs.send(job).ok()?;
        answered.await.ok()
    }
}

/// The axum state of every route.
pub(super) type Shared = Arc<(Desk, super::door::AdminDoor)>;
