//! A TCP relay that splits each stream into small writes, so that the reader sees frames split at arbitrary positions.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

/// How a stream is split.
#[derive(Clone, Copy, Debug)]
pub enum Pieces {
    /// Split after every byte. This applies only to the start of each read, because the long replies at connection setup would be slow and
    /// add no coverage.
    Single,
    /// Chunks of 1 to 40 bytes, chosen by this seed.
    Random(u64),
}

pub struct Chopper {
    addr: SocketAddr,
    over: Arc<AtomicBool>,
    accepts: Option<JoinHandle<()>>,
}

impl Chopper {
    pub fn before(target: SocketAddr, pieces: Pieces) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let over = Arc::new(AtomicBool::new(false));
        let accepts = std::thread::spawn({
            let over = Arc::clone(&over);
            let streams = AtomicU64::new(0);
            move || {
                for client in listener.incoming() {
                    if over.load(Ordering::SeqCst) {
                        return;
                    }
                    let (Ok(client), Ok(server)) = (client, TcpStream::connect(target)) else { continue };
                    let number = streams.fetch_add(2, Ordering::SeqCst);
                    relay(&client, &server, Dice::new(pieces, number));
                    relay(&server, &client, Dice::new(pieces, number + 1));
                }
            }
        });
        Self { addr, over, accepts: Some(accepts) }
    }

    pub fn addr(&self) -> SocketAddr {
        self.addr
    }
}

impl Drop for Chopper {
    fn drop(&mut self) {
        self.over.store(true, Ordering::SeqCst);
        // Wake the accept thread, so that it sees the stop flag.
        let _ = TcpStream::connect(self.addr);
        if let Some(accepts) = self.accepts.take() {
            let _ = accepts.join();
        }
    }
}

/// Forwards one direction on a new thread. EOF is forwarded as a half-close.
fn relay(from: &TcpStream, to: &TcpStream, mut dice: Dice) {
    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    to.set_nodelay(true).unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0u8; 16 * 1024];
        loop {
            let read = match from.read(&mut buffer) {
                Ok(0) | Err(_) => break,
                Ok(n) => n,
            };
            let mut rest = &buffer[..read];
            while !rest.is_empty() {
                let (piece, more) = rest.split_at(dice.piece(read - rest.len()).min(rest.len()));
                if to.write_all(piece).is_err() {
                    // The receiver has closed. Keep draining the sender, because closing now would discard the data still in flight in the
                    // other direction.
                    while from.read(&mut buffer).is_ok_and(|n| n > 0) {}
                    return;
                }
                if dice.pauses() {
                    // Sleep to let the reader run. A yield would cost a whole time slice on a busy machine.
                    std::thread::sleep(std::time::Duration::from_micros(1));
                }
                rest = more;
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}

/// A per-stream xorshift generator, so that a seed always splits a stream at the same positions.
struct Dice {
    pieces: Pieces,
    state: u64,
}

/// How many bytes at the start of each read are split finely.
const SINGLE_MAX: usize = 600;

impl Dice {
    fn new(pieces: Pieces, stream: u64) -> Self {
        let seed = match pieces {
            Pieces::Single => 1,
            Pieces::Random(seed) => seed,
        };
        Self { pieces, state: (seed ^ (stream + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15)) | 1 }
    }

    fn next(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state
    }

    /// Returns the length of the next chunk, which starts `at` bytes into the current read.
    fn piece(&mut self, at: usize) -> usize {
        match self.pieces {
            Pieces::Single if at < SINGLE_MAX => 1,
            // Split long replies less often, to keep the test fast.
            _ if at >= SINGLE_MAX => 1 + (self.next() % 2000) as usize,
            _ => 1 + (self.next() % 40) as usize,
        }
    }

    fn pauses(&mut self) -> bool {
        self.next().is_multiple_of(3)
    }
}
