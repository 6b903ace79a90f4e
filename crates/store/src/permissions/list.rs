//! Every ACL rule that Lockgate's commands and scripts need. `docs/deploy/permissions.md`, `lockgate check`, health and the tests take them from here.

use Need::{No, OnCluster, OnDemand, Optional, Required, WithReplicaWait};

/// How much a user needs a permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    Required,
    OnCluster,
    /// Required while `wait_replicas` is set.
    WithReplicaWait,
    /// Lockgate works around its lack, or refuses the calls that need it.
    Optional,
    /// It serves a feature that few deployments use, so its lack is not reported.
    OnDemand,
    No,
}

/// What decides whether a conditional permission is required.
#[derive(Debug, Clone, Copy, Default)]
pub struct Deployment {
    pub is_cluster: bool,
    pub waits_for_replicas: bool,
}

impl Need {
    pub fn is_required(self, deployment: Deployment) -> bool {
        match self {
            Required => true,
            OnCluster => deployment.is_cluster,
            WithReplicaWait => deployment.waits_for_replicas,
            Optional | OnDemand | No => false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    /// As `ACL SETUSER` takes it.
    pub text: &'static str,
    /// A valid command that needs the rule, in which `KEY` and `DB` are placeholders. It is never run. Empty if the rule is not tested, or if
    /// the probe's own commands test it.
    pub(super) test: &'static str,
    /// A recovery uses it, as the URL's user.
    pub is_for_recovery: bool,
}

/// Rules that serve one purpose.
#[derive(Debug)]
pub struct Permission {
    pub rules: &'static [Rule],
    /// The user in the upstream URL, as whom nodes, the HTTP API and the command line act.
    pub url_user: Need,
    /// A client's own upstream user, as whom its lock calls run.
    pub client_user: Need,
    pub purpose: &'static str,
    /// What happens without it.
    pub cost: &'static str,
}

const fn rule(text: &'static str, test: &'static str) -> Rule {
    Rule { text, test, is_for_recovery: false }
}

const fn recovery_rule(text: &'static str, test: &'static str) -> Rule {
    Rule { text, test, is_for_recovery: true }
}

pub(super) const OWN_KEYS: Rule = recovery_rule("~lockgate:*", "");
pub(super) const OWN_CHANNELS: Rule = rule("&lockgate:*", "");
pub(super) const EVAL: Rule = recovery_rule("+eval", "EVAL return 1 KEY");
pub(super) const SELECT: Rule = recovery_rule("+select", "SELECT DB");
pub(super) const PUBLISH: Rule = rule("+publish", "PUBLISH lockgate:test x");
pub(super) const SUBSCRIBE: Rule = rule("+subscribe", "SUBSCRIBE lockgate:test");
pub(super) const MULTI: Rule = rule("+multi", "MULTI");
pub(super) const EXEC: Rule = rule("+exec", "EXEC");
pub(super) const DISCARD: Rule = rule("+discard", "DISCARD");

pub const PERMISSIONS: &[Permission] = &[
    Permission {
        rules: &[
            OWN_KEYS,
            EVAL,
            rule("+evalsha", "EVALSHA 0000000000000000000000000000000000000000 1 KEY"),
            recovery_rule("+exists", "EXISTS KEY"),
            recovery_rule("+get", "GET KEY"),
            recovery_rule("+set", "SET KEY x XX"),
            recovery_rule("+del", "DEL KEY"),
            recovery_rule("+pexpire", "PEXPIRE KEY 1"),
            recovery_rule("+pttl", "PTTL KEY"),
        ],
        url_user: Required,
        client_user: Required,
        purpose: "taking, extending and releasing locks",
        cost: "lock calls fail, and SET NX is forwarded without a queue",
    },
    Permission {
        rules: &[
            recovery_rule("+hget", "HGET KEY x"),
            recovery_rule("+hset", "HSET KEY x x"),
            recovery_rule("+hdel", "HDEL KEY x"),
            recovery_rule("+hgetall", "HGETALL KEY"),
        ],
        url_user: Required,
        client_user: Required,
        purpose: "queues, the list of nodes and detected locks",
        cost: "waiters lose their order, and locks are unprotected against a failover",
    },
    Permission {
        rules: &[
            recovery_rule("+type", "TYPE KEY"),
            recovery_rule("+strlen", "STRLEN KEY"),
            rule("+hlen", "HLEN KEY"),
            rule("+hexists", "HEXISTS KEY x"),
            rule("+hrandfield", "HRANDFIELD KEY 1"),
            recovery_rule("+zcard", "ZCARD KEY"),
            rule("+zscore", "ZSCORE KEY x"),
            recovery_rule("+zrange", "ZRANGE KEY 0 0"),
        ],
        url_user: Required,
        client_user: Required,
        purpose: "reading the locks that libraries take with scripts",
        cost: "such locks are neither detected nor queued, and lists fail",
    },
    Permission {
        rules: &[rule("+getrange", "GETRANGE KEY 0 0")],
        url_user: Required,
        client_user: Required,
        purpose: "reading the start of a value",
        cost: "lists, exports and LOCK.GUARD fail, and a library's release can go unnoticed",
    },
    Permission {
        rules: &[rule("+scan", "SCAN 0")],
        url_user: Required,
        client_user: Optional,
        purpose: "finding locks and queues",
        cost: "lists, exports and cleanup fail",
    },
    Permission {
        rules: &[rule("+@connection", "PING"), SELECT],
        url_user: Required,
        client_user: No,
        purpose: "setting up and checking links",
        cost: "the node is not ready, or cannot serve locks in other databases",
    },
    Permission {
        rules: &[recovery_rule("+info", "INFO")],
        url_user: Required,
        client_user: No,
        purpose: "noticing a failover or a restart",
        cost: "locks are unprotected against a failover, cleanup does not run, lost links are not killed, and health lacks data",
    },
    Permission {
        rules: &[OWN_CHANNELS, PUBLISH, SUBSCRIBE],
        url_user: Required,
        client_user: No,
        purpose: "messages between nodes, and events",
        cost: "nodes poll Redis to recover locks together, queue commands cover only local waiters, and there are no events, no \
               cleanup and no deadlock detection across nodes",
    },
    Permission {
        rules: &[
            rule("+cluster|nodes", "CLUSTER NODES"),
            rule("+cluster|slots", "CLUSTER SLOTS"),
            rule("+cluster|info", "CLUSTER INFO"),
        ],
        url_user: OnCluster,
        client_user: No,
        purpose: "finding the masters and their state",
        cost: "the node cannot follow the cluster, or does not report that it is down",
    },
    Permission {
        rules: &[recovery_rule("+asking", "ASKING")],
        url_user: OnCluster,
        client_user: OnCluster,
        purpose: "following a key whose slot is moving",
        cost: "calls on that key fail until the slot has moved",
    },
    Permission {
        rules: &[rule("+append", "APPEND KEY x"), rule("+wait", "WAIT 0 1")],
        url_user: WithReplicaWait,
        client_user: No,
        purpose: "waiting until replicas have a grant",
        cost: "no lock is granted",
    },
    Permission {
        rules: &[rule("+time", "TIME")],
        url_user: Optional,
        client_user: Required,
        purpose: "fences and the order of waiters",
        cost: "the nodes' clocks are used if the URL's user lacks it, except on a quorum; otherwise lock calls fail",
    },
    Permission {
        rules: &[recovery_rule("+zadd", "ZADD KEY XX 0 x"), recovery_rule("+zrem", "ZREM KEY x")],
        url_user: Required,
        client_user: Optional,
        purpose: "shared and counted locks, and restoring a library's sorted set",
        cost: "calls on such locks fail, and that library's locks are unprotected",
    },
    Permission {
        rules: &[MULTI, EXEC, DISCARD],
        url_user: Optional,
        client_user: Optional,
        purpose: "LOCK.GUARD, and on Redis 6.2 lock calls and the test of these permissions",
        cost: "LOCK.GUARD fails; on Redis 6.2, a lock call takes three round trips and counts two errors, and permissions are not tested",
    },
    Permission {
        rules: &[rule("+info", "")],
        url_user: No,
        client_user: Optional,
        purpose: "identifying the master on a new link, and in a script that finds data lost",
        cost: "each new link adds a denial to the ACL LOG, and a master that was a replica for a moment can grant a held lock",
    },
    Permission {
        rules: &[rule("+cluster|info", "")],
        url_user: No,
        client_user: Optional,
        purpose: "noticing in a script that a cluster's slot has been on another master",
        cost: "that is noticed only at the next poll of the cluster",
    },
    Permission {
        rules: &[
            rule("+cluster|slots", ""),
            rule("+cluster|nodes", ""),
            rule("+cluster|shards", ""),
            rule("+command", ""),
            rule("+readonly", ""),
        ],
        url_user: No,
        client_user: Optional,
        purpose: "a client in cluster mode, with any upstream",
        cost: "it cannot find the nodes or the keys of its commands",
    },
    Permission {
        rules: &[rule("+watch", "")],
        url_user: No,
        client_user: Optional,
        purpose: "LOCK.GUARD",
        cost: "LOCK.GUARD fails",
    },
    Permission {
        rules: &[rule("+client|tracking", "CLIENT TRACKING OFF"), rule("+mget", "MGET KEY")],
        url_user: Optional,
        client_user: No,
        purpose: "noticing changes that bypass Lockgate",
        cost: "locks with waiters are polled, or held locks are read one by one",
    },
    Permission {
        rules: &[rule("+incr", ""), rule("+mget", "")],
        url_user: OnDemand,
        client_user: OnDemand,
        purpose: "numbering and reading a library's locks without a script",
        cost: "those locks cost Redis more",
    },
    Permission {
        rules: &[rule("+hpexpiretime", ""), rule("+hpttl", ""), rule("+hpexpireat", "")],
        url_user: OnDemand,
        client_user: OnDemand,
        purpose: "restoring a library's hash whose fields expire, from Redis 7.4 and Valkey 9 on",
        cost: "it is restored without those expiries",
    },
    Permission {
        rules: &[rule("&__sentinel__:hello", "")],
        url_user: OnDemand,
        client_user: No,
        purpose: "hearing of a failover through the Redis servers, while most Sentinels cannot be reached",
        cost: "the node follows a planned failover only when another server has followed it",
    },
    Permission {
        rules: &[
            rule("+client|id", "CLIENT ID"),
            rule("+client|list", "CLIENT LIST"),
            rule("+client|kill", "CLIENT KILL ID 0"),
        ],
        url_user: Optional,
        client_user: No,
        purpose: "killing lost links",
        cost: "an abandoned call can take a lock much later",
    },
    Permission {
        rules: &[rule("+command", "COMMAND"), rule("+config|get", "CONFIG GET databases")],
        url_user: Optional,
        client_user: No,
        purpose: "learning the server's commands and limits",
        cost: "the defaults of Redis are assumed",
    },
    Permission {
        rules: &[rule("+reset", "")],
        url_user: Optional,
        client_user: Optional,
        purpose: "reusing links on Redis 6.2",
        cost: "a link that was used for a subscription is closed",
    },
    Permission {
        rules: &[rule("+slowlog|get", "SLOWLOG GET 1")],
        url_user: Optional,
        client_user: No,
        purpose: "counting slow commands",
        cost: "health does not report them",
    },
    Permission {
        rules: &[rule("+pubsub|numsub", ""), rule("+pubsub|numpat", ""), rule("+publish", "")],
        url_user: No,
        client_user: Optional,
        purpose: "waking the waiters of Redisson and Spring, on the library's channels",
        cost: "those waiters are not ordered",
    },
    Permission {
        rules: &[rule("+pubsub|shardnumsub", ""), rule("+spublish", "")],
        url_user: No,
        client_user: OnDemand,
        purpose: "waking the waiters of Redisson in cluster mode",
        cost: "those waiters are not ordered",
    },
    Permission {
        rules: &[rule("+lrange", ""), rule("~redisson_lock_queue:*", ""), rule("&redisson_*", "")],
        url_user: OnDemand,
        client_user: OnDemand,
        purpose: "waking Redisson's waiters after a forced release",
        cost: "they wake when the lease would have ended",
    },
    Permission {
        rules: &[
            rule("+llen", ""),
            rule("+lrange", ""),
            rule("+rpush", ""),
            rule("+scard", ""),
            rule("+smembers", ""),
            rule("+sadd", ""),
        ],
        url_user: OnDemand,
        client_user: OnDemand,
        purpose: "copying a library's lists and sets between the masters of a quorum",
        cost: "commands on such keys fail",
    },
    Permission {
        rules: &[rule("+publish", ""), rule("&lockgate:wait", "")],
        url_user: No,
        client_user: OnDemand,
        purpose: "a client's own WAIT",
        cost: "it may not cover the client's earlier writes",
    },
    Permission {
        rules: &[rule("+acl|dryrun", "")],
        url_user: OnDemand,
        client_user: No,
        purpose: "refusing a denied SET NX during CLIENT PAUSE, if the client may not run MULTI",
        cost: "it is refused when the pause ends",
    },
    Permission {
        rules: &[rule("+acl|setuser", ""), rule("+acl|deluser", "")],
        url_user: OnDemand,
        client_user: No,
        purpose: "mirroring Lockgate's own users",
        cost: "a restricted user's scripts are refused unless they visibly keep to their KEYS",
    },
];
