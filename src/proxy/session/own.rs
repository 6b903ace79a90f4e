//! A session's dedicated upstream link: acquiring it, forwarding commands on it, and releasing it.

use std::sync::atomic::Ordering;
use std::task::Context;

use super::addresses::tells_addresses;
use super::client_command::TrackingRedirect;
use super::conversation::{Conversation, Grade};
use super::handshake::{canonical_number, credentials_in};
use super::kept::Kept;
use super::lock_keys::StreamedKeys;
use super::queued::{marker, refused};
use super::set_nx::{Gate, GateVerdict};
use super::transaction::{Change, ChannelCommand, Entry};
use super::{BIG_REQUEST, Big, Gone, HELD_REQUEST_MAX, Pause, Progress, Session, judge_big};
use crate::access::{Begun, Judge, Permitted, PermittedBeginning, Refusal};
use crate::commands::{Channel, CommandTable, Effect, Treatment, Why, resolve};
use crate::domain::Db;
use crate::events::Ears;
use crate::protocol::args::{args, encode_command};
use crate::protocol::frame;
use crate::protocol::request::RequestFrame;
use crate::proxy::registry::Path;
use crate::testing::injected_bug;
use crate::upstream::dial::LinkKey;
use crate::upstream::link::BACKLOG_MAX;
use crate::upstream::links::OwnError;
use crate::upstream::own::OwnLink;

/// A reply larger than this moves the session to a dedicated link.
pub(super) const BIG_REPLY: u64 = 256 << 10;
/// After a big reply, the session stays on its dedicated link for this many further replies.
pub(super) const BIG_REPLIES_KEEP: u32 = 16;
/// The channel of the no-op write, which makes `WAIT` cover earlier writes on shared links and tests whether writes are paused.
const WAIT_CHANNEL: &[u8] = b"lockgate:wait";

/// A session's dedicated link and its state.
pub(super) struct OwnMode {
    /// The link belongs to this session for its whole lifetime. Commands that Lockgate emulates on shared links are forwarded unchanged.
    pub(super) is_relay: bool,
    pub(super) link: OwnLink,
    pub(super) talk: Conversation,
    pub(super) incoming: super::bring::Incoming,
    /// Lockgate's ID of the client.
    pub(super) client_id: u64,
    /// The client's subscriptions to Lockgate's event channels.
    ears: Ears,
    /// The plan and permit of the big command that is being streamed. The plan is applied when the command is complete.
    streaming: Option<(OwnPlan, PermittedBeginning)>,
    /// On a quorum, checks that the command that is streaming names no lock key.
    streamed_keys: Option<StreamedKeys>,
    /// Data for authorizing commands again when permissions change. Only for Lockgate's own users.
    pub(super) kept: Option<Box<Kept>>,
}

/// The settings that apply to one pass over the client's input.
struct OwnTerms<'a> {
    table: &'a CommandTable,
    gate: Gate,
    judge: Judge,
    /// `CLIENT PAUSE` is blocking writes on the upstream.
    is_paused: bool,
}

/// How a command is handled on a dedicated link.
#[derive(Clone, Copy)]
enum OwnPlan {
    Forward { effect: Effect, is_blocking: bool, is_known: bool },
    Here,
    Hang,
}

impl Session {
    /// Waits for pending replies, then acquires a dedicated link. `Ok(Err(_))` is a failure to report to the client.
    pub(super) async fn take_own(&mut self, why: Why) -> Result<Result<(), OwnError>, Gone> {
        if self.own.is_some() {
            return Ok(Ok(()));
        }
        self.drain().await?;
        let router = self.worker.router().clone();
        let key = self.key.clone();
        match self.guard(router.take_own(&key)).await? {
            Ok(link) => {
                self.worker.registry().took_own_link(why);
                tracing::debug!(client = self.card().id, why = why.name(), "taking a dedicated link");
                self.card().takes_link(link.upstream_id());
                self.own = Some(OwnMode::new(link, Conversation::new(key.resp), false, self));
                Ok(Ok(()))
            }
            Err(error) => Ok(Err(error)),
        }
    }

    /// Acquires the link that a relay session keeps for its lifetime. On failure, reports the error and disconnects.
    pub(super) async fn begin_relay(&mut self) -> Result<(), Gone> {
        let router = self.worker.router().clone();
        let key = self.key.clone();
        match self.guard(router.take_bare(&key)).await? {
            Ok(link) => {
                self.own = Some(OwnMode::new(link, Conversation::of_relay(key.resp), true, self));
                Ok(())
            }
            Err(error) => {
                self.has_no_own(&error).await?;
                self.flushed().await?;
                Err(Gone)
            }
        }
    }

    /// Moves the session to a dedicated link, for example so that a slow reader does not delay a shared one. If none is available, waits
    /// for the client to read its output.
    pub(super) async fn enter_own(&mut self, why: Why) -> Result<(), Gone> {
        // Another client's `REDIRECT` can require a link for a client that has not sent a command yet.
        self.is_admitted().await?;
        if let Err(error) = self.take_own(why).await? {
            tracing::debug!(client = self.card().id, %error, why = why.name(), "no dedicated link; waiting for the client");
            self.big_replies = 0;
            self.card().has_no_link();
            self.flushed().await?;
        }
        Ok(())
    }

    /// Acquires a dedicated link for an incomplete command longer than [`BIG_REQUEST_BYTES`].
    pub(super) async fn big_request(&mut self) -> Result<(), Gone> {
        if let Err(error) = self.take_own(Why::BigRequest).await? {
            // Disconnect, because finding the next command would require reading all of this one.
            self.answer_line(&format!("-{error}"));
            self.flushed().await?;
            return Err(Gone);
        }
        Ok(())
    }

    /// Releases the dedicated link if the session no longer needs it.
    pub(super) fn release_own(&mut self) {
        let is_done = self.own.as_ref().is_some_and(|own| {
            !own.is_relay
                && own.talk.is_default()
                && own.is_idle()
                && !self.member.card.keeps_link()
                && self.big_replies == 0
                && self.io.client_keeps_up()
                // The link may have been acquired for a command that is still incomplete.
                && self.scanner.is_at_start()
        });
        if is_done {
            self.part_with_own();
        }
    }

    /// Gives up the dedicated link, which is reused, reset or closed depending on its state.
    pub(super) fn part_with_own(&mut self) {
        let Some(own) = self.own.take() else { return };
        let may_be_lent = self.card().parts_with_link();
        self.show_state();
        if !may_be_lent || !own.talk.is_settled() || !own.is_idle() {
            return;
        }
        match own.talk.grade() {
            Grade::Clean => self.worker.links().give_back(own.link),
            Grade::Wash if injected_bug("reuse-link-without-reset") => self.worker.links().give_back(own.link),
            Grade::Wash => self.worker.links().wash(own.link),
            Grade::Close => {}
        }
    }

    /// Copies the connection state to the registry, for `CLIENT LIST`.
    pub(super) fn show_state(&self) {
        let card = self.card();
        let Some(own) = &self.own else {
            card.multi.store(-1, Ordering::Relaxed);
            card.markers.store(0, Ordering::Relaxed);
            card.redirect.store(-1, Ordering::Relaxed);
            for count in [&card.subscriptions, &card.patterns, &card.shard_subscriptions] {
                count.store(0, Ordering::Relaxed);
            }
            let flags = [&card.is_watching, &card.is_blocked, &card.is_monitor, &card.is_tracking, &card.is_doubted];
            for flag in flags {
                flag.store(false, Ordering::Relaxed);
            }
            return;
        };
        let talk = &own.talk;
        let multi = if talk.is_multi() { i32::try_from(talk.queued()).unwrap_or(i32::MAX) } else { -1 };
        card.multi.store(multi, Ordering::Relaxed);
        card.markers.store(u32::try_from(talk.markers_queued()).unwrap_or(u32::MAX), Ordering::Relaxed);
        card.is_watching.store(talk.is_watching(), Ordering::Relaxed);
        card.is_blocked.store(talk.is_blocking(), Ordering::Relaxed);
        card.is_tracking.store(talk.is_tracking(), Ordering::Relaxed);
        let redirect = talk.redirect().and_then(|id| i64::try_from(id).ok()).unwrap_or(0);
        card.redirect.store(if talk.is_tracking() { redirect } else { -1 }, Ordering::Relaxed);
        card.is_monitor.store(talk.is_monitor(), Ordering::Relaxed);
        card.is_doubted.store(talk.doubt().is_some(), Ordering::Relaxed);
        let counts = [&card.subscriptions, &card.patterns, &card.shard_subscriptions];
        for (shown, count) in counts.into_iter().zip(talk.subscriptions()) {
            shown.store(u32::try_from(count).unwrap_or(u32::MAX), Ordering::Relaxed);
        }
    }

    /// Forwards complete commands, and the received part of a big one, on the dedicated link.
    pub(super) fn pass_on_own(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> (usize, Progress) {
        if self.must_settle_on_own() {
            return (0, Progress::Pause(Pause::Unknown));
        }
        let limits = self.request_limits();
        let facts = self.worker.links().facts();
        let is_paused = self.worker.registry().is_paused();
        let terms = OwnTerms { table: &facts.table, gate: self.gate(), judge: self.who_judges(), is_paused };
        let mut at = 0;
        let look = loop {
            let Some(own) = self.own.as_mut() else { return (at, Progress::Wait) };
            let rest = &bytes[at..];
            if own.talk.is_opaque() {
                own.link.push(rest);
                at = bytes.len();
                break Progress::Used;
            }
            if own.link.backlog() > BACKLOG_MAX {
                break Progress::Wait;
            }
            if rest.is_empty() {
                break Progress::Used;
            }
            match self.scanner.advance(rest, &limits) {
                Err(error) => break Progress::Pause(Pause::Bad(error)),
                Ok(None) => {
                    let (used, look) = self.begins_on_own(&terms, rest);
                    at += used;
                    break look;
                }
                Ok(Some(frame)) => {
                    let len = frame.len;
                    if let Some(pause) = self.sends_on_own(&terms, &rest[..len], frame) {
                        break Progress::Pause(pause);
                    }
                    at += len;
                }
            }
        };
        if let Some(own) = self.own.as_mut() {
            own.link.poll_flush(cx);
        }
        (at, look)
    }

    /// Handles the incomplete command in `rest`, which is streamed if it is big. Returns the number of bytes consumed.
    fn begins_on_own(&mut self, terms: &OwnTerms<'_>, rest: &[u8]) -> (usize, Progress) {
        let Some(own) = self.own.as_mut() else { return (0, Progress::Wait) };
        let is_refused = |big: &Option<Big>| matches!(big, Some(Big::Refused(_)));
        if own.streaming.is_none() && !is_refused(&self.big) {
            if rest.len() <= BIG_REQUEST {
                return (0, Progress::Used);
            }
            let too_long =
                || if rest.len() > HELD_REQUEST_MAX { Progress::Pause(Pause::TooLong) } else { Progress::Used };
            let name = self.scanner.pending_name().and_then(|range| rest.get(range)).unwrap_or_default();
            let count = self.scanner.pending_args();
            let may_be_taken =
                (own.may_intercept() || !own.talk.is_certain()) && terms.gate.may_take(terms.table, name, count, rest);
            if rest.len() <= HELD_REQUEST_MAX && (may_be_taken || terms.gate.may_need_quorum(terms.table, name, rest)) {
                // Keep buffering: `NX` can only appear after the value.
                return (0, Progress::Used);
            }
            let plan = plan(terms.table, name, &args(rest).collect::<Vec<_>>());
            if plan.is_held_whole() {
                return (0, too_long());
            }
            match judge_big(&terms.judge, &mut self.big, rest, count, own.db(self.key.db)) {
                Some(Begun::Permitted(permit)) => {
                    own.streaming = Some((plan, permit));
                    own.streamed_keys = terms.gate.quorum_rules().and_then(|_| StreamedKeys::new(terms.table, name));
                }
                Some(Begun::Refused(_)) => {}
                _ => return (0, too_long()),
            }
        }
        if own.scan_for_lock_key(&terms.gate, rest) {
            return (0, Progress::Pause(Pause::TooLong));
        }
        // A denied command is read and discarded.
        if !is_refused(&self.big) {
            own.link.push(rest);
        }
        self.scanner.passed_on(rest.len());
        (rest.len(), Progress::Used)
    }

    /// Sends or denies the complete `command`. Returns `Some` if the session has to handle it instead.
    fn sends_on_own(&mut self, terms: &OwnTerms<'_>, command: &[u8], frame: RequestFrame) -> Option<Pause> {
        let own = self.own.as_mut()?;
        if let Some(Big::Refused(refusal)) = self.big.take() {
            own.refuse(&refusal, command);
            return None;
        }
        if own.scan_for_lock_key(&terms.gate, command) {
            return Some(Pause::TooLong);
        }
        if let Some((plan, _)) = own.streaming.take() {
            own.streamed_keys = None;
            if let Some(kept) = &mut own.kept {
                kept.queues_too_much();
            }
            own.link.push(command);
            own.count(plan, &[]);
            return None;
        }
        if frame.args == 0 {
            return None;
        }
        if !frame.is_multibulk {
            return Some(Pause::Step(frame));
        }
        let frame = match terms.judge.permits(command, frame, own.db(self.key.db)) {
            Ok(frame) => frame,
            Err(refusal) => {
                if let Some(account) = &self.account {
                    let at = (&*self.worker, &self.member.card, self.key.db);
                    account.notes(&refusal, own.talk.is_multi(), at, command);
                }
                own.refuse(&refusal, command);
                return None;
            }
        };
        if own.is_for_session(terms, command, &frame) {
            return Some(Pause::Step(frame.again()));
        }
        match own.forward(terms.table, command, &frame, terms.is_paused) {
            Onward::Sent => {
                self.member.card.touch(&command[frame.name.clone()]);
                self.member.card.counts(Path::Own, 1);
                None
            }
            Onward::Wait | Onward::Step | Onward::Hang => Some(Pause::Step(frame.again())),
        }
    }

    /// Sends one complete multibulk command on the dedicated link, first waiting for replies that determine its handling. Returns `false`
    /// if Lockgate has to execute it locally.
    pub(super) async fn forward_own(&mut self, command: &[u8], frame: &Permitted) -> Result<bool, Gone> {
        let facts = self.worker.links().facts();
        let is_paused = self.worker.registry().is_paused();
        for _ in 0..2 {
            let Some(own) = self.own.as_mut() else { return Ok(false) };
            match own.forward(&facts.table, command, frame, is_paused) {
                Onward::Sent => return Ok(true),
                // Redis reads this command only after an earlier blocking one ends, and then closes without writing the pending replies.
                Onward::Hang => {
                    own.talk.answers_no_more();
                    self.drain().await?;
                    return Err(Gone);
                }
                Onward::Wait | Onward::Step if !own.talk.is_settled() => self.drain().await?,
                Onward::Wait | Onward::Step => break,
            }
        }
        // A redirect target needs a dedicated link that the upstream can name. If the check is rejected, the real command will be too.
        let words: Vec<&[u8]> = args(command).collect();
        if is_client_tracking(&words)
            && self.own.as_ref().is_some_and(|own| own.talk.is_multi() && !own.is_relay)
            && let TrackingRedirect::Told = self.ready_redirect(&words).await?
        {
            return Ok(true);
        }
        if !self.has_its_turn_on_own(&words).await? {
            return Ok(true);
        }
        let was_sent = self.queue_own(command, frame);
        if was_sent {
            let databases = self.account.as_ref().map_or(0, |account| account.rights().databases());
            if let Some(kept) = self.own.as_mut().and_then(|own| own.kept.as_mut()) {
                kept.queues(command);
                if let Some(db) = selected(&words, databases) {
                    kept.selects(db);
                }
            }
            // Redis 8.2 omits the error of a `HELLO` if another command has already arrived after it.
            self.be_certain().await?;
            if credentials_in(&words).is_some() {
                self.takes_seat(true).await?;
            }
        }
        Ok(was_sent)
    }

    /// Sends an internal command on the dedicated link and returns its reply. No replies may be pending.
    pub(super) async fn ask_own(&mut self, request: &[u8]) -> Result<Vec<u8>, Gone> {
        if let Some(own) = self.own.as_mut() {
            own.incoming.captured.clear();
            own.link.push(request);
            own.talk.sent_own();
        }
        self.take_replies().await?;
        Ok(self.own.as_mut().map(|own| std::mem::take(&mut own.incoming.captured)).unwrap_or_default())
    }
}

/// The result of trying to forward a command on a dedicated link.
enum Onward {
    Sent,
    /// The command's handling depends on a pending reply.
    Wait,
    Step,
    Hang,
}

impl OwnMode {
    /// `link` must be idle, with no unread data.
    fn new(link: OwnLink, talk: Conversation, is_relay: bool, session: &Session) -> Box<Self> {
        let ears = Ears::of(session.worker.coordinator().events());
        let client_id = session.card().id;
        let kept = session.account.as_ref().map(|account| {
            let mut kept = Box::<Kept>::default();
            kept.rights_change(account.version());
            kept
        });
        Box::new(OwnMode {
            is_relay,
            link,
            talk,
            incoming: Default::default(),
            client_id,
            ears,
            streaming: None,
            streamed_keys: None,
            kept,
        })
    }

    /// The database of the next command: that of a `SELECT` queued in the open transaction, or else the connection's `db`.
    pub(super) fn db(&self, db: Db) -> Db {
        self.kept.as_ref().map_or(db, |kept| kept.db(db))
    }

    /// Whether Lockgate may answer a command instead of the upstream: the command would run immediately, and as a known user.
    pub(super) fn may_intercept(&self) -> bool {
        self.is_plain() && !self.talk.is_user_unknown()
    }

    /// Whether a command runs immediately and its reply is the next frame other than pub/sub messages.
    pub(super) fn is_plain(&self) -> bool {
        self.may_ask() && !self.talk.is_monitor()
    }

    /// Whether Lockgate can send its own commands, which excludes transactions and replication streams.
    pub(super) fn may_ask(&self) -> bool {
        !self.talk.is_multi() && !self.talk.is_opaque()
    }

    /// Scans the next part of a streamed command, and returns whether it names a lock key of a quorum. Such a command must stay
    /// incomplete, because it would run on one master.
    fn scan_for_lock_key(&mut self, gate: &Gate, part: &[u8]) -> bool {
        self.streamed_keys.as_mut().zip(gate.quorum_rules()).is_some_and(|(keys, rules)| keys.scan(part, rules))
    }

    /// Whether no partial command or reply is in transit on the link.
    fn is_idle(&self) -> bool {
        self.incoming.is_empty()
            && self.streaming.is_none()
            && self.link.backlog() == 0
            && self.link.scanner.is_at_boundary()
    }

    /// Whether `command` must run as a step, because Lockgate may have to answer it.
    fn is_for_session(&self, terms: &OwnTerms<'_>, command: &[u8], frame: &Permitted) -> bool {
        let name = &command[frame.name.clone()];
        if terms.judge.is_own() && self.is_for_account(name) {
            return true;
        }
        // A pending reply decides whether the command is queued, rejected or intercepted.
        let is_unclear = !self.talk.is_certain();
        let may_be_ours = self.may_intercept() || is_unclear;
        match terms.gate.judge(terms.table, command, frame) {
            GateVerdict::Take if may_be_ours => return true,
            GateVerdict::Shadow if is_unclear => return true,
            _ => {}
        }
        !self.is_relay
            && (((may_be_ours || self.talk.is_multi()) && tells_addresses(name))
                || terms.gate.needs_quorum(command)
                || self.ends_lock_transaction(command))
    }

    /// Whether `name` is `ACL`, or the `EXEC` of a transaction that must be authorized again.
    fn is_for_account(&self, name: &[u8]) -> bool {
        name.eq_ignore_ascii_case(b"acl")
            || (name.eq_ignore_ascii_case(b"exec") && self.kept.as_ref().is_some_and(|kept| kept.is_stale()))
    }

    /// Denies `command` by sending a failing command in its place, so that an open transaction aborts as it would after an upstream denial.
    pub(super) fn refuse(&mut self, refusal: &Refusal, command: &[u8]) {
        let mut line = Vec::new();
        frame::error(&refusal.line, &mut line);
        // A denied `EXEC` ends the transaction.
        if args(command).next().is_some_and(|name| name.eq_ignore_ascii_case(b"exec")) {
            return self.discard(line);
        }
        self.link.push(&refused());
        self.talk.sent_replaced(line);
    }

    /// Queues a stand-in for an `ACL` command in a transaction. Lockgate executes the real command during `EXEC`.
    pub(super) fn queue_acl(&mut self, command: &[u8]) {
        if let Some(kept) = &mut self.kept {
            kept.queues(command);
        }
        self.link.push(&marker());
        self.talk.sent(Entry::Answer(args(command).map(Box::from).collect()));
    }

    /// Discards the open transaction. The client gets `line` as the reply.
    pub(super) fn discard(&mut self, line: Vec<u8>) {
        if let Some(kept) = &mut self.kept {
            kept.closes();
        }
        self.link.push(b"*1\r\n$7\r\nDISCARD\r\n");
        self.talk.sent_discarded(line);
    }

    /// Ends the transaction after Lockgate has sent the client's `EXEC` itself and read the reply.
    pub(super) fn record_own_exec(&mut self) {
        if let Some(kept) = &mut self.kept {
            kept.closes();
        }
        self.talk.transaction_ended();
    }

    /// Sends `MULTI`.
    pub(super) fn begin_transaction(&mut self) {
        if let Some(kept) = &mut self.kept {
            kept.opens();
        }
        self.link.push(b"*1\r\n$5\r\nMULTI\r\n");
        self.talk.sent_multi();
    }

    /// Records that the link's identity, database and protocol have changed to `key`.
    pub(super) fn rekey(&mut self, key: LinkKey) {
        self.talk.speaks(key.resp);
        self.talk.was_changed();
        self.link.rekey(key);
    }

    /// Sends `command` if it needs no further handling. `is_paused` means that `CLIENT PAUSE` is blocking writes.
    fn forward(&mut self, table: &CommandTable, command: &[u8], frame: &Permitted, is_paused: bool) -> Onward {
        let all: Vec<&[u8]> = args(command).collect();
        let plan = plan(table, &command[frame.name.clone()], &all);
        match plan {
            OwnPlan::Hang => return Onward::Hang,
            OwnPlan::Here => return Onward::Step,
            OwnPlan::Forward { effect: Effect::Wait | Effect::Monitor | Effect::Replication, .. }
                if !self.talk.is_certain() =>
            {
                return Onward::Wait;
            }
            // A `WAIT` for zero replicas returns immediately, so it must not follow a no-op write that the pause would block.
            OwnPlan::Forward { effect: Effect::Wait, .. } if is_paused && asks_for_nobody(&all) => {}
            OwnPlan::Forward { effect: Effect::Wait, .. } if self.may_write() && self.talk.is_first_wait() => {
                // `WAIT` covers only its own connection's writes, but earlier ones used a shared link. The no-op write is replicated after
                // all of them.
                self.link.push(&empty_message());
                self.talk.sent_ignored();
            }
            OwnPlan::Forward { .. } => {}
        }
        self.link.push(command);
        self.keeps(plan, command, all.get(1..).unwrap_or_default());
        match plan {
            // A paused write counts as blocking: if the client disconnects meanwhile, the server must not run it.
            OwnPlan::Forward { effect: Effect::None, is_known: true, .. }
                if is_paused && is_write(table, command, frame) =>
            {
                self.talk.sent_blocking();
            }
            plan => self.count(plan, all.get(1..).unwrap_or_default()),
        }
        Onward::Sent
    }

    /// Records transactions and subscriptions, in case permissions change.
    fn keeps(&mut self, plan: OwnPlan, command: &[u8], args: &[&[u8]]) {
        let Some(kept) = &mut self.kept else { return };
        match plan {
            OwnPlan::Forward { effect: Effect::Multi, .. } => kept.opens(),
            OwnPlan::Forward { effect: Effect::Exec | Effect::Discard, .. } => kept.closes(),
            OwnPlan::Forward { effect: Effect::Subscribe(kind), .. } => {
                kept.subscribes(kind, args);
                kept.queues(command);
            }
            OwnPlan::Forward { effect: Effect::Unsubscribe(kind), .. } => {
                kept.unsubscribes(kind, args);
                kept.queues(command);
            }
            _ => kept.queues(command),
        }
    }

    fn may_write(&self) -> bool {
        self.may_intercept() && !self.talk.is_pubsub_only()
    }

    /// Forwards a client command that has the effect `entry` if it succeeds.
    pub(super) fn forward_entry(&mut self, command: &[u8], entry: Entry) {
        self.link.push(command);
        match entry {
            Entry::Plain => self.talk.sent_plain(),
            entry => self.talk.sent(entry),
        }
    }

    pub(super) fn forward_caching(&mut self, command: &[u8]) {
        self.link.push(command);
        self.talk.sent_caching();
    }

    /// Consumes a pending `CLIENT CACHING` when the current command runs elsewhere, so that it does not apply to the next one.
    pub(super) fn uses_caching_up(&mut self) {
        if self.talk.takes_caching() {
            self.link.push(&marker());
            self.talk.sent_ignored();
        }
    }

    fn count(&mut self, plan: OwnPlan, args: &[&[u8]]) {
        let OwnPlan::Forward { effect, is_blocking, is_known } = plan else { return self.talk.sent_plain() };
        if !is_known {
            return self.talk.sent(Entry::Change(Change::Unknown));
        }
        match effect {
            Effect::None if is_blocking => self.talk.sent_blocking(),
            Effect::Multi => self.talk.sent_multi(),
            Effect::Exec => self.talk.sent_exec(),
            Effect::Discard => self.talk.sent_discard(),
            Effect::Watch => self.talk.sent(Entry::Change(Change::Watch)),
            Effect::Unwatch => self.talk.sent(Entry::Change(Change::Unwatch)),
            Effect::Subscribe(kind) | Effect::Unsubscribe(kind) => {
                if let Effect::Subscribe(_) = effect {
                    let is_pattern = kind == Channel::Pattern;
                    args.iter().for_each(|name| self.ears.subscribe(name, is_pattern));
                }
                self.talk.sent(Entry::Channels(ChannelCommand::named(kind, args.len())));
            }
            // A monitor counts as a replica, and gets no reply to these commands unless they are rejected or queued.
            Effect::Monitor | Effect::Replication
                if self.talk.is_monitor() && !self.talk.is_multi() && !self.talk.is_pubsub_only() =>
            {
                self.link.push(&marker());
                self.talk.sent_unanswered_unless_refused();
            }
            Effect::Monitor => self.talk.sent(Entry::Change(Change::Monitor)),
            Effect::Replication if is_never_answered(args) => self.talk.sent_unanswered(),
            Effect::Replication => self.talk.sent_raw(),
            Effect::Wait if !self.talk.is_multi() => self.talk.sent_wait(),
            Effect::Flag => self.talk.sent(Entry::Change(Change::Flag)),
            Effect::Sticky => self.talk.sent(Entry::Change(Change::Lasting)),
            // Only `CLIENT` has these effects, and it does not take this path.
            Effect::ReplyOn | Effect::ReplyOff | Effect::ReplySkip | Effect::TrackingOn | Effect::TrackingOff => {
                self.talk.sent(Entry::Change(Change::Unknown));
            }
            Effect::None | Effect::Wait => self.talk.sent_plain(),
        }
    }
}

/// The database that a `SELECT` command names, if it is below `databases`.
pub(super) fn selected(words: &[&[u8]], databases: u32) -> Option<Db> {
    match words {
        [name, db] if name.eq_ignore_ascii_case(b"select") => canonical_number(db).filter(|db| *db < databases),
        _ => None,
    }
}

/// A `PUBLISH` that counts as a write but changes no data.
pub(super) fn empty_message() -> Vec<u8> {
    let mut write = Vec::new();
    encode_command(&[b"PUBLISH", WAIT_CHANNEL, b""], &mut write);
    write
}

/// Whether `CLIENT PAUSE … WRITE` blocks the command.
fn is_write(table: &CommandTable, command: &[u8], frame: &RequestFrame) -> bool {
    table.find(&command[frame.name.clone()]).is_some_and(|entry| !entry.is_readonly())
}

fn is_client_tracking(words: &[&[u8]]) -> bool {
    matches!(words, [name, subcommand, ..] if name.eq_ignore_ascii_case(b"client") && subcommand.eq_ignore_ascii_case(b"tracking"))
}

/// Whether all counts of a `WAIT` or `WAITAOF` are zero.
fn asks_for_nobody(words: &[&[u8]]) -> bool {
    words.get(1..words.len().saturating_sub(1)).is_some_and(|counts| counts.iter().all(|count| *count == b"0"))
}

/// Whether the arguments are those of `REPLCONF ACK` or `GETACK`, which never get a reply.
fn is_never_answered(args: &[&[u8]]) -> bool {
    args.first().is_some_and(|word| word.eq_ignore_ascii_case(b"ack") || word.eq_ignore_ascii_case(b"getack"))
}

impl OwnPlan {
    /// Whether the command must be complete before any of it is forwarded.
    fn is_held_whole(self) -> bool {
        match self {
            OwnPlan::Here => true,
            OwnPlan::Forward { effect, .. } => matches!(effect, Effect::Subscribe(_) | Effect::Unsubscribe(_)),
            OwnPlan::Hang => false,
        }
    }
}

fn plan(table: &CommandTable, name: &[u8], all: &[&[u8]]) -> OwnPlan {
    let Some(entry) = table.find(name) else {
        return OwnPlan::Forward { effect: Effect::None, is_blocking: false, is_known: false };
    };
    let (treatment, effect) = match entry.treatment {
        Treatment::Look(look) if !all.is_empty() => resolve(look, all),
        treatment => (treatment, entry.effect),
    };
    // A command with the wrong arity is rejected and changes nothing, except that `EXEC` still ends the transaction.
    let counts = all.is_empty() || entry.takes(all.len()) || effect == Effect::Exec;
    let effect = if counts { effect } else { Effect::None };
    match treatment {
        Treatment::Here(_) => OwnPlan::Here,
        Treatment::Hang => OwnPlan::Hang,
        treatment => {
            OwnPlan::Forward { effect, is_blocking: treatment == Treatment::Own(Why::Blocking), is_known: true }
        }
    }
}
