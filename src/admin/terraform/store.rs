//! Where states are kept: in a folder, whose record is shared through the upstream, or on a state server.

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};

use super::folder::{FolderError, Operation, StateFolder};
use super::server;
use super::stored_record::{StoredRecord, UpstreamError};
use crate::admin::response::{ApiResult, api_error, logged_error};
use lockgate_config::TerraformConfig;
use lockgate_config::url::webhook::Webhook;
use lockgate_engine::LockService;
use lockgate_upstream::router::Router;

const NAME_BYTES_MAX: usize = 128;
/// How soon the record has a file that no request has touched, and is back on an upstream that has lost it.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
const SYNC_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A name that is safe in a file name and in a URL.
#[derive(Clone)]
pub(super) struct StateName(String);

impl StateName {
    pub fn parse(name: &str) -> ApiResult<StateName> {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        if !is_plain || name.starts_with('.') || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            let message = format!(
                "invalid state name; use up to {NAME_BYTES_MAX} letters, digits, '_', '-' and, except at the start, '.'"
            );
            return Err(api_error(StatusCode::BAD_REQUEST, &message));
        }
        Ok(StateName(name.to_owned()))
    }
}

impl fmt::Display for StateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[derive(Clone)]
pub(in crate::admin) enum StateStore {
    Folder(Arc<StateFolder>),
    Server(Arc<Webhook>),
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("cannot use terraform.state_dir ({path}): {error}")]
    Folder { path: String, error: FolderError },
    #[error(transparent)]
    Upstream(#[from] UpstreamError),
}

impl StateStore {
    pub fn from_config(config: &TerraformConfig) -> Option<StateStore> {
        let folder = || config.state_dir.clone().map(|path| StateStore::Folder(Arc::new(StateFolder::new(path))));
        config.state_url.clone().map(|url| StateStore::Server(Arc::new(url))).or_else(folder)
    }

    /// Returns the state, if the operation has read one.
    pub(super) async fn run(
        &self,
        router: &Rc<Router>,
        name: StateName,
        operation: Operation,
        now_ms: u64,
    ) -> ApiResult<Option<Vec<u8>>> {
        match (self, operation) {
            (StateStore::Folder(folder), operation) => {
                run_in_folder(folder, router, Some((name, operation)), now_ms).await.map_err(|error| match error {
                    Error::Folder { .. } => logged_error(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
                    Error::Upstream(_) => logged_error(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
                })
            }
            (StateStore::Server(url), Operation::Read) => server::read(url, &name.0).await,
            (StateStore::Server(_), Operation::Check) => Ok(None),
            (StateStore::Server(url), Operation::Write(state)) => {
                server::change(url, Method::POST, &name.0, state).await.map(|()| None)
            }
            (StateStore::Server(url), Operation::Delete) => {
                server::change(url, Method::DELETE, &name.0, String::new()).await.map(|()| None)
            }
        }
    }

    /// Keeps the copies of a folder's record equal, and logs each new failure. For a folder, it never returns.
    pub async fn sync_periodically(self, router: Rc<Router>, lock_service: Arc<LockService>) {
        let StateStore::Folder(folder) = self else { return };
        let sync = async || run_in_folder(&folder, &router, None, lock_service.unix_ms()).await.err();
        let mut last_failure = None;
        loop {
            let mut failure = sync().await;
            // A node that has just started may not know the master yet.
            if failure.is_some() {
                tokio::time::sleep(SYNC_RETRY_DELAY).await;
                failure = sync().await;
            }
            let failure = failure.map(|error| error.to_string());
            if let Some(message) = failure.as_ref().filter(|_| failure != last_failure) {
                tracing::warn!("{message}");
            }
            last_failure = failure;
            tokio::time::sleep(SYNC_INTERVAL).await;
        }
    }
}

/// Reads the upstream's record, runs the operation if there is one, and writes the record back.
async fn run_in_folder(
    folder: &Arc<StateFolder>,
    router: &Rc<Router>,
    request: Option<(StateName, Operation)>,
    now_ms: u64,
) -> Result<Option<Vec<u8>>, Error> {
    let caller = router.service_caller(router.url_db());
    let is_read = matches!(request, Some((_, Operation::Read)));
    let stored = match StoredRecord::read(&caller).await {
        Err(error) if request.is_some() && !is_read => return Err(error.into()),
        stored => stored,
    };
    let merged = stored.as_ref().map(StoredRecord::merged).unwrap_or_default();
    let shared_folder = Arc::clone(folder);
    let run = move || {
        shared_folder.run(&merged, request.as_ref().map(|(name, operation)| (name.0.as_str(), operation)), now_ms)
    };
    let folder_error = |error| Error::Folder { path: folder.path().display().to_string(), error };
    let (record, outcome) =
        tokio::task::spawn_blocking(run).await.map_err(|panic| folder_error(FolderError::Io(panic.into())))?;
    let outcome = outcome.map_err(folder_error);
    match stored {
        Ok(stored) => {
            let updated = stored.update(&caller, &record).await;
            let state = outcome?;
            // A read does not depend on the update, and the next sync reports its failure.
            if is_read { Ok(state) } else { updated.map(|()| state).map_err(Error::Upstream) }
        }
        // A file can be served without the upstream, but only the upstream can tell that a state is new.
        Err(error) => outcome?.map(Some).ok_or(Error::Upstream(error)),
    }
}
