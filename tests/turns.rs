//! A client that always has more to send does not hold up the others of its worker: between their question and their answer Lockgate
//! takes only a little from it. Bytes are counted, not seconds.

#![allow(missing_docs, clippy::unwrap_used)]

mod common;

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use common::{Lockgate, RedisServer, command, eventually};

/// What a flood may bring between a neighbour's question and its answer: some turns, and what the sockets hold.
const BROUGHT_MAX: u64 = 1 << 20;
const QUESTIONS: usize = 41;

/// A connection that sends `lines` again and again, and reads whatever comes.
struct Flood {
    socket: TcpStream,
    sent: Arc<AtomicU64>,
    threads: Vec<JoinHandle<()>>,
}

impl Flood {
    fn begins(gate: &Lockgate, lines: Vec<u8>) -> Self {
        let socket = TcpStream::connect(gate.addr()).unwrap();
        let sent = Arc::new(AtomicU64::new(0));
        let (mut writer, mut reader, counted) =
            (socket.try_clone().unwrap(), socket.try_clone().unwrap(), sent.clone());
        let writes = std::thread::spawn(move || {
            for chunk in lines.chunks(4 << 10).cycle() {
                if writer.write_all(chunk).is_err() {
                    return;
                }
                counted.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            }
        });
        let reads = std::thread::spawn(move || {
            let mut buffer = vec![0; 1 << 20];
            while reader.read(&mut buffer).is_ok_and(|n| n > 0) {}
        });
        let flood = Flood { socket, sent, threads: vec![writes, reads] };
        eventually("the sockets are full, and more is taken", || (flood.sent() > 16 << 20).then_some(()));
        flood
    }

    fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        let _ = self.socket.shutdown(Shutdown::Both);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// How much a flood of `lines` brings while a neighbour waits for one answer: the lower quartile of [`QUESTIONS`].
/// The count also grows while Redis or this thread waits for a core, and the kernel refills a send buffer in steps of over 1 MB.
fn brought_meanwhile(lines: Vec<u8>) -> u64 {
    let server = RedisServer::start();
    let gate = Lockgate::before_with(&server, "workers = 1\n");
    let mut neighbour = gate.wire();
    let flood = Flood::begins(&gate, lines);
    let mut brought: Vec<u64> = (0..QUESTIONS)
        .map(|_| {
            let before = flood.sent();
            assert_eq!(neighbour.call(&["PING"]), b"+PONG\r\n");
            flood.sent() - before
        })
        .collect();
    brought.sort_unstable();
    brought[QUESTIONS / 4]
}

#[test]
fn a_flood_of_lines_that_run_alone_leaves_others_their_turns() {
    let mut line = vec![b'x'; 1000];
    line.extend_from_slice(b" junk\r\n");
    let brought = brought_meanwhile(line.repeat(1000));
    assert!(brought < BROUGHT_MAX, "{brought} bytes");
}

#[test]
fn a_flood_of_big_commands_leaves_others_their_turns() {
    let brought = brought_meanwhile(command(&[&b"SET"[..], b"long", &vec![b'v'; 4 << 20]]));
    assert!(brought < BROUGHT_MAX, "{brought} bytes");
}
