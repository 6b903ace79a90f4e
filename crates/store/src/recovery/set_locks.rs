//! The upstream operations of locks that a plain `SET` takes: a holder's repeat, and the search for those that exist already.

use std::time::Duration;

use crate::scripted::runner::Access;
use futures_util::future::try_join_all;
use lockgate_core::domain::{Db, LockKey, SetNxExpiry};
use lockgate_core::recovery::{KeyState, Origin, is_snapshot};
use lockgate_resp::commands::lock_args::LockListArgs;
use lockgate_upstream::call::caller::LinkCaller;

use super::RecoveryStore;
use crate::error::{BoxedResult, Result, unexpected_reply};
use crate::plain::call;
use crate::reply::Reply;
use crate::scan::{KeySelection, MAX_SCAN_COUNT, ScanRequest};
use crate::script::{self, ScriptArgs};

/// Each value can have a megabyte.
pub(super) const KEYS_PER_SCRIPT_MAX: usize = 16;
const PAUSE_BETWEEN_PAGES: Duration = Duration::from_millis(2);

/// A holder's repeated `SET`.
pub struct Replacement<'a> {
    pub key: &'a LockKey,
    pub expected: &'a [u8],
    pub value: &'a [u8],
    /// `None` keeps the key's expiry.
    pub lease: Option<SetNxExpiry>,
}

impl RecoveryStore<'_> {
    /// Returns the lock's new lease, or `None` if it does not have the expected value.
    pub fn replace<'a>(
        &'a self,
        caller: &'a LinkCaller,
        replacement: &'a Replacement<'a>,
    ) -> BoxedResult<'a, Option<SetNxExpiry>> {
        Box::pin(async move {
            let Replacement { key, expected, value, lease } = *replacement;
            let options = match lease {
                None => vec!["KEEPTTL".to_owned()],
                Some(SetNxExpiry::Never) => Vec::new(),
                Some(SetNxExpiry::AfterMs(ms)) => vec!["PX".to_owned(), ms.to_string()],
                Some(SetNxExpiry::AtUnixMs(at_ms)) => vec!["PXAT".to_owned(), at_ms.to_string()],
            };
            let args: Vec<&[u8]> = [expected, value].into_iter().chain(options.iter().map(String::as_bytes)).collect();
            let encode = |_| Ok((&*script::REPLACE, ScriptArgs::new(&[&key.name], &args).with_only_first_key_needed()));
            let (reply, receipt) = self.runner.run_admitted(caller, (key, Access::Grant), encode).await?;
            let lease = match reply?.as_array()? {
                [] => return Ok(None),
                [Reply::Integer(-1)] => SetNxExpiry::Never,
                [Reply::Integer(pttl)] => SetNxExpiry::AfterMs(u64::try_from(*pttl).unwrap_or(0)),
                _ => return Err(unexpected_reply()),
            };
            self.runner.recorder(&receipt).set_nx(key, value, lease)?;
            Ok(Some(lease))
        })
    }

    /// The databases that have keys. Without `INFO`, there are none.
    pub async fn used_databases(&self, service: &LinkCaller) -> Result<Vec<Db>> {
        let info = match call(service, &[b"INFO", b"keyspace"]).await {
            Ok(Reply::Text(info)) => info,
            Err(error) if !error.is_permanent_refusal() => return Err(error),
            _ => Vec::new(),
        };
        let database = |line: &str| line.strip_prefix("db")?.split_once(':')?.0.parse().ok();
        Ok(String::from_utf8_lossy(&info).lines().filter_map(database).collect())
    }

    /// Makes each set lock that matches `pattern` a lease of this node. `service` is in the database `db`. No other key is read.
    pub async fn adopt_set_locks(&self, service: &LinkCaller, db: Db, pattern: &[u8]) -> Result<()> {
        let args =
            LockListArgs { pattern: Some(pattern.into()), count: Some(MAX_SCAN_COUNT), ..LockListArgs::default() };
        let select = |_: &LockKey| KeySelection::default();
        let request =
            ScanRequest { db, args: &args, select: &select, has_collections: false, may_omit: &|_| true, access: None };
        let mut cursor = 0;
        loop {
            let (next_cursor, mut keys) = request.scan_keys(service, cursor).await?;
            keys.retain(|key| self.runner.leases.is_set_lock(key));
            for keys in keys.chunks(KEYS_PER_SCRIPT_MAX) {
                let adopt = |keys| self.read_and_record(service, keys, take_string);
                try_join_all(self.group_for_reads(keys, |key| key).map(adopt)).await?;
            }
            if next_cursor == 0 {
                return Ok(());
            }
            cursor = next_cursor;
            tokio::time::sleep(PAUSE_BETWEEN_PAGES).await;
        }
    }
}

fn take_string(_: usize, state: KeyState<'_>) -> Option<Origin> {
    matches!(state, KeyState::Present { content: Ok(value), .. } if !is_snapshot(value)).then_some(Origin::Take)
}
