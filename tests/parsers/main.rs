//! The RESP scanners, and malformed input to every parser.

#![allow(clippy::unwrap_used)]

mod fuzz;
mod scanner;
mod scanner_common;
mod scanner_redis;
