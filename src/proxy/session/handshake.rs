//! `HELLO`, `AUTH`, `SELECT` and `RESET`, which set a session's identity, database and protocol. The upstream validates each change on an
//! existing link with the new settings, or on a new link that is then kept for reuse.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::own::OwnMode;
use super::queued::refused;
use super::transaction::{Change, Entry, SessionChange};
use super::{Gone, Session};
use crate::commands::Why;
use crate::commands::client::kept_name;
use crate::coordinator::LockReply;
use crate::domain::{Db, Resp};
use crate::events::{By, Deed};
use crate::protocol::args::encode_command;
use crate::protocol::request::RequestFrame;
use crate::protocol::unavailable;
use crate::proxy::knocks::TooMany;
use crate::upstream::dial::{Credentials, Identity, LinkKey};
use crate::upstream::router::{PickServer, Router};

/// A `HELLO` command, parsed up to its first invalid argument.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Hello {
    pub(super) resp: Option<Resp>,
    /// The options in command order.
    pub(super) options: Vec<HelloOption>,
    /// All arguments were valid options.
    pub(super) is_whole: bool,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum HelloOption {
    Auth(Credentials),
    Name(Vec<u8>),
}

impl std::fmt::Debug for HelloOption {
    /// Omits passwords.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            HelloOption::Auth(_) => "Auth",
            HelloOption::Name(_) => "Name",
        })
    }
}

impl Hello {
    pub(super) fn parse(args: &[&[u8]]) -> Hello {
        let mut hello = Hello { is_whole: true, ..Hello::default() };
        let Some(version) = args.get(1) else { return hello };
        hello.resp = match *version {
            b"2" => Some(Resp::V2),
            b"3" => Some(Resp::V3),
            _ => return Hello::default(),
        };
        let mut rest = args.get(2..).unwrap_or_default();
        while let Some(option) = rest.first() {
            rest = match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"auth", [_, user, password, rest @ ..]) => {
                    let auth = Credentials { user: Some(user.to_vec()), password: password.to_vec() };
                    hello.options.push(HelloOption::Auth(auth));
                    rest
                }
                (b"setname", [_, name, rest @ ..]) if is_client_name(name) => {
                    hello.options.push(HelloOption::Name(kept_name(name).to_vec()));
                    rest
                }
                _ => {
                    hello.is_whole = false;
                    return hello;
                }
            };
        }
        hello
    }

    /// Whether every server applies this `HELLO` completely or not at all. That holds if only the password can fail and no option precedes
    /// it.
    fn is_all_or_nothing(&self) -> bool {
        self.is_whole && !self.options.iter().skip(1).any(|option| matches!(option, HelloOption::Auth(_)))
    }

    pub(super) fn auth(&self) -> Option<&Credentials> {
        self.options.iter().rev().find_map(|option| match option {
            HelloOption::Auth(auth) => Some(auth),
            HelloOption::Name(_) => None,
        })
    }

    pub(super) fn name(&self) -> Option<&[u8]> {
        self.options.iter().rev().find_map(|option| match option {
            HelloOption::Name(name) => Some(name.as_slice()),
            HelloOption::Auth(_) => None,
        })
    }

    /// The request to send upstream. The name is stored locally, so it is removed if that cannot change the reply.
    pub(super) fn request(&self, command: &[u8]) -> Vec<u8> {
        if !self.is_all_or_nothing() {
            return command.to_vec();
        }
        let mut words: Vec<&[u8]> = vec![b"HELLO"];
        if let Some(resp) = self.resp {
            words.push(if resp == Resp::V3 { b"3" } else { b"2" });
        }
        if let Some(Credentials { user: Some(user), password }) = self.auth() {
            words.extend([b"AUTH", user.as_slice(), password]);
        }
        encoded(&words)
    }

    /// The effect of this `HELLO` on success, and the options that it may apply on failure.
    pub(super) fn entry(self) -> Entry {
        let change = match self.is_whole {
            true => Change::Session(SessionChange::Hello {
                resp: self.resp,
                auth: self.auth().cloned(),
                name: self.name().map(<[u8]>::to_vec),
            }),
            // The upstream may accept an option that Lockgate does not know.
            false => Change::Unknown,
        };
        let in_doubt = if self.is_all_or_nothing() { Vec::new() } else { self.options };
        Entry::Hello { change, in_doubt }
    }
}

/// Whether `name` is a valid client name: printable ASCII without spaces, as in Redis.
pub(super) fn is_client_name(name: &[u8]) -> bool {
    name.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

fn encoded(words: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(words, &mut out);
    out
}

impl Session {
    pub(super) async fn hello(&mut self, command: &[u8], frame: &RequestFrame, args: &[&[u8]]) -> Result<(), Gone> {
        let hello = Hello::parse(args);
        if !hello.is_all_or_nothing() {
            if hello.options.is_empty() {
                return self.relay_alone(command).await;
            }
            let credentials = hello.auth().cloned();
            return self.hello_in_doubt(command, frame, credentials).await;
        }
        let mut key = self.key.clone();
        if let Some(credentials) = hello.auth() {
            key.identity = Identity::Named(Rc::new(credentials.clone()));
        }
        key.resp = hello.resp.unwrap_or(key.resp);
        let local = if hello.auth().is_none() { self.hello_during_outage(key.resp).await? } else { None };
        let reply = match local {
            Some(reply) => Some(reply),
            None => self.try_out(hello.request(command), &key).await?,
        };
        let Some(reply) = reply else { return Ok(()) };
        if !is_error(&reply) {
            self.set_key(key);
            self.takes_seat(false).await?;
        }
        let names_first = || self.worker.links().facts().names_before_it_admits();
        if let Some(name) = hello.name()
            && (!is_error(&reply) || (reply.starts_with(b"-NOAUTH") && names_first()))
        {
            self.card().profile().name = name.to_vec();
        }
        let reply = with_client_id(reply, self.card().id);
        self.answer(&reply);
        Ok(())
    }

    /// The reply to `HELLO` if the upstream stays unreachable for `links.hold`, so that RESP3 clients can still run `LOCK.HEALTH`.
    /// Passwords are never accepted this way: only the upstream can check them.
    async fn hello_during_outage(&mut self, resp: Resp) -> Result<Option<Vec<u8>>, Gone> {
        let links = self.worker.router().speaker();
        if links.is_there() || self.must_authenticate() {
            return Ok(None);
        }
        let Some((server, version)) = links.facts().product.clone() else { return Ok(None) };
        if self.guard(links.is_back(links.hold())).await? {
            return Ok(None);
        }
        let text = |text: &str| LockReply::Bulk(text.into());
        let fields = vec![
            ("server", text(server)),
            ("version", text(&version)),
            ("proto", LockReply::Integer(if resp == Resp::V3 { 3 } else { 2 })),
            ("id", LockReply::Integer(0)),
            ("mode", text(if links.cluster().is_some() { "cluster" } else { "standalone" })),
            ("role", text("master")),
            ("modules", LockReply::Array(Vec::new())),
        ];
        let mut reply = Vec::new();
        LockReply::Map(fields).encode(resp, &mut reply);
        Ok(Some(reply))
    }

    /// Runs a `HELLO` that may be partly applied on failure. It uses a dedicated link, whose state is verified afterwards.
    async fn hello_in_doubt(
        &mut self,
        command: &[u8],
        frame: &RequestFrame,
        credentials: Option<Credentials>,
    ) -> Result<(), Gone> {
        self.is_admitted().await?;
        if let Err(error) = self.take_own(Why::Unknown).await? {
            return self.has_no_own(&error).await;
        }
        let claimed = credentials.map(|credentials| Identity::Named(Rc::new(credentials)));
        if let Some(claimed) = &claimed
            && !self.has_its_turn(claimed).await?
        {
            return Ok(());
        }
        self.queue_own(command, frame);
        self.drain().await?;
        self.dispel_doubt().await
    }

    /// Records a wrong password in the authentication throttle and the audit log.
    pub(super) fn was_wrong(&self, claimed: &Identity) {
        let card = self.card();
        self.worker.knocks().was_wrong(card.address, Instant::now());
        if let Identity::Named(credentials) = claimed {
            let user = credentials.name();
            self.has_done(&Deed::AuthFailed, user);
        }
    }

    /// Writes an action of this client as `user` to the audit log, if it is enabled.
    pub(super) fn has_done(&self, deed: &Deed, user: &[u8]) {
        let coordinator = self.worker.coordinator();
        if coordinator.events().audit().is_some() {
            let by = By { session: self.card().id, user: user.into() };
            coordinator.events().is_done(deed, &by, coordinator.unix_ms());
        }
    }

    /// Delays an authentication attempt if wrong passwords came from the client's address. Returns `false` if too many attempts are waiting
    /// and the client got an error.
    pub(super) async fn has_its_turn(&mut self, claimed: &Identity) -> Result<bool, Gone> {
        let refusal = self.awaits_turn(claimed).await?;
        if let Some(line) = &refusal {
            self.answer_line(line);
        }
        Ok(refusal.is_none())
    }

    /// Like [`Session::throttle_auth`], for a command on the dedicated link, where the error must keep its position in the pipeline.
    pub(super) async fn has_its_turn_on_own(&mut self, words: &[&[u8]]) -> Result<bool, Gone> {
        let Some(claimed) = credentials_in(words) else { return Ok(true) };
        let refusal = self.awaits_turn(&Identity::Named(Rc::new(claimed))).await?;
        if let (Some(line), Some(own)) = (&refusal, self.own.as_mut()) {
            own.link.push(&refused());
            own.talk.sent_replaced(format!("{line}\r\n").into_bytes());
        }
        Ok(refusal.is_none())
    }

    /// Waits out the authentication delay. Returns the error line if the attempt is rejected instead.
    async fn awaits_turn(&mut self, claimed: &Identity) -> Result<Option<String>, Gone> {
        if self.worker.knocks().were_right(claimed) {
            return Ok(None);
        }
        match self.worker.knocks().wait(self.card().address, Instant::now()) {
            Ok(Duration::ZERO) => Ok(None),
            Ok(wait) => self.guard(tokio::time::sleep(wait)).await.map(|()| None),
            Err(TooMany { wait }) => {
                let seconds = wait.as_secs();
                Ok(Some(format!("-ERR too many wrong passwords from your address; try again in {seconds} seconds")))
            }
        }
    }

    pub(super) async fn auth(&mut self, command: &[u8], args: &[&[u8]]) -> Result<(), Gone> {
        let Some(credentials) = credentials_of(args) else { return self.relay_alone(command).await };
        let key = LinkKey { identity: Identity::Named(Rc::new(credentials)), ..self.key.clone() };
        self.try_and_keep(command, key).await
    }

    pub(super) async fn select(&mut self, command: &[u8], args: &[&[u8]]) -> Result<(), Gone> {
        let db = match args {
            [_, db] => canonical_number(db),
            _ => None,
        };
        let Some(db) = db else { return self.relay_alone(command).await };
        let key = LinkKey { db, ..self.key.clone() };
        self.try_and_keep(command, key).await
    }

    async fn try_and_keep(&mut self, command: &[u8], key: LinkKey) -> Result<(), Gone> {
        let Some(reply) = self.try_out(command.to_vec(), &key).await? else { return Ok(()) };
        if !is_error(&reply) {
            self.set_key(key);
            self.takes_seat(false).await?;
        }
        self.answer(&reply);
        Ok(())
    }

    /// `RESET`: restores the state of a new connection. No upstream requires a permission for it.
    pub(super) async fn reset(&mut self, args: &[&[u8]]) -> Result<(), Gone> {
        if args.len() != 1 {
            self.answer_line("-ERR wrong number of arguments for 'reset' command");
            return Ok(());
        }
        let as_new = LinkKey { identity: Identity::Stranger, db: 0, resp: Resp::V2 };
        let is_bound = |own: &OwnMode| self.card().keeps_link() || own.talk.has_lasting();
        if self.own.as_deref().is_some_and(is_bound) && self.worker.initial_key(self.certified.as_deref()) == as_new {
            return self.reset_own().await;
        }
        // `RESET` ends `CLIENT REPLY OFF`, but `SKIP` still suppresses its reply.
        let is_skipped = self.own.as_ref().is_some_and(|own| own.talk.skips());
        self.part_with_own();
        self.big_replies = 0;
        self.card().profile().name.clear();
        self.begins_anew();
        self.takes_seat(is_skipped).await?;
        if !is_skipped {
            self.answer_line("+RESET");
        }
        Ok(())
    }

    /// Runs `RESET` on the dedicated link and keeps the link. Either another client's invalidations are redirected to its upstream ID, or
    /// it has a flag that `RESET` may not clear.
    async fn reset_own(&mut self) -> Result<(), Gone> {
        if let Some(own) = self.own.as_mut() {
            own.forward_entry(&encoded(&[b"RESET"]), Entry::Change(Change::Session(SessionChange::Reset)));
        }
        self.drain().await?;
        self.takes_seat(true).await
    }

    /// Has the upstream validate a command that changes the session's link settings to `key`. The session must have no dedicated link.
    /// Returns the reply, or `None` if the client has already received an error.
    pub(super) async fn try_out(&mut self, request: Vec<u8>, key: &LinkKey) -> Result<Option<Vec<u8>>, Gone> {
        let links = self.worker.router().speaker();
        let is_try = key.identity != self.key.identity;
        // The command changes nothing on a link that already has these settings, so any such link can validate it. Permissions are
        // respected: `AUTH` and `HELLO` need none, and `SELECT` runs as the client's user.
        if links.standing_pool(key).is_some() {
            let router = self.worker.router().clone();
            return match self.guard(router.call(key.clone(), request)).await? {
                Ok(reply) => Ok(Some(reply)),
                Err(error) => {
                    self.has_no_answer(&error).await?;
                    Ok(None)
                }
            };
        }
        if is_try && !self.has_its_turn(&key.identity).await? {
            return Ok(None);
        }
        // Any connection can check a password. Use an anonymous one, because the client's previous password may no longer be valid.
        let anybody = LinkKey { identity: Identity::Anonymous, db: 0, resp: Resp::V2 };
        let before = if key.identity == self.key.identity { self.key_for_trying() } else { anybody };
        let router = self.worker.router().clone();
        let (links, mut link) = match self.guard(router.take_own_to(Router::speaker, &before)).await? {
            Ok(taken) => taken,
            Err(error) => {
                self.has_no_own(&error).await?;
                return Ok(None);
            }
        };
        match self.guard(link.ask(&request)).await? {
            Ok(reply) => {
                if !is_error(&reply) {
                    if is_try {
                        self.worker.knocks().was_right(&key.identity);
                    }
                    link.rekey(key.clone());
                    links.wash(link);
                } else if is_try && reply.strip_prefix(b"-").is_some_and(is_wrong_password) {
                    self.was_wrong(&key.identity);
                }
                Ok(Some(reply))
            }
            Err(error) => {
                self.is_away(&unavailable::line(format_args!("lost the connection to the upstream: {error}"))).await?;
                Ok(None)
            }
        }
    }

    /// The settings of a link that can validate this session's commands. An unauthenticated client cannot set a protocol or database, and
    /// neither affects the reply.
    fn key_for_trying(&self) -> LinkKey {
        match self.must_authenticate() && self.account.is_none() {
            true => LinkKey { identity: Identity::Stranger, db: 0, resp: Resp::V2 },
            false => self.key.clone(),
        }
    }

    /// Forwards a command that the upstream is expected to reject. If it succeeds anyway, no shared link is affected.
    pub(super) async fn relay_alone(&mut self, command: &[u8]) -> Result<(), Gone> {
        if self.own.is_some() {
            return self.relay(command).await;
        }
        self.is_admitted().await?;
        if let Some(reply) = self.ask_apart(Router::speaker, self.key_for_trying(), command).await? {
            self.answer(&reply);
        }
        Ok(())
    }

    /// Runs an administrative command on the master, apart from the links that it could stall or close. It needs no database.
    pub(super) async fn administer(&mut self, command: &[u8]) -> Result<Option<Vec<u8>>, Gone> {
        self.ask_apart(Router::master, LinkKey { db: 0, ..self.key.clone() }, command).await
    }

    /// Runs a command on a separate link with the settings `key`, which is reused only if the command fails. Returns the reply, or `None`
    /// if the upstream is unavailable and the client has been notified.
    async fn ask_apart(&mut self, server: PickServer, key: LinkKey, command: &[u8]) -> Result<Option<Vec<u8>>, Gone> {
        self.drain().await?;
        let router = self.worker.router().clone();
        let (links, mut link) = match self.guard(router.take_own_to(server, &key)).await? {
            Ok(taken) => taken,
            Err(error) => return self.has_no_own(&error).await.map(|()| None),
        };
        match self.guard(link.ask(command)).await? {
            Ok(reply) => {
                if is_error(&reply) {
                    links.wash(link);
                }
                Ok(Some(reply))
            }
            Err(error) => {
                self.is_away(&unavailable::line(format_args!("lost the connection to the upstream: {error}"))).await?;
                Ok(None)
            }
        }
    }
}

/// The credentials of an `AUTH` command, or `None` if its arity is wrong.
pub(super) fn credentials_of(args: &[&[u8]]) -> Option<Credentials> {
    match args {
        [_, password] => Some(Credentials { user: None, password: password.to_vec() }),
        [_, user, password] => Some(Credentials { user: Some(user.to_vec()), password: password.to_vec() }),
        _ => None,
    }
}

/// The credentials of an `AUTH` or `HELLO` command; `None` for other commands.
pub(super) fn credentials_in(words: &[&[u8]]) -> Option<Credentials> {
    match words.first()?.to_ascii_lowercase().as_slice() {
        b"auth" => credentials_of(words),
        b"hello" => Hello::parse(words).auth().cloned(),
        _ => None,
    }
}

/// Whether `error` reports a wrong password, in the wording of Redis 6 and later or of earlier versions.
pub(super) fn is_wrong_password(error: &[u8]) -> bool {
    error.starts_with(b"WRONGPASS") || error.starts_with(b"ERR invalid pass")
}

fn is_error(reply: &[u8]) -> bool {
    reply.first().is_none_or(|kind| matches!(kind, b'-' | b'!'))
}

/// Parses a database number in canonical decimal form. Other spellings are left to the upstream.
pub(super) fn canonical_number(text: &[u8]) -> Option<Db> {
    let number: Db = std::str::from_utf8(text).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == text).then_some(number)
}

/// Replaces the client ID in a `HELLO` reply with Lockgate's.
pub(super) fn with_client_id(reply: Vec<u8>, id: u64) -> Vec<u8> {
    const FIELD: &[u8] = b"$2\r\nid\r\n:";
    let Some(at) = memchr::memmem::find(&reply, FIELD) else { return reply };
    let number = at + FIELD.len();
    let Some(end) = memchr::memchr(b'\r', &reply[number..]) else { return reply };
    [&reply[..number], id.to_string().as_bytes(), &reply[number + end..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_is_taken_apart_only_where_the_upstream_would_accept_it() {
        let parse = |line: &str| Hello::parse(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        assert_eq!(parse("HELLO"), Hello { is_whole: true, ..Hello::default() });
        let full = parse("hello 3 auth u p setname bob");
        assert!(full.is_all_or_nothing());
        assert_eq!(full.request(b""), encoded(&[b"HELLO", b"3", b"AUTH", b"u", b"p"]));
        assert_eq!(full.name(), Some(&b"bob"[..]));
        for bad in ["HELLO 4", "HELLO 3 AUTH u", "HELLO 3 SETNAME", "HELLO 3 NONSENSE", "HELLO 03"] {
            assert!(!parse(bad).is_all_or_nothing() && parse(bad).options.is_empty(), "{bad}");
        }
    }

    #[test]
    fn a_hello_that_may_be_half_done_goes_on_as_it_came() {
        for (line, options) in [
            ("HELLO 3 AUTH u p BAD", 1),
            ("HELLO 3 SETNAME x AUTH u p", 2),
            ("HELLO 3 AUTH u p AUTH v q", 2),
            ("HELLO 3 AUTH u p SETNAME x SETNAME", 2),
        ] {
            let hello = Hello::parse(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            assert!(!hello.is_all_or_nothing(), "{line}");
            assert_eq!(hello.options.len(), options, "{line}");
            assert_eq!(hello.request(b"as it came"), b"as it came");
        }
    }

    #[test]
    fn the_client_id_in_hello_is_lockgates() {
        let reply = b"%2\r\n$5\r\nproto\r\n:3\r\n$2\r\nid\r\n:12345\r\n".to_vec();
        assert_eq!(with_client_id(reply, 7), b"%2\r\n$5\r\nproto\r\n:3\r\n$2\r\nid\r\n:7\r\n");
    }

    #[test]
    fn only_canonical_database_numbers_are_read_here() {
        assert_eq!(canonical_number(b"15"), Some(15));
        for odd in ["015", "+1", "-1", "", "a", "99999999999"] {
            assert_eq!(canonical_number(odd.as_bytes()), None, "{odd}");
        }
    }
}
