//! What makes links interchangeable: their user, database and protocol.

use std::rc::Rc;

use crate::wire::encoded;
use lockgate_config::url::Endpoint;
use lockgate_core::domain::{Db, Resp};

/// The user that a link acts as. The upstream's ACL decides what that user may do.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum Identity {
    /// A client that runs as the upstream's default user, because no password was required when the client connected.
    Anonymous,
    /// A client that has yet to authenticate. Such a link never has more permissions than a new connection, even if the upstream's
    /// configuration has changed since the link was opened.
    Unauthenticated,
    /// Lockgate itself, with the credentials of the upstream's URL.
    Service,
    /// A client that authenticated with these credentials.
    Named(Rc<Credentials>),
    /// A Lockgate user, represented by an upstream user that Lockgate creates with the same permissions.
    Mirrored(Rc<Mirrored>),
}

/// An upstream user that Lockgate creates. Every new link creates it again, because a new or restarted master may not have it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Mirrored {
    /// The credentials that the user's links authenticate with.
    pub credentials: Credentials,
    /// The encoded command that creates the user. It runs under Lockgate's own identity.
    pub create_command: Vec<u8>,
}

/// The arguments of `AUTH`.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Credentials {
    /// `None` for `AUTH password`.
    pub user: Option<Vec<u8>>,
    pub password: Vec<u8>,
}

impl Credentials {
    /// The user name; `default` if none was given.
    pub fn name(&self) -> &[u8] {
        self.user.as_deref().unwrap_or(b"default")
    }

    pub fn auth_command(&self) -> Vec<u8> {
        match &self.user {
            Some(user) => encoded(&[b"AUTH", user, &self.password]),
            None => encoded(&[b"AUTH", &self.password]),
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

/// The credentials of the upstream's URL.
pub fn service_credentials(endpoint: &Endpoint) -> Option<Credentials> {
    let password = endpoint.password.clone()?.into_bytes();
    Some(Credentials { user: endpoint.user.clone().map(String::into_bytes), password })
}

impl LinkKey {
    /// The key of Lockgate's own RESP2 links in `db`.
    pub fn service(db: Db) -> LinkKey {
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
