//! A TCP relay that distributes connections round-robin over several nodes and counts the clients' lock attempts.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub struct Relay {
    addr: SocketAddr,
    should_stop: Arc<AtomicBool>,
    lock_attempts: Arc<AtomicUsize>,
    /// If set, all new connections go to this address.
    override_target: Arc<Mutex<Option<SocketAddr>>>,
    reply_delay: Arc<Mutex<Duration>>,
}

impl Relay {
    /// Starts a relay to `targets`. The first connection goes to the first target.
    pub fn start(targets: Vec<SocketAddr>) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let (should_stop, lock_attempts) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let override_target = Arc::new(Mutex::new(None));
        let reply_delay = Arc::default();
        std::thread::spawn({
            let reply_delay = Arc::clone(&reply_delay);
            let (should_stop, lock_attempts, override_target) =
                (Arc::clone(&should_stop), Arc::clone(&lock_attempts), Arc::clone(&override_target));
            move || {
                for (client, target) in listener.incoming().zip(targets.into_iter().cycle()) {
                    if should_stop.load(Ordering::SeqCst) {
                        return;
                    }
                    let target = override_target.lock().unwrap().unwrap_or(target);
                    let (Ok(client), Ok(server)) = (client, TcpStream::connect(target)) else { continue };
                    forward(&client, &server, Some(Arc::clone(&lock_attempts)), Arc::default());
                    forward(&server, &client, None, Arc::clone(&reply_delay));
                }
            }
        });
        Self { addr, should_stop, lock_attempts, override_target, reply_delay }
    }

    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Sends new connections to `target`. Existing connections are not affected.
    pub fn redirect_to(&self, target: SocketAddr) {
        *self.override_target.lock().unwrap() = Some(target);
    }

    pub fn delay_replies(&self, delay: Duration) {
        *self.reply_delay.lock().unwrap() = delay;
    }

    /// Returns how many `SET … NX` commands, or equivalent scripts, the clients have sent.
    pub fn lock_attempts(&self) -> usize {
        self.lock_attempts.load(Ordering::SeqCst)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::SeqCst);
        // Wake the accept thread, so that it sees the stop flag.
        let _ = TcpStream::connect(self.addr);
    }
}

/// Byte patterns that identify a lock attempt: the `NX` argument in lower case, and the digest of the acquire script of npm's redlock.
const ATTEMPT_PATTERNS: [&[u8]; 2] = [b"\r\n$2\r\nnx\r\n", b"\r\n96da70f7716f27d278a5218544df37fd8b0a5e4c\r\n"];

fn forward(from: &TcpStream, to: &TcpStream, lock_attempts: Option<Arc<AtomicUsize>>, delay: Arc<Mutex<Duration>>) {
    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    to.set_nodelay(true).unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0u8; 16 * 1024];
        // The end of the previous read, kept to find a pattern that spans two reads.
        let mut tails = ATTEMPT_PATTERNS.map(|_| Vec::new());
        while let Ok(read @ 1..) = from.read(&mut buffer) {
            if let Some(lock_attempts) = &lock_attempts {
                for (pattern, tail) in ATTEMPT_PATTERNS.iter().zip(&mut tails) {
                    tail.extend(buffer[..read].iter().map(u8::to_ascii_lowercase));
                    let found = tail.windows(pattern.len()).filter(|window| window == pattern).count();
                    lock_attempts.fetch_add(found, Ordering::SeqCst);
                    tail.drain(..tail.len().saturating_sub(pattern.len() - 1));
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
