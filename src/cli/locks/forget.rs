//! `lockgate locks forget`.

use redis::Value;

use super::node::NodeLocks;
use crate::cli::output::{CliResult, fail, print};
use lockgate_core::text::escape;

pub(super) fn forget(node: &mut NodeLocks<'_>, family: &str) -> CliResult {
    if node.call(&[b"LOCK.FORGET", family.as_bytes()])? == Value::Int(0) {
        return Err(fail(format!(
            "no detected family in this database has exactly the pattern '{family}'; 'lockgate status' lists them"
        )));
    }
    print(&format!("{}: forgotten\n", escape(family)))
}
