//! The handles through which a session sends its lock scripts upstream.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use crate::session::{Auth, Client};
use lockgate_acl::Authorizer;
use lockgate_core::domain::{Db, Resp};
use lockgate_engine::{Keepalives, LockReply, LockService, Request, RequestContext};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::connect::{Identity, LinkKey};
use lockgate_upstream::links::pools::Lane;
use lockgate_upstream::router::Router;

/// A session's two handles for sending lock scripts upstream: one with the client's identity and one with Lockgate's.
pub struct LockCallers {
    pub client: LinkCaller,
    service: LinkCaller,
    pub by: EventClient,
    db: Db,
    pub resp: Resp,
    key_version: u64,
    pub set_nx_path: Cell<SetNxPath>,
}

impl LockCallers {
    /// Returns the `cached` callers, after replacing them if they are missing or outdated.
    pub fn current<'a>(cached: &'a mut Option<Rc<LockCallers>>, client: &Client, auth: &Auth) -> &'a Rc<LockCallers> {
        cached.take_if(|callers| !callers.is_current(auth));
        cached.get_or_insert_with(|| Rc::new(LockCallers::new(client, auth)))
    }

    fn new(client: &Client, auth: &Auth) -> LockCallers {
        let (router, &LinkKey { db, resp, .. }) = (&client.worker.router, auth.key());
        // Lockgate has already authorized its own user, so the script runs as Lockgate instead of as the user's upstream copy.
        let identity = if auth.is_mirrored() { Identity::Service } else { auth.key().identity.clone() };
        LockCallers {
            // Lockgate parses the script replies itself, so RESP2 works for any client protocol.
            client: router.caller(LinkKey { resp: Resp::V2, identity, db }, Lane::Locks),
            service: router.service_caller(db),
            by: EventClient { session: client.info().id, user: auth.user().into() },
            db,
            resp,
            key_version: auth.key_version(),
            set_nx_path: Cell::default(),
        }
    }

    /// Whether the client's identity, database and protocol are unchanged since these handles were created.
    pub fn is_current(&self, auth: &Auth) -> bool {
        self.key_version == auth.key_version()
    }

    pub fn request_context(&self, keepalives: Keepalives, authorizer: Authorizer) -> RequestContext<LinkCaller> {
        let EventClient { session, user } = self.by.clone();
        let (caller, service) = (self.client.clone(), self.service.clone());
        RequestContext { db: self.db, session, user, caller, service, keepalives, authorizer }
    }
}

/// How the session's `SET NX` commands have been executed so far. They are pipelined only once the lock script is known to work.
#[derive(Clone, Copy, PartialEq, Default)]
pub enum SetNxPath {
    /// No call has completed yet.
    #[default]
    Unknown,
    LockEngine,
    /// The upstream rejected the lock script, so Lockgate sent the original `SET NX`. If pipelined, later commands could overtake that
    /// retry.
    PlainCommand,
}

/// Runs a `LOCK.*` command with Lockgate's own identity, for the admin server. Dropping the future cancels the command. The future is
/// boxed, so that calling crates do not compile the whole lock code again.
pub fn run_as_service(
    lock_service: Arc<LockService>,
    router: &Rc<Router>,
    db: Db,
    EventClient { session, user }: EventClient,
    command: LockCommand,
) -> LocalBoxFuture<'static, LockReply> {
    let (service, keepalives, authorizer) = (router.service_caller(db), Keepalives::default(), Authorizer::Upstream);
    let context = RequestContext { db, session, user, caller: service.clone(), service, keepalives, authorizer };
    Box::pin(async move {
        let call = lock_service.submit(&context.user, Request::from_command(db, command));
        lock_service.run(&context, call, &|| true).await.into()
    })
}
