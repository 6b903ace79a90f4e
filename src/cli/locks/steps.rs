//! `lockgate locks extend` and `release`, and the lease of a lock that outlasts the process, as between the steps of a CI job.

use std::time::Duration;

use redis::Value;

use super::node::NodeLocks;
use crate::cli::args::HeldLock;
use crate::cli::client::{ValueExt, unexpected_reply};
use crate::cli::output::{CliResult, fail, print};
use lockgate_config::units::format_duration;
use lockgate_core::text::escape;
use lockgate_telemetry::log::print_error;

/// Nothing renews the lock, so the node's own default would end it in the middle of an ordinary job.
const DEFAULT_TTL: Duration = Duration::from_hours(1);

pub(super) fn extend(node: &mut NodeLocks<'_>, lock: &HeldLock, ttl: Option<Duration>) -> CliResult {
    change_hold(node, lock, ("LOCK.EXTEND", lease_words(ttl).collect()), "extended")
}

pub(super) fn release(node: &mut NodeLocks<'_>, lock: &HeldLock) -> CliResult {
    change_hold(node, lock, ("LOCK.RELEASE", Vec::new()), "released")
}

fn change_hold(
    node: &mut NodeLocks<'_>,
    HeldLock { key, owner, fence }: &HeldLock,
    (command, options): (&str, Vec<String>),
    change: &str,
) -> CliResult {
    if fence.as_deref() == Some("") {
        return Err(fail(format!("--fence is empty, as after a failed 'locks acquire'; '{key}' was not {change}")));
    }
    let mut words = [command, key, owner].map(str::to_owned).to_vec();
    words.extend(options);
    words.extend(fence.iter().flat_map(|fence| ["FENCE".to_owned(), fence.clone()]));
    let reply = node.call(&to_args(&words))?;
    let under_fence = fence.as_ref().map(|fence| format!(" under the fence {fence}")).unwrap_or_default();
    match read_number(&reply, key) {
        Some(1) => print(&format!("{}: {change}\n", escape(key))),
        Some(_) => Err(fail(format!("'{owner}' does not hold '{key}'{under_fence}"))),
        None => Err(fail(unexpected_reply(&reply))),
    }
}

/// A lease that the user has named is granted in full or refused. A limit may shorten the default one.
pub(super) fn lease_words(ttl: Option<Duration>) -> impl Iterator<Item = String> {
    let may_shorten = ttl.is_none().then(|| "WITHTTL".to_owned());
    [ttl.unwrap_or(DEFAULT_TTL).as_millis().to_string()].into_iter().chain(may_shorten)
}

/// The number in a reply, with or without `WITHTTL`. Warns if the default lease was shortened.
pub(super) fn read_number(reply: &Value, key: &str) -> Option<i64> {
    let Some([number, lease_ms]) = reply.as_array() else { return reply.as_integer() };
    warn_of_short_lease(key, Duration::from_millis(lease_ms.as_integer()?.unsigned_abs()));
    number.as_integer()
}

pub(super) fn warn_of_short_lease(key: &str, lease: Duration) {
    if lease < DEFAULT_TTL.mul_f64(0.99) {
        print_error(format_args!("warning: a limit allows '{key}' a lease of only {}", format_duration(lease)));
    }
}

pub(super) fn to_args(words: &[String]) -> Vec<&[u8]> {
    words.iter().map(String::as_bytes).collect()
}
