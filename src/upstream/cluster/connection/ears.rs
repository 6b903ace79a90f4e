//! Subscriptions and `MONITOR` of a cluster connection. Channels and patterns use a single node, because nodes forward published messages
//! to each other. A sharded channel is subscribed on the master of its slot, and follows the slot when it moves.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use tokio::sync::{Mutex, Notify};

use super::out::Out;
use crate::commands::Channel;
use crate::domain::Resp;
use crate::protocol::args::encode_command;
use crate::protocol::frame::{self, Value, decode};
use crate::testing::injected_bug;
use crate::upstream::cluster::redirect::Redirect;
use crate::upstream::cluster::slot::Slot;
use crate::upstream::cluster::stream::Patience;
use crate::upstream::cluster::{Cluster, Node};
use crate::upstream::dial::LinkKey;
use crate::upstream::link::Sink;
use crate::upstream::own::OwnLink;

/// Whether a RESP2 client may send the command `name` while it has subscriptions.
pub(super) fn may_run(name: &str) -> bool {
    name.ends_with("subscribe") || matches!(name, "ping" | "quit" | "reset")
}

/// Maximum attempts to subscribe, for example while a sharded channel's slot is moving.
const TRIES_MAX: u32 = 100;
const PAUSE: std::time::Duration = std::time::Duration::from_millis(20);
/// How often the subscriptions are compared with the list of masters.
const MAINTAIN_EVERY: std::time::Duration = std::time::Duration::from_millis(500);
/// The prefix of keyspace notification channels.
const KEYSPACE: &[u8] = b"__key";

/// What a subscription link is used for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    /// Channels and patterns.
    Plain,
    /// Sharded channels.
    Shard,
    /// Keyspace notifications from a master other than the one that `Plain` uses.
    Keyspace,
    Monitor,
}

/// A link on which one node sends messages or `MONITOR` output.
struct Ear {
    purpose: Purpose,
    node: Rc<Node>,
    out: RefCell<Vec<u8>>,
    waker: RefCell<Option<Waker>>,
    expected: Cell<usize>,
    /// The pending acknowledgements are not forwarded to the client.
    is_quiet: Cell<bool>,
    refused: RefCell<Option<Vec<u8>>>,
    has_news: Notify,
    is_over: Cell<bool>,
}

/// The subscriptions of one cluster connection.
#[derive(Clone)]
pub(super) struct ClusterEars(Rc<All>);

struct All {
    cluster: Rc<Cluster>,
    out: Rc<Out>,
    key: RefCell<Option<LinkKey>>,
    ears: RefCell<Vec<Rc<Ear>>>,
    /// Channels, patterns and sharded channels.
    names: RefCell<[BTreeSet<Vec<u8>>; 3]>,
    /// `MONITOR` was accepted.
    is_monitor: Cell<bool>,
    /// Held while subscriptions change, so that an acknowledgement or error belongs to one request.
    following: Mutex<()>,
    patience: Patience,
}

impl ClusterEars {
    pub(super) fn new(cluster: Rc<Cluster>, out: Rc<Out>, patience: Patience) -> ClusterEars {
        let (key, ears, names) = (RefCell::default(), RefCell::default(), RefCell::default());
        let (is_monitor, following) = (Cell::default(), Mutex::default());
        ClusterEars(Rc::new(All { cluster, out, key, ears, names, is_monitor, following, patience }))
    }

    /// Whether any channel or pattern is subscribed.
    pub(super) fn are_open(&self) -> bool {
        self.0.names.borrow().iter().any(|names| !names.is_empty())
    }

    /// Closes all subscription links and clears the subscriptions.
    pub(super) fn close(&mut self) {
        for ear in self.0.ears.take() {
            ear.ends();
        }
        self.0.names.take();
    }

    /// The error is the reply for the client, or empty if the connection must close.
    pub(super) async fn subscribe(
        &mut self,
        key: &LinkKey,
        (kind, names): (Channel, Vec<Vec<u8>>),
    ) -> Result<(), Vec<u8>> {
        self.0.key.replace(Some(key.clone()));
        let _one = self.0.following.lock().await;
        self.0.asks(kind, &names, false).await
    }

    pub(super) async fn unsubscribe(
        &mut self,
        key: &LinkKey,
        (kind, names): (Channel, Vec<Vec<u8>>),
    ) -> Result<(), Vec<u8>> {
        let all = self.0.clone();
        let _one = all.following.lock().await;
        let known = self.0.names.borrow()[kind as usize].clone();
        let is_all = names.is_empty();
        let meant: Vec<Vec<u8>> = if is_all { known.iter().cloned().collect() } else { names };
        if meant.is_empty() {
            self.0.acknowledge(kind, false, None, key.resp);
        }
        for name in meant {
            let was_known = self.0.names.borrow_mut()[kind as usize].remove(&name);
            if was_known {
                self.0.clone().forgets(kind, &name).await?;
            }
            self.0.acknowledge(kind, false, Some(&name), key.resp);
        }
        if !self.are_open() {
            self.close();
        }
        Ok(())
    }

    pub(super) async fn monitor(&mut self, key: &LinkKey, (): ()) -> Result<(), Vec<u8>> {
        let slots = self.0.cluster.shards();
        self.0.key.replace(Some(key.clone()));
        for slot in slots {
            let node = self.0.cluster.master_of(slot).ok_or_else(Vec::new)?;
            let ear = self.0.clone().ear(Purpose::Monitor, node).await?;
            ear.expected.set(1);
            ear.sends(&[&b"MONITOR"[..]]);
            while ear.expected.get() > 0 && !ear.is_over.get() {
                if let Some(line) = ear.refused.take() {
                    ear.ends();
                    // If the client already got +OK, a later node's rejection can only close the connection.
                    return Err(if self.0.is_monitor.get() { Vec::new() } else { line });
                }
                ear.has_news.notified().await;
            }
        }
        Ok(())
    }
}

impl All {
    /// Returns the link to `node` for `purpose`, and opens it if necessary.
    async fn ear(self: Rc<Self>, purpose: Purpose, node: Rc<Node>) -> Result<Rc<Ear>, Vec<u8>> {
        let is_it =
            |ear: &&Rc<Ear>| ear.purpose == purpose && (purpose == Purpose::Plain || Rc::ptr_eq(&ear.node, &node));
        if let Some(ear) = self.ears.borrow().iter().find(is_it) {
            return Ok(ear.clone());
        }
        let key = self.key.borrow().clone().ok_or_else(Vec::new)?;
        let link = match node.links.take_leg(&LinkKey { resp: Resp::V3, ..key }).await {
            Ok(link) => link,
            Err(crate::upstream::links::OwnError::Refused(line)) => return Err([b"-", &*line, b"\r\n"].concat()),
            Err(_) => return Err(Vec::new()),
        };
        let ear = Rc::new(Ear {
            purpose,
            node,
            out: RefCell::default(),
            waker: RefCell::default(),
            expected: Cell::new(0),
            is_quiet: Cell::new(false),
            refused: RefCell::default(),
            has_news: Notify::new(),
            is_over: Cell::new(false),
        });
        self.ears.borrow_mut().push(ear.clone());
        let (all, listening) = (self.clone(), ear.clone());
        tokio::task::spawn_local(async move { all.listen(&listening, link).await });
        Ok(ear)
    }

    /// Subscribes to `names` on the responsible node, following redirects. With `suppress_acks`, the client gets no acknowledgements.
    async fn asks(self: &Rc<Self>, kind: Channel, names: &[Vec<u8>], is_quiet: bool) -> Result<(), Vec<u8>> {
        for _ in 0..TRIES_MAX {
            let plain = self.ears.borrow().iter().find(|ear| ear.purpose == Purpose::Plain).map(|ear| ear.node.clone());
            let (purpose, is_anywhere) = match kind {
                Channel::Shard => (Purpose::Shard, false),
                Channel::Plain | Channel::Pattern => (Purpose::Plain, plain.is_none()),
            };
            let node = match kind {
                Channel::Shard => names.first().and_then(|name| self.cluster.master_of(Slot::of(name))),
                Channel::Plain | Channel::Pattern => plain.or_else(|| self.cluster.home()),
            };
            let Some(node) = node else {
                tokio::time::sleep(PAUSE).await;
                continue;
            };
            if purpose == Purpose::Plain {
                self.hear_keyspace(&node, kind, names).await;
            }
            let asked = self.subscribe_on(purpose, &node, kind, names, is_quiet);
            let outcome = if is_anywhere { self.cluster.unless_silent(&node, asked).await } else { Some(asked.await) };
            match outcome {
                Some(Ok(())) => return Ok(()),
                Some(Err(refused)) => match Redirect::read(&refused, &node.address) {
                    Some(Redirect::Moved(slot, address)) => self.cluster.has_moved(slot, &address),
                    Some(_) => tokio::time::sleep(PAUSE).await,
                    None => return Err(refused),
                },
                None => self.end_ears(|ear| matches!(ear.purpose, Purpose::Plain | Purpose::Keyspace)),
            }
        }
        Err(b"-CLUSTERDOWN no node serves the slot of this channel; try again\r\n".to_vec())
    }

    /// Subscribes on `node` and waits for its acknowledgements. The error is the node's, or empty if the link broke.
    async fn subscribe_on(
        self: &Rc<Self>,
        purpose: Purpose,
        node: &Rc<Node>,
        kind: Channel,
        names: &[Vec<u8>],
        is_quiet: bool,
    ) -> Result<(), Vec<u8>> {
        let command: &[u8] = match kind {
            Channel::Plain => b"SUBSCRIBE",
            Channel::Pattern => b"PSUBSCRIBE",
            Channel::Shard => b"SSUBSCRIBE",
        };
        let ear = self.clone().ear(purpose, node.clone()).await?;
        ear.refused.take();
        ear.expected.set(names.len());
        ear.is_quiet.set(is_quiet);
        ear.sends(&std::iter::once(command).chain(names.iter().map(Vec::as_slice)).collect::<Vec<_>>());
        while ear.expected.get() > 0 {
            if let Some(line) = ear.refused.take().or_else(|| ear.is_over.get().then(Vec::new)) {
                ear.expected.set(0);
                return Err(line);
            }
            ear.has_news.notified().await;
        }
        Ok(())
    }

    fn end_ears(&self, is_meant: impl Fn(&Ear) -> bool) {
        self.ears.borrow_mut().extract_if(.., |ear| is_meant(ear)).for_each(|ear| ear.ends());
    }

    /// Keyspace notifications stay on the node of their key, so every master other than `plain` is subscribed to them too. `new` names are
    /// added on all of them; a master without a link also gets the earlier names.
    async fn hear_keyspace(self: &Rc<Self>, plain: &Rc<Node>, new_kind: Channel, new: &[Vec<u8>]) {
        let is_keyspace = |name: &&Vec<u8>| name.starts_with(KEYSPACE);
        let known = [Channel::Plain, Channel::Pattern].map(|kind| {
            let names = &self.names.borrow()[kind as usize];
            (kind, names.range(KEYSPACE.to_vec()..).take_while(is_keyspace).cloned().collect::<Vec<_>>())
        });
        let new = (new_kind, new.iter().filter(is_keyspace).cloned().collect::<Vec<_>>());
        let masters = self.cluster.nodes.borrow().masters.clone();
        for node in masters.iter().filter(|node| !Rc::ptr_eq(node, plain)) {
            let is_its = |ear: &Ear| ear.purpose == Purpose::Keyspace && Rc::ptr_eq(&ear.node, node);
            let missing = if self.ears.borrow().iter().any(|ear| is_its(ear)) { &[][..] } else { &known[..] };
            for (kind, names) in missing.iter().chain([&new]).filter(|(_, names)| !names.is_empty()) {
                let asked =
                    self.cluster.unless_silent(node, self.subscribe_on(Purpose::Keyspace, node, *kind, names, true));
                if !node.is_responsive() || asked.await.is_none() {
                    self.end_ears(is_its);
                    break;
                }
            }
        }
    }

    /// Keeps the keyspace subscriptions in step with the masters. Returns when the link to `plain` should be abandoned.
    async fn maintain(self: &Rc<Self>, plain: &Rc<Node>) {
        // Only the watch link leaves a silent node, because Lockgate nodes must keep receiving each other's messages. A client would lose
        // messages because of a mere slow script.
        while !(matches!(self.patience, Patience::Within(_)) && self.cluster.avoids(plain)) {
            tokio::time::sleep(MAINTAIN_EVERY).await;
            let _one = self.following.lock().await;
            self.hear_keyspace(plain, Channel::Plain, &[]).await;
        }
    }

    /// Unsubscribes from `name` on all relevant links, without waiting for acknowledgements.
    async fn forgets(self: Rc<Self>, kind: Channel, name: &[u8]) -> Result<(), Vec<u8>> {
        let command: &[u8] = match kind {
            Channel::Plain => b"UNSUBSCRIBE",
            Channel::Pattern => b"PUNSUBSCRIBE",
            Channel::Shard => b"SUNSUBSCRIBE",
        };
        let ears: Vec<Rc<Ear>> = self.ears.borrow().clone();
        let is_shard = kind == Channel::Shard;
        for ear in
            ears.iter().filter(|ear| (ear.purpose == Purpose::Shard) == is_shard && ear.purpose != Purpose::Monitor)
        {
            ear.sends(&[command, name]);
        }
        Ok(())
    }

    /// Sends the client an acknowledgement (`subscribe`, `punsubscribe` and so on) with its subscription count.
    fn acknowledge(&self, kind: Channel, is_new: bool, name: Option<&[u8]>, resp: Resp) {
        let names = self.names.borrow();
        let count = match kind {
            Channel::Shard => names[Channel::Shard as usize].len(),
            _ => names[Channel::Plain as usize].len() + names[Channel::Pattern as usize].len(),
        };
        let word = match (kind, is_new) {
            (Channel::Plain, true) => "subscribe",
            (Channel::Plain, false) => "unsubscribe",
            (Channel::Pattern, true) => "psubscribe",
            (Channel::Pattern, false) => "punsubscribe",
            (Channel::Shard, true) => "ssubscribe",
            (Channel::Shard, false) => "sunsubscribe",
        };
        let mut out = Vec::new();
        frame::push(resp, 3, &mut out);
        frame::bulk(word, &mut out);
        match name {
            Some(name) => frame::bulk(name, &mut out),
            None => frame::null(resp, &mut out),
        }
        frame::integer(i64::try_from(count).unwrap_or(i64::MAX), &mut out);
        self.out.tell(out);
    }

    /// Forwards the node's messages to the client until the link closes.
    async fn listen(self: Rc<Self>, ear: &Rc<Ear>, mut link: OwnLink) {
        let mut frame = Vec::new();
        let mut chunk = vec![0; 16 << 10];
        let ended = std::future::poll_fn(|cx| self.poll_listen(cx, ear, &mut link, &mut chunk, &mut frame));
        tokio::select! {
            () = ended => {}
            () = self.maintain(&ear.node), if ear.purpose == Purpose::Plain => {}
        }
        let was_wanted = !ear.is_over.replace(true);
        self.ears.borrow_mut().retain(|other| !Rc::ptr_eq(other, ear));
        ear.has_news.notify_one();
        if !was_wanted || ear.purpose == Purpose::Keyspace || (injected_bug("subscriber-outlives-its-node") && ear.purpose != Purpose::Shard) {
            return;
        }
        if ear.purpose != Purpose::Shard {
            return self.out.breaks();
        }
        let channels: Vec<Vec<u8>> = self.names.borrow()[Channel::Shard as usize].iter().cloned().collect();
        for channel in channels {
            self.clone().follows(channel).await;
        }
    }

    fn poll_listen(
        self: &Rc<Self>,
        cx: &mut Context<'_>,
        ear: &Rc<Ear>,
        link: &mut OwnLink,
        chunk: &mut [u8],
        frame: &mut Vec<u8>,
    ) -> Poll<()> {
        ear.waker.replace(Some(cx.waker().clone()));
        loop {
            if ear.is_over.get() {
                return Poll::Ready(());
            }
            let out = ear.out.take();
            if !out.is_empty() {
                link.push(&out);
            }
            link.poll_flush(cx);
            // Stop reading for a slow subscriber. The node buffers the messages, up to its own limit.
            if self.out.is_full() {
                self.out.wake_when_room(cx.waker());
                return Poll::Pending;
            }
            let n = match link.poll_read(cx, chunk) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Ok(n)) if n > 0 => n,
                Poll::Ready(_) => return Poll::Ready(()),
            };
            let mut rest = &chunk[..n];
            while !rest.is_empty() {
                let Ok((used, head)) = link.scanner.next(rest) else { return Poll::Ready(()) };
                frame.extend_from_slice(&rest[..used]);
                rest = &rest[used..];
                if head.is_some() {
                    self.heard(ear, std::mem::take(frame));
                }
            }
        }
    }

    fn heard(self: &Rc<Self>, ear: &Rc<Ear>, mut frame: Vec<u8>) {
        let resp = self.key.borrow().as_ref().map_or(Resp::V2, |key| key.resp);
        match (ear.purpose, frame.first()) {
            (Purpose::Monitor, _) if ear.expected.get() > 0 && frame.first() != Some(&b'-') => {
                ear.expected.set(0);
                ear.has_news.notify_one();
                // Forward only the first node's +OK, before any monitor output.
                if !self.is_monitor.replace(true) {
                    self.out.tell(frame);
                }
            }
            (Purpose::Monitor, Some(b'+')) => self.out.tell(frame),
            (_, Some(b'-')) => {
                ear.refused.replace(Some(frame));
                ear.has_news.notify_one();
            }
            (_, Some(b'>')) => {
                let Ok(push) = decode(&frame) else { return };
                let parts = push.as_array().unwrap_or_default();
                let word = parts.first().and_then(Value::as_bytes).unwrap_or_default();
                let name = parts.get(1).and_then(Value::as_bytes).unwrap_or_default();
                let kind = match word {
                    b"subscribe" => Channel::Plain,
                    b"psubscribe" => Channel::Pattern,
                    b"ssubscribe" => Channel::Shard,
                    // The client did not unsubscribe, so the channel's slot has moved to another node.
                    b"sunsubscribe" if self.names.borrow()[Channel::Shard as usize].contains(name) => {
                        tokio::task::spawn_local(self.clone().follows(name.to_vec()));
                        return;
                    }
                    b"unsubscribe" | b"punsubscribe" | b"sunsubscribe" => return,
                    // Drop messages that arrive before the subscribe acknowledgement or after the unsubscribe acknowledgement.
                    b"message" | b"pmessage" | b"smessage"
                        if !self.names.borrow().iter().any(|names| names.contains(name)) =>
                    {
                        return;
                    }
                    _ => {
                        if resp == Resp::V2 {
                            frame[0] = b'*';
                        }
                        return self.out.tell(frame);
                    }
                };
                if let Some(left) = ear.expected.get().checked_sub(1) {
                    ear.expected.set(left);
                    if !ear.is_quiet.get() {
                        self.names.borrow_mut()[kind as usize].insert(name.to_vec());
                        self.acknowledge(kind, true, Some(name), resp);
                    }
                    ear.has_news.notify_one();
                }
            }
            _ => {}
        }
    }

    /// Subscribes to a sharded channel again, on the current master of its slot.
    async fn follows(self: Rc<Self>, channel: Vec<u8>) {
        for _ in 0..TRIES_MAX {
            self.cluster.state().is_in_doubt();
            let one = self.following.lock().await;
            let is_wanted = self.names.borrow()[Channel::Shard as usize].contains(&channel);
            if !is_wanted || injected_bug("shard-channel-not-resubscribed") || self.asks(Channel::Shard, std::slice::from_ref(&channel), true).await.is_ok() {
                // The client may have unsubscribed or disconnected meanwhile.
                return self.end_ears(|ear| {
                    ear.purpose == Purpose::Shard && self.names.borrow()[Channel::Shard as usize].is_empty()
                });
            }
            drop(one);
            tokio::time::sleep(PAUSE).await;
        }
        self.out.breaks();
    }
}

impl Ear {
    fn sends<W: AsRef<[u8]>>(&self, words: &[W]) {
        encode_command(words, &mut self.out.borrow_mut());
        self.wake();
    }

    fn ends(&self) {
        self.is_over.set(true);
        self.wake();
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.borrow().as_ref() {
            waker.wake_by_ref();
        }
    }
}
