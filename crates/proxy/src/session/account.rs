//! Authentication and authorization of a client as one of Lockgate's own users. `AUTH`, `HELLO … AUTH` and `ACL …` are answered locally.
//! The upstream sees Lockgate's identity, the user's (`upstream_auth = "passthrough"`), or a mirror user with the same permissions if it
//! has to authorize scripts.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::acl_recheck::AclRecheckState;
use super::dedicated::selected_db;
use super::handshake::{Hello, HelloOption, auth_credentials};
use super::stand_ins::{failing_command, marker_command, not_in_multi_error, not_while_subscribed_error};
use super::transaction::CommandEffect;
use super::{Disconnected, Session};
use crate::accounts::{Accounts, AclOutcome};
use crate::client_list::ListEntry;
use crate::registry::ClientInfo;
use crate::worker::Worker;
use lockgate_acl::{
    AclCaller, AuthError, Authorizer, ClientPermissions, Context, Permitted, Reason, Refusal, ScriptPolicy, User,
    Users, execute_auth, may_stay_subscribed, needs_mirror,
};
use lockgate_core::domain::Db;
use lockgate_resp::commands::lock_args::LockRequest;
use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_resp::protocol::frame;
use lockgate_telemetry::events::{AuditEvent, EventClient};
use lockgate_upstream::call::Caller;
use lockgate_upstream::connect::{Credentials, Identity, LinkKey, service_credentials};

/// How long the first client waits for a reachable upstream's command table before it is authorized without it.
const COMMAND_TABLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The error for a `HELLO` without credentials from a client that must authenticate.
fn hello_noauth_error(users: &Users) -> String {
    // Newer servers also mention the protocol argument.
    let proto = if users.dialect().errors_include_user_name { "<proto> " } else { "" };
    format!(
        "-NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO {proto}AUTH <user> <pass> option can be used to \
         authenticate the client and select the RESP protocol version at the same time"
    )
}

/// The Lockgate user of a session, and its permissions.
pub(super) struct Account {
    accounts: Arc<Accounts>,
    users_version: u64,
    permissions: Rc<ClientPermissions>,
    /// The user name in the client's TLS certificate.
    certificate_user: Option<Vec<u8>>,
    /// The upstream identity matches the user, and the permissions are based on the upstream's command table.
    is_identity_synced: bool,
    /// The command that is waiting for a lock. It is authorized again when permissions change.
    waiting_command: Option<Vec<u8>>,
}

/// The commands of a transaction, each with its ACL decision under the current permissions.
type AclDecisions<'a> = Vec<(&'a Vec<u8>, Result<Permitted, Box<Refusal>>)>;

/// The result of offering a command to the local account handler.
pub(super) enum AccountOutcome {
    /// The client has been answered.
    Handled,
    /// The command continues unchanged.
    NotHandled,
    /// This command replaces the original one.
    Rewritten(Vec<u8>),
}

fn default_user_needs_no_password(users: &Users) -> bool {
    users.get(b"default").is_some_and(|user| user.is_enabled() && user.is_nopass())
}

impl Account {
    /// Creates the account of a new client. `certificate_user` is the user name in its TLS certificate.
    pub(super) fn new(accounts: &Arc<Accounts>, certificate_user: Option<&str>) -> Box<Account> {
        let (version, users) = accounts.snapshot();
        let certificate_user = certificate_user.map(|name| name.as_bytes().to_vec());
        let permissions = initial_permissions(accounts, users, certificate_user.as_deref());
        Box::new(Account {
            accounts: accounts.clone(),
            users_version: version,
            permissions: Rc::new(permissions),
            certificate_user,
            is_identity_synced: false,
            waiting_command: None,
        })
    }

    pub(super) fn permissions(&self) -> &Rc<ClientPermissions> {
        &self.permissions
    }

    pub(super) fn users_version(&self) -> u64 {
        self.users_version
    }

    pub(super) fn is_identity_synced(&self) -> bool {
        self.is_identity_synced
    }

    /// Returns to the connection's initial user, for `RESET`.
    pub(super) fn reset(&mut self) {
        let (version, users) = self.accounts.snapshot();
        self.users_version = version;
        self.permissions = Rc::new(initial_permissions(&self.accounts, users, self.certificate_user.as_deref()));
        self.is_identity_synced = false;
    }

    /// `user` must be one of `users`: its permissions are indexed by their command table.
    fn set_user(&mut self, users: Arc<Users>, user: Arc<User>) {
        self.permissions = Rc::new(unsynced_permissions(&self.accounts, users, user, true));
        self.is_identity_synced = false;
    }

    /// Applies changes to the user list. Returns `false` if the user was deleted or lost access to a subscribed channel.
    fn refresh_user(&mut self, recheck: Option<&mut AclRecheckState>) -> bool {
        if self.accounts.version() == self.users_version {
            return true;
        }
        let (version, users) = self.accounts.snapshot();
        self.users_version = version;
        let previous_user = self.permissions.user().clone();
        let Some(user) = users.get(previous_user.name()).cloned() else { return false };
        let is_authenticated = self.permissions.is_authenticated() || default_user_needs_no_password(&users);
        if user == previous_user && Arc::ptr_eq(users.catalog(), self.permissions.users().catalog()) {
            // Only other users have changed.
            let permissions = ClientPermissions::new(users, user, is_authenticated, self.accounts.databases());
            self.permissions = Rc::new(permissions.with_scripts(self.permissions.scripts().clone()));
            return true;
        }
        if let Some(recheck) = recheck {
            recheck.set_users_version(version);
            if !may_stay_subscribed(&previous_user, &user, recheck.channels(), recheck.patterns()) {
                return false;
            }
        }
        self.permissions = Rc::new(unsynced_permissions(&self.accounts, users, user, is_authenticated));
        self.is_identity_synced = false;
        true
    }

    /// Records a denied command in the ACL log and the audit log.
    pub(super) fn log_denial(
        &self,
        refusal: &Refusal,
        is_multi: bool,
        origin: (&Worker, &Arc<ClientInfo>, Db),
        command: &[u8],
    ) {
        let (worker, card, db) = origin;
        let Some((reason, object)) = &refusal.log_entry else { return };
        let context = if is_multi { Context::Multi } else { Context::TopLevel };
        let name = self.permissions.user().name();
        self.accounts.log_denial(*reason, context, object, name, &client_info_line(card));
        let coordinator = worker.lock_service();
        if coordinator.events().audit().is_none() {
            return;
        }
        let argv: Vec<&[u8]> = args(command).collect();
        let by = EventClient { session: card.id, user: name.into() };
        if let Ok(request) = LockRequest::parse(&argv)
            && let Some(key) = request.keys().first()
        {
            coordinator.record_acl_denial(&by, db, key, &String::from_utf8_lossy(&refusal.line));
        } else if let Some(command) = argv.first() {
            coordinator.events().emit_audit_event(
                &AuditEvent::denied(command, &refusal.line),
                &by,
                coordinator.unix_ms(),
            );
        }
    }
}

fn initial_permissions(accounts: &Accounts, users: Arc<Users>, certificate_user: Option<&[u8]>) -> ClientPermissions {
    let default_user_needs_no_password = default_user_needs_no_password(&users);
    let certified_user = certificate_user.and_then(|name| users.get(name)).filter(|user| user.is_enabled()).cloned();
    let is_authenticated = default_user_needs_no_password || certified_user.is_some();
    // The default user always exists. The fallback has no permissions.
    let user = certified_user
        .or_else(|| users.get(b"default").cloned())
        .unwrap_or_else(|| Arc::new(User::without_permissions(&users)));
    unsynced_permissions(accounts, users, user, is_authenticated)
}

/// Permissions for a client whose upstream identity is not synced yet. Scripts that need a mirror user are denied until it is.
fn unsynced_permissions(
    accounts: &Accounts,
    users: Arc<Users>,
    user: Arc<User>,
    is_authenticated: bool,
) -> ClientPermissions {
    let scripts = match needs_mirror(&user, users.catalog()) && !accounts.is_passthrough() {
        true => ScriptPolicy::Refused(
            "this user's permissions have changed; end the transaction or other connection state, and try again".into(),
        ),
        false => ScriptPolicy::Allowed,
    };
    ClientPermissions::new(users, user, is_authenticated, accounts.databases()).with_scripts(scripts)
}

fn client_info_line(client_info: &Arc<ClientInfo>) -> Vec<u8> {
    let mut line = Vec::new();
    ListEntry::without_link(client_info.clone()).write_line(None, &mut line);
    line.trim_ascii_end().to_vec()
}

/// Authorization, and reporting of denied commands.
impl Session {
    /// Returns the authorizer for this client's commands. It is a snapshot, valid until the session's state changes.
    pub(super) fn authorizer(&self) -> Authorizer {
        self.account.as_ref().map_or(Authorizer::Upstream, |account| Authorizer::Local(account.permissions.clone()))
    }

    /// Applies changes to the user list. Returns `false` if the connection must be closed as a result.
    pub(super) fn refresh_permissions(&mut self) -> bool {
        let Some(account) = &mut self.account else { return true };
        account.refresh_user(self.dedicated.as_mut().and_then(|dedicated| dedicated.recheck.as_deref_mut()))
    }

    /// Whether the session uses a mirror user that Lockgate created on the upstream.
    pub(super) fn is_mirrored(&self) -> bool {
        matches!(self.link_key.identity, Identity::Mirrored(_))
    }

    /// Whether the dedicated link has an outdated upstream identity and can be switched now.
    pub(super) fn needs_identity_sync_on_dedicated(&self) -> bool {
        self.account.as_ref().is_some_and(|account| !account.is_identity_synced)
            && self
                .dedicated
                .as_ref()
                .is_some_and(|dedicated| dedicated.state.is_state_known() && dedicated.accepts_internal_commands())
    }

    /// The name of the client's user.
    pub(super) fn user(&self) -> &[u8] {
        match &self.account {
            Some(account) => account.permissions.user().name(),
            None => super::set_nx::user(&self.link_key.identity),
        }
    }

    /// Replies to a denied command in pipeline order. An open transaction is aborted.
    pub(super) async fn reply_denied(&mut self, refusal: &Refusal, command: &[u8]) -> Result<(), Disconnected> {
        self.await_known_state().await?;
        self.log_denied_command(refusal, command);
        match self.dedicated.as_mut() {
            Some(dedicated) => dedicated.refuse(refusal, command),
            None => {
                self.drain().await?;
                let mut line = Vec::new();
                frame::error(&refusal.line, &mut line);
                self.send_reply(&line);
            }
        }
        Ok(())
    }

    pub(super) fn log_denied_command(&self, refusal: &Refusal, command: &[u8]) {
        if let Some(account) = &self.account {
            let is_multi = self.dedicated.as_ref().is_some_and(|dedicated| dedicated.state.is_multi());
            account.log_denial(
                refusal,
                is_multi,
                (&self.worker, &self.registry_entry.client_info, self.link_key.db),
                command,
            );
        }
    }

    /// Sets the waiting command, which is authorized again whenever permissions change.
    pub(super) fn set_waiting_command(&mut self, command: Option<&[u8]>) {
        if let Some(account) = &mut self.account {
            account.waiting_command = command.map(<[u8]>::to_vec);
        }
    }

    /// Authorizes the waiting command again if users have changed. Returns the denial, if any.
    pub(super) fn recheck_waiting_command(&mut self) -> Result<Option<Box<Refusal>>, Disconnected> {
        if self.account.as_ref().is_none_or(|account| account.users_version == account.accounts.version()) {
            return Ok(None);
        }
        if !self.refresh_permissions() {
            return Err(Disconnected);
        }
        let Some(account) = &self.account else { return Ok(None) };
        let Some(waiting) = &account.waiting_command else { return Ok(None) };
        let Some(frame) = super::step::parse_frame(waiting) else { return Ok(None) };
        Ok(self.authorizer().authorize(waiting, frame, self.link_key.db).err())
    }
}

/// Commands that Lockgate answers for its own users.
impl Session {
    /// Handles `AUTH`, `HELLO` and `ACL`, and rechecks the queued commands before `EXEC`.
    pub(super) async fn handle_account_command(
        &mut self,
        command: &[u8],
        frame: &Permitted,
    ) -> Result<AccountOutcome, Disconnected> {
        let name = command[frame.name.clone()].to_ascii_lowercase();
        let argv: Vec<&[u8]> = args(command).collect();
        let hello = match name.as_slice() {
            b"auth" | b"acl" => None,
            b"hello" => Some(Hello::parse(&argv)),
            b"exec" => return self.recheck_queued_commands().await,
            _ => return Ok(AccountOutcome::NotHandled),
        };
        let is_authenticated = self.account.as_ref().is_some_and(|account| account.permissions.is_authenticated());
        if hello.as_ref().is_some_and(|hello| hello.auth().is_none() && (is_authenticated || !hello.is_fully_parsed)) {
            return Ok(AccountOutcome::NotHandled);
        }
        self.drain().await?;
        if let Some(dedicated) = self.dedicated.as_mut()
            && (dedicated.state.is_multi() || dedicated.state.is_pubsub_only())
        {
            let is_queued = dedicated.state.is_multi() && name == b"acl";
            if !is_queued {
                dedicated.link.push(&failing_command());
            }
            match dedicated.state.is_multi() {
                true if name == b"acl" => dedicated.queue_acl(command),
                true => dedicated.state.expect_replaced(not_in_multi_error(&name)),
                false => dedicated.state.expect_replaced(not_while_subscribed_error(&name)),
            }
            return Ok(AccountOutcome::Handled);
        }
        match hello {
            Some(hello) => self.handle_account_hello(&hello, &argv).await,
            None if name == b"acl" => self.acl_command(&argv).await,
            None => self.handle_account_auth(&argv).await,
        }
    }

    async fn handle_account_auth(&mut self, argv: &[&[u8]]) -> Result<AccountOutcome, Disconnected> {
        if let Some(reply) = self.authenticate_account(argv).await? {
            self.send_reply(&reply);
        }
        Ok(AccountOutcome::Handled)
    }

    /// Handles a `HELLO` that has credentials or comes from an unauthenticated client.
    async fn handle_account_hello(&mut self, hello: &Hello, argv: &[&[u8]]) -> Result<AccountOutcome, Disconnected> {
        for option in &hello.options {
            if let HelloOption::Auth(Credentials { user, password }) = option {
                let user = user.as_deref().unwrap_or(b"default");
                match self.authenticate_account(&[b"AUTH", user, password]).await? {
                    Some(reply) if reply.starts_with(b"+") => {}
                    Some(reply) => {
                        self.send_reply(&reply);
                        return Ok(AccountOutcome::Handled);
                    }
                    None => return Ok(AccountOutcome::Handled),
                }
            }
        }
        if let Some(account) = self.account.as_ref().filter(|account| !account.permissions.is_authenticated()) {
            let line = hello_noauth_error(account.permissions.users());
            self.send_reply_line(&line);
            return Ok(AccountOutcome::Handled);
        }
        Ok(AccountOutcome::Rewritten(without_credentials(argv)))
    }

    /// Runs `AUTH`. Returns the reply, or `None` if the client has already been answered.
    async fn authenticate_account(&mut self, argv: &[&[u8]]) -> Result<Option<Vec<u8>>, Disconnected> {
        let credentials = auth_credentials(argv);
        let claimed = credentials.clone().map(|credentials| Identity::Named(Rc::new(credentials)));
        if let Some(claimed) = &claimed
            && !self.throttle_auth(claimed).await?
        {
            return Ok(None);
        }
        let Some(account) = &self.account else { return Ok(None) };
        let users = account.accounts.users();
        let user = match execute_auth(argv, &users) {
            Ok(user) => user.clone(),
            Err(error) => {
                if let (AuthError::WrongPassword, Some(claimed), Some(credentials)) = (error, &claimed, &credentials) {
                    let name = credentials.name();
                    let info = client_info_line(&self.registry_entry.client_info);
                    account.accounts.log_denial(Reason::Auth, Context::TopLevel, b"AUTH", name, &info);
                    self.record_wrong_password(claimed);
                }
                let mut line = Vec::new();
                frame::error(error.to_string(), &mut line);
                return Ok(Some(line));
            }
        };
        if let Some(claimed) = &claimed {
            self.worker.auth_throttle().record_success(claimed);
            if account.accounts.is_passthrough()
                && let Some(refused) = self.switch_upstream_identity(claimed.clone()).await?
            {
                return Ok(Some(refused));
            }
        }
        if let Some(account) = &mut self.account {
            account.set_user(users, user);
        }
        self.sync_upstream_identity().await?;
        self.set_link_key(self.link_key.clone());
        self.acquire_connection_permit(false).await?;
        Ok(Some(b"+OK\r\n".to_vec()))
    }

    /// Waits for the upstream's command table, then switches to the upstream identity that the user's permissions require.
    pub(super) async fn sync_upstream_identity(&mut self) -> Result<(), Disconnected> {
        // The user cannot be changed inside a transaction.
        if self.dedicated.as_ref().is_some_and(|dedicated| !dedicated.accepts_internal_commands()) {
            return Ok(());
        }
        let Some(account) = &mut self.account else { return Ok(()) };
        let accounts = account.accounts.clone();
        if !accounts.has_command_table() && self.worker.links().is_available() {
            let _ = self
                .while_connected(tokio::time::timeout(COMMAND_TABLE_TIMEOUT, accounts.command_table_loaded()))
                .await?;
        }
        // Another worker may have loaded the command table in the meantime.
        if !self.refresh_permissions() {
            return Err(Disconnected);
        }
        let Some(account) = &mut self.account else { return Ok(()) };
        account.is_identity_synced = true;
        let (permissions, users) = (account.permissions.clone(), account.permissions.users().clone());
        if accounts.is_passthrough() {
            return Ok(());
        }
        let mut identity = Identity::Service;
        let mut scripts = ScriptPolicy::Allowed;
        if needs_mirror(permissions.user(), users.catalog()) {
            let links = self.worker.links();
            let service = service_credentials(links.endpoint());
            let mirrored = accounts.mirror_credentials(&users, permissions.user(), service.as_ref());
            let create_user =
                self.worker.router().service_caller(self.link_key.db).call(mirrored.create_command.clone());
            match self.while_connected(create_user).await? {
                Ok(reply) if reply.starts_with(b"-") => {
                    scripts = ScriptPolicy::Refused(self.report_mirror_failure(&reply))
                }
                // If the upstream is unavailable, each link creates the mirror user when it reconnects.
                _ => identity = Identity::Mirrored(Rc::new(mirrored)),
            }
        }
        if accounts.outdated_mirrors.try_start_cleanup() {
            let (accounts, upstream) = (accounts.clone(), self.worker.router().service_caller(self.link_key.db));
            tokio::task::spawn_local(async move { accounts.outdated_mirrors.run_cleanup(upstream).await });
        }
        if identity != self.link_key.identity
            && let Some(refused) = self.switch_upstream_identity(identity).await?
        {
            scripts = ScriptPolicy::Refused(self.report_mirror_failure(&refused));
        }
        if let Some(account) = &mut self.account {
            account.permissions = Rc::new(ClientPermissions::clone(&permissions).with_scripts(scripts));
        }
        Ok(())
    }

    fn report_mirror_failure(&self, reply: &[u8]) -> Arc<str> {
        let (user, why) = (self.user().escape_ascii(), reply.trim_ascii_end().escape_ascii());
        tracing::warn!(%user, %why, "the upstream does not let Lockgate create users; this user's scripts are refused");
        "this user's scripts are refused because Lockgate may not create an upstream user to enforce its \
         permissions; grant 'acl|setuser' to Lockgate's account, or set acl.upstream_auth = \"passthrough\""
            .into()
    }

    /// Sends the client's further commands as `identity`. Returns the upstream's error if it rejects that identity.
    async fn switch_upstream_identity(&mut self, identity: Identity) -> Result<Option<Vec<u8>>, Disconnected> {
        let key = LinkKey { identity, ..self.link_key.clone() };
        let default_credentials = Credentials { user: Some(b"default".to_vec()), password: b"any".to_vec() };
        let credentials = match &key.identity {
            Identity::Named(credentials) => (**credentials).clone(),
            Identity::Mirrored(mirrored) => mirrored.credentials.clone(),
            // Without credentials Lockgate is the default user, which then accepts any password.
            _ => service_credentials(self.worker.links().endpoint()).unwrap_or(default_credentials),
        };
        let needs_verification = matches!(key.identity, Identity::Named(_));
        let reply = match &self.dedicated {
            Some(dedicated) if dedicated.accepts_internal_commands() => {
                self.call_on_dedicated(&credentials.auth_command()).await?
            }
            None if needs_verification => match self.validate_upstream(credentials.auth_command(), &key).await? {
                Some(reply) => reply,
                None => return Err(Disconnected),
            },
            None => b"+OK\r\n".to_vec(),
            Some(_) => return Ok(Some(b"-ERR a transaction is open\r\n".to_vec())),
        };
        if reply.starts_with(b"-") {
            return Ok(Some(reply));
        }
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.rekey(key.clone());
        }
        self.set_link_key(key);
        Ok(None)
    }

    async fn acl_command(&mut self, argv: &[&[u8]]) -> Result<AccountOutcome, Disconnected> {
        let AclOutcome { reply, deleted_users } = self.execute_acl(argv);
        self.send_reply(&reply);
        if let Some(forget) = self.account.as_ref().and_then(|account| account.accounts.outdated_mirrors.take_deleted())
        {
            // Best-effort cleanup: no client can authenticate as a deleted user's mirror.
            drop(self.worker.router().service_caller(self.link_key.db).call(forget));
        }
        if deleted_users.iter().any(|name| **name == *self.user()) {
            self.flush_output().await?;
            return Err(Disconnected);
        }
        Ok(AccountOutcome::Handled)
    }

    pub(super) fn execute_acl(&self, argv: &[&[u8]]) -> AclOutcome {
        let Some(account) = &self.account else { return AclOutcome { reply: Vec::new(), deleted_users: Vec::new() } };
        let permissions = &account.permissions;
        let context = AclCaller {
            user: permissions.user(),
            db: self.link_key.db,
            database_count: permissions.database_count(),
            resp: self.resp(),
        };
        let outcome = account.accounts.run_acl_command(argv, context, self.client_info().id);
        if !outcome.reply.starts_with(b"-") {
            self.audit_acl_change(argv);
        }
        outcome
    }

    fn audit_acl_change(&self, argv: &[&[u8]]) {
        let Some(command) = argv.get(1).map(|word| word.to_ascii_uppercase()) else { return };
        let users = match command.as_slice() {
            b"SETUSER" => argv.get(2..3),
            b"DELUSER" => argv.get(2..),
            b"LOAD" | b"SAVE" => Some(&[][..]),
            _ => return,
        };
        let users: Vec<Vec<u8>> = users.unwrap_or_default().iter().map(|name| name.to_vec()).collect();
        let (user_names, by) = (users.join(&b' ').escape_ascii().to_string(), self.user().escape_ascii());
        let command = String::from_utf8_lossy(&command).into_owned();
        tracing::info!(user = user_names, %by, client = self.client_info().id, addr = self.client_info().peer, "ACL {command}");
        self.audit_action(&AuditEvent::UsersChanged { command, users }, self.user());
    }

    /// Before `EXEC`, authorizes the queued commands again if permissions have changed. A command that is denied gets an error as its
    /// element, and the others run.
    async fn recheck_queued_commands(&mut self) -> Result<AccountOutcome, Disconnected> {
        if !self
            .dedicated
            .as_ref()
            .is_some_and(|dedicated| dedicated.recheck.as_ref().is_some_and(|recheck| recheck.is_stale()))
        {
            return Ok(AccountOutcome::NotHandled);
        }
        self.drain().await?;
        let Some(dedicated) =
            self.dedicated.as_mut().filter(|dedicated| dedicated.state.is_multi() && !dedicated.state.is_aborted())
        else {
            return Ok(AccountOutcome::NotHandled);
        };
        let queued = dedicated.recheck.as_mut().and_then(|recheck| recheck.take_queued());
        let authorizer = self.authorizer();
        let Some(queued) = queued else {
            return self.abort_transaction("permissions have changed and the transaction is too large to recheck");
        };
        // The upstream would still authorize the script with the old permissions.
        if self.is_mirrored() && queued.iter().any(|command| authorizer.is_checked_upstream(command)) {
            return self.abort_transaction("permissions have changed since a script was queued");
        }
        let (mut db, databases) =
            (self.link_key.db, self.account.as_ref().map_or(0, |account| account.permissions.database_count()));
        let mut authorize = |command: &[u8]| {
            let frame = super::step::parse_frame(command)?;
            let decision = authorizer.authorize(command, frame, db);
            db = selected_db(&args(command).take(3).collect::<Vec<_>>(), databases).unwrap_or(db);
            Some(decision)
        };
        let decisions: Vec<_> = queued.iter().filter_map(|command| Some((command, authorize(command)?))).collect();
        let Some(first) = decisions.iter().find_map(|(_, decision)| decision.as_ref().err()) else {
            return Ok(AccountOutcome::NotHandled);
        };
        let dedicated = self.dedicated.as_ref();
        // Requeuing would drop watched keys and lock key snapshots, and would turn replies back on for a client that has disabled them.
        if dedicated.is_none_or(|dedicated| {
            dedicated.state.is_watching() || !dedicated.state.replies_enabled() || dedicated.state.snapshots().is_some()
        }) {
            let reason = first.exec_error.clone();
            return self.abort_transaction(&reason);
        }
        self.requeue_transaction(decisions).await?;
        Ok(AccountOutcome::NotHandled)
    }

    fn abort_transaction(&mut self, reason: &str) -> Result<AccountOutcome, Disconnected> {
        if let Some(dedicated) = self.dedicated.as_mut() {
            let line = format!("-EXECABORT Transaction discarded because of: {reason}\r\n");
            dedicated.discard(line.into_bytes());
        }
        Ok(AccountOutcome::Handled)
    }

    /// Discards the transaction and queues it again, hiding the replies from the client.
    async fn requeue_transaction(&mut self, decisions: AclDecisions<'_>) -> Result<(), Disconnected> {
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.state.disable_replies();
            dedicated.discard(Vec::new());
            dedicated.begin_transaction();
        }
        self.drain().await?;
        for (command, decision) in decisions {
            match decision {
                Ok(frame) if command[frame.name.clone()].eq_ignore_ascii_case(b"acl") => {
                    if let Some(dedicated) = self.dedicated.as_mut() {
                        dedicated.queue_acl(command);
                    }
                }
                Ok(frame) if self.queue_hiding_addresses(&command[frame.name.clone()], command) => {}
                Ok(frame) => {
                    self.forward_step_on_dedicated(command, &frame).await?;
                }
                Err(refusal) => {
                    self.log_denied_command(&refusal, command);
                    if let Some(dedicated) = self.dedicated.as_mut() {
                        dedicated.link.push(&marker_command());
                        dedicated.state.expect_entry(CommandEffect::Denied(
                            format!("-{}\r\n", refusal.exec_error).into_bytes().into(),
                        ));
                    }
                }
            }
        }
        self.drain().await?;
        if let Some(dedicated) = self.dedicated.as_mut() {
            dedicated.state.enable_replies();
        }
        Ok(())
    }
}

/// Removes the credentials from a `HELLO` before it is forwarded, because they were checked locally.
fn without_credentials(argv: &[&[u8]]) -> Vec<u8> {
    let mut retained: Vec<&[u8]> = argv.iter().take(2).copied().collect();
    let mut rest = argv.get(2..).unwrap_or_default();
    while let [option, more @ ..] = rest {
        rest = match more {
            [_, _, tail @ ..] if option.eq_ignore_ascii_case(b"auth") => tail,
            [name, tail @ ..] if option.eq_ignore_ascii_case(b"setname") => {
                retained.extend([*option, *name]);
                tail
            }
            // The upstream reports the invalid option. The remaining arguments are dropped.
            _ => {
                retained.push(option);
                break;
            }
        };
    }
    let mut out = Vec::new();
    encode_command(&retained, &mut out);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_password_goes_upstream_with_hello() {
        for (input, sent) in [
            ("HELLO 3 AUTH u p", "HELLO 3"),
            ("HELLO 3 AUTH u p SETNAME n", "HELLO 3 SETNAME n"),
            ("HELLO 3 SETNAME n auth u p", "HELLO 3 SETNAME n"),
            ("HELLO 3 AUTH u p AUTH v", "HELLO 3 AUTH"),
            ("HELLO 3 AUTH u p NOPE x", "HELLO 3 NOPE"),
        ] {
            let argv: Vec<&[u8]> = input.split(' ').map(str::as_bytes).collect();
            let command = without_credentials(&argv);
            let actual: Vec<_> = args(&command).map(String::from_utf8_lossy).collect();
            assert_eq!(actual.join(" "), sent);
        }
    }
}
