//! The `CLIENT` command. Subcommands about clients are answered from Lockgate's registry once the upstream has accepted a stand-in. Those
//! that change connection state use a dedicated link. The rest are forwarded.

use std::sync::Arc;

use super::moving::Notices;
use super::queued::tracking_entry;
use super::transaction::{Change, Entry};
use super::{Gone, Session};
use crate::commands::client::{ClientCall, integer, kept_name};
use crate::commands::{Effect, Why, client_effect};
use crate::domain::Resp;
use crate::protocol::args::encode_command;
use crate::protocol::frame::{self, Value, decode};
use crate::protocol::request::RequestFrame;
use crate::protocol::unavailable;
use crate::proxy::client_list::{self, Filters, Listed};
use crate::proxy::registry::{Card, Wish};
use crate::testing::injected_bug;
use crate::upstream::call::Caller;

/// A longer pause overflows the server's clock when added to the current time, so it ends immediately.
const PAUSE_MAX_MS: u64 = i64::MAX as u64 - (1 << 44);

/// The result of a locally executed `CLIENT` command.
pub(super) struct ClientOutcome {
    pub reply: Vec<u8>,
    /// The client killed its own connection, which is closed after the reply.
    pub is_last: bool,
}

/// Whether a `CLIENT TRACKING` command can be forwarded.
pub(super) enum TrackingRedirect {
    /// There is no redirect, or the target client was given the chance to acquire a dedicated link.
    Ready,
    /// The command is rejected with this reply.
    Refused(Vec<u8>),
    /// The upstream is unavailable, and the client has been notified.
    Told,
}

impl From<Vec<u8>> for ClientOutcome {
    fn from(reply: Vec<u8>) -> Self {
        ClientOutcome { reply, is_last: false }
    }
}

impl Session {
    pub(super) async fn client_command(
        &mut self,
        command: &[u8],
        frame: &RequestFrame,
        args: &[&[u8]],
    ) -> Result<(), Gone> {
        let Some(subcommand) = args.get(1).map(|word| word.to_ascii_lowercase()) else {
            return self.relay(command).await;
        };
        self.card().touch(&[b"client|", &*subcommand].concat());
        if let Some(call) = ClientCall::read(args) {
            let Some(judged) = self.judge(call.stand_in(args)).await? else { return Ok(()) };
            let answered = self.client_answer(call, judged).await?;
            if answered.is_last && !self.is_heard() {
                return self.is_to_leave().await;
            }
            self.answer(&answered.reply);
            if answered.is_last {
                self.flushed().await?;
                return Err(Gone);
            }
            return Ok(());
        }
        match subcommand.as_slice() {
            b"maint_notifications" => {
                // An upstream that accepted this would redirect clients past Lockgate.
                self.notices = Notices::read(&args[2..]);
                let word = String::from_utf8_lossy(args[1]);
                self.answer_line(&format!("-ERR unknown subcommand '{word}'. Try CLIENT HELP."));
                Ok(())
            }
            b"reply" => self.client_reply(command, args).await,
            b"tracking" | b"no-evict" | b"no-touch" | b"caching" | b"import-source" => {
                self.change_connection(command, frame, args).await
            }
            _ => self.relay(command).await,
        }
    }

    /// Sends a stand-in on the link that the real command would use, and returns the reply. Returns `None` if the upstream is unavailable
    /// and the client has been notified.
    async fn judge(&mut self, question: Vec<u8>) -> Result<Option<Vec<u8>>, Gone> {
        if self.own.as_ref().is_some_and(|own| own.may_ask()) {
            return self.ask_own(&question).await.map(Some);
        }
        match self.ask(question).await? {
            Ok(reply) => Ok(Some(reply)),
            Err(error) => {
                self.has_no_answer(&error).await?;
                Ok(None)
            }
        }
    }

    /// Executes `call` locally if `upstream_reply`, the reply to its stand-in, shows success. Otherwise returns that reply.
    pub(super) async fn client_answer(&mut self, call: ClientCall<'_>, judged: Vec<u8>) -> Result<ClientOutcome, Gone> {
        if !call.is_accepted(&judged)
            && !(injected_bug("apply-rejected-client-pause") && matches!(call, ClientCall::Pause { .. }))
            && !(injected_bug("apply-rejected-client-kill") && matches!(call, ClientCall::Kill(_)))
        {
            return Ok(judged.into());
        }
        let mut out = Vec::new();
        match call {
            ClientCall::Id => frame::integer(self.card().id as i64, &mut out),
            ClientCall::GetName => {
                let name = self.card().profile().name.clone();
                match name.is_empty() {
                    true => frame::null(self.resp(), &mut out),
                    false => frame::bulk(&name, &mut out),
                }
            }
            ClientCall::SetName(name) => {
                self.card().profile().name = kept_name(name).to_vec();
                out = judged;
            }
            ClientCall::SetInfo(field, value) => {
                self.set_info(field, value);
                out = judged;
            }
            ClientCall::Capa(words) => {
                let can_redirect = words.iter().any(|word| word.eq_ignore_ascii_case(b"redirect"));
                self.card().profile().can_redirect |= can_redirect;
                out = judged;
            }
            ClientCall::Info => match decode(&judged) {
                Ok(Value::Bulk(line)) => text(self.resp(), &client_list::own_line(self.card(), line), &mut out),
                _ => out = judged,
            },
            ClientCall::List(filters) => return self.list(filters, &judged).await.map(ClientOutcome::from),
            ClientCall::GetRedir | ClientCall::TrackingInfo => out = self.with_own_redirect(judged),
            ClientCall::Kill(filters) => return self.kill(filters).await,
            ClientCall::Unblock { id, with_error } => {
                return self.unblock(id, with_error).await.map(ClientOutcome::from);
            }
            ClientCall::Pause { ms, is_of_all } => {
                if ms <= PAUSE_MAX_MS {
                    self.worker.registry().pause(ms, is_of_all);
                }
                out = judged;
            }
            ClientCall::Unpause => {
                self.worker.registry().unpause();
                out = judged;
            }
        }
        Ok(out.into())
    }

    fn set_info(&self, field: &[u8], value: &[u8]) {
        let mut profile = self.card().profile();
        match field.to_ascii_lowercase().as_slice() {
            b"lib-name" => profile.lib_name = kept_name(value).to_vec(),
            b"lib-ver" => profile.lib_ver = kept_name(value).to_vec(),
            // Ignore unknown fields: a newer upstream would store them on the link, where the next session would see them.
            _ => {}
        }
    }

    /// Builds the reply to `CLIENT LIST`. `listed` is the upstream's reply to the stand-in.
    async fn list(&mut self, filters: &[&[u8]], listed: &[u8]) -> Result<Vec<u8>, Gone> {
        let registry = self.worker.registry().clone();
        let mut out = Vec::new();
        if let Ok(Value::Bulk(lines)) = decode(listed)
            && let Some(names) = client_list::fields_of(lines)
        {
            registry.saw_list_fields(names);
        } else if registry.list_fields().is_none() {
            // The reply was empty, so list all clients to learn the field names. That needs no further permission.
            let mut all = Vec::new();
            encode_command(&[&b"CLIENT"[..], b"LIST"], &mut all);
            if let Ok(lines) = self.ask(all).await?
                && let Ok(Value::Bulk(lines)) = decode(&lines)
                && let Some(names) = client_list::fields_of(lines)
            {
                registry.saw_list_fields(names);
            }
        }
        let fields = registry.list_fields();
        let collects_ids = collects_ids(fields.as_deref());
        let filters = match Filters::read(filters, self.card().id, false, collects_ids) {
            Ok(filters) => filters,
            Err(line) => {
                frame::error(line, &mut out);
                return Ok(out);
            }
        };
        let mut cards: Vec<_> = match filters.only_ids().filter(|_| !collects_ids) {
            Some(ids) => ids.filter_map(|id| registry.find(id)).collect(),
            None => registry.all(),
        };
        // Clients that are being killed are omitted.
        cards.retain(|card| card.wished() != Wish::Kill);
        let mut clients = self.with_links(cards).await?;
        self.as_in_exec(&mut clients, &filters, listed);
        let mut lines = Vec::new();
        for client in clients.iter().filter(|client| filters.take(client)) {
            client.line(fields.as_deref(), &mut lines);
        }
        text(self.resp(), &lines, &mut out);
        Ok(out)
    }

    /// Inside `EXEC`, shows this client's link as the upstream listed it when the command ran.
    fn as_in_exec(&self, clients: &mut Vec<Listed>, filters: &Filters, listed: &[u8]) {
        let Some(own) = self.own.as_ref().filter(|own| own.talk.due().is_some()) else { return };
        let Ok(Value::Bulk(lines)) = decode(listed) else { return };
        let is_own = |client: &Listed| client.card().id == own.client_id;
        match client_list::line_of(lines, own.link.upstream_id()) {
            Some(line) => clients.iter_mut().filter(|client| is_own(client)).for_each(|client| client.was(line)),
            // The upstream could evaluate all filters, and they excluded this link.
            None if filters.are_of_links_alone() => clients.retain(|client| !is_own(client)),
            // A filter on data that only Lockgate has, such as the name, kept the upstream from listing the link.
            None => clients
                .iter_mut()
                .filter(|client| is_own(client))
                .for_each(|client| client.was_queueing(u64::from(own.talk.was_queued()) + own.talk.markers_queued())),
        }
    }

    /// Combines each client's record with the upstream's listing of its dedicated link. The caller has checked the permission.
    async fn with_links(&mut self, cards: Vec<Arc<Card>>) -> Result<Vec<Listed>, Gone> {
        let asked: Vec<_> =
            cards.into_iter().map(|card| (card.upstream_id(), card)).map(|(id, card)| (card, id)).collect();
        let numbers: Vec<String> = asked.iter().map(|(_, id)| id).filter(|id| **id != 0).map(u64::to_string).collect();
        if numbers.is_empty() {
            return Ok(asked.into_iter().map(|(card, _)| Listed::without_link(card)).collect());
        }
        let mut words: Vec<&[u8]> = vec![b"CLIENT", b"LIST", b"ID"];
        words.extend(numbers.iter().map(|number| number.as_bytes()));
        let mut question = Vec::new();
        encode_command(&words, &mut question);
        let links = self.worker.links();
        let listed =
            self.guard(links.caller(&links.service_pool(links.default_db())).call(question)).await?.unwrap_or_default();
        let lines = match decode(&listed) {
            Ok(Value::Bulk(lines)) => lines,
            // Lockgate's account may not list clients, so only local data is used.
            _ => b"",
        };
        Ok(Listed::with_links(asked, lines))
    }

    /// Replaces the upstream's client ID of the `REDIRECT` target in `reply` with Lockgate's.
    fn with_own_redirect(&self, reply: Vec<u8>) -> Vec<u8> {
        const FIELD: &[u8] = b"redirect\r\n:";
        let number = match reply.first() {
            Some(b':') => 1,
            _ => match memchr::memmem::find(&reply, FIELD) {
                Some(at) => at + FIELD.len(),
                None => return reply,
            },
        };
        let Some(len) = memchr::memchr(b'\r', &reply[number..]) else { return reply };
        let named = integer(&reply[number..number + len]).and_then(|id| u64::try_from(id).ok()).filter(|id| *id > 0);
        let Some(named) = named else { return reply };
        let asked_for = self.own.as_ref().and_then(|own| own.talk.redirect());
        let id = asked_for.or_else(|| self.worker.registry().find_by_link(named)).unwrap_or(named);
        [&reply[..number], id.to_string().as_bytes(), &reply[number + len..]].concat()
    }

    /// Forwards `CLIENT TRACKING` and similar settings on a dedicated link, which keeps their state.
    async fn change_connection(&mut self, command: &[u8], frame: &RequestFrame, args: &[&[u8]]) -> Result<(), Gone> {
        let effect = client_effect(args);
        let changes_nothing = matches!(effect, Effect::TrackingOff | Effect::None);
        if self.own.is_none() && changes_nothing {
            return self.relay_alone(command).await;
        }
        match self.ready_redirect(args).await? {
            TrackingRedirect::Ready => {}
            TrackingRedirect::Refused(reply) => {
                self.answer(&reply);
                return Ok(());
            }
            TrackingRedirect::Told => return Ok(()),
        }
        let redirected = match self.redirect_target(args) {
            Ok(redirected) => redirected,
            Err(error) => {
                self.answer_line(&error);
                return Ok(());
            }
        };
        let why = match effect {
            Effect::TrackingOn => Why::Tracking,
            _ => Why::ClientFlags,
        };
        if let Err(error) = self.take_own(why).await? {
            return self.has_no_own_for(why, &error).await;
        }
        debug_assert!(frame.args > 0);
        if let Some(own) = self.own.as_mut() {
            let (target, command) = match &redirected {
                Some((target, command)) => (Some(*target), command.as_slice()),
                None => (None, command),
            };
            let entry = match effect {
                Effect::TrackingOn | Effect::TrackingOff => tracking_entry(args, target),
                Effect::Flag => Entry::Change(Change::Flag),
                Effect::Sticky => Entry::Change(Change::Lasting),
                _ => Entry::Plain,
            };
            match args[1].eq_ignore_ascii_case(b"caching") {
                true => own.forward_caching(command),
                false => own.forward_entry(command, entry),
            }
        }
        Ok(())
    }

    /// Checks that this client may use `CLIENT TRACKING … REDIRECT id`, and waits for the target to acquire a dedicated link that the
    /// upstream can redirect to.
    pub(super) async fn ready_redirect(&mut self, args: &[&[u8]]) -> Result<TrackingRedirect, Gone> {
        const NOT_THERE: &[u8] = b"-ERR The client ID you want redirect to does not exist";
        let Some((question, id)) = redirect_stand_in(args) else { return Ok(TrackingRedirect::Ready) };
        let Some(judged) = self.judge(question).await? else { return Ok(TrackingRedirect::Told) };
        if !judged.starts_with(NOT_THERE) {
            return Ok(TrackingRedirect::Refused(judged));
        }
        let Some(card) = self.worker.registry().find(id) else { return Ok(TrackingRedirect::Refused(judged)) };
        if card.id == self.card().id && self.take_own(Why::Tracking).await?.is_err() {
            return Ok(TrackingRedirect::Ready);
        }
        card.keep_link();
        let limit = self.worker.links().settings().connect_timeout;
        // After a timeout, `redirect_target` reports the missing link.
        let _ = self.guard(tokio::time::timeout(limit, card.link_comes())).await?;
        Ok(TrackingRedirect::Ready)
    }

    /// Translates the ID in `CLIENT TRACKING … REDIRECT id` to the upstream's. Returns Lockgate's ID and the rewritten command.
    pub(super) fn redirect_target(&self, args: &[&[u8]]) -> Result<Option<(u64, Vec<u8>)>, String> {
        let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"redirect"));
        let Some((at, id)) = at.and_then(|at| Some((at + 1, args.get(at + 1)?))) else { return Ok(None) };
        let Some(id) = std::str::from_utf8(id).ok().and_then(|id| id.parse().ok()) else { return Ok(None) };
        let missing = "-ERR The client ID you want redirect to does not exist";
        let card = self.worker.registry().find(id).ok_or(missing)?;
        if card.upstream_id() != 0 {
            card.keep_link();
        }
        let upstream = card.upstream_id();
        if upstream == 0 {
            return Err(format!(
                "-{}",
                unavailable::line(
                    "the redirect target has no dedicated upstream link; try again, or raise links.own_max"
                )
            ));
        }
        let upstream = upstream.to_string();
        let mut words = args.to_vec();
        words[at] = upstream.as_bytes();
        let mut out = Vec::new();
        encode_command(&words, &mut out);
        Ok(Some((id, out)))
    }

    /// Parses the filters of a `CLIENT KILL` that the upstream has accepted.
    pub(super) fn kill_filters(&self, words: &[&[u8]]) -> Result<Filters, String> {
        match words {
            [addr] => Ok(Filters::of_address(addr)),
            _ => {
                let collects_ids = collects_ids(self.worker.registry().list_fields().as_deref());
                Filters::read(words, self.card().id, true, collects_ids)
            }
        }
    }

    /// Executes a `CLIENT KILL` that the upstream has authorized.
    async fn kill(&mut self, filters: &[&[u8]]) -> Result<ClientOutcome, Gone> {
        let registry = self.worker.registry().clone();
        let mut reply = Vec::new();
        let filters = match self.kill_filters(filters) {
            Ok(filters) => filters,
            Err(line) => {
                frame::error(line, &mut reply);
                return Ok(reply.into());
            }
        };
        let clients = match filters.ask_for_links() {
            true => self.with_links(registry.all()).await?,
            false => registry.all().into_iter().map(Listed::without_link).collect(),
        };
        // Clients that are already being killed do not count.
        let is_meant = |client: &&Listed| client.card().wished() != Wish::Kill && filters.take(client);
        let victims: Vec<_> = clients.iter().filter(is_meant).map(|client| client.card().clone()).collect();
        self.end(&victims).await?;
        match (filters.are_an_address(), victims.is_empty()) {
            (true, true) => frame::error("ERR No such client", &mut reply),
            (true, false) => frame::simple("OK", &mut reply),
            (false, _) => frame::integer(victims.len() as i64, &mut reply),
        }
        let is_last = victims.iter().any(|card| card.id == self.card().id);
        Ok(ClientOutcome { reply, is_last })
    }

    /// Disconnects all `victims` except this client. Their dedicated links may close only later, so they are also killed on the upstream,
    /// which ends any blocking command before the caller gets its reply.
    async fn end(&mut self, victims: &[Arc<Card>]) -> Result<(), Gone> {
        let links = self.worker.links();
        let mut asked = Vec::new();
        for card in victims.iter().filter(|card| card.id != self.card().id) {
            card.wish(Wish::Kill);
            // After the kill request, the victim's link is not reused by another session.
            let upstream = card.upstream_id();
            if upstream != 0 {
                asked.push(links.caller(&self.pool).call(client_request(&[b"KILL", b"ID"], upstream, None)));
            }
        }
        for ended in asked {
            let _ = self.guard(ended).await?;
        }
        Ok(())
    }

    /// Executes a `CLIENT UNBLOCK` that the upstream has authorized.
    async fn unblock(&mut self, id: i64, with_error: bool) -> Result<Vec<u8>, Gone> {
        let card = u64::try_from(id).ok().and_then(|id| self.worker.registry().find(id));
        let mut out = Vec::new();
        // The calling client is not blocked: any blocking command of its own comes after the current transaction.
        let Some(card) = card.filter(|card| card.id != self.card().id) else {
            frame::integer(0, &mut out);
            return Ok(out);
        };
        if card.waits_for_lock.load(std::sync::atomic::Ordering::Acquire) {
            card.wish(if with_error { Wish::UnblockError } else { Wish::UnblockTimeout });
            frame::integer(1, &mut out);
            return Ok(out);
        }
        let pin = card.pin();
        if pin.upstream_id == 0 {
            frame::integer(0, &mut out);
            return Ok(out);
        }
        let mode: &[u8] = if with_error { b"ERROR" } else { b"TIMEOUT" };
        let asked =
            self.worker.links().caller(&self.pool).call(client_request(&[b"UNBLOCK"], pin.upstream_id, Some(mode)));
        // The task keeps the link pinned until the command has run, even if the calling client disconnects.
        let unblocked = tokio::task::spawn_local(async move {
            let reply = asked.await;
            drop(pin);
            reply
        });
        match self.guard(unblocked).await? {
            Ok(Ok(reply)) => out = reply,
            Ok(Err(error)) => frame::error(unavailable::line(&error), &mut out),
            Err(_) => frame::error(unavailable::line("Lockgate is shutting down"), &mut out),
        }
        Ok(out)
    }
}

/// Returns `CLIENT TRACKING … REDIRECT` with an unused client ID as a permission check, and the original ID.
fn redirect_stand_in(args: &[&[u8]]) -> Option<(Vec<u8>, u64)> {
    let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"redirect"))? + 1;
    let id = u64::try_from(integer(args.get(at)?)?).ok()?;
    let nobody = i64::MAX.to_string();
    let mut words = args.to_vec();
    words[at] = nobody.as_bytes();
    let mut question = Vec::new();
    encode_command(&words, &mut question);
    Some((question, id))
}

fn client_request(subcommand: &[&[u8]], id: u64, mode: Option<&[u8]>) -> Vec<u8> {
    let id = id.to_string();
    let mut words: Vec<&[u8]> = vec![b"CLIENT"];
    words.extend(subcommand);
    words.push(id.as_bytes());
    words.extend(mode);
    let mut out = Vec::new();
    encode_command(&words, &mut out);
    out
}

/// Whether the server combines several `ID` filters into one set. Servers that list the `capa` field do.
fn collects_ids(fields: Option<&[Box<[u8]>]>) -> bool {
    fields.is_some_and(|fields| fields.iter().any(|name| **name == *b"capa"))
}

/// Encodes text as Redis does: a bulk string in RESP2, a verbatim string in RESP3.
fn text(resp: Resp, text: &[u8], out: &mut Vec<u8>) {
    match resp {
        Resp::V2 => frame::bulk(text, out),
        Resp::V3 => {
            out.extend_from_slice(format!("={}\r\ntxt:", text.len() + 4).as_bytes());
            out.extend_from_slice(text);
            out.extend_from_slice(b"\r\n");
        }
    }
}
