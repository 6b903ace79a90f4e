//! Parses the health-related fields of a server's `INFO` reply.

/// A replica whose last acknowledgement is this many seconds old counts as lagging: a failover to it would lose writes.
const LAG_MAX_S: u64 = 10;

/// The `INFO` fields that affect the health score.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Details {
    /// The server's product name and version.
    pub server: String,
    /// Memory in use, in bytes.
    pub memory_used: u64,
    /// `maxmemory` in bytes; 0 means no limit.
    pub memory_max: u64,
    /// `maxmemory-policy`
    pub policy: String,
    /// `master` or `slave`.
    pub role: String,
    /// Connected replicas.
    pub replicas: u64,
    /// Connected replicas that are lagging or still synchronizing.
    pub replicas_behind: u64,
    /// The server is still loading its data.
    pub loading: bool,
    /// The last snapshot succeeded, or none was attempted.
    pub snapshot_ok: bool,
    /// Changes since the last snapshot.
    pub unsaved_changes: u64,
    /// The append-only file is enabled.
    pub appends: bool,
    /// The last write to the append-only file succeeded.
    pub append_ok: bool,
    /// Connected clients.
    pub clients: u64,
    /// `maxclients`; 0 if the server does not report it.
    pub clients_max: u64,
}

impl Details {
    /// Parses the reply to `INFO`.
    pub fn read(info: &str) -> Self {
        let mut told = Details { snapshot_ok: true, append_ok: true, ..Details::default() };
        let (mut product, mut version, mut backups) = ("Redis", "", 0);
        for (name, value) in info.lines().filter_map(|line| line.trim_end().split_once(':')) {
            let number = || value.parse().unwrap_or(0);
            match name {
                "redis_version" if version.is_empty() => version = value,
                "valkey_version" => (product, version) = ("Valkey", value),
                "used_memory" => told.memory_used = number(),
                "maxmemory" => told.memory_max = number(),
                "maxmemory_policy" => value.clone_into(&mut told.policy),
                "role" => value.clone_into(&mut told.role),
                "connected_slaves" => told.replicas = number(),
                _ if is_backup(name, value) => backups += 1,
                _ if is_replica_behind(name, value) => told.replicas_behind += 1,
                "loading" => told.loading = value == "1",
                "rdb_last_bgsave_status" => told.snapshot_ok = value == "ok",
                "rdb_changes_since_last_save" => told.unsaved_changes = number(),
                "aof_enabled" => told.appends = value == "1",
                "aof_last_write_status" => told.append_ok = value == "ok",
                "connected_clients" => told.clients = number(),
                "maxclients" => told.clients_max = number(),
                _ => {}
            }
        }
        told.replicas = told.replicas.saturating_sub(backups);
        if !version.is_empty() {
            told.server = format!("{product} {version}");
        }
        told
    }

    /// The state of the append-only file: `ok`, `failing` or `off`.
    pub fn append_only_file(&self) -> &'static str {
        match (self.appends, self.append_ok) {
            (_, false) => "failing",
            (true, true) => "ok",
            (false, true) => "off",
        }
    }

    /// The state of snapshots: `ok` or `failing`.
    pub fn snapshot(&self) -> &'static str {
        if self.snapshot_ok { "ok" } else { "failing" }
    }

    /// The fraction of `maxmemory` in use; `None` if there is no limit.
    pub fn memory_share(&self) -> Option<f64> {
        (self.memory_max > 0).then(|| self.memory_used as f64 / self.memory_max as f64)
    }
}

/// The server lists `redis-cli --rdb` as a replica with port 0. Counting it would report a lost replica after every backup.
fn is_backup(name: &str, value: &str) -> bool {
    name.starts_with("slave") && value.split(',').any(|field| field == "port=0")
}

/// Whether an `INFO` line like `slave0:ip=…,port=…,state=online,offset=…,lag=0` shows a replica that is in a full sync or lagging.
fn is_replica_behind(name: &str, value: &str) -> bool {
    let is_replica = name.strip_prefix("slave").is_some_and(|number| number.parse::<u32>().is_ok());
    let field = |wanted: &str| value.split(',').find_map(|field| field.strip_prefix(wanted)?.strip_prefix('='));
    let lags = || field("lag").and_then(|lag| lag.parse().ok()).is_some_and(|lag: u64| lag >= LAG_MAX_S);
    is_replica && (field("state").is_some_and(|state| state != "online") || lags())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_that_matter_are_read() {
        let told = Details::read(
            "# Server\r\nredis_version:7.2.4\r\nvalkey_version:9.1.0\r\n# Clients\r\nconnected_clients:7\r\nmaxclients:10000\r\n\
             used_memory:900\r\nmaxmemory:1000\r\nmaxmemory_policy:allkeys-lru\r\nloading:0\r\nrdb_last_bgsave_status:err\r\n\
             aof_enabled:1\r\naof_last_write_status:ok\r\nrole:master\r\nconnected_slaves:4\r\n\
             slave0:ip=10.0.0.2,port=6379,state=online,offset=7,lag=1\r\nslave1:ip=10.0.0.3,port=6379,state=online,offset=2,lag=47\r\n\
             slave2:ip=10.0.0.4,port=6379,state=wait_bgsave,offset=0,lag=0\r\nslave_repl_offset:9\r\n",
        );
        assert_eq!((told.server.as_str(), told.role.as_str(), told.replicas), ("Valkey 9.1.0", "master", 4));
        assert_eq!(told.replicas_behind, 2);
        assert_eq!(
            (told.memory_share(), told.snapshot_ok, told.append_ok, told.appends),
            (Some(0.9), false, true, true)
        );
        assert_eq!(Details::read("").memory_share(), None);
    }
}
