//! Finds the latest lease end on one master. It reads the keys themselves, so it sees every lock, whichever node or command wrote it.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, timeout};

use crate::companion::is_reserved_key;
use crate::error::ErrorKind;
use crate::quorum::fan_out::REPLY_TIMEOUT;
use crate::reply::{Reply, send};
use lockgate_core::value::LockValue;
use lockgate_upstream::call::caller::LinkCaller;

const KEYS_PER_PAGE: &[u8] = b"256";
/// An upper bound on the fields of a lock value between the owner and the metadata.
const MAX_FIELD_BYTES: u64 = 256;
/// Longer leases are cut to this, which keeps the arithmetic on `Instant` from overflowing: about 300 years.
const MAX_LEASE_MS: u64 = 10_000_000_000_000;

#[derive(Debug, thiserror::Error)]
pub enum ReviewError {
    #[error("it does not answer")]
    Silent,
    #[error("it replies {0}")]
    Refused(String),
    #[error("its key '{0}' may be a lock and has no expiry")]
    NoExpiry(String),
}

/// Sends `command`, and parses its reply, which may be an error.
pub async fn request(master: &LinkCaller, command: &[&[u8]]) -> Result<Reply, ReviewError> {
    let reply = timeout(REPLY_TIMEOUT, send(master, command)).await.ok().and_then(Result::ok);
    reply.and_then(|raw| Reply::parse(&raw)).ok_or(ReviewError::Silent)
}

pub fn refusal(reply: Reply) -> ReviewError {
    ReviewError::Refused(if let Reply::Error(line) = reply { line } else { "in an unexpected form".to_owned() })
}

/// The time by which `left_ms` on a master's clock have certainly passed. 1 % is added for clock drift.
pub fn end_after(left_ms: u64) -> Instant {
    let left_ms = left_ms.min(MAX_LEASE_MS);
    Instant::now() + Duration::from_millis(left_ms + left_ms.div_ceil(100))
}

/// The settings that tell locks from data. They can change while the node runs.
#[derive(Clone, Copy)]
pub struct LockKeySettings<'a> {
    pub is_rule_key: &'a dyn Fn(&[u8]) -> bool,
    pub max_owner_bytes: &'a dyn Fn() -> u64,
}

/// A scan of one database on one run of a master.
pub struct LeaseScan<'a> {
    pub master: &'a LinkCaller,
    /// Whether the master also holds ordinary data. On the others any key with an expiry counts, also if only another node has its rule.
    pub has_data: bool,
    pub lock_keys: LockKeySettings<'a>,
}

impl LeaseScan<'_> {
    /// Returns a time by which all leases have ended that the master had when the scan began.
    pub async fn latest_end(&self) -> Result<Instant, ReviewError> {
        let mut cursor = b"0".to_vec();
        let mut latest = Instant::now();
        loop {
            let page = request(self.master, &[b"SCAN", &cursor, b"COUNT", KEYS_PER_PAGE]).await?;
            let Ok([Reply::Text(next), Reply::Array(names)]) = page.as_array() else { return Err(refusal(page)) };
            let names = names.iter().filter_map(|name| if let Reply::Text(name) = name { Some(name) } else { None });
            let ends = names.filter(|name| !is_reserved_key(name)).map(|name| self.extend(latest, name));
            latest = try_join_all(ends).await?.into_iter().fold(latest, Instant::max);
            if next == b"0" {
                return Ok(latest);
            }
            cursor.clone_from(next);
        }
    }

    /// Returns the end of the lease on `name` if that is a lock and ends after `latest`, and otherwise `latest`.
    async fn extend(&self, latest: Instant, name: &[u8]) -> Result<Instant, ReviewError> {
        let is_rule_key = (self.lock_keys.is_rule_key)(name);
        let may_be_data = self.has_data && !is_rule_key;
        let end = match request(self.master, &[b"PTTL", name]).await? {
            // A key expires only after its last millisecond.
            Reply::Integer(left_ms @ 0..) => end_after(left_ms.unsigned_abs() + 1),
            Reply::Integer(-1) if is_rule_key => return Err(ReviewError::NoExpiry(name.escape_ascii().to_string())),
            Reply::Integer(_) => return Ok(latest),
            // Lockgate's account may use all lock keys.
            Reply::Error(line) if may_be_data && ErrorKind::from_line(line.as_bytes()) == ErrorKind::KeyDenied => {
                return Ok(latest);
            }
            other => return Err(refusal(other)),
        };
        Ok(if end > latest && (!may_be_data || self.has_lock_value(name).await?) { end } else { latest })
    }

    async fn has_lock_value(&self, name: &[u8]) -> Result<bool, ReviewError> {
        let kind = |line: &str| ErrorKind::from_line(line.as_bytes());
        let last_byte = (self.lock_keys.max_owner_bytes)().saturating_add(MAX_FIELD_BYTES).to_string();
        let mut reply = request(self.master, &[b"GETRANGE", name, b"0", last_byte.as_bytes()]).await?;
        if matches!(&reply, Reply::Error(line) if kind(line).is_noperm()) {
            reply = request(self.master, &[b"GET", name]).await?;
        }
        match reply {
            Reply::Text(value) => Ok(LockValue::parse(&value).is_some()),
            Reply::Nil => Ok(false),
            Reply::Error(line) if kind(&line) == ErrorKind::WrongType => Ok(false),
            other => Err(refusal(other)),
        }
    }
}
