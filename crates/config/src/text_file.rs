//! Reads text as editors and shells save it: UTF-8 with or without a byte-order mark, or UTF-16 as Windows PowerShell writes it.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};
use lockgate_core::text::convert_cr_line_endings;

/// An exported lock can have a key, an owner and a `META` of a megabyte each, and JSON can need six bytes for one.
const LINE_BYTES_MAX: u64 = 32 << 20;

#[derive(Debug, thiserror::Error)]
pub enum TextFileError {
    #[error("cannot read {} ({}); check the path and its permissions", .0.display(), .1)]
    Open(PathBuf, io::Error),
    /// The file was opened but could not be read, for example because it is a directory.
    #[error("cannot read {} ({}); check that it is a file", .0.display(), .1)]
    Read(PathBuf, io::Error),
    /// The file exceeds the caller's size limit, given in MB.
    #[error("{} is over {}mb, too large for a configuration file; check the path", .0.display(), .1)]
    TooLarge(PathBuf, u64),
    /// The file is not valid UTF-8. The number is the first invalid line.
    #[error("{} is not valid UTF-8 (line {}); save it as UTF-8", .0.display(), .1)]
    NotUtf8(PathBuf, usize),
    /// The number is the line of the first zero byte.
    #[error("{}:{} has a zero byte (NUL), so it is damaged, or UTF-32, or UTF-16 without a byte-order mark; restore it, or save it as UTF-8", .0.display(), .1)]
    ZeroByte(PathBuf, usize),
    #[error("{} is incomplete or invalid UTF-16; save it as UTF-8", .0.display())]
    DamagedUtf16(PathBuf),
}

/// Reads `path`, strips a byte-order mark, and converts UTF-16 that has one to UTF-8. Other input passes through unchanged, because ACL
/// files can hold any bytes. The size limit keeps a wrong path, such as a device, from exhausting memory.
pub fn read_text_file(path: &Path, max_mb: u64) -> Result<Vec<u8>, TextFileError> {
    let file = File::open(path).map_err(|error| TextFileError::Open(path.to_owned(), error))?;
    let max_bytes = max_mb << 20;
    let mut raw = Vec::new();
    file.take(max_bytes + 1).read_to_end(&mut raw).map_err(|error| TextFileError::Read(path.to_owned(), error))?;
    if raw.len() as u64 > max_bytes {
        return Err(TextFileError::TooLarge(path.to_owned(), max_mb));
    }
    decode(path, &raw)
}

fn decode(path: &Path, raw: &[u8]) -> Result<Vec<u8>, TextFileError> {
    match Encoding::for_bom(raw) {
        None => Ok(raw.to_vec()),
        Some((encoding, mark_len)) if encoding == UTF_8 => Ok(raw[mark_len..].to_vec()),
        Some((encoding, mark_len)) => {
            match encoding.decode_without_bom_handling_and_without_replacement(&raw[mark_len..]) {
                Some(text) => Ok(text.into_owned().into_bytes()),
                None => Err(TextFileError::DamagedUtf16(path.to_owned())),
            }
        }
    }
}

/// Fails if the content of the file `path` has a zero byte. A crash can leave such bytes in place of whole lines.
pub fn ensure_no_zero_byte(path: &Path, text: &[u8]) -> Result<(), TextFileError> {
    let Some(at) = text.iter().position(|byte| *byte == 0) else { return Ok(()) };
    let line = convert_cr_line_endings(text[..at].to_vec()).split(|byte| *byte == b'\n').count();
    Err(TextFileError::ZeroByte(path.to_owned(), line))
}

/// Converts the content of the file `path` to a string. The error names the first invalid line.
pub(crate) fn to_utf8(path: &Path, bytes: Vec<u8>) -> Result<String, TextFileError> {
    ensure_no_zero_byte(path, &bytes)?;
    String::from_utf8(bytes).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        TextFileError::NotUtf8(path.to_owned(), valid.split(|byte| *byte == b'\n').count())
    })
}

/// Converts a stream to UTF-8. What is malformed becomes the byte 0xFF, which no UTF-8 has: U+FFFD would make it another valid text.
struct Utf8Reader<R> {
    input: BufReader<R>,
    decoder: Decoder,
    has_ended: bool,
}

impl<R: Read> Read for Utf8Reader<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        assert!(output.len() > char::MAX.len_utf8(), "there is room for a character and for 0xFF");
        let room = output.len() - 1;
        while !self.has_ended {
            let bytes = self.input.fill_buf()?;
            let is_last = bytes.is_empty();
            let (result, read, written) =
                self.decoder.decode_to_utf8_without_replacement(bytes, &mut output[..room], is_last);
            self.input.consume(read);
            self.has_ended = is_last && result == DecoderResult::InputEmpty;
            if let DecoderResult::Malformed(..) = result {
                output[written] = 0xff;
                return Ok(written + 1);
            }
            if written > 0 {
                return Ok(written);
            }
        }
        Ok(0)
    }
}

/// The lines of `input`, which is UTF-8, or UTF-16 with a byte-order mark. A line comes as valid UTF-8 only if it is valid in its own
/// encoding. A line of over `LINE_BYTES_MAX` is an error, after which there is no further item.
pub fn read_lines(input: impl Read) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let mut input =
        BufReader::new(Utf8Reader { input: BufReader::new(input), decoder: UTF_8.new_decoder(), has_ended: false });
    let mut numbers = Some(1u64..);
    std::iter::from_fn(move || {
        let number = numbers.as_mut()?.next()?;
        let mut line = Vec::new();
        match input.by_ref().take(LINE_BYTES_MAX + 1).read_until(b'\n', &mut line) {
            Ok(0) => None,
            Ok(_) if line.pop_if(|last| *last == b'\n').is_some() || line.len() as u64 <= LINE_BYTES_MAX => {
                Some(Ok(line))
            }
            failure => {
                numbers = None;
                let message =
                    format!("line {number} is longer than {} MB; is this a file of JSON lines?", LINE_BYTES_MAX >> 20);
                Some(Err(failure.err().unwrap_or_else(|| io::Error::new(io::ErrorKind::InvalidData, message))))
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(bytes: &[u8]) -> Result<String, TextFileError> {
        to_utf8(Path::new("f"), decode(Path::new("f"), bytes)?)
    }

    /// The lines of a stream that arrives in two parts. `None` is a line that is not UTF-8.
    fn lines(first: &[u8], second: &[u8]) -> Vec<Option<String>> {
        read_lines(first.chain(second)).map(|line| String::from_utf8(line.unwrap()).ok()).collect()
    }

    #[test]
    fn damage_spoils_only_its_own_line_and_a_real_replacement_character_stays() {
        let units: [u16; 10] = [0xfeff, 0x61, 0xd800, 0x0a, 0xfffd, 0x0a, 0xdc00, 0x62, 0x0a, 0xd800];
        let little: Vec<u8> = units.into_iter().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = units.into_iter().flat_map(u16::to_be_bytes).collect();
        let half_a_unit = &little[..little.len() - 1];
        for bytes in [&little, &big, half_a_unit, b"a\xe9\n\xef\xbf\xbd\n\xffb\n\xf0\x9f"] {
            for at in 0..bytes.len() {
                assert_eq!(lines(&bytes[..at], &bytes[at..]), [None, Some("\u{fffd}".to_owned()), None, None], "{at}");
            }
        }
    }

    #[test]
    fn unicode_encodings_give_the_same_text() {
        let text = "pw é🔒\r\n";
        let marked = format!("\u{feff}{text}");
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(decoded(bytes).unwrap(), text);
            assert_eq!(lines(&bytes[..1], &bytes[1..]), [Some("pw é🔒\r".to_owned())]);
        }
        for unchanged in [&b""[..], b"a", b"\x30\x82\x01\x00\xff", "\u{fffd}".as_bytes()] {
            assert_eq!(decode(Path::new("f"), unchanged).unwrap(), unchanged);
        }
    }

    #[test]
    fn another_encoding_or_a_damaged_one_is_named_and_gives_no_different_text() {
        for (bytes, cause) in [
            (&b"\xff\xfea\0\n"[..], "invalid UTF-16"),
            (b"\xff\xfe\x00\xd8a\0", "invalid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"a\0b\0", "UTF-16 without a byte-order mark"),
            (b"a\n\xe9", "not valid UTF-8 (line 2)"),
        ] {
            assert!(decoded(bytes).unwrap_err().to_string().contains(cause), "{cause}");
        }
    }
}
