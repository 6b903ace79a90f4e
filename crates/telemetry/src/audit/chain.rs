//! The hash chain of the audit log: each line contains the SHA-256 hash of the previous line.

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

/// The hash that the first line of an audit log records in place of its predecessor's hash.
pub(super) const GENESIS_HASH: &str = "0000000000000000000000000000000000000000000000000000000000000000";

/// The end of a hash chain: the sequence number and hash of its last line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HashChainLink {
    /// The sequence number of the last line; 0 for an empty chain.
    pub seq: u64,
    pub hash: String,
}

impl Default for HashChainLink {
    fn default() -> Self {
        HashChainLink { seq: 0, hash: GENESIS_HASH.to_owned() }
    }
}

impl HashChainLink {
    /// Adds the `seq` and `prev` fields to the JSON `object`. Returns the line, including its newline, and the new end of the hash chain.
    pub fn append_record(&self, object: &str) -> (String, HashChainLink) {
        let unclosed = object.strip_suffix('}').unwrap_or(object);
        let seq = self.seq + 1;
        let line = format!("{unclosed},\"seq\":{seq},\"prev\":\"{}\"}}", self.hash);
        let hash = sha256_hex(line.as_bytes());
        (line + "\n", HashChainLink { seq, hash })
    }

    /// Parses an audit line without its newline. Returns its sequence number and hash, and the hash that it records for the previous line.
    pub fn parse(line: &[u8]) -> Option<(HashChainLink, String)> {
        let object: Value = serde_json::from_slice(line).ok()?;
        let seq = object.get("seq")?.as_u64()?;
        let previous_hash = object.get("prev")?.as_str()?.to_owned();
        Some((HashChainLink { seq, hash: sha256_hex(line) }, previous_hash))
    }
}

/// Whether `text` could be the start of an audit record.
pub(super) fn is_audit_record_prefix(text: &[u8]) -> bool {
    [&br#"{"event":""#[..], br#"{"addr":"#].iter().any(|prefix| {
        let common = text.len().min(prefix.len());
        text[..common] == prefix[..common]
    })
}

fn sha256_hex(line: &[u8]) -> String {
    digest(&SHA256, line).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The record that reports `count` dropped records.
pub(super) fn audit_gap_record(count: u64) -> String {
    json!({ "event": "audit_gap", "left_out": count }).to_string()
}

/// The record that reports the removal of an incomplete line, which a crash left behind.
pub(super) fn torn_line_audit_record(bytes: usize) -> String {
    json!({ "event": "audit_torn", "bytes": bytes }).to_string()
}
