//! Keeps two invocations of `locks acquire` from sharing an owner. A node takes an owner's calls for repeats of each other, so it would
//! grant the lock to both.
//!
//! An invocation looks for the owner's hold and wait before it asks. Two that start together would both find nothing, so the look and the
//! request happen under a *turn*: a key beside the lock, which lasts for a few milliseconds. After a lost connection, an invocation knows
//! its own hold by the name of its connections.
//!
//! That name dies with the node that has granted the lock, which is when a reply gets lost. So an invocation that has found no rival also
//! leaves its name in a second key, the *signature*, until it has its answer. A hold without a name is its own only if that key still has
//! its name: any invocation that has asked since has replaced it.
//!
//! The turn is set in a transaction, where no rule, freeze or statistic applies to it. A quorum refuses that without a rule, and closes the
//! connection while its first master is down. The turn is then taken as a lock, which excludes the other form too.
//! Such an invocation has no signature, and fails if it finds a hold without a name.

use std::io;
use std::time::{Duration, Instant};

use redis::Value;

use crate::cli::client::{BlockingClient, ValueExt, error_text};
use crate::cli::direct::REPLY_TIMEOUT;
use crate::cli::fields::{map_bytes, map_u64};

/// How long the turn of an invocation that was killed holds up the next one.
const TURN_LEASE: Duration = Duration::from_secs(5);
const TURN_RETRY_DELAY: Duration = Duration::from_millis(10);
/// How long after the end of its wait an invocation may still read its signature.
const SIGNATURE_GRACE: Duration = Duration::from_mins(1);
/// How long the signature of an invocation that was killed stays behind at most.
const SIGNATURE_LEASE_MAX: Duration = Duration::from_hours(24);
const NO_RULE_ERROR: &str = "ERR no rule names";

/// What was found of other invocations under the same owner, from the weakest sign to the strongest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rival {
    None,
    /// One may wait on a node that did not answer.
    MayWait,
    Waits,
    /// The owner has a hold that may be this invocation's or another's.
    MayHold,
    Holds,
}

/// The turn for one lock.
pub(super) struct Turn {
    key: String,
    may_end_until: Instant,
}

impl Turn {
    /// Whether a request that is sent now still reaches the node within the turn.
    pub fn has_time_left(&self) -> bool {
        Instant::now() < self.may_end_until + TURN_LEASE / 4
    }
}

pub(super) struct Invocation<'a> {
    /// The locks that it asks for. In sorted order, two invocations cannot each wait for a turn of the other.
    keys: Vec<&'a str>,
    owner: &'a str,
    has_signed: bool,
    /// The name of its connections, and the value of its turn. It is too short for a token, so no node detects the turn as a lock.
    name: String,
    is_turn_a_lock: bool,
    /// The requests that may have been granted, or may still wait. Without one, every hold and wait of the owner is another's.
    pub unanswered_count: u32,
    /// The first reason why a rival may have been missed.
    pub refusal: Option<String>,
}

impl<'a> Invocation<'a> {
    pub fn new(keys: &'a [String], owner: &'a str) -> Self {
        let mut keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        keys.sort_unstable();
        let name = format!("acquire-{:07x}", fastrand::u32(..1 << 28));
        Invocation { keys, owner, has_signed: false, name, is_turn_a_lock: false, unanswered_count: 0, refusal: None }
    }

    fn turn_key(&self, key: &str) -> String {
        format!("{key}:acquiring:{}", self.owner)
    }

    fn signature_key(&self, key: &str) -> String {
        self.turn_key(key) + ":asked"
    }

    /// Whether another try can succeed where the last one has failed, even after the deadline.
    pub fn needs_retry(&self) -> bool {
        self.unanswered_count > 0 || self.is_turn_a_lock
    }

    /// If that is refused, a retry knows its own hold only by the signature.
    pub fn name_connection(&self, client: &mut BlockingClient) -> io::Result<()> {
        client.call(&[b"CLIENT", b"SETNAME", self.name.as_bytes()]).map(drop)
    }

    /// Waits for the turn of each lock, and leaves out those that it may not have.
    pub fn take_turns(&mut self, client: &mut BlockingClient) -> io::Result<Vec<Turn>> {
        let turns = self.keys.clone().into_iter().map(|key| self.take_turn(client, self.turn_key(key)));
        turns.filter_map(Result::transpose).collect()
    }

    fn take_turn(&mut self, client: &mut BlockingClient, key: String) -> io::Result<Option<Turn>> {
        let give_up_at = Instant::now() + 2 * TURN_LEASE;
        while Instant::now() < give_up_at {
            let asked_at = Instant::now();
            let reply = self.ask_for_turn(client, key.as_bytes()).inspect_err(|_| self.is_turn_a_lock = true)?;
            match (error_text(&reply), reply) {
                (None, Value::Nil) => std::thread::sleep(TURN_RETRY_DELAY),
                (None, _) => return Ok(Some(Turn { key, may_end_until: asked_at + TURN_LEASE / 2 })),
                (Some(error), _) if error.starts_with(NO_RULE_ERROR) && !self.is_turn_a_lock => {
                    self.is_turn_a_lock = true
                }
                (Some(error), _) => return self.note_refusal(error).map(|()| None),
            }
        }
        Err(io::Error::other(format!("the key '{key}' is in use, so other invocations cannot be ruled out")))
    }

    /// The reply is nil if another invocation has the turn.
    fn ask_for_turn(&self, client: &mut BlockingClient, key: &[u8]) -> io::Result<Value> {
        let lease_ms = TURN_LEASE.as_millis().to_string();
        let name = self.name.as_bytes();
        if self.is_turn_a_lock {
            return client.call(&[b"LOCK.ACQUIRE", key, name, b"TTL", lease_ms.as_bytes(), b"WITHTTL"]);
        }
        call_in_transaction(client, &[b"SET", key, name, b"NX", b"PX", lease_ms.as_bytes()])
    }

    /// Notes that the owner's next hold is this invocation's. It must have the turn, and have found no rival.
    pub fn sign(&mut self, client: &mut BlockingClient, wait: Duration) -> io::Result<()> {
        if self.is_turn_a_lock {
            return Ok(());
        }
        let lease_ms = (wait + SIGNATURE_GRACE).min(SIGNATURE_LEASE_MAX).as_millis().to_string();
        for key in self.keys.clone() {
            let key = self.signature_key(key);
            let set = [b"SET", key.as_bytes(), self.name.as_bytes(), b"PX", lease_ms.as_bytes()];
            match error_text(&call_in_transaction(client, &set)?) {
                Some(error) => self.note_refusal(error)?,
                None => self.has_signed = true,
            }
        }
        Ok(())
    }

    /// A signature that stays behind does no harm, and expires.
    pub fn remove_signature(&self, client: &mut BlockingClient) {
        for key in self.keys.iter().filter(|_| self.has_signed) {
            if client.call(&[b"DEL", self.signature_key(key).as_bytes()]).is_err() {
                return;
            }
        }
    }

    fn has_latest_signature(&mut self, client: &mut BlockingClient, key: &str) -> io::Result<bool> {
        if !self.has_signed {
            return Ok(false);
        }
        let reply = client.call(&[b"GET", self.signature_key(key).as_bytes()])?;
        match error_text(&reply) {
            Some(error) => self.note_refusal(error).map(|()| false),
            None => Ok(reply.as_bytes() == Some(self.name.as_bytes())),
        }
    }

    /// A turn that is nearly over is left to expire, because it could be another's by the time of the `DEL`. So is one after an error.
    pub fn end_turns(&self, client: &mut BlockingClient, turns: Vec<Turn>) {
        for Turn { key, .. } in turns.into_iter().filter(|turn| Instant::now() < turn.may_end_until) {
            let _ = match self.is_turn_a_lock {
                true => client.call(&[b"LOCK.RELEASE", key.as_bytes(), self.name.as_bytes()]),
                false => client.call(&[b"DEL", key.as_bytes()]),
            };
        }
    }

    pub fn find_rival(&mut self, client: &mut BlockingClient) -> io::Result<Rival> {
        let mut keys = self.keys.clone().into_iter();
        keys.try_fold(Rival::None, |found, key| Ok(found.max(self.find_rival_for(client, key)?)))
    }

    /// Reads the queue before the holders, so that a waiter which is granted in between is found.
    fn find_rival_for(&mut self, client: &mut BlockingClient, key: &str) -> io::Result<Rival> {
        let waiters = self.list(client, &[b"LOCK.QUEUE", key.as_bytes()])?;
        let holders = self.list(client, &[b"LOCK.HOLDERS", key.as_bytes(), b"OWNER", self.owner.as_bytes()])?;
        // A `SET NX` lock has no fence, and is never granted to the owner that has its value.
        let hold = holders.iter().find(|holder| map_u64(holder, "fence").is_some());
        let is_owners = |entry: &&Value| map_bytes(entry, "owner").as_deref() == Some(self.owner.as_bytes());
        let wait = waiters.iter().find(is_owners);
        if let Some(hold) = hold.filter(is_owners)
            && !self.is_own(client, key, hold)?
        {
            let is_certain = self.unanswered_count == 0 || client_name(hold).is_some();
            return Ok(if is_certain { Rival::Holds } else { Rival::MayHold });
        }
        Ok(match wait {
            Some(wait) if !self.is_own(client, key, wait)? => Rival::Waits,
            _ if waiters.iter().any(|waiter| map_bytes(waiter, "owner").is_none()) => Rival::MayWait,
            _ => Rival::None,
        })
    }

    /// Whether a hold or wait of the owner certainly comes from this invocation.
    fn is_own(&mut self, client: &mut BlockingClient, key: &str, entry: &Value) -> io::Result<bool> {
        match client_name(entry) {
            _ if self.unanswered_count == 0 => Ok(false),
            Some(name) => Ok(name == self.name.as_bytes()),
            None => self.has_latest_signature(client, key),
        }
    }

    fn list(&mut self, client: &mut BlockingClient, command: &[&[u8]]) -> io::Result<Vec<Value>> {
        match client.call(command)? {
            Value::Array(entries) => Ok(entries),
            reply => self.note_refusal(error_text(&reply).unwrap_or_default()).map(|()| Vec::new()),
        }
    }

    /// Fails unless a permission is lacking or the turn is frozen, because the request could succeed after an error that has passed.
    fn note_refusal(&mut self, error: String) -> io::Result<()> {
        if !error.contains("NOPERM") && !error.starts_with("FROZEN") {
            return Err(io::Error::other(error));
        }
        self.refusal.get_or_insert(error);
        Ok(())
    }
}

fn call_in_transaction(client: &mut BlockingClient, command: &[&[u8]]) -> io::Result<Value> {
    let commands: [&[&[u8]]; 3] = [&[b"MULTI"], command, &[b"EXEC"]];
    let replies = client.pipeline(&commands, Instant::now() + REPLY_TIMEOUT)?;
    // Without the permission for `MULTI`, the command has run alone.
    Ok(match (&replies[1], &replies[2]) {
        (_, Value::Array(results)) if !results.is_empty() => results[0].clone(),
        (Value::SimpleString(_), exec) => exec.clone(),
        (alone, _) => alone.clone(),
    })
}

fn client_name(entry: &Value) -> Option<Vec<u8>> {
    map_bytes(entry, "client_name").filter(|name| !name.is_empty())
}
