//! Builds a script's arguments in one buffer. Every lock command needs such a list, and most arguments consist of several fields.

use smallvec::SmallVec;

use crate::domain::{CallId, FIELD_SEPARATOR};
use crate::protocol::number;

/// Initial buffer size, enough for the arguments of most scripts.
const USUAL_BYTES: usize = 384;
/// The number of arguments that most scripts stay within.
const USUAL: usize = 8;

/// The finished arguments, followed by the fields of the current one.
#[derive(Debug, Default)]
pub(super) struct Words {
    bytes: Vec<u8>,
    ends: SmallVec<[usize; USUAL]>,
}

impl Words {
    pub fn new() -> Words {
        Words { bytes: Vec::with_capacity(USUAL_BYTES), ends: SmallVec::new() }
    }

    /// Creates a buffer with capacity for a batch of `calls` calls.
    pub fn for_calls(calls: usize) -> Words {
        Words {
            bytes: Vec::with_capacity(USUAL_BYTES / 2 * (calls + 1)),
            ends: SmallVec::with_capacity(5 * (calls + 1)),
        }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Appends bytes to the current argument.
    pub fn put(&mut self, bytes: &[u8]) -> &mut Words {
        self.bytes.extend_from_slice(bytes);
        self
    }

    /// Appends a decimal number.
    pub fn number(&mut self, number: u64) -> &mut Words {
        number::push_unsigned(number, 1, &mut self.bytes);
        self
    }

    /// Appends a decimal number, zero-padded to at least `digits` digits.
    pub fn padded(&mut self, number: u64, digits: usize) -> &mut Words {
        number::push_unsigned(number, digits, &mut self.bytes);
        self
    }

    /// Appends a call ID in the encoding that lock values use.
    pub fn call(&mut self, call: CallId) -> &mut Words {
        call.push(&mut self.bytes);
        self
    }

    /// Appends the field separator.
    pub fn and(&mut self) -> &mut Words {
        self.bytes.push(FIELD_SEPARATOR);
        self
    }

    /// Ends the current argument.
    pub fn end(&mut self) {
        self.ends.push(self.bytes.len());
    }

    /// Appends `arg` and ends the current argument.
    pub fn word(&mut self, word: &[u8]) {
        self.put(word).end();
    }

    /// Returns the finished arguments, for [`Script::run`](super::script::Script::run).
    pub fn list(&self) -> SmallVec<[&[u8]; USUAL]> {
        let mut start = 0;
        self.ends.iter().map(|end| &self.bytes[std::mem::replace(&mut start, *end)..*end]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_put_together_from_fields() {
        let mut words = Words::new();
        words.word(b"");
        words.number(0).and().padded(7, 3).and().call(CallId(36)).end();
        words.word(b"a\0b");
        assert_eq!(words.list().as_slice(), [&b""[..], b"0\x1f007\x1f10", b"a\0b"]);
    }
}
