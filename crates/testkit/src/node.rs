//! A Lockgate node inside the test's own process: the lock engine with its watch link, on a thread of its own, without a door for
//! clients. It can be made never to look at a key by itself, stopped in its tracks, or dropped as by a crash.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::server::RedisServer;
use super::wait::TIMEOUT;
use lockgate_acl::Authorizer;
use lockgate_config::url::Upstream;
use lockgate_engine::signing::SigningKey;
use lockgate_engine::{EventClient, KeepaliveLocks, LockReply, LockService, LockSettings, RequestContext};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::router::{Router, RouterContext};

type Work = Pin<Box<dyn Future<Output = ()>>>;
type Job = Box<dyn FnOnce(Arc<LockService>, Rc<Router>) -> Work + Send>;

pub struct Node {
    jobs: Option<UnboundedSender<Job>>,
    thread: Option<JoinHandle<()>>,
}

/// A command under way.
pub struct PendingCall(Receiver<LockReply>);

impl PendingCall {
    #[track_caller]
    pub fn reply(&self) -> LockReply {
        self.0.recv_timeout(TIMEOUT).expect("a reply was expected")
    }

    #[track_caller]
    pub fn expect_grant(&self) -> i64 {
        match self.reply() {
            LockReply::Integer(fence) if fence > 0 => fence,
            other => panic!("a grant was expected, not {other:?}"),
        }
    }

    #[track_caller]
    pub fn assert_waiting(&self) {
        let received = self.0.recv_timeout(Duration::from_millis(30));
        assert_eq!(received, Err(RecvTimeoutError::Timeout), "it no longer waits");
    }
}

/// Settings of a node of that name, which never looks at a key by itself.
pub fn settings_without_polling(name: &str) -> LockSettings {
    LockSettings { node_id: name.into(), poll_interval_ms: 0, ..LockSettings::default() }
}

impl Node {
    pub fn for_server(server: &RedisServer, settings: LockSettings) -> Self {
        Self::for_url(&server.url(), settings)
    }

    pub fn for_url(url: &str, settings: LockSettings) -> Self {
        let Ok(Upstream::Standalone(endpoint)) = Upstream::parse(url) else { panic!("no upstream: {url}") };
        let signing_key = endpoint
            .current_password()
            .map_or_else(SigningKey::default, |password| SigningKey::from_secret(password.as_bytes()));
        let mut settings = LockSettings { signing_key, ..settings };
        // This router follows no epochs.
        settings.failover.recovers = false;
        let (jobs, mut job_rx) = unbounded_channel::<Job>();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let tasks = tokio::task::LocalSet::new();
            tasks.block_on(&runtime, async move {
                let router = Router::for_single_server(RouterContext::for_single_server(endpoint, link_settings()));
                let lock_service = LockService::new(settings);
                tokio::task::spawn_local(lock_service.clone().run_background_tasks(router.clone()));
                while let Some(job) = job_rx.recv().await {
                    tokio::task::spawn_local(job(lock_service.clone(), router.clone()));
                }
            });
        });
        Node { jobs: Some(jobs), thread: Some(thread) }
    }

    /// Asks `LOCK.*` on a connection of its own in database `db`; the reply comes later.
    pub fn send_in_db(&self, db: u32, line: &str) -> PendingCall {
        let args: Vec<Vec<u8>> = line.split(' ').map(|arg| arg.as_bytes().to_vec()).collect();
        self.job(async move |lock_service, router| {
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            let command = LockCommand::parse(&args).expect("a LOCK command");
            lock_service.run_command(&request_context(&router, db), command, &|| true).await
        })
    }

    pub fn send(&self, line: &str) -> PendingCall {
        self.send_in_db(0, line)
    }

    #[track_caller]
    pub fn run(&self, line: &str) -> LockReply {
        self.send(line).reply()
    }

    #[track_caller]
    pub fn nodes(&self) -> Vec<LockReply> {
        items(self.run("LOCK.NODES"))
    }

    /// How often its watch link has looked at a key, ever.
    #[track_caller]
    pub fn key_read_count(&self) -> i64 {
        match self.job(async move |lock_service, _| LockReply::Integer(lock_service.key_read_count() as i64)).reply() {
            LockReply::Integer(looks) => looks,
            other => panic!("a number was expected, not {other:?}"),
        }
    }

    #[track_caller]
    pub fn cleanup(&self) -> LockReply {
        self.run("LOCK.CLEANUP")
    }

    #[track_caller]
    pub fn queue(&self, key: &str, count: Option<u64>) -> Vec<LockReply> {
        let command = LockCommand::Queue { key: key.as_bytes().into(), count };
        items(
            self.job(async move |lock_service, router| {
                lock_service.run_command(&request_context(&router, 0), command, &|| true).await
            })
            .reply(),
        )
    }

    #[track_caller]
    pub fn promote(&self, key: &str, owner: &str, level: &str) -> LockReply {
        self.run(&format!("LOCK.PROMOTE {key} {owner} {level}"))
    }

    /// Stands still, as a process that is stopped, until the sender is dropped.
    pub fn freeze(&self) -> Sender<()> {
        let (resume_tx, resume_rx) = channel::<()>();
        let (frozen_tx, frozen_rx) = channel();
        let jobs = self.jobs.as_ref().unwrap();
        let freeze_job = move |_, _| -> Work {
            Box::pin(async move {
                frozen_tx.send(()).unwrap();
                let _ = resume_rx.recv();
            })
        };
        jobs.send(Box::new(freeze_job)).expect("the node lives");
        frozen_rx.recv_timeout(TIMEOUT).expect("it comes to a stand");
        resume_tx
    }

    /// Ends it as a crash would: nothing more is said to anybody.
    pub fn kill(mut self) {
        self.stop();
    }

    fn job<F>(&self, work: impl FnOnce(Arc<LockService>, Rc<Router>) -> F + Send + 'static) -> PendingCall
    where
        F: Future<Output = LockReply> + 'static,
    {
        let (reply, call) = channel();
        let job = move |lock_service, router| -> Work {
            let work = work(lock_service, router);
            Box::pin(async move { drop(reply.send(work.await)) })
        };
        self.jobs.as_ref().unwrap().send(Box::new(job)).expect("the node lives");
        PendingCall(call)
    }

    fn stop(&mut self) {
        self.jobs.take();
        if let Some(thread) = self.thread.take() {
            assert!(thread.join().is_ok() || std::thread::panicking(), "the node's thread has panicked");
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A field of a map.
#[track_caller]
pub fn field(map: &LockReply, name: &str) -> LockReply {
    let LockReply::Map(fields) = map else { panic!("a map was expected, not {map:?}") };
    fields.iter().find(|(known, _)| *known == name).unwrap_or_else(|| panic!("no {name}")).1.clone()
}

/// A field that is text.
#[track_caller]
pub fn text(map: &LockReply, name: &str) -> String {
    match field(map, name) {
        LockReply::Bulk(bytes) => String::from_utf8(bytes).unwrap(),
        LockReply::Nil => "nil".into(),
        other => panic!("text was expected, not {other:?}"),
    }
}

#[track_caller]
fn items(reply: LockReply) -> Vec<LockReply> {
    match reply {
        LockReply::Array(items) => items,
        other => panic!("an array was expected, not {other:?}"),
    }
}

fn request_context(router: &Rc<Router>, db: u32) -> RequestContext {
    let caller = router.service_caller(db);
    RequestContext {
        db,
        session_id: 1,
        user: b"default".to_vec().into(),
        client: EventClient::new(1, b"default").into(),
        client_link: caller.clone(),
        service_link: caller,
        keepalives: KeepaliveLocks::default(),
        authorizer: Authorizer::Upstream,
        may_see_data: true,
    }
}

fn link_settings() -> LinkSettings {
    LinkSettings {
        links_per_pool: 2,
        dedicated_links_max: Some(10),
        connect_timeout: Duration::from_secs(5),
        reply_timeout: Duration::from_secs(3),
        idle_timeout: Duration::ZERO,
        keepalive: Duration::ZERO,
        recovery_wait: Duration::ZERO,
        backoff_base: Duration::from_millis(20),
        backoff_max: Duration::from_millis(200),
        ..LinkSettings::for_one_off_requests(Duration::from_secs(5))
    }
}
