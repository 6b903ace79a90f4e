//! Leaves in a user's stream only the events that `LOCK.HISTORY` and `LOCK.NODES` would show it.

use serde_json::Value;
use tokio::sync::mpsc;

use super::caller::Caller;
use super::response::ApiResult;
use super::state::{AdminState, SharedState};
use lockgate_core::domain::LockKey;
use lockgate_proxy::session::AdminSession;
use lockgate_telemetry::events::bytes_from_json;

/// So many events share one check of their keys.
const EVENTS_CHECKED_AT_ONCE: usize = 256;

/// The stream ends if the user's rights cannot be checked, or if its password is no longer right.
pub(super) fn filter_for_caller(
    admin: SharedState,
    caller: Caller,
    events: mpsc::Receiver<String>,
) -> mpsc::Receiver<String> {
    let Some(user) = caller.user.clone() else { return events };
    let (visible_tx, visible_rx) = mpsc::channel(1);
    tokio::spawn(async move {
        tokio::select! {
            () = visible_tx.closed() => {}
            _ = admin.wait_for_failed_check(&user) => {}
            _ = forward_visible(&admin, &caller, events, &visible_tx) => {}
        }
    });
    visible_rx
}

async fn forward_visible(
    admin: &AdminState,
    caller: &Caller,
    mut events: mpsc::Receiver<String>,
    visible_tx: &mpsc::Sender<String>,
) -> ApiResult<()> {
    let mut lines = Vec::new();
    while events.recv_many(&mut lines, EVENTS_CHECKED_AT_ONCE).await > 0 {
        let batch: Vec<Value> = lines.drain(..).filter_map(|line| serde_json::from_str(&line).ok()).collect();
        let keys: Vec<LockKey> = batch.iter().filter_map(key_of).collect();
        let readable = admin.filter_readable(caller, b"LOCK.HISTORY", keys).await?;
        for mut event in batch {
            let is_visible = match key_of(&event) {
                Some(key) => readable.contains(&key),
                None if event["event"] == "dropped" => true,
                None => {
                    let check = async |session: AdminSession| session.may_run_on_some_keys(&[b"LOCK.NODES"]).await;
                    event["key"].is_null() && matches!(admin.ask_as_user(caller, None, check).await, Ok(Some(true)))
                }
            };
            // A cycle names further keys. `LOCK.DEADLOCKS` has it for a user who may read them all.
            if let Some(cycle) = event.get_mut("cycle") {
                *cycle = Value::Null;
            }
            if is_visible && visible_tx.send(event.to_string()).await.is_err() {
                break;
            }
        }
    }
    Ok(())
}

fn key_of(event: &Value) -> Option<LockKey> {
    Some(LockKey::new(event["db"].as_u64()?.try_into().ok()?, &bytes_from_json(&event["key"])?))
}
