//! Executes the `CLIENT` subcommands that concern Lockgate's clients, once the upstream has accepted a harmless permission probe.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::clients::{
    ClientFilters, ClientInfo, ClientListEntry, ControlRequest, UnknownFilter, find_line, parse_client_list_fields,
    rewrite_client_list_line,
};
use crate::session::commands::LocalReply;
use crate::session::{Client, Connection};
use crate::wire::{
    OK_REPLY, as_byte_slices, build_frame, bulk_text, encoded, error_reply, integer_reply, replace_reply_integer,
};
use crate::worker::spawn_with_result;
use lockgate_resp::commands::client::{ClientSubcommand, truncate_client_name};
use lockgate_resp::protocol::{frame, unavailable};
use lockgate_upstream::call::caller::LinkCaller;

/// A longer `CLIENT PAUSE` overflows the server's clock arithmetic, so the server ends it immediately.
const CLIENT_PAUSE_MAX_MS: u64 = i64::MAX as u64 - (1 << 44);

/// Executes a `CLIENT` subcommand if the upstream accepted its permission probe. Otherwise returns the upstream's reply.
pub async fn execute_subcommand(conn: &Connection, call: ClientSubcommand<'_>, upstream_reply: Vec<u8>) -> LocalReply {
    if !call.is_allowed_by_reply(&upstream_reply) {
        return upstream_reply.into();
    }
    let info = conn.info();
    let pause = &conn.worker().shared.client_pause;
    let resp = conn.key().resp;
    let mut reply = upstream_reply;
    match call {
        ClientSubcommand::Id => reply = integer_reply(info.id as i64),
        ClientSubcommand::GetName => {
            let name = &info.profile().name;
            reply =
                build_frame(|out| if name.is_empty() { frame::write_null(resp, out) } else { frame::bulk(name, out) });
        }
        ClientSubcommand::SetName(name) => info.set_name(truncate_client_name(name).to_vec()),
        ClientSubcommand::SetInfo(field, value) => match field.to_ascii_lowercase().as_slice() {
            b"lib-name" => info.profile().lib_name = truncate_client_name(value).to_vec(),
            b"lib-ver" => info.profile().lib_ver = truncate_client_name(value).to_vec(),
            // Ignore unknown fields: a newer upstream would store them on the link, where the next session would see them.
            _ => {}
        },
        ClientSubcommand::Capa(argv) => {
            info.profile().supports_redirect |= argv.iter().any(|arg| arg.eq_ignore_ascii_case(b"redirect"))
        }
        ClientSubcommand::Info => {
            if let Some(line) = bulk_text(&reply) {
                reply = frame::verbatim_reply_from_bytes(&rewrite_client_list_line(info, line), resp);
            }
        }
        ClientSubcommand::List(filters) => {
            reply =
                client_list_reply(conn, filters, &reply).await.unwrap_or_else(|error| error_reply(error.to_string()))
        }
        ClientSubcommand::GetRedir | ClientSubcommand::TrackingInfo => reply = rewrite_redirect_id(conn, reply),
        ClientSubcommand::Kill(filters) => {
            return run_client_kill(conn, filters).await.unwrap_or_else(|error| error_reply(error.to_string()).into());
        }
        ClientSubcommand::Unblock { id, with_error } => reply = run_client_unblock(conn, id, with_error).await,
        ClientSubcommand::Pause { ms, pauses_reads } if ms <= CLIENT_PAUSE_MAX_MS => pause.pause(ms, pauses_reads),
        ClientSubcommand::Pause { .. } => {}
        ClientSubcommand::Unpause => pause.unpause(),
    }
    reply.into()
}

/// Builds the reply to `CLIENT LIST`. `listed` is the upstream's reply to the permission probe.
async fn client_list_reply(conn: &Connection, filters: &[&[u8]], listed: &[u8]) -> Result<Vec<u8>, UnknownFilter> {
    let registry = conn.worker().registry();
    let mut names = bulk_text(listed).and_then(parse_client_list_fields);
    if names.is_none() && registry.client_list_fields.lock().is_none() {
        // The reply was empty, so list all clients to learn the field names. That needs no further permission.
        let all = conn.auth.call_upstream(encoded(&[b"CLIENT", b"LIST"])).await.unwrap_or_default();
        names = bulk_text(&all).and_then(parse_client_list_fields);
    }
    if names.is_some() {
        *registry.client_list_fields.lock() = names;
    }
    let fields = registry.client_list_fields.lock().clone();
    let merges_id_filters = server_merges_id_filters(fields.as_deref());
    let filters = ClientFilters::parse(filters, conn.info().id, false, merges_id_filters)?;
    let mut clients: Vec<_> = match filters.ids_if_sole_filter().filter(|_| !merges_id_filters) {
        Some(ids) => ids.filter_map(|id| registry.find(id)).collect(),
        None => registry.all_clients(),
    };
    clients.retain(|client| !client.is_killed());
    let mut entries = fetch_client_list_entries(conn, clients).await;
    adjust_client_list_in_exec(conn, &mut entries, &filters, listed);
    let mut lines = Vec::new();
    entries.retain(|entry| filters.matches(entry));
    entries.iter().for_each(|entry| entry.write_line(fields.as_deref(), &mut lines));
    Ok(frame::verbatim_reply_from_bytes(&lines, conn.key().resp))
}

/// For a `CLIENT LIST` inside a transaction, makes the caller's own entry show its state during `EXEC`.
fn adjust_client_list_in_exec(
    conn: &Connection,
    entries: &mut Vec<ClientListEntry>,
    filters: &ClientFilters,
    listed: &[u8],
) {
    let in_exec = conn.dedicated().filter(|dedicated| dedicated.state.due_local_command.is_some());
    let Some((dedicated, lines)) = in_exec.zip(bulk_text(listed)) else { return };
    let line = find_line(lines, dedicated.link.client_id());
    let transaction = dedicated.state.current_transaction();
    entries.retain_mut(|entry| {
        match line {
            _ if entry.client_info.id != conn.info().id => {}
            Some(line) => entry.upstream_line = Some(line.into()),
            // The upstream could evaluate all filters, and they excluded this link.
            None if filters.uses_only_upstream_fields() => return false,
            // The upstream omitted the link because of a filter that only Lockgate can evaluate, such as the client name.
            None => entry.set_multi_count(u64::from(transaction.len) + transaction.marker_count),
        }
        true
    });
}

/// Combines each client's record with the upstream's listing of its dedicated link. The caller has checked the permission.
async fn fetch_client_list_entries(conn: &Connection, clients: Vec<Arc<ClientInfo>>) -> Vec<ClientListEntry> {
    let clients: Vec<_> = clients.iter().map(|client| (client.clone(), client.upstream_id())).collect();
    let ids: Vec<String> = clients.iter().filter(|(_, id)| *id != 0).map(|(_, id)| id.to_string()).collect();
    let mut listed = Vec::new();
    if !ids.is_empty() {
        let argv = [vec![&b"CLIENT"[..], b"LIST", b"ID"], as_byte_slices(&ids)].concat();
        listed = conn.worker().call_as_service(&argv).await.unwrap_or_default();
    }
    // If Lockgate's account may not list clients, only local data is used.
    ClientListEntry::from_upstream_list(clients, bulk_text(&listed).unwrap_or_default())
}

/// Replaces the upstream's client ID for the tracking `REDIRECT` target in `reply` with Lockgate's ID for that client.
fn rewrite_redirect_id(conn: &Connection, reply: Vec<u8>) -> Vec<u8> {
    let prefix: &[u8] = if reply.starts_with(b":") { b":" } else { b"redirect\r\n:" };
    let requested_id = conn.dedicated().and_then(|dedicated| dedicated.modes().redirect);
    let own_id = |link_id| requested_id.or_else(|| conn.worker().registry().find_by_upstream_id(link_id));
    replace_reply_integer(reply, prefix, |link_id| if link_id == 0 { None } else { own_id(link_id) })
}

async fn run_client_kill(conn: &Connection, argv: &[&[u8]]) -> Result<LocalReply, UnknownFilter> {
    let filters = parse_kill_filters(&conn.client, argv)?;
    let own_id = conn.info().id;
    let clients = conn.worker().registry().all_clients();
    let mut victims = match filters.needs_upstream_list() {
        true => fetch_client_list_entries(conn, clients).await,
        false => clients.into_iter().map(ClientListEntry::from_client_info).collect(),
    };
    // Clients that are already being killed do not count.
    victims.retain(|entry| !entry.client_info.is_killed() && filters.matches(entry));
    let mut kill_calls = Vec::new();
    for victim in victims.iter().map(|entry| &entry.client_info).filter(|victim| victim.id != own_id) {
        victim.send_control_request(ControlRequest::Kill);
        // The victim's session may close its link only later. So kill the link upstream too, which ends any blocking command before the
        // caller gets its reply. This is safe, because a killed client's link is never reused.
        if let link_id @ 1.. = victim.upstream_id() {
            let request = encoded(&[b"CLIENT", b"KILL", b"ID", link_id.to_string().as_bytes()]);
            kill_calls.push(master_caller(conn).call(request));
        }
    }
    for kill_call in kill_calls {
        let _ = kill_call.await;
    }
    let reply = match argv {
        // The legacy form `CLIENT KILL addr` replies with `OK` or an error instead of a count.
        [_] if victims.is_empty() => error_reply("ERR No such client"),
        [_] => OK_REPLY.to_vec(),
        _ => integer_reply(victims.len() as i64),
    };
    Ok(LocalReply { reply, closes_connection: victims.iter().any(|victim| victim.client_info.id == own_id) })
}

async fn run_client_unblock(conn: &Connection, id: i64, with_error: bool) -> Vec<u8> {
    // A client cannot unblock itself: it is running this command, so it is not blocked.
    let other_id = u64::try_from(id).ok().filter(|id| *id != conn.info().id);
    let Some(target) = other_id.and_then(|id| conn.worker().registry().find(id)) else { return integer_reply(0) };
    if target.status.is_waiting_for_lock.load(Ordering::Acquire) {
        target.send_control_request(if with_error {
            ControlRequest::UnblockError
        } else {
            ControlRequest::UnblockTimeout
        });
        return integer_reply(1);
    }
    let pin = target.pin_link();
    if pin.upstream_client_id == 0 {
        return integer_reply(0);
    }
    let mode: &[u8] = if with_error { b"ERROR" } else { b"TIMEOUT" };
    let unblock_call = master_caller(conn).call(encoded(&[
        b"CLIENT",
        b"UNBLOCK",
        pin.upstream_client_id.to_string().as_bytes(),
        mode,
    ]));
    // The task keeps the target's link from being reused until `CLIENT UNBLOCK` has run, even if the caller disconnects.
    let unblocked = spawn_with_result(async move {
        let reply = unblock_call.await;
        drop(pin);
        reply
    });
    match unblocked.await {
        Some(reply) => reply.unwrap_or_else(|error| error_reply(unavailable::unavailable_message(error))),
        None => error_reply(unavailable::unavailable_message("Lockgate is shutting down")),
    }
}

/// A handle that sends commands to the master with this client's identity.
fn master_caller(conn: &Connection) -> LinkCaller {
    let links = conn.worker().links();
    links.caller(&links.pool(conn.key().clone()))
}

/// Parses the filters of a `CLIENT KILL` that the upstream has accepted.
pub fn parse_kill_filters(client: &Client, argv: &[&[u8]]) -> Result<ClientFilters, UnknownFilter> {
    if let [addr] = argv {
        return Ok(ClientFilters::for_address(addr));
    }
    let merges_ids = server_merges_id_filters(client.worker.registry().client_list_fields.lock().as_deref());
    ClientFilters::parse(argv, client.info().id, true, merges_ids)
}

/// Whether the server combines several `ID` filters into one set. Servers that list the `capa` field do.
fn server_merges_id_filters(fields: Option<&[Box<[u8]>]>) -> bool {
    fields.is_some_and(|fields| fields.iter().any(|name| **name == *b"capa"))
}
