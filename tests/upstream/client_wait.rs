//! A client's own `WAIT` and `WAITAOF` are as strict as on Redis, although they have a dedicated link only until the reply.

use lockgate_testkit::{Lockgate, RedisServer, Reply, SentinelDeployment, ServerKind, TIMEOUT, Wire, eventually};

fn start_with_replica(config: &str) -> (RedisServer, RedisServer, Lockgate) {
    let master = RedisServer::start_with(ServerKind::Redis70, &["--repl-diskless-sync-delay", "0"]);
    let replica =
        RedisServer::start_with(ServerKind::Redis70, &["--replicaof", "127.0.0.1", &master.port().to_string()]);
    let node = Lockgate::for_server_with(&master, config);
    (master, replica, node)
}

fn write_and_wait(client: &mut Wire, timeout_ms: u32) -> Reply {
    client.send(format!("INCR counter\r\nWAIT 1 {timeout_ms}\r\n").as_bytes());
    assert!(client.reply().int() > 0);
    client.reply()
}

#[test]
fn more_clients_than_dedicated_links_can_wait_for_their_writes() {
    let (_master, replica, node) = start_with_replica("workers = 1\nlinks.own_max = 2");
    let mut clients = [(); 5].map(|()| node.wire());
    clients.iter_mut().for_each(|client| assert_eq!(write_and_wait(client, 0), Reply::Int(1)));
    replica.freeze();
    clients.iter_mut().for_each(|client| assert_eq!(write_and_wait(client, 20), Reply::Int(0)));
    assert_eq!(clients[0].run("WAIT 1 20"), Reply::Int(0), "a repeated WAIT still covers the write");
}

#[test]
fn wait_covers_the_later_writes_of_a_user_that_may_not_publish() {
    let (master, replica, node) = start_with_replica("");
    master.side_wire().run("ACL SETUSER ann on >secret ~* resetchannels +@all");
    let mut client = node.wire();
    assert_eq!(client.run("AUTH ann secret").text(), "OK");
    assert_eq!(write_and_wait(&mut client, 0), Reply::Int(1));
    replica.freeze();
    assert_eq!(write_and_wait(&mut client, 20), Reply::Int(0));
}

#[test]
fn the_next_master_does_not_confirm_a_write_to_the_former_one() {
    let mut deployment = SentinelDeployment::start(ServerKind::Redis70);
    let node = Lockgate::serve(&["--upstream", &deployment.url()], Some("workers = 1"));
    let mut client = node.wire();
    assert_eq!(client.run("INCR counter"), Reply::Int(1));
    deployment.servers[0].kill();
    deployment.await_new_master(0);
    eventually("the node uses the new master", || {
        let mut other = node.wire();
        other.ask_line("INCR other");
        other.try_frame(TIMEOUT).ok().filter(|reply| reply.starts_with(b":"))
    });
    client.ask_line("WAIT 1 20");
    assert_eq!(client.read_until_closed(TIMEOUT), Ok(Vec::new()));
}

lockgate_testkit::on_each_server!(waitaof_reports_only_what_is_on_disk: redis_86, valkey_91);

fn waitaof_reports_only_what_is_on_disk(kind: ServerKind) {
    let master = RedisServer::start_with(kind, &["--appendonly", "yes", "--appendfsync", "no"]);
    let node = Lockgate::for_server(&master);
    master.side_wire().run("ACL SETUSER ann on >secret ~app:* +@all");
    master.side_wire().run("ACL SETUSER bob on >secret ~app:* +@all -waitaof");
    let [mut anybody, mut restricted, mut denied] = [(); 3].map(|()| node.wire());
    assert_eq!(restricted.run("AUTH ann secret").text(), "OK");
    assert_eq!(denied.run("AUTH bob secret").text(), "OK");
    for (policy, timeout_ms, synced) in [("no", 50, 0), ("always", 0, 1)] {
        master.side_wire().run(&format!("CONFIG SET appendfsync {policy}"));
        for client in [&mut anybody, &mut restricted] {
            let wait = format!("WAITAOF 1 0 {timeout_ms}\r\n");
            client.send(format!("SET app:k v\r\n{wait}{wait}PING\r\n").as_bytes());
            let counts = || Reply::Array(vec![Reply::Int(synced), Reply::Int(0)]);
            assert_eq!(client.reply().text(), "OK");
            assert_eq!([client.reply(), client.reply()], [counts(), counts()], "appendfsync {policy}");
            assert_eq!(client.reply().text(), "PONG");
        }
    }
    assert!(denied.run("WAITAOF 1 0 0").is_error("NOPERM"));
    assert_eq!(master.wire().run("DBSIZE"), Reply::Int(1));
}
