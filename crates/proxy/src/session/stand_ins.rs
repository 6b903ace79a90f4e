//! Local commands on a dedicated link. `HELLO`, `AUTH` and `SELECT` are forwarded, and take effect when the upstream accepts them. Inside
//! `MULTI`, other local commands are replaced by a *stand-in*: a harmless command with the same permissions, arity and errors. When the
//! `EXEC` reply shows that the stand-in ran, Lockgate applies the real effect or substitutes its own reply.

use super::admission::Admission;
use super::handshake::{Hello, auth_credentials, parse_db_number};
use super::step::RESERVED_CHANNEL_ERROR;
use super::transaction::{CommandEffect, ReplyMode, SessionChange, StateChange, TRACKED_COMMANDS_MAX};
use super::{Disconnected, Session};
use crate::client_list::ListEntry;
use lockgate_core::domain::Resp;
use lockgate_core::testing::injected_bug;
use lockgate_resp::commands::client::{ClientSubcommand, parse_integer, truncate_name};
use lockgate_resp::commands::{
    ConnectionEffect, Handling, IntrospectionPlan, LocalCommand, client_effect, plan, resolve,
};
use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_upstream::connect::{Identity, LinkKey};

/// A client ID that no server ever assigns.
const UNUSED_CLIENT_ID: &[u8] = b"9223372036854775807";

/// The request that is sent upstream for a command, and its effect on success.
type StandIn = (Vec<u8>, CommandEffect);

impl Session {
    /// Sends a local command or its stand-in on the dedicated link, if the upstream has to apply it, queue it (`MULTI`) or reject it (RESP2
    /// subscriber). Returns `false` if Lockgate has to answer it instead. No replies may be pending.
    pub(super) fn queue_local_command(&mut self, command: &[u8], frame: &RequestFrame) -> bool {
        let facts = self.worker.links().upstream_info();
        let name = &command[frame.name.clone()];
        let args: Vec<&[u8]> = args(command).collect();
        let here = match facts.table.find(name).map(|entry| entry.handling) {
            Some(Handling::Local(here)) => here,
            Some(Handling::ByArgs(look)) => match resolve(look, &args).0 {
                Handling::Local(here) => here,
                _ => return false,
            },
            _ => return false,
        };
        let resp = self.resp();
        let Some(dedicated) = self.dedicated.as_mut() else { return false };
        if dedicated.is_relay
            && dedicated.recheck.is_none()
            && (here != LocalCommand::Quit || dedicated.state.replies_enabled())
            && let Some((request, entry)) = relay_stand_in(here, command, &args)
        {
            dedicated.forward_entry(
                &request,
                if dedicated.state.is_pubsub_only() && here != LocalCommand::Reset {
                    CommandEffect::Plain
                } else {
                    entry
                },
            );
            return true;
        }
        let runs_immediately = here == LocalCommand::Quit || (here == LocalCommand::Reset && args.len() == 1);
        let (is_multi, is_pubsub_only) = (dedicated.state.is_multi(), dedicated.state.is_pubsub_only());
        let changes_link_key = matches!(here, LocalCommand::Select | LocalCommand::Auth | LocalCommand::Hello);
        if runs_immediately || !(is_multi || is_pubsub_only || changes_link_key) {
            return false;
        }
        let (request, entry) = match here {
            // The upstream rejects `LOCK.*` as unknown, which aborts an open transaction.
            LocalCommand::Lock => {
                let message = if is_multi { not_in_multi_error(name) } else { not_while_subscribed_error(name) };
                dedicated.link.push(command);
                dedicated.state.expect_replaced(message);
                return true;
            }
            // A failing command is sent instead, which also aborts an open transaction.
            LocalCommand::ReservedChannel => {
                let message = if is_multi {
                    format!("-{RESERVED_CHANNEL_ERROR}\r\n").into_bytes()
                } else {
                    not_while_subscribed_error(name)
                };
                dedicated.link.push(&failing_command());
                dedicated.state.expect_replaced(message);
                return true;
            }
            _ if is_pubsub_only => (command.to_vec(), CommandEffect::Plain),
            _ if dedicated.state.tracked_count() >= TRACKED_COMMANDS_MAX => (failing_command(), CommandEffect::Plain),
            LocalCommand::Client => match self.client_stand_in(command, &args) {
                Some(queued) => queued,
                None => return true,
            },
            LocalCommand::Select => select_stand_in(command, &args),
            LocalCommand::Auth => auth_stand_in(command, &args),
            LocalCommand::Hello => hello_stand_in(command, &args),
            LocalCommand::Command => match plan(&args, resp) {
                IntrospectionPlan::Forward => (command.to_vec(), CommandEffect::Plain),
                IntrospectionPlan::Rewrite { request, merge } => (request, CommandEffect::Merge(merge)),
            },
            LocalCommand::DeleteUsers => {
                (command.to_vec(), CommandEffect::Local(args.iter().copied().map(Box::from).collect()))
            }
            // `INFO` is forwarded unchanged, so its reply lacks Lockgate's section.
            LocalCommand::Quit | LocalCommand::Reset | LocalCommand::Info => (command.to_vec(), CommandEffect::Plain),
        };
        if let Some(dedicated) = self.dedicated.as_mut() {
            let needs_marker = is_multi && entry.may_omit_reply();
            dedicated.forward_entry(&request, entry);
            if needs_marker {
                dedicated.link.push(&marker_command());
                dedicated.state.expect_entry(CommandEffect::Marker);
            }
        }
        true
    }

    /// The stand-in for a `CLIENT` command in a transaction, or `None` if one has already been sent.
    fn client_stand_in(&mut self, command: &[u8], args: &[&[u8]]) -> Option<StandIn> {
        let unchanged = |entry| Some((command.to_vec(), entry));
        let Some(subcommand) = args.get(1) else { return unchanged(CommandEffect::Plain) };
        if let Some(call) = ClientSubcommand::parse(args)
            && !(injected_bug("forward-queued-client-id") && call == ClientSubcommand::Id)
        {
            // Truncate names: they are not sent upstream, so nothing else limits the memory that they use here.
            let is_naming = matches!(call, ClientSubcommand::SetName(_) | ClientSubcommand::SetInfo(..));
            let to_stored_arg = |arg: &&[u8]| Box::from(if is_naming { truncate_name(arg) } else { arg });
            let request = match call {
                ClientSubcommand::List(filters) => self.list_stand_in(args, filters),
                call => call.encode_probe(args),
            };
            return Some((request, CommandEffect::Local(args.iter().map(to_stored_arg).collect())));
        }
        match (subcommand.to_ascii_lowercase().as_slice(), args.get(2..).unwrap_or_default()) {
            (b"reply", [mode]) => match reply_mode(mode) {
                Some(mode) => Some((reply_stand_in(), CommandEffect::StateChange(StateChange::ReplyMode(mode)))),
                None => unchanged(CommandEffect::Plain),
            },
            (b"tracking", _) => {
                let (request, entry) = self.tracking_stand_in(command, args);
                Some((request, entry))
            }
            (b"maint_notifications", _) => {
                // An upstream that accepted this would redirect clients past Lockgate.
                let token = subcommand.escape_ascii();
                let message = format!("-ERR unknown subcommand '{token}'. Try CLIENT HELP.\r\n");
                if let Some(dedicated) = self.dedicated.as_mut() {
                    dedicated.link.push(&failing_command());
                    dedicated.state.expect_replaced(message.into_bytes());
                }
                None
            }
            _ => unchanged(match client_effect(args) {
                ConnectionEffect::SetFlag => CommandEffect::StateChange(StateChange::Flag),
                ConnectionEffect::PermanentState => CommandEffect::StateChange(StateChange::StickyFlag),
                _ => CommandEffect::Plain,
            }),
        }
    }

    /// The stand-in for `CLIENT LIST`. It includes this client's link if the filters allow, because the link's state during `EXEC` differs
    /// from its state afterwards.
    fn list_stand_in(&self, args: &[&[u8]], filters: &[&[u8]]) -> Vec<u8> {
        let link_id = self.dedicated.as_ref().map_or(0, |link_id| link_id.link.upstream_id()).to_string();
        let is_by_id = match filters {
            [] => true,
            [id, numbers @ ..] => {
                id.eq_ignore_ascii_case(b"id")
                    && !numbers.is_empty()
                    && numbers.iter().all(|n| parse_integer(n).is_some())
            }
        };
        if link_id == "0" || !is_by_id {
            return ClientSubcommand::List(filters).encode_probe(args);
        }
        let mut argv = args.to_vec();
        if filters.is_empty() {
            argv.push(b"ID");
        }
        argv.push(link_id.as_bytes());
        encoded(&argv)
    }

    /// Rewrites `CLIENT TRACKING` with the upstream's ID of the `REDIRECT` target.
    fn tracking_stand_in(&self, command: &[u8], args: &[&[u8]]) -> StandIn {
        let is_killed = |id| self.is_killed_by_transaction(id);
        let redirected = match self.redirect_target(args) {
            Ok(redirected) if !redirected.as_ref().is_some_and(|(id, _)| is_killed(*id)) => redirected,
            // The target is unknown, has no dedicated link or is killed earlier in the transaction. An unused ID makes the command fail.
            _ => {
                let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"redirect")).map(|at| at + 1);
                let mut argv = args.to_vec();
                if let Some(id) = at.and_then(|at| argv.get_mut(at)) {
                    *id = UNUSED_CLIENT_ID;
                }
                return (encoded(&argv), CommandEffect::Plain);
            }
        };
        let (target, request) = match redirected {
            Some((target, request)) => (Some(target), request),
            None => (None, command.to_vec()),
        };
        (request, tracking_entry(args, target))
    }

    /// Whether the open transaction has a `CLIENT KILL` for another client with this `id`. Lockgate executes it only after the upstream has
    /// run the whole transaction.
    fn is_killed_by_transaction(&self, id: u64) -> bool {
        let (Some(dedicated), Some(client_info)) = (self.dedicated.as_ref(), self.worker.registry().find(id)) else {
            return false;
        };
        let client = ListEntry::without_link(client_info);
        id != dedicated.client_id
            && dedicated.state.queued_local_commands().any(|argv| {
                let argv: Vec<&[u8]> = argv.iter().map(|token| &**token).collect();
                match ClientSubcommand::parse(&argv) {
                    Some(ClientSubcommand::Kill(filters)) => {
                        self.kill_filters(filters).is_ok_and(|filters| filters.matches(&client))
                    }
                    _ => false,
                }
            })
    }

    /// Applies the session changes and authentication failures that replies on the dedicated link have shown.
    pub(super) fn apply_changes(&mut self) {
        let Some(dedicated) = self.dedicated.as_mut() else { return };
        let wrong_credentials = dedicated.state.take_wrong_credentials();
        let changes = dedicated.state.take_changes();
        for credentials in wrong_credentials {
            self.record_wrong_password(&Identity::Named(credentials.into()));
        }
        if changes.is_empty() {
            return;
        }
        let mut key = self.link_key.clone();
        for change in changes {
            match change {
                SessionChange::Db(db) => key.db = db,
                SessionChange::Reset => {
                    key = LinkKey { identity: Identity::Unauthenticated, db: 0, resp: Resp::V2 };
                    self.admission = Admission::Unchecked;
                    self.client_info().profile().name.clear();
                    if let Some(account) = &mut self.account {
                        account.reset();
                    }
                }
                SessionChange::Identity(credentials) => key.identity = Identity::Named(credentials.into()),
                SessionChange::Hello { resp, auth, name } => {
                    key.resp = resp.unwrap_or(key.resp);
                    if let Some(credentials) = auth {
                        key.identity = Identity::Named(credentials.into());
                    }
                    if let Some(name) = name {
                        self.client_info().profile().name = name;
                    }
                }
            }
        }
        if key != self.link_key {
            if let Some(dedicated) = self.dedicated.as_mut() {
                dedicated.rekey(key.clone());
            }
            self.set_link_key(key);
            self.enforce_user_connections();
        }
    }

    /// Emulates `CLIENT REPLY`. The upstream only checks the permission with `CLIENT REPLY ON` and keeps replying, and Lockgate drops the
    /// suppressed replies.
    pub(super) async fn client_reply(&mut self, command: &[u8], args: &[&[u8]]) -> Result<(), Disconnected> {
        let mode = match args {
            [_, _, mode] => reply_mode(mode),
            [_, _, mode, ..] if injected_bug("accept-extra-client-reply-args") => reply_mode(mode),
            _ => None,
        };
        let Some(mode) = mode else { return self.forward_isolated(command).await };
        let reply = match self.dedicated.is_some() {
            true => self.call_on_dedicated(&reply_stand_in()).await?,
            false => match self.call_upstream(reply_stand_in()).await? {
                Ok(reply) => reply,
                Err(error) => return self.report_call_error(&error).await,
            },
        };
        if reply.first() == Some(&b'-') {
            self.send_reply(&reply);
            return Ok(());
        }
        if mode != ReplyMode::On
            && let Err(error) = self.acquire_dedicated(lockgate_resp::commands::DedicatedReason::ReplyMode).await?
        {
            return self.report_dedicated_error(&error).await;
        }
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.state.set_reply_mode(mode);
        }
        if mode == ReplyMode::On {
            self.send_reply(&reply);
        }
        Ok(())
    }
}

/// The request and effect of a local command on a relay link, where it is forwarded unchanged. Returns `None` if Lockgate still handles it.
/// That includes `CLIENT REPLY`, because state tracking needs every reply.
fn relay_stand_in(here: LocalCommand, command: &[u8], args: &[&[u8]]) -> Option<StandIn> {
    let (request, entry) = match here {
        LocalCommand::Lock | LocalCommand::ReservedChannel | LocalCommand::Info => return None,
        LocalCommand::Client => {
            let is_subcommand =
                |token: &[u8]| args.get(1).is_some_and(|subcommand| subcommand.eq_ignore_ascii_case(token));
            if is_subcommand(b"reply") || is_subcommand(b"maint_notifications") {
                return None;
            }
            let entry = match client_effect(args) {
                ConnectionEffect::TrackingOn | ConnectionEffect::TrackingOff => tracking_entry(args, redirect_id(args)),
                _ => CommandEffect::Plain,
            };
            (command.to_vec(), entry)
        }
        LocalCommand::Select => select_stand_in(command, args),
        LocalCommand::Auth => auth_stand_in(command, args),
        LocalCommand::Hello => hello_stand_in(command, args),
        LocalCommand::Reset if args.len() == 1 => {
            (command.to_vec(), CommandEffect::StateChange(StateChange::Session(SessionChange::Reset)))
        }
        LocalCommand::Reset | LocalCommand::Quit | LocalCommand::Command | LocalCommand::DeleteUsers => {
            (command.to_vec(), CommandEffect::Plain)
        }
    };
    Some(match entry {
        entry @ CommandEffect::Hello { .. } => (command.to_vec(), entry),
        entry => (request, entry),
    })
}

/// The client ID that `CLIENT TRACKING … REDIRECT` names.
fn redirect_id(args: &[&[u8]]) -> Option<u64> {
    let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"redirect"))?;
    std::str::from_utf8(args.get(at + 1)?).ok()?.parse().ok()
}

/// The effect of a successful `CLIENT TRACKING`. `target` is Lockgate's ID of the `REDIRECT` target.
pub(super) fn tracking_entry(args: &[&[u8]], target: Option<u64>) -> CommandEffect {
    let has_option = |token: &[u8]| args.iter().skip(2).any(|arg| arg.eq_ignore_ascii_case(token));
    match args.get(2).map(|on| on.to_ascii_lowercase()).as_deref() {
        Some(b"on") => {
            CommandEffect::StateChange(StateChange::Tracking { redirect: target, is_noloop: has_option(b"noloop") })
        }
        Some(b"off") => CommandEffect::StateChange(StateChange::TrackingOff),
        _ => CommandEffect::Plain,
    }
}

/// A `CLIENT REPLY` that changes nothing, used as a permission check.
fn reply_stand_in() -> Vec<u8> {
    encoded(&[b"CLIENT", b"REPLY", b"ON"])
}

/// A command that every server queues, that needs no permission, and that fails with
/// [`MARKER_ERROR`](super::connection_state::MARKER_ERROR) when it runs.
pub(super) fn marker_command() -> Vec<u8> {
    encoded(&[b"AUTH", b"", b"", b""])
}

/// A command that every server rejects, without side effects.
pub(super) fn failing_command() -> Vec<u8> {
    encoded(&[b"CLIENT"])
}

fn reply_mode(token: &[u8]) -> Option<ReplyMode> {
    match token.to_ascii_lowercase().as_slice() {
        b"on" => Some(ReplyMode::On),
        b"off" => Some(ReplyMode::Off),
        b"skip" => Some(ReplyMode::Skip),
        _ => None,
    }
}

fn select_stand_in(command: &[u8], args: &[&[u8]]) -> StandIn {
    let entry = match args {
        [_, db] => parse_db_number(db)
            .map_or(CommandEffect::Plain, |db| CommandEffect::StateChange(StateChange::Session(SessionChange::Db(db)))),
        _ => CommandEffect::Plain,
    };
    (command.to_vec(), entry)
}

fn auth_stand_in(command: &[u8], args: &[&[u8]]) -> StandIn {
    let entry = auth_credentials(args).map_or(CommandEffect::Plain, |credentials| {
        CommandEffect::StateChange(StateChange::Session(SessionChange::Identity(credentials)))
    });
    (command.to_vec(), entry)
}

fn hello_stand_in(command: &[u8], args: &[&[u8]]) -> StandIn {
    let hello = Hello::parse(args);
    (hello.request(command), hello.entry())
}

pub(super) fn not_in_multi_error(name: &[u8]) -> Vec<u8> {
    format!("-ERR Command '{}' not allowed in transactions\r\n", name.to_ascii_lowercase().escape_ascii()).into_bytes()
}

pub(super) fn not_while_subscribed_error(name: &[u8]) -> Vec<u8> {
    format!(
        "-ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this \
         context\r\n",
        name.to_ascii_lowercase().escape_ascii()
    )
    .into_bytes()
}

fn encoded(argv: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(argv, &mut out);
    out
}
