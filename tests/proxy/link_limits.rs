//! As many clients get a dedicated link as the upstream's `maxclients` allows. At any limit, logins, locks and `status` go on working.

mod reserved_connections;

use lockgate_testkit::{Cluster, Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, Wire, eventually};
use std::process::Command;

const FULL: &str = "ERR max number of clients reached";
const MAXCLIENTS: usize = 200;
const SMALL_SERVER: [&str; 2] = ["--maxclients", "200"];
/// What is left of `MAXCLIENTS` after the reserve of 20, and the links that the nodes and the test have anyway.
const FOR_CLIENTS: std::ops::RangeInclusive<usize> = 150..=180;
const CONFIG: &str = "workers = 2\n";

fn blocked_clients(direct: &mut Wire) -> usize {
    let info = direct.run("INFO clients").text();
    info.lines().find_map(|line| line.strip_prefix("blocked_clients:")).unwrap().parse().unwrap()
}

/// Even the shortest read timeout would add up to seconds for this many clients.
fn has_input(client: &Wire) -> bool {
    let socket = client.writer();
    socket.set_nonblocking(true).unwrap();
    let has_input = matches!(socket.peek(&mut [0]), Ok(1..));
    socket.set_nonblocking(false).unwrap();
    has_input
}

/// Sends `BLPOP` from `count` clients at once. Returns those that block; the others must be refused with `error`.
fn block_at_once(direct: &mut Wire, connect: impl Fn(usize) -> Wire, count: usize, error: &str) -> Vec<Wire> {
    let mut clients = Vec::from_iter((0..count).map(connect));
    clients.iter_mut().for_each(|client| client.ask_line("BLPOP {a}jobs 0"));
    eventually("each client blocks or is refused", || {
        if blocked_clients(direct) < clients.len() {
            clients.retain_mut(|client| {
                let reply = has_input(client).then(|| client.reply());
                reply.inspect(|reply| assert!(reply.is_error(error), "{reply:?}")).is_none()
            });
        }
        (blocked_clients(direct) == clients.len()).then_some(())
    });
    clients
}

fn serve_blocked(pusher: &mut Wire, clients: &mut [Wire]) {
    pusher.run(&format!("RPUSH {{a}}jobs{}", " job".repeat(clients.len()))).int();
    clients.iter_mut().for_each(|client| assert_eq!(client.reply().items()[1], Reply::bulk("job")));
}

fn assert_own_work_goes_on(node: &Lockgate) {
    node.await_log("a client gets no dedicated link");
    let mut wire = node.wire3();
    let fence = wire.acquires("{a}job", "ann");
    assert_eq!(wire.run(&format!("LOCK.GUARD {{a}}job {fence} SET {{a}}result 1")).text(), "OK");
    wire.releases("{a}job", "ann");
    assert_eq!(wire.run("SET lock:{a} token NX PX 60000").text(), "OK");
    assert_eq!(wire.run("DEL lock:{a}"), Reply::Int(1));
    let mut status = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    let status = status.args(["status", "--connect", &format!("redis://{}", node.addr())]).output().unwrap();
    assert!(status.status.success(), "{status:?}");
    assert!(!node.output().contains("the upstream is down"), "{}", node.output());
}

#[test]
fn more_than_a_thousand_clients_can_block_as_on_redis() {
    use nix::sys::resource::{Resource::RLIMIT_NOFILE, getrlimit, setrlimit};
    let (_, hard) = getrlimit(RLIMIT_NOFILE).unwrap();
    setrlimit(RLIMIT_NOFILE, hard, hard).unwrap();
    let server = RedisServer::start();
    let node = Lockgate::for_server(&server);
    for connect in [&|| server.wire(), &|| node.wire()] as [&dyn Fn() -> Wire; 2] {
        let mut blocked = block_at_once(&mut server.side_wire(), |_| connect(), 1200, "no error is expected");
        let mut other = connect();
        assert_eq!(other.run("MULTI").text(), "OK");
        assert_eq!(other.run("EXEC").items(), []);
        assert_eq!(other.run("SUBSCRIBE news").items()[2], Reply::Int(1));
        serve_blocked(&mut connect(), &mut blocked);
    }
}

#[test]
fn two_nodes_together_leave_a_reserve_of_maxclients() {
    let server = RedisServer::start_with(
        ServerKind::Redis70,
        &[&SMALL_SERVER[..], &["--rename-command", "CONFIG", ""]].concat(),
    );
    let nodes = [(); 2].map(|()| Lockgate::for_server_with(&server, CONFIG));
    let mut direct = server.side_wire();
    let mut blocked = block_at_once(&mut direct, |number| nodes[number % 2].wire(), 2 * MAXCLIENTS, FULL);
    assert!(FOR_CLIENTS.contains(&blocked.len()), "{}", blocked.len());
    nodes.iter().for_each(assert_own_work_goes_on);
    assert_eq!(Lockgate::for_server(&server).wire().run("LOCK.RELEASE none ann"), Reply::Int(-1), "a new node");

    serve_blocked(&mut nodes[0].wire(), &mut blocked);
    eventually("the links are free again", || {
        let again = block_at_once(&mut direct, |_| nodes[1].wire(), 100, FULL).len();
        eventually("they have left", || (blocked_clients(&mut direct) == 0).then_some(()));
        (again == 100).then_some(())
    });
}

/// A login and a subscription each leave an idle link behind, which the next client could keep.
#[test]
fn clients_that_come_one_by_one_do_not_get_the_reserve_either() {
    for lines in [&["SUBSCRIBE news"][..], &["SELECT 1", "MULTI"], &["AUTH app pw", "WATCH k"]] {
        let server = RedisServer::start_with(ServerKind::Redis70, &SMALL_SERVER);
        server.wire().run("ACL SETUSER app on >pw ~* +@all");
        let node = Lockgate::for_server_with(&server, CONFIG);
        let (last, earlier) = lines.split_last().unwrap();
        let admit = |_| {
            let mut client = node.wire();
            earlier.iter().for_each(|line| assert_eq!(client.run(line).text(), "OK", "{line}"));
            if !client.run(last).is_error(FULL) {
                return Some(client);
            }
            assert_eq!(client.read_until_closed(TIMEOUT), Ok(Vec::new()), "as on a full Redis");
            None
        };
        let admitted = Vec::from_iter((0..MAXCLIENTS + 20).filter_map(admit));
        assert!(FOR_CLIENTS.contains(&admitted.len()), "{last}: {}", admitted.len());
        assert_own_work_goes_on(&node);
    }
}

#[test]
fn each_master_of_a_cluster_has_its_own_limit() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &SMALL_SERVER);
    let node = cluster.lockgate_with(CONFIG);
    let full = cluster.master_of("a");
    let other_key = cluster.key_on(1 - full, "other");
    let mut blocked = block_at_once(&mut cluster.servers[full].side_wire(), |_| node.wire(), MAXCLIENTS + 20, FULL);
    assert!(FOR_CLIENTS.contains(&blocked.len()), "{}", blocked.len());
    assert_own_work_goes_on(&node);
    for line in ["WATCH {a}k", "SSUBSCRIBE {a}news"] {
        let mut admitted = Vec::new();
        while admitted.len() < MAXCLIENTS - blocked.len() {
            let mut client = node.wire();
            if client.run(line).is_error(FULL) {
                break;
            }
            admitted.push(client);
        }
        assert!(FOR_CLIENTS.contains(&(blocked.len() + admitted.len())), "{line}: {}", admitted.len());
    }
    assert_eq!(node.wire().run(&format!("BLPOP {other_key} 0.01")), Reply::Nil);
    serve_blocked(&mut node.wire(), &mut blocked);
}

#[test]
fn links_leave_a_reserve_of_the_open_files() {
    let server = RedisServer::start();
    let node = Lockgate::for_server_with(&server, CONFIG);
    let limited = Command::new("prlimit").args([&format!("--pid={}", node.pid()), "--nofile=400:400"]).status();
    assert!(limited.unwrap().success());
    let mut blocked = block_at_once(&mut server.side_wire(), |_| node.wire(), 250, FULL);
    assert!((70..180).contains(&blocked.len()), "{}", blocked.len());
    node.await_log("open files, and the rest is reserved");
    assert_own_work_goes_on(&node);
    serve_blocked(&mut node.wire(), &mut blocked);
}

#[test]
fn the_limit_of_the_setting_stops_only_clients_that_keep_a_link() {
    let server = RedisServer::start();
    let node = Lockgate::for_server_with(&server, "links.own_max = 5");
    let mut blocked = block_at_once(&mut server.side_wire(), |_| node.wire(), 8, "UNAVAILABLE all 5 dedicated");
    assert_eq!(blocked.len(), 5);
    assert_own_work_goes_on(&node);
    assert_eq!(node.wire().run("SELECT 9").text(), "OK");
    serve_blocked(&mut node.wire(), &mut blocked);
}
