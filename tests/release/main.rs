//! Compatibility with the released commit: its interface still exists, what it stored still opens, and its nodes run beside today's.
//!
//! The files in `release/format-1/` were written by that commit and must never be edited. These tests use only the binary, so that no
//! change of the code can adjust them by accident. See `docs/testing/release.md`.

#![allow(clippy::unwrap_used)]

mod builds;
mod files;
mod fixtures;
mod interface;
mod keyspace;
mod messages;
mod two_nodes;

#[test]
#[ignore = "overwrites the fixtures; needs the released binary, see docs/testing/release.md"]
fn record_fixtures() {
    let released = builds::Build::released();
    interface::record(&released);
    files::record(&released);
    keyspace::record(&released);
    messages::record(&released);
}
