//! Keeps a subscription or a blocking command ahead of other clients' later commands on the same names.
//!
//! 1. A client sends `SUBSCRIBE news` and does not wait for the reply, as redis-py does.
//! 2. Lockgate opens a dedicated link for it, which takes some round trips.
//! 3. The client sends `PUBLISH news` on another connection. On a shared link that would reach Redis first, and the message would be lost.
//!
//! So step 3 waits for step 2. Commands on other names do not.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockgate_core::domain::LockKey;
use lockgate_resp::protocol::args::{args, is_one_of};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Commands beyond this number are not tracked, and can be overtaken. This bounds the cost of a check while thousands of clients reconnect.
const UNSENT_COMMANDS_MAX: usize = 64;
/// Keys and channels are looked for among this many arguments.
const ARGS_COMPARED_MAX: usize = 16;
/// An unsent command delays others for at most this long. Its link may never open, or its client may not read the reply.
const WAIT_MAX: Duration = Duration::from_secs(1);

type NameHashes = SmallVec<[u64; ARGS_COMPARED_MAX]>;

struct UnsentCommand {
    id: u64,
    entered_at: Instant,
    names: NameHashes,
    /// A pattern can match any channel, so such a command goes before every `PUBLISH`.
    has_patterns: bool,
}

#[derive(Default)]
struct UnsentCommands {
    /// In the order of their IDs.
    commands: Vec<UnsentCommand>,
    next_id: u64,
}

/// The commands of this node that are waiting for their dedicated links.
#[derive(Default)]
pub struct ArrivalOrder {
    unsent: Mutex<UnsentCommands>,
    has_unsent: AtomicBool,
    command_sent: Notify,
}

/// Drop the guard when its command has reached the upstream, or never will.
pub struct UnsentGuard<'a> {
    order: &'a ArrivalOrder,
    id: u64,
}

impl ArrivalOrder {
    #[inline]
    pub fn has_unsent(&self) -> bool {
        self.has_unsent.load(Ordering::Acquire)
    }

    /// Registers `command` as unsent. `None` if there is no room for it.
    pub fn enter(&self, command: &[u8]) -> Option<UnsentGuard<'_>> {
        let (names, has_patterns) = (name_hashes(command), is_named(command, &["psubscribe"]));
        let mut unsent = self.unsent.lock();
        (unsent.commands.len() < UNSENT_COMMANDS_MAX).then_some(())?;
        let id = unsent.next_id;
        unsent.next_id += 1;
        unsent.commands.push(UnsentCommand { id, entered_at: Instant::now(), names, has_patterns });
        self.has_unsent.store(true, Ordering::Release);
        Some(UnsentGuard { order: self, id })
    }

    /// Whether `command` could overtake one that is unsent.
    pub fn must_wait(&self, command: &[u8]) -> bool {
        self.has_unsent() && self.has_earlier(command, u64::MAX)
    }

    fn has_earlier(&self, command: &[u8], id: u64) -> bool {
        let (names, uses_channels) = (name_hashes(command), is_named(command, &["publish", "pubsub"]));
        let precedes = |other: &UnsentCommand| {
            ((other.has_patterns && uses_channels) || other.names.iter().any(|name| names.contains(name)))
                && other.entered_at.elapsed() < WAIT_MAX
        };
        self.unsent.lock().commands.iter().take_while(|other| other.id < id).any(precedes)
    }

    /// Resolves when `command` can no longer overtake an earlier command. `own` is its guard from [`Self::enter`], if it has one.
    pub async fn wait_for_earlier(&self, command: &[u8], own: Option<&UnsentGuard<'_>>) {
        let id = own.map_or_else(|| self.unsent.lock().next_id, |own| own.id);
        let wait = async {
            loop {
                let sent = self.command_sent.notified();
                if !self.has_earlier(command, id) {
                    return;
                }
                sent.await;
            }
        };
        let _ = tokio::time::timeout(WAIT_MAX, wait).await;
    }
}

impl Drop for UnsentGuard<'_> {
    fn drop(&mut self) {
        let mut unsent = self.order.unsent.lock();
        unsent.commands.retain(|command| command.id != self.id);
        self.order.has_unsent.store(!unsent.commands.is_empty(), Ordering::Release);
        drop(unsent);
        self.order.command_sent.notify_waiters();
    }
}

fn is_named(command: &[u8], names: &[&str]) -> bool {
    args(command).next().is_some_and(|name| is_one_of(name, names))
}

/// Short numbers are left out, because unrelated commands share them as timeouts and counts.
fn name_hashes(command: &[u8]) -> NameHashes {
    let is_short_number = |arg: &[u8]| arg.len() <= 4 && arg.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'.'));
    let names = args(command).skip(1).take(ARGS_COMPARED_MAX).filter(|arg| !is_short_number(arg));
    names.map(|name| LockKey::hash_of(0, name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::encoded;

    fn command(line: &str) -> Vec<u8> {
        encoded(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    #[test]
    fn only_a_command_on_the_same_name_waits() {
        let order = ArrivalOrder::default();
        let unsent = ["SUBSCRIBE news", "BRPOPLPUSH jobs taken 0"].map(|line| order.enter(&command(line)));
        for line in ["PUBLISH news hello", "EVAL script 0 news", "LPUSH jobs 1", "SET taken 1", "BLPOP jobs 0"] {
            assert!(order.must_wait(&command(line)), "{line}");
        }
        for line in ["PUBLISH sport hello", "LRANGE other 0 1", "PING"] {
            assert!(!order.must_wait(&command(line)), "{line}");
        }
        drop(unsent);
        assert!(!order.has_unsent());
        let _unsent = order.enter(&command("PSUBSCRIBE s*"));
        assert!(order.must_wait(&command("PUBLISH sport hello")) && !order.must_wait(&command("GET sport")));
    }
}
