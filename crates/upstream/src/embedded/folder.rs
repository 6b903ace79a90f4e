//! The embedded server's data folder: its exclusive lock, and a socket path short enough for the kernel.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::error::EmbeddedStartError;
use lockgate_config::url::SOCKET_PATH_MAX;

const FOLDER_LOCK_FILE: &str = "lockgate.lock";
const SOCKET_FILE: &str = "redis.sock";
const OWNER_ONLY_DIR_MODE: u32 = 0o700;

/// An open data folder. Its lock is released when this value is dropped or the process exits for any reason.
pub(super) struct DataFolder {
    /// The absolute path, with symlinks resolved.
    pub path: PathBuf,
    /// The server's Unix socket. It is in the data folder, or in a private temporary folder if the path would otherwise be too long.
    pub socket_path: PathBuf,
    _lock: File,
}

impl DataFolder {
    /// Creates the folder if necessary, and locks it.
    pub fn open(configured: Option<&Path>) -> Result<Self, EmbeddedStartError> {
        let configured =
            configured.map(Path::to_owned).or_else(default_data_folder).ok_or(EmbeddedStartError::NoHome)?;
        create_private_folder(&configured)?;
        let path = configured.canonicalize().map_err(folder_error("open", &configured))?;
        let lock = lock_data_folder(&path)?;
        let socket_path = socket_path_for(&path)?;
        Ok(DataFolder { path, socket_path, _lock: lock })
    }
}

impl Drop for DataFolder {
    fn drop(&mut self) {
        // If the socket has a temporary folder of its own, remove that folder. A folder that still contains files stays.
        if let Some(folder) = self.socket_path.parent().filter(|folder| *folder != self.path) {
            let _ = std::fs::remove_dir(folder);
        }
    }
}

/// The socket path of the embedded server that a running Lockgate keeps in the `configured` data folder; `None` if there is no socket.
pub fn running_server_socket(configured: Option<&Path>) -> Result<Option<PathBuf>, EmbeddedStartError> {
    let folder = configured.map(Path::to_owned).or_else(default_data_folder).ok_or(EmbeddedStartError::NoHome)?;
    if !folder.try_exists().map_err(folder_error("open", &folder))? {
        return Ok(None);
    }
    let socket = socket_path_for(&folder.canonicalize().map_err(folder_error("open", &folder))?)?;
    Ok(socket.try_exists().map_err(folder_error("open", &socket))?.then_some(socket))
}

/// `$XDG_STATE_HOME/lockgate`, else `~/.local/state/lockgate`.
fn default_data_folder() -> Option<PathBuf> {
    let absolute = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let home = || absolute("HOME").or_else(|| Some(nix::unistd::User::from_uid(nix::unistd::getuid()).ok()??.dir));
    let state = absolute("XDG_STATE_HOME").or_else(|| Some(home()?.join(".local/state")))?;
    Some(state.join("lockgate"))
}

fn create_private_folder(path: &Path) -> Result<(), EmbeddedStartError> {
    DirBuilder::new().recursive(true).mode(OWNER_ONLY_DIR_MODE).create(path).map_err(folder_error("create", path))
}

fn lock_data_folder(folder: &Path) -> Result<File, EmbeddedStartError> {
    let path = folder.join(FOLDER_LOCK_FILE);
    // Do not truncate on open: the file may contain the process ID of another Lockgate that holds the lock.
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let mut file = options.open(&path).map_err(folder_error("open", &path))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut owner = String::new();
            let _ = file.take(32).read_to_string(&mut owner);
            let owner = if owner.trim().is_empty() { "unknown" } else { owner.trim() }.to_owned();
            return Err(EmbeddedStartError::InUse { folder: folder.to_owned(), owner });
        }
        Err(TryLockError::Error(error)) => return Err(folder_error("lock", &path)(error)),
    }
    let written = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
    written.map_err(folder_error("write", &path))?;
    Ok(file)
}

fn socket_path_for(folder: &Path) -> Result<PathBuf, EmbeddedStartError> {
    let inside = folder.join(SOCKET_FILE);
    if inside.as_os_str().len() <= SOCKET_PATH_MAX {
        return Ok(inside);
    }
    // Derive the name only from the user and the data folder, so that a later Lockgate finds the socket of a leftover server.
    let name = format!("lockgate-{}-{:016x}", nix::unistd::getuid(), fnv1a(folder.as_os_str().as_encoded_bytes()));
    let runtime = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from).filter(|path| path.is_dir());
    let private = runtime.unwrap_or_else(|| PathBuf::from("/tmp")).join(name);
    create_private_folder(&private)?;
    // Check the owner: another user may have created this path in /tmp first, as a symlink or as their own folder.
    let metadata = private.symlink_metadata().map_err(folder_error("open", &private))?;
    let is_ours = metadata.is_dir() && metadata.uid() == nix::unistd::getuid().as_raw() && metadata.mode() & 0o077 == 0;
    let socket = private.join(SOCKET_FILE);
    let is_usable = is_ours && socket.as_os_str().len() <= SOCKET_PATH_MAX;
    if is_usable { Ok(socket) } else { Err(EmbeddedStartError::SocketFolder { path: private }) }
}

/// A hash that stays the same across builds, unlike the standard library's hasher.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

fn folder_error(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> EmbeddedStartError {
    let path = path.to_owned();
    move |error| EmbeddedStartError::Folder { action, path, error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_has_one_lockgate_at_a_time() {
        let temp_dir = tempfile::tempdir().expect("a temporary folder");
        let first = DataFolder::open(Some(temp_dir.path())).expect("the first gets it");
        let error = DataFolder::open(Some(temp_dir.path())).err().expect("the second does not").to_string();
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
        drop(first);
        DataFolder::open(Some(temp_dir.path())).expect("and the next does again");
    }

    #[test]
    fn a_long_folder_gets_a_short_socket_always_the_same() {
        let temp_dir = tempfile::tempdir().expect("a temporary folder");
        let long = temp_dir.path().join("x".repeat(120));
        let socket = DataFolder::open(Some(&long)).expect("opens").socket_path.clone();
        assert!(socket.as_os_str().len() <= SOCKET_PATH_MAX, "{socket:?}");
        assert_eq!(DataFolder::open(Some(&long)).expect("opens again").socket_path, socket);
        assert!(!socket.parent().expect("a folder").exists(), "the socket's own folder is left behind");
    }
}
