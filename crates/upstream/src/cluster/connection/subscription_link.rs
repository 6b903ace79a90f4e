//! A link on which one node sends messages or `MONITOR` output.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::Waker;

use tokio::sync::Notify;

use crate::cluster::nodes::ClusterNode;
use lockgate_resp::protocol::args::encode_command;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PubSubLink {
    /// Ordinary (not sharded) channels and patterns.
    Unsharded,
    Shard,
    /// Keyspace notifications from one of the masters that do not serve the ordinary channels.
    Keyspace,
    Monitor,
}

pub(super) struct SubscriptionLink {
    pub kind: PubSubLink,
    pub node: Rc<ClusterNode>,
    /// Encoded commands that are not yet written to the node.
    pub out: RefCell<Vec<u8>>,
    pub waker: RefCell<Option<Waker>>,
    pub pending_acks: Cell<usize>,
    /// The pending acknowledgements are not forwarded to the client.
    pub suppress_acks: Cell<bool>,
    /// The error reply to the last command.
    pub error_reply: RefCell<Option<Vec<u8>>>,
    pub state_changed: Notify,
    pub is_closed: Cell<bool>,
}

impl SubscriptionLink {
    pub fn new(kind: PubSubLink, node: Rc<ClusterNode>) -> Rc<SubscriptionLink> {
        let (out, waker, pending_acks, suppress_acks, error_reply, state_changed, is_closed) = Default::default();
        Rc::new(Self { kind, node, out, waker, pending_acks, suppress_acks, error_reply, state_changed, is_closed })
    }

    pub fn send(&self, argv: &[&[u8]]) {
        encode_command(argv, &mut self.out.borrow_mut());
        self.wake();
    }

    pub fn close(&self) {
        self.is_closed.set(true);
        self.wake();
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.borrow().as_ref() {
            waker.wake_by_ref();
        }
    }
}
