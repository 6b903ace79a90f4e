//! Derives a master's epoch from its `INFO`. No I/O.

use crate::ReplicationInfo;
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
    /// a promotion or a start from a snapshot keeps the previous one in `master_replid2`.
    pub fn new(run_id: Option<&[u8]>, replication_info: &[u8]) -> MasterIdentity {
        let info = ReplicationInfo(replication_info);
        let text = |field: Option<&[u8]>| {
            field
                .unwrap_or_default()
                .iter()
                .take(64)
                .filter(|byte| byte.is_ascii_graphic())
                .map(|byte| char::from(*byte))
                .collect()
        };
        let run_id: String = text(run_id);
        let replication_id: String = text(info.replication_id());
        let is_replica = info.is_replica();
        let epoch_name = match () {
            () if is_replica || (run_id.is_empty() && replication_id.is_empty()) => String::new(),
            () if info.may_have_been_promoted() || run_id.is_empty() => format!("{run_id}-{replication_id}"),
            () => run_id.clone(),
        };
        MasterIdentity { run_id, epoch_name, is_replica }
    }

    /// Like [`MasterIdentity::new`], with the run ID from the reply to `INFO server`.
    pub fn from_info(server_info: &[u8], replication_info: &[u8]) -> MasterIdentity {
        MasterIdentity::new(info_field(server_info, "run_id"), replication_info)
    }

    pub fn may_have_run_id(&self, run_id: &[u8]) -> bool {
        self.run_id.is_empty() || self.run_id.as_bytes() == run_id
    }

    pub fn was_promoted(&self) -> bool {
        self.epoch_name.len() > self.run_id.len()
    }

    pub(super) fn promoted_replication_id(&self) -> Option<&str> {
        self.epoch_name.strip_prefix(&self.run_id)?.strip_prefix('-')
    }

    /// Whether a server that later reports the epoch `name` is known to have left this one.
    pub fn is_other_epoch(&self, name: &str) -> bool {
        let own = &self.epoch_name;
        !own.is_empty() && !name.is_empty() && own != name && !MasterIdentity::is_renamed_epoch(own, name)
    }

    /// Whether this server can enter the epoch `name` without closing its connections. Its epoch changes when it is promoted, frees its
    /// backlog, or has loaded a snapshot that has a replication ID.
    pub fn can_change_to(&self, name: &str) -> bool {
        name != self.epoch_name && name.starts_with(&self.run_id)
    }

    /// Whether the epoch `name` is the epoch `earlier` of the same master, which has only forgotten its promotion since. A master does so
    /// when it frees its replication backlog.
    pub fn is_renamed_epoch(earlier: &str, name: &str) -> bool {
        !name.is_empty() && earlier.strip_prefix(name).is_some_and(|rest| rest.starts_with('-'))
    }
}

/// What was last seen at one master's address. It tells a change of master from a mere change of the replication ID, which also happens
/// when a backlog is created or freed, as for `redis-cli --rdb`.
#[derive(Debug, Default)]
pub struct ReplicationHistory {
    run_id: Option<Vec<u8>>,
    replication_id: Option<Vec<u8>>,
    /// The server has been seen as a replica since it was last seen as a master.
    was_replica: bool,
}

impl ReplicationHistory {
    /// Records a server's `INFO replication`. Returns whether it is a master that may lack writes of the one before.
    pub fn observe(&mut self, run_id: Option<&[u8]>, replication_info: &[u8]) -> bool {
        let info = ReplicationInfo(replication_info);
        let differs =
            |known: &Option<Vec<u8>>, now: Option<&[u8]>| known.as_deref().zip(now).map(|(known, now)| known != now);
        let is_other_run = differs(&self.run_id, run_id);
        // A replica has its master's replication ID, and issues no fences. The change counts once, when a master is seen again.
        if run_id.is_some() && info.is_replica() {
            self.was_replica |= is_other_run != Some(true);
            return false;
        }
        let replication_id = info.replication_id();
        let has_other_id = differs(&self.replication_id, replication_id) == Some(true);
        let is_new_master = match is_other_run {
            Some(true) => true,
            Some(false) => has_other_id && info.may_have_been_promoted(),
            None => has_other_id,
        };
        if run_id.is_some() || is_new_master {
            self.run_id = run_id.map(<[u8]>::to_vec);
        }
        if replication_id.is_some() || is_new_master {
            self.replication_id = replication_id.map(<[u8]>::to_vec);
        }
        (replication_id.is_some() && std::mem::take(&mut self.was_replica)) | is_new_master
    }

    pub fn replication_id(&self) -> Option<&[u8]> {
        self.replication_id.as_deref()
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
    fn an_open_connection_can_lead_only_to_other_epochs_of_the_same_run() {
        let identity = |run_id| MasterIdentity::new(run_id, b"master_replid:b\r\nmaster_replid2:a\r\n");
        let names = [epoch("r1", "b", "a"), epoch("r1", "c", "b"), epoch("r1", "c", "000"), epoch("r2", "c", "b")];
        assert_eq!(names.map(|name| identity(Some(b"r1")).can_change_to(&name)), [false, true, true, false]);
        assert!(identity(None).can_change_to(&epoch("", "c", "b")));
    }

    /// Returns the steps that show a change of master. Each step is a run ID, a role, and the two replication IDs.
    fn changes<'a>(steps: &[&'a str]) -> Vec<&'a str> {
        let mut history = ReplicationHistory::default();
        let is_change = |step: &&str| {
            let [run_id, role, id, previous_id] = step.split(' ').collect::<Vec<_>>()[..] else { panic!("{step}") };
            let info = format!("role:{role}\r\nmaster_replid:{id}\r\nmaster_replid2:{previous_id}\r\n");
            history.observe(Some(run_id.as_bytes()).filter(|id| *id != b"?"), info.as_bytes())
        };
        steps.iter().copied().filter(is_change).collect()
    }

    #[test]
    fn a_backlog_that_comes_or_goes_is_no_change_of_master() {
        assert!(changes(&["r1 master a 0", "r1 master b 0", "r1 master c 0"]).is_empty());
        assert!(changes(&["r1 master b a", "r1 master c 0", "r1 master d 0"]).is_empty());
        assert!(MasterIdentity::is_renamed_epoch(&epoch("r1", "b", "a"), &epoch("r1", "c", "000")));
        assert!(!MasterIdentity::is_renamed_epoch(&epoch("r1", "a", "000"), &epoch("r1", "c", "b")));
    }

    #[test]
    fn a_restart_or_promotion_counts_once() {
        assert_eq!(changes(&["r1 master a 0", "r2 master b 0", "r2 master c 0"]), ["r2 master b 0"]);
        assert_eq!(changes(&["r1 master a 0", "r1 slave b a", "r2 master b a", "r2 master b a"]), ["r2 master b a"]);
        assert_eq!(changes(&["r1 master a 0", "r1 master c b"]), ["r1 master c b"]);
        assert_eq!(changes(&["r1 master a 0", "r1 slave b a", "r1 master d 0"]), ["r1 master d 0"]);
    }

    #[test]
    fn without_a_run_id_every_new_replication_id_counts() {
        assert_eq!(changes(&["r1 master a 0", "? master a 0", "? master b 0", "r2 master b 0"]), ["? master b 0"]);
    }

    #[test]
    fn replica_has_no_epoch() {
        let identity = MasterIdentity::new(Some(b"r1"), b"# Replication\r\nrole:slave\r\nmaster_replid:a\r\n");
        assert!(identity.is_replica && identity.epoch_name.is_empty());
    }
}
