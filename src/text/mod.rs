//! Text at the boundary to people: reading the files that they write, and escaping what they are shown.

mod escape;
mod file;

pub use escape::{escape, escape_json, escape_lines};
pub use file::{TextFileError, decode, read, read_utf8, strip_bom, to_utf8, with_line_feeds};
