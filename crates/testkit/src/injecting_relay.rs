//! A TCP relay that injects a prepared reply, to simulate a broken or hostile upstream.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The relay answers requests that contain this marker with the prepared reply.
pub const TRIGGER: &[u8] = b"please-meddle";

pub struct InjectingRelay {
    addr: SocketAddr,
    should_stop: Arc<AtomicBool>,
}

impl InjectingRelay {
    /// Starts a relay to `target`. A request that contains [`TRIGGER`] is not forwarded: the relay replies with `answer`, and then closes
    /// the connection if `close` is set.
    pub fn start(target: SocketAddr, answer: Vec<u8>, close: bool) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let should_stop = Arc::new(AtomicBool::new(false));
        let answer = Arc::new(answer);
        std::thread::spawn({
            let should_stop = Arc::clone(&should_stop);
            move || {
                for client in listener.incoming() {
                    if should_stop.load(Ordering::SeqCst) {
                        return;
                    }
                    let (Ok(client), Ok(server)) = (client, TcpStream::connect(target)) else { continue };
                    forward_requests(&client, &server, &answer, close);
                    forward_replies(&server, &client);
                }
            }
        });
        Self { addr, should_stop }
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.addr)
    }
}

impl Drop for InjectingRelay {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::SeqCst);
        let _ = TcpStream::connect(self.addr);
    }
}

fn forward_requests(client: &TcpStream, server: &TcpStream, answer: &Arc<Vec<u8>>, close: bool) {
    let (mut client, mut server) = (client.try_clone().unwrap(), server.try_clone().unwrap());
    let answer = Arc::clone(answer);
    std::thread::spawn(move || {
        let mut buffer = [0u8; 64 * 1024];
        while let Ok(read @ 1..) = client.read(&mut buffer) {
            let bytes = &buffer[..read];
            if bytes.windows(TRIGGER.len()).any(|part| part == TRIGGER) {
                let _ = client.write_all(&answer);
                if close {
                    let _ = client.shutdown(Shutdown::Both);
                }
            } else if server.write_all(bytes).is_err() {
                break;
            }
        }
        let _ = server.shutdown(Shutdown::Both);
    });
}

fn forward_replies(server: &TcpStream, client: &TcpStream) {
    let (mut server, mut client) = (server.try_clone().unwrap(), client.try_clone().unwrap());
    std::thread::spawn(move || {
        let mut buffer = [0u8; 64 * 1024];
        while let Ok(read @ 1..) = server.read(&mut buffer) {
            if client.write_all(&buffer[..read]).is_err() {
                break;
            }
        }
        let _ = client.shutdown(Shutdown::Both);
    });
}
