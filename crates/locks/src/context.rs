//! What a session passes along with each lock command.

use std::sync::Arc;

use lockgate_acl::Authorizer;
use lockgate_core::domain::Db;
use lockgate_telemetry::events::EventClient;

use crate::renewal::KeepaliveLocks;
use lockgate_upstream::call::caller::LinkCaller;

/// The client's identity and upstream links for one command. Cheap to create.
#[derive(Clone)]
pub struct RequestContext {
    pub db: Db,
    /// The ID that Lockgate gave the client's connection.
    pub session_id: u64,
    /// The upstream user name, for per-user rules and limits.
    pub user: Arc<[u8]>,
    /// The client as holds, waiters and events show it. A session shares one among its calls.
    pub client: Arc<EventClient>,
    /// The upstream link that is authenticated as the client, so the upstream's ACL applies.
    pub client_link: LinkCaller,
    /// The upstream link that is authenticated as Lockgate's own user, in the client's database.
    pub service_link: LinkCaller,
    /// The locks renewed for this connection.
    pub keepalives: KeepaliveLocks,
    /// Decides which locks the client may list.
    pub authorizer: Authorizer,
    /// The client may read a key that it names, so it is also told about one that is no lock. A user of the admin server may not.
    pub may_see_data: bool,
}

impl RequestContext {
    /// The client's identity for events and the audit log.
    pub fn client_identity(&self) -> &EventClient {
        &self.client
    }
}
