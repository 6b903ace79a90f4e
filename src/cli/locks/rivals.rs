//! Keeps two invocations of `locks acquire` from sharing an owner. A node takes an owner's calls for repeats of each other, so it would
//! grant the lock to both.
//!
//! An invocation looks for the owner's hold and wait before it asks. Two that start together would both find nothing, so the look and the
//! request happen under a *turn*: a key beside the lock, which lasts for a few milliseconds. After a lost connection, an invocation knows
//! its own hold by the name of its connections.
//!
//! That name dies with the node that has granted the lock, which is when a reply gets lost. So an invocation that has found no rival also
//! leaves its name in a second key, the *signature*, until it has its answer. A hold without a name, or any after a late request, is its own only
//! if that key still has its name: any invocation that has asked since has replaced it.
//!
//! The turn is set in a transaction, where no rule, freeze or statistic applies to it. A quorum refuses that without a rule, and closes the
//! connection while its first master is down. The turn is then taken as a lock, which excludes the other form too.
//! Such an invocation has no signature, and fails if it finds such a hold.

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

/// The turns of an invocation's locks.
pub(super) struct Turns {
    keys: Vec<String>,
    asked_at: Instant,
}

impl Turns {
    /// Whether a request that is sent now still reaches the node within the turns.
    pub fn have_time_left(&self) -> bool {
        self.keys.is_empty() || self.asked_at.elapsed() < TURN_LEASE * 3 / 4
    }

    /// Whether another invocation may have had its turn by now.
    pub fn may_have_expired(&self) -> bool {
        !self.keys.is_empty() && self.asked_at.elapsed() >= TURN_LEASE * 9 / 10
    }
}

pub(super) struct Invocation<'a> {
    /// The locks that it asks for. In sorted order, the first of two invocations usually gets all turns.
    keys: Vec<&'a str>,
    owner: &'a str,
    has_signed: bool,
    /// The name of its connections, and the value of its turn. It is too short for a token, so no node detects the turn as a lock.
    name: String,
    is_turn_a_lock: bool,
    /// The requests that may have been granted, or may still wait. Without one, every hold and wait of the owner is another's.
    pub unanswered_count: u32,
    /// One of them may have reached its node after the turn.
    pub has_late_request: bool,
    /// The first reason why a rival may have been missed.
    pub refusal: Option<String>,
}

impl<'a> Invocation<'a> {
    pub fn new(keys: &'a [String], owner: &'a str) -> Self {
        let mut keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        keys.sort_unstable();
        let name = format!("acquire-{:07x}", fastrand::u32(..1 << 28));
        Invocation {
            keys,
            owner,
            has_signed: false,
            name,
            is_turn_a_lock: false,
            unanswered_count: 0,
            has_late_request: false,
            refusal: None,
        }
    }

    /// The hash tag keeps the key on the lock's master in a cluster, so that no other master has to be up.
    fn turn_key(&self, key: &str) -> String {
        format!("{key}:acquiring:{{{key}}}:{}", self.owner)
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

    /// Waits until it has the turns of all locks at once, and leaves out those that it may not have.
    pub fn take_turns(&mut self, client: &mut BlockingClient) -> io::Result<Turns> {
        let keys: Vec<String> = self.keys.iter().map(|key| self.turn_key(key)).collect();
        let give_up_at = Instant::now() + 2 * TURN_LEASE;
        loop {
            let mut turns = Turns { keys: Vec::new(), asked_at: Instant::now() };
            let replies = self.ask_for_turns(client, &keys).inspect_err(|_| self.is_turn_a_lock = true)?;
            let mut taken = None;
            let mut lacks_rule = false;
            let mut outcome = Ok(());
            for (key, reply) in keys.iter().zip(replies) {
                match (error_text(&reply), reply) {
                    (None, Value::Nil) => taken = Some(key),
                    (None, _) => turns.keys.push(key.clone()),
                    (Some(error), _) if error.starts_with(NO_RULE_ERROR) && !self.is_turn_a_lock => lacks_rule = true,
                    (Some(error), _) => outcome = outcome.and(self.note_refusal(error)),
                }
            }
            if taken.is_none() && !lacks_rule && outcome.is_ok() {
                return Ok(turns);
            }
            self.end_turns(client, &turns);
            self.is_turn_a_lock |= lacks_rule;
            outcome?;
            if let Some(key) = taken {
                if Instant::now() >= give_up_at {
                    let error = format!("the key '{key}' is in use, so other invocations cannot be ruled out");
                    return Err(io::Error::other(error));
                }
                std::thread::sleep((TURN_RETRY_DELAY + turns.asked_at.elapsed()).mul_f64(0.5 + fastrand::f64()));
            }
        }
    }

    /// A reply is nil if another invocation has that turn.
    fn ask_for_turns(&self, client: &mut BlockingClient, keys: &[String]) -> io::Result<Vec<Value>> {
        let lease_ms = TURN_LEASE.as_millis().to_string();
        match self.is_turn_a_lock {
            true => call_on_each(client, "LOCK.ACQUIRE", keys, &[&self.name, "TTL", &lease_ms, "WITHTTL"]),
            false => set_each_in_transaction(client, keys, &[&self.name, "NX", "PX", &lease_ms]),
        }
    }

    /// Notes that the owner's next hold is this invocation's. It must have the turns, and have found no rival.
    pub fn sign(&mut self, client: &mut BlockingClient, wait: Duration) -> io::Result<()> {
        if self.is_turn_a_lock {
            return Ok(());
        }
        let lease_ms = (wait + SIGNATURE_GRACE).min(SIGNATURE_LEASE_MAX).as_millis().to_string();
        for reply in set_each_in_transaction(client, &self.signature_keys(), &[&self.name, "PX", &lease_ms])? {
            match error_text(&reply) {
                Some(error) => self.note_refusal(error)?,
                None => self.has_signed = true,
            }
        }
        Ok(())
    }

    fn signature_keys(&self) -> Vec<String> {
        self.keys.iter().map(|key| self.signature_key(key)).collect()
    }

    /// A signature that stays behind does no harm, and expires.
    pub fn remove_signature(&self, client: &mut BlockingClient) {
        if self.has_signed {
            let _ = call_on_each(client, "DEL", &self.signature_keys(), &[]);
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
    pub fn end_turns(&self, client: &mut BlockingClient, turns: &Turns) {
        if turns.asked_at.elapsed() < TURN_LEASE / 2 {
            let _ = match self.is_turn_a_lock {
                true => call_on_each(client, "LOCK.RELEASE", &turns.keys, &[&self.name]),
                false => call_on_each(client, "DEL", &turns.keys, &[]),
            };
        }
    }

    /// Reads the queues before the holders, so that a waiter which is granted in between is found.
    pub fn find_rival(&mut self, client: &mut BlockingClient) -> io::Result<Rival> {
        let keys = self.keys.clone();
        let queues = call_on_each(client, "LOCK.QUEUE", &keys, &[])?;
        let holders = call_on_each(client, "LOCK.HOLDERS", &keys, &["OWNER", self.owner])?;
        keys.into_iter().zip(queues).zip(holders).try_fold(Rival::None, |found, ((key, waiters), holders)| {
            let waiters = self.read_entries(waiters)?;
            let holders = self.read_entries(holders)?;
            Ok(found.max(self.find_rival_among(client, key, &waiters, &holders)?))
        })
    }

    fn find_rival_among(
        &mut self,
        client: &mut BlockingClient,
        key: &str,
        waiters: &[Value],
        holders: &[Value],
    ) -> io::Result<Rival> {
        // A `SET NX` lock has no fence, and is never granted to the owner that has its value.
        let hold = holders.iter().find(|holder| map_u64(holder, "fence").is_some());
        let is_owners = |entry: &&Value| map_bytes(entry, "owner").as_deref() == Some(self.owner.as_bytes());
        let wait = waiters.iter().find(is_owners);
        if let Some(hold) = hold.filter(is_owners)
            && !self.is_own(client, key, hold)?
        {
            let is_certain = self.unanswered_count == 0 || (client_name(hold).is_some() && !self.has_own_name(hold));
            return Ok(if is_certain { Rival::Holds } else { Rival::MayHold });
        }
        Ok(match wait {
            Some(wait) if !self.has_own_name(wait) && !self.is_own(client, key, wait)? => Rival::Waits,
            _ if waiters.iter().any(|waiter| map_bytes(waiter, "owner").is_none()) => Rival::MayWait,
            _ => Rival::None,
        })
    }

    /// Whether a hold or wait of the owner certainly comes from this invocation.
    fn is_own(&mut self, client: &mut BlockingClient, key: &str, entry: &Value) -> io::Result<bool> {
        match client_name(entry) {
            _ if self.unanswered_count == 0 => Ok(false),
            Some(_) if !self.has_own_name(entry) || !self.has_late_request => Ok(self.has_own_name(entry)),
            // A request that was held up beyond its turn can have repeated another's hold, which then has this invocation's name.
            _ => self.has_latest_signature(client, key),
        }
    }

    fn has_own_name(&self, entry: &Value) -> bool {
        client_name(entry).as_deref() == Some(self.name.as_bytes())
    }

    fn read_entries(&mut self, reply: Value) -> io::Result<Vec<Value>> {
        match reply {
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

fn to_command<'a>(name: &'a str, key: &'a str, options: &[&'a str]) -> Vec<&'a [u8]> {
    [name, key].into_iter().chain(options.iter().copied()).map(str::as_bytes).collect()
}

/// Runs the command `name` on each key, in one round trip.
fn call_on_each(
    client: &mut BlockingClient,
    name: &str,
    keys: &[impl AsRef<str>],
    options: &[&str],
) -> io::Result<Vec<Value>> {
    let commands: Vec<_> = keys.iter().map(|key| to_command(name, key.as_ref(), options)).collect();
    client.pipeline(&commands, Instant::now() + REPLY_TIMEOUT)
}

/// Each key has a transaction of its own, because they can be in different slots.
fn set_each_in_transaction(client: &mut BlockingClient, keys: &[String], options: &[&str]) -> io::Result<Vec<Value>> {
    let commands: Vec<_> = keys
        .iter()
        .flat_map(|key| [vec![&b"MULTI"[..]], to_command("SET", key, options), vec![&b"EXEC"[..]]])
        .collect();
    let replies = client.pipeline(&commands, Instant::now() + REPLY_TIMEOUT)?;
    // Without the permission for `MULTI`, the command has run alone.
    let result = |[_, set, exec]: &[Value; 3]| match (set, exec) {
        (_, Value::Array(results)) if !results.is_empty() => results[0].clone(),
        (Value::SimpleString(_), exec) => exec.clone(),
        (alone, _) => alone.clone(),
    };
    Ok(replies.as_chunks().0.iter().map(result).collect())
}

fn client_name(entry: &Value) -> Option<Vec<u8>> {
    map_bytes(entry, "client_name").filter(|name| !name.is_empty())
}
