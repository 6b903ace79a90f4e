//! A round-robin TCP balancer, which knows when it has closed connections.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Instant;

#[derive(Default)]
struct State {
    /// The next connection goes to the first.
    targets: Vec<SocketAddr>,
    /// The clients' ends of the open connections.
    clients: Vec<Arc<TcpStream>>,
    last_closed_at: Option<Instant>,
    should_stop: bool,
}

pub struct Balancer {
    addr: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl Balancer {
    pub fn start(targets: &[SocketAddr]) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let state = Arc::new(Mutex::new(State { targets: targets.to_vec(), ..State::default() }));
        let balancer = Self { addr: listener.local_addr().unwrap(), state: Arc::clone(&state) };
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if state.lock().unwrap().should_stop {
                    return;
                }
                connect(Arc::new(client), &state);
            }
        });
        balancer
    }

    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Open connections stay where they are.
    pub fn set_targets(&self, targets: &[SocketAddr]) {
        self.state.lock().unwrap().targets = targets.to_vec();
    }

    /// Closes about half of the connections. That moves a client that has only one to the other node.
    pub fn rebalance(&self) {
        let mut state = self.state.lock().unwrap();
        for client in state.clients.iter().filter(|_| fastrand::bool()) {
            let _ = client.shutdown(Shutdown::Both);
        }
        state.last_closed_at = Some(Instant::now());
    }

    /// Whether any connection has ended since then, whichever side closed it.
    pub fn has_closed_since(&self, time: Instant) -> bool {
        self.state.lock().unwrap().last_closed_at.is_some_and(|closed_at| closed_at >= time)
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.state.lock().unwrap().should_stop = true;
        // Wakes the thread that accepts.
        let _ = TcpStream::connect(self.addr);
    }
}

fn connect(client: Arc<TcpStream>, state: &Arc<Mutex<State>>) {
    let mut locked = state.lock().unwrap();
    locked.targets.rotate_left(1);
    let Ok(server) = TcpStream::connect(locked.targets[0]).map(Arc::new) else { return };
    locked.clients.push(Arc::clone(&client));
    for (from, to) in [(Arc::clone(&client), Arc::clone(&server)), (server, client)] {
        let state = Arc::clone(state);
        std::thread::spawn(move || {
            forward(&from, &to);
            let mut state = state.lock().unwrap();
            state.last_closed_at = Some(Instant::now());
            state.clients.retain(|client| !Arc::ptr_eq(client, &from));
            let _ = to.shutdown(Shutdown::Both);
        });
    }
}

fn forward(mut from: &TcpStream, mut to: &TcpStream) {
    let _ = to.set_nodelay(true);
    let mut buffer = [0; 16 * 1024];
    while let Ok(read @ 1..) = from.read(&mut buffer) {
        if to.write_all(&buffer[..read]).is_err() {
            return;
        }
    }
}
