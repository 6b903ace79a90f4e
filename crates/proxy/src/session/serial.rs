//! Serial commands: those that run alone, because Lockgate answers them itself or they need a dedicated link first.
//!
//! A command that Lockgate handles itself waits for the reply to a blocking command before it. A `BCAST` invalidation can come between the
//! two replies, as if the client had waited.

use std::borrow::Cow;
use std::rc::Rc;

use super::auth::{
    AccountOutcome, UNAUTHENTICATED_LIMITS, authorize_reserved, authorize_serially, check_auth_required,
    forward_stateless, forward_stateless_with, handle_account_command, run_auth, run_hello, run_reset, run_select,
};
use super::backend::{Admission, Effect, SendCommand, Ticket, is_conditional_exec, is_write_command};
use super::client::{DelayedOutput, Prerequisite};
use super::commands::{
    RESERVED_CHANNEL_ERROR, answer_sentinel_discovery, flush_scripts, forward_serially_on_dedicated,
    handle_address_command, meet_prerequisite, record_cluster_command, record_library, redirect_cluster_client,
    reveals_server_addresses, run_client_command, run_command_introspection, run_deluser, run_info,
};
use super::locks::{
    LockCommandFilter, ObservedEffect, PauseOutcome, Route, Sender, read_around, route_quorum_command, send_observed,
    shadow_mode_sink, wait_out_client_pause,
};
use super::{Backend, Connection, DedicatedBackend, Disconnected, LockClient, SerialError, SerialResult};
use crate::clients::ExecutionPath;
use crate::wire::{
    OK_REPLY, as_byte_slices, build_frame, encoded, error_reply, parse_request_frame, split_args, with_crlf_endings,
};
use lockgate_acl::{AuthorizedFrame, Refusal};
use lockgate_engine::{Observation, WritePlan};
use lockgate_resp::commands::lock_args::LockRequest;
use lockgate_resp::commands::set_nx::SetNxSyntax;
use lockgate_resp::commands::{ArgDependent, DedicatedReason, Handling, LocalCommand};
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::error::ProtocolError;
use lockgate_resp::protocol::inline;
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_upstream::client_scripts::ScriptCommand;
use lockgate_upstream::cluster::slot_of_command;
use lockgate_upstream::connect::Identity;
use lockgate_upstream::link::ReplySink;

/// A command for tests that makes the session panic. With arguments, it gets a reply for each but the first.
#[cfg(feature = "testing")]
pub const PANIC_TEST_COMMAND: &[u8] = b"fault.for.a.test";

/// Runs the command at the front of the input. `parsed` is set for a `LOCK.*` command that the fast path has parsed and could not pipeline,
/// and `plan` for a write that it has planned.
pub async fn run_serially(
    conn: &mut Connection,
    locks: &mut LockClient,
    frame: RequestFrame,
    parsed: Option<Box<LockRequest>>,
    plan: Option<WritePlan>,
) -> SerialResult {
    conn.worker().task_budget.requests.consume_serial_command();
    let bytes = conn.input.take_command(frame.len);
    // The larger futures are boxed, so that a connection waiting for a lock does not reserve memory for them.
    let (mut command, frame) = match frame.is_multibulk {
        true => (Cow::Borrowed(&bytes[..]), frame),
        false => match Box::pin(inline_to_multibulk(conn, &bytes)).await? {
            Some((command, frame)) => (Cow::Owned(command), frame),
            None => return Ok(()),
        },
    };
    conn.info().record_command(&command[frame.name_range.clone()]);
    conn.info().count_commands(ExecutionPath::Serial, 1);
    conn.verify_failed_hello().await?;
    #[cfg(feature = "testing")]
    if command[frame.name_range.clone()] == *PANIC_TEST_COMMAND {
        assert!(frame.arg_count > 1, "panic requested by a test");
        (2..frame.arg_count).for_each(|_| conn.send_reply(OK_REPLY));
        return Ok(());
    }
    let db = conn.dedicated().map_or(conn.key().db, |dedicated| dedicated.effective_db(conn.key().db));
    let mut frame = match authorize_serially(conn, &command, frame, db).await? {
        Ok(frame) => frame,
        Err(refusal) => return Box::pin(reply_denied(conn, &refusal, &command)).await,
    };
    if frame.has_reserved_arg
        && let Some(refusal) = Box::pin(authorize_reserved(conn, &command)).await?
    {
        return Box::pin(reply_denied(conn, &refusal, &command)).await;
    }
    if conn.auth.account().is_some() {
        match Box::pin(handle_account_command(conn, &command, &command[frame.name_range.clone()])).await? {
            AccountOutcome::Handled => return Ok(()),
            AccountOutcome::NotHandled => {}
            AccountOutcome::Rewritten(rewritten) => {
                let Some(parsed) = parse_request_frame(&rewritten) else { return Ok(()) };
                (command, frame) = (Cow::Owned(rewritten), frame.with_frame(parsed));
            }
        }
    }
    record_cluster_command(conn, &command[frame.name_range.clone()]);
    if conn.client.is_redirected() && Box::pin(redirect_cluster_client(conn, &command, &frame)).await? {
        return Ok(());
    }
    let prerequisite = meet_prerequisite(conn, &command[frame.name_range.clone()], &command).await?;
    let outcome = match parsed {
        Some(parsed) => Box::pin(run_local_command(conn, locks, LocalCommand::Lock, &command, Some(parsed))).await,
        None => match route_serial_command(conn, locks, &command, &frame, plan).await {
            // The commands behind it would run in the wrong database, or outside their transaction, if the upstream returned.
            Err(SerialError::Unavailable(_))
                if !conn.input.buffered().is_empty() && governs_later_commands(&command[frame.name_range.clone()]) =>
            {
                Err(SerialError::Close(Vec::new()))
            }
            outcome => outcome,
        },
    };
    // The command may have waited for a restart, which concerns only the connections that were bound before it.
    if outcome.is_ok() && prerequisite == Prerequisite::Binding {
        conn.info().bind_to_servers();
    }
    outcome
}

fn governs_later_commands(name: &[u8]) -> bool {
    ["multi", "watch", "select"].iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Runs an authorized command with the first handler that takes it: locks, address hiding, quorum, or plain forwarding.
async fn route_serial_command(
    conn: &mut Connection,
    locks: &mut LockClient,
    command: &[u8],
    frame: &AuthorizedFrame,
    plan: Option<WritePlan>,
) -> SerialResult {
    let name = &command[frame.name_range.clone()];
    let upstream = conn.worker().links().upstream_info();
    if conn.worker().shared.unsent_subscriptions.must_wait(command) {
        conn.while_connected(Box::pin(conn.worker().shared.unsent_subscriptions.wait_for_earlier(command))).await?;
    }
    conn.client.record_writes(command, frame);
    record_library(&conn.client, name, command);
    conn.client.mark_servers_used();
    if conn.key().identity == Identity::Unauthenticated
        && Box::pin(answer_sentinel_discovery(conn, name, command)).await?
    {
        return Ok(());
    }
    let filter = LockCommandFilter::new(conn.worker(), &conn.auth);
    let set_nx = filter.find_set_nx(&upstream.table, command, frame);
    match &set_nx {
        Some(found) if found.is_shadow_mode => conn.await_state_changes().await?,
        Some(found) if Box::pin(locks.intercept_set_nx(conn, command, found)).await? => return Ok(()),
        _ => {}
    }
    let plan = plan.unwrap_or_else(|| {
        let sender = Sender { client: &conn.client, auth: &conn.auth, filter: &filter, dedicated: conn.dedicated() };
        locks.plan_write(&sender, upstream.table.find(name), command, frame.arg_count)
    });
    let serial =
        SerialCommand { bytes: command, frame, filter: &filter, effect: Effect::OnData(conn.key().db, command) };
    match plan {
        WritePlan::RunSerially(call)
            if !frame.has_non_crlf_ending && Box::pin(locks.run_lock_script(conn, command, &call)).await? =>
        {
            return Ok(());
        }
        WritePlan::Observe(observation) => return Box::pin(forward_observed(conn, locks, serial, observation)).await,
        _ => {}
    }
    if is_conditional_exec(name, frame) {
        let sender = Sender { client: &conn.client, auth: &conn.auth, filter: &filter, dedicated: conn.dedicated() };
        let reads = locks.plan_conditions(&sender, command);
        if let Some(queued) = conn.dedicated_mut().and_then(DedicatedBackend::queued_writes) {
            reads.into_iter().for_each(|read| queued.add(read, 0));
        }
    }
    if conn.dedicated().is_some_and(|dedicated| dedicated.is_observed_exec(name)) {
        return Box::pin(exec_observed(conn, locks, serial)).await;
    }
    let worker = conn.worker().clone();
    let caller = (conn.info().id, conn.key().db);
    // Shadow mode observes replies only on shared links.
    let send = &mut |ticket: Ticket<'_>| match &set_nx {
        Some(found) if found.is_shadow_mode => {
            let sink = shadow_mode_sink((&worker, ticket.begin_run()), caller, found.rule, &found.args);
            ticket.send_with(command, move |link, command| link.send(command, &sink, 1));
        }
        _ => ticket.forward(command, 1),
    };
    forward(conn, locks, serial, send).await
}

/// An authorized command that Lockgate does not execute as a lock call.
#[derive(Clone, Copy)]
struct SerialCommand<'a> {
    bytes: &'a [u8],
    frame: &'a AuthorizedFrame,
    filter: &'a LockCommandFilter,
    effect: Effect<'a>,
}

/// Forwards a write that concerns a lock, once the lock's master has recovered.
async fn forward_observed(
    conn: &mut Connection,
    locks: &mut LockClient,
    command: SerialCommand<'_>,
    mut observation: Box<Observation>,
) -> SerialResult {
    let send_unchanged = &mut |ticket: Ticket<'_>| ticket.forward(command.bytes, 1);
    if let Some(queued) = conn.dedicated_mut().and_then(DedicatedBackend::queued_writes) {
        queued.add(*observation, command.bytes.len());
        return forward(conn, locks, command, send_unchanged).await;
    }
    conn.drain_replies().await?;
    // The upstream refuses such a client's write at once, even during a `CLIENT PAUSE` that would block the reads around it.
    if conn.dedicated().is_some_and(|dedicated| dedicated.modes().is_pubsub_only() || dedicated.modes().is_monitor) {
        observation.give_up();
        return forward(conn, locks, command, send_unchanged).await;
    }
    let is_write = !observation.is_read() && (!observation.may_only_read() || is_script_without_flags(command.bytes));
    let may_be_denied = is_write && conn.dedicated().is_none_or(DedicatedBackend::may_answer_locally);
    if may_be_denied && wait_out_client_pause(conn, command.bytes).await? == PauseOutcome::Denied {
        return Ok(());
    }
    let waiting_since = tokio::time::Instant::now();
    let is_observed = locks.wait_for_recovery(conn, &mut observation).await?;
    locks.admit(conn, &mut observation, false).await?;
    let observed = ObservedEffect::of(&observation);
    let command = SerialCommand { effect: observed.with_command(conn.key().db, command.bytes), ..command };
    if !is_observed {
        let send_admitted = &mut |ticket: Ticket<'_>| {
            let sink: Rc<dyn ReplySink> = Rc::new(ticket.begin_run());
            ticket.send_with(command.bytes, move |link, command| link.send_admitted(command, &sink));
        };
        let is_admitted_read = observation.is_read() && observation.is_admitted();
        return forward(conn, locks, command, if is_admitted_read { send_admitted } else { send_unchanged }).await;
    }
    if observation.is_attempt_held_back_since(waiting_since) && conn.client.output.close_if_client_left() {
        return Err(SerialError::Disconnected);
    }
    let is_paused = conn.worker().shared.client_pause.are_writes_paused();
    if conn.dedicated().is_some() || is_paused || command.frame.has_non_crlf_ending || !observation.can_be_pipelined() {
        return read_around(conn, vec![*observation], async |conn| forward(conn, locks, command, send_unchanged).await)
            .await;
    }
    let callers = locks.callers(&conn.client, &conn.auth).clone();
    let mut observation = Some(observation);
    let send = &mut |ticket: Ticket<'_>| {
        if let Some(observation) = observation.take() {
            send_observed(observation, command.bytes, &callers, ticket);
        }
    };
    forward(conn, locks, command, send).await?;
    // A command that needs a link of its own has not been sent between its reads.
    observation.inspect(|unused| unused.give_up());
    Ok(())
}

/// Redis counts such a script as a write, whatever it does.
fn is_script_without_flags(command: &[u8]) -> bool {
    let mut args = args(command);
    args.next().is_some_and(|name| name.eq_ignore_ascii_case(b"eval"))
        && args.next().is_some_and(|text| !text.starts_with(b"#!"))
}

/// Sends the last part of a streamed write that concerns a lock. The upstream runs the command only then.
pub async fn finish_streamed_write(
    conn: &mut Connection,
    locks: &mut LockClient,
    frame: &RequestFrame,
    mut observation: Box<Observation>,
) -> SerialResult {
    let last_part = conn.input.take_command(frame.len);
    // Only a closed connection keeps the upstream from waiting for the rest.
    let is_observed = locks.wait_for_recovery(conn, &mut observation).await.map_err(|_| SerialError::Disconnected)?;
    locks.admit(conn, &mut observation, true).await.map_err(|_| SerialError::Disconnected)?;
    conn.drain_replies().await?;
    let finish = async |conn: &mut Connection| {
        conn.dedicated_mut().map(|dedicated| dedicated.finish_streaming(&last_part));
        Ok(())
    };
    if is_observed { read_around(conn, vec![*observation], finish).await } else { finish(conn).await }
}

/// Runs the `EXEC` of a transaction with commands that concern locks.
async fn exec_observed(conn: &mut Connection, locks: &mut LockClient, command: SerialCommand<'_>) -> SerialResult {
    // Writing to a client that has sent its transaction and gone would end the session before `EXEC`.
    let is_blocked = conn.dedicated().is_some_and(|dedicated| dedicated.state.has_blocking_command());
    let _delay = (!is_blocked).then(|| conn.client.output.delay_writes(DelayedOutput::Short));
    conn.drain_replies().await?;
    let queued = conn
        .dedicated_mut()
        .and_then(DedicatedBackend::queued_writes)
        .map(|writes| std::mem::take(&mut writes.observations));
    // An aborted transaction writes nothing. Its reads could be paused, or name a database that does not exist.
    let is_aborted = conn.dedicated().is_some_and(|dedicated| dedicated.state.transaction.is_aborted);
    let mut observations = Vec::new();
    for mut observation in queued.unwrap_or_default() {
        if is_aborted {
            observation.give_up();
        } else if locks.wait_for_recovery(conn, &mut observation).await? {
            // An error would leave the transaction open.
            locks.admit(conn, &mut observation, true).await.map_err(|_| SerialError::Disconnected)?;
            observations.push(observation);
        }
    }
    let send = &mut |ticket: Ticket<'_>| ticket.forward(command.bytes, 1);
    read_around(conn, observations, async |conn| forward(conn, locks, command, send).await).await
}

/// Hides addresses, asks the quorum, or else forwards `command` on the link that it needs. `send` puts it on a shared link.
async fn forward(
    conn: &mut Connection,
    locks: &mut LockClient,
    SerialCommand { bytes: command, frame, filter, effect }: SerialCommand<'_>,
    send: &mut SendCommand<'_>,
) -> SerialResult {
    let name = &command[frame.name_range.clone()];
    let table = &filter.upstream().table;
    if (reveals_server_addresses(name) && Box::pin(handle_address_command(conn, name, command)).await?)
        || (filter.is_quorum() && Box::pin(route_quorum_command(conn, locks, filter, command)).await?)
        || (conn.dedicated().is_some() && Box::pin(forward_serially_on_dedicated(conn, command, frame)).await?)
    {
        return Ok(());
    }
    let handling = match filter.route(table.find(name), command, frame) {
        Route::SetNx(found) if matches!(found.args.syntax, SetNxSyntax::Script(_)) => Handling::Script,
        Route::SetNx(_) => Handling::Shared,
        Route::Quorum(handling) | Route::Other(handling) => handling,
    };
    // A command that `CLIENT PAUSE` blocks would block every other session on a shared link.
    let is_paused = conn.dedicated().is_none()
        && conn.worker().shared.client_pause.are_writes_paused()
        && is_write_command(table, name);
    let reason = match handling {
        Handling::Disconnect => return Err(SerialError::Disconnected),
        Handling::Local(local) if frame.has_non_crlf_ending => {
            return Box::pin(run_local_command(conn, locks, local, &with_crlf_endings(command), None)).await;
        }
        Handling::Local(local) => return Box::pin(run_local_command(conn, locks, local, command, None)).await,
        Handling::Dedicated(reason) => reason,
        _ if is_paused => DedicatedReason::Blocking,
        // The upstream may close the connection for a line end other than CR LF, so the command must not use a shared link.
        _ if frame.has_non_crlf_ending => DedicatedReason::Unknown,
        _ => return Box::pin(run_on_shared_link(conn, handling, (command, effect), send)).await,
    };
    locks.has_used_blocking_command |= handling == Handling::Dedicated(DedicatedReason::Blocking);
    match handling {
        Handling::Dedicated(DedicatedReason::Subscribe) => Box::pin(subscribe(conn, command, frame)).await,
        _ => Box::pin(run_on_dedicated_link(conn, reason, command, frame)).await,
    }
}

/// Like [`run_on_dedicated_link`], and keeps other clients' later messages from reaching the upstream first.
async fn subscribe(conn: &mut Connection, command: &[u8], frame: &AuthorizedFrame) -> SerialResult {
    conn.drain_replies().await?;
    let shared = conn.worker().shared.clone();
    let _unsent = shared.unsent_subscriptions.enter(command);
    conn.require_dedicated_link(DedicatedReason::Subscribe).await?;
    forward_serially_on_dedicated(conn, command, frame).await?;
    // In a cluster, only the reply shows that the subscription has reached a server.
    conn.drain_replies().await?;
    conn.worker().links().dedicated.open_spare(conn.key());
    Ok(())
}

/// Converts an inline command to multibulk form. Returns `None` if the line is empty or has already been handled.
async fn inline_to_multibulk(conn: &mut Connection, line: &[u8]) -> SerialResult<Option<(Vec<u8>, RequestFrame)>> {
    let argv = match inline::split_inline_command(line) {
        Ok(argv) if argv.is_empty() => {
            conn.client.output.answer_silently();
            return Ok(None);
        }
        Ok(argv) => argv,
        Err(error) => return Ok(close_with_protocol_error(conn, error).await.map(|()| None)?),
    };
    // Forward the line unchanged: as a multibulk it would exceed the unauthenticated limits and get a different error.
    if conn.auth.needs_upstream_login() && exceeds_unauthenticated_limits(&argv) {
        return forward_stateless(conn, line).await.map(|()| None);
    }
    let command = encoded(&as_byte_slices(&argv));
    Ok(parse_request_frame(&command).map(|frame| (command, frame)))
}

/// Whether a command that needs authentication exceeds the multibulk limits for unauthenticated clients.
fn exceeds_unauthenticated_limits(argv: &[Vec<u8>]) -> bool {
    let needs_no_auth = |name: &Vec<u8>| {
        ["auth", "hello", "quit", "reset"].iter().any(|open| name.eq_ignore_ascii_case(open.as_bytes()))
    };
    let exceeds = argv.len() as u64 > UNAUTHENTICATED_LIMITS.args_max
        || argv.iter().any(|arg| arg.len() as u64 > UNAUTHENTICATED_LIMITS.bulk_max_bytes);
    exceeds && !argv.first().is_some_and(needs_no_auth)
}

/// Reports a protocol error as Redis does, and closes the connection.
pub async fn close_with_protocol_error(conn: &mut Connection, error: ProtocolError) -> Result<(), Disconnected> {
    conn.drain_replies().await?;
    tracing::debug!(client = conn.info().id, %error, "protocol error");
    conn.reply_and_close(&build_frame(|out| error.encode(out))).await
}

/// Replies to a denied command in pipeline order. An open transaction is aborted.
async fn reply_denied(conn: &mut Connection, refusal: &Refusal, command: &[u8]) -> SerialResult {
    conn.await_state_changes().await?;
    conn.auth.log_denial(refusal, conn.dedicated().is_some_and(|dedicated| dedicated.state.is_multi), command);
    let Some(dedicated) = conn.dedicated_mut() else {
        conn.drain_replies().await?;
        return Err(SerialError::Reply(error_reply(&refusal.error_text)));
    };
    dedicated.deny_by_acl(refusal, command);
    Ok(())
}

async fn run_on_shared_link(
    conn: &mut Connection,
    handling: Handling,
    (command, effect): (&[u8], Effect<'_>),
    send: &mut SendCommand<'_>,
) -> SerialResult {
    match handling {
        Handling::ByArgs(ArgDependent::AnyMaster) => {
            conn.drain_replies().await?;
            let reply = conn.call_upstream(command.to_vec()).await?;
            conn.send_reply(&reply);
            return Ok(());
        }
        Handling::Shared if ScriptCommand::parse(command) == Some(ScriptCommand::Flush) => {
            return Box::pin(flush_scripts(conn, command)).await;
        }
        Handling::Script => {
            conn.drain_replies().await?;
            if let Backend::Shared(links) = &mut conn.backend {
                let lane = Admission::new(links, &conn.client).poll_script_lane();
                assert!(lane.is_ready(), "no replies are pending");
            }
        }
        _ => {}
    }
    forward_stateless_with(conn, (command, effect), send).await
}

async fn run_on_dedicated_link(
    conn: &mut Connection,
    reason: DedicatedReason,
    command: &[u8],
    frame: &AuthorizedFrame,
) -> SerialResult {
    // Commands such as `SCRIPT KILL` use a separate link without `SELECT`, which a busy server would reject.
    if reason == DedicatedReason::Kill {
        conn.worker().registry().count_dedicated_link(reason);
        let reply = conn.run_admin_command(command).await?;
        conn.send_reply(&reply);
        return Ok(());
    }
    let links = conn.worker().links();
    let blocks_in_cluster = reason == DedicatedReason::Blocking && links.cluster().is_some();
    let slot = blocks_in_cluster.then(|| slot_of_command(&links.upstream_info(), command, frame)).flatten();
    conn.acquire_dedicated_link(reason, slot).await?.map_err(|error| SerialError::no_dedicated_link(reason, error))?;
    // Only this link may have shown the node that the master has changed.
    if reason == DedicatedReason::Wait && conn.client.may_have_lost_writes() {
        return Err(SerialError::Close(Vec::new()));
    }
    forward_serially_on_dedicated(conn, command, frame).await.map(drop)
}

async fn run_local_command(
    conn: &mut Connection,
    locks: &mut LockClient,
    local: LocalCommand,
    command: &[u8],
    parsed: Option<Box<LockRequest>>,
) -> SerialResult {
    use LocalCommand::{Auth, Client, Command, DeleteUsers, Hello, Info, Lock, Quit, ReservedChannel, Reset, Select};
    conn.drain_replies().await?;
    let args = split_args(command);
    if !matches!(local, Auth | Hello | Reset | Quit) {
        check_auth_required(conn).await?;
    }
    let outcome = match local {
        Quit => return Ok(Box::pin(conn.reply_and_close(OK_REPLY)).await?),
        Reset => return Box::pin(run_reset(conn, &args)).await,
        Hello => return Box::pin(run_hello(conn, command, &args)).await,
        Auth => return Box::pin(run_auth(conn, command, &args)).await,
        Select => return Box::pin(run_select(conn, command, &args)).await,
        Client => return Box::pin(run_client_command(conn, command, &args)).await,
        Command => Box::pin(run_command_introspection(conn, command, &args)).await,
        Info => Box::pin(run_info(conn, command)).await,
        DeleteUsers => Box::pin(run_deluser(conn, command, &args)).await,
        Lock | ReservedChannel if conn.auth.must_authenticate() => {
            Err(SerialError::reply("NOAUTH Authentication required."))
        }
        Lock => match parsed.map_or_else(|| LockRequest::parse(&args), |request| Ok(*request)) {
            Ok(request) => Box::pin(locks.run_command(conn, command, args[0], request)).await,
            Err(line) => Err(SerialError::reply(line)),
        },
        ReservedChannel => Err(SerialError::reply(RESERVED_CHANNEL_ERROR)),
    };
    if let Some(dedicated) = conn.dedicated_mut() {
        dedicated.consume_client_caching();
    }
    outcome
}
