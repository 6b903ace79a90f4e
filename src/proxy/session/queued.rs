//! Local commands on a dedicated link. `HELLO`, `AUTH` and `SELECT` are forwarded, and take effect when the upstream accepts them. Inside
//! `MULTI`, other local commands are replaced by a *stand-in*: a harmless command with the same permissions, arity and errors. When the
//! `EXEC` reply shows that the stand-in ran, Lockgate applies the real effect or substitutes its own reply.

use super::admission::Admission;
use super::handshake::{Hello, canonical_number, credentials_of};
use super::step::OWN_CHANNEL;
use super::transaction::{Change, Entry, NOTED_MAX, Replies, SessionChange};
use super::{Gone, Session};
use crate::commands::client::{ClientCall, integer, kept_name};
use crate::commands::{Effect, Here, Plan, Treatment, client_effect, plan, resolve};
use crate::domain::Resp;
use crate::protocol::args::{args, encode_command};
use crate::protocol::request::RequestFrame;
use crate::proxy::client_list::Listed;
use crate::testing::injected_bug;
use crate::upstream::dial::{Identity, LinkKey};

/// A client ID that no server ever assigns.
const NOBODY: &[u8] = b"9223372036854775807";

/// The request that is sent upstream for a command, and its effect on success.
type QueuedInstead = (Vec<u8>, Entry);

impl Session {
    /// Sends a local command or its stand-in on the dedicated link, if the upstream has to apply it, queue it (`MULTI`) or reject it (RESP2
    /// subscriber). Returns `false` if Lockgate has to answer it instead. No replies may be pending.
    pub(super) fn queue_own(&mut self, command: &[u8], frame: &RequestFrame) -> bool {
        let facts = self.worker.links().facts();
        let name = &command[frame.name.clone()];
        let args: Vec<&[u8]> = args(command).collect();
        let here = match facts.table.find(name).map(|entry| entry.treatment) {
            Some(Treatment::Here(here)) => here,
            Some(Treatment::Look(look)) => match resolve(look, &args).0 {
                Treatment::Here(here) => here,
                _ => return false,
            },
            _ => return false,
        };
        let resp = self.resp();
        let Some(own) = self.own.as_mut() else { return false };
        if own.is_relay
            && own.kept.is_none()
            && (here != Here::Quit || own.talk.is_heard())
            && let Some((request, entry)) = relayed(here, command, &args)
        {
            own.forward_entry(
                &request,
                if own.talk.is_pubsub_only() && here != Here::Reset { Entry::Plain } else { entry },
            );
            return true;
        }
        let ends_it = here == Here::Quit || (here == Here::Reset && args.len() == 1);
        let (is_multi, is_pubsub_only) = (own.talk.is_multi(), own.talk.is_pubsub_only());
        let is_of_link = matches!(here, Here::Select | Here::Auth | Here::Hello);
        if ends_it || !(is_multi || is_pubsub_only || is_of_link) {
            return false;
        }
        let (request, entry) = match here {
            // The upstream rejects `LOCK.*` as unknown, which aborts an open transaction.
            Here::Lock => {
                let says = if is_multi { not_in_multi(name) } else { not_while_subscribed(name) };
                own.link.push(command);
                own.talk.sent_replaced(says);
                return true;
            }
            // A failing command is sent instead, which also aborts an open transaction.
            Here::OwnChannel => {
                let says =
                    if is_multi { format!("-{OWN_CHANNEL}\r\n").into_bytes() } else { not_while_subscribed(name) };
                own.link.push(&refused());
                own.talk.sent_replaced(says);
                return true;
            }
            _ if is_pubsub_only => (command.to_vec(), Entry::Plain),
            _ if own.talk.noted() >= NOTED_MAX => (refused(), Entry::Plain),
            Here::Client => match self.queued_client(command, &args) {
                Some(queued) => queued,
                None => return true,
            },
            Here::Select => select(command, &args),
            Here::Auth => auth(command, &args),
            Here::Hello => hello(command, &args),
            Here::Command => match plan(&args, resp) {
                Plan::Forward => (command.to_vec(), Entry::Plain),
                Plan::Ask { request, merge } => (request, Entry::Merge(merge)),
            },
            Here::DeleteUsers => (command.to_vec(), Entry::Answer(args.iter().copied().map(Box::from).collect())),
            // `INFO` is forwarded unchanged, so its reply lacks Lockgate's section.
            Here::Quit | Here::Reset | Here::Info => (command.to_vec(), Entry::Plain),
        };
        if let Some(own) = self.own.as_mut() {
            let is_marked = is_multi && entry.may_be_mute();
            own.forward_entry(&request, entry);
            if is_marked {
                own.link.push(&marker());
                own.talk.sent(Entry::Marker);
            }
        }
        true
    }

    /// The stand-in for a `CLIENT` command in a transaction, or `None` if one has already been sent.
    fn queued_client(&mut self, command: &[u8], args: &[&[u8]]) -> Option<QueuedInstead> {
        let as_it_is = |entry| Some((command.to_vec(), entry));
        let Some(subcommand) = args.get(1) else { return as_it_is(Entry::Plain) };
        if let Some(call) = ClientCall::read(args)
            && !(injected_bug("forward-queued-client-id") && call == ClientCall::Id)
        {
            // Truncate names: they are not sent upstream, so nothing else limits the memory that they use here.
            let is_naming = matches!(call, ClientCall::SetName(_) | ClientCall::SetInfo(..));
            let kept = |arg: &&[u8]| Box::from(if is_naming { kept_name(arg) } else { arg });
            let request = match call {
                ClientCall::List(filters) => self.list_with_own(args, filters),
                call => call.stand_in(args),
            };
            return Some((request, Entry::Answer(args.iter().map(kept).collect())));
        }
        match (subcommand.to_ascii_lowercase().as_slice(), args.get(2..).unwrap_or_default()) {
            (b"reply", [mode]) => match reply_mode(mode) {
                Some(mode) => Some((reply_stand_in(), Entry::Change(Change::Replies(mode)))),
                None => as_it_is(Entry::Plain),
            },
            (b"tracking", _) => {
                let (request, entry) = self.tracking(command, args);
                Some((request, entry))
            }
            (b"maint_notifications", _) => {
                // An upstream that accepted this would redirect clients past Lockgate.
                let word = subcommand.escape_ascii();
                let says = format!("-ERR unknown subcommand '{word}'. Try CLIENT HELP.\r\n");
                if let Some(own) = self.own.as_mut() {
                    own.link.push(&refused());
                    own.talk.sent_replaced(says.into_bytes());
                }
                None
            }
            _ => as_it_is(match client_effect(args) {
                Effect::Flag => Entry::Change(Change::Flag),
                Effect::Sticky => Entry::Change(Change::Lasting),
                _ => Entry::Plain,
            }),
        }
    }

    /// The stand-in for `CLIENT LIST`. It includes this client's link if the filters allow, because the link's state during `EXEC` differs
    /// from its state afterwards.
    fn list_with_own(&self, args: &[&[u8]], filters: &[&[u8]]) -> Vec<u8> {
        let own = self.own.as_ref().map_or(0, |own| own.link.upstream_id()).to_string();
        let is_by_id = match filters {
            [] => true,
            [id, numbers @ ..] => {
                id.eq_ignore_ascii_case(b"id") && !numbers.is_empty() && numbers.iter().all(|n| integer(n).is_some())
            }
        };
        if own == "0" || !is_by_id {
            return ClientCall::List(filters).stand_in(args);
        }
        let mut words = args.to_vec();
        if filters.is_empty() {
            words.push(b"ID");
        }
        words.push(own.as_bytes());
        encoded(&words)
    }

    /// Rewrites `CLIENT TRACKING` with the upstream's ID of the `REDIRECT` target.
    fn tracking(&self, command: &[u8], args: &[&[u8]]) -> QueuedInstead {
        let is_killed = |id| self.is_killed_before(id);
        let redirected = match self.redirect_target(args) {
            Ok(redirected) if !redirected.as_ref().is_some_and(|(id, _)| is_killed(*id)) => redirected,
            // The target is unknown, has no dedicated link or is killed earlier in the transaction. An unused ID makes the command fail.
            _ => {
                let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"redirect")).map(|at| at + 1);
                let mut words = args.to_vec();
                if let Some(id) = at.and_then(|at| words.get_mut(at)) {
                    *id = NOBODY;
                }
                return (encoded(&words), Entry::Plain);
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
    fn is_killed_before(&self, id: u64) -> bool {
        let (Some(own), Some(card)) = (self.own.as_ref(), self.worker.registry().find(id)) else { return false };
        let client = Listed::without_link(card);
        id != own.client_id
            && own.talk.queued_answers().any(|words| {
                let words: Vec<&[u8]> = words.iter().map(|word| &**word).collect();
                match ClientCall::read(&words) {
                    Some(ClientCall::Kill(filters)) => {
                        self.kill_filters(filters).is_ok_and(|filters| filters.take(&client))
                    }
                    _ => false,
                }
            })
    }

    /// Applies the session changes and authentication failures that replies on the dedicated link have shown.
    pub(super) fn apply_changes(&mut self) {
        let Some(own) = self.own.as_mut() else { return };
        let wrong = own.talk.take_wrong();
        let changes = own.talk.take_changes();
        for credentials in wrong {
            self.was_wrong(&Identity::Named(credentials.into()));
        }
        if changes.is_empty() {
            return;
        }
        let mut key = self.key.clone();
        for change in changes {
            match change {
                SessionChange::Db(db) => key.db = db,
                SessionChange::Reset => {
                    key = LinkKey { identity: Identity::Stranger, db: 0, resp: Resp::V2 };
                    self.admission = Admission::Unasked;
                    self.card().profile().name.clear();
                    if let Some(account) = &mut self.account {
                        account.begins_anew();
                    }
                }
                SessionChange::Identity(credentials) => key.identity = Identity::Named(credentials.into()),
                SessionChange::Hello { resp, auth, name } => {
                    key.resp = resp.unwrap_or(key.resp);
                    if let Some(credentials) = auth {
                        key.identity = Identity::Named(credentials.into());
                    }
                    if let Some(name) = name {
                        self.card().profile().name = name;
                    }
                }
            }
        }
        if key != self.key {
            if let Some(own) = self.own.as_mut() {
                own.rekey(key.clone());
            }
            self.set_key(key);
            self.enforce_user_connections();
        }
    }

    /// Emulates `CLIENT REPLY`. The upstream only checks the permission with `CLIENT REPLY ON` and keeps replying, and Lockgate drops the
    /// suppressed replies.
    pub(super) async fn client_reply(&mut self, command: &[u8], args: &[&[u8]]) -> Result<(), Gone> {
        let mode = match args {
            [_, _, mode] => reply_mode(mode),
            [_, _, mode, ..] if injected_bug("accept-extra-client-reply-args") => reply_mode(mode),
            _ => None,
        };
        let Some(mode) = mode else { return self.relay_alone(command).await };
        let reply = match self.own.is_some() {
            true => self.ask_own(&reply_stand_in()).await?,
            false => match self.ask(reply_stand_in()).await? {
                Ok(reply) => reply,
                Err(error) => return self.has_no_answer(&error).await,
            },
        };
        if reply.first() == Some(&b'-') {
            self.answer(&reply);
            return Ok(());
        }
        if mode != Replies::On
            && let Err(error) = self.take_own(crate::commands::Why::ReplyMode).await?
        {
            return self.has_no_own(&error).await;
        }
        if let Some(own) = self.own.as_mut() {
            own.talk.switch_replies(mode);
        }
        if mode == Replies::On {
            self.answer(&reply);
        }
        Ok(())
    }
}

/// The request and effect of a local command on a relay link, where it is forwarded unchanged. Returns `None` if Lockgate still handles it.
/// That includes `CLIENT REPLY`, because state tracking needs every reply.
fn relayed(here: Here, command: &[u8], args: &[&[u8]]) -> Option<QueuedInstead> {
    let (request, entry) = match here {
        Here::Lock | Here::OwnChannel | Here::Info => return None,
        Here::Client => {
            let is = |word: &[u8]| args.get(1).is_some_and(|subcommand| subcommand.eq_ignore_ascii_case(word));
            if is(b"reply") || is(b"maint_notifications") {
                return None;
            }
            let entry = match client_effect(args) {
                Effect::TrackingOn | Effect::TrackingOff => tracking_entry(args, redirect(args)),
                _ => Entry::Plain,
            };
            (command.to_vec(), entry)
        }
        Here::Select => select(command, args),
        Here::Auth => auth(command, args),
        Here::Hello => hello(command, args),
        Here::Reset if args.len() == 1 => (command.to_vec(), Entry::Change(Change::Session(SessionChange::Reset))),
        Here::Reset | Here::Quit | Here::Command | Here::DeleteUsers => (command.to_vec(), Entry::Plain),
    };
    Some(match entry {
        entry @ Entry::Hello { .. } => (command.to_vec(), entry),
        entry => (request, entry),
    })
}

/// The client ID that `CLIENT TRACKING … REDIRECT` names.
fn redirect(args: &[&[u8]]) -> Option<u64> {
    let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"redirect"))?;
    std::str::from_utf8(args.get(at + 1)?).ok()?.parse().ok()
}

/// The effect of a successful `CLIENT TRACKING`. `target` is Lockgate's ID of the `REDIRECT` target.
pub(super) fn tracking_entry(args: &[&[u8]], target: Option<u64>) -> Entry {
    let has = |word: &[u8]| args.iter().skip(2).any(|arg| arg.eq_ignore_ascii_case(word));
    match args.get(2).map(|on| on.to_ascii_lowercase()).as_deref() {
        Some(b"on") => Entry::Change(Change::Tracking { redirect: target, is_noloop: has(b"noloop") }),
        Some(b"off") => Entry::Change(Change::NoTracking),
        _ => Entry::Plain,
    }
}

/// A `CLIENT REPLY` that changes nothing, used as a permission check.
fn reply_stand_in() -> Vec<u8> {
    encoded(&[b"CLIENT", b"REPLY", b"ON"])
}

/// A command that every server queues, that needs no permission, and that fails with
/// [`MARKER_ERROR`](super::connection_state::MARKER_ERROR) when it runs.
pub(super) fn marker() -> Vec<u8> {
    encoded(&[b"AUTH", b"", b"", b""])
}

/// A command that every server rejects, without side effects.
pub(super) fn refused() -> Vec<u8> {
    encoded(&[b"CLIENT"])
}

fn reply_mode(word: &[u8]) -> Option<Replies> {
    match word.to_ascii_lowercase().as_slice() {
        b"on" => Some(Replies::On),
        b"off" => Some(Replies::Off),
        b"skip" => Some(Replies::Skip),
        _ => None,
    }
}

fn select(command: &[u8], args: &[&[u8]]) -> QueuedInstead {
    let entry = match args {
        [_, db] => {
            canonical_number(db).map_or(Entry::Plain, |db| Entry::Change(Change::Session(SessionChange::Db(db))))
        }
        _ => Entry::Plain,
    };
    (command.to_vec(), entry)
}

fn auth(command: &[u8], args: &[&[u8]]) -> QueuedInstead {
    let entry = credentials_of(args)
        .map_or(Entry::Plain, |credentials| Entry::Change(Change::Session(SessionChange::Identity(credentials))));
    (command.to_vec(), entry)
}

fn hello(command: &[u8], args: &[&[u8]]) -> QueuedInstead {
    let hello = Hello::parse(args);
    (hello.request(command), hello.entry())
}

pub(super) fn not_in_multi(name: &[u8]) -> Vec<u8> {
    format!("-ERR Command '{}' not allowed in transactions\r\n", name.to_ascii_lowercase().escape_ascii()).into_bytes()
}

pub(super) fn not_while_subscribed(name: &[u8]) -> Vec<u8> {
    format!(
        "-ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this \
         context\r\n",
        name.to_ascii_lowercase().escape_ascii()
    )
    .into_bytes()
}

fn encoded(words: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(words, &mut out);
    out
}
