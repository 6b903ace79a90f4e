//! A relay that gives a server the commands of newer ones, as their command files describe them.
//!
//! | Command | From |
//! |---|---|
//! | `XREADGROUP` with a key specification that is `incomplete` | Redis 8.8.2 |
//! | `HIMPORT PREPARE`, `SET` and `DISCARD` | Redis 8.10 |
//! | `EXEC` with `IFEQ`, `NX` and `XX` | Valkey 9.2 |
//! | `LOOKUP [argument…] key`, a `GET` whose key no specification finds | no server |
//! | `LARGESTSHARD`, a `DBSIZE` with the tips `all_shards` and `agg_max` | no server |
//! | `COUNTKEYS key…`, an `EXISTS` with the tips `multi_shard` and `agg_sum` | no server |

mod command_table;
mod filter;

use std::sync::Arc;

use self::filter::NewerCommands;
use crate::relay::Relay;
use crate::{Cluster, RedisServer, eventually};

pub struct NewerServer {
    pub relay: Relay,
}

impl NewerServer {
    pub fn start(server: &RedisServer) -> Self {
        let table = Arc::new(command_table::extend(&server.side_wire().call(&["COMMAND"])));
        let addr = server.addr();
        Self { relay: Relay::with_filter(&[addr], move || NewerCommands::new(addr, table.clone())) }
    }

    /// Starts one for each server of `cluster`, which announces it as its own address. Also returns the upstream URL.
    pub fn for_cluster(cluster: &Cluster) -> (Vec<Self>, String) {
        let relays: Vec<Self> = cluster.servers.iter().map(Self::start).collect();
        for (server, newer) in cluster.servers.iter().zip(&relays) {
            let line = format!("CONFIG SET cluster-announce-port {}", newer.relay.addr().port());
            assert_eq!(server.side_wire().run(&line).text(), "OK");
        }
        let addresses: Vec<String> = relays.iter().map(|newer| newer.relay.addr().to_string()).collect();
        for server in &cluster.servers {
            eventually("each server names the relays", || {
                let nodes = server.side_wire().run("CLUSTER NODES").text();
                addresses.iter().all(|address| nodes.contains(&format!("{address}@"))).then_some(())
            });
        }
        (relays, format!("redis-cluster://{}", addresses.join(",")))
    }
}
