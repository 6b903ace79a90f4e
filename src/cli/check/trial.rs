//! Tries what Lockgate needs of a server, as the configured user: each capability, and then a real lock.

use std::io;

use super::findings::ServerFacts;
use crate::cli::direct::DirectConnection;
use crate::cli::upstream::{block_on, new_lock_store};
use lockgate_config::Config;
use lockgate_config::url::Upstream;
use lockgate_core::domain::LockKey;
use lockgate_store::{SelfTest, companion};
use lockgate_upstream::call::caller::CustomLink;
use lockgate_upstream::capabilities::{Capabilities, Capability};
use lockgate_upstream::cluster::slot::Slot;

const TEST_CHANNEL: &str = "lockgate:test";

/// Completes `facts`. `slot` is one that the server serves in a cluster. The connections are of no use afterwards.
pub(super) fn run_trial(
    facts: &mut ServerFacts,
    [connection, subscriber]: [&DirectConnection; 2],
    slot: Option<Slot>,
    config: &Config,
) -> io::Result<()> {
    let store = new_lock_store(slot.is_some());
    let name = companion::test_lock_name(&format!("check-{:016x}", fastrand::u64(..)), slot);
    let capabilities = store.capabilities();
    let is_quorum = matches!(config.upstream, Upstream::Quorum(_));
    for (capability, is_needed) in [
        // A quorum has no way around these two, so there the lock shows their lack.
        (Capability::CrossSlotScripts, !is_quorum && !facts.is_cluster && slot.is_none()),
        (Capability::ScriptTime, !is_quorum),
        (Capability::Tracking, true),
        (Capability::UserCreation, config.acl.may_mirror_users()),
    ] {
        if is_needed {
            connection.probe(capabilities, capability, &name)?;
        }
    }
    probe_messages(capabilities, connection, subscriber)?;
    if facts.info_error.is_none() && !facts.has_run_id {
        capabilities.mark_missing(Capability::RunId, b"INFO has no run_id");
    }
    // Each of these is a blocker already.
    let cannot_lock = facts.is_replica || facts.script_error.is_some() || (facts.is_cluster && slot.is_none());
    if !cannot_lock {
        let key = LockKey::new(connection.db, &name);
        let outcome = block_on(SelfTest::new(&store).run_lock_cycle(&connection.caller(), &key));
        facts.shared_lock_error = outcome.as_ref().ok().and_then(Option::as_ref).map(ToString::to_string);
        facts.lock_cycle = Some(outcome.map(drop));
    }
    capabilities.record_probe_reply(Capability::Reset, &connection.query_raw(&["RESET"])?);
    facts.missing_capabilities = capabilities.missing();
    Ok(())
}

/// Sends a message from one connection to the other, as nodes do.
fn probe_messages(
    capabilities: &Capabilities,
    publisher: &DirectConnection,
    subscriber: &DirectConnection,
) -> io::Result<()> {
    let hello = subscriber.query_raw(&["HELLO", "3"])?;
    if hello.starts_with(b"-") {
        capabilities.mark_missing(Capability::Resp3, &hello);
    }
    for reply in
        [subscriber.query_raw(&["SUBSCRIBE", TEST_CHANNEL])?, publisher.query_raw(&["PUBLISH", TEST_CHANNEL, ""])?]
    {
        if reply.starts_with(b"-") {
            capabilities.mark_missing(Capability::PubSub, &reply);
        }
    }
    if !capabilities.lacks(Capability::PubSub)
        && !matches!(subscriber.next_message()?, redis::Value::Push { .. })
        && !capabilities.lacks(Capability::Resp3)
    {
        capabilities.mark_missing(Capability::Resp3, b"messages are not sent as pushes");
    }
    if capabilities.lacks(Capability::Resp3) && !capabilities.lacks(Capability::Tracking) {
        capabilities.mark_missing(Capability::Tracking, b"it needs RESP3");
    }
    Ok(())
}
