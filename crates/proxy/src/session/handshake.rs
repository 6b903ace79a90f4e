//! `HELLO`, `AUTH`, `SELECT` and `RESET`, which set a session's identity, database and protocol. The upstream validates each change on an
//! existing link with the new settings, or on a new link that is then kept for reuse.

use std::rc::Rc;
use std::time::{Duration, Instant};

use super::dedicated::DedicatedMode;
use super::stand_ins::failing_command;
use super::transaction::{CommandEffect, SessionChange, StateChange};
use super::{Disconnected, Session};
use crate::auth_throttle::TooManyAttempts;
use lockgate_core::domain::{Db, Resp};
use lockgate_engine::LockReply;
use lockgate_resp::commands::DedicatedReason;
use lockgate_resp::commands::client::truncate_name;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_resp::protocol::unavailable;
use lockgate_telemetry::events::{AuditEvent, EventClient};
use lockgate_upstream::connect::{Credentials, Identity, LinkKey};
use lockgate_upstream::router::{PickServer, Router};

/// A `HELLO` command, parsed up to its first invalid argument.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Hello {
    pub(super) resp: Option<Resp>,
    /// The options in command order.
    pub(super) options: Vec<HelloOption>,
    /// All arguments were valid options.
    pub(super) is_fully_parsed: bool,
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
        let mut hello = Hello { is_fully_parsed: true, ..Hello::default() };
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
                    hello.options.push(HelloOption::Name(truncate_name(name).to_vec()));
                    rest
                }
                _ => {
                    hello.is_fully_parsed = false;
                    return hello;
                }
            };
        }
        hello
    }

    /// Whether every server applies this `HELLO` completely or not at all. That holds if only the password can fail and no option precedes
    /// it.
    fn is_atomic(&self) -> bool {
        self.is_fully_parsed && !self.options.iter().skip(1).any(|option| matches!(option, HelloOption::Auth(_)))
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
        if !self.is_atomic() {
            return command.to_vec();
        }
        let mut argv: Vec<&[u8]> = vec![b"HELLO"];
        if let Some(resp) = self.resp {
            argv.push(if resp == Resp::V3 { b"3" } else { b"2" });
        }
        if let Some(Credentials { user: Some(user), password }) = self.auth() {
            argv.extend([b"AUTH", user.as_slice(), password]);
        }
        encoded(&argv)
    }

    /// The effect of this `HELLO` on success, and the options that it may apply on failure.
    pub(super) fn entry(self) -> CommandEffect {
        let change = match self.is_fully_parsed {
            true => StateChange::Session(SessionChange::Hello {
                resp: self.resp,
                auth: self.auth().cloned(),
                name: self.name().map(<[u8]>::to_vec),
            }),
            // The upstream may accept an option that Lockgate does not know.
            false => StateChange::Unknown,
        };
        let unverified = if self.is_atomic() { Vec::new() } else { self.options };
        CommandEffect::Hello { change, unverified }
    }
}

/// Whether `name` is a valid client name: printable ASCII without spaces, as in Redis.
pub(super) fn is_client_name(name: &[u8]) -> bool {
    name.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

fn encoded(argv: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(argv, &mut out);
    out
}

impl Session {
    pub(super) async fn hello(
        &mut self,
        command: &[u8],
        frame: &RequestFrame,
        args: &[&[u8]],
    ) -> Result<(), Disconnected> {
        let hello = Hello::parse(args);
        if !hello.is_atomic() {
            if hello.options.is_empty() {
                return self.forward_isolated(command).await;
            }
            let credentials = hello.auth().cloned();
            return self.run_non_atomic_hello(command, frame, credentials).await;
        }
        let mut key = self.link_key.clone();
        if let Some(credentials) = hello.auth() {
            key.identity = Identity::Named(Rc::new(credentials.clone()));
        }
        key.resp = hello.resp.unwrap_or(key.resp);
        let local = if hello.auth().is_none() { self.hello_during_outage(key.resp).await? } else { None };
        let reply = match local {
            Some(reply) => Some(reply),
            None => self.validate_upstream(hello.request(command), &key).await?,
        };
        let Some(reply) = reply else { return Ok(()) };
        if !is_error(&reply) {
            self.set_link_key(key);
            self.acquire_connection_permit(false).await?;
        }
        let sets_name_before_auth = || self.worker.links().upstream_info().is_setname_applied_before_auth();
        if let Some(name) = hello.name()
            && (!is_error(&reply) || (reply.starts_with(b"-NOAUTH") && sets_name_before_auth()))
        {
            self.client_info().profile().name = name.to_vec();
        }
        let reply = with_client_id(reply, self.client_info().id);
        self.send_reply(&reply);
        Ok(())
    }

    /// The reply to `HELLO` if the upstream stays unreachable for `links.hold`, so that RESP3 clients can still run `LOCK.HEALTH`.
    /// Passwords are never accepted this way: only the upstream can check them.
    async fn hello_during_outage(&mut self, resp: Resp) -> Result<Option<Vec<u8>>, Disconnected> {
        let links = self.worker.router().available_master();
        if links.is_available() || self.must_authenticate() {
            return Ok(None);
        }
        let Some((server, version)) = links.upstream_info().product.clone() else { return Ok(None) };
        if self.while_connected(links.wait_for_recovery(links.hold_timer())).await? {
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
    async fn run_non_atomic_hello(
        &mut self,
        command: &[u8],
        frame: &RequestFrame,
        credentials: Option<Credentials>,
    ) -> Result<(), Disconnected> {
        self.check_admission().await?;
        if let Err(error) = self.acquire_dedicated(DedicatedReason::Unknown).await? {
            return self.report_dedicated_error(&error).await;
        }
        let claimed = credentials.map(|credentials| Identity::Named(Rc::new(credentials)));
        if let Some(claimed) = &claimed
            && !self.throttle_auth(claimed).await?
        {
            return Ok(());
        }
        self.queue_local_command(command, frame);
        self.drain().await?;
        self.verify_failed_hello().await
    }

    /// Records a wrong password in the authentication throttle and the audit log.
    pub(super) fn record_wrong_password(&self, claimed: &Identity) {
        let client_info = self.client_info();
        self.worker.auth_throttle().record_failure(client_info.address, Instant::now());
        if let Identity::Named(credentials) = claimed {
            let user = credentials.name();
            self.audit_action(&AuditEvent::AuthFailed, user);
        }
    }

    /// Writes an action of this client as `user` to the audit log, if it is enabled.
    pub(super) fn audit_action(&self, event: &AuditEvent, user: &[u8]) {
        let coordinator = self.worker.lock_service();
        if coordinator.events().audit().is_some() {
            let by = EventClient { session: self.client_info().id, user: user.into() };
            coordinator.events().emit_audit_event(event, &by, coordinator.unix_ms());
        }
    }

    /// Delays an authentication attempt if wrong passwords came from the client's address. Returns `false` if too many attempts are waiting
    /// and the client got an error.
    pub(super) async fn throttle_auth(&mut self, claimed: &Identity) -> Result<bool, Disconnected> {
        let refusal = self.wait_for_auth_throttle(claimed).await?;
        if let Some(line) = &refusal {
            self.send_reply_line(line);
        }
        Ok(refusal.is_none())
    }

    /// Like [`Session::throttle_auth`], for a command on the dedicated link, where the error must keep its position in the pipeline.
    pub(super) async fn throttle_auth_on_dedicated(&mut self, argv: &[&[u8]]) -> Result<bool, Disconnected> {
        let Some(claimed) = command_credentials(argv) else { return Ok(true) };
        let refusal = self.wait_for_auth_throttle(&Identity::Named(Rc::new(claimed))).await?;
        if let (Some(line), Some(dedicated)) = (&refusal, self.dedicated.as_mut()) {
            dedicated.link.push(&failing_command());
            dedicated.state.expect_replaced(format!("{line}\r\n").into_bytes());
        }
        Ok(refusal.is_none())
    }

    /// Waits out the authentication delay. Returns the error line if the attempt is rejected instead.
    async fn wait_for_auth_throttle(&mut self, claimed: &Identity) -> Result<Option<String>, Disconnected> {
        if self.worker.auth_throttle().was_accepted_before(claimed) {
            return Ok(None);
        }
        match self.worker.auth_throttle().reserve_attempt(self.client_info().address, Instant::now()) {
            Ok(Duration::ZERO) => Ok(None),
            Ok(wait) => self.while_connected(tokio::time::sleep(wait)).await.map(|()| None),
            Err(TooManyAttempts { retry_after: wait }) => {
                let seconds = wait.as_secs();
                Ok(Some(format!("-ERR too many wrong passwords from your address; try again in {seconds} seconds")))
            }
        }
    }

    pub(super) async fn auth(&mut self, command: &[u8], args: &[&[u8]]) -> Result<(), Disconnected> {
        let Some(credentials) = auth_credentials(args) else { return self.forward_isolated(command).await };
        let key = LinkKey { identity: Identity::Named(Rc::new(credentials)), ..self.link_key.clone() };
        self.validate_and_set_key(command, key).await
    }

    pub(super) async fn select(&mut self, command: &[u8], args: &[&[u8]]) -> Result<(), Disconnected> {
        let db = match args {
            [_, db] => parse_db_number(db),
            _ => None,
        };
        let Some(db) = db else { return self.forward_isolated(command).await };
        let key = LinkKey { db, ..self.link_key.clone() };
        self.validate_and_set_key(command, key).await
    }

    async fn validate_and_set_key(&mut self, command: &[u8], key: LinkKey) -> Result<(), Disconnected> {
        let Some(reply) = self.validate_upstream(command.to_vec(), &key).await? else { return Ok(()) };
        if !is_error(&reply) {
            self.set_link_key(key);
            self.acquire_connection_permit(false).await?;
        }
        self.send_reply(&reply);
        Ok(())
    }

    /// `RESET`: restores the state of a new connection. No upstream requires a permission for it.
    pub(super) async fn reset(&mut self, args: &[&[u8]]) -> Result<(), Disconnected> {
        if args.len() != 1 {
            self.send_reply_line("-ERR wrong number of arguments for 'reset' command");
            return Ok(());
        }
        let initial_key = LinkKey { identity: Identity::Unauthenticated, db: 0, resp: Resp::V2 };
        let must_keep_link =
            |dedicated: &DedicatedMode| self.client_info().needs_dedicated_link() || dedicated.state.has_sticky_state();
        if self.dedicated.as_deref().is_some_and(must_keep_link)
            && self.worker.initial_link_key(self.certificate_user.as_deref()) == initial_key
        {
            return self.reset_on_dedicated().await;
        }
        // `RESET` ends `CLIENT REPLY OFF`, but `SKIP` still suppresses its reply.
        let is_skipped = self.dedicated.as_ref().is_some_and(|dedicated| dedicated.state.skips_next_reply());
        self.release_dedicated();
        self.big_reply_countdown = 0;
        self.client_info().profile().name.clear();
        self.reset_identity();
        self.acquire_connection_permit(is_skipped).await?;
        if !is_skipped {
            self.send_reply_line("+RESET");
        }
        Ok(())
    }

    /// Runs `RESET` on the dedicated link and keeps the link. Either another client's invalidations are redirected to its upstream ID, or
    /// it has a flag that `RESET` may not clear.
    async fn reset_on_dedicated(&mut self) -> Result<(), Disconnected> {
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.forward_entry(
                &encoded(&[b"RESET"]),
                CommandEffect::StateChange(StateChange::Session(SessionChange::Reset)),
            );
        }
        self.drain().await?;
        self.acquire_connection_permit(true).await
    }

    /// Has the upstream validate a command that changes the session's link settings to `key`. The session must have no dedicated link.
    /// Returns the reply, or `None` if the client has already received an error.
    pub(super) async fn validate_upstream(
        &mut self,
        request: Vec<u8>,
        key: &LinkKey,
    ) -> Result<Option<Vec<u8>>, Disconnected> {
        let links = self.worker.router().available_master();
        let changes_identity = key.identity != self.link_key.identity;
        // The command changes nothing on a link that already has these settings, so any such link can validate it. Permissions are
        // respected: `AUTH` and `HELLO` need none, and `SELECT` runs as the client's user.
        if links.connected_pool(key).is_some() {
            let router = self.worker.router().clone();
            return match self.while_connected(router.call(key.clone(), request)).await? {
                Ok(reply) => Ok(Some(reply)),
                Err(error) => {
                    self.report_call_error(&error).await?;
                    Ok(None)
                }
            };
        }
        if changes_identity && !self.throttle_auth(&key.identity).await? {
            return Ok(None);
        }
        // Any connection can check a password. Use an anonymous one, because the client's previous password may no longer be valid.
        let anonymous_key = LinkKey { identity: Identity::Anonymous, db: 0, resp: Resp::V2 };
        let current_key =
            if key.identity == self.link_key.identity { self.validation_link_key() } else { anonymous_key };
        let router = self.worker.router().clone();
        let (links, mut link) =
            match self.while_connected(router.take_dedicated_to(Router::available_master, &current_key)).await? {
                Ok(taken) => taken,
                Err(error) => {
                    self.report_dedicated_error(&error).await?;
                    return Ok(None);
                }
            };
        match self.while_connected(link.request(&request)).await? {
            Ok(reply) => {
                if !is_error(&reply) {
                    if changes_identity {
                        self.worker.auth_throttle().record_success(&key.identity);
                    }
                    link.set_key(key.clone());
                    links.reset_and_return(link);
                } else if changes_identity && reply.strip_prefix(b"-").is_some_and(is_wrong_password) {
                    self.record_wrong_password(&key.identity);
                }
                Ok(Some(reply))
            }
            Err(error) => {
                self.report_unavailable(&unavailable::error_line(format_args!(
                    "lost the connection to the upstream: {error}"
                )))
                .await?;
                Ok(None)
            }
        }
    }

    /// The settings of a link that can validate this session's commands. An unauthenticated client cannot set a protocol or database, and
    /// neither affects the reply.
    fn validation_link_key(&self) -> LinkKey {
        match self.must_authenticate() && self.account.is_none() {
            true => LinkKey { identity: Identity::Unauthenticated, db: 0, resp: Resp::V2 },
            false => self.link_key.clone(),
        }
    }

    /// Forwards a command that the upstream is expected to reject. If it succeeds anyway, no shared link is affected.
    pub(super) async fn forward_isolated(&mut self, command: &[u8]) -> Result<(), Disconnected> {
        if self.dedicated.is_some() {
            return self.forward_stateless(command).await;
        }
        self.check_admission().await?;
        if let Some(reply) =
            self.call_on_separate_link(Router::available_master, self.validation_link_key(), command).await?
        {
            self.send_reply(&reply);
        }
        Ok(())
    }

    /// Runs an administrative command on the master, apart from the links that it could stall or close. It needs no database.
    pub(super) async fn run_admin_command(&mut self, command: &[u8]) -> Result<Option<Vec<u8>>, Disconnected> {
        self.call_on_separate_link(Router::master, LinkKey { db: 0, ..self.link_key.clone() }, command).await
    }

    /// Runs a command on a separate link with the settings `key`, which is reused only if the command fails. Returns the reply, or `None`
    /// if the upstream is unavailable and the client has been notified.
    async fn call_on_separate_link(
        &mut self,
        server: PickServer,
        key: LinkKey,
        command: &[u8],
    ) -> Result<Option<Vec<u8>>, Disconnected> {
        self.drain().await?;
        let router = self.worker.router().clone();
        let (links, mut link) = match self.while_connected(router.take_dedicated_to(server, &key)).await? {
            Ok(taken) => taken,
            Err(error) => return self.report_dedicated_error(&error).await.map(|()| None),
        };
        match self.while_connected(link.request(command)).await? {
            Ok(reply) => {
                if is_error(&reply) {
                    links.reset_and_return(link);
                }
                Ok(Some(reply))
            }
            Err(error) => {
                self.report_unavailable(&unavailable::error_line(format_args!(
                    "lost the connection to the upstream: {error}"
                )))
                .await?;
                Ok(None)
            }
        }
    }
}

/// The credentials of an `AUTH` command, or `None` if its arity is wrong.
pub(super) fn auth_credentials(args: &[&[u8]]) -> Option<Credentials> {
    match args {
        [_, password] => Some(Credentials { user: None, password: password.to_vec() }),
        [_, user, password] => Some(Credentials { user: Some(user.to_vec()), password: password.to_vec() }),
        _ => None,
    }
}

/// The credentials of an `AUTH` or `HELLO` command; `None` for other commands.
pub(super) fn command_credentials(argv: &[&[u8]]) -> Option<Credentials> {
    match argv.first()?.to_ascii_lowercase().as_slice() {
        b"auth" => auth_credentials(argv),
        b"hello" => Hello::parse(argv).auth().cloned(),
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
pub(super) fn parse_db_number(text: &[u8]) -> Option<Db> {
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
    fn hello_is_parsed_only_as_far_as_the_upstream_accepts_it() {
        let parse = |line: &str| Hello::parse(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        assert_eq!(parse("HELLO"), Hello { is_fully_parsed: true, ..Hello::default() });
        let full = parse("hello 3 auth u p setname bob");
        assert!(full.is_atomic());
        assert_eq!(full.request(b""), encoded(&[b"HELLO", b"3", b"AUTH", b"u", b"p"]));
        assert_eq!(full.name(), Some(&b"bob"[..]));
        for bad in ["HELLO 4", "HELLO 3 AUTH u", "HELLO 3 SETNAME", "HELLO 3 NONSENSE", "HELLO 03"] {
            assert!(!parse(bad).is_atomic() && parse(bad).options.is_empty(), "{bad}");
        }
    }

    #[test]
    fn a_non_atomic_hello_is_forwarded_unchanged() {
        for (line, options) in [
            ("HELLO 3 AUTH u p BAD", 1),
            ("HELLO 3 SETNAME x AUTH u p", 2),
            ("HELLO 3 AUTH u p AUTH v q", 2),
            ("HELLO 3 AUTH u p SETNAME x SETNAME", 2),
        ] {
            let hello = Hello::parse(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            assert!(!hello.is_atomic(), "{line}");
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
        assert_eq!(parse_db_number(b"15"), Some(15));
        for odd in ["015", "+1", "-1", "", "a", "99999999999"] {
            assert_eq!(parse_db_number(odd.as_bytes()), None, "{odd}");
        }
    }
}
