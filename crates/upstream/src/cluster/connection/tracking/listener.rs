//! Passes the invalidations of the nodes to the client that is to get them.

use std::rc::Rc;

use tokio::sync::Notify;

use crate::cluster::connection::output::ConnectionOutput;
use crate::cluster::invalidations::{INVALIDATE_ALL, INVALIDATION_HEADER};
use crate::cluster::nodes::Cluster;
use crate::link::PushListener;
use lockgate_core::domain::Resp;

pub struct InvalidationListener {
    pub cluster: Rc<Cluster>,
    pub out: Rc<ConnectionOutput>,
    pub redirect: Option<u64>,
    /// Notified when a link may have closed.
    pub link_lost: Notify,
}

impl InvalidationListener {
    pub fn invalidate(&self, push: Vec<u8>) {
        let has_pushes = self.out.resp.get() == Resp::V3;
        match self.redirect.map(|id| (id, self.cluster.state.connections.invalidation_inbox(id))) {
            Some((_, Some(inbox))) => inbox.add(push),
            _ if !has_pushes => {}
            Some((id, None)) => self.out.send_push(format!(">2\r\n$21\r\ntracking-redir-broken\r\n:{id}\r\n").into()),
            None => self.out.send_push(push),
        }
    }

    pub fn invalidate_all(&self) {
        self.invalidate(INVALIDATE_ALL.to_vec());
    }
}

impl PushListener for InvalidationListener {
    fn on_push(&self, push: Option<Vec<u8>>) {
        match push {
            Some(push) if push.starts_with(INVALIDATION_HEADER) => self.invalidate(push),
            Some(push) => self.out.send_push(push),
            // A node forgets the keys that were read on a link when that link closes.
            None => {
                self.invalidate_all();
                self.link_lost.notify_one();
            }
        }
    }
}
