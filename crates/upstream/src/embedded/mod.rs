//! The embedded upstream: a private redis-server (or valkey-server) that Lockgate starts and supervises.
//!
//! The server listens only on a Unix socket, and keeps an append-only file in a folder that one Lockgate at a time may use. It is restarted
//! if it dies. It is stopped cleanly when Lockgate exits, and signalled by the kernel if Lockgate is killed. A server that survives anyway
//! is found by its working directory and adopted.

mod folder;
mod logs;
mod orphan;
mod program;
mod supervisor;

use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error;

use folder::DataFolder;
pub use folder::running_socket;
use lockgate_config::url::{Address, Endpoint};
use program::Program;
use supervisor::Supervisor;

/// How long startup waits for the server's first reply before it continues.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Settings of the embedded server.
#[derive(Clone, Debug, Default)]
pub struct EmbeddedOptions {
    /// The data folder; `None` means `lockgate` in the user's state folder.
    pub data_dir: Option<PathBuf>,
    /// The number of connections that the server must accept.
    pub connections_max: usize,
}

/// The running server. Stopped by [`Embedded::stop`] or on drop.
pub struct Embedded {
    supervisor: Supervisor,
    folder: DataFolder,
}

/// Why the embedded server could not be started.
#[derive(Debug, Error)]
pub enum EmbeddedError {
    /// Neither redis-server nor valkey-server is on the `PATH`.
    #[error(
        "the embedded upstream needs redis-server (or valkey-server) on the PATH; install it with `apt-get install \
         redis-server`, or set upstream to a running Redis"
    )]
    NoProgram,
    /// Running the program with `--version` failed.
    #[error("{program} --version failed: {error}; reinstall it, or set upstream to a running Redis")]
    BrokenProgram { program: PathBuf, error: String },
    /// The program is older than the minimum supported version.
    #[error("{program} is version {version}; Lockgate needs Redis 6.2 or Valkey 7.2 or later")]
    OldProgram { program: PathBuf, version: String },
    /// There is neither a home directory nor `XDG_STATE_HOME`.
    #[error("there is no home directory for the embedded upstream's data; set data_dir")]
    NoHome,
    /// Another Lockgate has locked the data folder.
    #[error(
        "the data folder {folder} is in use by another Lockgate (process {owner}); stop that one, or set another data_dir"
    )]
    InUse {
        folder: PathBuf,
        /// The other Lockgate's process ID, or "unknown".
        owner: String,
    },
    /// The data folder cannot be created or written.
    #[error("cannot {action} {path}: {error}; check its permissions, or set another data_dir")]
    Folder {
        /// The failed operation, such as "create" or "open".
        action: &'static str,
        path: PathBuf,
        error: std::io::Error,
    },
    /// The socket's folder exists, but is not private to this user.
    #[error(
        "cannot put the embedded upstream's socket in {path}: other users own it or can access it; remove it, or set \
         a data_dir with a shorter path"
    )]
    SocketFolder { path: PathBuf },
    /// The supervisor thread could not be started.
    #[error("cannot start the supervisor thread for the embedded upstream: {0}")]
    Thread(std::io::Error),
}

/// Locks the folder, starts or adopts the server, and waits for its first reply. If that takes too long, as with gigabytes to load, it
/// returns anyway and the proxy reports the state to clients.
pub fn start(options: &EmbeddedOptions) -> Result<Embedded, EmbeddedError> {
    let program = Program::find()?;
    let folder = DataFolder::open(options.data_dir.as_deref())?;
    let server = program.server(&folder, options.connections_max);
    let supervisor = Supervisor::start(server).map_err(EmbeddedError::Thread)?;
    if !supervisor.wait_until_responsive(STARTUP_TIMEOUT) {
        tracing::warn!(folder = %folder.path().display(), "the embedded upstream has not answered yet; starting without it");
    }
    Ok(Embedded { supervisor, folder })
}

/// Checks that a server program of a supported version is installed.
pub fn check_program() -> Result<(), EmbeddedError> {
    Program::find().map(drop)
}

impl Embedded {
    /// The server's Unix socket endpoint.
    pub fn endpoint(&self) -> Endpoint {
        Endpoint::at(Address::Unix(self.folder.socket().to_owned()))
    }

    pub fn data_dir(&self) -> &std::path::Path {
        self.folder.path()
    }

    /// Asks the server to flush its data and exit, and kills it after `limit`.
    pub fn stop(self, limit: Duration) {
        self.supervisor.stop(limit);
    }
}
