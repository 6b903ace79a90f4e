//! The embedded upstream: a private redis-server (or valkey-server) that Lockgate starts and supervises.
//!
//! The server listens only on a Unix socket, and keeps an append-only file in a folder that one Lockgate at a time may use. It is restarted
//! if it dies. It is stopped cleanly when Lockgate exits, and signalled by the kernel if Lockgate is killed. A server that survives anyway
//! is found by its working directory and adopted.

mod error;
mod folder;
mod logs;
mod orphan;
mod program;
mod supervisor;

use std::path::PathBuf;
use std::time::Duration;

pub use self::error::EmbeddedStartError;
use self::folder::DataFolder;
pub use self::folder::running_server_socket;
use self::program::{EmbeddedServer, find_server_program};
use self::supervisor::ServerSupervisor;
use lockgate_config::url::{Address, Endpoint};

/// How long startup waits for the embedded server's first reply. After that, startup continues without the reply.
const SERVER_STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default)]
pub struct EmbeddedOptions {
    /// The data folder; `None` means `lockgate` in the user's state folder.
    pub data_dir: Option<PathBuf>,
    /// The number of connections that the server must accept.
    pub connections_max: usize,
    /// Whether each write is on disk before it is answered.
    pub syncs_each_write: bool,
}

/// The running embedded server. It is stopped by [`Self::stop`] or on drop.
pub struct EmbeddedUpstream {
    supervisor: ServerSupervisor,
    folder: DataFolder,
}

/// Locks the data folder, starts or adopts the server, and waits for its first reply. If the server is slow to start, for example with
/// gigabytes to load, this still succeeds and clients see the server's errors.
pub fn start(options: &EmbeddedOptions) -> Result<EmbeddedUpstream, EmbeddedStartError> {
    let program = find_server_program()?;
    let folder = DataFolder::open(options.data_dir.as_deref())?;
    let socket_path = folder.socket_path.clone();
    let connections_max = options.connections_max;
    // A leftover server is not in `/proc` if it runs in another container, or as another user.
    if orphan::server_pids_in_folder(&folder.path).is_empty() && orphan::responds_to_ping(&socket_path) {
        return Err(EmbeddedStartError::UnknownServer { socket: socket_path });
    }
    let data_folder = folder.path.clone();
    let syncs_each_write = options.syncs_each_write;
    let server = EmbeddedServer { program, data_folder, socket_path, connections_max, syncs_each_write };
    let supervisor = ServerSupervisor::start(server).map_err(EmbeddedStartError::Thread)?;
    if !supervisor.wait_until_responsive(SERVER_STARTUP_TIMEOUT) {
        tracing::warn!(folder = %folder.path.display(), "the embedded upstream has not answered yet; starting without it");
    }
    Ok(EmbeddedUpstream { supervisor, folder })
}

/// Checks that a server program of a supported version is installed.
pub fn check_server_installed() -> Result<(), EmbeddedStartError> {
    find_server_program().map(drop)
}

impl EmbeddedUpstream {
    pub fn endpoint(&self) -> Endpoint {
        Endpoint::from_address(Address::Unix(self.folder.socket_path.clone()))
    }

    pub fn data_dir(&self) -> &std::path::Path {
        &self.folder.path
    }

    /// Asks the server to flush its data and exit, and kills it after `limit`.
    pub fn stop(mut self, limit: Duration) {
        self.supervisor.stop(limit);
    }
}
