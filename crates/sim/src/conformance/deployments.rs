//! Takes a real cluster and real Sentinels through the same steps as the simulated ones, and compares their replies.

use std::collections::BTreeSet;
use std::rc::Rc;

use tokio::task::LocalSet;

use crate::redis::address::{HOST, ServerIndex, id_of, port_of};
use crate::redis::cluster_view::{Flavor, OpenSlot, slot_of};
use crate::redis::deployment::Deployment;
use crate::redis::deployment::cluster::{Cluster, MEMBERS};
use crate::redis::deployment::sentinels::{DATA_SERVERS, HELLO_CHANNEL, SENTINELS, Sentinels};
use crate::redis::net::Network;
use crate::redis::replication::WriteRefusal;
use crate::redis::sentinel_view::MASTER_NAME;
use lockgate_testkit::reply::frame_len;
use lockgate_testkit::{self as testkit, Reply, ServerKind, command, eventually, on_each_server};

/// The first master owns the slot of these keys, and the second gets it.
const TAG: &str = "{b}";
const SOURCE: ServerIndex = MEMBERS.start;
const TARGET: ServerIndex = SOURCE + 1;
const SOURCE_REPLICA: ServerIndex = SOURCE + 3;
const TARGET_REPLICA: ServerIndex = TARGET + 3;

/// The commands of one connection are separated by `;`. `@` stands for `TAG`, and `_` for a space in a script.
const SEQUENCES: [&str; 19] = [
    "GET @kept",
    "GET @moved",
    "GET @absent; GET @absent",
    "MGET @kept @kept2",
    "MGET @kept @moved",
    "MGET @moved @moved2",
    "MGET @moved @absent",
    "MGET @absent @absent",
    "MGET @kept {a}other",
    "EVAL return_1 1 @kept",
    "EVAL return_1 1 @absent",
    "EVAL return_1 2 @kept @moved",
    "EVAL return_1 2 @moved @moved2",
    "EVAL return_redis.call('EXISTS','@absent') 1 @kept",
    "EVAL return_redis.call('EXISTS','@absent') 1 @moved",
    "EVAL return_redis.call('EXISTS','@moved','@absent') 1 @moved",
    "MULTI; GET @kept; GET @moved; EXEC",
    "MULTI; GET @moved; GET @absent; EXEC",
    "WATCH @moved",
];

/// Those that a master gets which refuses writes.
const WRITES: [&str; 8] = [
    "SET {c}key 1",
    "DEL {c}key",
    "EVAL return_redis.call('SET',KEYS[1],1) 1 {c}key",
    "EVAL return_redis.call('DEL',KEYS[1]) 1 {c}key",
    "EVAL return_redis.pcall('GET',KEYS[1]) 1 {c}key",
    "EVAL #!lua\nreturn_1 0",
    "MULTI; DEL {c}key; EXEC",
    "MULTI; SET {c}key 1; EXEC",
];

/// The fields of `INFO replication` whose values are the same on both.
const ROLE_FIELDS: [&str; 5] = ["role", "master_host", "master_port", "master_link_status", "connected_slaves"];

fn network() -> Rc<Network> {
    Network::install(&Rc::new(LocalSet::new()), 0, 1 << 50)
}

fn commands(sequence: &str) -> Vec<Vec<u8>> {
    let word = |word: &str| word.replace('@', TAG).replace('_', " ");
    sequence.split("; ").map(|line| command(&line.split(' ').map(word).collect::<Vec<_>>())).collect()
}

fn ask_model(net: &Network, server: ServerIndex, sequence: &str) -> Vec<Reply> {
    net.with_server_at(server, |server| {
        let client = server.connect();
        let ask = |request: Vec<u8>| {
            server.receive(client, &request);
            Reply::parse(&server.take_output(client))
        };
        commands(sequence).into_iter().map(ask).collect()
    })
}

fn info_field(info: &str, name: &str) -> Option<String> {
    lockgate_upstream::info_field(info.as_bytes(), name).map(|value| value.escape_ascii().to_string())
}

/// The names in `INFO`, and those inside its first `slaveN` line.
fn info_names(info: &str) -> BTreeSet<&str> {
    let replica =
        info.lines().find_map(|line| line.strip_prefix("slave0:")).into_iter().flat_map(|line| line.split(','));
    info.lines().chain(replica).filter_map(|line| Some(line.split_once([':', '='])?.0)).collect()
}

/// A real cluster and a simulated one, whose servers are in the same order.
struct Clusters {
    real: testkit::Cluster,
    model: Cluster,
    /// Each real ID and port, with the simulated one.
    names: Vec<(String, String)>,
    slot: usize,
}

impl Clusters {
    fn start(kind: ServerKind) -> Clusters {
        // No server may be taken for failed on a busy machine.
        let options = ["--repl-diskless-sync-delay", "0", "--cluster-replica-validity-factor", "0"];
        let mut real =
            testkit::Cluster::with(kind, 3, true, &[&options[..], &["--cluster-node-timeout", "5000"]].concat());
        real.add_master();
        let model = Cluster::new(network(), if kind == ServerKind::Valkey91 { Flavor::Valkey } else { Flavor::Redis });
        let names = MEMBERS.enumerate().flat_map(|(at, server)| {
            let ports = [usize::from(real.servers[at].port()), port_of(server)].map(|port| format!(":{port}"));
            [(real.id(at), id_of(server)), ports.into()]
        });
        Clusters { names: names.collect(), real, model, slot: slot_of(TAG.as_bytes()) }
    }

    fn rename(&self, text: &str) -> String {
        self.names.iter().fold(text.to_owned(), |text, (real, model)| text.replace(real, model))
    }

    fn ask_real(&self, server: ServerIndex, sequence: &str) -> Vec<Reply> {
        let mut wire = self.real.servers[server - MEMBERS.start].wire();
        let ask = |request: Vec<u8>| {
            wire.send(&request);
            wire.reply()
        };
        commands(sequence).into_iter().map(ask).collect()
    }

    fn ask_both(&self, server: ServerIndex, sequence: &str) -> [Vec<Reply>; 2] {
        [self.ask_real(server, sequence), ask_model(&self.model.servers().net, server, sequence)]
    }

    /// A redirect must be the same, and another error must have the same code.
    fn compare(&self, state: &str, server: ServerIndex, sequence: &str) {
        let essence = |reply: Reply| match reply {
            Reply::Error(line) if line.starts_with("ERR") || line.contains(" script: ") => {
                Reply::Error(line.split(' ').next().unwrap_or_default().into())
            }
            Reply::Error(line) => Reply::Error(self.rename(&line)),
            reply => reply,
        };
        let [real, model] = self.ask_both(server, sequence).map(|all| all.into_iter().map(essence).collect::<Vec<_>>());
        assert_eq!(real, model, "{state}: server {server} was sent {sequence}");
    }

    /// Each line of `CLUSTER NODES` without its times, epoch and link.
    fn nodes(&self, server: ServerIndex) -> [BTreeSet<String>; 2] {
        self.ask_both(server, "CLUSTER NODES").map(|reply| {
            let essence = |line: &str| {
                let fields: Vec<&str> = line.split(' ').collect();
                let address = fields[1].split('@').next().unwrap_or_default();
                [&[fields[0], address], &fields[2..4], &fields[8..]].concat().join(" ")
            };
            self.rename(&reply[0].text()).lines().map(essence).collect()
        })
    }

    /// Waits until the real servers list what the simulated ones do, and compares their replies.
    fn compare_state(&self, state: &str) {
        let rng = &mut fastrand::Rng::with_seed(0);
        (0..100).for_each(|_| self.model.tick(rng));
        for server in MEMBERS {
            let agrees = || Some(self.nodes(server)).filter(|[real, model]| real == model);
            let [real, model] = testkit::poll_until(testkit::TIMEOUT, agrees).unwrap_or_else(|| self.nodes(server));
            assert_eq!(real, model, "{state}: CLUSTER NODES of server {server}");
        }
        for (server, sequence) in MEMBERS.flat_map(|server| SEQUENCES.map(|sequence| (server, sequence))) {
            self.compare(state, server, sequence);
            self.compare(state, server, &format!("ASKING; {sequence}"));
        }
    }

    fn compare_replication(&self, server: ServerIndex) {
        let infos = || self.ask_both(server, "INFO replication").map(|reply| self.rename(&reply[0].text()));
        let fields = |info: &String| ROLE_FIELDS.map(|name| info_field(info, name));
        let [real, model] = eventually(&format!("server {server} has the simulated one's role"), || {
            Some(infos()).filter(|[real, model]| fields(real) == fields(model))
        });
        assert!(info_names(&model).is_subset(&info_names(&real)), "{model}\n{real}");
    }

    /// The current and the previous replication ID, on the real and the simulated server.
    fn replication_ids(&self, server: ServerIndex) -> [[Option<String>; 2]; 2] {
        let script = "EVAL return_redis.call('INFO','replication') 0";
        let ids =
            |reply: Vec<Reply>| ["master_replid", "master_replid2"].map(|name| info_field(&reply[0].text(), name));
        self.ask_both(server, script).map(ids)
    }

    fn set_slot(&self, server: ServerIndex, state: &str, other: Option<ServerIndex>) {
        let id = other.map(|other| format!(" {}", self.real.id(other - MEMBERS.start))).unwrap_or_default();
        assert_eq!(self.ask_real(server, &format!("CLUSTER SETSLOT {} {state}{id}", self.slot))[0].text(), "OK");
    }

    fn open(&self, source: ServerIndex, target: ServerIndex) {
        self.set_slot(target, "IMPORTING", Some(source));
        self.model.set_open(target, self.slot, Some(OpenSlot::Importing(source)));
        self.set_slot(source, "MIGRATING", Some(target));
        self.model.set_open(source, self.slot, Some(OpenSlot::Migrating(target)));
    }

    fn migrate(&self, source: ServerIndex, target: ServerIndex, names: [&str; 2]) {
        let port = self.real.servers[target - MEMBERS.start].port();
        for name in names {
            assert_eq!(self.ask_real(source, &format!("MIGRATE {HOST} {port} @{name} 0 5000"))[0].text(), "OK");
            self.model.migrate_key(source, target, format!("{TAG}{name}").as_bytes());
        }
    }

    fn fail_over(&self, master: ServerIndex, replica: ServerIndex) {
        let before = self.replication_ids(master);
        eventually("the replica is promoted", || {
            // A request is ignored while an earlier one is under way, and that can time out.
            let _ = self.ask_real(replica, "CLUSTER FAILOVER");
            let is_master = || (self.ask_real(replica, "ROLE")[0].items()[0].text() == "master").then_some(());
            testkit::poll_until(std::time::Duration::from_secs(6), is_master)
        });
        self.model.promote(replica);
        for ([old_id, _], [id, previous_id]) in before.into_iter().zip(self.replication_ids(replica)) {
            assert!(old_id.is_some() && previous_id == old_id && id != old_id, "{id:?} {previous_id:?} {old_id:?}");
        }
    }

    fn compare_refusals(&self) {
        let master = self.model.master_of(b"{c}");
        for (setting, value, refusal) in
            [("maxmemory", 1, WriteRefusal::OutOfMemory), ("min-replicas-to-write", 2, WriteRefusal::NoReplicas)]
        {
            self.ask_real(master, &format!("CONFIG SET {setting} {value}"));
            self.model.servers().net.peek(master, |server| server.replication.refusal = Some(refusal));
            WRITES.iter().for_each(|sequence| self.compare(setting, master, sequence));
            self.ask_real(master, &format!("CONFIG SET {setting} 0"));
            self.model.servers().net.peek(master, |server| server.replication.refusal = None);
        }
    }
}

fn the_simulated_cluster_replies_like_a_real_one(kind: ServerKind) {
    let both = Clusters::start(kind);
    both.compare("filling", SOURCE, "SET @kept 1; SET @kept2 2; SET @moved 3; SET @moved2 4");
    both.compare_state("stable");
    both.compare_refusals();
    both.open(SOURCE, TARGET);
    both.migrate(SOURCE, TARGET, ["moved", "moved2"]);
    both.compare_state("moving");
    both.fail_over(SOURCE, SOURCE_REPLICA);
    both.compare_state("the source has failed over");
    MEMBERS.for_each(|server| both.compare_replication(server));
    both.open(SOURCE_REPLICA, TARGET);
    both.fail_over(TARGET, TARGET_REPLICA);
    both.compare_state("the target has failed over");
    both.open(SOURCE_REPLICA, TARGET_REPLICA);
    both.set_slot(SOURCE_REPLICA, "STABLE", None);
    both.model.set_open(SOURCE_REPLICA, both.slot, None);
    both.compare_state("abandoned by the source");
    both.open(SOURCE_REPLICA, TARGET_REPLICA);
    both.migrate(SOURCE_REPLICA, TARGET_REPLICA, ["kept", "kept2"]);
    [TARGET_REPLICA, SOURCE_REPLICA].into_iter().for_each(|server| both.set_slot(server, "NODE", Some(TARGET_REPLICA)));
    both.model.claim(TARGET - MEMBERS.start, both.slot);
    both.model.give_up(SOURCE_REPLICA, both.slot);
    both.compare_state("moved");
}

on_each_server!(the_simulated_cluster_replies_like_a_real_one: redis_88, valkey_91);

/// Asserts that `real` has each field of `model`, and the same value unless that names a server.
fn assert_has_fields(real: &Reply, model: &Reply) {
    for pair in model.items().chunks(2) {
        let name = pair[0].text();
        let value = real.maybe_field(&name).unwrap_or_else(|| panic!("{real:?} has no {name}"));
        assert!(["name", "port"].contains(&&name[..]) || value == pair[1], "{name} is {value:?}, not {:?}", pair[1]);
    }
}

fn the_simulated_sentinels_reply_like_real_ones(kind: ServerKind) {
    let real = testkit::SentinelDeployment::start(kind);
    let model = Sentinels::new(network());
    let net = &model.servers().net;
    let name = real.sentinels[0].field("name");
    let ask_both = |query: &str| {
        let real = real.sentinels[0].wire().run(&format!("SENTINEL {query} {name}"));
        (real, ask_model(net, SENTINELS.start, &format!("SENTINEL {query} {MASTER_NAME}")).remove(0))
    };
    let (address, model_address) = ask_both("GET-MASTER-ADDR-BY-NAME");
    assert_eq!(address.items(), [Reply::bulk(HOST), Reply::bulk(real.servers[0].port().to_string())]);
    assert_eq!(model_address.items(), [Reply::bulk(HOST), Reply::bulk(port_of(DATA_SERVERS.start).to_string())]);
    let is_healthy = |server: &Reply| !server.field("flags").text().contains(',');
    let (master, model_master) =
        eventually("the master is up", || Some(ask_both("MASTER")).filter(|both| is_healthy(&both.0)));
    assert_has_fields(&master, &model_master);
    for query in ["REPLICAS", "SENTINELS"] {
        let (list, model_list) =
            eventually("all are up", || Some(ask_both(query)).filter(|both| both.0.items().iter().all(is_healthy)));
        assert_eq!(list.items().len(), model_list.items().len());
        let is_promotable = |server: &&Reply| server.maybe_field("slave-priority") != Some(Reply::bulk("0"));
        assert_has_fields(
            list.items().iter().find(is_promotable).expect("one can be promoted"),
            &model_list.items()[0],
        );
    }

    // The hello on a replica, in which only the ports, the Sentinel's ID and the master's name may differ.
    let mut wire = real.servers[1].wire();
    wire.run(&format!("SUBSCRIBE {HELLO_CHANNEL}"));
    let replica = DATA_SERVERS.start + 1;
    let client = net.with_server_at(replica, |server| {
        let client = server.connect();
        server.receive(client, &command(&["SUBSCRIBE", HELLO_CHANNEL]));
        server.take_output(client);
        client
    });
    (0..100).for_each(|_| model.tick(&mut fastrand::Rng::with_seed(0)));
    let output = net.with_server_at(replica, |server| server.take_output(client));
    let model_hello = Reply::parse(&output[..frame_len(&output).expect("a Sentinel has said hello")]);
    let [hello, model_hello] = [wire.reply(), model_hello].map(|message| message.items()[2].text());
    let [fields, model_fields] = [&hello, &model_hello].map(|hello| hello.split(',').collect::<Vec<_>>());
    let shape = |fields: &[&str]| (fields.len(), fields[2].len(), [0, 3, 5, 7].map(|at| fields[at].to_owned()));
    assert_eq!(shape(&fields), shape(&model_fields));
    assert_eq!(fields[4..7], [&name, HOST, &real.servers[0].port().to_string()]);
    assert_eq!(model_fields[4..7], [MASTER_NAME, HOST, &port_of(DATA_SERVERS.start).to_string()]);

    for sequence in ["SET key 1", "EVAL return_redis.call('DEL',KEYS[1]) 1 key", "EVAL return_1 1 key"] {
        let code = |reply: &Reply| format!("{reply:?}").split(' ').next().map(str::to_owned);
        let mut wire = real.servers[1].wire();
        wire.send(&commands(sequence)[0]);
        assert_eq!(code(&wire.reply()), code(&ask_model(net, replica, sequence)[0]), "{sequence}");
    }
}

on_each_server!(the_simulated_sentinels_reply_like_real_ones: redis_88, valkey_91);
