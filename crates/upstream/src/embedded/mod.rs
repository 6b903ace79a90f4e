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

pub use self::error::EmbeddedError;
use self::folder::DataFolder;
pub use self::folder::running_socket;
use self::program::{EmbeddedServer, find_program};
use self::supervisor::Supervisor;
use lockgate_config::url::{Address, Endpoint};

/// How long startup waits for the server's first reply before it continues.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Locks the folder, starts or adopts the server, and waits for its first reply. If that takes too long, as with gigabytes to load, it
/// returns anyway and the proxy reports the state to clients.
pub fn start(options: &EmbeddedOptions) -> Result<Embedded, EmbeddedError> {
    let program = find_program()?;
    let folder = DataFolder::open(options.data_dir.as_deref())?;
    let (socket, connections_max) = (folder.socket.clone(), options.connections_max);
    let server = EmbeddedServer { program, folder: folder.path.clone(), socket, connections_max };
    let supervisor = Supervisor::start(server).map_err(EmbeddedError::Thread)?;
    if !supervisor.wait_until_responsive(STARTUP_TIMEOUT) {
        tracing::warn!(folder = %folder.path.display(), "the embedded upstream has not answered yet; starting without it");
    }
    Ok(Embedded { supervisor, folder })
}

/// Checks that a server program of a supported version is installed.
pub fn check_program() -> Result<(), EmbeddedError> {
    find_program().map(drop)
}

impl Embedded {
    pub fn endpoint(&self) -> Endpoint {
        Endpoint::at(Address::Unix(self.folder.socket.clone()))
    }

    pub fn data_dir(&self) -> &std::path::Path {
        &self.folder.path
    }

    /// Asks the server to flush its data and exit, and kills it after `limit`.
    pub fn stop(mut self, limit: Duration) {
        self.supervisor.stop(limit);
    }
}
