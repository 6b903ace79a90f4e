//! The `Caller` implementation that sends single commands over shared links.

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use super::call::{BindError, CallError, Caller, Replicated, ServerRun};
use super::cluster::{Cluster, NOBODY, Node};
use super::dial::{Identity, LinkKey, is_busy};
use super::link::{Link, Loss, Sink};
use super::links::{Links, Unavailable};
use super::pools::{Lane, Pool};
use super::router::Router;
use super::scripts::PipelinePosition;
use crate::domain::Replicas;

/// Size limit of a buffered reply. The largest reply that Lockgate requests is that of `COMMAND DOCS`.
const REPLY_MAX: usize = 64 << 20;

/// Sends single commands over the shared links of one pool.
#[derive(Clone)]
pub struct LinkCaller {
    way: Way,
    /// The link for the first command, which keeps its position among the other commands pipelined there.
    place: Option<InPlace>,
    /// If set, every command uses this link; see [`Caller::pin_to_link`].
    only: Option<Rc<Link>>,
    /// One caller for each master of a quorum.
    masters: Option<Rc<[LinkCaller]>>,
    /// The target is the first master of a quorum. A majority can answer a lock call without that master, and the client's next command
    /// runs there, so every script counts as followed.
    is_first_master: bool,
}

/// The server that a caller sends to.
#[derive(Clone)]
enum Way {
    To(Rc<Links>, Rc<Pool>),
    /// The master, resolved again for each command.
    Following(Rc<Following>),
}

struct Following {
    router: Rc<Router>,
    key: LinkKey,
    lane: Lane,
    /// The links and pool that the previous command used.
    last: RefCell<(Rc<Links>, Rc<Pool>)>,
}

impl Way {
    fn now(&self) -> (Rc<Links>, Rc<Pool>) {
        match self {
            Way::To(links, pool) => (links.clone(), pool.clone()),
            Way::Following(following) => {
                let master = following.router.master();
                let mut last = following.last.borrow_mut();
                if !Rc::ptr_eq(&last.0, &master) {
                    let pool = master.pool(following.key.clone()).lane(following.lane);
                    *last = (master, pool);
                }
                last.clone()
            }
        }
    }
}

#[derive(Clone)]
struct InPlace {
    link: Rc<Link>,
    position: Rc<PipelinePosition>,
}

impl LinkCaller {
    pub(super) fn new(links: Rc<Links>, pool: Rc<Pool>) -> LinkCaller {
        LinkCaller { way: Way::To(links, pool), place: None, only: None, masters: None, is_first_master: false }
    }

    pub(super) fn following(router: Rc<Router>, key: LinkKey, lane: Lane) -> LinkCaller {
        let master = router.master();
        let pool = master.pool(key.clone()).lane(lane);
        let last = RefCell::new((master, pool));
        let others =
            router.others().iter().map(|links| LinkCaller::new(links.clone(), links.pool(key.clone()).lane(lane)));
        let others: Vec<LinkCaller> = others.collect();
        let following = Following { router, key, lane, last };
        let way = Way::Following(Rc::new(following));
        let first = LinkCaller { way, place: None, only: None, masters: None, is_first_master: false };
        let masters = (!others.is_empty())
            .then(|| std::iter::once(LinkCaller { is_first_master: true, ..first.clone() }).chain(others).collect());
        LinkCaller { masters, ..first }
    }

    /// Returns a caller that stays with the current master, even after a failover.
    pub fn to_present_master(&self) -> LinkCaller {
        let (links, pool) = self.way.now();
        LinkCaller::new(links, pool)
    }

    /// Returns a caller whose first command is pipelined on `link`, and that command's position.
    pub fn in_place(self, link: &Rc<Link>) -> (LinkCaller, Rc<PipelinePosition>) {
        let position = Rc::<PipelinePosition>::default();
        let place = Some(InPlace { link: link.clone(), position: position.clone() });
        (LinkCaller { place, ..self }, position)
    }

    /// The pipelined link, if the first command is still unsent and the link is open.
    fn next_place(&self) -> Option<&InPlace> {
        self.place.as_ref().filter(|place| !place.position.is_sent() && place.link.is_open())
    }

    /// The link for the next command; it may still be connecting.
    fn next_link(&self, links: &Rc<Links>, pool: &Rc<Pool>) -> Result<Rc<Link>, Unavailable> {
        match (self.next_place(), &self.only) {
            (Some(place), _) => Ok(place.link.clone()),
            (None, Some(link)) if link.is_usable() => Ok(link.clone()),
            (None, Some(_)) => Err(Unavailable("the link was closed".into())),
            (None, None) => links.pick(pool),
        }
    }
}

/// Sends one command on `link` before returning. The future resolves to the complete reply.
pub(super) fn call_over(
    links: Rc<Links>,
    link: Result<Rc<Link>, Unavailable>,
    request: &[u8],
) -> impl Future<Output = Result<Vec<u8>, CallError>> + use<> {
    let slot = Rc::new(ReplySlot::default());
    let mut sent = None;
    match link {
        Ok(link) => {
            link.send_hurried(request, &(slot.clone() as Rc<dyn Sink>));
            let heard = link.heard();
            sent = Some((link, heard));
        }
        Err(away) => slot.end(Err(CallError::Unavailable(away.0.to_string()))),
    }
    async move {
        // Most replies arrive quickly, so start no timer until the link reports a delay.
        let at_once = std::future::poll_fn(|cx| match slot.poll(cx) {
            Poll::Pending if !slot.is_kept_waiting.get() => Poll::Pending,
            reply => Poll::Ready(reply),
        });
        if let Poll::Ready(outcome) = at_once.await {
            return outcome;
        }
        let mut reply = pin!(std::future::poll_fn(|cx| slot.poll(cx)));
        let Some((link, heard)) = sent else { return reply.await };
        tokio::select! {
            biased;
            outcome = &mut reply => outcome,
            why = links.is_dead(&link, heard) => Err(CallError::Lost(why)),
        }
    }
}

/// The reply contains the master's replication ID.
const ASK_FOR_MASTER: &[u8] = b"*2\r\n$4\r\nINFO\r\n$11\r\nreplication\r\n";

/// Sends `INFO replication` on `link`, which has the identity of `key`. Falls back to Lockgate's own account on `NOPERM`.
fn ask_for_master(
    links: Rc<Links>,
    link: Result<Rc<Link>, Unavailable>,
    key: &LinkKey,
) -> impl Future<Output = Result<Vec<u8>, CallError>> + use<> {
    let (is_service, db) = (key.identity == Identity::Service, key.db);
    let asked = call_over(links.clone(), link, ASK_FOR_MASTER);
    async move {
        let info = asked.await?;
        if is_service || !info.starts_with(b"-NOPERM") {
            return Ok(info);
        }
        let link = links.pick(&links.service_pool(db));
        Ok(call_over(links, link, ASK_FOR_MASTER).await.unwrap_or(info))
    }
}

impl Caller for LinkCaller {
    fn masters(&self) -> Option<&[Self]> {
        self.masters.as_deref()
    }

    fn bind_to_run(&self) -> impl Future<Output = Result<(Self, ServerRun), BindError>> + 'static {
        let (links, pool) = self.way.now();
        let is_first_master = self.is_first_master;
        async move {
            // A link that was opened while the server was busy has no run ID, and is replaced once.
            for _ in 0..2 {
                let link = links.pick(&pool).map_err(|away| BindError::Unavailable(away.0.to_string()))?;
                link.is_settled().await;
                if let Some(line) = link.refusal() {
                    return Err(BindError::Refused([&line, &b"\r\n"[..]].concat()));
                }
                if !link.is_open() {
                    break;
                }
                link.retire_if_stopgap();
                if link.is_open() {
                    let id = link.run_id();
                    let observed_for = id.as_deref().map(|id| links.server().observed_for(id)).unwrap_or_default();
                    let bound = LinkCaller { only: Some(link), is_first_master, ..LinkCaller::new(links, pool) };
                    return Ok((bound, ServerRun { id, observed_for }));
                }
            }
            Err(BindError::Unavailable("no link could be opened".into()))
        }
    }

    fn position(&self) -> Option<Rc<PipelinePosition>> {
        if self.is_first_master {
            let position = Rc::<PipelinePosition>::default();
            position.mark_followed();
            return Some(position);
        }
        self.next_place().map(|place| place.position.clone())
    }

    fn link_for(&self, key: &[u8]) -> Option<Rc<Link>> {
        if let Some(place) = self.next_place() {
            return place.link.towards(key);
        }
        let (links, pool) = self.way.now();
        match links.cluster() {
            Some(cluster) => cluster.towards(key, &pool).and_then(|(node, pool)| node.links.pick(&pool).ok()),
            None => self.next_link(&links, &pool).ok(),
        }
    }

    fn on_link_for(&self, key: &[u8]) -> Option<Self> {
        let (links, pool) = self.way.now();
        let Some(cluster) = links.cluster() else {
            let only = Some(self.next_link(&links, &pool).ok()?);
            return Some(LinkCaller { way: Way::To(links, pool), only, ..self.clone() });
        };
        if self.next_place().is_some_and(|place| place.link.owed_replies() > 0) {
            return None;
        }
        let (node, pool) = cluster.towards(key, &pool)?;
        let only = Some(node.links.pick(&pool).ok()?);
        Some(LinkCaller { only, ..LinkCaller::new(node.links.clone(), pool) })
    }

    fn on_one_link(&self) -> Self {
        let (links, pool) = self.way.now();
        if links.cluster().is_some() {
            return self.clone();
        }
        let only = self.next_place().map(|place| place.link.clone()).or_else(|| links.pick(&pool).ok());
        LinkCaller { way: Way::To(links, pool), only, ..self.clone() }
    }

    fn has_lost_link(&self) -> bool {
        self.only.as_ref().is_some_and(|link| !link.is_usable())
    }

    fn reach(&self, key: &[u8]) -> impl Future<Output = Result<Option<Vec<u8>>, CallError>> + 'static {
        let (links, pool) = self.way.now();
        let asked = match links.cluster() {
            Some(cluster) => Meeting::with_node(cluster, self.next_place().map(|place| &place.link), key, &pool),
            None => Meeting::with_server(&links, self.next_link(&links, &pool), &pool),
        };
        async move {
            let Some((info, meeting)) = asked else { return Ok(None) };
            match info.await {
                Ok(info) => Ok(Some(meeting.has_answered(info))),
                Err(CallError::Unavailable(why) | CallError::Lost(why)) => Err(CallError::Unavailable(why)),
            }
        }
    }

    fn call(&self, request: Vec<u8>) -> impl Future<Output = Result<Vec<u8>, CallError>> + 'static {
        let (links, pool) = self.way.now();
        let link = self.next_link(&links, &pool);
        if let Some(place) = self.next_place() {
            place.position.mark_sent();
        }
        call_over(links, link, &request)
    }

    fn replicated(
        &self,
        key: &[u8],
        replicas: Replicas,
    ) -> impl Future<Output = Result<Option<Replicated>, CallError>> + 'static {
        let (links, pool) = self.way.now();
        let links = match links.cluster() {
            Some(cluster) => cluster.towards(key, &pool).map(|(node, _)| node.links.clone()),
            None => Some(links),
        };
        let asked = links.map(|links| links.replicated(pool.key().db, key, replicas));
        async move {
            match asked {
                Some(asked) => asked.await.map(Some),
                None => Err(CallError::Unavailable(NOBODY.to_owned())),
            }
        }
    }
}

/// Where to record that a master has been identified.
enum Meeting {
    /// A single server is identified once per link; `None` if no link is available.
    Link(Option<Rc<Link>>),
    Node(Rc<Cluster>, Rc<Node>),
}

/// The pending `INFO replication` call and its target; `None` if no call is needed.
type CallUnderWay = Option<(Pin<Box<dyn Future<Output = Result<Vec<u8>, CallError>>>>, Meeting)>;

impl Meeting {
    /// Returns `None` if the master behind `link` is already identified. `link` has the identity of `pool`.
    fn with_server(links: &Rc<Links>, link: Result<Rc<Link>, Unavailable>, pool: &Pool) -> CallUnderWay {
        if link.as_ref().is_ok_and(|link| link.has_met_master()) {
            return None;
        }
        let meeting = Meeting::Link(link.as_ref().ok().cloned());
        Some((Box::pin(ask_for_master(links.clone(), link, pool.key())), meeting))
    }

    /// Like `start_for_server`, for the cluster node that serves `key`.
    fn with_node(cluster: &Rc<Cluster>, place: Option<&Rc<Link>>, key: &[u8], pool: &Pool) -> CallUnderWay {
        let (node, link) = match place.and_then(|link| link.stream()) {
            Some(stream) => {
                let (node, link) = stream.towards(key)?;
                (node, Ok(link))
            }
            None => {
                let (node, pool) = cluster.towards(key, pool)?;
                if node.is_known() && pool.is_open() {
                    return None;
                }
                let link = node.links.pick(&pool);
                (node, link)
            }
        };
        // A link that is still connecting may find that the node has restarted.
        if node.is_known() && link.as_ref().ok().is_none_or(|link| link.is_open()) {
            return None;
        }
        let asked = ask_for_master(node.links.clone(), link, pool.key());
        Some((Box::pin(asked), Meeting::Node(cluster.clone(), node)))
    }

    /// Marks the master as identified, and returns `info` in the form that the store expects.
    fn has_answered(self, info: Vec<u8>) -> Vec<u8> {
        match self {
            // The server is busy with a script; the next call retries the identification.
            _ if is_busy(&info) => info,
            Meeting::Link(link) => {
                link.inspect(|link| link.meets_master());
                info
            }
            Meeting::Node(cluster, node) => cluster.has_met(&node, &info),
        }
    }
}

/// A sink that buffers a single reply.
#[derive(Default)]
struct ReplySlot {
    bytes: RefCell<Vec<u8>>,
    is_too_long: Cell<bool>,
    outcome: Cell<Option<Result<Vec<u8>, CallError>>>,
    is_kept_waiting: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl ReplySlot {
    fn poll(&self, cx: &mut Context<'_>) -> Poll<Result<Vec<u8>, CallError>> {
        if let Some(outcome) = self.outcome.take() {
            return Poll::Ready(outcome);
        }
        self.waker.replace(Some(cx.waker().clone()));
        Poll::Pending
    }

    fn end(&self, outcome: Result<Vec<u8>, CallError>) {
        self.outcome.set(Some(outcome));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Sink for ReplySlot {
    fn deliver(&self, bytes: &[u8], ended: u32) {
        let mut collected = self.bytes.borrow_mut();
        if collected.len() + bytes.len() > REPLY_MAX {
            self.is_too_long.set(true);
        } else {
            collected.extend_from_slice(bytes);
        }
        if ended > 0 {
            let reply = std::mem::take(&mut *collected);
            drop(collected);
            self.end(match self.is_too_long.get() {
                false => Ok(reply),
                true => Err(CallError::Lost(format!("the reply is longer than {REPLY_MAX} bytes"))),
            });
        }
    }

    fn flush(&self) {}

    fn is_kept_waiting(&self) {
        if !self.is_kept_waiting.replace(true)
            && let Some(waker) = self.waker.take()
        {
            waker.wake();
        }
    }

    fn lost(&self, _replies: u32, _cut: bool, why: &Loss) {
        self.end(match why {
            Loss::NotSent(why) => Err(CallError::Unavailable(why.to_string())),
            Loss::Unknown(why) => Err(CallError::Lost(why.to_string())),
            Loss::Refused(line) => Ok([line, &b"\r\n"[..]].concat()),
        });
    }
}
