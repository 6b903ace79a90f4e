//! Compatibility with the released commit: its interface still exists, what it stored still opens, and its nodes run beside today's.
//!
//! The files in `release/format-1/` were written by that commit and must never be edited. These tests use only the binary, so that no
//! change of the code can adjust them by accident. See `docs/testing/release.md`.

#![allow(missing_docs, clippy::unwrap_used)]

#[path = "release/builds.rs"]
mod builds;
mod common;
#[path = "release/files.rs"]
mod files;
#[path = "release/fixtures.rs"]
mod fixtures;
#[path = "release/interface.rs"]
mod interface;
#[path = "release/keyspace.rs"]
mod keyspace;
#[path = "release/messages.rs"]
mod messages;
#[path = "release/two_nodes.rs"]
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
