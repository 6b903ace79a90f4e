//! The link key: the user, database and protocol of an upstream connection. Links with equal keys are interchangeable.

use std::rc::Rc;

use crate::wire::command_bytes;
use lockgate_config::url::Endpoint;
use lockgate_core::domain::{Db, Resp};

/// The user that a link acts as. The upstream's ACL decides what that user may do.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum Identity {
    /// A client that runs as the upstream's default user, because no password was required when the client connected.
    Anonymous,
    /// A client that has not authenticated yet. Its link never has more permissions than a new connection would have, even if the
    /// upstream's configuration has changed since the link was opened.
    Unauthenticated,
    /// The service user: Lockgate itself, with the credentials from the upstream URL.
    Service,
    /// A client that authenticated with these credentials.
    Named(Rc<Credentials>),
    /// A user defined in Lockgate. Lockgate creates an upstream user with the same permissions, and the link acts as that user.
    Mirrored(Rc<MirroredUser>),
}

impl Identity {
    /// The name of the user on the upstream. It is empty for the service user, whose name is in the URL.
    pub fn user_name(&self) -> &[u8] {
        match self {
            Identity::Anonymous | Identity::Unauthenticated => b"default",
            Identity::Service => b"",
            Identity::Named(credentials) => credentials.user_or_default(),
            Identity::Mirrored(mirrored) => mirrored.credentials.user_or_default(),
        }
    }
}

/// An upstream user that Lockgate creates. Every new link creates it again, because a new or restarted master may not have it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct MirroredUser {
    pub credentials: Credentials,
    /// The encoded command that creates the user on the upstream. Lockgate sends it with its own credentials.
    pub create_user_command: Vec<u8>,
}

/// The arguments of `AUTH`.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Credentials {
    /// The user name; `None` for the one-argument form `AUTH password`.
    pub user: Option<Vec<u8>>,
    pub password: Vec<u8>,
}

impl Credentials {
    pub fn user_or_default(&self) -> &[u8] {
        self.user.as_deref().unwrap_or(b"default")
    }

    pub fn auth_command(&self) -> Vec<u8> {
        match &self.user {
            Some(user) => command_bytes(&[b"AUTH", user, &self.password]),
            None => command_bytes(&[b"AUTH", &self.password]),
        }
    }
}

/// The connection settings of a link. Links with equal keys are interchangeable.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct LinkKey {
    pub identity: Identity,
    pub db: Db,
    pub resp: Resp,
}

/// The credentials in the upstream URL, which Lockgate uses for its own commands.
pub fn service_credentials(endpoint: &Endpoint) -> Option<Credentials> {
    let password = endpoint.current_password()?.into_bytes();
    Some(Credentials { user: endpoint.user.clone().map(String::into_bytes), password })
}

impl LinkKey {
    /// The key of the RESP2 links on which Lockgate sends its own commands to `db`.
    pub fn for_service_user(db: Db) -> LinkKey {
        LinkKey { identity: Identity::Service, db, resp: Resp::V2 }
    }

    /// The credentials that a link to `endpoint` authenticates with.
    pub(crate) fn credentials(&self, endpoint: &Endpoint) -> Option<Credentials> {
        match &self.identity {
            Identity::Anonymous | Identity::Unauthenticated => None,
            Identity::Named(credentials) => Some((**credentials).clone()),
            Identity::Mirrored(mirrored) => Some(mirrored.credentials.clone()),
            Identity::Service => service_credentials(endpoint),
        }
    }
}
