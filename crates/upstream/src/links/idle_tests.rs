//! Tests of link reset and the idle pool, over a socket pair.

use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::*;
use crate::connect::ConnectedLink;
use crate::link::dedicated::DedicatedLinkPermit;
use crate::links::failover::FailoverHandler;
use crate::transport::socket::Socket;

const LIMIT: Duration = Duration::from_secs(1);

fn key(db: u32, resp: Resp) -> LinkKey {
    LinkKey { identity: Identity::Anonymous, db, resp }
}

fn named_credentials() -> Credentials {
    Credentials { user: Some(b"ann".to_vec()), password: b"secret".to_vec() }
}

/// Returns a link for `key` and the upstream's end of its socket.
fn link(key: LinkKey) -> (DedicatedLink, UnixStream) {
    let (ours, theirs) = UnixStream::pair().unwrap();
    (DedicatedLink::new(key, ConnectedLink::new(Socket::Unix(ours)), None, Weak::<FailoverHandler>::new()), theirs)
}

/// Answers each command with the next of `replies`, then closes. Expects one command per write, and returns the commands.
async fn serve_replies(mut upstream: UnixStream, replies: &[&str]) -> Vec<String> {
    let mut received = Vec::new();
    for reply in replies {
        let mut bytes = vec![0; 1024];
        let n = upstream.read(&mut bytes).await.unwrap();
        let text = String::from_utf8_lossy(&bytes[..n]).into_owned();
        received.push(text.split("\r\n").filter(|arg| !arg.starts_with(['*', '$'])).collect::<Vec<_>>().join(" "));
        upstream.write_all(reply.as_bytes()).await.unwrap();
    }
    received
}

async fn run_reset(key: LinkKey, credentials: Option<Credentials>, replies: &[&str]) -> (bool, Vec<String>) {
    let (link, upstream) = link(key.clone());
    let capabilities = Capabilities::default();
    let both = async { tokio::join!(reset_link(link, credentials, &capabilities), serve_replies(upstream, replies)) };
    let (reset, received) = tokio::time::timeout(LIMIT, both).await.expect("the reset finishes");
    assert!(reset.as_ref().is_none_or(|reset| reset.key() == &key));
    (reset.is_some(), received)
}

#[tokio::test]
async fn reset_restores_the_state_of_the_key_one_command_at_a_time() {
    let all = ["+RESET\r\n", "+OK\r\n", "%1\r\n+proto\r\n:3\r\n", "+OK\r\n"];
    let (is_reset, received) = run_reset(key(5, Resp::V3), Some(named_credentials()), &all).await;
    assert!(is_reset);
    assert_eq!(received, ["RESET ", "AUTH ann secret ", "HELLO 3 ", "SELECT 5 "]);
    let (is_reset, received) = run_reset(key(0, Resp::V2), None, &["+RESET\r\n", "+OK\r\n"]).await;
    assert!(is_reset);
    assert_eq!(
        received,
        ["RESET ", "SELECT 0 "],
        "SELECT checks that the link still has permissions without a password"
    );
    let service_key = LinkKey { identity: Identity::Service, db: 0, resp: Resp::V2 };
    assert_eq!(run_reset(service_key, None, &["+RESET\r\n"]).await, (true, vec!["RESET ".to_owned()]));
}

#[tokio::test]
async fn frames_in_flight_before_reset_are_discarded() {
    let late = ">2\r\n+invalidate\r\n*1\r\n+k\r\n*3\r\n+message\r\n+c\r\n+RESET\r\n+RESET\r\n";
    assert!(run_reset(key(0, Resp::V2), None, &[late, "+OK\r\n"]).await.0);
}

#[tokio::test]
async fn link_is_closed_if_any_reset_step_fails() {
    let refused = ["-NOPERM this user has no permissions\r\n", "-WRONGPASS no\r\n", "!3\r\nERR\r\n"];
    for refusal in refused {
        assert!(
            !run_reset(key(5, Resp::V3), Some(named_credentials()), &["+RESET\r\n", refusal]).await.0,
            "AUTH: {refusal}"
        );
        assert!(
            !run_reset(key(5, Resp::V3), Some(named_credentials()), &["+RESET\r\n", "+OK\r\n", refusal]).await.0,
            "HELLO: {refusal}"
        );
        assert!(!run_reset(key(5, Resp::V2), None, &["+RESET\r\n", refusal]).await.0, "SELECT: {refusal}");
        assert!(!run_reset(key(5, Resp::V2), None, &[refusal]).await.0, "RESET: {refusal}");
    }
    assert!(!run_reset(key(0, Resp::V2), None, &["+RES"]).await.0, "the upstream closes in the middle of a reply");
}

#[tokio::test]
async fn idle_link_is_reused_if_its_key_matches_and_it_has_no_unread_data() {
    let mut idle = IdleLinks::default();
    let kinds = [key(0, Resp::V2), key(0, Resp::V3), key(7, Resp::V2)];
    let mut upstreams: Vec<UnixStream> = kinds
        .iter()
        .map(|key| {
            let (link, upstream) = link(key.clone());
            idle.put(link, || 0);
            upstream
        })
        .collect();
    assert!(idle.take(&key(1, Resp::V2), None).is_none());
    assert!(idle.take(&kinds[0], None).is_some_and(|link| link.key() == &kinds[0]));
    assert!(idle.take(&kinds[0], None).is_none(), "the link is in use");
    // One link receives unsolicited data, and the other is closed.
    upstreams[1].write_all(b">1\r\n+late\r\n").await.unwrap();
    upstreams.truncate(2);
    tokio::task::yield_now().await;
    assert!(idle.take(&kinds[1], None).is_none() && idle.take(&kinds[2], None).is_none());
    assert!(idle.links.is_empty());
}

#[tokio::test(start_paused = true)]
async fn idle_links_are_limited_and_expire() {
    let mut idle = IdleLinks::default();
    let mut upstreams = Vec::new();
    let free = std::cell::Cell::new(0);
    let mut put = |idle: &mut IdleLinks, db| {
        let (link, upstream) = link(key(db, Resp::V2));
        idle.put(link, || free.get());
        upstreams.push(upstream);
    };
    put(&mut idle, 0);
    (0..IDLE_LINKS_ALLOWED).for_each(|_| put(&mut idle, 1));
    idle.close_older_than(Duration::MAX);
    assert_eq!(idle.links.len(), IDLE_LINKS_ALLOWED);
    assert!(idle.take(&key(0, Resp::V2), None).is_none(), "the oldest link was evicted");
    free.set(100);
    (0..100).for_each(|_| put(&mut idle, 1));
    assert_eq!(idle.links.len(), 100, "as many as the server has free connections");
    assert!(idle.take(&key(1, Resp::V2), Some(0)).is_none(), "none has blocked on that master");
    tokio::time::advance(SURPLUS_IDLE_TIME).await;
    idle.close_older_than(Duration::MAX);
    assert_eq!(idle.links.len(), LASTING_LINKS_MAX);
    put(&mut idle, 20);
    idle.close_older_than(Duration::from_secs(5));
    assert_eq!(idle.links.len(), 1);
    assert!(idle.take(&key(20, Resp::V2), None).is_some());
}

#[test]
fn dropping_a_permit_releases_it() {
    let in_use = Arc::new(AtomicUsize::new(0));
    let one = DedicatedLinkPermit::try_acquire(&in_use, 2);
    let two = DedicatedLinkPermit::try_acquire(&in_use, 2);
    assert!(one.is_some() && two.is_some() && DedicatedLinkPermit::try_acquire(&in_use, 2).is_none());
    drop(one);
    assert!(DedicatedLinkPermit::try_acquire(&in_use, 2).is_some());
    drop(Rc::new(two));
    assert_eq!(in_use.load(Ordering::Relaxed), 0);
}
