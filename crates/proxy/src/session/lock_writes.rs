//! Runs a client's commands on lock keys where a quorum decides about locks. The store chooses the masters.

use std::rc::Rc;

use super::lock_keys::{CommandLockKeys, find_lock_keys, may_name_locks};
use super::set_nx::SetNxFilter;
use super::stand_ins::failing_command;
use super::{Disconnected, Session};
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::CommandTable;
use lockgate_resp::commands::lock_writes::{KeyAccess, manages_scripts};
use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_store::quorum::{CommandRoute, MasterCallers, PendingReplication, snapshot_request, split_snapshots};
use lockgate_upstream::call::Caller;
use lockgate_upstream::caller::LinkCaller;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::dedicated::DedicatedLink;
use lockgate_upstream::links::Links;
use lockgate_upstream::pools::Lane;

pub(super) const EXEC: &[u8] = b"*1\r\n$4\r\nEXEC\r\n";
const UNKNOWN_USER_ERROR: &str = "ERR a command on a lock key must run on every master of the quorum, but a failed HELLO left \
                            this connection's user unknown; send AUTH or reconnect";
pub(super) const NO_SNAPSHOT_ERROR: &str = "ERR the command has run on the first master of the quorum, but its lock keys \
                                      could not be read; see 'Upstream permissions' in docs/operations.md";

/// A reply, or an error line without the leading `-`.
pub(super) type ReplyOrError = Result<Vec<u8>, String>;

impl SetNxFilter {
    /// Whether a quorum has to route `command`.
    pub(super) fn needs_quorum(&self, command: &[u8]) -> bool {
        self.is_quorum && (is_script_management(command) || self.command_lock_keys(command).is_some())
    }

    /// Whether a quorum may have to route the incomplete command that starts with `bytes`.
    pub(super) fn may_need_quorum(&self, table: &CommandTable, name: &[u8], bytes: &[u8]) -> bool {
        self.quorum_rules().is_some_and(|rules| may_name_locks(table, rules, name, bytes))
    }

    fn command_lock_keys(&self, command: &[u8]) -> Option<CommandLockKeys> {
        find_lock_keys(self.quorum_facts.as_ref()?, self.quorum_rules()?, command)
    }
}

fn is_script_management(command: &[u8]) -> bool {
    let mut argv = args(command);
    argv.next().zip(argv.next()).is_some_and(|(name, subcommand)| manages_scripts(name, subcommand))
}

impl Session {
    /// Runs or refuses `command` if the first master cannot decide it alone; `false` if it can.
    pub(super) async fn route_quorum_command(
        &mut self,
        filter: &SetNxFilter,
        command: &[u8],
    ) -> Result<bool, Disconnected> {
        if self.dedicated.as_ref().is_some_and(|dedicated| dedicated.ends_lock_transaction(command)) {
            return self.exec_with_locks().await;
        }
        if !filter.needs_quorum(command) {
            return Ok(false);
        }
        self.drain().await?;
        let locks = filter.command_lock_keys(command);
        if let Some(dedicated) = &self.dedicated {
            // The server itself refuses keys to subscribers and monitors.
            if dedicated.state.is_pubsub_only() || dedicated.state.is_monitor() || dedicated.state.is_opaque() {
                return Ok(false);
            }
            if dedicated.state.is_user_unknown() {
                return Ok(self.reject_on_dedicated(UNKNOWN_USER_ERROR));
            }
            if dedicated.state.is_multi() {
                let Some(locks) = locks else { return Ok(false) };
                return self.queue_with_locks(locks).await;
            }
        }
        self.check_admission().await?;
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
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.state.record_write_on_other_link();
            dedicated.consume_pending_caching();
        }
        self.send_reply_or_error(reply);
        Ok(true)
    }

    /// `None` if the command is forwarded to the first master like any other.
    async fn run_on_quorum(
        &mut self,
        locks: CommandLockKeys,
        request: Vec<u8>,
    ) -> Result<Option<ReplyOrError>, Disconnected> {
        let (keys, mut usage) = (self.lock_keys(&locks), locks.usage);
        let (lock_service, masters) = (self.worker.lock_service().clone(), self.master_callers());
        // Only the first master can send invalidations to this connection.
        let is_tracked =
            !usage.access.is_write() && self.dedicated.as_ref().is_some_and(|dedicated| dedicated.state.is_tracking());
        usage.needs_first_master |= is_tracked || lock_service.script_uses_undeclared_keys(&request);
        Ok(match self.while_connected(lock_service.route(&masters, &keys, usage)).await? {
            Err(line) if locks.are_undeclared && line.starts_with("NOPERM") => None,
            Err(line) => Some(Err(line)),
            Ok(CommandRoute::FirstMaster) => None,
            Ok(CommandRoute::Master(at)) => {
                let caller = self.client_caller();
                let reply = self
                    .while_connected(caller.masters().map_or(&caller, |masters| &masters[at]).call(request))
                    .await?;
                Some(reply.map_err(|error| unavailable::error_with_outcome(error, CommandOutcome::TryAgain)))
            }
            Ok(CommandRoute::AllMasters { ignored }) => {
                let reply = self.run_everywhere(keys.clone(), request, ignored).await?;
                if usage.access > KeyAccess::Update {
                    tokio::task::spawn_local(async move { lock_service.observe(&masters, &keys).await });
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
    ) -> Result<ReplyOrError, Disconnected> {
        let (lock_service, caller) = (self.worker.lock_service().clone(), self.client_caller());
        self.while_connected(async move { lock_service.write_everywhere(&caller, &keys, &request, &ignored).await })
            .await
    }

    async fn run_replicated(
        &mut self,
        mut pending: PendingReplication,
        are_undeclared: bool,
        request: Vec<u8>,
    ) -> Result<Option<ReplyOrError>, Disconnected> {
        let (lock_service, masters) = (self.worker.lock_service().clone(), self.master_callers());
        let (links, key) = (self.worker.links(), self.link_key.clone());
        self.run_to_completion(async move {
            let snapshot = snapshot_request(pending.keys());
            let reply = match pending.run(run_between_snapshots(&links, &key, &request, &snapshot)).await {
                Ok(reply) => reply,
                // The user lacks a permission that only the snapshots need, and no quorum lock is at stake.
                Err(line) if line.starts_with("NOPERM") && (are_undeclared || pending.is_data_only()) => return None,
                Err(line) => return Some(Err(line)),
            };
            let Some((elements, changes)) = split_snapshots(&reply, &[0]) else {
                return Some(Err(NO_SNAPSHOT_ERROR.into()));
            };
            Some(lock_service.replicate(&masters, pending, changes).await.map(|()| elements.concat()))
        })
        .await
    }

    /// Awaits `work`, which continues if the client disconnects: a change that has reached the first master must reach the others.
    pub(super) async fn run_to_completion<T: 'static>(
        &self,
        work: impl Future<Output = T> + 'static,
    ) -> Result<T, Disconnected> {
        self.while_connected(tokio::task::spawn_local(work)).await?.map_err(|_| Disconnected)
    }

    /// Whether a `SET NX` finds data on the first master, which a majority would overrule.
    pub(super) async fn is_taken_by_data(&mut self, key: &[u8], value: &[u8]) -> Result<bool, Disconnected> {
        let (masters, key) = (self.master_callers(), LockKey::new(self.link_key.db, key));
        self.while_connected(self.worker.lock_service().prepare_set_nx(&masters, &key, value)).await
    }

    pub(super) fn lock_keys(&self, locks: &CommandLockKeys) -> Vec<LockKey> {
        locks.names.iter().map(|name| LockKey::from_shared_name(self.link_key.db, name.clone())).collect()
    }

    pub(super) fn master_callers(&mut self) -> MasterCallers<LinkCaller> {
        let context = self.request_context();
        let masters = |caller: &LinkCaller| caller.masters().unwrap_or_default().to_vec();
        MasterCallers { service: masters(&context.service), client: masters(&context.caller) }
    }

    /// A caller with the client's identity and protocol, so that replies can be forwarded unchanged.
    fn client_caller(&self) -> LinkCaller {
        self.worker.router().caller(self.link_key.clone(), Lane::Locks)
    }

    pub(super) fn send_reply_or_error(&mut self, reply: ReplyOrError) {
        self.send_reply(&reply.unwrap_or_else(|line| error_reply(&line)));
    }

    /// Refuses the current command on the dedicated link, which also aborts an open transaction. Returns whether there is such a link.
    pub(super) fn reject_on_dedicated(&mut self, line: &str) -> bool {
        let Some(dedicated) = self.dedicated.as_mut() else { return false };
        dedicated.link.push(&failing_command());
        dedicated.state.expect_replaced(error_reply(line));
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
async fn run_between_snapshots(links: &Rc<Links>, key: &LinkKey, request: &[u8], snapshot: &[u8]) -> ReplyOrError {
    let mut link = links.try_take_dedicated(key).await.map_err(|error| error.to_string())?;
    let reply = transact(&mut link, &[snapshot, request, snapshot]).await.map_err(|error| {
        unavailable::error_with_outcome(
            format_args!("the link to the first master broke: {error}"),
            CommandOutcome::MaybeRun,
        )
    })?;
    if reply.is_ok() {
        links.return_dedicated(link);
    }
    reply
}

async fn transact(link: &mut DedicatedLink, commands: &[&[u8]]) -> std::io::Result<ReplyOrError> {
    // Not pipelined: if MULTI is denied, the commands must not run.
    if let Some(line) = error_line(&link.request(b"*1\r\n$5\r\nMULTI\r\n").await?) {
        return Ok(Err(line));
    }
    commands.iter().for_each(|command| link.push(command));
    link.push(EXEC);
    let (mut refusal, mut reply) = (None, Vec::new());
    for _ in 0..=commands.len() {
        reply = link.request(b"").await?;
        refusal = refusal.or_else(|| error_line(&reply));
    }
    Ok(refusal.map_or(Ok(reply), Err))
}
