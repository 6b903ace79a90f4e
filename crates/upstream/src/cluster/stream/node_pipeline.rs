//! One client's pipeline to one cluster node: the upstream link, the unsent requests and the pending replies.

use std::collections::VecDeque;
use std::rc::Rc;

use super::queue::{PartId, recycle};
use crate::cluster::nodes::Node;
use crate::link::{Link, PushListener, Sink};
use crate::links::pools::Pool;
use lockgate_resp::protocol::reply::ReplyScanner;

pub(super) struct DedicatedSettings {
    /// The command to send first on each new connection to a node, such as `CLIENT TRACKING ON`.
    pub preamble: Option<Vec<u8>>,
    /// Receives the nodes' push messages, and forwards them to the client's listener in a safe order relative to the replies.
    pub push_listener: Rc<dyn PushListener>,
    pub listener: Rc<dyn PushListener>,
}

pub(super) struct NodePipeline {
    pub node: Rc<Node>,
    /// The requests with pending replies, in order; `None` for a reply that is discarded.
    pub in_flight: VecDeque<Option<PartId>>,
    sink: Rc<dyn Sink>,
    pool: Rc<Pool>,
    link: Option<Rc<Link>>,
    /// The encoded requests that wait to be written together, and how many they are.
    staged: (Vec<u8>, u32),
    pub scanner: ReplyScanner,
    /// The start of an error reply. It may be a redirect, so it is buffered until it is complete.
    pub error: Vec<u8>,
}

impl NodePipeline {
    pub(super) fn new(sink: Rc<dyn Sink>, pool: Rc<Pool>, node: Rc<Node>) -> NodePipeline {
        let (in_flight, link, staged, scanner, error) = Default::default();
        NodePipeline { node, in_flight, sink, pool, link, staged, scanner, error }
    }

    /// Looks up the node's connection pool again, because a node that regains the master role gets new pools.
    pub(super) fn renew_pool(&mut self) {
        self.pool = self.node.links.shared.pool_like(&self.pool);
    }

    pub(super) fn busy_link(&self) -> Option<&Rc<Link>> {
        self.link.as_ref().filter(|_| !self.in_flight.is_empty())
    }

    pub(super) fn parts_in_flight(&self) -> impl Iterator<Item = PartId> {
        self.in_flight.iter().flatten().copied()
    }

    /// Forgets a broken upstream link, and discards any partly received reply.
    pub(super) fn forget_link(&mut self) {
        (self.link, self.scanner, self.error) = Default::default();
    }

    /// Closes the upstream link. Call it only if the link is dedicated to this client.
    pub(super) fn close(self) {
        if let Some(link) = self.link {
            link.detach_and_abort();
        }
    }

    /// Returns the upstream link for the next request, and picks or opens one if necessary.
    pub(super) fn open(&mut self, dedicated: Option<&DedicatedSettings>) -> Result<&Rc<Link>, Rc<str>> {
        let (shared, has_pending) = (&self.node.links.shared, !self.in_flight.is_empty());
        let link = match (&self.link, dedicated) {
            (Some(link), _) if link.is_usable() && (has_pending || dedicated.is_some()) => link.clone(),
            // Do not switch links while replies are pending: a request on the new link could overtake the earlier ones.
            _ if has_pending => return Err("the link to the node is being replaced".into()),
            (_, None) => shared.pick(&self.pool).map_err(|why| why.0)?,
            (_, Some(DedicatedSettings { preamble, push_listener, .. })) => {
                let link =
                    shared.open_exclusive(self.pool.key().clone(), push_listener.clone()).map_err(|why| why.0)?;
                if let Some(preamble) = preamble {
                    self.in_flight.push_back(None);
                    link.send(preamble, &self.sink, 1);
                }
                link
            }
        };
        Ok(self.link.insert(link))
    }

    /// Buffers a request until [`NodePipeline::send_buffered`] is called.
    #[inline]
    pub(super) fn stage(
        &mut self,
        part_id: Option<PartId>,
        request: &[u8],
        dedicated: Option<&DedicatedSettings>,
    ) -> Result<(), Rc<str>> {
        if self.staged.1 == 0 {
            self.open(dedicated)?;
        }
        self.staged.0.extend_from_slice(request);
        self.staged.1 += 1;
        self.in_flight.push_back(part_id);
        Ok(())
    }

    pub(super) fn commit(&mut self) {
        if let (Some(link), (requests, count @ 1..)) = (&self.link, &mut self.staged) {
            link.send(requests, &self.sink, std::mem::take(count));
            recycle(requests);
        }
    }
}
