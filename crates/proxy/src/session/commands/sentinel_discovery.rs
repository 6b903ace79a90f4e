//! Answers a Sentinel client that looks for its master without a password, as Sentinels without one would. Nothing here reaches the upstream
//! or reveals more than the `SENTINEL` command does.

use crate::session::auth::{HelloCommand, check_auth_required, local_hello_reply};
use crate::session::{Client, Connection, SerialResult};
use crate::topology_reader::TopologyReader;
use crate::wire::{OK_REPLY, build_frame, split_args};
use lockgate_config::Config;
use lockgate_config::url::Upstream;
use lockgate_core::domain::Resp;
use lockgate_resp::commands::SubscriptionKind;
use lockgate_resp::commands::sentinel_events::write_pubsub_header;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::request::RequestLimits;
use lockgate_upstream::connect::LinkKey;

/// Lettuce subscribes to 13 events in one command, which is longer than Redis allows without a password.
const SUBSCRIBE_ARGS_MAX: u64 = 32;

/// A command that a client sends to its Sentinel, other than `SENTINEL`.
enum DiscoveryCommand {
    Hello(Option<Resp>),
    /// A `CLIENT` subcommand that only describes the client.
    Label,
    /// `CLIENT TRACKING ON`, which rueidis sends on every connection.
    Tracking,
    Subscribe(SubscriptionKind),
    Unsubscribe(SubscriptionKind),
    /// A `PING` after a subscription command. rueidis ends each `UNSUBSCRIBE` with one.
    Ping,
}

impl DiscoveryCommand {
    fn parse(conn: &Connection, name: &[u8], argv: &[&[u8]]) -> Option<Self> {
        let args = argv.get(1..)?;
        let is_at = |at: usize, words: &[&str]| {
            args.get(at).is_some_and(|arg| words.iter().any(|word| arg.eq_ignore_ascii_case(word.as_bytes())))
        };
        let kind = if name.starts_with(b"p") { SubscriptionKind::Pattern } else { SubscriptionKind::Channel };
        let may_match_all =
            kind == SubscriptionKind::Pattern && conn.client.topology_reader.get() == TopologyReader::Lettuce;
        let has_only_events = args.iter().all(|name| is_event_channel(name) || (may_match_all && *name == b"*"));
        let has_subscriber = conn.client.open_subscriber.borrow().is_some();
        match name {
            b"hello" => {
                let hello = HelloCommand::parse(argv);
                (hello.is_atomic() && hello.auth().is_none()).then_some(Self::Hello(hello.resp))
            }
            b"client" if is_at(0, &["setinfo", "setname", "maint_notifications"]) => Some(Self::Label),
            b"client" if is_at(0, &["tracking"]) && is_at(1, &["on"]) && conn.key().resp == Resp::V3 => {
                Some(Self::Tracking)
            }
            b"subscribe" | b"psubscribe" if has_only_events && !args.is_empty() => Some(Self::Subscribe(kind)),
            b"unsubscribe" | b"punsubscribe" if has_only_events && (has_subscriber || !args.is_empty()) => {
                Some(Self::Unsubscribe(kind))
            }
            b"ping" if has_subscriber && args.is_empty() => Some(Self::Ping),
            _ => None,
        }
    }
}

/// Whether clients may take Lockgate for a Sentinel that needs no password. Otherwise they get `NOAUTH`, as from a server.
fn is_discovery_open(config: &Config) -> bool {
    let has_open_sentinels = matches!(&config.upstream, Upstream::Sentinel(sentinels) if sentinels.password.is_none());
    has_open_sentinels || config.nodes.master_name.is_some()
}

/// A Sentinel's channels are named after its events, such as `+sdown`.
fn is_event_channel(name: &[u8]) -> bool {
    matches!(name.first(), Some(b'+' | b'-' | b'['))
        || [&b"switch-master"[..], b"failover-end", b"failover-end-for-timeout", b"fix-slave-config"].contains(&name)
}

/// Raises an unauthenticated client's `limits` if `input` starts with a `SUBSCRIBE`, which never runs on a shared link.
pub fn limits_for_discovery(client: &Client, limits: RequestLimits, input: &[u8]) -> RequestLimits {
    const NAME: &[u8] = b"\r\n$9\r\nsubscribe\r\n";
    let shared = &client.worker.shared;
    // The name follows a count of two digits.
    let is_long_subscribe = input.get(3..3 + NAME.len()).is_some_and(|name| name.eq_ignore_ascii_case(NAME));
    match is_long_subscribe && shared.acl_accounts.is_none() && is_discovery_open(&shared.startup_config) {
        true => RequestLimits { args_max: SUBSCRIBE_ARGS_MAX, ..limits },
        false => limits,
    }
}

/// Returns `false` if `command` is no part of a discovery, or if its client needs no such help.
pub async fn answer_sentinel_discovery(conn: &mut Connection, name: &[u8], command: &[u8]) -> SerialResult<bool> {
    if !is_discovery_open(&conn.worker().shared.startup_config)
        || conn.dedicated().is_some()
        || conn.auth.account().is_some()
    {
        return Ok(false);
    }
    let name = name.to_ascii_lowercase();
    let argv = split_args(command);
    let Some(parsed) = DiscoveryCommand::parse(conn, &name, &argv) else { return Ok(false) };
    conn.drain_replies().await?;
    check_auth_required(conn).await?;
    if !conn.auth.must_authenticate() {
        return Ok(false);
    }
    let resp = conn.key().resp;
    let reply = match parsed {
        DiscoveryCommand::Hello(requested) => {
            let resp = requested.unwrap_or(resp);
            let Some(reply) = local_hello_reply(&conn.worker().links(), resp) else { return Ok(false) };
            conn.set_link_key(LinkKey { resp, ..conn.key().clone() });
            reply
        }
        DiscoveryCommand::Label => OK_REPLY.to_vec(),
        DiscoveryCommand::Tracking => {
            conn.client.has_feigned_tracking.set(true);
            OK_REPLY.to_vec()
        }
        DiscoveryCommand::Subscribe(kind) => subscribe(&conn.client, kind, &name, &argv[1..], resp),
        DiscoveryCommand::Unsubscribe(kind) => unsubscribe(&conn.client, kind, &name, &argv[1..], resp),
        DiscoveryCommand::Ping => {
            let is_subscribed = conn
                .client
                .open_subscriber
                .borrow()
                .as_ref()
                .is_some_and(|subscriber| subscriber.subscriptions.count() > 0);
            if is_subscribed && resp == Resp::V2 {
                b"*2\r\n$4\r\npong\r\n$0\r\n\r\n".to_vec()
            } else {
                b"+PONG\r\n".to_vec()
            }
        }
    };
    conn.send_reply(&reply);
    Ok(true)
}

fn subscribe(client: &Client, kind: SubscriptionKind, command: &[u8], names: &[&[u8]], resp: Resp) -> Vec<u8> {
    let mut subscriber = client.open_subscriber.borrow_mut();
    let subscriber = subscriber.get_or_insert_default();
    let reply = build_frame(|out| {
        for name in names {
            subscriber.subscriptions.add(kind, name);
            write_confirmation(command, Some(name), subscriber.subscriptions.count(), resp, out);
        }
    });
    subscriber.start(&client.worker.shared, || client.route());
    reply
}

fn unsubscribe(client: &Client, kind: SubscriptionKind, command: &[u8], names: &[&[u8]], resp: Resp) -> Vec<u8> {
    let mut subscriber = client.open_subscriber.borrow_mut();
    let subscriptions = &mut subscriber.get_or_insert_default().subscriptions;
    let names: Vec<Vec<u8>> = match names {
        [] => subscriptions.names(kind).map(<[u8]>::to_vec).collect(),
        _ => names.iter().map(|name| name.to_vec()).collect(),
    };
    build_frame(|out| {
        if names.is_empty() {
            write_confirmation(command, None, subscriptions.count(), resp, out);
        }
        for name in &names {
            subscriptions.remove(kind, name);
            write_confirmation(command, Some(name), subscriptions.count(), resp, out);
        }
    })
}

fn write_confirmation(command: &[u8], name: Option<&[u8]>, count: usize, resp: Resp, out: &mut Vec<u8>) {
    write_pubsub_header(command, 2, resp, out);
    match name {
        Some(name) => frame::bulk(name, out),
        None => frame::write_null(resp, out),
    }
    frame::write_integer(i64::try_from(count).unwrap_or(i64::MAX), out);
}
