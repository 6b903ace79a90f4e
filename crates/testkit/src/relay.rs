//! A TCP relay that distributes connections round-robin over several nodes and counts the clients' lock attempts.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub struct Relay {
    addr: SocketAddr,
    over: Arc<AtomicBool>,
    tries: Arc<AtomicUsize>,
    /// If set, all new connections go to this address.
    instead: Arc<Mutex<Option<SocketAddr>>>,
    reply_delay: Arc<Mutex<Duration>>,
}

impl Relay {
    /// Starts a relay to `targets`. The first connection goes to the first target.
    pub fn before(targets: Vec<SocketAddr>) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let (over, tries) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let instead = Arc::new(Mutex::new(None));
        let reply_delay = Arc::default();
        std::thread::spawn({
            let reply_delay = Arc::clone(&reply_delay);
            let (over, tries, instead) = (Arc::clone(&over), Arc::clone(&tries), Arc::clone(&instead));
            move || {
                for (client, target) in listener.incoming().zip(targets.into_iter().cycle()) {
                    if over.load(Ordering::SeqCst) {
                        return;
                    }
                    let target = instead.lock().unwrap().unwrap_or(target);
                    let (Ok(client), Ok(server)) = (client, TcpStream::connect(target)) else { continue };
                    pass(&client, &server, Some(Arc::clone(&tries)), Arc::default());
                    pass(&server, &client, None, Arc::clone(&reply_delay));
                }
            }
        });
        Self { addr, over, tries, instead, reply_delay }
    }

    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Sends new connections to `target`. Existing connections are not affected.
    pub fn turns_to(&self, target: SocketAddr) {
        *self.instead.lock().unwrap() = Some(target);
    }

    pub fn delay_replies(&self, delay: Duration) {
        *self.reply_delay.lock().unwrap() = delay;
    }

    /// Returns how many `SET … NX` commands, or equivalent scripts, the clients have sent.
    pub fn tries(&self) -> usize {
        self.tries.load(Ordering::SeqCst)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.over.store(true, Ordering::SeqCst);
        // Wake the accept thread, so that it sees the stop flag.
        let _ = TcpStream::connect(self.addr);
    }
}

/// Byte patterns that identify a lock attempt: the `NX` argument in lower case, and the digest of the acquire script of npm's redlock.
const TRIES: [&[u8]; 2] = [b"\r\n$2\r\nnx\r\n", b"\r\n96da70f7716f27d278a5218544df37fd8b0a5e4c\r\n"];

fn pass(from: &TcpStream, to: &TcpStream, tries: Option<Arc<AtomicUsize>>, delay: Arc<Mutex<Duration>>) {
    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    to.set_nodelay(true).unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0u8; 16 * 1024];
        // The end of the previous read, kept to find a pattern that spans two reads.
        let mut tails = TRIES.map(|_| Vec::new());
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            if let Some(tries) = &tries {
                for (what, tail) in TRIES.iter().zip(&mut tails) {
                    tail.extend(buffer[..read].iter().map(u8::to_ascii_lowercase));
                    let found = tail.windows(what.len()).filter(|window| window == what).count();
                    tries.fetch_add(found, Ordering::SeqCst);
                    tail.drain(..tail.len().saturating_sub(what.len() - 1));
                }
            }
            let pause = *delay.lock().unwrap();
            std::thread::sleep(pause);
            if to.write_all(&buffer[..read]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}
