//! Clients that pipeline lock commands, and sometimes disconnect with replies outstanding.
//!
//! On shared keys, the checker compares each reply with the upstream's history. On private keys no other client interferes, so each reply
//! must equal the one that the same commands would get if sent one by one.

use std::time::Duration;

use super::Client;
use crate::process::checker::{AcquireRequest, Lease};
use crate::process::connection::Reply;
use crate::process::plan::PRIVATE_PREFIX;

/// The lease on private keys. Replies that take longer are not compared.
pub(super) const PRIVATE_LEASE_MS: u64 = 8000;
/// Every reply of a pipeline arrives within this time, whatever fails.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(120);

/// A command on a shared key that is registered with the checker and has no reply yet.
enum PipelinedCommand {
    Acquire { call: u64, request: Box<AcquireRequest> },
    Release { key: Vec<u8>, intent: u64 },
    Extend { key: Vec<u8>, lease_ms: u64 },
    Echo(String),
}

/// A command on a private key, with the owner or value that it names.
#[derive(Debug, Clone, Copy)]
enum PrivateCommand {
    Acquire(&'static str, &'static str),
    Release(&'static str),
    Extend(&'static str),
    SetNx,
    Get,
    Delete,
}

/// The value that `SET NX` writes to private keys.
const TOKEN: &str = "token";

impl PrivateCommand {
    fn random(rng: &mut fastrand::Rng) -> Self {
        let owner = ["ann", "ann", "bob"][rng.usize(..3)];
        match rng.u8(..16) {
            0 => PrivateCommand::Acquire(owner, [" EPHEMERAL", " KEEPALIVE"][rng.usize(..2)]),
            1..6 => PrivateCommand::Acquire(owner, ""),
            6..9 => PrivateCommand::Release(owner),
            9..11 => PrivateCommand::Extend(owner),
            11..13 => PrivateCommand::SetNx,
            13..15 => PrivateCommand::Get,
            _ => PrivateCommand::Delete,
        }
    }

    fn command_line(self, key: &str) -> String {
        match self {
            PrivateCommand::Acquire(owner, options) => {
                format!("LOCK.ACQUIRE {key} {owner} TTL {PRIVATE_LEASE_MS}{options}")
            }
            PrivateCommand::Release(owner) => format!("LOCK.RELEASE {key} {owner}"),
            PrivateCommand::Extend(owner) => format!("LOCK.EXTEND {key} {owner} {PRIVATE_LEASE_MS}"),
            PrivateCommand::SetNx => format!("SET {key} {TOKEN} NX PX {PRIVATE_LEASE_MS}"),
            PrivateCommand::Get => format!("GET {key}"),
            PrivateCommand::Delete => format!("DEL {key}"),
        }
    }
}

/// The expected state of one pipeline's private keys if its commands run one by one.
#[derive(Debug, Default)]
struct SequentialModel {
    /// The holder and fence of each key.
    keys: [Option<(&'static str, i64)>; 6],
    /// Fences come from one counter, so they show the order of effects across keys.
    last_fence: i64,
}

impl SequentialModel {
    /// Applies a command and returns whether `reply` is right.
    fn apply_and_check(&mut self, key: usize, command: PrivateCommand, reply: &Reply) -> bool {
        let state = &mut self.keys[key];
        let expected = match (command, *state) {
            (PrivateCommand::Acquire(owner, _), None) => {
                let Reply::Integer(fence) = *reply else { return false };
                *state = Some((owner, fence));
                return std::mem::replace(&mut self.last_fence, fence) < fence;
            }
            (PrivateCommand::Acquire(owner, _), Some((holder, fence))) if holder == owner => Reply::Integer(fence),
            (PrivateCommand::Acquire(..) | PrivateCommand::SetNx, Some(_)) | (PrivateCommand::Get, None) => Reply::Nil,
            (PrivateCommand::SetNx, None) => {
                *state = Some((TOKEN, 0));
                Reply::Bytes(b"OK".into())
            }
            (PrivateCommand::Release(_), None) => Reply::Integer(-1),
            (PrivateCommand::Release(owner), Some(_)) => {
                Reply::Integer(state.take_if(|(holder, _)| *holder == owner).is_some().into())
            }
            (PrivateCommand::Extend(owner), held) => {
                Reply::Integer(held.is_some_and(|(holder, _)| holder == owner).into())
            }
            (PrivateCommand::Delete, _) => Reply::Integer(state.take().is_some().into()),
            (PrivateCommand::Get, Some((holder, _))) => {
                return matches!(reply, Reply::Bytes(value) if value.starts_with(holder.as_bytes()));
            }
        };
        *reply == expected
    }
}

impl Client {
    /// Sends one pipeline and checks its replies.
    pub(super) async fn run_pipeline(&mut self) {
        if self.world.plan.has_own_replies && self.rng.bool() {
            return self.pipeline_with_own_replies().await;
        }
        if self.rng.bool() { self.pipeline_on_private_keys().await } else { self.pipeline_on_shared_keys().await }
    }

    async fn pipeline_on_private_keys(&mut self) {
        let mut model = SequentialModel::default();
        self.value_count += 1;
        let prefix = format!("{PRIVATE_PREFIX}{}.{}", self.id, self.value_count);
        let keys = self.rng.usize(1..=model.keys.len());
        let mut commands: Vec<_> = (0..self.rng.usize(2..=16))
            .map(|_| (self.rng.usize(..keys), PrivateCommand::random(&mut self.rng)))
            .collect();
        if self.rng.u8(..3) == 0 {
            // Blocking calls in a row share a batch, as releases do. The earlier commands decide which of them have to wait.
            commands.truncate(self.rng.usize(..4));
            commands.extend((0..keys).map(|key| (key, PrivateCommand::Acquire("ann", " WAIT 5"))));
            commands.extend((0..keys).map(|key| (key, PrivateCommand::Release("ann"))));
        }
        let mut lines: Vec<String> =
            commands.iter().map(|(key, command)| command.command_line(&format!("{prefix}.{key}"))).collect();
        self.world.inject_pipeline_bugs(&mut lines);
        let sent_us = self.world.net.unix_us();
        let replies_to_read = self.send_pipeline(&lines).await;
        for (at, (key, command)) in commands.into_iter().enumerate() {
            let reply = if at < replies_to_read { self.next_reply().await } else { None };
            let is_in_time = self.world.net.unix_us() < sent_us + PRIVATE_LEASE_MS * 1000;
            self.world.checker(|checker| {
                if at < replies_to_read && is_in_time && checker.keeps_pipeline_order(sent_us) {
                    checker.counts.pipelined += 1;
                    if !reply.as_ref().is_some_and(|reply| model.apply_and_check(key, command, reply)) {
                        checker.fail(format!("reply {at} of {lines:#?} is {reply:?}; {model:?}"));
                    }
                }
            });
            if reply.is_none() {
                return self.disconnect();
            }
        }
    }

    async fn pipeline_on_shared_keys(&mut self) {
        let owner = self.pick_owner();
        let sent_us = self.world.net.unix_us();
        let (lines, commands): (Vec<_>, Vec<_>) = (0..self.rng.usize(2..=6)).map(|_| self.pick_command(&owner)).unzip();
        let replies_to_read = self.send_pipeline(&lines).await;
        for (at, command) in commands.into_iter().enumerate() {
            let reply = if at < replies_to_read { self.next_reply().await } else { None };
            match reply {
                Some(_) => self.world.checker(|checker| checker.counts.pipelined += 1),
                None => self.disconnect(),
            }
            self.check_reply(command, &owner, sent_us, reply);
        }
    }

    /// Picks a random non-blocking command and registers it with the checker.
    fn pick_command(&mut self, owner: &[u8]) -> (String, PipelinedCommand) {
        let key = self.pick_key();
        let ttl_ms = self.rng.u64(200..900);
        let world = self.world.clone();
        let name = key.escape_ascii().to_string();
        let owner_name = owner.escape_ascii();
        let mut request =
            self.new_request(vec![key.clone()], owner.to_vec(), world.plan.default_level(&key, self.id), 0);
        // No rule caps a lease this short.
        request.leases = vec![Lease::Ms(ttl_ms)];
        let value = self.next_value();
        let line = match self.rng.u8(..10) {
            0 => return (format!("ECHO {value}"), PipelinedCommand::Echo(value)),
            1 => {
                return (
                    format!("LOCK.EXTEND {name} {owner_name} {ttl_ms}"),
                    PipelinedCommand::Extend { key, lease_ms: ttl_ms },
                );
            }
            2..5 => {
                let intent = world.checker(|checker| checker.add_release_intent(&key, owner, None));
                return (format!("LOCK.RELEASE {name} {owner_name}"), PipelinedCommand::Release { key, intent });
            }
            5..7 if world.plan.set_nx_wait_ms(&key, self.id) == 0 && !world.plan.has_tickets => {
                (request.owner, request.value) =
                    (format!("p{}", self.id).into_bytes(), Some(value.clone().into_bytes()));
                format!("SET {name} {value} NX PX {ttl_ms}")
            }
            _ => format!("LOCK.ACQUIRE {name} {owner_name} TTL {ttl_ms}"),
        };
        let call = world.checker(|checker| checker.on_acquire(request.clone()));
        (line, PipelinedCommand::Acquire { call, request: Box::new(request) })
    }

    fn check_reply(&mut self, command: PipelinedCommand, owner: &[u8], sent_us: u64, reply: Option<Reply>) {
        match (command, reply) {
            (PipelinedCommand::Acquire { call, request }, reply) => {
                self.handle_acquire_reply(call, *request, Some(reply), false)
            }
            (PipelinedCommand::Release { key, intent }, Some(Reply::Integer(number))) => {
                self.world.checker(|checker| checker.check_release_reply(&key, (owner, None), sent_us, number));
                self.world.checker(|checker| checker.finish_release_intent(intent, number == 1));
                self.held.retain(|held| number != 1 || held.key != key);
            }
            (PipelinedCommand::Extend { key, lease_ms }, Some(Reply::Integer(number @ 0..=1))) => {
                self.world
                    .checker(|checker| checker.check_extend_reply(&key, (owner, None), lease_ms, sent_us, number == 1));
            }
            (PipelinedCommand::Echo(sent), Some(Reply::Bytes(echoed))) if echoed == sent.as_bytes() => {}
            (_, None | Some(Reply::Error(_))) => {}
            (_, Some(other)) => {
                self.world.checker(|checker| checker.fail(format!("{other:?} answers another command")))
            }
        }
    }

    /// Sends the commands, mostly in one burst. Returns how many replies to read before disconnecting.
    async fn send_pipeline(&mut self, lines: &[String]) -> usize {
        self.world.checker(|checker| checker.trace(|| format!("client {} pipelines {lines:?}", self.id)));
        let Some(conn) = &self.conn else { return 0 };
        for line in lines {
            conn.send(&line.split(' ').collect::<Vec<_>>());
            if self.rng.u8(..12) == 0 {
                // The checker must learn of a closed connection before its EPHEMERAL locks are released.
                let _ = tokio::time::timeout(Duration::from_millis(1), conn.closed()).await;
            }
        }
        if self.rng.u8(..6) == 0 { self.rng.usize(..lines.len()) } else { lines.len() }
    }

    pub(super) async fn next_reply(&mut self) -> Option<Reply> {
        let reply = tokio::time::timeout(REPLY_TIMEOUT, self.conn.as_mut()?.read_reply()).await;
        reply.unwrap_or_else(|_| self.world.checker(|checker| checker.fail("a pipelined command has no reply".into())))
    }
}
