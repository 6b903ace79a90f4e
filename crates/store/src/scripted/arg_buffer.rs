//! Builds a script's arguments in one buffer. Every lock command needs such a list, and most arguments consist of several fields.

use smallvec::SmallVec;

use crate::lease::Lease;
use lockgate_core::domain::{CallId, FIELD_SEPARATOR, PriorityLevel};
use lockgate_core::locks::{OfferedWaiter, ValueSpec};
use lockgate_resp::protocol::number;

/// Initial buffer size, enough for the arguments of most scripts.
const TYPICAL_BYTES: usize = 384;
/// The number of arguments that most scripts stay within.
const TYPICAL_ARG_COUNT: usize = 8;

/// The finished arguments, followed by the fields of the current one.
#[derive(Debug)]
pub struct ArgBuffer {
    bytes: Vec<u8>,
    ends: SmallVec<[usize; TYPICAL_ARG_COUNT]>,
}

impl ArgBuffer {
    pub fn new() -> ArgBuffer {
        ArgBuffer { bytes: Vec::with_capacity(TYPICAL_BYTES), ends: SmallVec::new() }
    }

    pub fn for_batch(calls: usize) -> ArgBuffer {
        let bytes = Vec::with_capacity(TYPICAL_BYTES / 2 * (calls + 1));
        ArgBuffer { bytes, ends: SmallVec::with_capacity(5 * (calls + 1)) }
    }

    /// Lets `write` append to the current argument.
    pub fn append_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> &mut ArgBuffer {
        write(&mut self.bytes);
        self
    }

    /// Appends bytes to the current argument.
    pub fn append(&mut self, bytes: &[u8]) -> &mut ArgBuffer {
        self.append_with(|out| out.extend_from_slice(bytes))
    }

    pub fn append_number(&mut self, number: u64) -> &mut ArgBuffer {
        self.append_padded(number, 1)
    }

    /// Appends a decimal number, or nothing for `None`.
    pub fn append_optional(&mut self, number: Option<u64>) -> &mut ArgBuffer {
        if let Some(number) = number { self.append_number(number) } else { self }
    }

    pub fn append_flag(&mut self, is_set: bool) -> &mut ArgBuffer {
        self.append_with(|out| out.push(b'0' + u8::from(is_set)))
    }

    pub fn append_lease(&mut self, lease: Lease) -> &mut ArgBuffer {
        self.append_with(|out| lease.write(out))
    }

    /// Appends the fields of a registration that follow the rank and the timestamp; see `lua/lib/queue.lua`.
    pub fn append_waiter(&mut self, call: CallId, level: PriorityLevel, spec: &ValueSpec, claim_ms: u64) {
        let owner = spec.display_owner();
        self.end_field().append_number(claim_ms).end_field().append_lease(Lease::of(spec)).end_field();
        self.append_number(level.number().into()).end_field().append_call_id(call).end_field();
        self.append_number(owner.len() as u64).end_field().append(owner).append(spec.display_meta());
    }

    /// Appends the registration of each waiter as an argument.
    pub fn push_offers(&mut self, offers: &[OfferedWaiter]) {
        for offer in offers {
            self.append(offer.rank.encode().as_bytes()).end_field().append_number(0);
            self.append_waiter(offer.call, offer.level, &offer.value_spec, offer.claim_ms);
            self.end_arg();
        }
    }

    /// Appends a decimal number, zero-padded to at least `digits` digits.
    pub fn append_padded(&mut self, number: u64, digits: usize) -> &mut ArgBuffer {
        self.append_with(|out| number::push_unsigned(number, digits, out))
    }

    pub fn append_call_id(&mut self, call: CallId) -> &mut ArgBuffer {
        self.append_with(|out| call.push(out))
    }

    pub fn end_field(&mut self) -> &mut ArgBuffer {
        self.append_with(|out| out.push(FIELD_SEPARATOR))
    }

    pub fn end_arg(&mut self) {
        self.ends.push(self.bytes.len());
    }

    /// Appends `arg` and ends the current argument.
    pub fn push_arg(&mut self, arg: &[u8]) {
        self.append(arg).end_arg();
    }

    /// Returns the finished arguments.
    #[inline]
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
