//! The handles through which a session sends its lock scripts upstream.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;

use crate::session::{Client, SessionAuth};
use lockgate_acl::Authorizer;
use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{Db, Resp};
use lockgate_engine::{KeepaliveLocks, LockReply, LockService, Request, RequestContext};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::AbandonCheck;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::connect::{Identity, LinkKey};
use lockgate_upstream::links::pools::Lane;
use lockgate_upstream::router::Router;

/// A session's two handles for sending lock scripts upstream: one with the client's identity and one with Lockgate's.
pub struct LockCallers {
    pub as_client: LinkCaller,
    pub as_service: LinkCaller,
    pub event_client: Arc<EventClient>,
    authorizer: Authorizer,
    db: Db,
    pub resp: Resp,
    link_key_version: u64,
    name_version: u32,
    pub set_nx_execution: Cell<SetNxExecution>,
}

impl LockCallers {
    /// Returns the `cached` callers, after replacing them if they are missing or outdated.
    pub fn get_or_refresh<'a>(
        cached: &'a mut Option<Rc<LockCallers>>,
        client: &Client,
        auth: &SessionAuth,
    ) -> &'a Rc<LockCallers> {
        cached.take_if(|callers| !callers.is_current(auth));
        cached.get_or_insert_with(|| Rc::new(LockCallers::new(client, auth)))
    }

    fn new(client: &Client, auth: &SessionAuth) -> LockCallers {
        let router = &client.worker.router;
        let &LinkKey { db, resp, .. } = auth.key();
        // Lockgate has already authorized its own user, so the script runs as Lockgate instead of as the user's upstream copy.
        let identity = if auth.uses_mirror_user() { Identity::Service } else { auth.key().identity.clone() };
        let info = client.info();
        let label = ClientLabel::new(info.origin.peer.as_bytes(), &info.profile().name, auth.user());
        let output = Rc::downgrade(&client.output);
        let has_left: AbandonCheck =
            Rc::new(move |_| output.upgrade().is_none_or(|output| output.close_if_client_left()));
        LockCallers {
            // Lockgate parses the script replies itself, so RESP2 works for any client protocol.
            as_client: router
                .caller(LinkKey { resp: Resp::V2, identity, db }, Lane::Locks)
                .with_abandon_check(has_left),
            as_service: router.service_caller(db),
            event_client: Arc::new(EventClient { session_id: info.id, user: auth.user().into(), label }),
            authorizer: auth.authorizer(),
            db,
            resp,
            link_key_version: auth.link_key_version(),
            name_version: auth.name_version(),
            set_nx_execution: Cell::default(),
        }
    }

    /// Whether the client's identity, permissions, name, database and protocol are unchanged since these handles were created.
    pub fn is_current(&self, auth: &SessionAuth) -> bool {
        let has_same_permissions = match (&self.authorizer, auth.account()) {
            (Authorizer::Local(permissions), Some(account)) => Rc::ptr_eq(permissions, &account.permissions),
            _ => true,
        };
        self.link_key_version == auth.link_key_version()
            && self.name_version == auth.name_version()
            && has_same_permissions
    }

    pub fn request_context(&self, keepalives: KeepaliveLocks) -> RequestContext {
        let client = self.event_client.clone();
        let session_id = self.event_client.session_id;
        let user = self.event_client.user.clone();
        let client_link = self.as_client.clone();
        let service_link = self.as_service.clone();
        RequestContext {
            db: self.db,
            session_id,
            user,
            client,
            client_link,
            service_link,
            keepalives,
            authorizer: self.authorizer.clone(),
            may_see_data: true,
        }
    }
}

/// How the session's `SET NX` commands have been executed so far. They are pipelined only once the lock script is known to work.
#[derive(Clone, Copy, PartialEq, Default)]
pub enum SetNxExecution {
    /// No call has completed yet.
    #[default]
    Unknown,
    LockEngine,
    /// The upstream rejected the lock script, so Lockgate sent the original `SET NX`. If pipelined, later commands could overtake that
    /// retry.
    PlainCommand,
}

/// Runs a `LOCK.*` command with Lockgate's own identity, for the admin server. Dropping the future cancels the command.
pub fn run_as_service(
    lock_service: Arc<LockService>,
    router: &Rc<Router>,
    db: Db,
    client: EventClient,
    command: LockCommand,
) -> LocalBoxFuture<'static, LockReply> {
    let service_link = router.service_caller(db);
    let keepalives = KeepaliveLocks::default();
    let authorizer = Authorizer::Upstream;
    let context = RequestContext {
        db,
        session_id: client.session_id,
        user: client.user.clone(),
        client: Arc::new(client),
        client_link: service_link.clone(),
        service_link,
        keepalives,
        authorizer,
        may_see_data: false,
    };
    Box::pin(
        async move { lock_service.call(&context, Request::from_command(db, command), &|| true, None).await.into() },
    )
}
