//! A TLS configuration that is rebuilt when its files change.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{TlsError, ValidityPeriod};

/// A rustls configuration, and the validity periods of its certificates and revocation lists.
pub(super) type ConfigWithValidity<C> = (Arc<C>, Vec<ValidityPeriod>);

/// The modification time, size and inode of each file.
type FileStamps = Vec<Option<[i64; 4]>>;

pub(super) struct ReloadableConfig<C> {
    watched_files: Vec<PathBuf>,
    /// The file stamps at the last build attempt, even a failed one, and the last configuration that was built successfully.
    last_build: Mutex<(FileStamps, ConfigWithValidity<C>)>,
}

impl<C> ReloadableConfig<C> {
    pub fn load(
        watched_files: Vec<PathBuf>,
        build: impl FnOnce() -> Result<ConfigWithValidity<C>, TlsError>,
    ) -> Result<Self, TlsError> {
        // Stat before reading, so that a concurrent change triggers another reload.
        let stamps = read_file_stamps(&watched_files);
        Ok(ReloadableConfig { watched_files, last_build: Mutex::new((stamps, build()?)) })
    }

    /// Rebuilds the configuration and returns `true` if the files have changed. A failure is reported once, and the old configuration
    /// stays.
    pub fn reload_if_changed(
        &self,
        build: impl FnOnce() -> Result<ConfigWithValidity<C>, TlsError>,
    ) -> Result<bool, TlsError> {
        let latest = read_file_stamps(&self.watched_files);
        let (stamps, built) = &mut *self.last_build.lock();
        if *stamps == latest {
            return Ok(false);
        }
        *stamps = latest;
        *built = build()?;
        Ok(true)
    }

    pub fn config(&self) -> Arc<C> {
        let (_, (config, _)) = &*self.last_build.lock();
        config.clone()
    }

    pub fn periods(&self) -> Vec<ValidityPeriod> {
        let (_, (_, periods)) = &*self.last_build.lock();
        periods.clone()
    }
}

/// Reads the metadata of each file. Follows symlinks, so that pointing a symlink at a new directory counts as a change.
fn read_file_stamps(files: &[PathBuf]) -> FileStamps {
    let stamps = files.iter().map(|path| {
        let meta = path.metadata().ok()?;
        Some([meta.mtime(), meta.mtime_nsec(), meta.size().cast_signed(), meta.ino().cast_signed()])
    });
    stamps.collect()
}
