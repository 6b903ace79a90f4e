//! The process-wide set of Lockgate's own ACL users: loading, changing and saving them, and resolving their rules against the upstream's
//! command table. Sessions cache a copy until [`AclAccounts::version`] increases.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::SetOnce;

use super::mirrors::{MirroredAclUser, StaleUpstreamUsers};
use crate::clients::{ClientRegistry, ControlRequest};
use crate::wire::{OK_REPLY, as_byte_slices, encoded, error_reply};
use lockgate_acl::{
    AclCaller, AclCommandResult, AclLog, AclLogContext, AclLogReason, Catalog, Dialect, PasswordHash, ServerProduct,
    User, Users,
};
use lockgate_config::text_file::TextFileError;
use lockgate_config::{AclConfig, Config, UpstreamAuth, read_normalized_acl, read_raw_acl_file};
use lockgate_core::domain::WallClock;
use lockgate_upstream::connect::{Credentials, MirroredUser};
use lockgate_upstream::links::upstream_info::RawUpstreamInfo;

const DEFAULT_DATABASE_COUNT: u32 = 16;

/// Why `ACL LOAD`, `ACL SAVE` or a reload fails.
#[derive(Debug, thiserror::Error)]
enum AclFileError {
    #[error("no ACL file is configured; set acl.file, or change acl.users and send SIGHUP")]
    NoFileToLoad,
    #[error("no ACL file is configured; set acl.file")]
    NoFileToSave,
    #[error(transparent)]
    Read(TextFileError),
    #[error("{}", String::from_utf8_lossy(.0))]
    Invalid(Vec<u8>),
    #[error("nothing was written because the file could not be loaded again: {0}")]
    Unloadable(#[from] lockgate_acl::SaveError),
    #[error("nothing was written because the file's comments would be lost: {0}")]
    CommentsLost(TextFileError),
    #[error("cannot write {}: {}", .0.display(), .1)]
    Write(PathBuf, std::io::Error),
}

/// The ACL users of the process and the `ACL LOG`.
pub struct AclAccounts {
    state: Mutex<AclAccountsState>,
    version: AtomicU64,
    database_count: AtomicU32,
    /// The path of the ACL file; `None` if the users come from the `acl.users` setting.
    acl_file: Option<PathBuf>,
    /// The ACL file's path or `acl.users`, for error messages.
    source_name: String,
    /// Whether Lockgate authenticates to the upstream with each client's own credentials instead of its service credentials.
    pub forwards_client_credentials: bool,
    /// Set once the ACL rules have been resolved against the upstream's command table.
    pub command_table_loaded: SetOnce<()>,
    clock: WallClock,
    registry: Arc<ClientRegistry>,
    /// The ACL users that Lockgate created on the upstream for rules that have since changed. They await deletion.
    pub outdated_mirror_users: StaleUpstreamUsers,
}

struct AclAccountsState {
    users: Arc<Users>,
    acl_log: AclLog,
    /// The ACL text from which `users` was loaded; `None` once `ACL SETUSER` or `ACL DELUSER` has changed them.
    source_text: Option<Vec<u8>>,
    /// The last value of `acl.users` that was read.
    users_setting_text: String,
}

pub struct AclOutcome {
    pub reply: Vec<u8>,
    pub deleted_users: Vec<Box<[u8]>>,
}

impl AclAccounts {
    /// Loads the configured ACL users; `None` if there are none. If loading fails, Lockgate rejects all clients.
    pub fn from_config(config: &Config, clock: WallClock, registry: &Arc<ClientRegistry>) -> Option<Arc<AclAccounts>> {
        let acl = &config.acl;
        if !acl.has_users() {
            return None;
        }
        let catalog = Arc::new(Catalog::builtin());
        let dialect = Dialect::NEWEST;
        let source_name = acl.file.as_ref().map_or_else(|| "acl.users".to_owned(), |path| path.display().to_string());
        let read = match &acl.file {
            Some(path) => read_normalized_acl(path).map_err(|error| error.to_string()),
            None => Ok(acl.users.text().into_bytes()),
        };
        let load =
            |text: &[u8]| Users::from_acl_file(text, &source_name, catalog.clone(), dialect).map_err(lossy_string);
        let (users, source_text) = read.and_then(|text| Ok((load(&text)?, Some(text)))).unwrap_or_else(|why| {
            tracing::error!("could not load the users; rejecting all clients: {why}");
            (load(b"user default off").unwrap_or_else(|_| Users::empty(catalog.clone(), dialect)), None)
        });
        let acl_log = AclLog::new(acl.log_max);
        let users_setting_text = acl.users.text();
        let state = AclAccountsState { users: Arc::new(users), acl_log, source_text, users_setting_text };
        Some(Arc::new(AclAccounts {
            state: Mutex::new(state),
            version: AtomicU64::new(1),
            database_count: AtomicU32::new(DEFAULT_DATABASE_COUNT),
            acl_file: acl.file.clone(),
            source_name,
            forwards_client_credentials: acl.upstream_auth == UpstreamAuth::Passthrough,
            command_table_loaded: SetOnce::new(),
            clock,
            registry: registry.clone(),
            outdated_mirror_users: StaleUpstreamUsers::default(),
        }))
    }

    /// A counter that increases whenever the ACL users change. A cached copy of the users is valid while the counter is unchanged.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns the ACL users and their version number, read atomically.
    pub fn snapshot(&self) -> (u64, Arc<Users>) {
        let state = self.state.lock();
        (self.version(), state.users.clone())
    }

    pub fn database_count(&self) -> u32 {
        self.database_count.load(Ordering::Relaxed)
    }

    /// Records the upstream's command table, version and database count, and resolves the ACL rules against them.
    pub fn apply_server_info(&self, server_info: &RawUpstreamInfo<'_>) {
        self.database_count.store(server_info.database_count, Ordering::Relaxed);
        let dialect = detect_acl_dialect(server_info.info_server_reply);
        match Catalog::from_command_reply(server_info.command_reply) {
            Ok(catalog) => {
                let mut state = self.state.lock();
                let before = state.users.clone();
                if **before.catalog() != catalog || before.dialect() != dialect {
                    state.set_command_catalog(Arc::new(catalog), dialect, &self.source_name);
                    self.notify_sessions(state, &before);
                }
            }
            Err(error) => tracing::warn!(%error, "applying ACL rules to the built-in command table"),
        }
        let _ = self.command_table_loaded.set(());
    }

    /// Runs an `ACL` command for client `id`. If the command deletes that client's own user, the client stays connected to get the reply.
    pub fn run_acl_command(&self, args: &[&[u8]], caller: AclCaller<'_>, id: u64) -> AclOutcome {
        let now_ms = self.clock.unix_us() / 1000;
        let mut state = self.state.lock();
        let mut users = Users::clone(&state.users);
        let (reply, deleted_users) =
            match lockgate_acl::execute_acl(args, caller, &mut users, &mut state.acl_log, now_ms, fill_random) {
                AclCommandResult::Reply(reply) => return AclOutcome { reply, deleted_users: Vec::new() },
                AclCommandResult::UserChanged(_) => (OK_REPLY.to_vec(), Vec::new()),
                AclCommandResult::UsersDeleted(reply, deleted_users) => (reply, deleted_users),
                file_command @ (AclCommandResult::Load | AclCommandResult::Save) => {
                    drop(state);
                    let is_load = matches!(file_command, AclCommandResult::Load);
                    return match if is_load { self.load_file(Some(id)) } else { self.save().map(|()| Vec::new()) } {
                        Ok(deleted_users) => AclOutcome { reply: OK_REPLY.to_vec(), deleted_users },
                        Err(why) => AclOutcome { reply: error_reply(format!("ERR {why}")), deleted_users: Vec::new() },
                    };
                }
            };
        let before = std::mem::replace(&mut state.users, Arc::new(users));
        state.source_text = None;
        self.notify_sessions(state, &before);
        self.disconnect_users(&deleted_users, Some(id));
        AclOutcome { reply, deleted_users }
    }

    /// Handles SIGHUP: reloads the ACL file, or `acl.users` if that setting has changed.
    pub fn reload(&self, acl: &AclConfig) {
        let is_unchanged = self.state.lock().users_setting_text == acl.users.text();
        let outcome = match &self.acl_file {
            Some(_) => self.load_file(None),
            None if is_unchanged => return,
            None if !acl.has_users() => {
                tracing::warn!("acl.users was removed from the configuration; the users are unchanged until a restart");
                return;
            }
            None => {
                self.state.lock().users_setting_text = acl.users.text();
                self.load_from_text(acl.users.text().into_bytes(), None)
            }
        };
        match outcome {
            Ok(gone) => tracing::info!(gone = gone.len(), "reloaded the users"),
            Err(why) => tracing::error!("the users were not reloaded: {why}"),
        }
    }

    fn load_file(&self, id: Option<u64>) -> Result<Vec<Box<[u8]>>, AclFileError> {
        let path = self.acl_file.as_ref().ok_or(AclFileError::NoFileToLoad)?;
        self.load_from_text(read_normalized_acl(path).map_err(AclFileError::Read)?, id)
    }

    fn load_from_text(&self, text: Vec<u8>, id: Option<u64>) -> Result<Vec<Box<[u8]>>, AclFileError> {
        let mut state = self.state.lock();
        let before = state.users.clone();
        let loaded = Users::from_acl_file(&text, &self.source_name, before.catalog().clone(), before.dialect());
        let users = Arc::new(loaded.map_err(AclFileError::Invalid)?);
        let deleted_users: Vec<Box<[u8]>> =
            before.iter().map(|user| user.name()).filter(|name| users.get(name).is_none()).map(Box::from).collect();
        (state.users, state.source_text) = (users, Some(text));
        self.notify_sessions(state, &before);
        self.disconnect_users(&deleted_users, id);
        Ok(deleted_users)
    }

    fn save(&self) -> Result<(), AclFileError> {
        let path = self.acl_file.as_ref().ok_or(AclFileError::NoFileToSave)?;
        let text = self.snapshot().1.to_acl_file()?;
        let previous = match read_raw_acl_file(path) {
            Ok(previous) => previous,
            Err(TextFileError::Open(_, error)) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            Err(error) => {
                return Err(AclFileError::CommentsLost(error));
            }
        };
        let text = lockgate_acl::merge_acl_comments(&previous, &text);
        write_atomically(path, &text).map_err(|error| AclFileError::Write(path.clone(), error))
    }

    pub fn log_denial(&self, reason: AclLogReason, context: AclLogContext, object: &[u8], user: &[u8], client: &[u8]) {
        let now_ms = self.clock.unix_us() / 1000;
        self.state.lock().acl_log.add(now_ms, reason, context, object, user, client);
    }

    /// Builds the credentials and the `ACL SETUSER` command for the mirror of `user`: an upstream user with the same rules, so that the
    /// upstream can authorize the commands inside scripts. `service` holds Lockgate's own upstream credentials.
    pub fn mirror_user_credentials(&self, users: &Users, user: &User, service: Option<&Credentials>) -> MirroredUser {
        let MirroredAclUser { name, rules } = MirroredAclUser::for_user(user, users);
        self.outdated_mirror_users.cancel_deletion(&name);
        // Derive the password from existing secrets, so that all nodes compute the same one and clients cannot guess it.
        let mut secret = name.clone();
        secret.extend(service.map(|service| service.password.as_slice()).unwrap_or_default());
        user.password_hashes().for_each(|hash| secret.extend(hash.into_bytes()));
        let password = PasswordHash::from_password(&secret).hex().into_bytes();
        let mut args: Vec<Vec<u8>> = vec![b"ACL".to_vec(), b"SETUSER".to_vec(), name.clone()];
        args.extend(rules);
        args.push(format!("#{}", PasswordHash::from_password(&password).hex()).into_bytes());
        MirroredUser {
            credentials: Credentials { user: Some(name), password },
            create_user_command: encoded(&as_byte_slices(&args)),
        }
    }

    /// Increments the version and wakes all sessions, so that they reload the ACL users. `before` holds the users before the change.
    fn notify_sessions(&self, state: MutexGuard<'_, AclAccountsState>, before: &Users) {
        if !self.forwards_client_credentials {
            self.outdated_mirror_users.record_acl_change(before, &state.users);
        }
        self.version.fetch_add(1, Ordering::AcqRel);
        drop(state);
        self.registry.wake_all();
    }

    /// Disconnects the clients of deleted users, except the client that deleted them.
    fn disconnect_users(&self, deleted_users: &[Box<[u8]>], except_id: Option<u64>) {
        if deleted_users.is_empty() {
            return;
        }
        let is_deleted = |name: &[u8]| deleted_users.iter().any(|deleted| **deleted == *name);
        let mut clients = self.registry.all_clients();
        clients.retain(|client| Some(client.id) != except_id && is_deleted(&client.profile().user));
        clients.iter().for_each(|client| client.send_control_request(ControlRequest::Kill));
    }
}

impl AclAccountsState {
    /// Resolves the users' ACL rules against `catalog`, a new command table.
    fn set_command_catalog(&mut self, catalog: Arc<Catalog>, dialect: Dialect, name: &str) {
        match self.source_text.as_ref().map(|text| Users::from_acl_file(text, name, catalog.clone(), dialect)) {
            Some(Ok(users)) => return self.users = Arc::new(users),
            Some(Err(errors)) => tracing::error!(
                "these ACL rules are inactive because the upstream does not know their commands: {}",
                lossy_string(errors)
            ),
            None => {}
        }
        Arc::make_mut(&mut self.users).set_catalog(catalog, dialect);
    }
}

fn lossy_string(text: Vec<u8>) -> String {
    String::from_utf8_lossy(&text).into_owned()
}

/// Fills `bytes` from the system's secure random source. Aborts the process if that fails.
fn fill_random(bytes: &mut [u8]) {
    if lockgate_tls::crypto_provider().secure_random.fill(bytes).is_err() {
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
fn detect_acl_dialect(info: &[u8]) -> Dialect {
    let text = String::from_utf8_lossy(info);
    let version = |field: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(field))?;
        let mut parts = line.trim().split('.').map_while(|part| part.parse().ok());
        Some((parts.next()?, parts.next()?))
    };
    match (version("valkey_version:"), version("redis_version:")) {
        (Some((major, minor)), _) => Dialect::for_version(ServerProduct::Valkey, major, minor),
        (None, Some((major, minor))) => Dialect::for_version(ServerProduct::Redis, major, minor),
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
            assert_eq!(detect_acl_dialect(info.as_bytes()), dialect, "{info}");
        }
    }
}
