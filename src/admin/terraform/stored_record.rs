//! The upstream's copy of the record: a hash with one field for each state. Writes are not conditional, because the next sync repairs an
//! entry that an earlier one has overwritten.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};

use super::record::Record;
use lockgate_resp::protocol::args::encode_command;
use lockgate_store::reply::Reply;
use lockgate_upstream::call::caller::LinkCaller;

/// It is in the database that the upstream URL selects.
const RECORD_KEY: &str = "lockgate:terraform";
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(super) enum UpstreamError {
    #[error("cannot use the record of Terraform states ({RECORD_KEY}): {0}; check the upstream, and try again")]
    Failed(String),
    #[error("the upstream's key {RECORD_KEY} is damaged; delete it there, and the nodes will write it again")]
    Damaged,
}

/// What the master has, or each master of a quorum's majority.
pub(super) struct StoredRecord(Vec<Record>);

impl StoredRecord {
    pub async fn read(caller: &LinkCaller) -> Result<StoredRecord, UpstreamError> {
        let replies = call_majority(caller, "HGETALL", &[]).await?;
        replies.iter().map(decode).collect::<Option<_>>().map(StoredRecord).ok_or(UpstreamError::Damaged)
    }

    pub fn merged(&self) -> Record {
        let mut merged = Record::default();
        self.0.iter().for_each(|copy| merged.merge(copy));
        merged
    }

    /// Writes the entries in which `record` differs from what was read.
    pub async fn update(&self, caller: &LinkCaller, record: &Record) -> Result<(), UpstreamError> {
        let changed = record.entries().filter(|(name, entry)| self.0.iter().any(|copy| copy.get(name) != Some(entry)));
        let changed: Vec<String> =
            changed.flat_map(|(name, entry)| [name.to_owned(), serde_json::json!(entry).to_string()]).collect();
        let stored_names = self.0.iter().flat_map(Record::entries).map(|(name, _)| name);
        let dropped: Vec<String> = stored_names.filter(|name| record.get(name).is_none()).map(str::to_owned).collect();
        for (command, args) in [("HSET", changed), ("HDEL", dropped)] {
            if !args.is_empty() {
                call_majority(caller, command, &args).await?;
            }
        }
        Ok(())
    }
}

fn decode(reply: &Reply) -> Option<Record> {
    let entry = |pair: &[Reply]| match pair {
        [Reply::Text(name), Reply::Text(entry)] => {
            Some((String::from_utf8(name.clone()).ok()?, serde_json::from_slice(entry).ok()?))
        }
        _ => None,
    };
    reply.as_array().ok()?.chunks(2).map(entry).collect()
}

/// Runs `command` on the record's key on every master that has one, and returns as soon as a majority has replied without an error.
async fn call_majority(caller: &LinkCaller, command: &str, args: &[String]) -> Result<Vec<Reply>, UpstreamError> {
    let words = [command, RECORD_KEY].into_iter().chain(args.iter().map(String::as_str));
    let words: Vec<&[u8]> = words.map(str::as_bytes).collect();
    let mut request = Vec::new();
    encode_command(&words, &mut request);
    let masters = caller.quorum_callers().unwrap_or(std::slice::from_ref(caller));
    let mut pending: FuturesUnordered<_> =
        masters.iter().map(|master| tokio::time::timeout(REPLY_TIMEOUT, master.call(request.clone()))).collect();
    let mut replies = Vec::new();
    let mut failure = UpstreamError::Failed("no reply".to_owned());
    while let Some(outcome) = pending.next().await {
        match outcome.map(|reply| reply.map(|bytes| Reply::parse(&bytes))) {
            Ok(Ok(Some(Reply::Error(line)))) if line.starts_with("WRONGTYPE") => failure = UpstreamError::Damaged,
            Ok(Ok(Some(Reply::Error(line)))) => failure = UpstreamError::Failed(line),
            Ok(Ok(Some(reply))) => replies.push(reply),
            Ok(Ok(None)) => failure = UpstreamError::Failed("unexpected reply".to_owned()),
            Ok(Err(error)) => failure = UpstreamError::Failed(error.to_string()),
            Err(_) => failure = UpstreamError::Failed("no reply in time".to_owned()),
        }
        if replies.len() > masters.len() / 2 {
            return Ok(replies);
        }
    }
    Err(failure)
}
