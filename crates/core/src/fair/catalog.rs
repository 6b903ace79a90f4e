//! The clients' scripts, and which of them acquire locks. The effect of a share of the calls of every other script is sampled.

use crate::decimal::parse_decimal;
use crate::domain::{FastMap, KeyHashMap};

/// A script's first calls are all sampled. Later ones are sampled ever more rarely, down to one in [`SAMPLE_INTERVAL_MAX`].
const FIRST_SAMPLES: u64 = 32;
const SAMPLE_INTERVAL_MAX: u64 = 1024;
/// The memory of one script, with the spare capacity of its maps.
const ENTRY_BYTES: usize = 256;
/// An argument is the lease if the key's expiry, read right after the call, is at most this much shorter.
const LEASE_MATCH_MS: u64 = 200;

/// A script's SHA1.
pub type ScriptDigest = [u8; 20];

/// Where a call says how long its lease is. The numbers are indexes into `ARGV`, from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseArg {
    Millis(u8),
    Seconds(u8),
    /// No argument is the lease. This many ms were seen.
    Fixed(u64),
    None,
}

impl LeaseArg {
    /// Finds the lease among the `numbers` of a call after which its key had `left_ms` to live.
    pub fn infer(numbers: &[(u8, u64)], left_ms: Option<u64>) -> LeaseArg {
        let Some(left_ms) = left_ms else { return LeaseArg::None };
        let find = |unit_ms: u64| {
            let is_lease = |number: u64| (left_ms..=left_ms + LEASE_MATCH_MS).contains(&number.saturating_mul(unit_ms));
            numbers.iter().filter(|(_, number)| is_lease(*number)).min_by_key(|(_, number)| number).map(|(at, _)| *at)
        };
        find(1).map(LeaseArg::Millis).or_else(|| find(1000).map(LeaseArg::Seconds)).unwrap_or(LeaseArg::Fixed(left_ms))
    }

    /// The lease of a call whose `ARGV` is given by `arg`, or `None` if it has no end.
    pub fn lease_ms<'a>(self, arg: impl FnOnce(usize) -> Option<&'a [u8]>) -> Option<u64> {
        let (at, unit_ms) = match self {
            LeaseArg::Millis(at) => (at, 1),
            LeaseArg::Seconds(at) => (at, 1000),
            LeaseArg::Fixed(ms) => return Some(ms),
            LeaseArg::None => return None,
        };
        Some(arg(at.into()).and_then(parse_decimal).unwrap_or(0).saturating_mul(unit_ms))
    }
}

/// How to read the calls of a script that acquires a lock on its first key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockScriptShape {
    /// The index of the token in `ARGV`, from 0.
    pub token_arg: u8,
    pub lease: LeaseArg,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScriptClass {
    Lock(LockScriptShape),
    /// The effect of this call is to be read.
    Sampled,
    Other,
}

#[derive(Debug)]
struct KnownScript {
    digest: ScriptDigest,
    calls: u64,
    next_sample: u64,
    shape: Option<LockScriptShape>,
}

#[derive(Debug, Default)]
pub struct ScriptCatalog {
    /// By a hash of the argument that names the script, which is its text or its digest.
    by_name: KeyHashMap<u64, KnownScript>,
    lock_scripts: FastMap<ScriptDigest, LockScriptShape>,
    len_max: usize,
}

impl ScriptCatalog {
    pub fn new(bytes_max: usize) -> ScriptCatalog {
        ScriptCatalog { len_max: bytes_max / ENTRY_BYTES, ..ScriptCatalog::default() }
    }

    /// Counts a call. `digest` is called only for a new name. Returns `None` if that name is invalid or there is no room for it.
    #[inline]
    pub fn classify(
        &mut self,
        name_hash: u64,
        digest: impl FnOnce() -> Option<ScriptDigest>,
    ) -> Option<(ScriptDigest, ScriptClass)> {
        let script = match self.by_name.get_mut(&name_hash) {
            Some(script) => script,
            None => self.insert(name_hash, digest()?)?,
        };
        script.calls += 1;
        let class = match script.shape {
            Some(shape) => ScriptClass::Lock(shape),
            None if script.calls < script.next_sample => ScriptClass::Other,
            None => {
                // An odd interval does not keep hitting the same step of a client's cycle.
                script.next_sample = script.calls + ((script.calls / FIRST_SAMPLES).min(SAMPLE_INTERVAL_MAX) | 1);
                ScriptClass::Sampled
            }
        };
        Some((script.digest, class))
    }

    #[cold]
    fn insert(&mut self, name_hash: u64, digest: ScriptDigest) -> Option<&mut KnownScript> {
        let shape = self.lock_scripts.get(&digest).copied();
        // A lock script has two names, and room for them is kept.
        let has_room = self.by_name.len() < self.len_max / if shape.is_some() { 1 } else { 2 };
        has_room
            .then(|| self.by_name.entry(name_hash).or_insert(KnownScript { digest, calls: 0, next_sample: 0, shape }))
    }

    /// Records that a script acquires locks. Returns whether that is new and there was room for it.
    pub fn learn(&mut self, digest: ScriptDigest, shape: LockScriptShape) -> bool {
        if self.lock_scripts.contains_key(&digest) || self.lock_scripts.len() >= self.len_max / 4 {
            return false;
        }
        self.lock_scripts.insert(digest, shape);
        self.by_name
            .values_mut()
            .filter(|script| script.digest == digest)
            .for_each(|script| script.shape = Some(shape));
        true
    }

    /// Forgets the scripts that are no locks if they leave no room for new ones, as when a client puts values into a script's text.
    pub fn make_room(&mut self) {
        if self.by_name.len() >= self.len_max / 2 {
            self.by_name.retain(|_, script| script.shape.is_some());
        }
    }

    pub fn lock_script_count(&self) -> usize {
        self.lock_scripts.len()
    }

    pub fn size_bytes(&self) -> usize {
        self.by_name.len() * ENTRY_BYTES
    }
}
