//! Lets a query on many keys answer in part while a master of a cluster is down, or a node does not answer.

use std::collections::BTreeSet;
use std::sync::Arc;

use lockgate_node::clock::Clock;
use lockgate_node::reply::{LockReply, array, bulk};
use lockgate_store::{ErrorKind, StoreError};
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;

/// A call to a master that is down would wait for a failover.
const CLUSTER_READ_TIMEOUT_MS: u64 = 2000;

/// Whether the error says nothing about the key, but that its master cannot answer.
pub(super) fn is_outage(error: &StoreError) -> bool {
    matches!(error, StoreError::Call(_) | StoreError::NoMajority(_))
        || error.is_transient()
        || error.kind() == Some(ErrorKind::Unavailable)
}

pub(super) async fn read_unless_down<T>(
    clock: &Clock,
    caller: &LinkCaller,
    read: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    tokio::select! {
        biased;
        result = read => result,
        () = clock.sleep_ms(CLUSTER_READ_TIMEOUT_MS, None), if caller.is_cluster() => {
            Err(CallError::Unavailable("the key's master does not answer".into()).into())
        }
    }
}

/// Adds the field `missing_nodes` to a map that lacks the part of `nodes`.
pub(super) fn name_missing_nodes(mut reply: LockReply, nodes: &[Arc<str>]) -> LockReply {
    if let (LockReply::Map(fields), [_, ..]) = (&mut reply, nodes) {
        fields.push(("missing_nodes", array(BTreeSet::from_iter(nodes).into_iter().map(|node| bulk(&**node)))));
    }
    reply
}
