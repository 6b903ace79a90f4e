//! A TCP relay that splits each stream into small writes, so that the reader sees frames split at arbitrary positions.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

/// How a stream is split.
#[derive(Clone, Copy, Debug)]
pub enum Chunking {
    /// Split after every byte. This applies only to the start of each read, because the long replies at connection setup would be slow and
    /// add no coverage.
    Single,
    /// Chunks of 1 to 40 bytes, chosen by this seed.
    Random(u64),
}

pub struct SplittingRelay {
    addr: SocketAddr,
    should_stop: Arc<AtomicBool>,
    accept_thread: Option<JoinHandle<()>>,
}

/// How the requests with long replies begin that Lockgate sends when it starts or opens a link.
pub const STARTUP_REQUESTS: &[&[u8]] = &[
    b"*1\r\n$7\r\nCOMMAND\r\n",
    b"*2\r\n$4\r\nINFO\r\n$6\r\nserver\r\n",
    b"*2\r\n$6\r\nCLIENT\r\n$2\r\nID\r\n*2\r\n$4\r\nINFO\r\n$6\r\nserver\r\n",
];

impl SplittingRelay {
    pub fn start(target: SocketAddr, chunking: Chunking) -> Self {
        Self::start_except(target, chunking, &[])
    }

    /// Like [`Self::start`], but after a read that begins with one of `exempt`, replies pass unsplit until the next request.
    pub fn start_except(target: SocketAddr, chunking: Chunking, exempt: &'static [&'static [u8]]) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let should_stop = Arc::new(AtomicBool::new(false));
        let accept_thread = std::thread::spawn({
            let should_stop = Arc::clone(&should_stop);
            let streams = AtomicU64::new(0);
            move || {
                for client in listener.incoming() {
                    if should_stop.load(Ordering::SeqCst) {
                        return;
                    }
                    let (Ok(client), Ok(server)) = (client, TcpStream::connect(target)) else { continue };
                    let number = streams.fetch_add(2, Ordering::SeqCst);
                    let is_exempt = Arc::new(AtomicBool::new(false));
                    let is_reply_exempt = Arc::clone(&is_exempt);
                    relay(&client, &server, ChunkRng::new(chunking, number), move |request| {
                        is_exempt.store(exempt.iter().any(|prefix| request.starts_with(prefix)), Ordering::SeqCst);
                        true
                    });
                    relay(&server, &client, ChunkRng::new(chunking, number + 1), move |_| {
                        !is_reply_exempt.load(Ordering::SeqCst)
                    });
                }
            }
        });
        Self { addr, should_stop, accept_thread: Some(accept_thread) }
    }

    pub fn addr(&self) -> SocketAddr {
        self.addr
    }
}

impl Drop for SplittingRelay {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::SeqCst);
        // Wake the accept thread, so that it sees the stop flag.
        let _ = TcpStream::connect(self.addr);
        if let Some(accept_thread) = self.accept_thread.take() {
            let _ = accept_thread.join();
        }
    }
}

/// Forwards one direction on a new thread. `on_read` returns whether the bytes are to be split. EOF is forwarded as a half-close.
fn relay(from: &TcpStream, to: &TcpStream, mut rng: ChunkRng, on_read: impl Fn(&[u8]) -> bool + Send + 'static) {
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
            let should_split = on_read(rest);
            while !rest.is_empty() {
                let len = if should_split { rng.next_chunk_len(read - rest.len()) } else { read };
                let (chunk, more) = rest.split_at(len.min(rest.len()));
                if to.write_all(chunk).is_err() {
                    // The receiver has closed. Keep draining the sender, because closing now would discard the data still in flight in the
                    // other direction.
                    while from.read(&mut buffer).is_ok_and(|n| n > 0) {}
                    return;
                }
                if rng.should_pause() {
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
struct ChunkRng {
    chunking: Chunking,
    state: u64,
}

/// How many bytes at the start of each read are split finely.
const FINE_SPLIT_BYTES: usize = 600;

impl ChunkRng {
    fn new(chunking: Chunking, stream: u64) -> Self {
        let seed = match chunking {
            Chunking::Single => 1,
            Chunking::Random(seed) => seed,
        };
        Self { chunking, state: (seed ^ (stream + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15)) | 1 }
    }

    fn next(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state
    }

    /// Returns the length of the next chunk, which starts `at` bytes into the current read.
    fn next_chunk_len(&mut self, at: usize) -> usize {
        match self.chunking {
            Chunking::Single if at < FINE_SPLIT_BYTES => 1,
            // Split long replies less often, to keep the test fast.
            _ if at >= FINE_SPLIT_BYTES => 1 + (self.next() % 2000) as usize,
            _ => 1 + (self.next() % 40) as usize,
        }
    }

    fn should_pause(&mut self) -> bool {
        self.next().is_multiple_of(3)
    }
}
