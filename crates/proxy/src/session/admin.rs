//! Runs what a user asks of the admin server. It has no rules of its own: it passes each command through the checks of a client's session.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use super::auth::{ProbeError, SessionAuth, SignInError};
use super::locks::{check_lock_permission, find_missing_permission, find_upstream_denial};
use super::{SerialError, SerialResult};
use crate::clients::{ClientInfo, ClientOrigin, ClientProfile};
use crate::wire::{encoded, is_error, parse_request_frame};
use crate::worker::Worker;
use lockgate_acl::Refusal;
use lockgate_core::domain::{Db, Resp};
use lockgate_engine::{KeepaliveLocks, LockReply, RequestContext};
use lockgate_resp::commands::lock_args::LockRequest;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::connect::{Credentials, Identity, LinkKey};
use lockgate_upstream::links::pools::Lane;

/// A connection to the admin server.
#[derive(Clone, Copy)]
pub struct AdminClient {
    pub id: u64,
    pub address: SocketAddr,
}

/// Credentials that have been verified.
#[derive(Clone)]
pub struct AdminUser {
    client: AdminClient,
    credentials: Arc<Credentials>,
}

/// A user in one database.
pub struct AdminSession {
    auth: SessionAuth,
    event_client: Arc<EventClient>,
}

impl AdminClient {
    pub async fn sign_in(self, worker: Rc<Worker>, name: Vec<u8>, password: Vec<u8>) -> Result<AdminUser, SignInError> {
        let user = AdminUser { client: self, credentials: Arc::new(Credentials { user: Some(name), password }) };
        user.verify(worker).await?;
        Ok(user)
    }

    /// Delays, counts and audits a wrong `token` like a wrong password of the user `name`.
    pub async fn reject_token(self, worker: Rc<Worker>, name: &[u8], token: Vec<u8>) -> Result<(), SignInError> {
        let auth = self.new_auth(worker);
        let claimed = Identity::Named(Credentials { user: Some(name.to_vec()), password: token }.into());
        auth.throttle_login(&claimed).await.map_err(SerialError::Reply)?;
        auth.record_wrong_password(&claimed);
        Ok(())
    }

    fn new_auth(self, worker: Rc<Worker>) -> SessionAuth {
        let peer_ip = Some(self.address.ip().to_canonical());
        let origin = ClientOrigin { peer: self.address.to_string(), peer_ip, ..ClientOrigin::default() };
        let profile = ClientProfile { user: b"default".to_vec(), ..ClientProfile::default() };
        SessionAuth::new(worker, Arc::new(ClientInfo::new(self.id, origin, profile)), None)
    }
}

impl AdminUser {
    pub fn name(&self) -> &[u8] {
        self.credentials.user_or_default()
    }

    /// Checks that the password is still right.
    pub async fn verify(&self, worker: Rc<Worker>) -> Result<(), SignInError> {
        self.client.new_auth(worker).verify(&self.credentials).await
    }
}

/// An error is the line that the Redis port would send, without its `-`.
impl AdminSession {
    /// Logs in and selects `db`. Changes are recorded as those of `event_client`.
    pub async fn open(worker: Rc<Worker>, user: &AdminUser, db: Db, event_client: EventClient) -> Result<Self, String> {
        let mut auth = user.client.new_auth(worker);
        auth.assume(&user.credentials).map_err(|error| format!("NOAUTH {error}"))?;
        let mut session = AdminSession { auth, event_client: Arc::new(event_client) };
        if db != session.auth.key().db {
            session.select(db).await.map_err(SerialError::into_text)?;
        }
        Ok(session)
    }

    async fn select(&mut self, db: Db) -> SerialResult {
        let command = encoded(&[b"SELECT", db.to_string().as_bytes()]);
        let key = LinkKey { db, ..self.auth.key().clone() };
        if let Some(refusal) = self.find_refusal(&command) {
            return Err(SerialError::reply(String::from_utf8_lossy(&refusal.error_text)));
        }
        if key.identity != Identity::Service {
            let reply = self.auth.validate_on_upstream(command, &key).await?;
            if is_error(&reply) {
                return Err(SerialError::Reply(reply));
            }
        }
        self.auth.set_link_key(key);
        Ok(())
    }

    /// Runs the `LOCK.*` command `argv`. Dropping the future cancels the command.
    pub async fn run(&self, argv: &[&[u8]]) -> Result<LockReply, String> {
        match self.authorize(argv).await? {
            LockRequest::Engine(command) => {
                Ok(self.auth.worker().lock_service().run_command(&self.request_context(), command, &|| true).await)
            }
            _ => Err("ERR this command needs a connection to the Redis port".to_owned()),
        }
    }

    /// Makes the checks that precede the `LOCK.*` command `argv`, and records a denial.
    pub async fn authorize(&self, argv: &[&[u8]]) -> Result<LockRequest, String> {
        let request = LockRequest::parse(argv).map_err(|error| error.to_string())?;
        let command = encoded(argv);
        if let Some(refusal) = self.find_refusal(&command) {
            self.auth.log_denial(&refusal, false, &command);
            return Err(String::from_utf8_lossy(&refusal.error_text).into_owned());
        }
        check_lock_permission(&self.auth, argv[0], &request, |reason| reason).await.map_err(SerialError::into_text)?;
        Ok(request)
    }

    /// Whether the user may run the `LOCK.*` command `argv`, which changes its key or pattern. Lockgate records no denial.
    pub async fn may_run(&self, argv: &[&[u8]]) -> Result<bool, String> {
        let request = LockRequest::parse(argv).map_err(|error| error.to_string())?;
        if self.find_refusal(&encoded(argv)).is_some()
            || find_upstream_denial(&self.auth, argv[0], &request).await.map_err(to_text)?.is_some()
        {
            return Ok(false);
        }
        match request.keys().first().filter(|_| self.auth.key().identity != Identity::Service) {
            Some(key) => self.auth.can_write_upstream_key(key).await.map_err(to_text),
            None => Ok(true),
        }
    }

    /// Like [`Self::may_run`], whatever the key or pattern in `argv` is.
    pub async fn may_run_on_some_keys(&self, argv: &[&[u8]]) -> Result<bool, String> {
        if let Some(account) = self.auth.account() {
            return Ok(account.permissions.may_run_on_some_keys(argv, self.auth.key().db));
        }
        let request = LockRequest::parse(argv).map_err(|error| error.to_string())?;
        let denial = find_missing_permission(&self.auth, argv[0], &request).await;
        Ok(denial.map_err(to_text)?.is_none())
    }

    /// Whether the user may run `command`, which only reads, on each of `keys`.
    pub async fn may_read(&self, command: &[u8], keys: &[&[u8]]) -> Result<Vec<bool>, String> {
        let mut verdicts: Vec<bool> =
            keys.iter().map(|key| self.find_refusal(&encoded(&[command, key])).is_none()).collect();
        if self.auth.key().identity != Identity::Service {
            let context = self.request_context();
            let are_readable = self.auth.worker().lock_service().check_readable(&context, keys).await;
            let are_readable = are_readable.map_err(|error| error.to_string())?;
            verdicts.iter_mut().zip(are_readable).for_each(|(verdict, is_readable)| *verdict &= is_readable);
        }
        Ok(verdicts)
    }

    fn find_refusal(&self, command: &[u8]) -> Option<Box<Refusal>> {
        let Some(frame) = parse_request_frame(command) else {
            return Some(Box::new(Refusal {
                error_text: b"ERR this command is too long".to_vec(),
                ..Refusal::default()
            }));
        };
        self.auth.authorizer().authorize(command, frame, self.auth.key().db).err()
    }

    fn request_context(&self) -> RequestContext {
        let router = &self.auth.worker().router;
        let key = self.auth.key();
        RequestContext {
            db: key.db,
            session_id: self.event_client.session_id,
            user: self.event_client.user.clone(),
            client: self.event_client.clone(),
            client_link: router.caller(LinkKey { resp: Resp::V2, ..key.clone() }, Lane::Locks),
            service_link: router.service_caller(key.db),
            keepalives: KeepaliveLocks::default(),
            authorizer: self.auth.authorizer(),
            may_see_data: true,
        }
    }
}

fn to_text(error: ProbeError) -> String {
    String::from_utf8_lossy(&error.into_text()).into_owned()
}
