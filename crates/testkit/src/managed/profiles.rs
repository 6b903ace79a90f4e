//! The documented restrictions of each managed service. No I/O.

use lockgate_upstream::cluster::slot::Slot;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topology {
    OneServer,
    /// One endpoint that looks like one server, but refuses a script or transaction with keys of several slots.
    Sharded,
    Cluster,
    /// No imitation.
    Kvrocks,
}

#[derive(Clone, Copy, Debug)]
pub struct Profile {
    pub name: &'static str,
    pub topology: Topology,
    /// Commands and `command|subcommand` pairs that do not exist, besides the administrative ones.
    unknown_commands: &'static str,
    /// ACL rules for the default user, which also apply inside scripts.
    pub(super) acl_rules: &'static str,
    needs_script_keys: bool,
    /// The codes of the health reasons that a node with the default configuration reports at once.
    pub reasons: &'static [&'static str],
}

/// No service has these.
const ADMINISTRATIVE_COMMANDS: &str = "acl|setuser acl|deluser acl|load acl|save bgrewriteaof bgsave config debug migrate module psync \
    replicaof save shutdown slaveof sync";
const CROSS_SLOT_ERROR: &str = "CROSSSLOT Keys in request don't hash to the same slot";

const PLAIN: Profile = Profile {
    name: "",
    topology: Topology::OneServer,
    unknown_commands: "",
    acl_rules: "",
    needs_script_keys: false,
    reasons: &[],
};

impl Profile {
    pub const ELASTICACHE: Profile = Profile { name: "ElastiCache, Azure Cache for Redis", ..PLAIN };
    pub const MEMORYDB: Profile =
        Profile { name: "MemoryDB, ElastiCache in cluster mode", topology: Topology::Cluster, ..PLAIN };
    pub const SERVERLESS: Profile = Profile {
        name: "ElastiCache Serverless",
        topology: Topology::Cluster,
        unknown_commands: "acl|log client|caching client|getredir client|id client|info client|kill client|list client|no-evict \
            client|pause client|tracking client|trackinginfo client|unblock fcall fcall_ro function keys lastsave latency memory monitor \
            move object psubscribe punsubscribe reset role slowlog swapdb wait",
        needs_script_keys: true,
        reasons: &["no_tracking"],
        ..PLAIN
    };
    pub const MEMORYSTORE: Profile = Profile {
        name: "Memorystore for Redis",
        unknown_commands: "acl client cluster lastsave object",
        reasons: &["no_tracking"],
        ..PLAIN
    };
    pub const ENTERPRISE: Profile = Profile {
        name: "Redis Cloud and Enterprise, Azure Managed Redis",
        topology: Topology::Sharded,
        unknown_commands: "client|pause cluster move reset role swapdb",
        reasons: &["sharded_endpoint"],
        ..PLAIN
    };
    pub const RESP2_ONLY: Profile = Profile {
        name: "Redis Enterprise without RESP3",
        unknown_commands: "client|pause client|tracking cluster hello move reset role swapdb",
        reasons: &["sharded_endpoint", "no_resp3", "no_tracking"],
        ..Profile::ENTERPRISE
    };
    pub const NO_TIME: Profile =
        Profile { name: "a server that denies TIME", acl_rules: "-time", reasons: &["no_script_time"], ..PLAIN };
    const KVROCKS: Profile = Profile {
        name: "Kvrocks",
        topology: Topology::Kvrocks,
        reasons: &["no_resp3", "no_tracking", "no_run_id"],
        ..PLAIN
    };

    /// Every imitation, or Kvrocks alone if `LOCKGATE_KVROCKS` is set.
    pub fn selected() -> Vec<Profile> {
        if std::env::var_os("LOCKGATE_KVROCKS").is_some() {
            return vec![Self::KVROCKS];
        }
        Self::imitated()
    }

    pub fn imitated() -> Vec<Profile> {
        vec![
            Self::ELASTICACHE,
            Self::MEMORYDB,
            Self::SERVERLESS,
            Self::MEMORYSTORE,
            Self::ENTERPRISE,
            Self::RESP2_ONLY,
            Self::NO_TIME,
        ]
    }

    pub fn has_command(&self, name: &str) -> bool {
        !ADMINISTRATIVE_COMMANDS.split(' ').chain(self.unknown_commands.split(' ')).any(|unknown| unknown == name)
    }
}

/// Decides about the requests of one connection.
pub(super) struct RequestFilter {
    profile: Profile,
    /// The keys of the open transaction.
    transaction_keys: Option<Vec<Vec<u8>>>,
}

impl RequestFilter {
    pub fn new(profile: Profile) -> Self {
        RequestFilter { profile, transaction_keys: None }
    }

    /// The error with which the service refuses `args`, if it does.
    pub fn refusal(&mut self, args: &[Vec<u8>]) -> Option<String> {
        let word = |at: usize| args.get(at).map(|arg| String::from_utf8_lossy(arg).to_lowercase()).unwrap_or_default();
        let name = word(0);
        if let Some(unknown) =
            [name.clone(), format!("{name}|{}", word(1))].iter().find(|name| !self.profile.has_command(name))
        {
            return Some(format!("ERR unknown command '{unknown}'"));
        }
        let is_script = name.starts_with("eval") || name.starts_with("fcall");
        let mut keys = match &*name {
            _ if is_script => args.iter().skip(3).take(word(2).parse().unwrap_or(0)).cloned().collect(),
            "watch" | "rename" => args[1..].to_vec(),
            "get" | "set" | "del" | "incr" | "pttl" | "pexpire" | "append" | "hget" | "hset" | "hgetall" => {
                args.iter().skip(1).take(1).cloned().collect()
            }
            _ => Vec::new(),
        };
        if is_script && keys.is_empty() && self.profile.needs_script_keys {
            return Some("ERR Lua scripts without any input keys are not supported".to_owned());
        }
        match (&*name, &mut self.transaction_keys) {
            ("multi", open) => *open = Some(Vec::new()),
            ("exec" | "discard", open) => *open = None,
            (_, Some(earlier)) => {
                earlier.append(&mut keys);
                keys.clone_from(earlier);
            }
            (_, None) => {}
        }
        let is_cross_slot = keys.windows(2).any(|pair| Slot::for_key(&pair[0]) != Slot::for_key(&pair[1]));
        (is_cross_slot && self.profile.topology == Topology::Sharded).then(|| CROSS_SLOT_ERROR.to_owned())
    }
}
