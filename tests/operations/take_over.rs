//! A new process takes over a node under load, including its sockets, queue positions, audit log, and clients that asked for maintenance
//! notifications.

use lockgate_testkit::program::Program;
use lockgate_testkit::{Circle, Lockgate, PATIENCE, RedisServer, Reply, Wire, eventually, tools};
use nix::fcntl::{FcntlArg, fcntl};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsRawFd;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// Starts a process that takes over from `old`, and waits until `old` has exited successfully.
fn successor(old: &mut Lockgate, server: &RedisServer, config: &str) -> Lockgate {
    let new = begins(old, server, config);
    assert!(old.exit().success(), "{}", old.wrote());
    new
}

fn begins(old: &Lockgate, server: &RedisServer, config: &str) -> Lockgate {
    Lockgate::serve_at(&old.addr().to_string(), &["--upstream", &server.url(), "--take-over"], Some(config))
}

/// Returns how often each kind of node is replaced. The documented guarantee is checked with `ROLLS=10`.
fn rolls() -> usize {
    std::env::var("ROLLS").map_or(2, |rolls| rolls.parse().expect("ROLLS is a number"))
}

/// Repeatedly connects, sends `PING` and disconnects. Returns the number of connections.
fn come_and_go(addr: SocketAddr, is_over: &AtomicBool) -> usize {
    let mut came = 0;
    while !is_over.load(Ordering::Relaxed) {
        let mut client = Wire::connect(addr);
        assert_eq!(client.run("PING"), Reply::Simple("PONG".into()), "after {came} connections");
        came += 1;
    }
    came
}

#[test]
fn no_connection_is_refused_while_one_process_follows_another() {
    let server = RedisServer::start();
    // With no running process to take over from, it starts normally.
    let mut node = Lockgate::serve(&["--upstream", &server.url(), "--take-over"], None);
    let addr = node.addr();
    let is_over = &AtomicBool::new(false);
    thread::scope(|scope| {
        let comers: Vec<_> = (0..3).map(|_| scope.spawn(move || come_and_go(addr, is_over))).collect();
        for _ in 0..rolls() {
            node = successor(&mut node, &server, "");
        }
        is_over.store(true, Ordering::Relaxed);
        for comer in comers {
            assert!(comer.join().expect("nobody was refused") > 0);
        }
    });
}

#[test]
fn client_libraries_do_not_notice_that_both_nodes_are_replaced_in_turn() {
    let server = RedisServer::start();
    let mut nodes = [Lockgate::before(&server), Lockgate::before(&server)];
    let ports = nodes.each_ref().map(|node| node.port().to_string());
    let programs = [
        Program::python("roll.py", &[&ports[0], "py2", "2"]),
        Program::python("roll.py", &[&ports[1], "py3", "3"]),
        Program::node("roll.mjs", &[&ports[0], "ioredis", "ioredis6"]),
        Program::node("roll.mjs", &[&ports[1], "node-redis", "redis"]),
    ];
    programs.iter().for_each(Program::goes_on);
    for _ in 0..rolls() {
        for node in &mut nodes {
            *node = successor(node, &server, "");
            programs.iter().for_each(Program::goes_on);
        }
    }
    let steps = programs.map(|program| program.ends_well().split(' ').nth(4).unwrap().parse::<i64>().unwrap());
    let [own @ .., polled] = steps;
    let own: i64 = own.iter().sum();
    for (counter, steps) in [("count:own", own), ("count:polled", polled), ("count:library", own + polled)] {
        assert_eq!(server.wire().run(&format!("GET {counter}")).text(), steps.to_string(), "{counter}");
    }
}

/// Opens a connection with maintenance notifications, and returns it with the ID of the node that serves it.
fn asks_for_notices(addr: SocketAddr) -> (Wire, String) {
    let mut client = Wire::connect(addr);
    client.run("HELLO 3");
    client.run("CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type external-ip");
    let told = client.run("INFO lockgate").text();
    let node = told.lines().find_map(|line| line.strip_prefix("lockgate_node:")).expect("it has a name").to_owned();
    (client, node)
}

/// When notified, node-redis switches to a new connection and ignores notifications on that one meanwhile.
#[test]
fn who_moves_at_once_meets_the_next_process_and_not_the_same_again() {
    let server = RedisServer::start();
    let config = "workers = 8\n";
    let mut node = Lockgate::serve(&["--upstream", &server.url()], Some(config));
    for _ in 0..rolls() * 2 {
        let addr = node.addr();
        let clients: Vec<_> = (0..16).map(|_| asks_for_notices(addr)).collect();
        thread::scope(|scope| {
            let moved: Vec<_> = clients
                .into_iter()
                .map(|(mut client, old)| {
                    scope.spawn(move || {
                        assert!(matches!(client.reply(), Reply::Push(parts) if parts[0].text() == "MOVING"));
                        (old, asks_for_notices(addr).1)
                    })
                })
                .collect();
            node = successor(&mut node, &server, config);
            for client in moved {
                let (old, new) = client.join().expect("it was told");
                assert_ne!(old, new, "it came back to the process that had sent it away");
            }
        });
    }
}

#[test]
fn whoever_waits_finds_his_place_in_the_next_process() {
    let server = RedisServer::start();
    let mut old = Lockgate::before_with(&server, "[nodes]\nid = 'north'\n");
    let mut ann = server.wire();
    let fence = old.wire().run("LOCK.ACQUIRE orders:1 ann TTL 60000").int();
    let waits = |name: &str| {
        let mut client = old.wire();
        client.waits_for("orders:1", name);
        let mut look = old.wire();
        eventually("it waits", || {
            matches!(look.run(&format!("LOCK.POSITION orders:1 {name}")), Reply::Int(1..)).then_some(())
        });
        client
    };
    let (mut bob, mut cat) = (waits("bob"), waits("cat"));
    let new = successor(&mut old, &server, "[nodes]\nid = 'north'\n");
    for client in [&mut bob, &mut cat] {
        assert_eq!(client.until_closed(PATIENCE), Ok(vec![]), "a call that is to be asked again has no answer");
    }
    assert_eq!(new.wire().run("LOCK.HEALTH").field("node"), Reply::bulk("north.2"));
    // The later waiter reconnects first.
    let mut look = new.wire();
    let mut asks = |name: &str| {
        let mut client = new.wire();
        client.waits_for("orders:1", name);
        eventually("it waits", || {
            matches!(look.run(&format!("LOCK.POSITION orders:1 {name}")), Reply::Int(1..)).then_some(())
        });
        client
    };
    let (mut cat, mut bob) = (asks("cat"), asks("bob"));
    assert_eq!(new.wire().run("LOCK.POSITION orders:1 bob"), Reply::Int(1));
    assert_eq!(ann.run("DEL orders:1"), Reply::Int(1));
    assert!(bob.is_granted() > fence);
    cat.still_waits();
}

/// Runs a shell script under `lockgate exec`, connected to `node`.
fn exec(node: &Lockgate, script: &str) -> Child {
    let mut exec = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    exec.env("LOCKGATE_CONNECT", format!("redis://{}", node.addr())).args(["exec", "deploy", "--", "sh", "-c", script]);
    exec.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary is built")
}

#[test]
fn a_command_under_a_lock_runs_on_and_who_waits_for_it_waits_on() {
    let (server, folder) = (RedisServer::start(), tempfile::tempdir().unwrap());
    let (begun, over) = (folder.path().join("begun"), folder.path().join("over"));
    let mut node = Lockgate::before(&server);
    let works = format!("touch {}; while [ ! -e {} ]; do sleep 0.05; done", begun.display(), over.display());
    let works = exec(&node, &works);
    eventually("it runs", || begun.exists().then_some(()));
    let waits = exec(&node, "echo mine");
    for _ in 0..rolls() {
        let mut look = node.wire();
        eventually("the other one waits", || {
            (look.run("LOCK.INFO deploy").field("waiters") == Reply::Int(1)).then_some(())
        });
        node = successor(&mut node, &server, "");
    }
    std::fs::write(&over, "").expect("writes");
    for (child, wrote) in [(works, ""), (waits, "mine\n")] {
        let output = child.wait_with_output().expect("it ends");
        assert_eq!(
            (output.status.code(), String::from_utf8_lossy(&output.stdout).as_ref()),
            (Some(0), wrote),
            "{output:?}"
        );
    }
}

#[test]
fn whoever_waited_on_a_node_that_stops_stands_where_he_stood_on_another() {
    let mut circle = Circle::of(2);
    let mut ann = circle.client(1);
    ann.acquires("orders:1", "ann");
    let first = [circle.waits(0, "orders:1", "bob", ""), circle.waits(0, "orders:1", "cat", "")];
    circle.nodes[0].terminate();
    for mut client in first {
        assert!(client.reply().is_error("UNAVAILABLE shutting down"));
    }
    assert!(circle.nodes[0].exit().success());
    let mut cat = circle.waits(1, "orders:1", "cat", "");
    let mut bob = circle.waits(1, "orders:1", "bob", "");
    ann.releases("orders:1", "ann");
    bob.is_granted();
    cat.still_waits();
}

#[test]
fn a_client_that_asked_for_notices_is_told_where_to_go_and_has_time_to() {
    let server = RedisServer::start();
    let mut old = Lockgate::before(&server);
    let mut told = old.wire3();
    assert!(
        told.run("CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip").is_error("ERR unknown subcommand")
    );
    let mut untold = old.wire3();
    untold.run("PING");
    let new = begins(&old, &server, "");
    let push = String::from_utf8(told.frame()).unwrap();
    assert!(push.starts_with(">4\r\n$6\r\nMOVING\r\n:") && push.contains(&new.addr().to_string()), "{push}");
    assert_eq!(told.run("PING"), Reply::Simple("PONG".into()), "it has time to move");
    assert_eq!(untold.until_closed(PATIENCE), Ok(vec![]));
    assert_eq!(told.until_closed(PATIENCE), Ok(vec![]));
    assert!(old.exit().success());
}

#[test]
fn the_audit_goes_on_in_the_next_process_without_a_gap() {
    let (server, folder) = (RedisServer::start(), tempfile::tempdir().unwrap());
    let file = folder.path().join("audit.jsonl");
    let config = format!("[audit]\nfile = '{}'\n", file.display());
    let mut node = Lockgate::before_with(&server, &config);
    for number in 0..3 {
        node.wire().acquires(&format!("orders:{number}"), "ann");
        node = successor(&mut node, &server, &config);
    }
    node.wire().releases("orders:0", "ann");
    let lines = || std::fs::read_to_string(&file).unwrap_or_default().lines().count();
    eventually("all is written down", || (lines() >= 4).then_some(()));
    let verified = Command::new(env!("CARGO_BIN_EXE_lockgate")).args(["audit", "verify"]).arg(&file).output().unwrap();
    assert!(verified.status.success(), "{verified:?}");
}

#[test]
fn systemd_can_hand_it_the_socket_and_is_told_when_it_is_ready() {
    let (server, folder) = (RedisServer::start(), tempfile::tempdir().unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    // Duplicate the socket without `CLOEXEC`, so that the child inherits it.
    let inherited = fcntl(&listener, FcntlArg::F_DUPFD(10)).unwrap();
    let (notices, place) = (folder.path().join("notify"), listener.as_raw_fd());
    assert_ne!(inherited, place);
    let heard = std::os::unix::net::UnixDatagram::bind(&notices).unwrap();
    heard.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut child = Command::new("bash")
        .args(["-c", "exec 3<&$0; LISTEN_FDS=1 LISTEN_PID=$$ exec \"$@\"", &inherited.to_string()])
        .args([env!("CARGO_BIN_EXE_lockgate"), "serve", "--admin", "off", "--listen", &address.to_string()])
        .args(["--upstream", &server.url()])
        .env("NOTIFY_SOCKET", &notices)
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut notice = [0; 100];
    let length = heard.recv(&mut notice).expect("it tells that it is ready");
    assert_eq!(String::from_utf8_lossy(&notice[..length]), format!("READY=1\nMAINPID={}", child.id()));
    let mut client = Wire::connect(address);
    assert_eq!(client.run("SET k v"), Reply::Simple("OK".into()));
    tools::signal(child.id(), nix::sys::signal::Signal::SIGTERM);
    assert!(child.wait().unwrap().success());
}

#[test]
fn the_embedded_server_is_not_taken_over() {
    let folder = tempfile::tempdir().unwrap();
    let config = format!("data_dir = '{}'\n", folder.path().display());
    let old = Lockgate::serve(&[], Some(&config));
    let refused = Command::new(env!("CARGO_BIN_EXE_lockgate"))
        .args(["serve", "--take-over", "--admin", "off", "--listen", &old.addr().to_string()])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && said.contains("the embedded server stops with it"), "{said}");
    assert_eq!(old.wire().run("PING"), Reply::Simple("PONG".into()), "it goes on");
}
