//! Derives a master's epoch from its `INFO`. No I/O.

use crate::wire::info_field;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MasterIdentity {
    /// Empty if the server denies `INFO`.
    pub run_id: String,
    /// The same on every node. Empty if the server denies `INFO`, or is a replica.
    pub epoch_name: String,
    pub is_replica: bool,
}

impl MasterIdentity {
    /// A restart changes the run ID, and a promotion the replication ID. The latter also changes when the first replica attaches, but only
    /// a promotion keeps the previous one in `master_replid2`.
    pub fn new(run_id: Option<&[u8]>, replication_info: &[u8]) -> MasterIdentity {
        let text = |field: Option<&[u8]>| {
            field
                .unwrap_or_default()
                .iter()
                .take(64)
                .filter(|byte| byte.is_ascii_graphic())
                .map(|byte| char::from(*byte))
                .collect()
        };
        let (run_id, replication_id): (String, String) =
            (text(run_id), text(info_field(replication_info, "master_replid")));
        let is_replica = info_field(replication_info, "role") == Some(b"slave");
        let was_promoted =
            info_field(replication_info, "master_replid2").is_none_or(|id| id.iter().any(|digit| *digit != b'0'));
        let epoch_name = match () {
            () if is_replica || (run_id.is_empty() && replication_id.is_empty()) => String::new(),
            () if was_promoted || run_id.is_empty() => format!("{run_id}-{replication_id}"),
            () => run_id.clone(),
        };
        MasterIdentity { run_id, epoch_name, is_replica }
    }

    /// Like [`MasterIdentity::new`], with the run ID from the reply to `INFO server`.
    pub fn from_info(server_info: &[u8], replication_info: &[u8]) -> MasterIdentity {
        MasterIdentity::new(info_field(server_info, "run_id"), replication_info)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch(run_id: &str, id: &str, previous_id: &str) -> String {
        let info = format!("# Replication\r\nrole:master\r\nmaster_replid:{id}\r\nmaster_replid2:{previous_id}\r\n");
        MasterIdentity::new(Some(run_id.as_bytes()), info.as_bytes()).epoch_name
    }

    #[test]
    fn restart_and_promotion_change_the_epoch_but_a_first_replica_does_not() {
        assert_eq!(epoch("r1", "a", "000"), epoch("r1", "b", "000"));
        assert_ne!(epoch("r1", "a", "000"), epoch("r2", "a", "000"));
        assert_ne!(epoch("r1", "a", "000"), epoch("r1", "b", "a"));
        assert_ne!(epoch("r1", "b", "a"), epoch("r1", "d", "c"));
    }

    #[test]
    fn replica_has_no_epoch() {
        let identity = MasterIdentity::new(Some(b"r1"), b"# Replication\r\nrole:slave\r\nmaster_replid:a\r\n");
        assert!(identity.is_replica && identity.epoch_name.is_empty());
    }
}
