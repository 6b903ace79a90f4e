//! Normalizes the text of hand-edited files, and makes untrusted text safe for a terminal or a log.

use std::fmt::Write;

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

/// Whether a terminal or viewer acts on `c` instead of showing it: C0, DEL, C1, bidirectional controls, line separators and the byte-order mark.
fn is_terminal_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// `bytes` as one line of text, with control characters and invalid UTF-8 written as `\n`, `\x1b` or `\u{202e}`.
/// Escaping the result again does not change it.
pub fn escape(bytes: impl AsRef<[u8]>) -> String {
    let mut out = String::with_capacity(bytes.as_ref().len());
    for chunk in bytes.as_ref().utf8_chunks() {
        for c in chunk.valid().chars() {
            let _ = match (is_terminal_control(c), c.is_ascii()) {
                (false, _) => out.write_char(c),
                (true, true) => write!(out, "{}", (c as u8).escape_ascii()),
                (true, false) => write!(out, "{}", c.escape_unicode()),
            };
        }
        let _ = write!(out, "{}", chunk.invalid().escape_ascii());
    }
    out
}

/// Like [`escape`], but keeps line feeds and tabs.
pub fn escape_multiline(text: &str) -> String {
    let escape_piece = |piece: &str| {
        let content = piece.trim_end_matches(['\n', '\t']);
        escape(content) + &piece[content.len()..]
    };
    text.split_inclusive(['\n', '\t']).map(escape_piece).collect()
}

/// Escapes the terminal control characters that JSON serializers leave in their output. The JSON still decodes to the same values.
pub fn escape_json(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for c in json.chars() {
        let _ =
            if c > ' ' && is_terminal_control(c) { write!(out, "\\u{:04x}", u32::from(c)) } else { out.write_char(c) };
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_text_is_not() {
        assert_eq!(escape("größe 'a' \\ 鍵"), "größe 'a' \\ 鍵");
        assert_eq!(escape("\x1b[2J\r\n\x7f\u{9b}\u{202e}é"), "\\x1b[2J\\r\\n\\x7f\\u{9b}\\u{202e}é");
        assert_eq!(escape(b"a\x9b\xffb"), "a\\x9b\\xffb");
        assert_eq!(escape_multiline("a\t\x07\n\nb\r\n"), "a\t\\x07\n\nb\\r\n");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = serde_json::json!({ "key": "\x1b\x7f\u{9b}\u{2066}é" });
        let escaped = escape_json(&format!("{value}\n"));
        assert_eq!(escaped, "{\"key\":\"\\u001b\\u007f\\u009b\\u2066é\"}\n");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&escaped).unwrap(), value);
    }
}
