//! A fault-injecting TCP relay. It can close links, and delay, buffer or drop their traffic in one or both directions.

use super::tap::Tap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// What the relay does with the bytes in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    Forward,
    /// Forward after this delay.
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

struct State {
    target: SocketAddr,
    to_target: Flow,
    from_target: Flow,
    is_cut: bool,
    should_stop: bool,
    /// Whether a close of one end is hidden from the other.
    hides_closes: bool,
    links: Vec<[TcpStream; 2]>,
    /// How often the target has vanished. A link from before the last time stays silent.
    vanish_count: u64,
    /// The connections that were made since the target has vanished; `None` while it is there.
    unanswered: Option<usize>,
    /// Keeps the sockets of silent links open.
    silent: Vec<TcpStream>,
}

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    tap: Option<Arc<Tap>>,
}

/// A fault-injecting relay in front of one listener.
pub struct FaultyRelay {
    addr: SocketAddr,
    shared: Arc<Shared>,
}

/// A connection to the target that takes longer than this counts as refused.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl FaultyRelay {
    pub fn new(target: SocketAddr) -> Self {
        Self::start(target, None)
    }

    /// Starts a relay whose replies pass through `tap`.
    pub fn tapped(target: SocketAddr, tap: &Arc<Tap>) -> Self {
        let gate = Self::start(target, Some(Arc::clone(tap)));
        tap.map_port(target.port(), gate.addr.port());
        gate
    }

    fn start(target: SocketAddr, tap: Option<Arc<Tap>>) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let state = State {
            target,
            to_target: Flow::Forward,
            from_target: Flow::Forward,
            is_cut: false,
            should_stop: false,
            hides_closes: false,
            links: Vec::new(),
            vanish_count: 0,
            unanswered: None,
            silent: Vec::new(),
        };
        let shared = Arc::new(Shared { state: Mutex::new(state), changed: Condvar::new(), tap });
        std::thread::spawn({
            let shared = Arc::clone(&shared);
            move || {
                for from in listener.incoming() {
                    if shared.state.lock().unwrap().should_stop {
                        return;
                    }
                    let Ok(from) = from else { continue };
                    let shared = Arc::clone(&shared);
                    // Connecting can take long during a network fault, so use a separate thread.
                    std::thread::spawn(move || shared.connect(&from));
                }
            }
        });
        Self { addr, shared }
    }

    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Sets the target of new links.
    pub fn set_target(&self, target: SocketAddr) {
        self.shared.state.lock().unwrap().target = target;
    }

    pub fn set(&self, direction: Direction, flow: Flow) {
        let mut state = self.shared.state.lock().unwrap();
        if direction != Direction::FromTarget {
            state.to_target = flow;
        }
        if direction != Direction::ToTarget {
            state.from_target = flow;
        }
        drop(state);
        self.shared.changed.notify_all();
    }

    /// Drops all bytes and FINs until [`Self::cut`] is called.
    pub fn black_hole(&self) {
        self.shared.state.lock().unwrap().hides_closes = true;
        self.set(Direction::Both, Flow::Discard);
    }

    /// Silences all links for good, as if the target's host were gone. So are new ones, until [`Self::reappear`] is called.
    pub fn vanish(&self) {
        let mut state = self.shared.state.lock().unwrap();
        state.vanish_count += 1;
        state.unanswered = Some(0);
    }

    /// How many connections were made since [`Self::vanish`].
    pub fn unanswered_connections(&self) -> usize {
        self.shared.state.lock().unwrap().unanswered.unwrap_or(0)
    }

    /// Forwards new links again.
    pub fn reappear(&self) {
        self.shared.state.lock().unwrap().unanswered = None;
    }

    /// Sends a FIN in this direction on every link. The other direction stays open until [`Self::cut`] is called.
    pub fn half_close(&self, direction: Direction) {
        let mut state = self.shared.state.lock().unwrap();
        state.hides_closes = true;
        for [from, to] in &state.links {
            let _ = if direction == Direction::ToTarget { to } else { from }.shutdown(Shutdown::Write);
        }
    }

    /// Closes all links, and closes new ones immediately until [`Self::heal`] is called.
    pub fn cut(&self) {
        self.shared.cut(true);
    }

    /// Restores normal forwarding.
    pub fn heal(&self) {
        let mut state = self.shared.state.lock().unwrap();
        (state.to_target, state.from_target, state.is_cut) = (Flow::Forward, Flow::Forward, false);
        drop(state);
        self.shared.changed.notify_all();
    }

    /// Closes all current links. A relay that is cut stays so.
    pub fn close_links(&self) {
        let is_cut = self.shared.state.lock().unwrap().is_cut;
        self.shared.cut(is_cut);
    }

    /// Closes all current links, but accepts new ones.
    pub fn drop_links(&self) {
        self.shared.cut(false);
    }
}

impl Drop for FaultyRelay {
    fn drop(&mut self) {
        self.shared.state.lock().unwrap().should_stop = true;
        self.shared.cut(true);
        // Wake the accept thread, so that it sees the stop flag.
        let _ = TcpStream::connect(self.addr);
    }
}

impl Shared {
    fn cut(&self, keep_refusing: bool) {
        let mut state = self.state.lock().unwrap();
        (state.is_cut, state.hides_closes) = (keep_refusing, false);
        for side in state.links.drain(..).flatten() {
            let _ = side.shutdown(Shutdown::Both);
        }
        drop(state);
        self.changed.notify_all();
    }

    fn connect(self: &Arc<Self>, from: &TcpStream) {
        let mut state = self.state.lock().unwrap();
        if let Some(count) = &mut state.unanswered {
            *count += 1;
            return state.silent.extend(from.try_clone());
        }
        let (target, vanish_count) = (state.target, state.vanish_count);
        drop(state);
        let Ok(to) = TcpStream::connect_timeout(&target, CONNECT_TIMEOUT) else { return };
        let _ = (from.set_nodelay(true), to.set_nodelay(true));
        let mut state = self.state.lock().unwrap();
        if state.is_cut || state.target != target {
            return;
        }
        let copies = |side: &TcpStream| [side.try_clone(), side.try_clone(), side.try_clone()];
        let ([Ok(from_1), Ok(from_2), Ok(from_3)], [Ok(to_1), Ok(to_2), Ok(to_3)]) = (copies(from), copies(&to)) else {
            return;
        };
        state.links.push([from_3, to_3]);
        drop(state);
        let (there, back) = (Arc::clone(self), Arc::clone(self));
        std::thread::spawn(move || there.forward(from_1, to_1, Direction::ToTarget, vanish_count));
        std::thread::spawn(move || back.forward(to_2, from_2, Direction::FromTarget, vanish_count));
    }

    fn forward(&self, mut from: TcpStream, mut to: TcpStream, direction: Direction, vanish_count: u64) {
        let is_silent = || self.state.lock().unwrap().vanish_count != vanish_count;
        let mut buffer = [0u8; 16 * 1024];
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            let flow = self.flow(direction);
            if let Flow::Slow(delay) = flow {
                std::thread::sleep(delay);
            }
            if let (Some(tap), Direction::FromTarget) = (&self.tap, direction) {
                tap.inspect(&mut buffer[..read]);
            }
            if flow != Flow::Discard && !is_silent() && to.write_all(&buffer[..read]).is_err() {
                break;
            }
        }
        if is_silent() {
            return self.state.lock().unwrap().silent.extend([from, to]);
        }
        drop(self.changed.wait_while(self.state.lock().unwrap(), |state| state.hides_closes));
        let _ = (to.shutdown(Shutdown::Both), from.shutdown(Shutdown::Both));
        let mut state = self.state.lock().unwrap();
        state.links.retain(|[side, _]| side.peer_addr().is_ok());
    }

    /// Returns the current flow for this direction. Blocks while traffic is being buffered.
    fn flow(&self, direction: Direction) -> Flow {
        let mut state = self.state.lock().unwrap();
        loop {
            let flow = if direction == Direction::ToTarget { state.to_target } else { state.from_target };
            if state.should_stop || state.is_cut {
                return Flow::Discard;
            }
            if flow != Flow::Buffer {
                return flow;
            }
            state = self.changed.wait(state).unwrap();
        }
    }
}
