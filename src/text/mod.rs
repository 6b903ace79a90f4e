//! Reads user-edited text files, and escapes text for terminals and logs.

mod escape;
mod file;

use std::fmt::Display;
use std::io::{self, Write};

pub use escape::{escape, escape_json, escape_lines};
pub use file::{TextFileError, convert_cr_line_endings, decode, read, read_utf8, strip_bom, to_utf8};

/// Writes `message`, escaped, as one line to standard error. Unlike `eprintln!`, does not panic if that is closed.
pub fn print_error(message: impl Display) {
    let _ = io::stderr().write_all(format!("lockgate: {}\n", escape(message.to_string())).as_bytes());
}
