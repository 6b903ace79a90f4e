//! The channels on which lock libraries wait for a release, and the messages that wake their waiters. A library is recognized by its token.
//!
//! Redisson's release wakes one thread of each client. If it is not that thread's turn, Lockgate wakes all of them. While all holds last
//! only some milliseconds, it lets the woken thread go first instead.

use lockgate_core::detect::starts_with_uuid;
use lockgate_core::fair::{UUID_BYTES, redisson_thread};
use lockgate_core::hash::stable_hash;

/// Spring's registry is a prefix of the key that ends at one of its first colons.
const SPRING_PREFIXES_MAX: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageLibrary {
    /// A process subscribes to the lock's channel for as long as one of its threads waits.
    Redisson,
    /// node-redisson, which subscribes anew after each refusal.
    RedissonPort,
    /// `RedisLockRegistry` with `PUB_SUB_LOCK`, which subscribes to a pattern. Its spin lock sends the same attempts.
    Spring,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WakeChannel {
    pub name: Vec<u8>,
    /// Wakes all waiters.
    pub message: Vec<u8>,
}

impl MessageLibrary {
    /// The library that a lock script with `token` may belong to.
    pub fn of_token(token: &[u8]) -> Option<MessageLibrary> {
        match redisson_thread(token) {
            Some(thread) if starts_with_uuid(thread) => Some(MessageLibrary::RedissonPort),
            Some(_) => Some(MessageLibrary::Redisson),
            None => (token.len() == UUID_BYTES && starts_with_uuid(token)).then_some(MessageLibrary::Spring),
        }
    }

    /// Whether its clients with such a token are try-locks unless they subscribe.
    pub fn always_subscribes(self) -> bool {
        self != MessageLibrary::Spring
    }

    /// The channels on which its waiters for the lock `name` may be.
    pub fn channels(self, name: &[u8]) -> Vec<WakeChannel> {
        if self == MessageLibrary::Spring {
            let colons = (0..name.len()).filter(|at| name[*at] == b':').take(SPRING_PREFIXES_MAX);
            let channel = |at| [&name[..at], b"-channel:", name].concat();
            return colons.map(|at| WakeChannel { name: channel(at), message: name.into() }).collect();
        }
        // "0" would wake one thread of each process.
        let channel = |prefix| WakeChannel { name: redisson_name(prefix, name), message: b"1".into() };
        vec![channel("redisson_lock__channel"), channel("redisson_rwlock")]
    }
}

/// Identifies the process of a thread of Redisson. It is 0 for another token, and for a writer, whose release wakes all threads.
pub(super) fn process_hash(token: &[u8]) -> u64 {
    match MessageLibrary::of_token(token) {
        Some(MessageLibrary::Redisson) if !is_writer_token(token) => stable_hash(&[&token[..UUID_BYTES]]),
        _ => 0,
    }
}

/// Whether `token` asks for the write lock of Redisson's read/write lock.
pub fn is_writer_token(token: &[u8]) -> bool {
    token.ends_with(b":write")
}

/// The list in which Redisson's fair lock `name` keeps the tokens of its waiters.
pub fn fair_lock_queue(name: &[u8]) -> Vec<u8> {
    redisson_name("redisson_lock_queue", name)
}

/// The channel of one waiter for Redisson's fair lock `name`.
pub fn fair_lock_channel(name: &[u8], token: &[u8]) -> Vec<u8> {
    [&redisson_name("redisson_lock__channel", name)[..], b":", token].concat()
}

/// Redisson adds a hash tag unless the name has one.
fn redisson_name(prefix: &str, name: &[u8]) -> Vec<u8> {
    let (open, close): (&[u8], &[u8]) = if name.contains(&b'{') { (b":", b"") } else { (b":{", b"}") };
    [prefix.as_bytes(), open, name, close].concat()
}
