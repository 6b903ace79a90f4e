//! The Redis protocol without I/O: frame scanners, the decoder, the command table and the grammar of `LOCK.*`.

pub mod commands;
pub mod protocol;
