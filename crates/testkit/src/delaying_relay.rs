//! A TCP relay that, on demand, drops or delays requests that contain a marker, or drops the replies on their connection.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};

/// How the relay treats a request that contains the marker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Intercept {
    /// Forward the request.
    Forward,
    /// Drop the request and all later ones on its connection.
    DropRequest,
    /// Delay the request until the test delivers it, even if its sender disconnects meanwhile.
    DelayRequest,
    /// Forward the request, but drop all further replies on its connection.
    DropReplies,
}

pub struct DelayingRelay {
    addr: SocketAddr,
    state: Arc<State>,
}

struct State {
    marker: Vec<u8>,
    intercept: Mutex<Intercept>,
    intercepted: AtomicUsize,
    connections: Mutex<Vec<TcpStream>>,
    should_stop: AtomicBool,
    is_refusing: AtomicBool,
    /// The number of connections with delayed requests that the server has closed.
    closed_by_server: AtomicUsize,
    /// The number of connections whose delayed requests have been delivered or rejected.
    delivered: AtomicUsize,
    may_deliver: Mutex<bool>,
    deliver_signal: Condvar,
}

impl DelayingRelay {
    /// Starts a relay to `target`, which forwards everything until the test sets an interception mode.
    pub fn start(target: SocketAddr, marker: &[u8]) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let state = Arc::new(State {
            marker: marker.to_vec(),
            intercept: Mutex::new(Intercept::Forward),
            intercepted: AtomicUsize::new(0),
            connections: Mutex::default(),
            should_stop: AtomicBool::new(false),
            is_refusing: AtomicBool::new(false),
            closed_by_server: AtomicUsize::new(0),
            delivered: AtomicUsize::new(0),
            may_deliver: Mutex::new(false),
            deliver_signal: Condvar::new(),
        });
        std::thread::spawn({
            let state = Arc::clone(&state);
            move || {
                for client in listener.incoming() {
                    if state.should_stop.load(Ordering::SeqCst) {
                        return;
                    }
                    if state.is_refusing.load(Ordering::SeqCst) {
                        continue;
                    }
                    let (Ok(client), Ok(server)) = (client, TcpStream::connect(target)) else { continue };
                    state.connections.lock().unwrap().push(client.try_clone().unwrap());
                    let drops_replies = Arc::new(AtomicBool::new(false));
                    forward_requests(&client, &server, &state, &drops_replies);
                    forward_replies(&server, &client, &drops_replies);
                }
            }
        });
        Self { addr, state }
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.addr)
    }

    pub fn set_intercept(&self, hold: Intercept) {
        *self.state.intercept.lock().unwrap() = hold;
    }

    /// Returns how many requests with the marker have been intercepted.
    pub fn intercepted_count(&self) -> usize {
        self.state.intercepted.load(Ordering::SeqCst)
    }

    /// Sends the delayed requests to the server.
    pub fn deliver_delayed(&self) {
        *self.state.may_deliver.lock().unwrap() = true;
        self.state.deliver_signal.notify_all();
    }

    /// Returns the number of connections whose delayed requests have run or met a closed connection.
    pub fn delivered_count(&self) -> usize {
        self.state.delivered.load(Ordering::SeqCst)
    }

    /// Returns the number of connections with delayed requests that the server has closed.
    pub fn closed_by_server_count(&self) -> usize {
        self.state.closed_by_server.load(Ordering::SeqCst)
    }

    /// Sets whether new connections are closed immediately.
    pub fn set_refusing(&self, is_refusing: bool) {
        self.state.is_refusing.store(is_refusing, Ordering::SeqCst);
    }

    /// Closes the Lockgate side of every connection. New connections are still accepted.
    pub fn close_connections(&self) {
        for connection in self.state.connections.lock().unwrap().drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for DelayingRelay {
    fn drop(&mut self) {
        self.state.should_stop.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.addr);
        self.deliver_delayed();
    }
}

fn forward_requests(client: &TcpStream, server: &TcpStream, state: &Arc<State>, drops_replies: &Arc<AtomicBool>) {
    let (mut client, mut server) = (client.try_clone().unwrap(), server.try_clone().unwrap());
    let (state, drops_replies) = (Arc::clone(state), Arc::clone(drops_replies));
    std::thread::spawn(move || {
        let mut buffer = [0u8; 64 * 1024];
        let mut is_dropping = false;
        let mut delayed = Vec::new();
        while let Ok(read @ 1..) = client.read(&mut buffer) {
            let bytes = &buffer[..read];
            let has_marker = bytes.windows(state.marker.len()).any(|part| part == state.marker);
            let hold = if has_marker { *state.intercept.lock().unwrap() } else { Intercept::Forward };
            if hold == Intercept::DelayRequest || !delayed.is_empty() {
                if delayed.is_empty() {
                    state.intercepted.fetch_add(1, Ordering::SeqCst);
                    watch_for_close(&server, &state);
                }
                delayed.extend_from_slice(bytes);
                continue;
            }
            // Set the flags before forwarding, so that no reply gets through.
            is_dropping |= hold == Intercept::DropRequest;
            if hold == Intercept::DropReplies {
                drops_replies.store(true, Ordering::SeqCst);
            }
            // Requests that follow a dropped one on the same connection are dropped too.
            if !is_dropping && server.write_all(bytes).is_err() {
                break;
            }
            if hold != Intercept::Forward {
                state.intercepted.fetch_add(1, Ordering::SeqCst);
            }
        }
        if delayed.is_empty() {
            let _ = server.shutdown(Shutdown::Both);
            return;
        }
        drop(state.deliver_signal.wait_while(state.may_deliver.lock().unwrap(), |may_deliver| !*may_deliver).unwrap());
        let _ = (server.write_all(&delayed), server.shutdown(Shutdown::Write));
        // The server closes the connection only after it has read all requests.
        while let Ok(1..) = server.read(&mut buffer) {}
        state.delivered.fetch_add(1, Ordering::SeqCst);
    });
}

/// Spawns a thread that counts the connection in `state` once the server closes it.
fn watch_for_close(server: &TcpStream, state: &Arc<State>) {
    let (server, state) = (server.try_clone().unwrap(), Arc::clone(state));
    std::thread::spawn(move || {
        while matches!(server.peek(&mut [0]), Ok(1..)) {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        state.closed_by_server.fetch_add(1, Ordering::SeqCst);
    });
}

fn forward_replies(server: &TcpStream, client: &TcpStream, drops_replies: &Arc<AtomicBool>) {
    let (mut server, mut client) = (server.try_clone().unwrap(), client.try_clone().unwrap());
    let drops_replies = Arc::clone(drops_replies);
    std::thread::spawn(move || {
        let mut buffer = [0u8; 64 * 1024];
        while let Ok(read @ 1..) = server.read(&mut buffer) {
            if !drops_replies.load(Ordering::SeqCst) && client.write_all(&buffer[..read]).is_err() {
                break;
            }
        }
        let _ = client.shutdown(Shutdown::Both);
    });
}
