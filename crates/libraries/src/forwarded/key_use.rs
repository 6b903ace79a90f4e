//! What a command may do with one of its keys, as far as fair rules and detection are concerned.

use super::observation::Learning;
use crate::fair::{LockScriptCall, ScriptAttempt};

pub(super) enum KeyUse {
    Plain,
    /// A lock script tries to take the key with the token that is this argument.
    Attempt(u8, Box<ScriptAttempt>),
    InTurn(Box<LockScriptCall>),
    /// The lock script may also take this key, which is not its first, as a string. The number is the token's argument, as in `Attempt`.
    FurtherKey(u8),
    /// The command looks like an attempt on a key that is not detected yet, and that a freeze names.
    FrozenAttempt {
        is_set_nx: bool,
    },
    /// The command may show that the key is a lock. `is_string` means that the key is known not to be a hash or sorted set.
    Learn {
        learning: Learning,
        is_string: bool,
    },
}

impl KeyUse {
    pub fn takes_key(&self) -> bool {
        matches!(self, KeyUse::Attempt(..) | KeyUse::FurtherKey(_))
    }
}
