//! The key arguments of a command, and the permissions that they need.

use smallvec::SmallVec;

/// A set of ACL key permissions (read, write), either required by a command or granted by a rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyPermission(u8);

impl KeyPermission {
    /// The command neither reads nor modifies the key's data.
    pub const NONE: KeyPermission = KeyPermission(0);
    /// The command returns or copies the key's data.
    pub const READ: KeyPermission = KeyPermission(1);
    /// The command modifies the key's data.
    pub const WRITE: KeyPermission = KeyPermission(1 << 1);
    pub(crate) const READ_WRITE: KeyPermission = KeyPermission(3);

    pub(crate) const fn contains(self, other: KeyPermission) -> bool {
        self.0 & other.0 == other.0
    }

    #[must_use]
    pub const fn union(self, other: KeyPermission) -> KeyPermission {
        KeyPermission(self.0 | other.0)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyArg {
    /// The argument index; the command name has index 0.
    pub arg_index: usize,
    /// The permission that the command needs on this key.
    pub permission: KeyPermission,
}

/// The keys of a command, in the order in which Redis checks them. Up to eight need no allocation.
#[derive(Clone, Debug, Default)]
pub struct KeyArgs {
    keys: SmallVec<KeyArg, 8>,
    is_incomplete: bool,
}

impl KeyArgs {
    pub(crate) fn push(&mut self, arg_index: usize, permission: KeyPermission) {
        self.keys.push(KeyArg { arg_index, permission });
    }

    pub(crate) fn add_missing(&mut self, other: &KeyArgs) {
        for key in other.as_slice() {
            if !self.keys.contains(key) {
                self.keys.push(*key);
            }
        }
    }

    /// Gives `permission` to each key that was found without one.
    pub(crate) fn assume_permission(&mut self, permission: KeyPermission) {
        for key in self.keys.iter_mut().filter(|key| key.permission == KeyPermission::NONE) {
            key.permission = permission;
        }
    }

    /// Takes the keys of `guess` if there are no others. The upstream names no key if the arguments do not fit all its specifications, and
    /// may run the command anyway.
    pub(crate) fn or_guess(self, guess: KeyArgs) -> KeyArgs {
        if self.keys.is_empty() { KeyArgs { keys: guess.keys, ..self } } else { self }
    }

    pub(crate) fn mark_incomplete(&mut self) {
        self.is_incomplete = true;
    }

    /// Whether only the upstream can name all keys and their permissions. Those found are then a guess.
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    pub fn as_slice(&self) -> &[KeyArg] {
        &self.keys
    }
}
