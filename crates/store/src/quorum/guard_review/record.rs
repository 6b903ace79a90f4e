//! Reads one master's restart guard in one database, and shortens it.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::leases::{ReviewError, end_after, refusal, request};
use crate::companion::RESTART_RECORD_KEY;
use crate::quorum::client_keys::compare_and_set_request;
use crate::quorum::fan_out::REPLY_TIMEOUT;
use crate::quorum::restart_guard::RestartRecord;
use crate::quorum::runs::{restart_guard_left_ms, run_id_or_placeholder};
use crate::reply::{Reply, parse_time_us};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{BindToRunError, ServerRun};

/// Returns a caller that reaches only the master's current run.
pub async fn bind(master: &LinkCaller) -> Result<(LinkCaller, ServerRun), ReviewError> {
    match timeout(REPLY_TIMEOUT, master.bind_to_server_run()).await {
        Ok(Ok(bound)) => Ok(bound),
        Ok(Err(BindToRunError::Refused(reply))) => Err(Reply::parse(&reply).map_or(ReviewError::Silent, refusal)),
        _ => Err(ReviewError::Silent),
    }
}

/// One run of a master, and its restart record in one database.
pub struct GuardRecord {
    pub master: LinkCaller,
    pub run: ServerRun,
    /// The run IDs of all masters at the quorum's first lock, if this master knows them.
    pub founders: Vec<String>,
    /// A time by which every lease has ended that the master may have lost. `None` if it has no record of the quorum.
    pub guard_end: Option<Instant>,
}

impl GuardRecord {
    /// `guard_ms` is the length of a guard that nobody shortens.
    pub async fn read(master: &LinkCaller, guard_ms: u64) -> Result<GuardRecord, ReviewError> {
        let (master, run) = bind(master).await?;
        let record = read_text(&master).await?.as_deref().and_then(RestartRecord::parse);
        let Some(record) = record.filter(|record| !record.is_new_master) else {
            return Ok(GuardRecord { master, run, founders: Vec::new(), guard_end: None });
        };
        let left_ms = match record.run_id.as_bytes() == run_id_or_placeholder(&run) {
            true => record.guard_end_ms.saturating_sub(read_unix_ms(&master).await?),
            false => restart_guard_left_ms(guard_ms, &run),
        };
        Ok(GuardRecord { master, run, founders: record.bootstrap_run_ids, guard_end: Some(end_after(left_ms)) })
    }

    /// Makes the guard end at `end`, unless it ends earlier. Returns whether the record was changed.
    pub async fn shorten(&mut self, end: Instant) -> Result<bool, ReviewError> {
        // Read the record again: a ballot may have armed the guard while the other masters were scanned.
        let text = read_text(&self.master).await?;
        let record = text.as_deref().and_then(RestartRecord::parse);
        // Measured before the master's clock is read, so that a delay can only lengthen the guard.
        let left = end.saturating_duration_since(Instant::now());
        let guard_end_ms = read_unix_ms(&self.master).await?.saturating_add(millis_rounded_up(left + left / 100));
        let run_id = String::from_utf8_lossy(run_id_or_placeholder(&self.run)).into_owned();
        let was_deleted = self.guard_end.is_some() && record.as_ref().is_none_or(|record| record.is_new_master);
        let ends_earlier = |record: &RestartRecord| record.run_id == run_id && record.guard_end_ms <= guard_end_ms;
        if was_deleted || record.as_ref().is_some_and(ends_earlier) {
            return Ok(false);
        }
        let bootstrap_run_ids = record.map(|record| record.bootstrap_run_ids).unwrap_or_default();
        let shortened = RestartRecord { run_id, guard_end_ms, is_new_master: false, bootstrap_run_ids }.to_text();
        let write =
            self.master.call(compare_and_set_request(RESTART_RECORD_KEY, text.as_deref(), shortened.as_bytes()));
        let reply = timeout(REPLY_TIMEOUT, write).await.ok().and_then(Result::ok).and_then(|raw| Reply::parse(&raw));
        match reply.ok_or(ReviewError::Silent)? {
            Reply::Integer(1) => self.guard_end = Some(end),
            Reply::Integer(_) => return Ok(false),
            other => return Err(refusal(other)),
        }
        Ok(true)
    }
}

fn millis_rounded_up(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros().div_ceil(1000)).unwrap_or(u64::MAX)
}

async fn read_text(master: &LinkCaller) -> Result<Option<Vec<u8>>, ReviewError> {
    match request(master, &[b"GET", RESTART_RECORD_KEY]).await? {
        Reply::Text(text) => Ok(Some(text)),
        Reply::Nil => Ok(None),
        other => Err(refusal(other)),
    }
}

async fn read_unix_ms(master: &LinkCaller) -> Result<u64, ReviewError> {
    let reply = request(master, &[b"TIME"]).await?;
    let Ok([Reply::Text(secs), Reply::Text(us)]) = reply.as_array() else { return Err(refusal(reply)) };
    parse_time_us(secs, us).map(|us| us / 1000).map_err(|error| ReviewError::Refused(error.to_string()))
}
