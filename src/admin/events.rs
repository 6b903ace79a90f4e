//! `/api/events`: the lock events of all nodes, as server-sent events.

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use serde::Deserialize;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::caller::Caller;
use super::event_filter::filter_for_caller;
use super::response::{ApiResult, Query, api_error};
use super::state::{AdminThreadTask, SharedState};
use lockgate_engine::LockService;
use lockgate_telemetry::events::{SubscriptionGuard, SystemEvent, system_event_json};
use lockgate_upstream::link::watch::{WatchEvent, WatchLink};
use lockgate_upstream::links::ServerLinks;

/// Maximum concurrent `/api/events` responses. Each needs its own upstream connection.
const MAX_EVENT_STREAMS: usize = 64;
/// Maximum buffered events per HTTP client. Further events are dropped, and the client is told how many.
const MAX_BUFFERED_EVENTS: usize = 1000;
const EVENTS_CHANNEL: &[u8] = b"lockgate:events";
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(5);

static EVENT_STREAM_PERMITS: Semaphore = Semaphore::const_new(MAX_EVENT_STREAMS);

#[derive(Deserialize)]
pub(super) struct EventsParams {
    /// `false` does without the expiries of locks that no node knows.
    scan: Option<bool>,
}

/// Streams lock events to an HTTP client. The response starts only after subscribing, so no later event of this node is missed.
pub(super) async fn stream_lock_events(
    State(admin): State<SharedState>,
    Query(query): Query<EventsParams>,
) -> ApiResult<impl IntoResponse> {
    admin.authorize(&[b"LOCK.LIST", b"0"]).await?;
    let too_many = |_| api_error(StatusCode::TOO_MANY_REQUESTS, "too many open event streams; close one and retry");
    let permit = EVENT_STREAM_PERMITS.try_acquire().map_err(too_many)?;
    let (event_tx, event_rx) = mpsc::channel::<String>(MAX_BUFFERED_EVENTS);
    let mut subscriptions =
        SubscriptionGuard::with_scan(admin.proxy.lock_service().events(), query.scan.unwrap_or(true));
    subscriptions.subscribe(EVENTS_CHANNEL, false);
    let lock_service = admin.proxy.lock_service().clone();
    let (subscribed_tx, subscribed_rx) = oneshot::channel();
    let job: AdminThreadTask = Box::new(move |worker| {
        Box::pin(async move {
            let _permit = permit;
            let mut subscriptions = subscriptions;
            let links = worker.router().master();
            let link = tokio::time::timeout(SUBSCRIBE_TIMEOUT, subscribe_to_events(&links)).await;
            let link = link.unwrap_or_else(|_| Err(anyhow!("timed out")));
            // Sending fails only if the HTTP client has disconnected.
            let _ = subscribed_tx.send(link.as_ref().err().map(ToString::to_string));
            let Ok(link) = link else { return };
            subscriptions.confirm();
            tokio::select! {
                () = event_tx.closed() => {}
                // Ends the stream after a failover, because the old master gets no more events. The HTTP client then reconnects.
                () = links.connector.demoted() => {}
                () = forward_events(link, lock_service, &event_tx) => {}
            }
        })
    });
    admin.task_sender.send(job).map_err(|_| api_error(StatusCode::SERVICE_UNAVAILABLE, "shutting down"))?;
    if let Some(reason) = subscribed_rx.await.unwrap_or_else(|_| Some("shutting down".to_owned())) {
        return Err(api_error(StatusCode::SERVICE_UNAVAILABLE, &format!("could not subscribe to events: {reason}")));
    }
    let event_rx = filter_for_caller(admin, Caller::current(), event_rx);
    let events = ReceiverStream::new(event_rx).map(|text| Ok::<_, Infallible>(Event::default().data(text)));
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}

async fn subscribe_to_events(links: &Rc<ServerLinks>) -> anyhow::Result<WatchLink<()>> {
    let mut link = links.connect_watch_link().await.map_err(|error| anyhow!("{error}"))?;
    link.send(&[b"CLIENT", b"SETNAME", b"lockgate-events"], ());
    link.recv().await?;
    link.subscribe(&[EVENTS_CHANNEL], ());
    match link.recv().await? {
        WatchEvent::Reply((), Some(reply)) if reply.starts_with(b"-") => {
            Err(anyhow!("{}", String::from_utf8_lossy(reply[1..].trim_ascii())))
        }
        _ => Ok(link),
    }
}

/// Forwards published events to the HTTP client until it disconnects or the upstream link is lost.
async fn forward_events(mut link: WatchLink<()>, lock_service: Arc<LockService>, event_tx: &mpsc::Sender<String>) {
    let mut dropped_count = 0;
    loop {
        let received = tokio::select! {
            biased;
            permit = event_tx.reserve(), if dropped_count > 0 => {
                let Ok(permit) = permit else { return };
                let notice = SystemEvent::Dropped { count: std::mem::take(&mut dropped_count) };
                permit.send(system_event_json(&notice, lock_service.node_id(), lock_service.unix_ms()));
                continue;
            }
            received = link.recv() => received,
        };
        match received {
            Ok(WatchEvent::Message { payload, .. }) => {
                let is_dropped =
                    dropped_count > 0 || event_tx.try_send(String::from_utf8_lossy(&payload).into_owned()).is_err();
                dropped_count += u64::from(is_dropped);
            }
            Ok(_) => {}
            Err(_) => return,
        }
    }
}
