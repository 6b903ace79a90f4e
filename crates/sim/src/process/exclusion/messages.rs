//! The faults that leave a node running and its data flowing: of its messages, its subscriptions and its new connections. A node that has
//! had only these must still protect what its peers grant.

use fastrand::Rng;

use super::Run;
use crate::process::faults::ms;
use crate::redis::server::Server;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageFault {
    Lost,
    Late,
    /// The node's subscription breaks, and is refused for a while.
    SubscriptionRefused,
    /// It breaks, and the node gets no new connection for a while.
    LinkReset,
    /// The node keeps its connections, and gets no others.
    ClientLimit,
}

impl MessageFault {
    pub fn draw(rng: &mut Rng) -> MessageFault {
        use MessageFault::*;
        [Lost, Late, SubscriptionRefused, LinkReset, ClientLimit][rng.usize(..5)]
    }
}

impl Run {
    pub async fn disturb_messages(&self, node_index: usize, fault: MessageFault, duration_ms: u64) {
        self.trace(|| format!("---- node {node_index}: {fault:?} for {duration_ms} ms"));
        let is_out_of_touch = fault != MessageFault::ClientLimit;
        is_out_of_touch.then(|| self.begin_absence(node_index));
        self.set_message_fault(node_index, fault, true);
        if matches!(fault, MessageFault::SubscriptionRefused | MessageFault::LinkReset) {
            self.world.net.cut_subscriptions(node_index);
        }
        ms(duration_ms).await;
        self.set_message_fault(node_index, fault, false);
        is_out_of_touch.then(|| self.end_absence(node_index));
    }

    pub fn set_message_fault(&self, node_index: usize, fault: MessageFault, is_on: bool) {
        let net = &self.world.net;
        let set = |server: &mut Server| {
            let nodes =
                if fault == MessageFault::Lost { &mut server.deaf_nodes } else { &mut server.unsubscribable_nodes };
            _ = if is_on { nodes.insert(node_index) } else { nodes.remove(&node_index) };
        };
        match fault {
            MessageFault::Lost | MessageFault::SubscriptionRefused => {
                self.upstream.addresses().for_each(|server| net.peek(server, set))
            }
            MessageFault::Late => net.set_messages_stalled(node_index, is_on),
            MessageFault::LinkReset | MessageFault::ClientLimit => net.set_over_client_limit(node_index, is_on),
        }
    }
}
