//! A TCP relay that stands in for the network, a balancer or a name that moves. It can close its links, and delay, buffer or drop their
//! traffic. What depends on the bytes themselves is the job of a [`Filter`].

mod attempts;
mod interceptor;
mod tap;

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, mpsc};
use std::time::{Duration, Instant};

pub use self::attempts::AttemptCounter;
pub use self::interceptor::{Intercept, Interceptor};
pub use self::tap::Tap;
use crate::reply::frame_len;

/// A connection to the target that takes longer than this counts as refused.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Links reach their targets in the order of their arrival, unless a network fault holds one up for this long.
const CONNECT_ORDER_TIMEOUT: Duration = Duration::from_millis(100);

/// What the relay does with the bytes in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Flow {
    #[default]
    Forward,
    /// Forward each read after this delay.
    Slow(Duration),
    /// Buffer until the flow changes.
    Buffer,
    /// Drop the bytes. The link must be closed afterwards, because TCP never delivers a stream with gaps.
    Discard,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the connecting side to the target.
    ToTarget,
    FromTarget,
    Both,
}

/// Passes on the bytes of one link. Each direction has a thread of its own, and ends at its first error.
pub trait Filter: Send + Sync {
    fn forward_requests(&self, bytes: &mut [u8], link: &Link) -> io::Result<()> {
        link.send(Direction::ToTarget, bytes)
    }

    fn forward_replies(&self, bytes: &mut [u8], link: &Link) -> io::Result<()> {
        link.send(Direction::FromTarget, bytes)
    }

    /// Runs when a direction has ended, before its receiver gets the FIN.
    fn finish(&self, _direction: Direction, _link: &Link) {}

    /// Whether the target's side stays open when the relay closes the link.
    fn outlives_client(&self) -> bool {
        false
    }
}

/// Returns each frame that `bytes` completes, or what `replace` returns for it. The rest stays in `incomplete`.
pub fn replace_frames(incomplete: &mut Vec<u8>, bytes: &[u8], replace: impl Fn(&[u8]) -> Option<Vec<u8>>) -> Vec<u8> {
    incomplete.extend_from_slice(bytes);
    let mut frames = Vec::new();
    let mut at = 0;
    while let Some(len) = frame_len(&incomplete[at..]) {
        let frame = &incomplete[at..at + len];
        frames.extend_from_slice(replace(frame).as_deref().unwrap_or(frame));
        at += len;
    }
    incomplete.drain(..at);
    frames
}

struct Unfiltered;

impl Filter for Unfiltered {}

/// A client's connection to the relay, and the relay's connection to the target.
pub struct Link {
    client: TcpStream,
    target: TcpStream,
    filter: Box<dyn Filter>,
    /// Neither bytes nor FINs pass any more.
    is_silent: AtomicBool,
    /// At least one direction has ended.
    is_ending: AtomicBool,
}

impl Link {
    pub fn send(&self, direction: Direction, bytes: &[u8]) -> io::Result<()> {
        self.receiver(direction).write_all(bytes)
    }

    pub fn close(&self) {
        let _ = self.client.shutdown(Shutdown::Both);
        if !self.filter.outlives_client() {
            let _ = self.target.shutdown(Shutdown::Both);
        }
    }

    fn sender(&self, direction: Direction) -> &TcpStream {
        if direction == Direction::ToTarget { &self.client } else { &self.target }
    }

    fn receiver(&self, direction: Direction) -> &TcpStream {
        if direction == Direction::ToTarget { &self.target } else { &self.client }
    }
}

#[derive(Default)]
struct State {
    /// The next link goes to the first.
    targets: Vec<SocketAddr>,
    to_target: Flow,
    from_target: Flow,
    is_cut: bool,
    /// Whether a close of one end is hidden from the other.
    hides_closes: bool,
    should_stop: bool,
    links: Vec<Arc<Link>>,
    link_count: usize,
    last_closed_at: Option<Instant>,
    has_vanished: bool,
    /// The connections that were made while the target had vanished. They stay open and silent.
    unanswered: Vec<TcpStream>,
}

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    new_filter: Box<dyn Fn() -> Box<dyn Filter> + Send + Sync>,
}

/// Dropping it closes its links.
pub struct Relay {
    addr: SocketAddr,
    shared: Arc<Shared>,
}

impl Relay {
    pub fn start(target: SocketAddr) -> Self {
        Self::round_robin(&[target])
    }

    /// The first link goes to the first target.
    pub fn round_robin(targets: &[SocketAddr]) -> Self {
        Self::with_filter(targets, || Unfiltered)
    }

    /// Each link gets a filter of its own.
    pub fn with_filter<F: Filter + 'static>(
        targets: &[SocketAddr],
        new_filter: impl Fn() -> F + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let shared = Arc::new(Shared {
            state: Mutex::new(State { targets: targets.to_vec(), ..State::default() }),
            changed: Condvar::new(),
            new_filter: Box::new(move || Box::new(new_filter())),
        });
        let relay = Self { addr: listener.local_addr().unwrap(), shared: Arc::clone(&shared) };
        std::thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| !shared.state().should_stop) {
                shared.accept(client);
            }
        });
        relay
    }

    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.addr)
    }

    /// Open links stay where they are.
    pub fn set_target(&self, target: SocketAddr) {
        self.set_targets(&[target]);
    }

    pub fn set_targets(&self, targets: &[SocketAddr]) {
        self.shared.state().targets = targets.to_vec();
    }

    pub fn set(&self, direction: Direction, flow: Flow) {
        self.change(|state| {
            if direction != Direction::FromTarget {
                state.to_target = flow;
            }
            if direction != Direction::ToTarget {
                state.from_target = flow;
            }
        });
    }

    pub fn delay_replies(&self, delay: Duration) {
        self.set(Direction::FromTarget, Flow::Slow(delay));
    }

    /// Drops all bytes and FINs until [`Self::cut`] is called.
    pub fn black_hole(&self) {
        self.shared.state().hides_closes = true;
        self.set(Direction::Both, Flow::Discard);
    }

    /// Sends a FIN in this direction on every link. The other direction stays open until [`Self::cut`] is called.
    pub fn half_close(&self, direction: Direction) {
        let mut state = self.shared.state();
        state.hides_closes = true;
        state.links.iter().for_each(|link| _ = link.receiver(direction).shutdown(Shutdown::Write));
    }

    /// Silences all links for good, as if the target's host were gone. So are new ones, until [`Self::reappear`] is called.
    pub fn vanish(&self) {
        let mut state = self.shared.state();
        state.has_vanished = true;
        state.links.iter().for_each(|link| link.is_silent.store(true, Ordering::SeqCst));
    }

    pub fn reappear(&self) {
        self.shared.state().has_vanished = false;
    }

    /// Closes all links, and refuses new ones until [`Self::heal`] is called.
    pub fn cut(&self) {
        self.change(|state| {
            state.is_cut = true;
            state.close_links(|| true);
        });
    }

    /// Restores normal forwarding.
    pub fn heal(&self) {
        self.change(|state| (state.to_target, state.from_target, state.is_cut) = (Flow::Forward, Flow::Forward, false));
    }

    pub fn close_links(&self) {
        self.close_links_if(|| true);
    }

    /// Asks `should_close` once for each link.
    pub fn close_links_if(&self, should_close: impl FnMut() -> bool) {
        self.change(|state| state.close_links(should_close));
    }

    /// How many links have been opened, including those that have ended.
    pub fn link_count(&self) -> usize {
        self.shared.state().link_count
    }

    /// How many connections were made while the target had vanished.
    pub fn unanswered_connections(&self) -> usize {
        self.shared.state().unanswered.len()
    }

    /// Whether any connection has ended since then, whoever closed it.
    pub fn has_closed_since(&self, time: Instant) -> bool {
        self.shared.state().last_closed_at.is_some_and(|closed_at| closed_at >= time)
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.shared.state());
        self.shared.changed.notify_all();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.shared.state().should_stop = true;
        self.cut();
        // Wake the accept thread, so that it sees the stop flag.
        let _ = TcpStream::connect(self.addr);
    }
}

impl State {
    fn close_links(&mut self, mut should_close: impl FnMut() -> bool) {
        self.hides_closes = false;
        self.links.extract_if(.., |_| should_close()).for_each(|link| link.close());
        self.last_closed_at = Some(Instant::now());
    }

    fn flow(&self, direction: Direction) -> Flow {
        match direction {
            _ if self.is_cut => Flow::Discard,
            Direction::ToTarget => self.to_target,
            _ => self.from_target,
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn accept(self: &Arc<Self>, client: TcpStream) {
        let mut state = self.state();
        if state.has_vanished {
            return state.unanswered.push(client);
        }
        if state.is_cut {
            return;
        }
        let target = state.targets[0];
        state.targets.rotate_left(1);
        drop(state);
        let shared = Arc::clone(self);
        let (connecting, connected) = mpsc::channel::<()>();
        std::thread::spawn(move || {
            let link = shared.connect(client, target);
            drop(connecting);
            let Some(link) = link else { return };
            std::thread::scope(|scope| {
                scope.spawn(|| shared.pump(&link, Direction::FromTarget));
                shared.pump(&link, Direction::ToTarget);
            });
            if !link.is_silent.load(Ordering::SeqCst) {
                shared.state().links.retain(|other| !Arc::ptr_eq(other, &link));
            }
        });
        let _ = connected.recv_timeout(CONNECT_ORDER_TIMEOUT);
    }

    fn connect(&self, client: TcpStream, addr: SocketAddr) -> Option<Arc<Link>> {
        let target = TcpStream::connect_timeout(&addr, CONNECT_TIMEOUT);
        let mut state = self.state();
        let Some(target) = target.ok().filter(|_| !state.is_cut && state.targets.contains(&addr)) else {
            state.last_closed_at = Some(Instant::now());
            return None;
        };
        let _ = (client.set_nodelay(true), target.set_nodelay(true));
        let filter = (self.new_filter)();
        let is_silent = state.has_vanished.into();
        let link = Arc::new(Link { client, target, filter, is_silent, is_ending: false.into() });
        state.links.push(Arc::clone(&link));
        state.link_count += 1;
        Some(link)
    }

    /// Forwards one direction, and then its end as a half-close.
    fn pump(&self, link: &Link, direction: Direction) {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(count @ 1..) = link.sender(direction).read(&mut buffer) {
            let flow = self.wait_while(|state| state.flow(direction) == Flow::Buffer).flow(direction);
            if let Flow::Slow(delay) = flow {
                std::thread::sleep(delay);
            }
            let forwarded = match direction {
                _ if flow == Flow::Discard || link.is_silent.load(Ordering::SeqCst) => Ok(()),
                Direction::ToTarget => link.filter.forward_requests(&mut buffer[..count], link),
                _ => link.filter.forward_replies(&mut buffer[..count], link),
            };
            if forwarded.is_err() {
                break;
            }
        }
        if link.is_silent.load(Ordering::SeqCst) {
            return;
        }
        let mut state = self.wait_while(|state| state.hides_closes);
        if !link.is_ending.swap(true, Ordering::SeqCst) {
            state.last_closed_at = Some(Instant::now());
        }
        drop(state);
        link.filter.finish(direction, link);
        let _ = link.receiver(direction).shutdown(Shutdown::Write);
    }

    fn wait_while(&self, condition: impl FnMut(&mut State) -> bool) -> MutexGuard<'_, State> {
        self.changed.wait_while(self.state(), condition).unwrap()
    }
}
