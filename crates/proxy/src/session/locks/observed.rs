//! Connects a session to the engine's observer of forwarded writes. On a shared link the reads of a command's keys are sent with it. On a
//! dedicated link, whose state belongs to the client, they use Lockgate's own links.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use smallvec::SmallVec;

use super::LockClient;
use super::callers::LockCallers;
use super::filter::LockCommandFilter;
use crate::session::backend::{CommandKind, Effect, Ticket};
use crate::session::client::{DelayedOutput, ReplyRun, WithheldReply};
use crate::session::{Client, Connection, DedicatedBackend, Disconnected, SerialError, SerialResult, SessionAuth};
use crate::wire::encoded;
use lockgate_core::domain::Db;
use lockgate_engine::{
    AdmissionCallers, EventClient, LockKeyRule, LockKeyRules, LockUse, Observation, RuleEffect, SentWrite,
    WriteCommand, WritePlan, WriteSource,
};
use lockgate_resp::commands::CommandEntry;
use lockgate_resp::protocol::args::args;
use lockgate_store::StoreError;
use lockgate_upstream::call::CallError;
use lockgate_upstream::link::{Link, ReplyLoss, ReplySink};

/// The session that is about to forward a command.
pub struct Sender<'a> {
    pub client: &'a Client,
    pub auth: &'a SessionAuth,
    pub filter: &'a LockCommandFilter,
    /// `None` on shared links.
    pub dedicated: Option<&'a DedicatedBackend>,
}

struct SessionSource<'a> {
    sender: &'a Sender<'a>,
    rules: &'a LockKeyRules,
    callers: RefCell<&'a mut Option<Rc<LockCallers>>>,
    follows_blocking_command: bool,
    /// The command is part of a `LOCK.GUARD` or a whole transaction, so it has no reply of its own.
    is_enclosed: bool,
}

impl WriteSource for SessionSource<'_> {
    fn rules(&self) -> &LockKeyRules {
        self.rules
    }

    fn rule_for(&self, key: &[u8]) -> Option<(&LockKeyRule, RuleEffect)> {
        self.sender.filter.matching_rule(key)
    }

    fn has_call_on(&self, key_hash: u64) -> bool {
        self.sender.client.call_order().is_some_and(|calls| calls.has_call_on(key_hash))
    }

    fn client(&self) -> Arc<EventClient> {
        let Sender { client, auth, .. } = self.sender;
        LockCallers::get_or_refresh(&mut self.callers.borrow_mut(), client, auth).event_client.clone()
    }

    fn script_text(&self, digest: &[u8]) -> Option<Arc<[u8]>> {
        self.sender.client.worker.shared.servers.scripts().text(&digest.to_ascii_lowercase().try_into().ok()?)
    }

    fn can_refuse_script(&self) -> bool {
        !self.is_enclosed && self.sender.dedicated.is_none_or(DedicatedBackend::may_divert_script)
    }

    fn can_observe_reply(&self) -> bool {
        !self.is_enclosed && self.sender.dedicated.is_none()
    }

    fn is_watching(&self, key: &[u8]) -> bool {
        self.sender.dedicated.is_some_and(|dedicated| dedicated.is_watching(key))
    }

    fn follows_blocking_command(&self) -> bool {
        self.follows_blocking_command
    }
}

impl Sender<'_> {
    fn db(&self) -> Db {
        let db = self.auth.key().db;
        self.dedicated.map_or(db, |dedicated| dedicated.effective_db(db))
    }
}

impl LockClient {
    /// Decides how the complete `command`, which is an `entry` with `arg_count` arguments, is forwarded.
    #[inline]
    pub fn plan_write(
        &mut self,
        sender: &Sender<'_>,
        entry: Option<&CommandEntry>,
        command: &[u8],
        arg_count: u32,
    ) -> WritePlan {
        let Some(entry) = entry else { return WritePlan::Forward };
        if !WriteCommand::may_write(entry) {
            return sender
                .filter
                .rules_for_read(entry)
                .map_or(WritePlan::Forward, |rules| self.plan_read(sender, rules, command));
        }
        let plan = |rules| self.plan_with_rules(sender, rules, (entry, command, arg_count), false);
        let rules = match sender.dedicated {
            Some(dedicated) if dedicated.modes().is_watching_keys => sender.filter.rules_for_watched_write(),
            _ => sender.filter.rules_for_write(entry, command, arg_count),
        };
        rules.and_then(plan).unwrap_or(WritePlan::Forward)
    }

    /// Whether a command in a whole transaction concerns no lock.
    pub fn is_queued_data(
        &mut self,
        sender: &Sender<'_>,
        entry: &CommandEntry,
        command: &[u8],
        arg_count: u32,
    ) -> bool {
        let plan = match WriteCommand::may_write(entry) {
            true => sender
                .filter
                .rules_for_write(entry, command, arg_count)
                .and_then(|rules| self.plan_with_rules(sender, rules, (entry, command, arg_count), true)),
            false => sender.filter.rules_for_read(entry).map(|rules| self.plan_read(sender, rules, command)),
        };
        matches!(plan, None | Some(WritePlan::Forward))
    }

    /// The reads among the conditions of `exec` that must wait for the recovery of a lock.
    pub fn plan_conditions(&mut self, sender: &Sender<'_>, exec: &[u8]) -> Vec<Observation> {
        let Some(rules) = sender.filter.rules_for_recovery() else { return Vec::new() };
        // Each argument is taken for a key, because the table does not describe conditions that are newer than Lockgate.
        let plans = args(exec).skip(1).map(|name| self.plan_read_of(sender, rules, name));
        plans.filter_map(|plan| if let WritePlan::Observe(read) = plan { Some(*read) } else { None }).collect()
    }

    fn plan_read(&mut self, sender: &Sender<'_>, rules: &LockKeyRules, command: &[u8]) -> WritePlan {
        args(command).nth(1).map_or(WritePlan::Forward, |name| self.plan_read_of(sender, rules, name))
    }

    fn plan_read_of(&mut self, sender: &Sender<'_>, rules: &LockKeyRules, name: &[u8]) -> WritePlan {
        let observer = sender.client.worker.lock_service().write_observer();
        let db = sender.db();
        if !observer.is_library_key(rules, db, name) {
            return WritePlan::Forward;
        }
        let callers = self.callers(sender.client, sender.auth);
        let may_be_rerouted = sender.dedicated.is_none() && callers.as_service.is_cluster();
        observer.plan_read(&callers.as_service, &callers.event_client, (db, name), may_be_rerouted)
    }

    /// The reads around the command of a `LOCK.GUARD`, if it concerns a lock.
    pub(super) fn plan_guarded_write(&mut self, sender: &Sender<'_>, argv: &[&[u8]]) -> Option<Box<Observation>> {
        let entry =
            sender.filter.upstream().table.find(argv.first()?).filter(|entry| WriteCommand::may_write(entry))?;
        let command = encoded(argv);
        let rules = sender.filter.rules_for_write(entry, &command, argv.len() as u32)?;
        match self.plan_with_rules(sender, rules, (entry, &command, argv.len() as u32), true)? {
            WritePlan::Observe(observation) => Some(observation),
            _ => None,
        }
    }

    fn plan_with_rules(
        &mut self,
        sender: &Sender<'_>,
        rules: &LockKeyRules,
        (entry, command, arg_count): (&CommandEntry, &[u8], u32),
        is_enclosed: bool,
    ) -> Option<WritePlan> {
        let command = WriteCommand::parse(entry, &sender.filter.upstream().acl_catalog, command, arg_count as usize)?;
        let callers = RefCell::new(&mut self.callers);
        let source = SessionSource {
            sender,
            rules,
            callers,
            follows_blocking_command: self.has_used_blocking_command,
            is_enclosed,
        };
        Some(sender.client.worker.lock_service().write_observer().plan(&source, sender.db(), &command))
    }

    /// Waits until the masters of the locks in `observation` have recovered. Returns `false` if the command is to be forwarded as it is: it
    /// only reads, or [may run without a recovery](Observation::may_run_without_recovery).
    pub async fn wait_for_recovery(&mut self, conn: &Connection, observation: &mut Observation) -> SerialResult<bool> {
        let mut service = self.callers(&conn.client, &conn.auth).as_service.clone();
        // A worker identifies a cluster's master when it first uses it. On a link for locks, that query could be sent behind one of
        // Lockgate's own writes, and a pause of writes would then hold back this read.
        if service.is_cluster() && (observation.is_read() || observation.may_only_read()) {
            service = conn.worker().admin_caller(conn.key().db);
        }
        let loss = match conn.while_connected(observation.wait_for_recovery(&service)).await? {
            Ok(()) => return Ok(!observation.is_read()),
            // The dedicated link may still work, and the write would then go unrecorded. An error would leave its transaction open.
            Err(error)
                if conn.dedicated().is_some()
                    && !observation.is_read()
                    && (matches!(error, StoreError::Call(_)) || !observation.may_run_without_recovery(&error)) =>
            {
                conn.client.output.close();
                return Err(SerialError::Disconnected);
            }
            Err(error)
                if (error.is_permanent_refusal() && observation.may_run_without_recovery(&error))
                    || conn.dedicated().is_some() =>
            {
                observation.give_up();
                return Ok(false);
            }
            Err(StoreError::Call(CallError::Unavailable(why) | CallError::Lost(why))) => ReplyLoss::NotSent(why.into()),
            Err(error) => ReplyLoss::Refused(format!("-{error}").as_bytes().into()),
        };
        Err(conn.client.output.error_for_loss(&loss).map_or(SerialError::Disconnected, SerialError::Reply))
    }

    /// Fails with the reply of an attempt that a freeze or a restart guard stops. Call it after [`Self::wait_for_recovery`]. A command
    /// that `is_enclosed` in another has no reply of its own.
    pub async fn admit(&mut self, conn: &Connection, observation: &mut Observation, is_enclosed: bool) -> SerialResult {
        if !observation.may_be_stopped() {
            return Ok(());
        }
        let callers = self.callers(&conn.client, &conn.auth).clone();
        let readers = AdmissionCallers { client: &callers.as_client, service: &callers.as_service };
        match conn.while_connected(Box::pin(observation.admit(readers, (!is_enclosed).then_some(callers.resp)))).await?
        {
            Ok(None) => Ok(()),
            Ok(Some(refusal)) => Err(SerialError::Reply(refusal)),
            Err(stop) => Err(SerialError::reply(stop)),
        }
    }
}

/// What the order of an observed command depends on. It outlives the observation, which is consumed when the command is sent.
pub struct ObservedEffect {
    kind: CommandKind,
    keys: SmallVec<u64, 2>,
}

impl ObservedEffect {
    pub fn of(observation: &Observation) -> ObservedEffect {
        let kind = match observation.lock_use() {
            _ if observation.is_read() => CommandKind::Data,
            _ if !observation.is_admitted() => CommandKind::Undecided,
            LockUse::Acquire => CommandKind::Acquire,
            LockUse::Release => CommandKind::Release,
            LockUse::Other => CommandKind::Lock,
            LockUse::Unknown => CommandKind::Undecided,
        };
        ObservedEffect { kind, keys: observation.key_hashes().collect() }
    }

    pub fn with_command<'a>(&'a self, db: Db, command: &'a [u8]) -> Effect<'a> {
        match self.kind {
            CommandKind::Data => Effect::OnData(db, command),
            kind => Effect::OnLocks(kind, &self.keys),
        }
    }
}

/// Sends `command` on a shared link between the reads of its keys. The client gets its reply after them.
pub fn send_observed(observation: Box<Observation>, command: &[u8], callers: &Rc<LockCallers>, ticket: Ticket<'_>) {
    let run = ticket.begin_run();
    let callers = callers.clone();
    ticket.send_with(command, move |link, command| send_between_reads(*observation, command, &callers, link, run));
}

fn send_between_reads(observation: Observation, command: &[u8], callers: &LockCallers, link: &Rc<Link>, run: ReplyRun) {
    let is_admitted = observation.is_admitted();
    let send = |sink: &_| if is_admitted { link.send_admitted(command, sink) } else { link.send(command, sink, 1) };
    if observation.is_read() {
        return send(&(Rc::new(run) as Rc<dyn ReplySink>));
    }
    let reply = Rc::new(WithheldReply::new(run, is_admitted));
    let sink: Rc<dyn ReplySink> = reply.clone();
    let withheld = reply.clone();
    observation.send(
        (&callers.as_service, link),
        || send(&sink),
        move || withheld.success(),
        move |loss| reply.settle(loss),
    );
}

/// Runs `forward` between the reads of `observations`. The client gets its reply after them. No replies may be pending.
pub async fn read_around(
    conn: &mut Connection,
    observations: Vec<Observation>,
    forward: impl AsyncFnOnce(&mut Connection) -> SerialResult,
) -> SerialResult {
    let writes = read_before(conn, observations).await?;
    let _delay = conn.client.output.delay_writes(DelayedOutput::Short);
    let outcome = async {
        forward(conn).await?;
        conn.drain_replies().await.map_err(SerialError::from)
    };
    let outcome = outcome.await;
    // The command may have run even if the client is gone.
    read_after(conn, writes).await?;
    outcome
}

/// Reads the keys of commands that are about to be sent on a dedicated link.
pub(super) async fn read_before(
    conn: &mut Connection,
    observations: Vec<Observation>,
) -> Result<Vec<SentWrite>, Disconnected> {
    // The link can outlive a switchover. The write would then run on the old master, and the reads would show the new one.
    if let Some(dedicated) = conn.dedicated_mut()
        && observations.iter().flat_map(Observation::epochs).any(|epoch| !dedicated.link.leads_to(epoch))
    {
        dedicated.prevent_reuse();
        conn.client.output.close();
        return Err(Disconnected);
    }
    let router = &conn.worker().router;
    conn.while_connected(join_all(observations.into_iter().map(|one| one.read_before(router)))).await
}

/// Reads and records the keys of commands whose replies are delayed in the client's output.
pub(super) async fn read_after(conn: &Connection, writes: Vec<SentWrite>) -> Result<(), Disconnected> {
    let router = &conn.worker().router;
    if join_all(writes.into_iter().map(|write| write.read_after(router))).await.contains(&false) {
        // The reply is in the client's output already, so only a lost connection can say that the outcome is unknown.
        conn.client.output.close();
        return Err(Disconnected);
    }
    Ok(())
}
