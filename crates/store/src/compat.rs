//! Old paths, kept until their users have switched to `LockValue::is_provisional` and `Refusal::line`.

use std::ops::Deref;

use crate::error::Refusal;

pub const PROVISIONAL_META: &[u8] = b"lockgate:bridge";

impl Deref for Refusal {
    type Target = str;
    fn deref(&self) -> &str {
        self.line()
    }
}
