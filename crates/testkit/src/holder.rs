//! A TCP relay that, on demand, drops or delays requests that contain a marker, or drops the replies on their connection.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};

/// How the relay treats a request that contains the marker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// Forward the request.
    Nothing,
    /// Drop the request and all later ones on its connection.
    Request,
    /// Delay the request until the test delivers it, even if its sender disconnects meanwhile.
    Later,
    /// Forward the request, but drop all further replies on its connection.
    Replies,
}

pub struct Holder {
    addr: SocketAddr,
    state: Arc<State>,
}

struct State {
    word: Vec<u8>,
    hold: Mutex<Hold>,
    held: AtomicUsize,
    connections: Mutex<Vec<TcpStream>>,
    over: AtomicBool,
    is_shut: AtomicBool,
    /// The number of connections with delayed requests that the server has closed.
    ended: AtomicUsize,
    /// The number of connections whose delayed requests have been delivered or rejected.
    late: AtomicUsize,
    may_go: Mutex<bool>,
    goes: Condvar,
}

impl Holder {
    /// Starts a relay to `target`, which forwards everything until the test sets an interception mode.
    pub fn before(target: SocketAddr, word: &[u8]) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let state = Arc::new(State {
            word: word.to_vec(),
            hold: Mutex::new(Hold::Nothing),
            held: AtomicUsize::new(0),
            connections: Mutex::default(),
            over: AtomicBool::new(false),
            is_shut: AtomicBool::new(false),
            ended: AtomicUsize::new(0),
            late: AtomicUsize::new(0),
            may_go: Mutex::new(false),
            goes: Condvar::new(),
        });
        std::thread::spawn({
            let state = Arc::clone(&state);
            move || {
                for client in listener.incoming() {
                    if state.over.load(Ordering::SeqCst) {
                        return;
                    }
                    if state.is_shut.load(Ordering::SeqCst) {
                        continue;
                    }
                    let (Ok(client), Ok(server)) = (client, TcpStream::connect(target)) else { continue };
                    state.connections.lock().unwrap().push(client.try_clone().unwrap());
                    let is_mute = Arc::new(AtomicBool::new(false));
                    requests(&client, &server, &state, &is_mute);
                    replies(&server, &client, &is_mute);
                }
            }
        });
        Self { addr, state }
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.addr)
    }

    pub fn hold(&self, hold: Hold) {
        *self.state.hold.lock().unwrap() = hold;
    }

    /// Returns how many requests with the marker have been intercepted.
    pub fn held(&self) -> usize {
        self.state.held.load(Ordering::SeqCst)
    }

    /// Sends the delayed requests to the server.
    pub fn let_go(&self) {
        *self.state.may_go.lock().unwrap() = true;
        self.state.goes.notify_all();
    }

    /// Returns the number of connections whose delayed requests have run or met a closed connection.
    pub fn late(&self) -> usize {
        self.state.late.load(Ordering::SeqCst)
    }

    /// Returns the number of connections with delayed requests that the server has closed.
    pub fn ended(&self) -> usize {
        self.state.ended.load(Ordering::SeqCst)
    }

    /// Sets whether new connections are closed immediately.
    pub fn shut(&self, is_shut: bool) {
        self.state.is_shut.store(is_shut, Ordering::SeqCst);
    }

    /// Closes the Lockgate side of every connection. New connections are still accepted.
    pub fn cut(&self) {
        for connection in self.state.connections.lock().unwrap().drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.state.over.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.addr);
        self.let_go();
    }
}

fn requests(client: &TcpStream, server: &TcpStream, state: &Arc<State>, is_mute: &Arc<AtomicBool>) {
    let (mut client, mut server) = (client.try_clone().unwrap(), server.try_clone().unwrap());
    let (state, is_mute) = (Arc::clone(state), Arc::clone(is_mute));
    std::thread::spawn(move || {
        let mut buffer = [0u8; 64 * 1024];
        let mut is_held = false;
        let mut kept = Vec::new();
        while let Ok(read @ 1..) = client.read(&mut buffer) {
            let bytes = &buffer[..read];
            let has_word = bytes.windows(state.word.len()).any(|part| part == state.word);
            let hold = if has_word { *state.hold.lock().unwrap() } else { Hold::Nothing };
            if hold == Hold::Later || !kept.is_empty() {
                if kept.is_empty() {
                    state.held.fetch_add(1, Ordering::SeqCst);
                    await_end(&server, &state);
                }
                kept.extend_from_slice(bytes);
                continue;
            }
            // Set the flags before forwarding, so that no reply gets through.
            is_held |= hold == Hold::Request;
            if hold == Hold::Replies {
                is_mute.store(true, Ordering::SeqCst);
            }
            // Requests that follow a dropped one on the same connection are dropped too.
            if !is_held && server.write_all(bytes).is_err() {
                break;
            }
            if hold != Hold::Nothing {
                state.held.fetch_add(1, Ordering::SeqCst);
            }
        }
        if kept.is_empty() {
            let _ = server.shutdown(Shutdown::Both);
            return;
        }
        drop(state.goes.wait_while(state.may_go.lock().unwrap(), |may_go| !*may_go).unwrap());
        let _ = (server.write_all(&kept), server.shutdown(Shutdown::Write));
        // The server closes the connection only after it has read all requests.
        while let Ok(1..) = server.read(&mut buffer) {}
        state.late.fetch_add(1, Ordering::SeqCst);
    });
}

/// Spawns a thread that counts the connection in `state` once the server closes it.
fn await_end(server: &TcpStream, state: &Arc<State>) {
    let (server, state) = (server.try_clone().unwrap(), Arc::clone(state));
    std::thread::spawn(move || {
        while matches!(server.peek(&mut [0]), Ok(1..)) {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        state.ended.fetch_add(1, Ordering::SeqCst);
    });
}

fn replies(server: &TcpStream, client: &TcpStream, is_mute: &Arc<AtomicBool>) {
    let (mut server, mut client) = (server.try_clone().unwrap(), client.try_clone().unwrap());
    let is_mute = Arc::clone(is_mute);
    std::thread::spawn(move || {
        let mut buffer = [0u8; 64 * 1024];
        while let Ok(read @ 1..) = server.read(&mut buffer) {
            if !is_mute.load(Ordering::SeqCst) && client.write_all(&buffer[..read]).is_err() {
                break;
            }
        }
        let _ = client.shutdown(Shutdown::Both);
    });
}
