//! A TLS configuration that is rebuilt when its files change.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{TlsError, ValidityPeriod};

/// A rustls configuration, and the validity periods of what it was built from.
pub(super) type Built<C> = (Arc<C>, Vec<ValidityPeriod>);

/// The modification time, size and inode of each file.
type FileStamps = Vec<Option<[i64; 4]>>;

pub(super) struct Reloadable<C> {
    files: Vec<PathBuf>,
    /// The stamps are those of the last build, whether or not it succeeded.
    current: Mutex<(FileStamps, Built<C>)>,
}

impl<C> Reloadable<C> {
    pub fn load(files: Vec<PathBuf>, build: impl FnOnce() -> Result<Built<C>, TlsError>) -> Result<Self, TlsError> {
        // Stat before reading, so that a concurrent change triggers another reload.
        let stamps = stat(&files);
        Ok(Reloadable { files, current: Mutex::new((stamps, build()?)) })
    }

    /// Returns whether the files have changed. An error is returned only once, and the previous configuration stays in use.
    pub fn reload(&self, build: impl FnOnce() -> Result<Built<C>, TlsError>) -> Result<bool, TlsError> {
        let latest = stat(&self.files);
        let (stamps, built) = &mut *self.current.lock();
        if *stamps == latest {
            return Ok(false);
        }
        *stamps = latest;
        *built = build()?;
        Ok(true)
    }

    pub fn config(&self) -> Arc<C> {
        let (_, (config, _)) = &*self.current.lock();
        config.clone()
    }

    pub fn periods(&self) -> Vec<ValidityPeriod> {
        let (_, (_, periods)) = &*self.current.lock();
        periods.clone()
    }
}

/// Follows symlinks, so that swapping a directory through a symlink counts as a change.
fn stat(files: &[PathBuf]) -> FileStamps {
    let stamps = files.iter().map(|path| {
        let meta = path.metadata().ok()?;
        Some([meta.mtime(), meta.mtime_nsec(), meta.size().cast_signed(), meta.ino().cast_signed()])
    });
    stamps.collect()
}
