//! Byte-order marks and line ends in what people write, and escaping of what they are shown.

mod escape;

pub use escape::{escape, escape_json, escape_lines};

const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Strips leading byte-order marks from `line`. Concatenated files can have one on any line.
pub fn strip_bom(mut line: &[u8]) -> &[u8] {
    while let Some(rest) = line.strip_prefix(UTF8_BOM) {
        line = rest;
    }
    line
}

/// Converts bare CR line endings to LF. Text that already contains an LF is returned unchanged.
pub fn convert_cr_line_endings(mut text: Vec<u8>) -> Vec<u8> {
    if !text.contains(&b'\n') {
        text.iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
    }
    text
}
