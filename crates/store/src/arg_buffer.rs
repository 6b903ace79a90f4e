//! Builds a script's arguments in one buffer. Every lock command needs such a list, and most arguments consist of several fields.

use smallvec::SmallVec;

use lockgate_core::domain::{CallId, FIELD_SEPARATOR};
use lockgate_resp::protocol::number;

/// Initial buffer size, enough for the arguments of most scripts.
const TYPICAL_BYTES: usize = 384;
/// The number of arguments that most scripts stay within.
const TYPICAL_ARG_COUNT: usize = 8;

/// The finished arguments, followed by the fields of the current one.
#[derive(Debug, Default)]
pub(super) struct ArgBuffer {
    bytes: Vec<u8>,
    ends: SmallVec<[usize; TYPICAL_ARG_COUNT]>,
}

impl ArgBuffer {
    pub fn new() -> ArgBuffer {
        ArgBuffer { bytes: Vec::with_capacity(TYPICAL_BYTES), ends: SmallVec::new() }
    }

    /// Creates a buffer with capacity for a batch of `calls` calls.
    pub fn for_batch(calls: usize) -> ArgBuffer {
        ArgBuffer {
            bytes: Vec::with_capacity(TYPICAL_BYTES / 2 * (calls + 1)),
            ends: SmallVec::with_capacity(5 * (calls + 1)),
        }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Appends bytes to the current argument.
    pub fn append(&mut self, bytes: &[u8]) -> &mut ArgBuffer {
        self.bytes.extend_from_slice(bytes);
        self
    }

    /// Appends a decimal number.
    pub fn append_number(&mut self, number: u64) -> &mut ArgBuffer {
        number::push_unsigned(number, 1, &mut self.bytes);
        self
    }

    /// Appends a decimal number, zero-padded to at least `digits` digits.
    pub fn append_padded(&mut self, number: u64, digits: usize) -> &mut ArgBuffer {
        number::push_unsigned(number, digits, &mut self.bytes);
        self
    }

    /// Appends a call ID in the encoding that lock values use.
    pub fn append_call_id(&mut self, call: CallId) -> &mut ArgBuffer {
        call.push(&mut self.bytes);
        self
    }

    /// Appends the field separator.
    pub fn end_field(&mut self) -> &mut ArgBuffer {
        self.bytes.push(FIELD_SEPARATOR);
        self
    }

    /// Ends the current argument.
    pub fn end_arg(&mut self) {
        self.ends.push(self.bytes.len());
    }

    /// Appends `arg` and ends the current argument.
    pub fn push_arg(&mut self, arg: &[u8]) {
        self.append(arg).end_arg();
    }

    /// Returns the finished arguments, for [`Script::run`](super::script::Script::run).
    pub fn to_slices(&self) -> SmallVec<[&[u8]; TYPICAL_ARG_COUNT]> {
        let mut start = 0;
        self.ends.iter().map(|end| &self.bytes[std::mem::replace(&mut start, *end)..*end]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn args_are_built_from_fields() {
        let mut args = ArgBuffer::new();
        args.push_arg(b"");
        args.append_number(0).end_field().append_padded(7, 3).end_field().append_call_id(CallId(36)).end_arg();
        args.push_arg(b"a\0b");
        assert_eq!(args.to_slices().as_slice(), [&b""[..], b"0\x1f007\x1f10", b"a\0b"]);
    }
}
