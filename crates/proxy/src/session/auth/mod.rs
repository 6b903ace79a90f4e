//! Who the client is: its user, its permissions, and the identity, database and protocol of its upstream links.

mod account;
mod admission;
mod handshake;
mod login;
mod parse;
mod probes;
mod protected_mode;
mod recheck;
mod reserved;
mod sign_in;
mod unknown_keys;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use self::account::{ClientAccount, client_info_line};
pub use self::admission::{
    check_auth_required, forward_stateless, forward_stateless_with, skips_auth_check, start_relay_session,
    switch_to_dedicated_link,
};
pub use self::handshake::{forward_on_separate_link, local_hello_reply, run_auth, run_hello, run_reset, run_select};
pub use self::login::{AccountOutcome, handle_account_command};
pub use self::parse::{
    HelloCommand, HelloOption, auth_credentials, command_credentials, parse_db_number, replace_hello_client_id,
    selected_db,
};
pub use self::probes::ProbeError;
pub use self::protected_mode::enforce_protected_mode;
pub use self::reserved::{authorize_reserved, finish_streamed_reserved, may_stream_reserved_key};
pub use self::sign_in::SignInError;
pub use self::unknown_keys::authorize_serially;
use super::backend::SessionChange;
use super::error::{SerialError, SerialResult};
use crate::clients::{AuthRecord, ClientInfo};
use crate::wire::{error_reply, is_error, split_args};
use crate::worker::Worker;
use lockgate_acl::{AclLogContext, Authorizer, Refusal};
use lockgate_core::domain::Resp;
use lockgate_engine::ConnectionPermit;
use lockgate_resp::commands::lock_args::LockRequest;
pub use lockgate_resp::protocol::handshake::is_wrong_password;
use lockgate_resp::protocol::request::RequestLimits;
use lockgate_telemetry::events::{AuditEvent, EventClient};
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::call::CallError;
use lockgate_upstream::connect::{Credentials, Identity, LinkKey};
use lockgate_upstream::link::dedicated::DedicatedLink;
use lockgate_upstream::links::{DedicatedLinkError, ServerLinks};
use lockgate_upstream::router::Router;

/// The limits on a command from an unauthenticated client, as in Redis.
pub const UNAUTHENTICATED_LIMITS: RequestLimits =
    RequestLimits { args_max: 10, bulk_max_bytes: 16 << 10, is_unauthenticated: true };

/// The identity, database and protocol of a new Redis connection.
pub const UNAUTHENTICATED_LINK_KEY: LinkKey = LinkKey { identity: Identity::Unauthenticated, db: 0, resp: Resp::V2 };

/// Whether Lockgate has asked the upstream if this client must authenticate.
#[derive(Clone, Copy, PartialEq)]
pub enum AuthCheckStatus {
    Unchecked,
    /// The upstream was unavailable during the check.
    Inconclusive,
    Checked,
}

/// A client's TLS certificate, which the handshake has verified.
pub struct ClientCertificate {
    /// The user that it names, if `tls.client_user` is set.
    pub user: Option<String>,
}

pub struct SessionAuth {
    worker: Rc<Worker>,
    info: Arc<ClientInfo>,
    /// The identity, database and protocol of the client's commands.
    key: LinkKey,
    /// Incremented whenever the link key is set, so that values cached for the old key are detected as stale.
    link_key_version: u64,
    /// The user name in the client's TLS certificate. It applies until the client authenticates as another user, and again after `RESET`.
    certificate_user: Option<String>,
    has_certificate: bool,
    /// The client's Lockgate user, if Lockgate manages users itself.
    pub account: Option<Box<ClientAccount>>,
    auth_check: AuthCheckStatus,
    /// Counts this connection towards its user's connection limit.
    connection_permit: Option<ConnectionPermit>,
}

impl SessionAuth {
    pub fn new(worker: Rc<Worker>, info: Arc<ClientInfo>, certificate: Option<ClientCertificate>) -> SessionAuth {
        let has_certificate = certificate.is_some();
        let certificate_user = certificate.and_then(|certificate| certificate.user);
        let key = initial_link_key(&worker, certificate_user.as_deref());
        let account = worker
            .shared
            .acl_accounts
            .as_ref()
            .map(|accounts| ClientAccount::new(accounts, certificate_user.as_deref()));
        if let Some(user) = &certificate_user {
            info.profile().user = user.clone().into_bytes();
        }
        let auth_check = AuthCheckStatus::Unchecked;
        SessionAuth {
            worker,
            info,
            key,
            link_key_version: 0,
            certificate_user,
            has_certificate,
            account,
            auth_check,
            connection_permit: None,
        }
    }

    pub fn worker(&self) -> &Rc<Worker> {
        &self.worker
    }

    pub fn key(&self) -> &LinkKey {
        &self.key
    }

    pub fn link_key_version(&self) -> u64 {
        self.link_key_version
    }

    pub fn name_version(&self) -> u32 {
        self.info.name_version()
    }

    /// Sets the identity, database and protocol, and copies them to the client's `CLIENT LIST` entry.
    pub fn set_link_key(&mut self, key: LinkKey) {
        let previous = std::mem::replace(&mut self.key, key);
        self.link_key_version += 1;
        let mut profile = self.info.profile();
        (profile.db, profile.resp_version, profile.user) = (self.key.db, self.key.resp, self.user().to_vec());
        profile.auth = match (&self.key.identity, &previous.identity) {
            (Identity::Named(new), Identity::Named(old)) if Rc::ptr_eq(new, old) => profile.auth,
            (Identity::Named(new), _) => Some(AuthRecord {
                credentials_hash: self.worker.registry().hash_credentials(new),
                accepted_at: Instant::now(),
            }),
            _ => None,
        };
    }

    /// Resets the client name, the user and the authentication check, as for a new connection.
    pub fn reset(&mut self) {
        self.auth_check = AuthCheckStatus::Unchecked;
        self.info.set_name(Vec::new());
        if let Some(account) = &mut self.account {
            *account = ClientAccount::new(&account.user_store, self.certificate_user.as_deref());
        }
    }

    /// Applies changes that the upstream has accepted on the dedicated link. Returns the link's new settings.
    pub fn apply_session_changes(&mut self, changes: Vec<SessionChange>) -> LinkKey {
        let mut key = self.key.clone();
        for change in changes {
            match change {
                SessionChange::Db(db) => key.db = db,
                SessionChange::Reset => {
                    key = UNAUTHENTICATED_LINK_KEY;
                    self.reset();
                }
                SessionChange::Identity(credentials) => key.identity = Identity::Named(credentials.into()),
                SessionChange::Hello { resp, auth, name } => {
                    key.resp = resp.unwrap_or(key.resp);
                    key.identity = auth.map_or(key.identity, |credentials| Identity::Named(credentials.into()));
                    if let Some(name) = name {
                        self.info.set_name(name);
                    }
                }
            }
        }
        key
    }

    pub fn account(&self) -> Option<&ClientAccount> {
        self.account.as_deref()
    }

    pub fn user(&self) -> &[u8] {
        self.account().map_or_else(|| upstream_user(&self.key.identity), |account| account.permissions.user().name())
    }

    /// Returns the authorizer for this client's commands. It is a snapshot, valid until the session's state changes.
    pub fn authorizer(&self) -> Authorizer {
        self.account().map_or(Authorizer::Upstream, |account| Authorizer::Local(account.permissions.clone()))
    }

    /// Whether the session's commands run as a mirror user: a copy of its Lockgate user that Lockgate created on the upstream.
    pub fn uses_mirror_user(&self) -> bool {
        matches!(self.key.identity, Identity::Mirrored(_))
    }

    /// Whether the client still has to authenticate, to the upstream or as a Lockgate user.
    pub fn must_authenticate(&self) -> bool {
        if self.account.as_ref().is_some_and(|account| !account.permissions.is_authenticated()) {
            return true;
        }
        self.key.identity == Identity::Unauthenticated
            && (self.auth_check == AuthCheckStatus::Checked || self.worker.links().reachability.auth_required())
    }

    /// Whether the client still has to authenticate and the upstream manages the users.
    pub fn needs_upstream_login(&self) -> bool {
        self.account.is_none() && self.must_authenticate()
    }

    pub fn needs_identity_sync(&self) -> bool {
        self.account().is_some_and(|account| !account.is_identity_synced)
    }

    /// Whether Lockgate must check for a required password, or update the upstream identity, before it sends the next command.
    pub fn needs_auth_check(&self) -> bool {
        if self.needs_identity_sync() {
            return true;
        }
        match (&self.key.identity, self.auth_check) {
            (Identity::Service | Identity::Named(_) | Identity::Mirrored(_), _) => false,
            (_, AuthCheckStatus::Unchecked) => true,
            (_, AuthCheckStatus::Inconclusive) => self.worker.links().is_available(),
            (Identity::Unauthenticated, AuthCheckStatus::Checked) => !self.worker.links().reachability.auth_required(),
            (Identity::Anonymous, AuthCheckStatus::Checked) => false,
        }
    }

    pub fn request_limits(&self) -> RequestLimits {
        if self.must_authenticate() {
            return UNAUTHENTICATED_LIMITS;
        }
        let bulk_max_bytes = self.worker.links().upstream_info().bulk_max_bytes;
        RequestLimits { args_max: i32::MAX as u64, bulk_max_bytes, is_unauthenticated: false }
    }

    /// Sends one stateless request with this client's identity, and returns the reply.
    pub async fn call_upstream(&self, request: Vec<u8>) -> Result<Vec<u8>, CallError> {
        self.worker.router.clone().call(self.key.clone(), request).await
    }

    /// The link settings for validating this client's commands upstream. An unauthenticated client gets the defaults: it cannot set a
    /// protocol or database, and neither affects the reply.
    pub fn validation_link_key(&self) -> LinkKey {
        if self.needs_upstream_login() { UNAUTHENTICATED_LINK_KEY } else { self.key.clone() }
    }

    /// Sends an `AUTH`, `HELLO` or `SELECT` that changes the link settings to `key`, and returns the upstream's reply. It runs on an
    /// existing link with those settings, or on a new link that is then kept for reuse.
    pub async fn validate_on_upstream(&self, request: Vec<u8>, key: &LinkKey) -> SerialResult<Vec<u8>> {
        let router = self.worker.router.clone();
        // The command changes nothing on a link that already has these settings, so any such link can validate it. Permissions are
        // respected: `AUTH` and `HELLO` need none, and `SELECT` runs as the client's user.
        if router.available_master().pool_if_connected(key).is_some() {
            return Ok(router.call(key.clone(), request).await?);
        }
        let changes_identity = key.identity != self.key.identity;
        let link_key = if changes_identity {
            self.throttle_login(&key.identity).await.map_err(SerialError::Reply)?;
            // Any connection can check a password. Use an anonymous one, because the client's previous password may no longer be valid.
            LinkKey { identity: Identity::Anonymous, db: 0, resp: Resp::V2 }
        } else {
            self.validation_link_key()
        };
        let (links, mut link, reply) = request_on_new_link(router, &link_key, &request).await?;
        if !is_error(&reply) {
            if changes_identity {
                self.worker.shared.auth_throttle.record_success(&key.identity);
            }
            link.set_key(key.clone());
            links.dedicated.reset_and_put_back(link);
        } else if changes_identity && reply.strip_prefix(b"-").is_some_and(is_wrong_password) {
            self.record_wrong_password(&key.identity);
        }
        Ok(reply)
    }

    /// Whether the upstream refuses `user` without a password. If so, this adds an entry to its `ACL LOG`.
    async fn has_upstream_password(&self, user: &[u8]) -> SerialResult<bool> {
        let request = Credentials { user: Some(user.to_vec()), password: Vec::new() }.auth_command();
        let key = LinkKey { identity: Identity::Anonymous, ..UNAUTHENTICATED_LINK_KEY };
        let (.., reply) = request_on_new_link(self.worker.router.clone(), &key, &request).await?;
        Ok(reply.strip_prefix(b"-").is_some_and(is_wrong_password))
    }

    /// Delays an authentication attempt if wrong passwords came from the client's address. Returns an error frame if too many attempts are
    /// waiting.
    pub async fn throttle_login(&self, claimed: &Identity) -> Result<(), Vec<u8>> {
        let throttle = &self.worker.shared.auth_throttle;
        if throttle.was_accepted_before(claimed) {
            return Ok(());
        }
        let wait = throttle.schedule_auth_attempt(self.info.origin.peer_ip, Instant::now()).map_err(|rejected| {
            let seconds = rejected.retry_after.as_secs();
            error_reply(format!("ERR too many wrong passwords from your address; try again in {seconds} seconds"))
        })?;
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }

    /// Records a wrong password in the authentication throttle and the audit log.
    pub fn record_wrong_password(&self, claimed: &Identity) {
        self.worker.shared.auth_throttle.record_failure(self.info.origin.peer_ip, Instant::now());
        if let Identity::Named(credentials) = claimed {
            self.audit(&AuditEvent::AuthFailed, credentials.user_or_default());
        }
    }

    /// Writes an action of this client as `user` to the audit log, if it is enabled.
    pub fn audit(&self, event: &AuditEvent, user: &[u8]) {
        let lock_service = self.worker.lock_service();
        if lock_service.events().audit().is_some() {
            let by = EventClient::new(self.info.id, user);
            lock_service.events().emit_audit_event(event, &by, lock_service.unix_ms());
        }
    }

    /// Records a command that was denied to a Lockgate user in the ACL log and the audit log.
    pub fn log_denial(&self, refusal: &Refusal, is_multi: bool, command: &[u8]) {
        let (Some(account), Some((reason, object))) = (self.account(), &refusal.log_entry) else { return };
        let context = if is_multi { AclLogContext::Multi } else { AclLogContext::TopLevel };
        account.user_store.log_denial(*reason, context, object, self.user(), &client_info_line(&self.info));
        let lock_service = self.worker.lock_service();
        if lock_service.events().audit().is_none() {
            return;
        }
        let argv = split_args(command);
        if let Ok(request) = LockRequest::parse(&argv)
            && let Some(key) = request.keys().first()
        {
            let by = EventClient::new(self.info.id, self.user());
            lock_service.record_acl_denial(&by, self.key.db, key, &String::from_utf8_lossy(&refusal.error_text));
        } else if let Some(name) = argv.first() {
            self.audit(&AuditEvent::denied(name, &refusal.error_text), self.user());
        }
    }

    /// Counts the connection towards its user's limit (`acl.limits.NAME.max_connections`). Over the limit, the connection is closed, with
    /// an error unless `already_replied`.
    pub fn acquire_connection_permit(&mut self, already_replied: bool) -> SerialResult {
        let limits = self.worker.lock_service().user_limits();
        if !limits.has_limits() {
            return Ok(());
        }
        let user = self.info.profile().user.clone();
        if self.connection_permit.as_ref().is_some_and(|permit| permit.belongs_to_user(&user)) {
            return Ok(());
        }
        self.connection_permit = None;
        self.connection_permit = limits.reserve_connection(&user).map_err(|error| {
 let line = error.to_string();
            static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
            if let Some(times) = LOG_LIMITER.record_occurrence() {
                tracing::warn!(times, user = %user.escape_ascii(), addr = self.info.origin.peer, "a client was rejected: {line}");
            }
            SerialError::Close(if already_replied { Vec::new() } else { error_reply(line) })
        })?;
        Ok(())
    }
}

/// Sends `request` on a dedicated link to any master that answers. Returns that master, the link and the reply.
async fn request_on_new_link(
    router: Rc<Router>,
    key: &LinkKey,
    request: &[u8],
) -> SerialResult<(Rc<ServerLinks>, DedicatedLink, Vec<u8>)> {
    let on_master = |links: Rc<ServerLinks>| async move {
        match links.try_take_dedicated(key).await {
            Ok(mut link) => link.request(request).await.ok().map(|reply| Ok((links, link, reply))),
            Err(DedicatedLinkError::Unavailable(_)) => None,
            Err(error) => Some(Err(error)),
        }
    };
    if let Some(answered) = router.try_on_any_master(on_master).await {
        return Ok(answered?);
    }
    let (links, mut link) = router.take_dedicated_link_to(Router::available_master, key).await?;
    let reply = link.request(request).await.map_err(SerialError::link_lost)?;
    Ok((links, link, reply))
}

/// The link settings of a new connection. If the client's TLS certificate names a `user`, the client acts as that user, provided that the
/// upstream accepts the user without a password.
fn initial_link_key(worker: &Worker, user: Option<&str>) -> LinkKey {
    let shared = &worker.shared;
    let identity = match user {
        // Lockgate authorizes the commands itself.
        _ if shared.acl_accounts.as_ref().is_some_and(|accounts| !accounts.forwards_client_credentials) => {
            Identity::Service
        }
        Some(user) => Identity::Named(Rc::new(Credentials { user: Some(user.into()), password: Vec::new() })),
        None if shared.startup_config.trust_clients => Identity::Service,
        None => Identity::Unauthenticated,
    };
    LinkKey { identity, db: shared.startup_config.initial_db(), resp: Resp::V2 }
}

pub fn upstream_user(identity: &Identity) -> &[u8] {
    if let Identity::Named(credentials) = identity { credentials.user_or_default() } else { b"default" }
}
