//! The clients' scripts, and which of them acquire locks. The effect of a share of the calls of every other script is sampled.

use lockgate_core::domain::{FastMap, FastSet, KeyHashMap, MonotonicTime};
use lockgate_core::fair::{LockScriptShape, ScriptDigest};

use super::reply::RefusalReply;
use super::sampling::{FamilySamples, SampleRate, Sampler};

/// The memory of one script, with the spare capacity of its maps.
const ENTRY_BYTES: usize = 256;

/// How far a script that stores a token has shown itself to be a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScriptRole {
    /// It has added a token to a hash or a sorted set, as a shopping cart does too.
    Adds,
    /// It has created a string, or has refused a token. A release of one of its tokens makes it a lock.
    Excludes,
    Lock,
}

/// What is known about the script of one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScriptFacts {
    pub digest: ScriptDigest,
    /// `None` unless it was seen to store a token.
    pub role: Option<(ScriptRole, LockScriptShape)>,
    /// The effect of this call is to be read.
    pub is_sampled: bool,
    /// A call with several keys was seen to store its token in all of them.
    pub takes_all_keys: bool,
    /// The last lock that it was seen to take is a string, which is cheaper to read than a key of unknown type.
    pub takes_string: bool,
}

#[derive(Debug)]
struct KnownScript {
    digest: ScriptDigest,
    role: Option<(ScriptRole, LockScriptShape)>,
    on_locks: Sampler,
    /// A release script that is busy with known locks must not miss the first release in a new family.
    on_undetected_keys: Sampler,
    in_new_families: SampleRate,
    /// A semaphore may refuse its first client only after days, and is no lock until that is seen.
    for_refusals: SampleRate,
}

#[derive(Debug, Default)]
pub struct ScriptCatalog {
    /// By a hash of the argument that names the script, which is its text or its digest.
    by_name: KeyHashMap<u64, KnownScript>,
    roles: FastMap<ScriptDigest, (ScriptRole, LockScriptShape)>,
    /// Some of the lock scripts in `roles`.
    taking_all_keys: FastSet<ScriptDigest>,
    /// Also some of the lock scripts in `roles`.
    taking_strings: FastSet<ScriptDigest>,
    /// How some of the lock scripts in `roles` refuse.
    refusal_replies: FastMap<ScriptDigest, RefusalReply>,
    family_samples: FamilySamples,
    len_max: usize,
    lock_script_count: usize,
}

impl ScriptCatalog {
    pub fn new(bytes_max: usize) -> ScriptCatalog {
        ScriptCatalog { len_max: bytes_max / ENTRY_BYTES, ..ScriptCatalog::default() }
    }

    /// The digest of a script, which `digest` computes only for a new name.
    #[inline]
    pub fn digest(&mut self, name_hash: u64, digest: impl FnOnce() -> Option<ScriptDigest>) -> Option<ScriptDigest> {
        match self.by_name.get(&name_hash) {
            Some(script) => Some(script.digest),
            None => digest().inspect(|digest| _ = self.insert(name_hash, *digest)),
        }
    }

    /// Counts a call. `digest` is called only for a new name. Returns `None` if that name is invalid or there is no room for it.
    /// `undetected_family` is the hash of the family of the call's key, or `None` if the family is known to have locks.
    #[inline]
    pub fn classify(
        &mut self,
        name_hash: u64,
        undetected_family: Option<u64>,
        now: impl Fn() -> MonotonicTime,
        digest: impl FnOnce() -> Option<ScriptDigest>,
    ) -> Option<ScriptFacts> {
        if !self.by_name.contains_key(&name_hash) {
            self.insert(name_hash, digest()?)?;
        }
        let script = self.by_name.get_mut(&name_hash)?;
        let is_sampled = match undetected_family {
            Some(family) => {
                let has_never_refused = matches!(script.role, Some((ScriptRole::Adds, _)));
                (script.on_undetected_keys.count_call()
                    | self.family_samples.try_take(name_hash ^ family, &mut script.in_new_families, &now))
                    || (has_never_refused && script.for_refusals.try_take(now()))
            }
            None => script.on_locks.count_call(),
        };
        let digest = script.digest;
        let role = script.role;
        let takes_all_keys = self.taking_all_keys.contains(&digest);
        Some(ScriptFacts {
            digest,
            role,
            is_sampled,
            takes_all_keys,
            takes_string: self.taking_strings.contains(&digest),
        })
    }

    #[cold]
    fn insert(&mut self, name_hash: u64, digest: ScriptDigest) -> Option<&mut KnownScript> {
        let role = self.roles.get(&digest).copied();
        // A lock script has two names, and room for them is kept.
        let has_room = self.by_name.len() < self.len_max / if is_lock(role) { 1 } else { 2 };
        let script = KnownScript {
            digest,
            role,
            on_locks: Sampler::default(),
            on_undetected_keys: Sampler::default(),
            in_new_families: SampleRate::default(),
            for_refusals: SampleRate::default(),
        };
        has_room.then(|| self.by_name.entry(name_hash).or_insert(script))
    }

    pub fn role(&self, digest: &ScriptDigest) -> Option<(ScriptRole, LockScriptShape)> {
        self.roles.get(digest).copied()
    }

    /// Raises a script to `role`. Returns whether that is new and there was room for it.
    pub fn learn(&mut self, digest: ScriptDigest, role: ScriptRole, shape: LockScriptShape) -> bool {
        let has_room = self.roles.len() < self.len_max / if role == ScriptRole::Lock { 4 } else { 8 };
        if self.role(&digest).map_or(!has_room, |(known, _)| known >= role) {
            return false;
        }
        self.roles.insert(digest, (role, shape));
        self.lock_script_count += usize::from(role == ScriptRole::Lock);
        self.by_name
            .values_mut()
            .filter(|script| script.digest == digest)
            .for_each(|script| script.role = Some((role, shape)));
        true
    }

    /// Records that a lock script has stored its token in all its keys.
    pub fn on_all_keys_taken(&mut self, digest: ScriptDigest) {
        self.taking_all_keys.extend(is_lock(self.role(&digest)).then_some(digest));
    }

    pub fn takes_all_keys(&self, digest: &ScriptDigest) -> bool {
        self.taking_all_keys.contains(digest)
    }

    pub fn refusal_reply(&self, digest: &ScriptDigest) -> Option<RefusalReply> {
        self.refusal_replies.get(digest).copied()
    }

    pub fn set_refusal_reply(&mut self, digest: ScriptDigest, reply: RefusalReply) {
        // A lease that is about to end looks like a constant.
        if is_lock(self.role(&digest)) && !self.refusal_reply(&digest).is_some_and(RefusalReply::has_lease) {
            self.refusal_replies.insert(digest, reply);
        }
    }

    pub fn set_takes_string(&mut self, digest: ScriptDigest, takes_string: bool) {
        if takes_string && is_lock(self.role(&digest)) {
            self.taking_strings.insert(digest);
        } else {
            self.taking_strings.remove(&digest);
        }
    }

    /// Samples the script's next calls on undetected keys, because one of them has detected a lock.
    pub fn resample(&mut self, name_hash: u64) {
        self.by_name.entry(name_hash).and_modify(|script| script.on_undetected_keys = Sampler::default());
    }

    /// Forgets the scripts that are no locks if they leave no room for new ones, as when a client puts values into a script's text.
    pub fn make_room(&mut self) {
        if self.by_name.len() >= self.len_max / 2 || self.roles.len() >= self.len_max / 8 {
            self.by_name.retain(|_, script| is_lock(script.role));
            self.roles.retain(|_, role| is_lock(Some(*role)));
        }
    }

    /// Whether a lock script may keep its holders in a hash or sorted set.
    pub fn may_have_collection_locks(&self) -> bool {
        self.lock_script_count > self.taking_strings.len()
    }

    pub fn lock_scripts(&self) -> impl Iterator<Item = (ScriptDigest, LockScriptShape)> {
        self.roles.iter().filter(|(_, role)| is_lock(Some(**role))).map(|(digest, (_, shape))| (*digest, *shape))
    }

    pub fn size_bytes(&self) -> usize {
        self.by_name.len() * ENTRY_BYTES
    }
}

fn is_lock(role: Option<(ScriptRole, LockScriptShape)>) -> bool {
    matches!(role, Some((ScriptRole::Lock, _)))
}
