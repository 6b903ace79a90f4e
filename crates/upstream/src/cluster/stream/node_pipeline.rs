//! One client's pipeline to one cluster node: the upstream link, the unsent requests and the pending replies.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use super::queue::{SubrequestId, recycle_buffer};
use crate::cluster::move_probe::MoveProbe;
use crate::cluster::nodes::ClusterNode;
use crate::cluster::state_commands::StateCommands;
use crate::connect::LinkHolder;
use crate::epoch::Epoch;
use crate::link::{Link, PushListener, ReplySink};
use crate::links::MASTER_CHANGED_MESSAGE;
use crate::links::pools::LinkPool;
use lockgate_resp::protocol::reply::ReplyScanner;

/// Returns the command for a node, or why no link to it can be opened yet.
pub type SetupCommand = Box<dyn Fn(&ClusterNode) -> Result<Vec<u8>, Rc<str>>>;

pub(super) struct DedicatedLinkSetup {
    pub holder: LinkHolder,
    /// The command to send first on each new connection to a node, such as `CLIENT TRACKING ON`.
    pub setup_command: Option<SetupCommand>,
    /// The commands to send after it.
    pub state_commands: OnceCell<Rc<StateCommands>>,
    /// Receives the nodes' push messages, and forwards them to the client's listener in a safe order relative to the replies.
    pub ordering_listener: Rc<dyn PushListener>,
    pub client_listener: Rc<dyn PushListener>,
}

pub(super) struct NodePipeline {
    pub node: Rc<ClusterNode>,
    /// The requests with pending replies, in order; `None` for a reply that is discarded.
    pub in_flight: VecDeque<Option<SubrequestId>>,
    sink: Rc<dyn ReplySink>,
    pool: Rc<LinkPool>,
    link: Option<Rc<Link>>,
    /// The encoded requests that wait to be written together, and how many they are.
    unsent_requests: (Vec<u8>, u32),
    follows_probe: bool,
    pub scanner: ReplyScanner,
    /// The start of an error reply. It may be a redirect, so it is buffered until it is complete.
    pub partial_error_reply: Vec<u8>,
    /// The next reply is that to the setup command.
    pub is_setup_pending: bool,
    /// The discarded replies since the last awaited one, beginning with the first error.
    pub discarded_replies: Vec<Vec<u8>>,
}

impl NodePipeline {
    pub(super) fn new(sink: Rc<dyn ReplySink>, pool: Rc<LinkPool>, node: Rc<ClusterNode>) -> NodePipeline {
        let (in_flight, link, unsent_requests, scanner, partial_error_reply) = Default::default();
        NodePipeline {
            node,
            in_flight,
            sink,
            pool,
            link,
            unsent_requests,
            follows_probe: false,
            scanner,
            partial_error_reply,
            is_setup_pending: false,
            discarded_replies: Vec::new(),
        }
    }

    /// Looks up the node's connection pool again, because a node that regains the master role gets new pools.
    pub(super) fn renew_pool(&mut self) {
        self.pool = self.node.links.shared.equivalent_pool(&self.pool);
    }

    pub(super) fn link_if_busy(&self) -> Option<&Rc<Link>> {
        self.link.as_ref().filter(|_| !self.in_flight.is_empty())
    }

    pub(super) fn requests_in_flight(&self) -> impl Iterator<Item = SubrequestId> {
        self.in_flight.iter().flatten().copied()
    }

    /// Forgets a broken upstream link, and discards any partly received reply.
    pub(super) fn forget_link(&mut self) {
        (self.link, self.scanner, self.partial_error_reply, self.discarded_replies) = Default::default();
    }

    /// Handles the error reply to the setup command or to another discarded request.
    pub(super) fn on_discarded_error(&mut self, line: Vec<u8>) {
        match &self.link {
            // A node whose script has ended would serve reads on this link without tracking them.
            Some(link) if self.is_setup_pending && line.starts_with(b"-BUSY") => link.abort("the node was busy"),
            _ if self.is_setup_pending => {}
            _ => self.discarded_replies.push(line),
        }
    }

    /// Handles a piece of a discarded reply that is no error. Those behind an error are rare, and are kept with it.
    pub(super) fn on_discarded_piece(&mut self, piece: &[u8], is_first: bool) {
        match self.discarded_replies.last_mut() {
            Some(_) if is_first => self.discarded_replies.push(piece.to_vec()),
            Some(reply) => reply.extend_from_slice(piece),
            None => {}
        }
    }

    /// Closes the upstream link. Call it only if the link is dedicated to this client.
    pub(super) fn close(self) {
        if let Some(link) = self.link {
            link.abort_on_client_exit();
        }
    }

    /// Returns the upstream link for the next request, and picks or opens one if necessary.
    pub(super) fn ensure_link(&mut self, dedicated: Option<&DedicatedLinkSetup>) -> Result<&Rc<Link>, Rc<str>> {
        let shared = &self.node.links.shared;
        let has_pending = !self.in_flight.is_empty();
        let link = match (&self.link, dedicated) {
            (Some(link), _) if link.is_usable() && (has_pending || dedicated.is_some()) => link.clone(),
            // Do not switch links while replies are pending: a request on the new link could overtake the earlier ones.
            _ if has_pending => return Err("the link to the node is being replaced".into()),
            (_, None) => shared.pick_link(&self.pool).map_err(|why| why.0)?,
            (_, Some(DedicatedLinkSetup { holder, setup_command, state_commands, ordering_listener, .. })) => {
                let preamble = setup_command.as_ref().map(|command| command(&self.node)).transpose()?;
                let link = shared
                    .open_unpooled_link(self.pool.key().clone(), *holder, ordering_listener.clone())
                    .map_err(|why| why.0)?;
                if let Some(preamble) = &preamble {
                    self.is_setup_pending = true;
                    self.in_flight.push_back(None);
                    link.send(preamble, &self.sink, 1);
                }
                if let Some(state) = state_commands.get() {
                    for command in state.commands().iter() {
                        self.in_flight.push_back(None);
                        link.send(command, &self.sink, 1);
                    }
                }
                link
            }
        };
        Ok(self.link.insert(link))
    }

    /// Buffers a request until [`NodePipeline::send_buffered`] is called. With an `epoch`, it is sent only to that epoch's server.
    #[inline]
    pub(super) fn buffer_request(
        &mut self,
        part_id: Option<SubrequestId>,
        request: &[u8],
        dedicated: Option<&DedicatedLinkSetup>,
        epoch: Option<&Arc<Epoch>>,
    ) -> Result<(), Rc<str>> {
        if self.unsent_requests.1 == 0 && !std::mem::take(&mut self.follows_probe) {
            self.ensure_link(dedicated)?;
        }
        if self.link.as_ref().zip(epoch).is_some_and(|(link, epoch)| !link.require_epoch(epoch)) {
            // Either the link or the epoch is outdated. The node finds out about the epoch from its next poll.
            self.send_buffered();
            self.link.iter().for_each(|link| link.retire());
            return Err(MASTER_CHANGED_MESSAGE.into());
        }
        self.unsent_requests.0.extend_from_slice(request);
        self.unsent_requests.1 += 1;
        self.in_flight.push_back(part_id);
        Ok(())
    }

    /// Sends `probe`, and keeps its link for the request that is buffered next.
    pub(super) fn send_probe(
        &mut self,
        probe: MoveProbe,
        dedicated: Option<&DedicatedLinkSetup>,
    ) -> Result<(), Rc<str>> {
        self.send_buffered();
        let request = probe.request();
        self.ensure_link(dedicated)?.send(&request, &(Rc::new(probe) as Rc<dyn ReplySink>), 1);
        self.follows_probe = true;
        Ok(())
    }

    pub(super) fn send_buffered(&mut self) {
        if let (Some(link), (requests, count @ 1..)) = (&self.link, &mut self.unsent_requests) {
            link.send(requests, &self.sink, std::mem::take(count));
            recycle_buffer(requests);
        }
    }
}
