//! The model that the specifications act on: one database, a clock, and injected command failures.

use std::collections::BTreeMap;

/// A fence or counter this far ahead of the clock was never issued, in µs.
pub const MAX_FENCE_LEAD_US: u64 = 1 << 52;

/// The value of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyContent {
    Text(String),
    List,
    Hash(HashFields),
}

pub type HashFields = BTreeMap<String, String>;

/// When a key expires. Expiry follows the server's real clock, not the one that scripts read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyExpiry {
    Never,
    /// An absolute time in Unix ms.
    At(u64),
    /// A delay in ms from the current call.
    After(u64),
}

/// Absolute expiries below this count as past, and higher ones are never reached during a test.
pub const FAR_FUTURE_MS: u64 = 4_000_000_000_000;

pub type StoredKeys = BTreeMap<String, (KeyContent, KeyExpiry)>;

/// Why a command fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandFailure {
    WrongType,
    OutOfMemory,
    Denied,
    InvalidLease,
}

/// An element of an expected reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExpectedReply {
    Integer(i64),
    Text(String),
    /// The `PTTL` of a key with this expiry.
    TimeLeft(KeyExpiry),
    Array(Vec<ExpectedReply>),
    /// An array of a number, and of a hash's names and values in any order.
    IntegerAndFields(i64, HashFields),
}

impl From<u64> for ExpectedReply {
    fn from(number: u64) -> Self {
        ExpectedReply::Integer(i64::try_from(number).unwrap())
    }
}

/// The faults that are injected during one call.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CallFaults {
    pub is_out_of_memory: bool,
    /// Commands that the ACL denies, on one key or on all.
    pub denied: Vec<(&'static str, Option<&'static str>)>,
}

/// The model of one server.
#[derive(Debug, Default)]
pub struct KeyspaceModel {
    pub keys: StoredKeys,
    /// The time that `TIME` returns.
    pub now_us: u64,
    /// The real clock before and after the call, in Unix ms.
    pub call_time_ms: (u64, u64),
    pub run_id: String,
    pub faults: CallFaults,
    /// How often the specification took each branch.
    pub branches: BTreeMap<&'static str, u64>,
}

impl KeyspaceModel {
    pub fn now_ms(&self) -> u64 {
        self.now_us / 1000
    }

    pub fn cover(&mut self, branch: &'static str) {
        *self.branches.entry(branch).or_default() += 1;
    }

    pub fn cover_if(&mut self, condition: bool, branch: &'static str) {
        if condition {
            self.cover(branch);
        }
    }

    /// Returns the string in `key`, ignoring injected faults.
    pub fn text(&self, key: &str) -> Option<&str> {
        match self.keys.get(key) {
            Some((KeyContent::Text(text), _)) => Some(text),
            _ => None,
        }
    }

    /// Writes a string, ignoring injected faults.
    pub fn put(&mut self, key: &str, text: impl Into<String>, expiry: KeyExpiry) {
        self.keys.insert(key.into(), (KeyContent::Text(text.into()), expiry));
    }

    pub fn check_permission(&self, command: &str, key: &str) -> Result<(), CommandFailure> {
        let is_denied = self.faults.denied.iter().any(|(name, on)| *name == command && on.is_none_or(|on| on == key));
        if is_denied { Err(CommandFailure::Denied) } else { Ok(()) }
    }

    /// Checks a command that may use more memory.
    pub fn check_write(&self, command: &str, key: &str) -> Result<(), CommandFailure> {
        self.check_permission(command, key)?;
        if self.faults.is_out_of_memory { Err(CommandFailure::OutOfMemory) } else { Ok(()) }
    }

    pub fn get(&self, key: &str) -> Result<Option<String>, CommandFailure> {
        self.check_permission("get", key)?;
        match self.keys.get(key) {
            Some((KeyContent::List | KeyContent::Hash(_), _)) => Err(CommandFailure::WrongType),
            _ => Ok(self.text(key).map(str::to_owned)),
        }
    }

    pub fn set(&mut self, key: &str, text: impl Into<String>, expiry: KeyExpiry) -> Result<(), CommandFailure> {
        self.check_write("set", key)?;
        match expiry {
            KeyExpiry::After(0) => return Err(CommandFailure::InvalidLease),
            KeyExpiry::At(..FAR_FUTURE_MS) => drop(self.keys.remove(key)),
            _ => self.put(key, text, expiry),
        }
        Ok(())
    }

    /// Records that the script has written. The server ignores `maxmemory` from then on.
    pub fn record_write(&mut self) {
        self.faults.is_out_of_memory = false;
    }

    pub fn delete(&mut self, keys: &[&str]) -> Result<(), CommandFailure> {
        keys.iter().try_for_each(|key| self.check_permission("del", key))?;
        self.keys.retain(|key, _| !keys.contains(&key.as_str()));
        Ok(())
    }

    /// Parses a counter's value. Returns `None` if it is missing, corrupt or implausibly high.
    pub fn plausible_counter(&mut self, text: Option<&str>) -> Option<u64> {
        let number = text.filter(|text| text.len() <= 16).and_then(decimal);
        let limit = self.now_us + MAX_FENCE_LEAD_US;
        self.cover(match number {
            None if text.is_none() => "counter: missing or unreadable",
            None => "counter: corrupt",
            Some(number) if number == limit => "counter: just implausible",
            Some(number) if number == limit - 1 => "counter: just plausible",
            Some(number) if number > limit => "counter: implausible",
            Some(_) => "counter: plausible",
        });
        number.filter(|number| *number < limit)
    }
}

/// Parses a number that consists of decimal digits only.
pub fn decimal(text: &str) -> Option<u64> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok()).flatten()
}
