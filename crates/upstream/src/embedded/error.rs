//! Startup errors of the embedded server.

use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum EmbeddedStartError {
    #[error(
        "the embedded upstream needs redis-server (or valkey-server) on the PATH; install it with `apt-get install \
         redis-server`, or set upstream to a running Redis"
    )]
    NoProgram,
    #[error("{program} --version failed: {error}; reinstall it, or set upstream to a running Redis")]
    BrokenProgram { program: PathBuf, error: String },
    #[error("{program} is version {version}; Lockgate needs Redis 6.2 or Valkey 7.2 or later")]
    OldProgram { program: PathBuf, version: String },
    #[error("there is no home directory for the embedded upstream's data; set data_dir")]
    NoHome,
    #[error(
        "the data folder {folder} is in use by another Lockgate (process {owner}); stop that one, or set another data_dir"
    )]
    InUse { folder: PathBuf, owner: String },
    #[error(
        "a server answers on {socket}, but its process cannot be found; stop it, because a second one would damage its \
         data, or set another data_dir"
    )]
    UnknownServer { socket: PathBuf },
    #[error("cannot {action} {path}: {error}; check its permissions, or set another data_dir")]
    Folder { action: &'static str, path: PathBuf, error: std::io::Error },
    #[error(
        "cannot put the embedded upstream's socket in {path}: other users own it or can access it; remove it, or set \
         a data_dir with a shorter path"
    )]
    SocketFolder { path: PathBuf },
    #[error("cannot start the supervisor thread for the embedded upstream: {0}")]
    Thread(std::io::Error),
}
