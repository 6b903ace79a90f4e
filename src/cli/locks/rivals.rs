//! Keeps two invocations of `locks acquire` from sharing an owner. A node takes an owner's calls for repeats of each other, so it would
//! grant the lock to both.
//!
//! An invocation looks for the owner's hold and wait before it asks. Two that start together would both find nothing, so the look and the
//! request happen under a *turn*: a key beside the lock, which lasts for a few milliseconds. After a lost connection, an invocation knows
//! its own hold by the name of its connections.

use std::io;
use std::time::{Duration, Instant};

use redis::Value;

use crate::cli::client::{BlockingClient, ValueExt, error_text};
use crate::cli::direct::REPLY_TIMEOUT;
use crate::cli::fields::{map_bytes, map_u64};

/// How long the turn of an invocation that was killed holds up the next one.
const TURN_LEASE: Duration = Duration::from_secs(5);
const TURN_RETRY_DELAY: Duration = Duration::from_millis(10);

/// What was found of other invocations under the same owner.
#[derive(PartialEq, Eq)]
pub(super) enum Rival {
    None,
    Holds,
    Waits,
    /// One may wait on a node that did not answer.
    MayWait,
}

pub(super) struct Invocation<'a> {
    key: &'a str,
    owner: &'a str,
    turn_key: String,
    /// The name of its connections, and the value of its turn. It is too short for a token, so no node detects the turn as a lock.
    name: String,
    /// Until a request has been sent, every hold and wait of the owner is another's.
    pub has_asked: bool,
    /// The node's first refusal of a command that is needed to find a rival.
    pub refusal: Option<String>,
}

impl<'a> Invocation<'a> {
    pub fn new(key: &'a str, owner: &'a str) -> Self {
        let turn_key = format!("{key}:acquiring:{owner}");
        let name = format!("acquire-{:07x}", fastrand::u32(..1 << 28));
        Invocation { key, owner, turn_key, name, has_asked: false, refusal: None }
    }

    /// If that is refused, a retry takes any hold of the owner for its own.
    pub fn name_connection(&self, client: &mut BlockingClient) -> io::Result<()> {
        client.call(&[b"CLIENT", b"SETNAME", self.name.as_bytes()]).map(drop)
    }

    /// Waits for the turn, and returns until when it may be ended. Returns `None` if the user may not take it.
    pub fn take_turn(&mut self, client: &mut BlockingClient) -> io::Result<Option<Instant>> {
        let lease_ms = TURN_LEASE.as_millis().to_string();
        let key = self.turn_key.as_bytes();
        // In a transaction, no rule or freeze applies to the key.
        let commands: [&[&[u8]]; 3] =
            [&[b"MULTI"], &[b"SET", key, self.name.as_bytes(), b"NX", b"PX", lease_ms.as_bytes()], &[b"EXEC"]];
        let give_up_at = Instant::now() + 2 * TURN_LEASE;
        while Instant::now() < give_up_at {
            let asked_at = Instant::now();
            let replies = client.pipeline(&commands, asked_at + REPLY_TIMEOUT)?;
            // Without the permission for `MULTI`, the `SET` has run alone.
            match replies[2].as_array().and_then(<[Value]>::first).unwrap_or(&replies[1]) {
                Value::Okay => return Ok(Some(asked_at + TURN_LEASE / 2)),
                Value::Nil => std::thread::sleep(TURN_RETRY_DELAY),
                _ => {
                    let mut errors = replies[1..].iter().chain(replies[2].as_array().unwrap_or_default());
                    return self.note_refusal(errors.find_map(error_text).unwrap_or_default()).map(|()| None);
                }
            }
        }
        Err(io::Error::other(format!(
            "the key '{}' is in use, so other invocations cannot be ruled out",
            self.turn_key
        )))
    }

    /// A turn that is nearly over is left to expire, because it could be another's by the time of the `DEL`. So is one after an error.
    pub fn end_turn(&self, client: &mut BlockingClient, may_end_until: Option<Instant>) {
        if may_end_until.is_some_and(|until| Instant::now() < until) {
            let _ = client.call(&[b"DEL", self.turn_key.as_bytes()]);
        }
    }

    /// Reads the queue before the holders, so that a waiter which is granted in between is found.
    pub fn find_rival(&mut self, client: &mut BlockingClient) -> io::Result<Rival> {
        let waiters = self.list(client, &[b"LOCK.QUEUE", self.key.as_bytes()])?;
        let holders = self.list(client, &[b"LOCK.HOLDERS", self.key.as_bytes(), b"OWNER", self.owner.as_bytes()])?;
        // A `SET NX` lock has no fence, and is never granted to the owner that has its value.
        Ok(if holders.iter().any(|holder| map_u64(holder, "fence").is_some() && self.is_rival(holder)) {
            Rival::Holds
        } else if waiters.iter().any(|waiter| self.is_rival(waiter)) {
            Rival::Waits
        } else if waiters.iter().any(|waiter| map_bytes(waiter, "owner").is_none()) {
            Rival::MayWait
        } else {
            Rival::None
        })
    }

    /// The client of a hold is unknown after the node that granted it has died, which is when a reply gets lost.
    fn is_rival(&self, entry: &Value) -> bool {
        let has_other_name =
            map_bytes(entry, "client_name").is_some_and(|name| !name.is_empty() && name != self.name.as_bytes());
        map_bytes(entry, "owner").as_deref() == Some(self.owner.as_bytes()) && (!self.has_asked || has_other_name)
    }

    fn list(&mut self, client: &mut BlockingClient, command: &[&[u8]]) -> io::Result<Vec<Value>> {
        match client.call(command)? {
            Value::Array(entries) => Ok(entries),
            reply => self.note_refusal(error_text(&reply).unwrap_or_default()).map(|()| Vec::new()),
        }
    }

    /// Fails unless a permission is lacking, because the request could succeed after an error that has passed.
    fn note_refusal(&mut self, error: String) -> io::Result<()> {
        if !error.contains("NOPERM") {
            return Err(io::Error::other(error));
        }
        self.refusal.get_or_insert(error);
        Ok(())
    }
}
