//! How client libraries differ in what they make of the topology.

/// The kind of a connection's library, from `CLIENT SETINFO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TopologyReader {
    #[default]
    Unnamed,
    Other,
    /// Lettuce tells nodes apart by their addresses as text, and its older versions subscribe to the pattern `*` on a Sentinel.
    Lettuce,
    /// In Sentinel mode, the library uses a replica only if that calls itself one.
    ChecksRole,
    /// redis-py reads a push only when it waits for a reply, which can be long after it was sent. Its cluster client asks only the nodes
    /// of its last map for a new one, or the node that a push names.
    RedisPy,
    /// go-redis reads the slot map again after `MOVED` or `READONLY`, and otherwise once a minute.
    GoRedis,
    /// rueidis and its fork valkey-go take any server that has a slot map for a cluster. They also check roles.
    Rueidis,
}

impl TopologyReader {
    /// `name` is the value of `LIB-NAME`.
    pub fn of_library(name: &[u8]) -> Self {
        let starts_with = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()));
        match name {
            _ if starts_with(&["Lettuce"]) => TopologyReader::Lettuce,
            _ if starts_with(&["go-redis"]) => TopologyReader::GoRedis,
            _ if starts_with(&["redis-py", "valkey-py"]) => TopologyReader::RedisPy,
            _ if starts_with(&["rueidis", "valkey("]) || name == b"valkey" => TopologyReader::Rueidis,
            _ if starts_with(&["ioredis", "iovalkey", "redis-rs", "predis", "redis-client", "redis-rb"]) => {
                TopologyReader::ChecksRole
            }
            _ => TopologyReader::Other,
        }
    }

    /// Whether the reply to this `INFO` or `ROLE` has to show one master among the nodes. Every other client is told that its node is the
    /// master, because some refuse to write to a replica even if they know no other server. `has_replica_readers` says that a Sentinel
    /// client has asked for the replicas.
    pub fn needs_single_master(self, argv: &[&[u8]], client_name: &[u8], has_replica_readers: bool) -> bool {
        match self {
            TopologyReader::Lettuce => true,
            TopologyReader::ChecksRole | TopologyReader::Rueidis => has_replica_readers,
            // Redisson's replicated mode would keep changing between two masters. It names no library, and only it asks in capitals.
            TopologyReader::Unnamed if argv == [&b"INFO"[..], b"REPLICATION"] => true,
            // Older versions of StackExchange.Redis show themselves only in the connection's name.
            TopologyReader::Unnamed => has_replica_readers && memchr::memmem::find(client_name, b"SE.Redis").is_none(),
            _ => false,
        }
    }
}
