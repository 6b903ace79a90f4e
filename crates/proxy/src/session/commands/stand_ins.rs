//! Commands that Lockgate handles itself, on a dedicated link. `HELLO`, `AUTH` and `SELECT` are forwarded, and take effect when the
//! upstream accepts them. Inside `MULTI`, the others are replaced by a harmless placeholder with the same permissions, arity and errors.
//! When the `EXEC` reply shows that the placeholder ran, Lockgate applies the real effect or substitutes its own reply.
//!
//! So a `PUBSUB` or `PUBLISH` in the same transaction as a `CLIENT KILL` still counts the killed client. Redis 7.0 applies the `SETNAME` of
//! a `HELLO` that it answers with `-NOAUTH`, and Lockgate does not list that name.

use std::fmt::Display;

use super::client::{TrackingRedirect, parse_kill_filters};
use crate::clients::ClientListEntry;
use crate::session::auth::{HelloCommand, auth_credentials, parse_db_number};
use crate::session::backend::{
    CommandEffect, DedicatedBackend, EXEC_MARKER_COMMAND, ExpectedReply, FAILING_COMMAND, ReplyMode, SessionChange,
    StateChange,
};
use crate::session::client::Client;
use crate::wire::{as_byte_slices, command_handling, encoded, error_reply, split_args};
use lockgate_resp::commands::client::{ClientSubcommand, truncate_client_name};
use lockgate_resp::commands::{
    ConnectionEffect, Handling, IntrospectionPlan, LocalCommand, client_subcommand_effect, plan_introspection,
};
use lockgate_resp::protocol::args::is_one_of;
use lockgate_resp::protocol::number;

pub const RESERVED_CHANNEL_ERROR: &str =
    "NOPERM channels that begin with 'lockgate:' are reserved for Lockgate; publish on another one";

/// A `CLIENT REPLY` that changes nothing, used as a permission check.
pub const CLIENT_REPLY_ON: &[u8] = b"*3\r\n$6\r\nCLIENT\r\n$5\r\nREPLY\r\n$2\r\nON\r\n";

/// The request that is sent upstream in place of a client's command, and the effect to apply if it succeeds.
type SubstituteCommand = (Vec<u8>, CommandEffect);

/// Sends a command that Lockgate normally handles, or its placeholder, on the dedicated link, if the upstream has to apply, queue (`MULTI`)
/// or reject it (RESP2 subscriber). Returns `false` if Lockgate has to answer it instead. No replies may be pending.
pub fn queue_local_command(client: &Client, dedicated: &mut DedicatedBackend, command: &[u8]) -> bool {
    let args = split_args(command);
    let name = args.first().copied().unwrap_or_default();
    let resolved = client.worker.links().upstream_info().table.find(name).map(|entry| command_handling(entry, &args));
    let Some((Handling::Local(local), _)) = resolved else { return false };
    let is_multi = dedicated.state.is_multi;
    let is_pubsub_only = dedicated.modes().is_pubsub_only();
    // The upstream's own `RESET` leads to database 0.
    let needs_new_link =
        local == LocalCommand::Reset && args.len() == 1 && client.worker.shared.startup_config.initial_db() != 0;
    if dedicated.is_relay
        && !needs_new_link
        && dedicated.acl_recheck.is_none()
        && (local != LocalCommand::Quit || dedicated.modes().replies_enabled())
        && !(client.worker.links().cluster().is_some() && is_about_client_name(local, &args))
        && let Some(effect) = relayed_command_effect(local, &args)
    {
        let is_rejected = is_pubsub_only && local != LocalCommand::Reset;
        dedicated.forward_with_effect(command, if is_rejected { CommandEffect::None } else { effect });
        return true;
    }
    let runs_immediately = local == LocalCommand::Quit || (local == LocalCommand::Reset && args.len() == 1);
    let changes_link_key = matches!(local, LocalCommand::Select | LocalCommand::Auth | LocalCommand::Hello);
    if runs_immediately || !(is_multi || is_pubsub_only || changes_link_key) {
        return false;
    }
    let unchanged = |effect| Ok((command.to_vec(), effect));
    let stand_in = match local {
        // The upstream rejects `LOCK.*` as unknown, which aborts an open transaction.
        LocalCommand::Lock => {
            let error = if is_multi { not_in_multi_error(name) } else { not_while_subscribed_error(name) };
            dedicated.send(command, ExpectedReply::Replace(error.into()));
            return true;
        }
        LocalCommand::ReservedChannel if is_multi => Err(error_reply(RESERVED_CHANNEL_ERROR)),
        LocalCommand::ReservedChannel => Err(not_while_subscribed_error(name)),
        _ if is_pubsub_only => unchanged(CommandEffect::None),
        _ if dedicated.state.transaction.is_full() => Ok((FAILING_COMMAND.to_vec(), CommandEffect::None)),
        LocalCommand::Client => substitute_client_command(client, dedicated, command, &args),
        LocalCommand::Hello => {
            let hello = HelloCommand::parse(&args);
            Ok((hello.upstream_request(command), hello.into()))
        }
        LocalCommand::Command => Ok(match plan_introspection(&args, dedicated.modes().resp) {
            IntrospectionPlan::Forward => (command.to_vec(), CommandEffect::None),
            IntrospectionPlan::Rewrite { request, merge } => (request, CommandEffect::Merge(merge)),
        }),
        LocalCommand::DeleteUsers => unchanged(CommandEffect::Local(args.iter().copied().map(Box::from).collect())),
        // `INFO` is forwarded unchanged, so its reply lacks Lockgate's section.
        _ => unchanged(session_command_effect(local, &args)),
    };
    match stand_in {
        Ok((request, effect)) => {
            let needs_marker = is_multi && effect.may_omit_reply();
            dedicated.forward_with_effect(&request, effect);
            if needs_marker {
                dedicated.forward_with_effect(EXEC_MARKER_COMMAND, CommandEffect::Marker);
            }
        }
        Err(error) => dedicated.reject_command(error),
    }
    true
}

/// A cluster has no one connection that could keep the name, so Lockgate keeps it in relay mode too.
fn is_about_client_name(local: LocalCommand, args: &[&[u8]]) -> bool {
    local == LocalCommand::Client && args.get(1).is_some_and(|name| is_one_of(name, &["setname", "getname"]))
}

/// The effect of a command that relay mode forwards unchanged instead of emulating it. Returns `None` if Lockgate handles the command even
/// in relay mode, such as `CLIENT REPLY`: Lockgate needs every reply to track the connection state.
fn relayed_command_effect(local: LocalCommand, args: &[&[u8]]) -> Option<CommandEffect> {
    let is_subcommand = |name: &[u8]| args.get(1).is_some_and(|subcommand| subcommand.eq_ignore_ascii_case(name));
    match local {
        LocalCommand::Lock | LocalCommand::ReservedChannel | LocalCommand::Info => None,
        LocalCommand::Client if is_subcommand(b"reply") || is_subcommand(b"maint_notifications") => None,
        LocalCommand::Client if is_subcommand(b"tracking") => Some(client_setting_effect(args)),
        _ => Some(session_command_effect(local, args)),
    }
}

/// The effect that a forwarded `HELLO`, `SELECT`, `AUTH` or `RESET` has on the session.
fn session_command_effect(local: LocalCommand, args: &[&[u8]]) -> CommandEffect {
    let change = match (local, args) {
        (LocalCommand::Hello, _) => return HelloCommand::parse(args).into(),
        (LocalCommand::Select, [_, db]) => parse_db_number(db).map(SessionChange::Db),
        (LocalCommand::Auth, _) => auth_credentials(args).map(SessionChange::Identity),
        (LocalCommand::Reset, [_]) => Some(SessionChange::Reset),
        _ => None,
    };
    change.map_or(CommandEffect::None, CommandEffect::from)
}

/// The effect of a successful `CLIENT TRACKING`, `CLIENT NO-EVICT` or similar setting.
pub fn client_setting_effect(args: &[&[u8]]) -> CommandEffect {
    match client_subcommand_effect(args) {
        ConnectionEffect::TrackingOn if args.get(2).is_some_and(|mode| mode.eq_ignore_ascii_case(b"on")) => {
            let has_option = |option: &[u8]| args.iter().any(|arg| arg.eq_ignore_ascii_case(option));
            StateChange::Tracking {
                redirect: TrackingRedirect::find(args).map(|redirect| redirect.target_id),
                is_noloop: has_option(b"noloop"),
                is_optin: has_option(b"optin"),
            }
            .into()
        }
        ConnectionEffect::TrackingOff => StateChange::TrackingOff.into(),
        ConnectionEffect::SetFlag => StateChange::Flag.into(),
        ConnectionEffect::PermanentState => StateChange::StickyFlag.into(),
        _ => CommandEffect::None,
    }
}

/// The request to queue upstream for a `CLIENT` command in a transaction, or the error that rejects the command.
fn substitute_client_command(
    client: &Client,
    dedicated: &DedicatedBackend,
    command: &[u8],
    args: &[&[u8]],
) -> Result<SubstituteCommand, Vec<u8>> {
    let Some(subcommand) = args.get(1) else { return Ok((command.to_vec(), CommandEffect::None)) };
    if let Some(call) = ClientSubcommand::parse(args) {
        // Truncate client names: they are stored here until `EXEC` and never sent upstream, so nothing else limits their size.
        let is_naming = matches!(call, ClientSubcommand::SetName(_) | ClientSubcommand::SetInfo(..));
        let to_stored_arg = |arg: &&[u8]| Box::from(if is_naming { truncate_client_name(arg) } else { arg });
        let request = match call {
            ClientSubcommand::List(filters) => substitute_client_list(dedicated.link.client_id(), args, filters),
            call => call.encode_dry_run(args),
        };
        return Ok((request, CommandEffect::Local(args.iter().map(to_stored_arg).collect())));
    }
    Ok(match (subcommand.to_ascii_lowercase().as_slice(), &args[2..]) {
        (b"reply", [mode]) => match parse_reply_mode(mode) {
            Some(mode) => (CLIENT_REPLY_ON.to_vec(), StateChange::ReplyMode(mode).into()),
            None => (command.to_vec(), CommandEffect::None),
        },
        (b"tracking", _) => {
            match TrackingRedirect::find(args)
                .map(|redirect| (redirect.encode_for_upstream(client.worker.registry()), redirect))
            {
                None => (command.to_vec(), client_setting_effect(args)),
                Some((Ok(request), redirect)) if !is_killed_by_transaction(client, dedicated, redirect.target_id) => {
                    (request, client_setting_effect(args))
                }
                // The target is unknown, has no dedicated link or is killed earlier in the transaction.
                Some((_, redirect)) => (redirect.encode_with_unknown_id(), CommandEffect::None),
            }
        }
        // If the upstream accepted this subcommand, its notifications would send clients directly to upstream servers.
        (b"maint_notifications", _) => return Err(unknown_subcommand_error(subcommand.escape_ascii())),
        _ => (command.to_vec(), client_setting_effect(args)),
    })
}

/// The request to queue upstream for `CLIENT LIST`. It also lists this client's own link if the filters allow, because the link's state
/// during `EXEC` cannot be queried afterwards.
fn substitute_client_list(link_id: u64, args: &[&[u8]], filters: &[&[u8]]) -> Vec<u8> {
    let id = link_id.to_string();
    let is_id_list = |ids: &[&[u8]]| !ids.is_empty() && ids.iter().all(|id| number::parse_i64(id).is_some());
    match filters {
        [] if link_id != 0 => encoded(&[args, &[b"ID", id.as_bytes()]].concat()),
        [filter, ids @ ..] if link_id != 0 && filter.eq_ignore_ascii_case(b"id") && is_id_list(ids) => {
            encoded(&[args, &[id.as_bytes()]].concat())
        }
        _ => ClientSubcommand::List(filters).encode_dry_run(args),
    }
}

/// Whether the open transaction has a `CLIENT KILL` for another client with this `id`. Lockgate executes it only after the upstream has run
/// the whole transaction.
fn is_killed_by_transaction(client: &Client, dedicated: &DedicatedBackend, id: u64) -> bool {
    let Some(target) = client.worker.registry().find(id).map(ClientListEntry::from_client_info) else { return false };
    let is_kill = |argv: &[Box<[u8]>]| match ClientSubcommand::parse(&as_byte_slices(argv)) {
        Some(ClientSubcommand::Kill(filters)) => {
            parse_kill_filters(client, filters).is_ok_and(|kill| kill.matches(&target))
        }
        _ => false,
    };
    id != client.info().id && dedicated.state.transaction.local_commands().any(is_kill)
}

pub fn parse_reply_mode(token: &[u8]) -> Option<ReplyMode> {
    match token.to_ascii_lowercase().as_slice() {
        b"on" => Some(ReplyMode::On),
        b"off" => Some(ReplyMode::Off),
        b"skip" => Some(ReplyMode::Skip),
        _ => None,
    }
}

pub fn not_in_multi_error(name: &[u8]) -> Vec<u8> {
    error_reply(format!("ERR Command '{}' not allowed in transactions", name.to_ascii_lowercase().escape_ascii()))
}

pub fn not_while_subscribed_error(name: &[u8]) -> Vec<u8> {
    let allowed = "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
    error_reply(format!("ERR Can't execute '{}': {allowed}", name.to_ascii_lowercase().escape_ascii()))
}

pub fn unknown_subcommand_error(subcommand: impl Display) -> Vec<u8> {
    error_reply(format!("ERR unknown subcommand '{subcommand}'. Try CLIENT HELP."))
}
