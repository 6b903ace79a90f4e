//! One lock as a line of JSON: what `locks export` writes and `locks import` reads.

use anyhow::{Context, anyhow, bail};
use base64::Engine;
use serde_json::{Map, Value, json};

use lockgate_config::LimitsConfig;
use lockgate_core::domain::{Fence, PriorityLevel};
use lockgate_core::mode::{LIMIT_MAX, LockMode};
use lockgate_core::value::{LockValue, MAX_FENCE};
use lockgate_telemetry::events::bytes_to_json;

/// A lease this close to the current Unix time in milliseconds, or in seconds, is taken for a point in time: ten years, and a month.
const END_TIME_MARGIN_MS: u64 = 315_360_000_000;
const END_TIME_MARGIN_S: u64 = 2_592_000;

/// A lock that was read from the upstream or is to be imported.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct LockRecord {
    pub key: Vec<u8>,
    pub owner: Vec<u8>,
    /// The remaining lease; `None` for a lock without expiry.
    pub ttl_ms: Option<u64>,
    pub kind: LockKind,
}

/// How a lock was acquired, which determines the format of its value.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum LockKind {
    /// Acquired with `SET NX`. The value is the owner.
    SetNx,
    /// Acquired with `LOCK.*`. If `fence` is `None`, the import assigns a new one.
    Fenced { fence: Option<Fence>, level: PriorityLevel, acquired_at_ms: Option<u64>, meta: Vec<u8>, mode: LockMode },
}

impl LockRecord {
    /// Parses a lock key's value. Returns `None` for a claim (a short reservation of the lock for a waiter), which is not a grant yet.
    pub(super) fn from_redis_value(key: &[u8], value: &[u8], ttl_ms: Option<u64>) -> Option<LockRecord> {
        let Some(fields) = LockValue::parse(value) else {
            return Some(LockRecord { key: key.into(), owner: value.into(), ttl_ms, kind: LockKind::SetNx });
        };
        let LockValue { owner, fence, priority, acquired_at_ms, meta, is_claim, .. } = fields;
        let kind = LockKind::Fenced {
            fence: Some(fence),
            level: priority,
            acquired_at_ms: Some(acquired_at_ms),
            meta: meta.into(),
            mode: fields.mode(),
        };
        (!is_claim).then(|| LockRecord { key: key.into(), owner: owner.into(), ttl_ms, kind })
    }

    pub(super) fn to_json(&self) -> Value {
        let (fence, level, at, meta) = match &self.kind {
            LockKind::SetNx => (Value::Null, Value::Null, Value::Null, Value::Null),
            LockKind::Fenced { fence, level, acquired_at_ms, meta, .. } => {
                (json!(fence.map(|fence| fence.0)), json!(level.name()), json!(acquired_at_ms), bytes_to_json(meta))
            }
        };
        let mut json = json!({
            "key": bytes_to_json(&self.key), "owner": bytes_to_json(&self.owner), "ttl_ms": self.ttl_ms,
            "fence": fence, "priority": level, "meta": meta, "acquired_at": at,
        });
        if !self.mode().is_exclusive() {
            json["mode"] = self.mode().name().into();
        }
        if let Some(limit) = self.mode().limit() {
            (json["limit"], json["permits"]) = (limit.into(), self.mode().permits().into());
        }
        json
    }

    pub(super) fn fence(&self) -> Option<Fence> {
        if let LockKind::Fenced { fence, .. } = self.kind { fence } else { None }
    }

    pub(super) fn mode(&self) -> LockMode {
        if let LockKind::Fenced { mode, .. } = self.kind { mode } else { LockMode::EXCLUSIVE }
    }

    /// Refuses a lock that a node could not list or release, and a lease that is evidently a point in time.
    pub(super) fn check_limits(&self, limits: &LimitsConfig, now_ms: u64) -> anyhow::Result<()> {
        let is_near = |ttl_ms: u64, now: u64, margin: u64| ttl_ms.abs_diff(now) <= margin;
        let is_end_time = |ttl_ms: u64| match self.kind {
            LockKind::Fenced { fence: None, .. } => {
                is_near(ttl_ms, now_ms / 1000, END_TIME_MARGIN_S) || ttl_ms >= now_ms.saturating_sub(END_TIME_MARGIN_MS)
            }
            // An export always has the field `fence`, and its lease can have any length.
            _ => is_near(ttl_ms, now_ms, END_TIME_MARGIN_MS),
        };
        if let Some(ttl_ms) = self.ttl_ms.filter(|ttl_ms| is_end_time(*ttl_ms)) {
            bail!("has a ttl_ms of {ttl_ms}, which looks like an end time; give the milliseconds that are left");
        }
        let LockKind::Fenced { meta, acquired_at_ms, fence, .. } = &self.kind else { return Ok(()) };
        if acquired_at_ms.is_some_and(|at_ms| at_ms > now_ms + END_TIME_MARGIN_MS) {
            bail!("has an acquired_at that is far in the future; give it in Unix milliseconds");
        }
        // A node has granted an exported lock, under limits that may be higher than those known here.
        if fence.is_some() {
            return Ok(());
        }
        for (name, len, limit) in [("owner", self.owner.len(), limits.owner), ("meta", meta.len(), limits.meta)] {
            if len > limit.0 {
                bail!(
                    "has {len} bytes in its {name}, and limits.{name} allows {}; shorten it, or raise that setting on the nodes and, without --connect, here",
                    limit.0
                );
            }
        }
        Ok(())
    }

    /// Parses one line of an import file. If `fence` is absent, the import assigns one; `"fence": null` means a plain `SET NX` lock.
    pub(super) fn from_json(line: &str) -> anyhow::Result<LockRecord> {
        if line.contains('\0') {
            bail!(
                "has a zero byte, as in a damaged file or in UTF-16 without a byte-order mark; save the file as UTF-8"
            );
        }
        let value = serde_json::from_str(line)
            .map_err(|error| anyhow!("is not valid JSON ({error}); write one object per line, as `jq -c` does"))?;
        let Value::Object(object) = value else {
            bail!("is not a JSON object; `jq -c '.[]'` turns an array into one object per line");
        };
        const KNOWN_FIELDS: [&str; 10] =
            ["key", "owner", "ttl_ms", "fence", "priority", "meta", "acquired_at", "mode", "limit", "permits"];
        // `locks list --json` prints these too.
        const IGNORED_FIELDS: [&str; 5] = ["waiters", "client", "client_name", "user", "client_gone"];
        let is_unknown = |name: &&String| !KNOWN_FIELDS.iter().chain(&IGNORED_FIELDS).any(|known| known == name);
        if let Some(unknown) = object.keys().find(is_unknown) {
            bail!("has an unknown field '{unknown}'; the fields are {}", KNOWN_FIELDS.join(", "));
        }
        let key = json_bytes_field(&object, "key")?.context("has no key")?;
        let is_set_nx = object.get("fence").is_some_and(Value::is_null);
        // Only a `SET NX` lock may have an empty owner, because its owner is simply the key's value.
        let owner = json_bytes_field(&object, "owner")?
            .filter(|owner| is_set_nx || !owner.is_empty())
            .context("has no owner")?;
        let ttl_ms = json_number_field(&object, "ttl_ms")?;
        if ttl_ms == Some(0) {
            bail!("has a ttl_ms of 0; leave such locks out");
        }
        let mode = json_mode(&object)?;
        if is_set_nx && !mode.is_exclusive() {
            bail!("has a mode, which a SET NX lock (\"fence\": null) cannot have");
        }
        if is_set_nx {
            return Ok(LockRecord { key, owner, ttl_ms, kind: LockKind::SetNx });
        }
        let level = match object.get("priority") {
            None | Some(Value::Null) => PriorityLevel::default(),
            Some(Value::String(name)) => PriorityLevel::parse(name.trim().as_bytes())
                .ok_or_else(|| anyhow!("has an unknown priority '{name}'; use low, normal, high or critical"))?,
            Some(_) => return Err(anyhow!("has a priority that is not a string")),
        };
        ttl_ms.context("has no ttl_ms, which is optional only for SET NX locks (\"fence\": null)")?;
        let fence = json_number_field(&object, "fence")?.map(Fence);
        if fence.is_some_and(|fence| !(1..=MAX_FENCE).contains(&fence.0)) {
            bail!("has a fence that is not between 1 and 2^53 - 1");
        }
        let meta = json_bytes_field(&object, "meta")?.unwrap_or_default();
        let acquired_at_ms = json_number_field(&object, "acquired_at")?;
        Ok(LockRecord { key, owner, ttl_ms, kind: LockKind::Fenced { fence, level, acquired_at_ms, meta, mode } })
    }
}

/// A `limit` implies the mode `counted`.
fn json_mode(object: &Map<String, Value>) -> anyhow::Result<LockMode> {
    let name = json_bytes_field(object, "mode")?.map(|name| name.trim_ascii().to_ascii_lowercase());
    match (name.as_deref(), json_number_field(object, "limit")?, json_number_field(object, "permits")?) {
        (None | Some(b"exclusive"), None, None | Some(1)) => Ok(LockMode::EXCLUSIVE),
        (Some(b"shared"), None, None | Some(1)) => Ok(LockMode::SHARED),
        (None | Some(b"counted"), Some(limit), permits) => LockMode::counted(limit, permits.unwrap_or(1))
            .ok_or_else(|| anyhow!("needs a limit from 1 to {LIMIT_MAX}, and permits from 1 to that limit")),
        _ => Err(anyhow!("has an invalid mode; use exclusive, shared, or counted with a limit and optional permits")),
    }
}

fn json_bytes_field(object: &Map<String, Value>, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
    match object.get(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone().into_bytes())),
        Some(Value::Object(wrapped)) => match wrapped.get("base64").and_then(Value::as_str) {
            Some(encoded) if wrapped.len() == 1 => {
                let decoded = base64::engine::general_purpose::STANDARD.decode(encoded);
                decoded.map(Some).map_err(|error| anyhow!("has a {name} that is not valid base64: {error}"))
            }
            _ => Err(anyhow!("has a {name} that is neither a string nor {{\"base64\": …}}")),
        },
        Some(_) => Err(anyhow!("has a {name} that is not a string")),
    }
}

fn json_number_field(object: &Map<String, Value>, name: &str) -> anyhow::Result<Option<u64>> {
    let Some(value) = object.get(name).filter(|value| !value.is_null()) else { return Ok(None) };
    // Exports of SQL databases and spreadsheets quote large numbers, or write 60000.0.
    let digits = value.as_str().map_or_else(|| value.to_string(), |text| text.trim().to_owned());
    let number = digits.strip_suffix(".0").unwrap_or(&digits).parse();
    number.map(Some).map_err(|_| anyhow!("has a {name} that is not a non-negative integer"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_round_trips_through_json() {
        let fenced = LockKind::Fenced {
            fence: Some(Fence(7)),
            level: PriorityLevel::High,
            acquired_at_ms: Some(5),
            meta: b"\xff".into(),
            mode: LockMode::counted(5, 2).unwrap(),
        };
        for kind in [LockKind::SetNx, fenced] {
            let record = LockRecord { key: b"k\xff".into(), owner: "Ä\n".into(), ttl_ms: Some(1500), kind };
            assert_eq!(LockRecord::from_json(&record.to_json().to_string()).unwrap(), record);
        }
    }

    #[test]
    fn the_fence_is_optional_on_import() {
        let read =
            LockRecord::from_json(r#"{"key": "k", "owner": "w1", "ttl_ms": 60000}"#).map_err(|error| error.to_string());
        let kind = LockKind::Fenced {
            fence: None,
            level: PriorityLevel::Normal,
            acquired_at_ms: None,
            meta: Vec::new(),
            mode: LockMode::EXCLUSIVE,
        };
        assert_eq!(read, Ok(LockRecord { key: b"k".into(), owner: b"w1".into(), ttl_ms: Some(60_000), kind }));
    }

    #[test]
    fn an_end_time_is_no_lease_and_a_node_must_accept_the_owner() {
        let check = |fields: &str| {
            let record = LockRecord::from_json(&format!(r#"{{"key": "k", "owner": "ann", {fields}}}"#)).unwrap();
            record
                .check_limits(&lockgate_config::Config::default().limits, 1_800_000_000_000)
                .map_err(|error| error.to_string())
        };
        let long = "x".repeat(5000);
        for (fields, reason) in [
            (r#""ttl_ms": 1800000060000"#, "end time"),
            (r#""ttl_ms": 1800000060000, "fence": null"#, "end time"),
            (r#""ttl_ms": 1800000060000000"#, "end time"),
            (r#""ttl_ms": 1800000060"#, "end time"),
            (r#""ttl_ms": 1, "acquired_at": 1800000000000000"#, "acquired_at"),
            (&format!(r#""ttl_ms": 1, "owner": "{long}""#), "limits.owner"),
            (&format!(r#""ttl_ms": 1, "meta": "{long}""#), "limits.meta"),
        ] {
            assert!(check(fields).is_err_and(|error| error.contains(reason)), "{fields}");
        }
        for fields in [
            r#""ttl_ms": 1800000060, "fence": 7"#,
            r#""ttl_ms": 86400000"#,
            &format!(r#""ttl_ms": 1, "fence": 7, "owner": "{long}", "meta": "{long}""#),
            r#""ttl_ms": 3153600000000, "fence": 7"#,
            r#""ttl_ms": 3153600000000, "fence": null"#,
        ] {
            assert_eq!(check(fields), Ok(()), "{fields}");
        }
    }

    #[test]
    fn an_invalid_line_reports_the_problem() {
        for (line, reason) in [
            ("[]", "is not a JSON object; `jq -c '.[]'` turns an array into one object per line"),
            (r#"{"owner": "a"}"#, "has no key"),
            (r#"{"key": "a", "owner": ""}"#, "has no owner"),
            (r#"{"key": "a", "owner": "b", "ttl_ms": -1}"#, "has a ttl_ms that is not a non-negative integer"),
            (
                r#"{"key": {"base64": "?"}, "owner": "b"}"#,
                "has a key that is not valid base64: Invalid symbol 63, offset 0.",
            ),
            (
                r#"{"key": "a", "owner": "b", "ttl": 5}"#,
                "has an unknown field 'ttl'; the fields are key, owner, ttl_ms, fence, priority, meta, acquired_at, mode, limit, permits",
            ),
            (
                r#"{"key": "a", "owner": "b"}"#,
                "has no ttl_ms, which is optional only for SET NX locks (\"fence\": null)",
            ),
        ] {
            assert_eq!(LockRecord::from_json(line).unwrap_err().to_string(), reason, "{line}");
        }
    }
}
