//! Clients that pipeline lock commands, and sometimes disconnect with replies outstanding.
//!
//! On shared keys, the checker compares each reply with the upstream's history. On private keys no other client interferes, so each reply
//! must equal the one that the same commands would get if sent one by one.

use std::time::Duration;

use super::Client;
use crate::proxy::simulation::client::Said;
use crate::proxy::simulation::judge::{Asked, Lease};
use crate::proxy::simulation::plan::PRIVATE_PREFIX;

/// The lease on private keys. Replies that take longer are not compared.
const PRIVATE_LEASE_MS: u64 = 8000;
/// Every reply of a pipeline arrives within this time, whatever fails.
const REPLY_MAX: Duration = Duration::from_secs(120);

/// A command on a shared key that is registered with the checker and has no reply yet.
enum PipedCommand {
    Acquire { call: u64, asked: Box<Asked> },
    Release { key: Vec<u8>, wish: u64 },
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
    fn draw(dice: &mut fastrand::Rng) -> Self {
        let owner = ["ann", "ann", "bob"][dice.usize(..3)];
        match dice.u8(..16) {
            0 => PrivateCommand::Acquire(owner, [" EPHEMERAL", " KEEPALIVE"][dice.usize(..2)]),
            1..6 => PrivateCommand::Acquire(owner, ""),
            6..9 => PrivateCommand::Release(owner),
            9..11 => PrivateCommand::Extend(owner),
            11..13 => PrivateCommand::SetNx,
            13..15 => PrivateCommand::Get,
            _ => PrivateCommand::Delete,
        }
    }

    fn line(self, key: &str) -> String {
        match self {
            PrivateCommand::Acquire(owner, bond) => format!("LOCK.ACQUIRE {key} {owner} TTL {PRIVATE_LEASE_MS}{bond}"),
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
    fn accepts(&mut self, key: usize, command: PrivateCommand, reply: &Said) -> bool {
        let state = &mut self.keys[key];
        let expected = match (command, *state) {
            (PrivateCommand::Acquire(owner, _), None) => {
                let Said::Number(fence) = *reply else { return false };
                *state = Some((owner, fence));
                return std::mem::replace(&mut self.last_fence, fence) < fence;
            }
            (PrivateCommand::Acquire(owner, _), Some((holder, fence))) if holder == owner => Said::Number(fence),
            (PrivateCommand::Acquire(..) | PrivateCommand::SetNx, Some(_)) | (PrivateCommand::Get, None) => Said::Nil,
            (PrivateCommand::SetNx, None) => {
                *state = Some((TOKEN, 0));
                Said::Word(b"OK".into())
            }
            (PrivateCommand::Release(_), None) => Said::Number(-1),
            (PrivateCommand::Release(owner), Some(_)) => {
                Said::Number(state.take_if(|(holder, _)| *holder == owner).is_some().into())
            }
            (PrivateCommand::Extend(owner), held) => {
                Said::Number(held.is_some_and(|(holder, _)| holder == owner).into())
            }
            (PrivateCommand::Delete, _) => Said::Number(state.take().is_some().into()),
            (PrivateCommand::Get, Some((holder, _))) => {
                return matches!(reply, Said::Word(value) if value.starts_with(holder.as_bytes()));
            }
        };
        *reply == expected
    }
}

impl Client {
    /// Sends one pipeline and checks its replies.
    pub(super) async fn pipelines(&mut self) {
        if self.dice.bool() { self.pipelines_on_private_keys().await } else { self.pipelines_on_shared_keys().await }
    }

    async fn pipelines_on_private_keys(&mut self) {
        let mut model = SequentialModel::default();
        self.values += 1;
        let (prefix, keys) =
            (format!("{PRIVATE_PREFIX}{}.{}", self.number, self.values), self.dice.usize(1..=model.keys.len()));
        let commands: Vec<_> = (0..self.dice.usize(2..=16))
            .map(|_| (self.dice.usize(..keys), PrivateCommand::draw(&mut self.dice)))
            .collect();
        let lines: Vec<String> =
            commands.iter().map(|(key, command)| command.line(&format!("{prefix}.{key}"))).collect();
        let sent_us = self.world.net.unix_us();
        let wanted = self.sends_pipeline(&lines).await;
        for (at, (key, command)) in commands.into_iter().enumerate() {
            let reply = if at < wanted { self.next_reply().await } else { None };
            let is_in_time = self.world.net.unix_us() < sent_us + PRIVATE_LEASE_MS * 1000;
            self.world.judge(|judge| {
                if at < wanted && is_in_time && judge.keeps_pipeline_order(sent_us) {
                    judge.counts.pipelined += 1;
                    if !reply.as_ref().is_some_and(|reply| model.accepts(key, command, reply)) {
                        judge.wrong(format!("reply {at} of {lines:#?} is {reply:?}; {model:?}"));
                    }
                }
            });
            if reply.is_none() {
                return self.hangs_up();
            }
        }
    }

    async fn pipelines_on_shared_keys(&mut self) {
        let (owner, sent_us) = (self.owner(), self.world.net.unix_us());
        let (lines, commands): (Vec<_>, Vec<_>) =
            (0..self.dice.usize(2..=6)).map(|_| self.draws_command(&owner)).unzip();
        let wanted = self.sends_pipeline(&lines).await;
        for (at, command) in commands.into_iter().enumerate() {
            let reply = if at < wanted { self.next_reply().await } else { None };
            match reply {
                Some(_) => self.world.judge(|judge| judge.counts.pipelined += 1),
                None => self.hangs_up(),
            }
            self.checks_reply(command, &owner, sent_us, reply);
        }
    }

    /// Picks a random non-blocking command and registers it with the checker.
    fn draws_command(&mut self, owner: &[u8]) -> (String, PipedCommand) {
        let (key, ttl_ms, world) = (self.key(), self.dice.u64(200..900), self.world.clone());
        let (name, who) = (key.escape_ascii().to_string(), owner.escape_ascii());
        let mut asked = self.asked(vec![key.clone()], owner.to_vec(), world.plan.level(&key, self.number), 0);
        // No rule caps a lease this short.
        asked.leases = vec![Lease::Ms(ttl_ms)];
        self.values += 1;
        let value = format!("p{}.{}.{}", self.number, self.connection, self.values);
        let line = match self.dice.u8(..10) {
            0 => return (format!("ECHO {value}"), PipedCommand::Echo(value)),
            1 => return (format!("LOCK.EXTEND {name} {who} {ttl_ms}"), PipedCommand::Extend { key, lease_ms: ttl_ms }),
            2..5 => {
                let wish = world.judge(|judge| judge.wishes(&key, owner, None));
                return (format!("LOCK.RELEASE {name} {who}"), PipedCommand::Release { key, wish });
            }
            5..7 if world.plan.plain_wait_ms(&key, self.number) == 0 && !world.plan.tickets => {
                (asked.owner, asked.value) =
                    (format!("p{}", self.number).into_bytes(), Some(value.clone().into_bytes()));
                format!("SET {name} {value} NX PX {ttl_ms}")
            }
            _ => format!("LOCK.ACQUIRE {name} {who} TTL {ttl_ms}"),
        };
        let call = world.judge(|judge| judge.asks(asked.clone()));
        (line, PipedCommand::Acquire { call, asked: Box::new(asked) })
    }

    fn checks_reply(&mut self, command: PipedCommand, owner: &[u8], sent_us: u64, reply: Option<Said>) {
        match (command, reply) {
            (PipedCommand::Acquire { call, asked }, reply) => self.takes_answer(call, *asked, Some(reply), false),
            (PipedCommand::Release { key, wish }, Some(Said::Number(number))) => {
                self.world.judge(|judge| judge.is_released(&key, (owner, None), sent_us, number));
                self.world.judge(|judge| judge.wish_is_over(wish, number == 1));
                self.mine.retain(|mine| number != 1 || mine.key != key);
            }
            (PipedCommand::Extend { key, lease_ms }, Some(Said::Number(number @ 0..=1))) => {
                self.world.judge(|judge| judge.extended(&key, (owner, None), lease_ms, sent_us, number == 1));
            }
            (PipedCommand::Echo(sent), Some(Said::Word(word))) if word == sent.as_bytes() => {}
            (_, None | Some(Said::Error(_))) => {}
            (_, Some(other)) => self.world.judge(|judge| judge.wrong(format!("{other:?} answers another command"))),
        }
    }

    /// Sends the commands, mostly in one burst. Returns how many replies to read before disconnecting.
    async fn sends_pipeline(&mut self, lines: &[String]) -> usize {
        self.world.judge(|judge| judge.say(|| format!("person {} pipelines {lines:?}", self.number)));
        let Some(wire) = &self.wire else { return 0 };
        for line in lines {
            wire.send(&line.split(' ').collect::<Vec<_>>());
            if self.dice.u8(..12) == 0 {
                // The checker must learn of a closed connection before its EPHEMERAL locks are released.
                let _ = tokio::time::timeout(Duration::from_millis(1), wire.closed()).await;
            }
        }
        if self.dice.u8(..6) == 0 { self.dice.usize(..lines.len()) } else { lines.len() }
    }

    async fn next_reply(&mut self) -> Option<Said> {
        let reply = tokio::time::timeout(REPLY_MAX, self.wire.as_mut()?.hear()).await;
        reply.unwrap_or_else(|_| self.world.judge(|judge| judge.wrong("a pipelined command has no reply".into())))
    }
}
