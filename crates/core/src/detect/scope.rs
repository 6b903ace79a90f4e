//! Whether a key is a lock, from the rules, what was detected, and what the key holds.

use crate::fair::is_token;
use crate::value::LockValue;

/// The words with which libraries and their users name locks.
const LOCK_WORDS: [&str; 4] = ["lock", "locks", "mutex", "semaphore"];

/// What the name of a key says about it, from the least to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyScope {
    /// No rule matches it.
    Unmatched,
    /// Only a rule with `detect` matches it, and its family is not known to have locks.
    Undetected,
    /// Only a rule with `detect` matches it, and its family has locks. The family can have data too.
    Detected,
    /// Fair rules declare it. Whatever is taken like a lock is one, but a value that a plain `SET` has stored is not.
    DeclaredFair,
    /// A rule that is not fair declares it, so any string is a lock.
    Declared,
}

/// What is known about the present content of a key.
#[derive(Debug, Clone, Copy)]
pub enum KeyContent<'a> {
    /// `has_known_holder` means that a node has seen a client take the key with this value.
    String { value: &'a [u8], has_known_holder: bool },
    /// A hash or sorted set with an expiry. `has_profile` means that it looks like the lock of a known library.
    Collection { has_profile: bool, has_known_holder: bool },
}

impl KeyScope {
    /// Whether keys of this name can be libraries' locks. Commands on all others are forwarded as they are.
    #[inline]
    pub fn has_library_locks(self) -> bool {
        !matches!(self, KeyScope::Unmatched | KeyScope::Undetected)
    }

    #[inline]
    pub fn is_declared(self) -> bool {
        matches!(self, KeyScope::DeclaredFair | KeyScope::Declared)
    }

    /// Whether a call that stores `value` unless the key exists takes a lock. `is_known_script` is for the acquire script of a library.
    #[inline]
    pub fn is_lock_attempt(self, value: &[u8], has_expiry: bool, is_known_script: bool) -> bool {
        match self {
            KeyScope::Unmatched => false,
            KeyScope::Undetected => is_known_script && has_expiry && is_token(value),
            KeyScope::Detected => has_expiry && is_token(value),
            KeyScope::DeclaredFair | KeyScope::Declared => true,
        }
    }

    /// Whether a script on the key `name` is a lock only if it has also kept somebody out. Carts and rooms add and remove IDs too.
    pub fn needs_exclusion(self, name: &[u8]) -> bool {
        let is_lock_word = |word: &[u8]| LOCK_WORDS.iter().any(|known| word.eq_ignore_ascii_case(known.as_bytes()));
        !self.has_library_locks() && !name.split(|byte| !byte.is_ascii_alphabetic()).any(is_lock_word)
    }

    pub fn is_lock(self, content: KeyContent<'_>) -> bool {
        match content {
            KeyContent::String { value, .. } if LockValue::parse(value).is_some() => true,
            KeyContent::String { has_known_holder, .. } => {
                self == KeyScope::Declared || (self.has_library_locks() && has_known_holder)
            }
            KeyContent::Collection { has_profile, has_known_holder } => match self {
                KeyScope::Unmatched => false,
                KeyScope::Undetected => has_profile,
                _ => has_profile || has_known_holder,
            },
        }
    }
}
