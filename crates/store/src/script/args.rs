//! Encodes a script's `KEYS` and `ARGV` as RESP while they are built, so that a request needs only one more copy.

use lockgate_core::decimal;
use lockgate_core::domain::{CallId, FIELD_SEPARATOR};
use lockgate_resp::protocol::args::push_length_line;
use lockgate_resp::protocol::number;

use lockgate_upstream::link::MovePolicy;

/// Initial buffer size, enough for the keys and arguments of most scripts.
const INITIAL_BUFFER_BYTES: usize = 512;
/// Room for the RESP headers that a request adds to its arguments.
const RESP_HEADER_BYTES: usize = 48;
/// The RESP header of an argument whose length is not known yet. Most lengths have two digits, which overwrite the zeros in place.
const PLACEHOLDER_BULK_HEADER: &[u8] = b"$00\r\n";

/// The keys of one script call, followed by its arguments.
pub struct ScriptArgs {
    /// The RESP encoding of the keys and arguments, one bulk string each.
    resp_bytes: Vec<u8>,
    count: usize,
    key_count: usize,
    pub move_policy: MovePolicy,
}

impl ScriptArgs {
    /// Encodes `keys` and `args`. Further arguments can be pushed afterwards.
    pub fn new(keys: &[&[u8]], args: &[&[u8]]) -> ScriptArgs {
        let mut encoded = ScriptArgs::with_capacity(keys.len(), INITIAL_BUFFER_BYTES);
        encoded.push_all(keys).push_all(args);
        encoded
    }

    /// Creates an empty list. The first `key_count` strings that are pushed are its keys.
    pub fn with_capacity(key_count: usize, bytes: usize) -> ScriptArgs {
        ScriptArgs { resp_bytes: Vec::with_capacity(bytes), count: 0, key_count, move_policy: MovePolicy::Wait }
    }

    /// Lets a cluster run the script without its further keys while their slot is moving.
    pub fn with_only_first_key_needed(self) -> ScriptArgs {
        ScriptArgs { move_policy: MovePolicy::FirstKeySuffices, ..self }
    }

    pub fn push(&mut self, arg: &[u8]) -> &mut ScriptArgs {
        push_bulk_string(&mut self.resp_bytes, arg);
        self.count += 1;
        self
    }

    pub fn push_all(&mut self, args: &[&[u8]]) -> &mut ScriptArgs {
        for arg in args {
            self.push(arg);
        }
        self
    }

    pub fn push_number(&mut self, number: u64) -> &mut ScriptArgs {
        self.push(itoa::Buffer::new().format(number).as_bytes())
    }

    /// Pushes a decimal number, or an empty string for `None`.
    pub fn push_optional(&mut self, number: Option<u64>) -> &mut ScriptArgs {
        if let Some(number) = number { self.push_number(number) } else { self.push(b"") }
    }

    pub fn push_flag(&mut self, is_set: bool) -> &mut ScriptArgs {
        self.push(if is_set { b"1" } else { b"0" })
    }

    /// Pushes the bytes that `write` appends to the buffer as one argument.
    pub fn push_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> &mut ScriptArgs {
        let header_at = self.resp_bytes.len();
        self.resp_bytes.extend_from_slice(PLACEHOLDER_BULK_HEADER);
        write(&mut self.resp_bytes);
        self.patch_length_header(header_at)
    }

    fn patch_length_header(&mut self, header_at: usize) -> &mut ScriptArgs {
        let length = self.resp_bytes.len() - header_at - PLACEHOLDER_BULK_HEADER.len();
        let digits = header_at + 1..header_at + 3;
        if let Ok(length @ ..100) = u8::try_from(length) {
            self.resp_bytes[digits].copy_from_slice(&[b'0' + length / 10, b'0' + length % 10]);
            if length < 10 {
                // RESP allows no leading zero.
                self.resp_bytes.remove(header_at + 1);
            }
        } else {
            self.resp_bytes.splice(digits, itoa::Buffer::new().format(length).bytes());
        }
        self.resp_bytes.extend_from_slice(b"\r\n");
        self.count += 1;
        self
    }

    /// The offset at which the next argument starts, for [`ScriptArgs::with_inserted_args`].
    pub fn next_arg_offset(&self) -> usize {
        self.resp_bytes.len()
    }

    /// Returns a copy with extra arguments. `inserted` lists the byte offset and content of each, in ascending order of offset.
    pub fn with_inserted_args(&self, inserted: &[(usize, &[u8])]) -> ScriptArgs {
        let mut copy = ScriptArgs { resp_bytes: Vec::with_capacity(INITIAL_BUFFER_BYTES), ..*self };
        let mut start = 0;
        for &(offset, arg) in inserted {
            copy.resp_bytes.extend_from_slice(&self.resp_bytes[start..offset]);
            copy.push(arg);
            start = offset;
        }
        copy.resp_bytes.extend_from_slice(&self.resp_bytes[start..]);
        copy
    }

    /// Adds `keys` behind the present ones.
    pub fn add_keys(&mut self, keys: &[&[u8]]) -> &mut ScriptArgs {
        let mut rest = &self.resp_bytes[..];
        for _ in 0..self.key_count {
            rest = number::split_bulk_string(rest).map_or(rest, |(_, rest)| rest);
        }
        let end = self.resp_bytes.len() - rest.len();
        let old_len = self.resp_bytes.len();
        keys.iter().for_each(|key| push_bulk_string(&mut self.resp_bytes, key));
        let added_len = self.resp_bytes.len() - old_len;
        self.resp_bytes[end..].rotate_right(added_len);
        (self.count, self.key_count) = (self.count + keys.len(), self.key_count + keys.len());
        self
    }

    /// The script's first key, which selects the master in a cluster. Empty if the script has no keys.
    pub fn first_key(&self) -> &[u8] {
        let header = number::parse_length_line(&self.resp_bytes).filter(|_| self.key_count > 0);
        header.map_or(&[], |(length, start)| &self.resp_bytes[start..start + length as usize])
    }

    /// Encodes the full request. `prefix` is the command and its script or digest, as two bulk strings.
    pub fn to_request(&self, prefix: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(prefix.len() + self.resp_bytes.len() + RESP_HEADER_BYTES);
        push_length_line(b'*', 3 + self.count, &mut out);
        out.extend_from_slice(prefix);
        push_bulk_string(&mut out, itoa::Buffer::new().format(self.key_count).as_bytes());
        out.extend_from_slice(&self.resp_bytes);
        out
    }
}

/// Writes one script argument that consists of several fields, separated by `FIELD_SEPARATOR`.
pub struct FieldWriter<'a>(pub &'a mut Vec<u8>);

impl FieldWriter<'_> {
    pub fn append(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn append_number(&mut self, number: u64) -> &mut Self {
        decimal::write(number, self.0);
        self
    }

    /// Appends a decimal number, zero-padded to at least `digits` digits.
    pub fn append_padded(&mut self, number: u64, digits: usize) -> &mut Self {
        decimal::write_padded(number, digits, self.0);
        self
    }

    /// Appends a decimal number, or nothing for `None`.
    pub fn append_optional(&mut self, number: Option<u64>) -> &mut Self {
        if let Some(number) = number { self.append_number(number) } else { self }
    }

    pub fn append_call_id(&mut self, call: CallId) -> &mut Self {
        call.append_base36(self.0);
        self
    }

    pub fn end_field(&mut self) -> &mut Self {
        self.0.push(FIELD_SEPARATOR);
        self
    }
}

fn push_bulk_string(out: &mut Vec<u8>, arg: &[u8]) {
    push_length_line(b'$', arg.len(), out);
    out.extend_from_slice(arg);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_resp::protocol::args::encode_command;

    fn assert_encodes(args: &ScriptArgs, expected: &[&[u8]]) {
        let mut command = Vec::new();
        encode_command(&[&[&b"EVAL"[..], b"s"], expected].concat(), &mut command);
        let request = args.to_request(b"$4\r\nEVAL\r\n$1\r\ns\r\n");
        assert_eq!(request.escape_ascii().to_string(), command.escape_ascii().to_string());
    }

    #[test]
    fn args_are_built_from_fields() {
        let mut args = ScriptArgs::new(&[], &[b""]);
        args.push_with(|out| {
            FieldWriter(out).append_number(0).end_field().append_padded(7, 3).end_field().append_call_id(CallId(36));
        });
        args.push(b"a\0b").push_optional(None).push_optional(Some(12)).push_flag(true);
        assert_encodes(&args, &[b"0", b"", b"0\x1f007\x1f10", b"a\0b", b"", b"12", b"1"]);
    }

    #[test]
    fn an_argument_of_any_length_gets_a_canonical_header() {
        for length in [0, 1, 9, 10, 99, 100, 255, 256, 1000] {
            let arg = vec![b'x'; length];
            let mut args = ScriptArgs::new(&[&arg], &[]);
            args.push_with(|out| out.extend_from_slice(&arg)).push(b"last");
            assert_encodes(&args, &[b"1", &arg, &arg, b"last"]);
            assert_eq!(args.first_key(), arg);
        }
        assert_eq!(ScriptArgs::new(&[], &[b"no key"]).first_key(), b"");
    }

    #[test]
    fn arguments_are_inserted_at_their_offsets() {
        let mut args = ScriptArgs::new(&[b"k"], &[]);
        let first = args.next_arg_offset();
        let second = args.push(b"b").next_arg_offset();
        args.push(b"d");
        assert_encodes(
            &args.with_inserted_args(&[(first, b"a"), (second, b"c")]),
            &[b"1", b"k", b"a", b"b", b"c", b"d"],
        );
    }
}
