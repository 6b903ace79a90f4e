//! A zero-copy token reader for `COMMAND` replies. They are large and mostly forwarded unchanged, so decoding them into a
//! [`Value`](crate::protocol::frame::Value) would be wasted work.

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed reply at byte {offset}")]
pub struct MalformedReply {
    /// The byte offset of the error in the reply.
    pub offset: usize,
}

/// A complete scalar, or the header of an aggregate whose elements follow.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum RespToken<'a> {
    /// A bulk, simple or verbatim string.
    Text(&'a [u8]),
    /// An error, without its type byte.
    Error(&'a [u8]),
    Int(i64),
    Null,
    /// Booleans, doubles, big numbers.
    Other,
    /// The header of an array, set or push, with its element count.
    Array(usize),
    /// The header of a map, with its pair count.
    Map(usize),
}

/// Reads a reply token by token.
#[derive(Clone, Debug)]
pub struct ReplyCursor<'a> {
    input: &'a [u8],
    offset: usize,
}

impl<'a> ReplyCursor<'a> {
    pub fn new(input: &'a [u8]) -> Self {
        ReplyCursor { input, offset: 0 }
    }

    /// The number of bytes read so far.
    pub fn position(&self) -> usize {
        self.offset
    }

    fn malformed_error(&self) -> MalformedReply {
        MalformedReply { offset: self.offset }
    }

    fn read_line(&mut self) -> Result<&'a [u8], MalformedReply> {
        let rest = self.input.get(self.offset..).unwrap_or_default();
        let end = memchr::memchr(b'\n', rest).ok_or(self.malformed_error())?;
        if end == 0 || rest[end - 1] != b'\r' {
            return Err(self.malformed_error());
        }
        self.offset += end + 1;
        Ok(&rest[..end - 1])
    }

    fn parse_number(&self, text: &[u8]) -> Result<i64, MalformedReply> {
        std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(self.malformed_error())
    }

    /// Parses a length; returns `None` for -1, the RESP2 null. Rejects a length larger than the input, so callers can safely allocate that
    /// much.
    fn parse_length(&self, text: &[u8]) -> Result<Option<usize>, MalformedReply> {
        match self.parse_number(text)? {
            -1 => Ok(None),
            length @ 0.. if length as u64 <= self.input.len() as u64 => Ok(Some(length as usize)),
            _ => Err(self.malformed_error()),
        }
    }

    #[expect(clippy::should_implement_trait, reason = "the end of the input is an error here")]
    pub fn next(&mut self) -> Result<RespToken<'a>, MalformedReply> {
        let line = self.read_line()?;
        let (&type_byte, rest) = line.split_first().ok_or(self.malformed_error())?;
        Ok(match type_byte {
            b'+' => RespToken::Text(rest),
            b'-' => RespToken::Error(rest),
            b':' => RespToken::Int(self.parse_number(rest)?),
            b'_' => RespToken::Null,
            b'#' | b',' | b'(' => RespToken::Other,
            b'$' | b'=' | b'!' => match self.parse_length(rest)? {
                None => RespToken::Null,
                Some(length) => {
                    let text = self.input.get(self.offset..self.offset + length).ok_or(self.malformed_error())?;
                    self.offset += length + 2;
                    if self.offset > self.input.len() {
                        return Err(self.malformed_error());
                    }
                    match type_byte {
                        b'=' => RespToken::Text(text.get(4..).ok_or(self.malformed_error())?),
                        b'!' => RespToken::Error(text),
                        _ => RespToken::Text(text),
                    }
                }
            },
            b'*' | b'~' | b'>' => self.parse_length(rest)?.map_or(RespToken::Null, RespToken::Array),
            b'%' => self.parse_length(rest)?.map_or(RespToken::Null, RespToken::Map),
            _ => return Err(self.malformed_error()),
        })
    }

    /// Skips one complete value, including nested elements.
    pub fn skip_value(&mut self) -> Result<(), MalformedReply> {
        let mut remaining: usize = 1;
        while remaining > 0 {
            remaining -= 1;
            let child_count = match self.next()? {
                RespToken::Array(count) => count,
                RespToken::Map(pairs) => pairs * 2,
                _ => 0,
            };
            remaining = remaining.checked_add(child_count).ok_or(self.malformed_error())?;
        }
        Ok(())
    }

    /// Returns the raw bytes of the next complete value.
    pub fn read_raw_value(&mut self) -> Result<&'a [u8], MalformedReply> {
        let from = self.offset;
        self.skip_value()?;
        Ok(&self.input[from..self.offset])
    }

    /// Reads an array, set or map header and returns the number of values that follow (two per map pair).
    pub fn read_aggregate_len(&mut self) -> Result<usize, MalformedReply> {
        match self.next()? {
            RespToken::Array(count) => Ok(count),
            RespToken::Map(pairs) => Ok(pairs * 2),
            _ => Err(self.malformed_error()),
        }
    }

    pub fn read_text(&mut self) -> Result<&'a [u8], MalformedReply> {
        match self.next()? {
            RespToken::Text(text) => Ok(text),
            _ => Err(self.malformed_error()),
        }
    }

    pub(crate) fn read_int(&mut self) -> Result<i64, MalformedReply> {
        match self.next()? {
            RespToken::Int(number) => Ok(number),
            _ => Err(self.malformed_error()),
        }
    }
}
