//! The upstream side of a session: shared links while its connection has no state, and a dedicated link while it has.

mod acl_recheck;
mod dedicated;
mod plan;
mod replies;
mod shared;
mod state;

pub use self::acl_recheck::AclRecheckState;
pub use self::dedicated::{DedicatedBackend, FAILING_COMMAND, ForwardOutcome, MARKER_COMMAND, NOOP_WRITE, is_write};
pub use self::plan::plan_dedicated;
pub use self::shared::SharedLinks;
pub use self::state::{
    CommandEffect, ConnectionState, ExpectedReply, QueuedSnapshots, ReplyMode, SessionChange, StateChange,
};
use super::auth::Auth;
use super::client::Client;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::dedicated::DedicatedLink;

/// The links that carry a session's commands.
pub enum Backend {
    Shared(SharedLinks),
    Dedicated(Box<DedicatedBackend>),
}

impl Backend {
    pub fn dedicated(&self) -> Option<&DedicatedBackend> {
        if let Backend::Dedicated(dedicated) = self { Some(dedicated) } else { None }
    }

    pub fn dedicated_mut(&mut self) -> Option<&mut DedicatedBackend> {
        if let Backend::Dedicated(dedicated) = self { Some(dedicated) } else { None }
    }

    /// Moves to `link`, which must be idle. No replies may be pending.
    pub fn use_dedicated(&mut self, link: DedicatedLink, is_relay: bool, client: &Client, auth: &Auth) {
        let had_big_reply = matches!(self, Backend::Shared(links) if links.had_big_reply());
        *self = Backend::Dedicated(Box::new(DedicatedBackend::new(link, is_relay, had_big_reply, client, auth)));
    }

    /// Starts over on the shared links for `key`, and gives up any dedicated link.
    pub fn use_shared(&mut self, client: &Client, key: &LinkKey) {
        if let Backend::Dedicated(dedicated) = std::mem::replace(self, Backend::Shared(SharedLinks::new(client, key))) {
            dedicated.release(client);
        }
    }
}
