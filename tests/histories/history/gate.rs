//! A fault-injecting TCP relay. It can close links, and delay, buffer or drop their traffic in one or both directions.

use super::tap::Tap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// What the relay does with the bytes in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    Passes,
    /// Forward after this delay.
    Slow(Duration),
    /// Buffer until the flow changes.
    Held,
    /// Drop the bytes. The link must be closed afterwards, because TCP never delivers a stream with gaps.
    Lost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// From the connecting side to the target.
    There,
    Back,
    Both,
}

struct State {
    target: SocketAddr,
    there: Flow,
    back: Flow,
    is_cut: bool,
    is_over: bool,
    /// Whether a close of one end is hidden from the other.
    hides_ends: bool,
    links: Vec<[TcpStream; 2]>,
}

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    tap: Option<Arc<Tap>>,
}

/// A fault-injecting relay in front of one listener.
pub struct Gate {
    addr: SocketAddr,
    shared: Arc<Shared>,
}

/// A connection to the target that takes longer than this counts as refused.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl Gate {
    pub fn before(target: SocketAddr) -> Self {
        Self::start(target, None)
    }

    /// Starts a relay whose replies pass through `tap`.
    pub fn tapped(target: SocketAddr, tap: &Arc<Tap>) -> Self {
        let gate = Self::start(target, Some(Arc::clone(tap)));
        tap.replace(target.port(), gate.addr.port());
        gate
    }

    fn start(target: SocketAddr, tap: Option<Arc<Tap>>) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let state = State {
            target,
            there: Flow::Passes,
            back: Flow::Passes,
            is_cut: false,
            is_over: false,
            hides_ends: false,
            links: Vec::new(),
        };
        let shared = Arc::new(Shared { state: Mutex::new(state), changed: Condvar::new(), tap });
        std::thread::spawn({
            let shared = Arc::clone(&shared);
            move || {
                for from in listener.incoming() {
                    if shared.state.lock().unwrap().is_over {
                        return;
                    }
                    let Ok(from) = from else { continue };
                    let shared = Arc::clone(&shared);
                    // Connecting can take long during a network fault, so use a separate thread.
                    std::thread::spawn(move || shared.link(&from));
                }
            }
        });
        Self { addr, shared }
    }

    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Sets the target of new links.
    pub fn lead_to(&self, target: SocketAddr) {
        self.shared.state.lock().unwrap().target = target;
    }

    pub fn set(&self, way: Way, flow: Flow) {
        let mut state = self.shared.state.lock().unwrap();
        if way != Way::Back {
            state.there = flow;
        }
        if way != Way::There {
            state.back = flow;
        }
        drop(state);
        self.shared.changed.notify_all();
    }

    /// Drops all bytes and FINs until [`Self::cut`] is called.
    pub fn black_hole(&self) {
        self.shared.state.lock().unwrap().hides_ends = true;
        self.set(Way::Both, Flow::Lost);
    }

    /// Sends a FIN in this direction on every link. The other direction stays open until [`Self::cut`] is called.
    pub fn half_close(&self, way: Way) {
        let mut state = self.shared.state.lock().unwrap();
        state.hides_ends = true;
        for [from, to] in &state.links {
            let _ = if way == Way::There { to } else { from }.shutdown(Shutdown::Write);
        }
    }

    /// Closes all links, and closes new ones immediately until [`Self::heal`] is called.
    pub fn cut(&self) {
        self.shared.cut(true);
    }

    /// Restores normal forwarding.
    pub fn heal(&self) {
        let mut state = self.shared.state.lock().unwrap();
        (state.there, state.back, state.is_cut) = (Flow::Passes, Flow::Passes, false);
        drop(state);
        self.shared.changed.notify_all();
    }

    /// Closes all current links, but accepts new ones.
    pub fn drop_links(&self) {
        self.shared.cut(false);
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.shared.state.lock().unwrap().is_over = true;
        self.shared.cut(true);
        // Wake the accept thread, so that it sees the stop flag.
        let _ = TcpStream::connect(self.addr);
    }
}

impl Shared {
    fn cut(&self, stays: bool) {
        let mut state = self.state.lock().unwrap();
        (state.is_cut, state.hides_ends) = (stays, false);
        for side in state.links.drain(..).flatten() {
            let _ = side.shutdown(Shutdown::Both);
        }
        drop(state);
        self.changed.notify_all();
    }

    fn link(self: &Arc<Self>, from: &TcpStream) {
        let target = self.state.lock().unwrap().target;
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
        std::thread::spawn(move || there.pass(from_1, to_1, Way::There));
        std::thread::spawn(move || back.pass(to_2, from_2, Way::Back));
    }

    fn pass(&self, mut from: TcpStream, mut to: TcpStream, way: Way) {
        let mut buffer = [0u8; 16 * 1024];
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            let flow = self.flow(way);
            if let Flow::Slow(delay) = flow {
                std::thread::sleep(delay);
            }
            if let (Some(tap), Way::Back) = (&self.tap, way) {
                tap.pass(&mut buffer[..read]);
            }
            if flow != Flow::Lost && to.write_all(&buffer[..read]).is_err() {
                break;
            }
        }
        drop(self.changed.wait_while(self.state.lock().unwrap(), |state| state.hides_ends));
        let _ = (to.shutdown(Shutdown::Both), from.shutdown(Shutdown::Both));
        let mut state = self.state.lock().unwrap();
        state.links.retain(|[side, _]| side.peer_addr().is_ok());
    }

    /// Returns the current flow for this direction. Blocks while traffic is being buffered.
    fn flow(&self, way: Way) -> Flow {
        let mut state = self.state.lock().unwrap();
        loop {
            let flow = if way == Way::There { state.there } else { state.back };
            if state.is_over || state.is_cut {
                return Flow::Lost;
            }
            if flow != Flow::Held {
                return flow;
            }
            state = self.changed.wait(state).unwrap();
        }
    }
}
