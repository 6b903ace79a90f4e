//! Parses the health-related fields of a server's `INFO` reply.

use lockgate_core::recovery::Eviction;
use lockgate_upstream::replica_list::ListedReplica;
use lockgate_upstream::{ReplicationInfo, info_field};

/// A replica whose last acknowledgement is this many seconds old counts as lagging: a failover to it would lose writes.
const MAX_REPLICA_LAG_S: u64 = 10;

/// The `INFO` fields that affect the health score.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerInfo {
    /// For example `Valkey 9.1.0`.
    pub name_and_version: String,
    pub memory_used_bytes: u64,
    /// `maxmemory` in bytes; 0 means no limit.
    pub memory_max_bytes: u64,
    pub eviction_policy: String,
    pub eviction: Eviction,
    /// `master` or `slave`.
    pub role: String,
    pub replicas: u64,
    /// Connected replicas that are lagging or still synchronizing.
    pub(crate) replicas_behind: u64,
    /// The replicas that count for `min-replicas-to-write`; `None` if that is not set.
    pub(crate) good_replicas: Option<u64>,
    /// `min-replicas-to-write`, which is not in `INFO`; `None` if it was not asked for, or the server did not tell it.
    pub(crate) min_replicas: Option<u64>,
    /// The number of `-NOREPLICAS` replies so far.
    pub(crate) refused_writes: u64,
    /// `refused_writes` has risen since the previous poll, and `good_replicas` has not.
    pub(crate) has_just_refused_writes: bool,
    pub(crate) is_loading: bool,
    /// The last snapshot succeeded, or none was attempted.
    pub last_snapshot_ok: bool,
    /// The number of writes since the last RDB snapshot.
    pub unsaved_changes: u64,
    pub(crate) aof_enabled: bool,
    /// The last write to the append-only file succeeded.
    pub aof_write_ok: bool,
    pub clients: u64,
    /// `maxclients`; 0 if the server does not report it.
    pub max_clients: u64,
}

impl ServerInfo {
    pub(crate) fn parse(info: &str) -> Self {
        let mut parsed = ServerInfo { last_snapshot_ok: true, aof_write_ok: true, ..ServerInfo::default() };
        let mut product = "Redis";
        let mut version = "";
        for (name, value) in info.lines().filter_map(|line| line.trim_end().split_once(':')) {
            let number = || value.parse().unwrap_or(0);
            match name {
                "redis_version" if version.is_empty() => version = value,
                "valkey_version" => (product, version) = ("Valkey", value),
                "used_memory" => parsed.memory_used_bytes = number(),
                "maxmemory" => parsed.memory_max_bytes = number(),
                "maxmemory_policy" => value.clone_into(&mut parsed.eviction_policy),
                "errorstat_NOREPLICAS" => {
                    parsed.refused_writes = value.trim_start_matches("count=").parse().unwrap_or(0)
                }
                "loading" => parsed.is_loading = value == "1",
                "rdb_last_bgsave_status" => parsed.last_snapshot_ok = value == "ok",
                "rdb_changes_since_last_save" => parsed.unsaved_changes = number(),
                "aof_enabled" => parsed.aof_enabled = value == "1",
                "aof_last_write_status" => parsed.aof_write_ok = value == "ok",
                "connected_clients" => parsed.clients = number(),
                "maxclients" => parsed.max_clients = number(),
                _ => {}
            }
        }
        parsed.eviction = Eviction::from_info(|name| info_field(info.as_bytes(), name));
        let replication = ReplicationInfo(info.as_bytes());
        if let Some(role) = replication.role() {
            parsed.role = String::from_utf8_lossy(role).into_owned();
        }
        parsed.good_replicas = replication.good_replicas();
        if let Some(list) = replication.replicas() {
            let is_behind = |replica: &&ListedReplica| !replica.is_online || replica.lag_s >= MAX_REPLICA_LAG_S;
            parsed.replicas = list.count();
            parsed.replicas_behind = list.replicas.iter().filter(is_behind).count() as u64;
        }
        if !version.is_empty() {
            parsed.name_and_version = format!("{product} {version}");
        }
        parsed
    }

    /// Whether fewer replicas count for `min-replicas-to-write` than it asks for.
    pub fn lacks_write_replicas(&self) -> bool {
        let is_too_few = |good| good == 0 || self.min_replicas.map_or(self.has_just_refused_writes, |min| good < min);
        self.role == "master" && self.good_replicas.is_some_and(is_too_few)
    }

    /// Whether the value of `min-replicas-to-write` is needed to tell if the server accepts writes.
    pub(crate) fn needs_min_replicas(&self) -> bool {
        self.role == "master" && self.good_replicas.is_some_and(|good| good > 0)
    }

    pub(crate) fn compare_refusals(&mut self, previous: &ServerInfo) {
        self.has_just_refused_writes =
            self.refused_writes > previous.refused_writes && self.good_replicas <= previous.good_replicas;
    }

    /// The state of the append-only file: `ok`, `failing` or `off`.
    pub fn aof_status(&self) -> &'static str {
        match (self.aof_enabled, self.aof_write_ok) {
            (_, false) => "failing",
            (true, true) => "ok",
            (false, true) => "off",
        }
    }

    /// The state of snapshots: `ok` or `failing`.
    pub fn snapshot_status(&self) -> &'static str {
        if self.last_snapshot_ok { "ok" } else { "failing" }
    }

    /// The fraction of `maxmemory` in use; `None` if there is no limit.
    pub fn used_memory_fraction(&self) -> Option<f64> {
        (self.memory_max_bytes > 0).then(|| self.memory_used_bytes as f64 / self.memory_max_bytes as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_fields_are_parsed_from_info() {
        let parsed = ServerInfo::parse(
            "# Server\r\nredis_version:7.2.4\r\nvalkey_version:9.1.0\r\n# Clients\r\nconnected_clients:7\r\nmaxclients:10000\r\n\
             used_memory:900\r\nmaxmemory:1000\r\nmaxmemory_policy:allkeys-lru\r\nloading:0\r\nrdb_last_bgsave_status:err\r\n\
             aof_enabled:1\r\naof_last_write_status:ok\r\nrole:master\r\nconnected_slaves:4\r\n\
             slave0:ip=10.0.0.2,port=6379,state=online,offset=7,lag=1\r\nslave1:ip=10.0.0.3,port=6379,state=online,offset=2,lag=47\r\n\
             slave2:ip=10.0.0.4,port=6379,state=wait_bgsave,offset=0,lag=0\r\nslave_repl_offset:9\r\n",
        );
        assert_eq!(
            (parsed.name_and_version.as_str(), parsed.role.as_str(), parsed.replicas),
            ("Valkey 9.1.0", "master", 4)
        );
        assert_eq!(parsed.replicas_behind, 2);
        assert_eq!(
            (parsed.used_memory_fraction(), parsed.last_snapshot_ok, parsed.aof_write_ok, parsed.aof_enabled),
            (Some(0.9), false, true, true)
        );
        assert_eq!(ServerInfo::parse("").used_memory_fraction(), None);
    }

    #[test]
    fn refusals_show_too_few_replicas_only_if_the_setting_is_unknown() {
        let poll = |good: u64, refusals: u64| {
            let info = format!("role:master\r\nmin_slaves_good_slaves:{good}\r\nerrorstat_NOREPLICAS:count={refusals}");
            ServerInfo::parse(&info)
        };
        for (good, refusals, min_replicas, expected) in [
            (1, 5, Some(2), true),
            (1, 6, Some(1), false),
            (1, 6, None, true),
            (1, 5, None, false),
            (2, 6, None, false),
            (0, 5, None, true),
        ] {
            let mut info = ServerInfo { min_replicas, ..poll(good, refusals) };
            info.compare_refusals(&poll(1, 5));
            assert_eq!(info.lacks_write_replicas(), expected, "{good} {refusals} {min_replicas:?}");
        }
    }
}
