//! The signals with which other tasks wake the watch link. They stay registered between its events, which costs less than waiting anew.

use futures_util::stream::{Stream, select_all, unfold};
use lockgate_locks::queue_driver::WatchedKeys;
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::peers::{Membership, PeerRpc};
use lockgate_recovery::RecoveryContext;
use lockgate_store::Store;
use lockgate_telemetry::events::EventHub;
use tokio::sync::Notify;

#[derive(Clone, Copy)]
pub enum Wakeup {
    /// There may be something to send, or the node is shutting down.
    WorkPending,
    ProbesRequested,
    /// The peers should get a heartbeat now.
    StatusChanged,
    ReadOnlyErrorSeen,
}

/// The stream never ends. A signal that it has not yielded when it is dropped stays pending.
pub fn wakeups<'a>(
    store: &'a Store,
    recovery: &'a RecoveryContext,
    rpc: &'a PeerRpc,
    membership: &'a Membership,
    events: &'a EventHub,
    keys: &'a WatchedKeys,
    wait_queues: &'a WaitQueues,
) -> impl Stream<Item = Wakeup> + Unpin + 'a {
    let signals: [(&Notify, Wakeup); 9] = [
        (&keys.key_added, Wakeup::WorkPending),
        (recovery.check_requested(), Wakeup::WorkPending),
        (&rpc.message_queued, Wakeup::WorkPending),
        (&membership.wake_watch_link, Wakeup::WorkPending),
        (&membership.shutdown_started, Wakeup::WorkPending),
        (&store.capabilities().probes_requested, Wakeup::ProbesRequested),
        (&events.subscriptions_changed, Wakeup::StatusChanged),
        (&wait_queues.awaited_keys.key_added, Wakeup::StatusChanged),
        (store.readonly_error_seen(), Wakeup::ReadOnlyErrorSeen),
    ];
    select_all(signals.map(|(signal, wakeup)| {
        Box::pin(unfold((), move |()| async move {
            signal.notified().await;
            Some((wakeup, ()))
        }))
    }))
}
