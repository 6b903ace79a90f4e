//! The states in `terraform.state_dir`. Each operation first compares the folder with the record, because Terraform creates all resources
//! again if it is told that their state does not exist.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::files::{probe_writing, replace_file, unless_missing};
use super::record::{Mismatch, Record};

/// The folder's copy of the record. It also marks the folder as one that is meant for states. Its own entry in the record, which no state
/// can have because of the dot, says that such a folder exists.
const RECORD_FILE: &str = ".lockgate";
const STATE_SUFFIX: &str = ".tfstate";

pub(super) enum Operation {
    Read,
    /// Checks that the state could be read and written now.
    Check,
    Write(String),
    Delete,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FolderError {
    #[error("{0}; check the path, its permissions and the free space")]
    Io(#[from] io::Error),
    #[error(
        "it is missing or empty, but a folder with states is in use; mount or restore that folder, and share it \
         between all nodes. If it is lost for good, create the empty file {RECORD_FILE} in this one"
    )]
    Unknown,
    #[error("its file {RECORD_FILE} is damaged; replace it with an empty file")]
    DamagedRecord,
    #[error(
        "the state exists, but {0}{STATE_SUFFIX} is missing or empty; restore the file, and share one folder between \
         all nodes. To start with an empty state instead, send DELETE to the state's address"
    )]
    Missing(String),
    #[error(
        "{name}{STATE_SUFFIX} has serial {serial}, but serial {written_serial} was written; restore the newer file, \
         and share one folder between all nodes. To use the older file instead, move it away, send DELETE to the \
         state's address, and move it back"
    )]
    Outdated { name: String, serial: u64, written_serial: u64 },
}

/// The state, if the operation has read one.
pub(super) type Outcome = Result<Option<Vec<u8>>, FolderError>;

pub(in crate::admin) struct StateFolder {
    path: PathBuf,
    /// This node's copy. Its mutex also keeps this node's operations apart.
    record: Mutex<Record>,
}

impl StateFolder {
    pub(super) fn new(path: PathBuf) -> StateFolder {
        StateFolder { path, record: Mutex::default() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Merges `stored`, the folder's files and its copy into the record, runs the operation if there is one, and returns the new record.
    /// It blocks.
    ///
    /// Files change before the record does, and every copy of the record is read before the files. So another node's write never looks like
    /// a lost file, and its deletion never like a new one.
    pub(super) fn run(&self, stored: &Record, request: Option<(&str, &Operation)>, now_ms: u64) -> (Record, Outcome) {
        let mut record = self.record.lock();
        record.merge(stored);
        let outcome = self.run_with_record(&mut record, request, now_ms);
        (record.clone(), outcome)
    }

    fn run_with_record(&self, record: &mut Record, request: Option<(&str, &Operation)>, now_ms: u64) -> Outcome {
        let copy = self.read_record()?;
        let names = self.list_states()?;
        // States without the record's file were written by an earlier version, or were copied here.
        if copy.is_none() && names.is_empty() {
            if !record.is_empty() {
                return Err(FolderError::Unknown);
            }
            if matches!(request, None | Some((_, Operation::Read))) {
                return Ok(None);
            }
            DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
            replace_file(&self.path, RECORD_FILE, b"")?;
        }
        let copy = copy.unwrap_or_default();
        record.merge(&copy);
        record.mark_found(RECORD_FILE);
        names.iter().for_each(|name| record.mark_found(name));
        let state = match request {
            Some((name, operation)) => self.run_on_state(record, name, operation, now_ms)?,
            None => None,
        };
        record.drop_old_deletions(now_ms);
        // A read also works on a file system that has become read-only.
        if *record != copy && !matches!(request, Some((_, Operation::Read))) {
            replace_file(&self.path, RECORD_FILE, serde_json::json!(record).to_string().as_bytes())?;
        }
        Ok(state)
    }

    fn run_on_state(&self, record: &mut Record, name: &str, operation: &Operation, now_ms: u64) -> Outcome {
        let file_name = format!("{name}{STATE_SUFFIX}");
        let state = unless_missing(fs::read(self.path.join(&file_name)))?;
        match (record.find_mismatch(name, state.as_deref()), operation) {
            (Some(Mismatch::Outdated { serial, written_serial }), _) => {
                return Err(FolderError::Outdated { name: name.to_owned(), serial, written_serial });
            }
            (_, Operation::Delete) => {
                unless_missing(fs::remove_file(self.path.join(&file_name)))?;
                record.mark_deleted(name, now_ms);
            }
            (Some(Mismatch::Missing), _) => return Err(FolderError::Missing(name.to_owned())),
            (None, Operation::Read) => return Ok(state),
            (None, Operation::Check) => probe_writing(&self.path)?,
            (None, Operation::Write(new_state)) => {
                replace_file(&self.path, &file_name, new_state.as_bytes())?;
                record.mark_written(name, new_state.as_bytes(), now_ms);
            }
        }
        Ok(None)
    }

    fn read_record(&self) -> Result<Option<Record>, FolderError> {
        let parse = |text: Vec<u8>| match text.trim_ascii() {
            [] => Ok(Record::default()),
            text => serde_json::from_slice(text).map_err(|_| FolderError::DamagedRecord),
        };
        unless_missing(fs::read(self.path.join(RECORD_FILE)))?.map(parse).transpose()
    }

    fn list_states(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for file in unless_missing(fs::read_dir(&self.path))?.into_iter().flatten() {
            let file_name = file?.file_name();
            let name = file_name.to_str().and_then(|file_name| file_name.strip_suffix(STATE_SUFFIX));
            names.extend(name.filter(|name| !name.starts_with('.')).map(str::to_owned));
        }
        Ok(names)
    }
}
