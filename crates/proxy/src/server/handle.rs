//! The handle through which the admin HTTP server and the command line access the running proxy.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::clients::AdminClientRegistration;
use crate::shared::SharedState;
use crate::wire::{encoded, is_error};
use crate::worker::Worker;
use lockgate_core::domain::{Db, Resp};
use lockgate_engine::LockService;
use lockgate_resp::commands::lock_permissions::ANY_KEY;
use lockgate_resp::protocol::frame::decode;
use lockgate_upstream::connect::{Identity, LinkKey};
use lockgate_upstream::router::Router;

/// How long a question about anonymous clients waits for the upstream. A client without a credential should learn that soon.
const ACCESS_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A handle to the running proxy. It is cheap to clone, and any thread can use it.
#[derive(Clone)]
pub struct ProxyHandle(pub(super) Arc<SharedState>);

impl ProxyHandle {
    pub fn lock_service(&self) -> &Arc<LockService> {
        &self.0.lock_service
    }

    /// The database that new clients start in.
    pub fn default_db(&self) -> Db {
        self.0.startup_config.initial_db()
    }

    /// Assigns a client ID to an admin connection, so that the audit log can look up its address.
    pub fn register_admin_client(&self, peer: String) -> AdminClientRegistration {
        self.0.registry.register_admin_client(peer)
    }

    /// Whether a client without credentials may do everything that Lockgate's own upstream user may.
    pub async fn is_open_to_anonymous_clients(&self, router: &Rc<Router>) -> bool {
        let shared = &self.0;
        match &shared.acl_accounts {
            Some(accounts) if !accounts.snapshot().1.allows_anonymous_full_access() => return false,
            Some(accounts) if !accounts.forwards_client_credentials => return true,
            _ if shared.startup_config.trust_clients => return true,
            _ => {}
        }
        let checked = tokio::time::timeout(ACCESS_CHECK_TIMEOUT, shared.login_requirement.check(router)).await;
        let has_answered = checked.is_ok();
        let is_login_required = checked.unwrap_or_else(|_| shared.login_requirement.latest());
        let key = LinkKey { identity: Identity::Anonymous, db: 0, resp: Resp::V2 };
        if shared.topology.endpoint().password.is_none() {
            // Lockgate is an anonymous client itself, so it gets nothing from an upstream that it has yet to reach.
            if is_login_required != Some(false) {
                return is_login_required.is_none();
            }
            // A node also knows the locks of the users whose keys the default user may not read.
            let probe = async {
                let request = router.clone().call(key, encoded(&[b"GET", ANY_KEY.as_bytes()]));
                let reply = tokio::time::timeout(ACCESS_CHECK_TIMEOUT, request).await.ok()?.ok()?;
                // An error such as `-BUSY` says nothing about the user.
                (reply.starts_with(b"-NOPERM") || !is_error(&reply)).then(|| !is_error(&reply))
            };
            let answer = if has_answered { probe.await } else { None };
            let was_restricted = shared.login_requirement.note_default_access(answer) == Some(false);
            return answer.unwrap_or_else(|| !was_restricted && !shared.auth_throttle.has_accepted_any());
        }
        if is_login_required != Some(false) {
            return false;
        }
        // The default user may have fewer permissions than Lockgate's. With all commands, it can give itself any.
        let request = router.clone().call(key, encoded(&[b"ACL", b"GETUSER", b"default"]));
        let Ok(Ok(reply)) = tokio::time::timeout(ACCESS_CHECK_TIMEOUT, request).await else { return false };
        decode(&reply).ok().and_then(|user| user.get("commands")?.as_bytes()) == Some(b"+@all")
    }

    pub fn client_count(&self) -> usize {
        self.0.registry.count()
    }

    pub fn dedicated_links_in_use(&self) -> usize {
        self.0.dedicated_links_in_use.load(Ordering::Relaxed)
    }

    /// How many times clients have taken a dedicated upstream link since startup, by reason.
    pub fn dedicated_link_counts(&self) -> Vec<(&'static str, u64)> {
        self.0.registry.dedicated_link_counts().map(|(why, count)| (why.metric_label(), count)).collect()
    }

    /// How many connections were closed since startup because their commands and replies did not match.
    pub fn out_of_step_count(&self) -> u64 {
        self.0.registry.out_of_step_count()
    }

    /// The number of client commands since startup, for each way of executing them (shared, dedicated, serial).
    pub fn command_counts(&self) -> [(&'static str, u64); 3] {
        self.0.registry.command_counts()
    }

    pub fn auth_failure_count(&self) -> u64 {
        self.0.auth_throttle.total_failures()
    }

    /// Makes all workers open their shared upstream connections now. Returns the number of connection attempts started.
    pub async fn warm_up_links(&self) -> usize {
        self.0.warmup_channels.warm_up_all().await
    }

    pub fn is_draining(&self) -> bool {
        self.0.is_leaving.load(Ordering::Relaxed) || self.0.is_draining.load(Ordering::Relaxed)
    }

    /// Runs `work` on the calling thread, with links of its own. Blocks until it is done.
    pub fn block_on<T>(&self, work: impl AsyncFnOnce(Rc<Router>) -> T) -> std::io::Result<T> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(tokio::task::LocalSet::new().block_on(&runtime, async { work(self.new_upstream_router()).await }))
    }

    /// Blocks until this node is ready, as `/readyz` means it. Returns why it is not after `limit`.
    pub fn wait_until_ready(&self, limit: Duration) -> Result<(), String> {
        let deadline = Instant::now() + limit;
        let ready = self.block_on(async |router| {
            loop {
                match self.lock_service().upstream_health().readiness(&router).await {
                    Err(_) if Instant::now() < deadline => tokio::time::sleep(READINESS_POLL_INTERVAL).await,
                    readiness => return readiness,
                }
            }
        });
        ready.map_err(|error| error.to_string())?
    }

    /// Creates a worker without clients for the calling thread. Must be called inside a `LocalSet`.
    pub fn new_worker(&self) -> Rc<Worker> {
        Worker::with_router(self.0.clone(), self.new_upstream_router())
    }

    /// Creates a router for the calling thread. Must be called inside a `LocalSet`.
    pub fn new_upstream_router(&self) -> Rc<Router> {
        let mut context = self.0.router_context();
        context.settings.links_per_pool = 1;
        Router::new(context, self.0.topology.watch_master())
    }
}
