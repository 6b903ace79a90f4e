//! Runs a client's commands on lock keys where a quorum decides about locks. The store chooses the masters.

use std::rc::Rc;

use super::lock_keys::{NamedLocks, may_name_locks, named_locks};
use super::queued::refused;
use super::set_nx::Gate;
use super::{Gone, Session};
use crate::commands::CommandTable;
use crate::commands::lock_writes::{KeyAccess, manages_scripts};
use crate::domain::LockKey;
use crate::protocol::args::{args, encode_command};
use crate::protocol::frame;
use crate::protocol::unavailable::{self, Upshot};
use crate::store::quorum::{CommandRoute, MasterCallers, PendingReplication, snapshot_request, split_snapshots};
use crate::upstream::call::Caller;
use crate::upstream::caller::LinkCaller;
use crate::upstream::dial::LinkKey;
use crate::upstream::links::Links;
use crate::upstream::own::OwnLink;
use crate::upstream::pools::Lane;

pub(super) const EXEC: &[u8] = b"*1\r\n$4\r\nEXEC\r\n";
const UNKNOWN_USER: &str = "ERR a command on a lock key must run on every master of the quorum, but a failed HELLO left \
                            this connection's user unknown; send AUTH or reconnect";
pub(super) const NO_SNAPSHOT: &str = "ERR the command has run on the first master of the quorum, but its lock keys \
                                      could not be read; see 'Upstream permissions' in docs/operations.md";

/// A reply, or an error line without the leading `-`.
pub(super) type ReplyOrError = Result<Vec<u8>, String>;

impl Gate {
    /// Whether a quorum has to route `command`.
    pub(super) fn needs_quorum(&self, command: &[u8]) -> bool {
        self.is_quorum && (is_script_management(command) || self.named_locks(command).is_some())
    }

    /// Whether a quorum may have to route the incomplete command that starts with `bytes`.
    pub(super) fn may_need_quorum(&self, table: &CommandTable, name: &[u8], bytes: &[u8]) -> bool {
        self.quorum_rules().is_some_and(|rules| may_name_locks(table, rules, name, bytes))
    }

    fn named_locks(&self, command: &[u8]) -> Option<NamedLocks> {
        named_locks(self.quorum_facts.as_ref()?, self.quorum_rules()?, command)
    }
}

fn is_script_management(command: &[u8]) -> bool {
    let mut words = args(command);
    words.next().zip(words.next()).is_some_and(|(name, subcommand)| manages_scripts(name, subcommand))
}

impl Session {
    /// Runs or refuses `command` if the first master cannot decide it alone; `false` if it can.
    pub(super) async fn write_locks(&mut self, gate: &Gate, command: &[u8]) -> Result<bool, Gone> {
        if self.own.as_ref().is_some_and(|own| own.ends_lock_transaction(command)) {
            return self.exec_with_locks().await;
        }
        if !gate.needs_quorum(command) {
            return Ok(false);
        }
        self.drain().await?;
        let locks = gate.named_locks(command);
        if let Some(own) = &self.own {
            // The server itself refuses keys to subscribers and monitors.
            if own.talk.is_pubsub_only() || own.talk.is_monitor() || own.talk.is_opaque() {
                return Ok(false);
            }
            if own.talk.is_user_unknown() {
                return Ok(self.refuse_on_own(UNKNOWN_USER));
            }
            if own.talk.is_multi() {
                let Some(locks) = locks else { return Ok(false) };
                return self.queue_with_locks(locks).await;
            }
        }
        self.is_admitted().await?;
        if self.must_authenticate() {
            return Ok(false);
        }
        // Encoded again, because a server that rejects unusual line ends would close a shared link.
        let mut request = Vec::new();
        encode_command(&args(command).collect::<Vec<_>>(), &mut request);
        let reply = match locks {
            Some(locks) => self.run_on_quorum(locks, request).await?,
            None => Some(self.run_everywhere(Vec::new(), request, Vec::new()).await?),
        };
        let Some(reply) = reply else { return Ok(false) };
        if let Some(own) = self.own.as_mut() {
            own.talk.wrote_elsewhere();
            own.uses_caching_up();
        }
        self.answer_or_fail(reply);
        Ok(true)
    }

    /// `None` if the command is forwarded to the first master like any other.
    async fn run_on_quorum(&mut self, locks: NamedLocks, request: Vec<u8>) -> Result<Option<ReplyOrError>, Gone> {
        let (keys, mut usage) = (self.lock_keys(&locks), locks.usage);
        let (coordinator, masters) = (self.worker.coordinator().clone(), self.master_callers());
        // Only the first master can send invalidations to this connection.
        let is_tracked = !usage.access.is_write() && self.own.as_ref().is_some_and(|own| own.talk.is_tracking());
        usage.needs_first |= is_tracked || coordinator.script_uses_undeclared_keys(&request);
        Ok(match self.guard(coordinator.route(&masters, &keys, usage)).await? {
            Err(line) if locks.are_undeclared && line.starts_with("NOPERM") => None,
            Err(line) => Some(Err(line)),
            Ok(CommandRoute::First) => None,
            Ok(CommandRoute::Master(at)) => {
                let caller = self.client_caller();
                let reply = self.guard(caller.masters().map_or(&caller, |masters| &masters[at]).call(request)).await?;
                Some(reply.map_err(|error| unavailable::because(error, Upshot::TryAgain)))
            }
            Ok(CommandRoute::Everywhere { ignored }) => {
                let reply = self.run_everywhere(keys.clone(), request, ignored).await?;
                if usage.access > KeyAccess::Update {
                    tokio::task::spawn_local(async move { coordinator.observe(&masters, &keys).await });
                }
                Some(reply)
            }
            Ok(CommandRoute::Replicated(pending)) => {
                self.run_replicated(pending, locks.are_undeclared, request).await?
            }
        })
    }

    async fn run_everywhere(
        &self,
        keys: Vec<LockKey>,
        request: Vec<u8>,
        ignored: Vec<usize>,
    ) -> Result<ReplyOrError, Gone> {
        let (coordinator, caller) = (self.worker.coordinator().clone(), self.client_caller());
        self.guard(async move { coordinator.write_everywhere(&caller, &keys, &request, &ignored).await }).await
    }

    async fn run_replicated(
        &mut self,
        mut pending: PendingReplication,
        are_undeclared: bool,
        request: Vec<u8>,
    ) -> Result<Option<ReplyOrError>, Gone> {
        let (coordinator, masters) = (self.worker.coordinator().clone(), self.master_callers());
        let (links, key) = (self.worker.links(), self.key.clone());
        self.run_to_completion(async move {
            let snapshot = snapshot_request(pending.keys());
            let reply = match pending.run(between_snapshots(&links, &key, &request, &snapshot)).await {
                Ok(reply) => reply,
                // The user lacks a permission that only the snapshots need, and no quorum lock is at stake.
                Err(line) if line.starts_with("NOPERM") && (are_undeclared || pending.is_data_only()) => return None,
                Err(line) => return Some(Err(line)),
            };
            let Some((elements, changes)) = split_snapshots(&reply, &[0]) else { return Some(Err(NO_SNAPSHOT.into())) };
            Some(coordinator.replicate(&masters, pending, changes).await.map(|()| elements.concat()))
        })
        .await
    }

    /// Awaits `work`, which continues if the client disconnects: a change that has reached the first master must reach the others.
    pub(super) async fn run_to_completion<T: 'static>(
        &self,
        work: impl Future<Output = T> + 'static,
    ) -> Result<T, Gone> {
        self.guard(tokio::task::spawn_local(work)).await?.map_err(|_| Gone)
    }

    /// Whether a `SET NX` finds data on the first master, which a majority would overrule.
    pub(super) async fn is_taken_by_data(&mut self, key: &[u8], value: &[u8]) -> Result<bool, Gone> {
        let (masters, key) = (self.master_callers(), LockKey::new(self.key.db, key));
        self.guard(self.worker.coordinator().prepare_set_nx(&masters, &key, value)).await
    }

    pub(super) fn lock_keys(&self, locks: &NamedLocks) -> Vec<LockKey> {
        locks.names.iter().map(|name| LockKey::at(self.key.db, name.clone())).collect()
    }

    pub(super) fn master_callers(&mut self) -> MasterCallers<LinkCaller> {
        let asker = self.asker();
        let masters = |caller: &LinkCaller| caller.masters().unwrap_or_default().to_vec();
        MasterCallers { service: masters(&asker.service), client: masters(&asker.caller) }
    }

    /// A caller with the client's identity and protocol, so that replies can be forwarded unchanged.
    fn client_caller(&self) -> LinkCaller {
        self.worker.router().caller(self.key.clone(), Lane::Locks)
    }

    pub(super) fn answer_or_fail(&mut self, reply: ReplyOrError) {
        self.answer(&reply.unwrap_or_else(|line| error_reply(&line)));
    }

    /// Refuses the current command on the dedicated link, which also aborts an open transaction. Returns whether there is such a link.
    pub(super) fn refuse_on_own(&mut self, line: &str) -> bool {
        let Some(own) = self.own.as_mut() else { return false };
        own.link.push(&refused());
        own.talk.sent_replaced(error_reply(line));
        true
    }
}

pub(super) fn error_reply(line: &str) -> Vec<u8> {
    let mut reply = Vec::new();
    frame::error(line, &mut reply);
    reply
}

/// The text of an error reply.
pub(super) fn error_line(reply: &[u8]) -> Option<String> {
    Some(String::from_utf8_lossy(reply.strip_prefix(b"-")?.trim_ascii_end()).into_owned())
}

/// Runs `request` between two snapshots, in one transaction on the first master. Returns the reply to `EXEC`.
async fn between_snapshots(links: &Rc<Links>, key: &LinkKey, request: &[u8], snapshot: &[u8]) -> ReplyOrError {
    let mut link = links.take_own_now(key).await.map_err(|error| error.to_string())?;
    let reply = transact(&mut link, &[snapshot, request, snapshot]).await.map_err(|error| {
        unavailable::because(format_args!("the link to the first master broke: {error}"), Upshot::PerhapsRun)
    })?;
    if reply.is_ok() {
        links.give_back(link);
    }
    reply
}

async fn transact(link: &mut OwnLink, commands: &[&[u8]]) -> std::io::Result<ReplyOrError> {
    // Not pipelined: if MULTI is denied, the commands must not run.
    if let Some(line) = error_line(&link.ask(b"*1\r\n$5\r\nMULTI\r\n").await?) {
        return Ok(Err(line));
    }
    commands.iter().for_each(|command| link.push(command));
    link.push(EXEC);
    let (mut refusal, mut reply) = (None, Vec::new());
    for _ in 0..=commands.len() {
        reply = link.ask(b"").await?;
        refusal = refusal.or_else(|| error_line(&reply));
    }
    Ok(refusal.map_or(Ok(reply), Err))
}
