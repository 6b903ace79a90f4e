//! The process-wide set of Lockgate's own ACL users: loading, changing and saving them, and resolving their rules against the upstream's
//! command table. Sessions cache a copy until [`Accounts::version`] increases.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::mirrored::{Mirror, OutdatedUsers};
use super::registry::{Registry, Wish};
use crate::access::{
    self, AclAnswer, AclAsker, Catalog, Context, Dialect, Log, PasswordHash, Product, Reason, User, Users,
};
use crate::config::{Acl, Config, UpstreamAuth, read_acl, read_acl_source};
use crate::domain::WallClock;
use crate::protocol::args::encode_command;
use crate::protocol::frame;
use crate::upstream::dial::{Credentials, Mirrored};
use crate::upstream::facts::RawFacts;

/// Redis's default number of databases.
const DATABASES: u32 = 16;

enum UserSource {
    File(PathBuf),
    /// The `acl.users` setting.
    Lines,
}

/// The ACL users of the process and the `ACL LOG`.
pub struct Accounts {
    state: Mutex<AccountsState>,
    version: AtomicU64,
    databases: AtomicU32,
    source: UserSource,
    is_passthrough: bool,
    has_learned: AtomicBool,
    /// Notified when the upstream's command table has been loaded.
    learned: Notify,
    clock: WallClock,
    registry: Arc<Registry>,
    /// Mirror users on the upstream whose rules no Lockgate user has any more.
    pub(super) outdated: OutdatedUsers,
}

struct AccountsState {
    users: Arc<Users>,
    log: Log,
    /// The source text of `users`; `None` after `ACL SETUSER` or `ACL DELUSER`.
    text: Option<Vec<u8>>,
    /// The last value of `acl.users` that was read.
    lines: String,
}

/// The result of an `ACL` command.
pub struct AclOutcome {
    /// A complete RESP frame.
    pub reply: Vec<u8>,
    /// Names of the users that the command removed.
    pub gone: Vec<Box<[u8]>>,
}

impl Accounts {
    /// Loads the configured users; `None` if there are none. If loading fails, all clients are rejected.
    pub fn of(config: &Config, clock: WallClock, registry: &Arc<Registry>) -> Option<Arc<Accounts>> {
        let acl = &config.acl;
        if !acl.has_users() {
            return None;
        }
        let (catalog, dialect) = (Arc::new(Catalog::builtin()), Dialect::NEWEST);
        let source = acl.file.clone().map_or(UserSource::Lines, UserSource::File);
        let read = read(&source, acl);
        let loaded = read.and_then(|text| {
            let users = Users::load(&text, &source.name(), catalog.clone(), dialect).map_err(lossy)?;
            Ok((users, text))
        });
        let (users, text) = match loaded {
            Ok((users, text)) => (users, Some(text)),
            Err(why) => {
                tracing::error!("could not load the users; rejecting all clients: {why}");
                let closed = Users::load(b"user default off", "", catalog.clone(), dialect);
                (closed.unwrap_or_else(|_| Users::nobody(catalog, dialect)), None)
            }
        };
        let state = AccountsState { users: Arc::new(users), log: Log::new(acl.log_max), text, lines: acl.users.text() };
        Some(Arc::new(Accounts {
            state: Mutex::new(state),
            version: AtomicU64::new(1),
            databases: AtomicU32::new(DATABASES),
            source,
            is_passthrough: acl.upstream_auth == UpstreamAuth::Passthrough,
            has_learned: AtomicBool::new(false),
            learned: Notify::new(),
            clock,
            registry: registry.clone(),
            outdated: OutdatedUsers::default(),
        }))
    }

    /// Increases with every change. A cached copy of the users is valid while the version is unchanged.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The users and their version, read together so that no change falls between the two.
    pub fn snapshot(&self) -> (u64, Arc<Users>) {
        let state = self.state();
        (self.version(), state.users.clone())
    }

    pub fn users(&self) -> Arc<Users> {
        self.state().users.clone()
    }

    /// The upstream's number of databases.
    pub fn databases(&self) -> u32 {
        self.databases.load(Ordering::Relaxed)
    }

    /// Whether each user authenticates to the upstream with its own credentials.
    pub fn is_passthrough(&self) -> bool {
        self.is_passthrough
    }

    /// Whether the upstream's command table has been loaded.
    pub fn has_learned(&self) -> bool {
        self.has_learned.load(Ordering::Acquire)
    }

    /// Waits until the upstream's command table has been loaded.
    pub async fn learned(&self) {
        let learned = self.learned.notified();
        if !self.has_learned() {
            learned.await;
        }
    }

    /// Applies the upstream's command table, version and database count, and resolves the ACL rules against them.
    pub fn learns(&self, told: &RawFacts<'_>) {
        self.databases.store(told.databases, Ordering::Relaxed);
        let dialect = dialect_of(told.server);
        match Catalog::learn(told.commands) {
            Ok(catalog) => {
                let mut state = self.state();
                let before = state.users.clone();
                if **before.catalog() != catalog || before.dialect() != dialect {
                    state.relearn(Arc::new(catalog), dialect, &self.source.name());
                    self.has_changed(state, &before);
                }
            }
            Err(error) => tracing::warn!(%error, "applying ACL rules to the built-in command table"),
        }
        self.has_learned.store(true, Ordering::Release);
        self.learned.notify_waiters();
    }

    /// Runs an `ACL` command for client `id`. If the command deletes that client's own user, the client stays connected to get the reply.
    pub fn acl(&self, args: &[&[u8]], asker: AclAsker<'_>, id: u64) -> AclOutcome {
        let now_ms = self.clock.unix_us() / 1000;
        let mut state = self.state();
        let mut users = Users::clone(&state.users);
        let dice = |bytes: &mut [u8]| bytes.copy_from_slice(&secret_bytes(bytes.len()));
        match access::acl(args, asker, &mut users, &mut state.log, now_ms, dice) {
            AclAnswer::Says(reply) => AclOutcome { reply, gone: Vec::new() },
            AclAnswer::Set(_) => {
                let before = std::mem::replace(&mut state.users, Arc::new(users));
                state.text = None;
                self.has_changed(state, &before);
                AclOutcome { reply: ok(), gone: Vec::new() }
            }
            AclAnswer::Deleted(reply, gone) => {
                let before = std::mem::replace(&mut state.users, Arc::new(users));
                state.text = None;
                self.has_changed(state, &before);
                self.end(&gone, Some(id));
                AclOutcome { reply, gone }
            }
            AclAnswer::Load => {
                drop(state);
                self.answers(self.load_file(Some(id)))
            }
            AclAnswer::Save => {
                drop(state);
                self.answers(self.save().map(|()| Vec::new()))
            }
        }
    }

    fn answers(&self, outcome: Result<Vec<Box<[u8]>>, String>) -> AclOutcome {
        match outcome {
            Ok(gone) => AclOutcome { reply: ok(), gone },
            Err(why) => {
                let mut reply = Vec::new();
                frame::error(format!("ERR {why}"), &mut reply);
                AclOutcome { reply, gone: Vec::new() }
            }
        }
    }

    /// Handles SIGHUP: reloads the ACL file, or `acl.users` if that setting has changed.
    pub fn reloads(&self, acl: &Acl) {
        let is_as_before = self.state().lines == acl.users.text();
        let outcome = match &self.source {
            UserSource::File(_) => self.load_file(None),
            UserSource::Lines if is_as_before => return,
            UserSource::Lines if !acl.has_users() => {
                tracing::warn!("acl.users was removed from the configuration; the users are unchanged until a restart");
                return;
            }
            UserSource::Lines => {
                self.state().lines = acl.users.text();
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
        let mut state = self.state();
        let before = state.users.clone();
        let loaded = Users::load(&text, &self.source.name(), before.catalog().clone(), before.dialect());
        let users = Arc::new(loaded.map_err(lossy)?);
        let gone: Vec<Box<[u8]>> =
            before.iter().map(|user| user.name()).filter(|name| users.get(name).is_none()).map(Box::from).collect();
        (state.users, state.text) = (users, Some(text));
        self.has_changed(state, &before);
        self.end(&gone, id);
        Ok(gone)
    }

    fn save(&self) -> Result<(), String> {
        let UserSource::File(path) = &self.source else {
            return Err("no ACL file is configured; set acl.file".into());
        };
        let unread = |why| format!("nothing was written because the file could not be loaded again: {why}");
        let text = self.users().save().map_err(unread)?;
        let text = access::keep_acl_comments(&read_acl_source(path).unwrap_or_default(), &text);
        write_whole(path, &text).map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    /// Records a denial in the `ACL LOG`.
    pub fn notes(&self, reason: Reason, context: Context, object: &[u8], user: &[u8], client: &[u8]) {
        let now_ms = self.clock.unix_us() / 1000;
        self.state().log.add(now_ms, reason, context, object, user, client);
    }

    /// Builds the mirror of `user`, with which the upstream authorizes the commands in the user's scripts. `service` is Lockgate's own
    /// upstream credentials.
    pub fn mirrored(&self, users: &Users, user: &User, service: Option<&Credentials>) -> Mirrored {
        let Mirror { name, rules } = Mirror::of(user, users);
        self.outdated.is_made(&name);
        // The password is the same on all nodes with the same users, and cannot be guessed by clients.
        let mut secret = name.clone();
        secret.extend(service.map(|service| service.password.as_slice()).unwrap_or_default());
        user.passwords().for_each(|hash| secret.extend(hash.into_bytes()));
        let password = PasswordHash::of(&secret).hex().into_bytes();
        let mut words: Vec<Vec<u8>> = vec![b"ACL".to_vec(), b"SETUSER".to_vec(), name.clone()];
        words.extend(rules);
        words.push(format!("#{}", PasswordHash::of(&password).hex()).into_bytes());
        let mut made_by = Vec::new();
        encode_command(&words, &mut made_by);
        Mirrored { credentials: Credentials { user: Some(name), password }, made_by }
    }

    /// Increments the version and wakes all sessions so that they reload the users. `before` is the previous set.
    fn has_changed(&self, state: MutexGuard<'_, AccountsState>, before: &Users) {
        if !self.is_passthrough {
            self.outdated.change(before, &state.users);
        }
        self.version.fetch_add(1, Ordering::AcqRel);
        drop(state);
        self.registry.all().iter().for_each(|card| card.wake());
    }

    /// Disconnects the clients of deleted users, except the client that deleted them.
    fn end(&self, gone: &[Box<[u8]>], but: Option<u64>) {
        if gone.is_empty() {
            return;
        }
        for card in self.registry.all().iter().filter(|card| Some(card.id) != but) {
            let is_gone = gone.iter().any(|name| **name == *card.profile().user);
            if is_gone {
                card.wish(Wish::Kill);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, AccountsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AccountsState {
    /// Resolves the users' rules against another command table.
    fn relearn(&mut self, catalog: Arc<Catalog>, dialect: Dialect, name: &str) {
        let as_written = self.text.as_ref().map(|text| Users::load(text, name, catalog.clone(), dialect));
        self.users = match as_written {
            Some(Ok(users)) => Arc::new(users),
            other => {
                if let Some(Err(errors)) = other {
                    tracing::error!(
                        "these ACL rules are inactive because the upstream does not know their commands: {}",
                        lossy(errors)
                    );
                }
                let mut users = Users::clone(&self.users);
                users.relearn(catalog, dialect);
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
            UserSource::Lines => "acl.users".to_owned(),
        }
    }
}

fn read(source: &UserSource, acl: &Acl) -> Result<Vec<u8>, String> {
    match source {
        UserSource::File(path) => read_acl(path).map_err(|error| error.to_string()),
        UserSource::Lines => Ok(acl.users.text().into_bytes()),
    }
}

fn ok() -> Vec<u8> {
    b"+OK\r\n".to_vec()
}

fn lossy(text: Vec<u8>) -> String {
    String::from_utf8_lossy(&text).into_owned()
}

/// Returns `count` bytes from the system's secure random source. Aborts the process if that fails.
fn secret_bytes(count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    if rustls::crypto::ring::default_provider().secure_random.fill(&mut bytes).is_err() {
        tracing::error!("could not get random numbers from the system");
        std::process::abort();
    }
    bytes
}

/// Replaces the file atomically, keeping its permissions.
fn write_whole(path: &Path, text: &[u8]) -> std::io::Result<()> {
    let mode = std::fs::metadata(path).map_or(0o600, |before| before.permissions().mode());
    let mut beside = path.as_os_str().to_owned();
    beside.push(format!(".{}", std::process::id()));
    let beside = PathBuf::from(beside);
    let written = || {
        let mut file = std::fs::File::create(&beside)?;
        file.set_permissions(std::fs::Permissions::from_mode(mode))?;
        file.write_all(text)?;
        file.sync_all()?;
        std::fs::rename(&beside, path)
    };
    written().inspect_err(|_| drop(std::fs::remove_file(&beside)))
}

/// Derives the server's ACL dialect from its `INFO server` reply.
fn dialect_of(info: &[u8]) -> Dialect {
    let text = String::from_utf8_lossy(info);
    let version = |field: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(field))?;
        let mut parts = line.trim().split('.').map_while(|part| part.parse().ok());
        Some((parts.next()?, parts.next()?))
    };
    match (version("valkey_version:"), version("redis_version:")) {
        (Some((major, minor)), _) => Dialect::of(Product::Valkey, major, minor),
        (None, Some((major, minor))) => Dialect::of(Product::Redis, major, minor),
        (None, None) => Dialect::NEWEST,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_says_how_it_keeps_users() {
        for (info, dialect) in [
            ("# Server\r\nredis_version:7.0.15\r\n", Dialect::REDIS_7_0),
            ("redis_version:8.2.3\r\n", Dialect::REDIS_7_2),
            ("redis_version:7.2.4\r\nserver_name:valkey\r\nvalkey_version:9.1.2\r\n", Dialect::VALKEY_9_1),
            ("", Dialect::NEWEST),
        ] {
            assert_eq!(dialect_of(info.as_bytes()), dialect, "{info}");
        }
    }
}
