//! The `CLIENT` command. Subcommands about clients are answered from Lockgate's registry once the upstream has accepted a stand-in. Those
//! that change connection state use a dedicated link. The rest are forwarded.

use std::sync::Arc;

use super::maint_notifications::MaintNotifications;
use super::stand_ins::tracking_entry;
use super::transaction::{CommandEffect, StateChange};
use super::{Disconnected, Session};
use crate::client_list::{self, Filters, ListEntry};
use crate::registry::{ClientInfo, ControlRequest};
use lockgate_core::domain::Resp;
use lockgate_core::testing::injected_bug;
use lockgate_resp::commands::client::{ClientSubcommand, parse_integer, truncate_name};
use lockgate_resp::commands::{ConnectionEffect, DedicatedReason, client_effect};
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::{self, Value, decode};
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_resp::protocol::unavailable;
use lockgate_upstream::call::Caller;

/// A longer pause overflows the server's clock when added to the current time, so it ends immediately.
const PAUSE_MAX_MS: u64 = i64::MAX as u64 - (1 << 44);

/// The result of a locally executed `CLIENT` command.
pub(super) struct ClientOutcome {
    pub reply: Vec<u8>,
    /// The client killed its own connection, which is closed after the reply.
    pub closes_connection: bool,
}

/// Whether a `CLIENT TRACKING` command can be forwarded.
pub(super) enum TrackingRedirect {
    /// There is no redirect, or the target client was given the chance to acquire a dedicated link.
    Ready,
    /// The command is rejected with this reply.
    Refused(Vec<u8>),
    /// The upstream is unavailable, and the client has been notified.
    Unavailable,
}

impl From<Vec<u8>> for ClientOutcome {
    fn from(reply: Vec<u8>) -> Self {
        ClientOutcome { reply, closes_connection: false }
    }
}

impl Session {
    pub(super) async fn client_command(
        &mut self,
        command: &[u8],
        frame: &RequestFrame,
        args: &[&[u8]],
    ) -> Result<(), Disconnected> {
        let Some(subcommand) = args.get(1).map(|arg| arg.to_ascii_lowercase()) else {
            return self.forward_stateless(command).await;
        };
        self.client_info().record_command(&[b"client|", &*subcommand].concat());
        if let Some(call) = ClientSubcommand::parse(args) {
            let Some(upstream_reply) = self.run_stand_in(call.encode_probe(args)).await? else { return Ok(()) };
            let outcome = self.execute_client_call(call, upstream_reply).await?;
            if outcome.closes_connection && !self.replies_enabled() {
                return self.wait_for_client_close().await;
            }
            self.send_reply(&outcome.reply);
            if outcome.closes_connection {
                self.flush_output().await?;
                return Err(Disconnected);
            }
            return Ok(());
        }
        match subcommand.as_slice() {
            b"maint_notifications" => {
                // An upstream that accepted this would redirect clients past Lockgate.
                self.maint_notifications = MaintNotifications::parse(&args[2..]);
                let arg = String::from_utf8_lossy(args[1]);
                self.send_reply_line(&format!("-ERR unknown subcommand '{arg}'. Try CLIENT HELP."));
                Ok(())
            }
            b"reply" => self.client_reply(command, args).await,
            b"tracking" | b"no-evict" | b"no-touch" | b"caching" | b"import-source" => {
                self.forward_client_setting(command, frame, args).await
            }
            _ => self.forward_stateless(command).await,
        }
    }

    /// Sends a stand-in on the link that the real command would use, and returns the reply. Returns `None` if the upstream is unavailable
    /// and the client has been notified.
    async fn run_stand_in(&mut self, request: Vec<u8>) -> Result<Option<Vec<u8>>, Disconnected> {
        if self.dedicated.as_ref().is_some_and(|dedicated| dedicated.accepts_internal_commands()) {
            return self.call_on_dedicated(&request).await.map(Some);
        }
        match self.call_upstream(request).await? {
            Ok(reply) => Ok(Some(reply)),
            Err(error) => {
                self.report_call_error(&error).await?;
                Ok(None)
            }
        }
    }

    /// Executes `call` locally if `upstream_reply`, the reply to its stand-in, shows success. Otherwise returns that reply.
    pub(super) async fn execute_client_call(
        &mut self,
        call: ClientSubcommand<'_>,
        upstream_reply: Vec<u8>,
    ) -> Result<ClientOutcome, Disconnected> {
        if !call.is_accepted(&upstream_reply)
            && !(injected_bug("apply-rejected-client-pause") && matches!(call, ClientSubcommand::Pause { .. }))
            && !(injected_bug("apply-rejected-client-kill") && matches!(call, ClientSubcommand::Kill(_)))
        {
            return Ok(upstream_reply.into());
        }
        let mut out = Vec::new();
        match call {
            ClientSubcommand::Id => frame::integer(self.client_info().id as i64, &mut out),
            ClientSubcommand::GetName => {
                let name = self.client_info().profile().name.clone();
                match name.is_empty() {
                    true => frame::null(self.resp(), &mut out),
                    false => frame::bulk(&name, &mut out),
                }
            }
            ClientSubcommand::SetName(name) => {
                self.client_info().profile().name = truncate_name(name).to_vec();
                out = upstream_reply;
            }
            ClientSubcommand::SetInfo(field, value) => {
                self.set_info(field, value);
                out = upstream_reply;
            }
            ClientSubcommand::Capa(argv) => {
                let can_redirect = argv.iter().any(|arg| arg.eq_ignore_ascii_case(b"redirect"));
                self.client_info().profile().can_redirect |= can_redirect;
                out = upstream_reply;
            }
            ClientSubcommand::Info => match decode(&upstream_reply) {
                Ok(Value::Bulk(line)) => {
                    encode_text(self.resp(), &client_list::merge_client_line(self.client_info(), line), &mut out)
                }
                _ => out = upstream_reply,
            },
            ClientSubcommand::List(filters) => {
                return self.client_list_reply(filters, &upstream_reply).await.map(ClientOutcome::from);
            }
            ClientSubcommand::GetRedir | ClientSubcommand::TrackingInfo => {
                out = self.rewrite_redirect_id(upstream_reply)
            }
            ClientSubcommand::Kill(filters) => return self.client_kill(filters).await,
            ClientSubcommand::Unblock { id, with_error } => {
                return self.client_unblock(id, with_error).await.map(ClientOutcome::from);
            }
            ClientSubcommand::Pause { ms, pauses_reads: is_of_all } => {
                if ms <= PAUSE_MAX_MS {
                    self.worker.registry().pause(ms, is_of_all);
                }
                out = upstream_reply;
            }
            ClientSubcommand::Unpause => {
                self.worker.registry().unpause();
                out = upstream_reply;
            }
        }
        Ok(out.into())
    }

    fn set_info(&self, field: &[u8], value: &[u8]) {
        let mut profile = self.client_info().profile();
        match field.to_ascii_lowercase().as_slice() {
            b"lib-name" => profile.lib_name = truncate_name(value).to_vec(),
            b"lib-ver" => profile.lib_ver = truncate_name(value).to_vec(),
            // Ignore unknown fields: a newer upstream would store them on the link, where the next session would see them.
            _ => {}
        }
    }

    /// Builds the reply to `CLIENT LIST`. `listed` is the upstream's reply to the stand-in.
    async fn client_list_reply(&mut self, filters: &[&[u8]], listed: &[u8]) -> Result<Vec<u8>, Disconnected> {
        let registry = self.worker.registry().clone();
        let mut out = Vec::new();
        if let Ok(Value::Bulk(lines)) = decode(listed)
            && let Some(names) = client_list::parse_field_names(lines)
        {
            registry.set_list_fields(names);
        } else if registry.list_fields().is_none() {
            // The reply was empty, so list all clients to learn the field names. That needs no further permission.
            let mut all = Vec::new();
            encode_command(&[&b"CLIENT"[..], b"LIST"], &mut all);
            if let Ok(lines) = self.call_upstream(all).await?
                && let Ok(Value::Bulk(lines)) = decode(&lines)
                && let Some(names) = client_list::parse_field_names(lines)
            {
                registry.set_list_fields(names);
            }
        }
        let fields = registry.list_fields();
        let merges_id_filters = merges_id_filters(fields.as_deref());
        let filters = match Filters::parse(filters, self.client_info().id, false, merges_id_filters) {
            Ok(filters) => filters,
            Err(line) => {
                frame::error(line, &mut out);
                return Ok(out);
            }
        };
        let mut client_infos: Vec<_> = match filters.only_ids().filter(|_| !merges_id_filters) {
            Some(ids) => ids.filter_map(|id| registry.find(id)).collect(),
            None => registry.all(),
        };
        // Clients that are being killed are omitted.
        client_infos.retain(|client_info| client_info.pending_control_request() != ControlRequest::Kill);
        let mut clients = self.fetch_link_details(client_infos).await?;
        self.adjust_listing_for_exec(&mut clients, &filters, listed);
        let mut lines = Vec::new();
        for client in clients.iter().filter(|client| filters.matches(client)) {
            client.write_line(fields.as_deref(), &mut lines);
        }
        encode_text(self.resp(), &lines, &mut out);
        Ok(out)
    }

    /// Inside `EXEC`, shows this client's link as the upstream listed it when the command ran.
    fn adjust_listing_for_exec(&self, clients: &mut Vec<ListEntry>, filters: &Filters, listed: &[u8]) {
        let Some(dedicated) = self.dedicated.as_ref().filter(|dedicated| dedicated.state.due_command().is_some())
        else {
            return;
        };
        let Ok(Value::Bulk(lines)) = decode(listed) else { return };
        let is_self = |client: &ListEntry| client.client_info().id == dedicated.client_id;
        match client_list::find_line(lines, dedicated.link.upstream_id()) {
            Some(line) => {
                clients.iter_mut().filter(|client| is_self(client)).for_each(|client| client.set_link_line(line))
            }
            // The upstream could evaluate all filters, and they excluded this link.
            None if filters.depends_only_on_link() => clients.retain(|client| !is_self(client)),
            // A filter on data that only Lockgate has, such as the name, kept the upstream from listing the link.
            None => clients.iter_mut().filter(|client| is_self(client)).for_each(|client| {
                client.set_queued_count(
                    u64::from(dedicated.state.exec_command_count()) + dedicated.state.current_marker_count(),
                )
            }),
        }
    }

    /// Combines each client's record with the upstream's listing of its dedicated link. The caller has checked the permission.
    async fn fetch_link_details(&mut self, client_infos: Vec<Arc<ClientInfo>>) -> Result<Vec<ListEntry>, Disconnected> {
        let clients: Vec<_> = client_infos
            .into_iter()
            .map(|client_info| (client_info.upstream_id(), client_info))
            .map(|(id, client_info)| (client_info, id))
            .collect();
        let numbers: Vec<String> =
            clients.iter().map(|(_, id)| id).filter(|id| **id != 0).map(u64::to_string).collect();
        if numbers.is_empty() {
            return Ok(clients.into_iter().map(|(client_info, _)| ListEntry::without_link(client_info)).collect());
        }
        let mut argv: Vec<&[u8]> = vec![b"CLIENT", b"LIST", b"ID"];
        argv.extend(numbers.iter().map(|number| number.as_bytes()));
        let mut request = Vec::new();
        encode_command(&argv, &mut request);
        let links = self.worker.links();
        let listed = self
            .while_connected(links.caller(&links.service_pool(links.default_db())).call(request))
            .await?
            .unwrap_or_default();
        let lines = match decode(&listed) {
            Ok(Value::Bulk(lines)) => lines,
            // Lockgate's account may not list clients, so only local data is used.
            _ => b"",
        };
        Ok(ListEntry::with_links(clients, lines))
    }

    /// Replaces the upstream's client ID of the `REDIRECT` target in `reply` with Lockgate's.
    fn rewrite_redirect_id(&self, reply: Vec<u8>) -> Vec<u8> {
        const FIELD: &[u8] = b"redirect\r\n:";
        let number = match reply.first() {
            Some(b':') => 1,
            _ => match memchr::memmem::find(&reply, FIELD) {
                Some(at) => at + FIELD.len(),
                None => return reply,
            },
        };
        let Some(len) = memchr::memchr(b'\r', &reply[number..]) else { return reply };
        let upstream_id =
            parse_integer(&reply[number..number + len]).and_then(|id| u64::try_from(id).ok()).filter(|id| *id > 0);
        let Some(upstream_id) = upstream_id else { return reply };
        let requested_id = self.dedicated.as_ref().and_then(|dedicated| dedicated.state.redirect());
        let id = requested_id.or_else(|| self.worker.registry().find_by_link(upstream_id)).unwrap_or(upstream_id);
        [&reply[..number], id.to_string().as_bytes(), &reply[number + len..]].concat()
    }

    /// Forwards `CLIENT TRACKING` and similar settings on a dedicated link, which keeps their state.
    async fn forward_client_setting(
        &mut self,
        command: &[u8],
        frame: &RequestFrame,
        args: &[&[u8]],
    ) -> Result<(), Disconnected> {
        let effect = client_effect(args);
        let changes_nothing = matches!(effect, ConnectionEffect::TrackingOff | ConnectionEffect::None);
        if self.dedicated.is_none() && changes_nothing {
            return self.forward_isolated(command).await;
        }
        match self.prepare_redirect(args).await? {
            TrackingRedirect::Ready => {}
            TrackingRedirect::Refused(reply) => {
                self.send_reply(&reply);
                return Ok(());
            }
            TrackingRedirect::Unavailable => return Ok(()),
        }
        let redirected = match self.redirect_target(args) {
            Ok(redirected) => redirected,
            Err(error) => {
                self.send_reply_line(&error);
                return Ok(());
            }
        };
        let reason = match effect {
            ConnectionEffect::TrackingOn => DedicatedReason::Tracking,
            _ => DedicatedReason::ClientFlags,
        };
        if let Err(error) = self.acquire_dedicated(reason).await? {
            return self.report_dedicated_error_for(reason, &error).await;
        }
        debug_assert!(frame.args > 0);
        if let Some(dedicated) = self.dedicated.as_mut() {
            let (target, command) = match &redirected {
                Some((target, command)) => (Some(*target), command.as_slice()),
                None => (None, command),
            };
            let entry = match effect {
                ConnectionEffect::TrackingOn | ConnectionEffect::TrackingOff => tracking_entry(args, target),
                ConnectionEffect::SetFlag => CommandEffect::StateChange(StateChange::Flag),
                ConnectionEffect::PermanentState => CommandEffect::StateChange(StateChange::StickyFlag),
                _ => CommandEffect::Plain,
            };
            match args[1].eq_ignore_ascii_case(b"caching") {
                true => dedicated.forward_caching(command),
                false => dedicated.forward_entry(command, entry),
            }
        }
        Ok(())
    }

    /// Checks that this client may use `CLIENT TRACKING … REDIRECT id`, and waits for the target to acquire a dedicated link that the
    /// upstream can redirect to.
    pub(super) async fn prepare_redirect(&mut self, args: &[&[u8]]) -> Result<TrackingRedirect, Disconnected> {
        const UNKNOWN_REDIRECT_ERROR: &[u8] = b"-ERR The client ID you want redirect to does not exist";
        let Some((request, id)) = redirect_stand_in(args) else { return Ok(TrackingRedirect::Ready) };
        let Some(upstream_reply) = self.run_stand_in(request).await? else { return Ok(TrackingRedirect::Unavailable) };
        if !upstream_reply.starts_with(UNKNOWN_REDIRECT_ERROR) {
            return Ok(TrackingRedirect::Refused(upstream_reply));
        }
        let Some(client_info) = self.worker.registry().find(id) else {
            return Ok(TrackingRedirect::Refused(upstream_reply));
        };
        if client_info.id == self.client_info().id && self.acquire_dedicated(DedicatedReason::Tracking).await?.is_err()
        {
            return Ok(TrackingRedirect::Ready);
        }
        client_info.require_dedicated_link();
        let limit = self.worker.links().settings().connect_timeout;
        // After a timeout, `redirect_target` reports the missing link.
        let _ = self.while_connected(tokio::time::timeout(limit, client_info.wait_for_link())).await?;
        Ok(TrackingRedirect::Ready)
    }

    /// Translates the ID in `CLIENT TRACKING … REDIRECT id` to the upstream's. Returns Lockgate's ID and the rewritten command.
    pub(super) fn redirect_target(&self, args: &[&[u8]]) -> Result<Option<(u64, Vec<u8>)>, String> {
        let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"redirect"));
        let Some((at, id)) = at.and_then(|at| Some((at + 1, args.get(at + 1)?))) else { return Ok(None) };
        let Some(id) = std::str::from_utf8(id).ok().and_then(|id| id.parse().ok()) else { return Ok(None) };
        let missing = "-ERR The client ID you want redirect to does not exist";
        let client_info = self.worker.registry().find(id).ok_or(missing)?;
        if client_info.upstream_id() != 0 {
            client_info.require_dedicated_link();
        }
        let upstream = client_info.upstream_id();
        if upstream == 0 {
            return Err(format!(
                "-{}",
                unavailable::error_line(
                    "the redirect target has no dedicated upstream link; try again, or raise links.own_max"
                )
            ));
        }
        let upstream = upstream.to_string();
        let mut argv = args.to_vec();
        argv[at] = upstream.as_bytes();
        let mut out = Vec::new();
        encode_command(&argv, &mut out);
        Ok(Some((id, out)))
    }

    /// Parses the filters of a `CLIENT KILL` that the upstream has accepted.
    pub(super) fn kill_filters(&self, argv: &[&[u8]]) -> Result<Filters, String> {
        match argv {
            [addr] => Ok(Filters::for_address(addr)),
            _ => {
                let merges_id_filters = merges_id_filters(self.worker.registry().list_fields().as_deref());
                Filters::parse(argv, self.client_info().id, true, merges_id_filters)
            }
        }
    }

    /// Executes a `CLIENT KILL` that the upstream has authorized.
    async fn client_kill(&mut self, filters: &[&[u8]]) -> Result<ClientOutcome, Disconnected> {
        let registry = self.worker.registry().clone();
        let mut reply = Vec::new();
        let filters = match self.kill_filters(filters) {
            Ok(filters) => filters,
            Err(line) => {
                frame::error(line, &mut reply);
                return Ok(reply.into());
            }
        };
        let clients = match filters.needs_link_lines() {
            true => self.fetch_link_details(registry.all()).await?,
            false => registry.all().into_iter().map(ListEntry::without_link).collect(),
        };
        // Clients that are already being killed do not count.
        let is_target = |client: &&ListEntry| {
            client.client_info().pending_control_request() != ControlRequest::Kill && filters.matches(client)
        };
        let victims: Vec<_> = clients.iter().filter(is_target).map(|client| client.client_info().clone()).collect();
        self.kill_clients(&victims).await?;
        match (filters.is_legacy_form(), victims.is_empty()) {
            (true, true) => frame::error("ERR No such client", &mut reply),
            (true, false) => frame::simple("OK", &mut reply),
            (false, _) => frame::integer(victims.len() as i64, &mut reply),
        }
        let closes_connection = victims.iter().any(|client_info| client_info.id == self.client_info().id);
        Ok(ClientOutcome { reply, closes_connection })
    }

    /// Disconnects all `victims` except this client. Their dedicated links may close only later, so they are also killed on the upstream,
    /// which ends any blocking command before the caller gets its reply.
    async fn kill_clients(&mut self, victims: &[Arc<ClientInfo>]) -> Result<(), Disconnected> {
        let links = self.worker.links();
        let mut kill_calls = Vec::new();
        for client_info in victims.iter().filter(|client_info| client_info.id != self.client_info().id) {
            client_info.signal(ControlRequest::Kill);
            // After the kill request, the victim's link is not reused by another session.
            let upstream = client_info.upstream_id();
            if upstream != 0 {
                kill_calls.push(links.caller(&self.pool).call(client_request(&[b"KILL", b"ID"], upstream, None)));
            }
        }
        for kill_call in kill_calls {
            let _ = self.while_connected(kill_call).await?;
        }
        Ok(())
    }

    /// Executes a `CLIENT UNBLOCK` that the upstream has authorized.
    async fn client_unblock(&mut self, id: i64, with_error: bool) -> Result<Vec<u8>, Disconnected> {
        let client_info = u64::try_from(id).ok().and_then(|id| self.worker.registry().find(id));
        let mut out = Vec::new();
        // The calling client is not blocked: any blocking command of its own comes after the current transaction.
        let Some(client_info) = client_info.filter(|client_info| client_info.id != self.client_info().id) else {
            frame::integer(0, &mut out);
            return Ok(out);
        };
        if client_info.is_waiting_for_lock.load(std::sync::atomic::Ordering::Acquire) {
            client_info.signal(if with_error { ControlRequest::UnblockError } else { ControlRequest::UnblockTimeout });
            frame::integer(1, &mut out);
            return Ok(out);
        }
        let pin = client_info.pin();
        if pin.upstream_id == 0 {
            frame::integer(0, &mut out);
            return Ok(out);
        }
        let mode: &[u8] = if with_error { b"ERROR" } else { b"TIMEOUT" };
        let unblock_call =
            self.worker.links().caller(&self.pool).call(client_request(&[b"UNBLOCK"], pin.upstream_id, Some(mode)));
        // The task keeps the link pinned until the command has run, even if the calling client disconnects.
        let unblocked = tokio::task::spawn_local(async move {
            let reply = unblock_call.await;
            drop(pin);
            reply
        });
        match self.while_connected(unblocked).await? {
            Ok(Ok(reply)) => out = reply,
            Ok(Err(error)) => frame::error(unavailable::error_line(&error), &mut out),
            Err(_) => frame::error(unavailable::error_line("Lockgate is shutting down"), &mut out),
        }
        Ok(out)
    }
}

/// Returns `CLIENT TRACKING … REDIRECT` with an unused client ID as a permission check, and the original ID.
fn redirect_stand_in(args: &[&[u8]]) -> Option<(Vec<u8>, u64)> {
    let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"redirect"))? + 1;
    let id = u64::try_from(parse_integer(args.get(at)?)?).ok()?;
    let unused_id = i64::MAX.to_string();
    let mut argv = args.to_vec();
    argv[at] = unused_id.as_bytes();
    let mut request = Vec::new();
    encode_command(&argv, &mut request);
    Some((request, id))
}

fn client_request(subcommand: &[&[u8]], id: u64, mode: Option<&[u8]>) -> Vec<u8> {
    let id = id.to_string();
    let mut argv: Vec<&[u8]> = vec![b"CLIENT"];
    argv.extend(subcommand);
    argv.push(id.as_bytes());
    argv.extend(mode);
    let mut out = Vec::new();
    encode_command(&argv, &mut out);
    out
}

/// Whether the server combines several `ID` filters into one set. Servers that list the `capa` field do.
fn merges_id_filters(fields: Option<&[Box<[u8]>]>) -> bool {
    fields.is_some_and(|fields| fields.iter().any(|name| **name == *b"capa"))
}

/// Encodes text as Redis does: a bulk string in RESP2, a verbatim string in RESP3.
fn encode_text(resp: Resp, text: &[u8], out: &mut Vec<u8>) {
    match resp {
        Resp::V2 => frame::bulk(text, out),
        Resp::V3 => {
            out.extend_from_slice(format!("={}\r\ntxt:", text.len() + 4).as_bytes());
            out.extend_from_slice(text);
            out.extend_from_slice(b"\r\n");
        }
    }
}
