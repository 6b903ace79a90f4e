//! A new process takes over a node under load, including its sockets, queue positions, audit log, and clients that asked for maintenance
//! notifications.

use lockgate_testkit::program::ClientScript;
use lockgate_testkit::{Lockgate, MultiNodeFixture, RedisServer, Reply, TIMEOUT, Wire, eventually, tools};
use nix::fcntl::{FcntlArg, fcntl};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsRawFd;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// Starts a process that takes over from `old`, and waits until `old` has exited successfully.
fn successor(old: &mut Lockgate, server: &RedisServer, config: &str) -> Lockgate {
    let new = start_successor(old, server, config);
    assert!(old.exit().success(), "{}", old.output());
    new
}

fn start_successor(old: &Lockgate, server: &RedisServer, config: &str) -> Lockgate {
    Lockgate::serve_at(&old.addr().to_string(), &["--upstream", &server.url(), "--take-over"], Some(config))
}

/// Returns how often each kind of node is replaced. The documented guarantee is checked with `ROLLS=10`.
fn rolls() -> usize {
    std::env::var("ROLLS").map_or(2, |rolls| rolls.parse().expect("ROLLS is a number"))
}

/// Repeatedly connects, sends `PING` and disconnects. Returns the number of connections.
fn reconnect_loop(addr: SocketAddr, should_stop: &AtomicBool) -> usize {
    let mut received = 0;
    while !should_stop.load(Ordering::Relaxed) {
        let mut client = Wire::connect(addr);
        assert_eq!(client.run("PING"), Reply::Simple("PONG".into()), "after {received} connections");
        received += 1;
    }
    received
}

#[test]
fn a_process_that_does_not_become_ready_replaces_only_one_that_is_not() {
    let mut server = RedisServer::start();
    let mut old = Lockgate::serve(&["--upstream", &server.url()], None);
    let addr = old.addr();
    old.wire().acquires("job", "ann");
    let closed_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let should_stop = &AtomicBool::new(false);
    thread::scope(|scope| {
        let client = scope.spawn(move || reconnect_loop(addr, should_stop));
        let urls = [format!("redis://{closed_port}"), format!("redis://nobody:wrong@{}", server.addr())];
        let outputs = urls.map(|url| {
            let mut serve = Command::new(tools::binary());
            serve.args(["serve", "--take-over", "--listen", &addr.to_string(), "--upstream", &url]);
            serve.env("LOCKGATE_FAILOVER__GRACE", "1s").output().unwrap()
        });
        should_stop.store(true, Ordering::Relaxed);
        assert!(client.join().unwrap() > 0);
        for output in outputs {
            let complaint = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.code() == Some(1) && complaint.contains("not taking over"), "{complaint}");
        }
    });
    assert!(old.is_running());
    server.kill();
    successor(&mut old, &server, "");
}

#[test]
fn no_connection_is_refused_while_one_process_follows_another() {
    let server = RedisServer::start();
    // With no running process to take over from, it starts normally.
    let mut node = Lockgate::serve(&["--upstream", &server.url(), "--take-over"], None);
    let addr = node.addr();
    let should_stop = &AtomicBool::new(false);
    thread::scope(|scope| {
        let comers: Vec<_> = (0..3).map(|_| scope.spawn(move || reconnect_loop(addr, should_stop))).collect();
        for _ in 0..rolls() {
            node = successor(&mut node, &server, "");
        }
        should_stop.store(true, Ordering::Relaxed);
        for comer in comers {
            assert!(comer.join().expect("nobody was refused") > 0);
        }
    });
}

#[test]
fn client_libraries_do_not_notice_that_both_nodes_are_replaced_in_turn() {
    let server = RedisServer::start();
    let mut nodes = [Lockgate::for_server(&server), Lockgate::for_server(&server)];
    let ports = nodes.each_ref().map(|node| node.port().to_string());
    let programs = [
        ClientScript::start("roll.py", &[&ports[0], "py2", "2"]),
        ClientScript::start("roll.py", &[&ports[1], "py3", "3"]),
        ClientScript::start("roll.mjs", &[&ports[0], "ioredis", "ioredis6"]),
        ClientScript::start("roll.mjs", &[&ports[1], "node-redis", "redis"]),
    ];
    programs.iter().for_each(ClientScript::assert_progress);
    for _ in 0..rolls() {
        for node in &mut nodes {
            *node = successor(node, &server, "");
            programs.iter().for_each(ClientScript::assert_progress);
        }
    }
    let steps = programs.map(|program| program.finish().split(' ').nth(4).unwrap().parse::<i64>().unwrap());
    let [own @ .., polled] = steps;
    let own: i64 = own.iter().sum();
    for (counter, steps) in [("count:own", own), ("count:polled", polled), ("count:library", own + polled)] {
        assert_eq!(server.wire().run(&format!("GET {counter}")).text(), steps.to_string(), "{counter}");
    }
}

/// Opens a connection with maintenance notifications, and returns it with the ID of the node that serves it.
fn connect_with_notifications(addr: SocketAddr) -> (Wire, String) {
    let mut client = Wire::connect(addr);
    client.run("HELLO 3");
    client.run("CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type external-ip");
    let reported = client.run("INFO lockgate").text();
    let node = reported.lines().find_map(|line| line.strip_prefix("lockgate_node:")).expect("it has a name").to_owned();
    (client, node)
}

/// When notified, node-redis switches to a new connection and ignores notifications on that one meanwhile.
#[test]
fn a_client_that_reconnects_at_once_reaches_the_successor() {
    let server = RedisServer::start();
    let config = "workers = 8\n";
    let mut node = Lockgate::serve(&["--upstream", &server.url()], Some(config));
    for _ in 0..rolls() * 2 {
        let addr = node.addr();
        let clients: Vec<_> = (0..16).map(|_| connect_with_notifications(addr)).collect();
        thread::scope(|scope| {
            let moved: Vec<_> = clients
                .into_iter()
                .map(|(mut client, old)| {
                    scope.spawn(move || {
                        assert!(matches!(client.reply(), Reply::Push(parts) if parts[0].text() == "MOVING"));
                        (old, connect_with_notifications(addr).1)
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
fn waiters_keep_their_positions_in_the_successor() {
    let server = RedisServer::start();
    let mut old = Lockgate::for_server_with(&server, "[nodes]\nid = 'north'\n");
    let mut ann = server.wire();
    let fence = old.wire().run("LOCK.ACQUIRE orders:1 ann TTL 60000").int();
    let waits = |name: &str| {
        let mut client = old.wire();
        client.send_waiting_acquire("orders:1", name);
        let mut observer = old.wire();
        eventually("it waits", || {
            matches!(observer.run(&format!("LOCK.POSITION orders:1 {name}")), Reply::Int(1..)).then_some(())
        });
        client
    };
    let mut bob = waits("bob");
    let mut cat = waits("cat");
    let new = successor(&mut old, &server, "[nodes]\nid = 'north'\n");
    for client in [&mut bob, &mut cat] {
        assert_eq!(client.read_until_closed(TIMEOUT), Ok(vec![]), "a call that is to be asked again has no answer");
    }
    assert_eq!(new.wire().run("LOCK.HEALTH").field("node"), Reply::bulk("north.2"));
    // The later waiter reconnects first.
    let mut observer = new.wire();
    let mut asks = |name: &str| {
        let mut client = new.wire();
        client.send_waiting_acquire("orders:1", name);
        eventually("it waits", || {
            matches!(observer.run(&format!("LOCK.POSITION orders:1 {name}")), Reply::Int(1..)).then_some(())
        });
        client
    };
    let mut cat = asks("cat");
    let mut bob = asks("bob");
    assert_eq!(new.wire().run("LOCK.POSITION orders:1 bob"), Reply::Int(1));
    assert_eq!(ann.run("DEL orders:1"), Reply::Int(1));
    assert!(bob.expect_grant() > fence);
    cat.assert_waiting();
}

/// Runs a shell script under `lockgate exec`, connected to `node`.
fn exec(node: &Lockgate, script: &str) -> Child {
    let mut exec = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    exec.env("LOCKGATE_CONNECT", format!("redis://{}", node.addr())).args(["exec", "deploy", "--", "sh", "-c", script]);
    exec.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary is built")
}

#[test]
fn a_command_under_a_lock_runs_on_and_who_waits_for_it_waits_on() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let started_at = folder.path().join("begun");
    let over = folder.path().join("over");
    let mut node = Lockgate::for_server(&server);
    let works = format!("touch {}; while [ ! -e {} ]; do sleep 0.05; done", started_at.display(), over.display());
    let works = exec(&node, &works);
    eventually("it runs", || started_at.exists().then_some(()));
    let waits = exec(&node, "echo mine");
    for _ in 0..rolls() {
        let mut observer = node.wire();
        eventually("the other one waits", || {
            (observer.run("LOCK.INFO deploy").field("waiters") == Reply::Int(1)).then_some(())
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
fn waiters_of_a_stopped_node_keep_their_positions_on_another() {
    let mut fixture = MultiNodeFixture::start(2);
    let mut ann = fixture.client(1);
    ann.acquires("orders:1", "ann");
    let first = [fixture.enqueue(0, "orders:1", "bob", ""), fixture.enqueue(0, "orders:1", "cat", "")];
    fixture.nodes[0].terminate();
    for mut client in first {
        assert!(client.reply().is_error("UNAVAILABLE shutting down"));
    }
    assert!(fixture.nodes[0].exit().success());
    let mut cat = fixture.enqueue(1, "orders:1", "cat", "");
    let mut bob = fixture.enqueue(1, "orders:1", "bob", "");
    ann.releases("orders:1", "ann");
    bob.expect_grant();
    cat.assert_waiting();
}

#[test]
fn a_client_that_asked_for_notices_is_told_where_to_go_and_has_time_to() {
    let server = RedisServer::start();
    let mut old = Lockgate::for_server(&server);
    let mut reported = old.wire3();
    assert!(
        reported
            .run("CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip")
            .is_error("ERR unknown subcommand")
    );
    let mut untold = old.wire3();
    untold.run("PING");
    let new = start_successor(&old, &server, "");
    let push = String::from_utf8(reported.frame()).unwrap();
    assert!(push.starts_with(">4\r\n$6\r\nMOVING\r\n:") && push.contains(&new.addr().to_string()), "{push}");
    assert_eq!(reported.run("PING"), Reply::Simple("PONG".into()), "it has time to move");
    assert_eq!(untold.read_until_closed(TIMEOUT), Ok(vec![]));
    assert_eq!(reported.read_until_closed(TIMEOUT), Ok(vec![]));
    assert!(old.exit().success());
}

#[test]
fn the_audit_goes_on_in_the_next_process_without_a_gap() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("audit.jsonl");
    let config = format!("[audit]\nfile = '{}'\n", file.display());
    let mut node = Lockgate::for_server_with(&server, &config);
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
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    // Duplicate the socket without `CLOEXEC`, so that the child inherits it.
    let inherited = fcntl(&listener, FcntlArg::F_DUPFD(10)).unwrap();
    let notices = folder.path().join("notify");
    let position = listener.as_raw_fd();
    assert_ne!(inherited, position);
    let heard = std::os::unix::net::UnixDatagram::bind(&notices).unwrap();
    heard.set_read_timeout(Some(TIMEOUT)).unwrap();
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
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && output.contains("the embedded server stops with it"), "{output}");
    assert_eq!(old.wire().run("PING"), Reply::Simple("PONG".into()), "it goes on");
}
