//! The data servers of a deployment: their replication, crashes and restarts.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use crate::redis::address::ServerIndex;
use crate::redis::net::Network;
use crate::redis::server::{Server, Snapshot};

pub struct Servers {
    pub net: Rc<Network>,
    pub all: Range<ServerIndex>,
    /// The replicas that receive nothing, although their link is up.
    lagging: RefCell<BTreeSet<ServerIndex>>,
    /// The servers that no other server reaches. Nodes still do, unless they have crashed.
    isolated: RefCell<BTreeSet<ServerIndex>>,
}

impl Servers {
    pub fn new(net: Rc<Network>, all: Range<ServerIndex>) -> Servers {
        all.clone().for_each(|index| net.with_server_at(index, |server| *server = Server::deployed_at(index)));
        Servers { net, all, lagging: RefCell::default(), isolated: RefCell::default() }
    }

    /// The server that `replica` follows; `None` for a master.
    pub fn master_of(&self, replica: ServerIndex) -> Option<ServerIndex> {
        self.net.peek(replica, |server| server.replication.master)
    }

    pub fn replicas_of(&self, master: ServerIndex) -> Vec<ServerIndex> {
        self.all.clone().filter(|replica| self.master_of(*replica) == Some(master)).collect()
    }

    pub fn is_isolated(&self, server: ServerIndex) -> bool {
        self.isolated.borrow().contains(&server)
    }

    pub fn is_lagging(&self, replica: ServerIndex) -> bool {
        self.lagging.borrow().contains(&replica)
    }

    /// Whether the two exchange data now.
    pub fn are_in_touch(&self, one: ServerIndex, other: ServerIndex) -> bool {
        [one, other].into_iter().all(|server| !self.is_isolated(server) && !self.net.is_frozen(server))
    }

    pub fn set_isolated(&self, server: ServerIndex, is_isolated: bool) {
        let mut isolated = self.isolated.borrow_mut();
        _ = if is_isolated { isolated.insert(server) } else { isolated.remove(&server) };
    }

    /// Keeps the replicas of `master` at their present data, until they are promoted or follow another server.
    pub fn begin_lag(&self, master: ServerIndex) {
        self.lagging.borrow_mut().extend(self.replicas_of(master));
    }

    pub fn end_lags(&self) {
        self.lagging.take();
    }

    /// Brings each replica up to date that can be, and tells each master of its replicas.
    pub fn replicate(&self) {
        self.all.clone().for_each(|master| self.net.peek(master, |server| server.replication.replicas.clear()));
        for (replica, master) in self.all.clone().filter_map(|replica| Some((replica, self.master_of(replica)?))) {
            if self.are_in_touch(replica, master) && !self.is_lagging(replica) {
                self.catch_up(replica);
            }
            let is_link_up = !self.is_isolated(replica) && !self.is_isolated(master);
            let offset = self.net.peek(replica, |server| {
                server.replication.is_link_up = is_link_up;
                server.replication.offset
            });
            self.net.peek(master, |server| server.replication.replicas.extend(is_link_up.then_some((replica, offset))));
        }
    }

    /// Gives `replica` all that its master has, even if it lags.
    pub fn catch_up(&self, replica: ServerIndex) {
        let Some(master) = self.master_of(replica) else { return };
        self.net.peek(master, |master| {
            if !self.net.peek(replica, |replica| replica.is_in_step_with(master)) {
                self.net.with_server_at(replica, |replica| replica.replicate(master));
            }
        });
    }

    /// `REPLICAOF`. No connection closes, and the data stays until the next `replicate`.
    pub fn follow(&self, replica: ServerIndex, master: ServerIndex) {
        self.lagging.borrow_mut().remove(&replica);
        self.net.peek(replica, |server| {
            server.replication.master = Some(master);
            server.replication.is_link_up = false;
        });
    }

    /// `REPLICAOF NO ONE`
    pub fn promote(&self, replica: ServerIndex) {
        self.lagging.borrow_mut().remove(&replica);
        self.net.peek(replica, Server::promote);
    }

    /// Ends the server's process. The replies that it has sent still arrive.
    pub fn crash(&self, server: ServerIndex) {
        self.set_isolated(server, true);
        self.net.set_server_refusing(server, true);
        self.net.with_server_at(server, Server::disconnect_all);
    }

    /// Starts a crashed server again, in the role that it had.
    pub fn restart(&self, index: ServerIndex, keeps_data: bool) {
        self.net.with_server_at(index, |server| {
            server.restart(if keeps_data { server.snapshot() } else { Snapshot::default() });
        });
        self.set_isolated(index, false);
        self.net.set_server_refusing(index, false);
    }
}
