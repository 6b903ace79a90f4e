//! Reads text as editors and shells save it: UTF-8 with or without a byte-order mark, or UTF-16 as Windows PowerShell writes it.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::{Path, PathBuf};

use lockgate_core::text::{convert_cr_line_endings, strip_bom};

/// Size limit for UTF-16 input, which is converted in memory rather than streamed.
const UTF16_MAX_BYTES: u64 = 1 << 30;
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
    #[error("{}:{} has a zero byte (NUL), so the file may be damaged; restore it, or remove the byte", .0.display(), .1)]
    ZeroByte(PathBuf, usize),
    /// The file's encoding is unsupported, or the content does not match its byte-order mark.
    #[error("{} is {}", .0.display(), .1)]
    Encoding(PathBuf, io::Error),
}

/// Reads `path` and converts it with [`utf8_reader`]. The size limit keeps a wrong path, such as a device, from exhausting memory.
pub fn read_text_file(path: &Path, max_mb: u64) -> Result<Vec<u8>, TextFileError> {
    let file = File::open(path).map_err(|error| TextFileError::Open(path.to_owned(), error))?;
    let (max_bytes, mut raw, mut text) = (max_mb << 20, Vec::new(), Vec::new());
    file.take(max_bytes + 1).read_to_end(&mut raw).map_err(|error| TextFileError::Read(path.to_owned(), error))?;
    if raw.len() as u64 > max_bytes {
        return Err(TextFileError::TooLarge(path.to_owned(), max_mb));
    }
    let decoded = utf8_reader(raw.as_slice()).and_then(|mut reader| reader.read_to_end(&mut text));
    decoded.map_err(|error| TextFileError::Encoding(path.to_owned(), error))?;
    Ok(text)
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

/// Strips a byte-order mark from `input` and converts UTF-16 to UTF-8. Other input passes through unchanged.
pub fn utf8_reader<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    let mut head = Vec::new();
    input.by_ref().take(4).read_to_end(&mut head)?;
    let to_unit = match head[..] {
        [0xff, 0xfe, 0, 0] | [0, 0, 0xfe, 0xff] => return Err(encoding_error("UTF-32")),
        // Without a byte-order mark, the zero bytes of the first two characters identify UTF-16.
        [0xff, 0xfe, ..] | [1..=0x7f, 0, 1..=0x7f, 0] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, 0, 1..=0x7f] => u16::from_be_bytes,
        _ => return Ok(Box::new(BufReader::new(Cursor::new(strip_bom(&head).to_vec()).chain(input)))),
    };
    let mut bytes = head;
    input.take(UTF16_MAX_BYTES).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > UTF16_MAX_BYTES {
        return Err(encoding_error("over 1gb of UTF-16"));
    }
    let (pairs, odd_byte) = bytes.as_chunks::<2>();
    match char::decode_utf16(pairs.iter().copied().map(to_unit)).collect::<Result<String, _>>() {
        Ok(text) if odd_byte.is_empty() => Ok(Box::new(Cursor::new(strip_bom(text.as_bytes()).to_vec()))),
        _ => Err(encoding_error("incomplete or invalid UTF-16")),
    }
}

/// Splits `input` at line feeds. A line of over `LINE_BYTES_MAX` is an error, after which there is no further item.
pub fn split_lines(mut input: impl BufRead) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let mut numbers = Some(1u64..);
    std::iter::from_fn(move || {
        let (number, mut line) = (numbers.as_mut()?.next()?, Vec::new());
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

fn encoding_error(encoding: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{encoding}; save it as UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        utf8_reader(bytes)?.read_to_end(&mut text)?;
        Ok(text)
    }

    #[test]
    fn unicode_encodings_give_the_same_text() {
        let text = "pw é🔒\r\n";
        for marked in [text.to_owned(), format!("\u{feff}{text}")] {
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [marked.as_bytes(), &little, &big] {
                assert_eq!(decoded(bytes).unwrap(), text.as_bytes());
            }
        }
        for unchanged in [&b""[..], b"a", b"\x30\x82\x01\x00\xff"] {
            assert_eq!(decoded(unchanged).unwrap(), unchanged);
        }
    }

    #[test]
    fn damaged_utf16_is_an_error_and_not_a_different_text() {
        for bytes in [&b"\xff\xfea\0\n"[..], b"\xff\xfe\x00\xd8a\0", b"\xff\xfe\0\0a\0\0\0"] {
            assert!(decoded(bytes).unwrap_err().to_string().contains("save it as UTF-8"));
        }
    }
}
