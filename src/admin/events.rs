//! `/api/events`: the lock events of all nodes, as server-sent events.

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::desk::{Job, Shared};
use super::problem;
use crate::coordinator::Coordinator;
use crate::events::{Ears, Notice, of_notice};
use crate::upstream::links::Links;
use crate::upstream::watch::{Heard, WatchLink};

/// Maximum concurrent streams. Each uses a dedicated upstream link.
const STREAMS_MAX: usize = 64;
/// Maximum buffered events per reader. Further events are dropped, and the reader is sent their count.
const WAITING_MAX: usize = 1000;
const CHANNEL: &[u8] = b"lockgate:events";

/// Timeout for connecting and subscribing.
const SUBSCRIBE_MAX: Duration = Duration::from_secs(5);

static STREAMS: Semaphore = Semaphore::const_new(STREAMS_MAX);

/// Replies once the subscription is in place, so the reader gets every later event of this node.
pub(super) async fn stream(State(shared): State<Shared>) -> Response {
    let Ok(place) = STREAMS.try_acquire() else {
        return problem(StatusCode::TOO_MANY_REQUESTS, "too many open event streams; close one and retry");
    };
    let (tell, told) = mpsc::channel::<String>(WAITING_MAX);
    let mut ears = Ears::of(shared.0.handle.coordinator().events());
    ears.subscribe(CHANNEL, false);
    let coordinator = shared.0.handle.coordinator().clone();
    let (confirm, confirmed) = oneshot::channel();
    let job: Job = Box::new(move |router| {
        Box::pin(async move {
            let _kept = (place, ears);
            let links = router.master();
            let link = tokio::time::timeout(SUBSCRIBE_MAX, subscribe(&links)).await;
            let link = link.unwrap_or_else(|_| Err("timed out".to_owned()));
            // The reader may have disconnected.
            let _ = confirm.send(link.as_ref().err().cloned());
            let Ok(link) = link else { return };
            tokio::select! {
                () = tell.closed() => {}
                // A former master gets no more events; the reader reconnects.
                () = links.ceases() => {}
                () = pass_on(link, coordinator, &tell) => {}
            }
        })
    });
    if shared.0.jobs.send(job).is_err() {
        return problem(StatusCode::SERVICE_UNAVAILABLE, "shutting down");
    }
    if let Ok(Some(why)) = confirmed.await {
        return problem(StatusCode::SERVICE_UNAVAILABLE, &format!("could not subscribe to events: {why}"));
    }
    let events = ReceiverStream::new(told).map(|text| Ok::<_, Infallible>(Event::default().data(text)));
    Sse::new(events).keep_alive(KeepAlive::default()).into_response()
}

async fn subscribe(links: &Rc<Links>) -> Result<WatchLink<()>, String> {
    let mut link = WatchLink::new(links.dial_watch().await.map_err(|error| error.to_string())?);
    link.send(&[b"CLIENT", b"SETNAME", b"lockgate-events"], ());
    link.hear().await?;
    link.subscribe(&[CHANNEL], ());
    match link.hear().await? {
        Heard::Reply((), Some(reply)) if reply.starts_with(b"-") => {
            Err(String::from_utf8_lossy(reply[1..].trim_ascii()).into_owned())
        }
        _ => Ok(link),
    }
}

/// Forwards published events to the reader until the link is lost or the reader disconnects.
async fn pass_on(mut link: WatchLink<()>, coordinator: Arc<Coordinator>, tell: &mpsc::Sender<String>) {
    let mut missing = 0;
    loop {
        let heard = tokio::select! {
            biased;
            room = tell.reserve(), if missing > 0 => {
                let Ok(room) = room else { return };
                let notice = Notice::Dropped { count: std::mem::take(&mut missing) };
                room.send(of_notice(&notice, coordinator.node(), coordinator.unix_ms()));
                continue;
            }
            heard = link.hear() => heard,
        };
        match heard {
            Ok(Heard::Message { payload, .. }) => {
                let is_late = missing > 0 || tell.try_send(String::from_utf8_lossy(&payload).into_owned()).is_err();
                missing += u64::from(is_late);
            }
            Ok(_) => {}
            Err(_) => return,
        }
    }
}
