//! The arguments of a script, one behind the other in one buffer: most are put together from several fields, and there is one such list
//! for every lock command.

use smallvec::SmallVec;

use crate::domain::{CallId, FIELD_SEPARATOR};
use crate::protocol::number;

/// What the arguments of most scripts come to, in bytes.
const USUAL_BYTES: usize = 384;
/// How many there are.
const USUAL: usize = 8;

/// The words so far, and the fields of the one that is being written.
#[derive(Debug, Default)]
pub(super) struct Words {
    bytes: Vec<u8>,
    ends: SmallVec<[usize; USUAL]>,
}

impl Words {
    /// None yet.
    pub fn new() -> Words {
        Words { bytes: Vec::with_capacity(USUAL_BYTES), ends: SmallVec::new() }
    }

    /// None yet, with room for a batch of so many calls.
    pub fn for_calls(calls: usize) -> Words {
        Words {
            bytes: Vec::with_capacity(USUAL_BYTES / 2 * (calls + 1)),
            ends: SmallVec::with_capacity(5 * (calls + 1)),
        }
    }

    /// Everything written so far.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Adds to the word at hand.
    pub fn put(&mut self, bytes: &[u8]) -> &mut Words {
        self.bytes.extend_from_slice(bytes);
        self
    }

    /// Adds a number in decimal.
    pub fn number(&mut self, number: u64) -> &mut Words {
        number::push_unsigned(number, 1, &mut self.bytes);
        self
    }

    /// The same with so many digits at least.
    pub fn padded(&mut self, number: u64, digits: usize) -> &mut Words {
        number::push_unsigned(number, digits, &mut self.bytes);
        self
    }

    /// Adds a call as it stands in a lock's value.
    pub fn call(&mut self, call: CallId) -> &mut Words {
        call.push(&mut self.bytes);
        self
    }

    /// Ends a field of the word at hand.
    pub fn and(&mut self) -> &mut Words {
        self.bytes.push(FIELD_SEPARATOR);
        self
    }

    /// The word at hand is whole.
    pub fn end(&mut self) {
        self.ends.push(self.bytes.len());
    }

    /// Adds a whole word.
    pub fn word(&mut self, word: &[u8]) {
        self.put(word).end();
    }

    /// All of them, for [`Script::run`](super::script::Script::run).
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
