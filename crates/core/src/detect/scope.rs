//! Whether a key is a lock, from the rules, what was detected, and what the key holds.

use super::family::is_lock_word;
use super::token_form::TokenForm;
use crate::fair::is_token;
use crate::value::LockValue;

/// What the name of a key says about it, from the least to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyScope {
    /// No rule matches it.
    Unmatched,
    /// Only a rule with `detect` matches it, and its family is not known to have locks.
    Undetected,
    /// Only a rule with `detect` matches it, and its family has locks with tokens of this form. The family can have data too.
    Detected(TokenForm),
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

    /// The tokens that the locks of this scope can have.
    #[inline]
    pub fn token_form(self) -> TokenForm {
        if let KeyScope::Detected(form) = self { form } else { TokenForm::UNKNOWN }
    }

    /// The scope for a call that carries these tokens. In a detected family, those of another form have yet to be detected.
    #[inline]
    pub fn for_tokens<'a>(self, tokens: impl IntoIterator<Item = &'a [u8]>) -> KeyScope {
        match self {
            KeyScope::Detected(form) if !tokens.into_iter().any(|token| form.fits(token)) => KeyScope::Undetected,
            _ => self,
        }
    }

    /// Whether a call that stores `value` unless the key exists takes a lock. `is_known_script` is for the acquire script of a library.
    #[inline]
    pub fn is_lock_attempt(self, value: &[u8], has_expiry: bool, is_known_script: bool) -> bool {
        match self {
            KeyScope::Unmatched => false,
            KeyScope::Undetected => is_known_script && has_expiry && is_token(value),
            KeyScope::Detected(form) => has_expiry && is_token(value) && (is_known_script || form.fits(value)),
            KeyScope::DeclaredFair | KeyScope::Declared => true,
        }
    }

    /// Whether a script on the key `name` is a lock only if it has also kept somebody out. Carts and rooms add and remove IDs too.
    pub fn needs_exclusion(self, name: &[u8]) -> bool {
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
