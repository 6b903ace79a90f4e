//! The process-wide set of Lockgate's own ACL users: loading, changing and saving them, and resolving their rules against the upstream's
//! command table. Sessions cache a copy until [`Accounts::version`] increases.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::mirrors::{Mirror, OutdatedUsers};
use crate::clients::{ControlRequest, Registry};
use crate::wire::{OK, as_slices, encoded, error_reply};
use lockgate_acl as access;
use lockgate_acl::{
    AclCaller, AclCommandResult, AclLog, Catalog, Context, Dialect, PasswordHash, Product, Reason, User, Users,
};
use lockgate_config::{AclConfig, Config, UpstreamAuth, read_acl, read_acl_source};
use lockgate_core::domain::WallClock;
use lockgate_upstream::connect::{Credentials, Mirrored};
use lockgate_upstream::upstream_info::RawUpstreamInfo;

/// Redis's default number of databases.
const DEFAULT_DATABASE_COUNT: u32 = 16;

enum UserSource {
    File(PathBuf),
    /// The `acl.users` setting.
    Inline,
}

/// The ACL users of the process and the `ACL LOG`.
pub struct Accounts {
    state: Mutex<AccountsState>,
    version: AtomicU64,
    databases: AtomicU32,
    source: UserSource,
    is_passthrough: bool,
    has_command_table: AtomicBool,
    command_table_loaded: Notify,
    clock: WallClock,
    registry: Arc<Registry>,
    /// Mirror users on the upstream whose rules no Lockgate user has any more.
    pub outdated_mirrors: OutdatedUsers,
}

struct AccountsState {
    users: Arc<Users>,
    log: AclLog,
    /// The source text of `users`; `None` after `ACL SETUSER` or `ACL DELUSER`.
    source_text: Option<Vec<u8>>,
    /// The last value of `acl.users` that was read.
    inline_users: String,
}

/// The result of an `ACL` command.
pub struct AclOutcome {
    /// A complete RESP frame.
    pub reply: Vec<u8>,
    /// Names of the users that the command removed.
    pub deleted_users: Vec<Box<[u8]>>,
}

impl Accounts {
    /// Loads the configured users; `None` if there are none. If loading fails, all clients are rejected.
    pub fn from_config(config: &Config, clock: WallClock, registry: &Arc<Registry>) -> Option<Arc<Accounts>> {
        let acl = &config.acl;
        if !acl.has_users() {
            return None;
        }
        let (catalog, dialect) = (Arc::new(Catalog::builtin()), Dialect::NEWEST);
        let source = acl.file.clone().map_or(UserSource::Inline, UserSource::File);
        let read = match &source {
            UserSource::File(path) => read_acl(path).map_err(|error| error.to_string()),
            UserSource::Inline => Ok(acl.users.text().into_bytes()),
        };
        let loaded = read.and_then(|text| {
            let users = Users::load(&text, &source.name(), catalog.clone(), dialect).map_err(lossy_string)?;
            Ok((users, text))
        });
        let (users, text) = match loaded {
            Ok((users, text)) => (users, Some(text)),
            Err(why) => {
                tracing::error!("could not load the users; rejecting all clients: {why}");
                let deny_all = Users::load(b"user default off", "", catalog.clone(), dialect);
                (deny_all.unwrap_or_else(|_| Users::empty(catalog, dialect)), None)
            }
        };
        let state = AccountsState {
            users: Arc::new(users),
            log: AclLog::new(acl.log_max),
            source_text: text,
            inline_users: acl.users.text(),
        };
        Some(Arc::new(Accounts {
            state: Mutex::new(state),
            version: AtomicU64::new(1),
            databases: AtomicU32::new(DEFAULT_DATABASE_COUNT),
            source,
            is_passthrough: acl.upstream_auth == UpstreamAuth::Passthrough,
            has_command_table: AtomicBool::new(false),
            command_table_loaded: Notify::new(),
            clock,
            registry: registry.clone(),
            outdated_mirrors: OutdatedUsers::default(),
        }))
    }

    /// Increases with every change. A cached copy of the users is valid while the version is unchanged.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The users and their version, read together so that no change falls between the two.
    pub fn snapshot(&self) -> (u64, Arc<Users>) {
        let state = self.state.lock();
        (self.version(), state.users.clone())
    }

    pub fn users(&self) -> Arc<Users> {
        self.state.lock().users.clone()
    }

    /// The upstream's number of databases.
    pub fn databases(&self) -> u32 {
        self.databases.load(Ordering::Relaxed)
    }

    /// Whether each user authenticates to the upstream with its own credentials.
    pub fn is_passthrough(&self) -> bool {
        self.is_passthrough
    }

    pub fn has_command_table(&self) -> bool {
        self.has_command_table.load(Ordering::Acquire)
    }

    pub async fn command_table_loaded(&self) {
        let loaded = self.command_table_loaded.notified();
        if !self.has_command_table() {
            loaded.await;
        }
    }

    /// Applies the upstream's command table, version and database count, and resolves the ACL rules against them.
    pub fn apply_server_info(&self, server_info: &RawUpstreamInfo<'_>) {
        self.databases.store(server_info.databases, Ordering::Relaxed);
        let dialect = detect_dialect(server_info.server);
        match Catalog::from_command_reply(server_info.commands) {
            Ok(catalog) => {
                let mut state = self.state.lock();
                let before = state.users.clone();
                if **before.catalog() != catalog || before.dialect() != dialect {
                    state.apply_catalog(Arc::new(catalog), dialect, &self.source.name());
                    self.publish_change(state, &before);
                }
            }
            Err(error) => tracing::warn!(%error, "applying ACL rules to the built-in command table"),
        }
        self.has_command_table.store(true, Ordering::Release);
        self.command_table_loaded.notify_waiters();
    }

    /// Runs an `ACL` command for client `id`. If the command deletes that client's own user, the client stays connected to get the reply.
    pub fn run_acl_command(&self, args: &[&[u8]], caller: AclCaller<'_>, id: u64) -> AclOutcome {
        let now_ms = self.clock.unix_us() / 1000;
        let mut state = self.state.lock();
        let mut users = Users::clone(&state.users);
        let (reply, deleted_users) =
            match access::execute_acl(args, caller, &mut users, &mut state.log, now_ms, fill_random) {
                AclCommandResult::Reply(reply) => return AclOutcome { reply, deleted_users: Vec::new() },
                AclCommandResult::UserChanged(_) => (OK.to_vec(), Vec::new()),
                AclCommandResult::UsersDeleted(reply, deleted_users) => (reply, deleted_users),
                file_command @ (AclCommandResult::Load | AclCommandResult::Save) => {
                    drop(state);
                    let is_load = matches!(file_command, AclCommandResult::Load);
                    return match if is_load { self.load_file(Some(id)) } else { self.save().map(|()| Vec::new()) } {
                        Ok(deleted_users) => AclOutcome { reply: OK.to_vec(), deleted_users },
                        Err(why) => AclOutcome { reply: error_reply(format!("ERR {why}")), deleted_users: Vec::new() },
                    };
                }
            };
        let before = std::mem::replace(&mut state.users, Arc::new(users));
        state.source_text = None;
        self.publish_change(state, &before);
        self.disconnect_users(&deleted_users, Some(id));
        AclOutcome { reply, deleted_users }
    }

    /// Handles SIGHUP: reloads the ACL file, or `acl.users` if that setting has changed.
    pub fn reload(&self, acl: &AclConfig) {
        let is_unchanged = self.state.lock().inline_users == acl.users.text();
        let outcome = match &self.source {
            UserSource::File(_) => self.load_file(None),
            UserSource::Inline if is_unchanged => return,
            UserSource::Inline if !acl.has_users() => {
                tracing::warn!("acl.users was removed from the configuration; the users are unchanged until a restart");
                return;
            }
            UserSource::Inline => {
                self.state.lock().inline_users = acl.users.text();
                self.load(acl.users.text().into_bytes(), None)
            }
        };
        match outcome {
            Ok(gone) => tracing::info!(gone = gone.len(), "reloaded the users"),
            Err(why) => tracing::error!("the users were not reloaded: {why}"),
        }
    }

    fn load_file(&self, id: Option<u64>) -> Result<Vec<Box<[u8]>>, String> {
        let UserSource::File(path) = &self.source else {
            return Err("no ACL file is configured; set acl.file, or change acl.users and send SIGHUP".into());
        };
        let text = read_acl(path).map_err(|error| error.to_string())?;
        self.load(text, id)
    }

    fn load(&self, text: Vec<u8>, id: Option<u64>) -> Result<Vec<Box<[u8]>>, String> {
        let mut state = self.state.lock();
        let before = state.users.clone();
        let loaded = Users::load(&text, &self.source.name(), before.catalog().clone(), before.dialect());
        let users = Arc::new(loaded.map_err(lossy_string)?);
        let deleted_users: Vec<Box<[u8]>> =
            before.iter().map(|user| user.name()).filter(|name| users.get(name).is_none()).map(Box::from).collect();
        (state.users, state.source_text) = (users, Some(text));
        self.publish_change(state, &before);
        self.disconnect_users(&deleted_users, id);
        Ok(deleted_users)
    }

    fn save(&self) -> Result<(), String> {
        let UserSource::File(path) = &self.source else {
            return Err("no ACL file is configured; set acl.file".into());
        };
        let reload_error = |why| format!("nothing was written because the file could not be loaded again: {why}");
        let text = self.users().save().map_err(reload_error)?;
        let text = access::merge_acl_comments(&read_acl_source(path).unwrap_or_default(), &text);
        write_atomically(path, &text).map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    /// Records a denial in the `ACL LOG`.
    pub fn log_denial(&self, reason: Reason, context: Context, object: &[u8], user: &[u8], client: &[u8]) {
        let now_ms = self.clock.unix_us() / 1000;
        self.state.lock().log.add(now_ms, reason, context, object, user, client);
    }

    /// Builds the mirror of `user`, with which the upstream authorizes the commands in the user's scripts. `service` is Lockgate's own
    /// upstream credentials.
    pub fn mirror_credentials(&self, users: &Users, user: &User, service: Option<&Credentials>) -> Mirrored {
        let Mirror { name, rules } = Mirror::for_user(user, users);
        self.outdated_mirrors.cancel_deletion(&name);
        // The password is the same on all nodes with the same users, and cannot be guessed by clients.
        let mut secret = name.clone();
        secret.extend(service.map(|service| service.password.as_slice()).unwrap_or_default());
        user.passwords().for_each(|hash| secret.extend(hash.into_bytes()));
        let password = PasswordHash::from_password(&secret).hex().into_bytes();
        let mut args: Vec<Vec<u8>> = vec![b"ACL".to_vec(), b"SETUSER".to_vec(), name.clone()];
        args.extend(rules);
        args.push(format!("#{}", PasswordHash::from_password(&password).hex()).into_bytes());
        Mirrored { credentials: Credentials { user: Some(name), password }, create_command: encoded(&as_slices(&args)) }
    }

    /// Increments the version and wakes all sessions so that they reload the users. `before` is the previous set.
    fn publish_change(&self, state: MutexGuard<'_, AccountsState>, before: &Users) {
        if !self.is_passthrough {
            self.outdated_mirrors.record_change(before, &state.users);
        }
        self.version.fetch_add(1, Ordering::AcqRel);
        drop(state);
        self.registry.all().iter().for_each(|client_info| client_info.wake());
    }

    /// Disconnects the clients of deleted users, except the client that deleted them.
    fn disconnect_users(&self, deleted_users: &[Box<[u8]>], except_id: Option<u64>) {
        if deleted_users.is_empty() {
            return;
        }
        for client_info in self.registry.all().iter().filter(|client_info| Some(client_info.id) != except_id) {
            let is_deleted = deleted_users.iter().any(|name| **name == *client_info.profile().user);
            if is_deleted {
                client_info.signal(ControlRequest::Kill);
            }
        }
    }
}

impl AccountsState {
    /// Resolves the users' rules against another command table.
    fn apply_catalog(&mut self, catalog: Arc<Catalog>, dialect: Dialect, name: &str) {
        let reparsed = self.source_text.as_ref().map(|text| Users::load(text, name, catalog.clone(), dialect));
        self.users = match reparsed {
            Some(Ok(users)) => Arc::new(users),
            other => {
                if let Some(Err(errors)) = other {
                    tracing::error!(
                        "these ACL rules are inactive because the upstream does not know their commands: {}",
                        lossy_string(errors)
                    );
                }
                let mut users = Users::clone(&self.users);
                users.set_catalog(catalog, dialect);
                Arc::new(users)
            }
        };
    }
}

impl UserSource {
    /// The name shown in error messages.
    fn name(&self) -> String {
        match self {
            UserSource::File(path) => path.display().to_string(),
            UserSource::Inline => "acl.users".to_owned(),
        }
    }
}

fn lossy_string(text: Vec<u8>) -> String {
    String::from_utf8_lossy(&text).into_owned()
}

/// Fills `bytes` from the system's secure random source. Aborts the process if that fails.
fn fill_random(bytes: &mut [u8]) {
    if rustls::crypto::ring::default_provider().secure_random.fill(bytes).is_err() {
        tracing::error!("could not get random numbers from the system");
        std::process::abort();
    }
}

/// Replaces the file atomically, keeping its permissions.
fn write_atomically(path: &Path, text: &[u8]) -> std::io::Result<()> {
    let mode = std::fs::metadata(path).map_or(0o600, |before| before.permissions().mode());
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(format!(".{}", std::process::id()));
    let temp_path = PathBuf::from(temp_path);
    let written = || {
        let mut file = std::fs::File::create(&temp_path)?;
        file.set_permissions(std::fs::Permissions::from_mode(mode))?;
        file.write_all(text)?;
        file.sync_all()?;
        std::fs::rename(&temp_path, path)
    };
    written().inspect_err(|_| drop(std::fs::remove_file(&temp_path)))
}

/// Derives the server's ACL dialect from its `INFO server` reply.
fn detect_dialect(info: &[u8]) -> Dialect {
    let text = String::from_utf8_lossy(info);
    let version = |field: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(field))?;
        let mut parts = line.trim().split('.').map_while(|part| part.parse().ok());
        Some((parts.next()?, parts.next()?))
    };
    match (version("valkey_version:"), version("redis_version:")) {
        (Some((major, minor)), _) => Dialect::for_version(Product::Valkey, major, minor),
        (None, Some((major, minor))) => Dialect::for_version(Product::Redis, major, minor),
        (None, None) => Dialect::NEWEST,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acl_dialect_is_detected_from_info_server() {
        for (info, dialect) in [
            ("# Server\r\nredis_version:7.0.15\r\n", Dialect::REDIS_7_0),
            ("redis_version:8.2.3\r\n", Dialect::REDIS_7_2),
            ("redis_version:7.2.4\r\nserver_name:valkey\r\nvalkey_version:9.1.2\r\n", Dialect::VALKEY_9_1),
            ("", Dialect::NEWEST),
        ] {
            assert_eq!(detect_dialect(info.as_bytes()), dialect, "{info}");
        }
    }
}
