//! File operations in `terraform.state_dir`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use lockgate_config::{ConfigProblem, LoadedConfig};

/// Checks that `terraform.state_dir` can be written or, if it does not exist yet, created. Leaves nothing behind.
pub fn find_state_dir_problem(loaded: &LoadedConfig) -> Option<ConfigProblem> {
    let folder = loaded.config.terraform.state_dir.as_ref().filter(|_| loaded.config.admin.is_some())?;
    let error = nearest_existing(folder).and_then(probe_writing).err()?;
    let message = format!("cannot write to {} ({error}); check the path and its permissions", folder.display());
    Some(loaded.problem_for_key("terraform.state_dir", message))
}

/// A link to nowhere counts as existing, because no folder can be created in its place.
fn nearest_existing(folder: &Path) -> io::Result<&Path> {
    for path in folder.ancestors() {
        if unless_missing(path.components().as_path().symlink_metadata())?.is_some() {
            return Ok(path);
        }
    }
    Ok(Path::new("."))
}

/// Writes a file and removes it. Permissions alone do not show a full disk, or a file system that refuses even root.
pub(super) fn probe_writing(folder: &Path) -> io::Result<()> {
    fs::remove_file(write_temporary_file(folder, b"\n")?)
}

pub(super) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// After a crash the file has its old content or the new one.
pub(super) fn replace_file(folder: &Path, file_name: &str, content: &[u8]) -> io::Result<()> {
    let temporary = write_temporary_file(folder, content)?;
    fs::rename(&temporary, folder.join(file_name)).inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    File::open(folder)?.sync_all()
}

/// Only this user can read the file, because a state contains secrets.
fn write_temporary_file(folder: &Path, content: &[u8]) -> io::Result<PathBuf> {
    let path = folder.join(format!(".{:016x}.part", fastrand::u64(..)));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
    file.write_all(content).and_then(|()| file.sync_all()).inspect_err(|_| drop(fs::remove_file(&path)))?;
    Ok(path)
}
