//! Lockgate dials the addresses that a cluster prefers, and gives its own clients addresses that they can use.

use super::ok;
use lockgate_testkit::sentinels::{MASTER_NAME, Passwords};
use lockgate_testkit::tools::client_script;
use lockgate_testkit::{
    Certificates, Cluster, Lockgate, RedisServer, Reply, SentinelDeployment, ServerKind, TlsConnection, eventually,
};

#[test]
fn a_cluster_behind_nat_is_dialled_as_it_prefers() {
    for endpoint_type in ["hostname", "unknown-endpoint"] {
        // The nodes reach each other at the IP address that they announce, but it serves no clients.
        let extra = [
            "--bind",
            "127.0.0.1",
            "127.0.0.3",
            "--cluster-announce-ip",
            "127.0.0.3",
            "--cluster-announce-hostname",
            "localhost",
        ];
        let cluster = Cluster::with(
            ServerKind::Redis70,
            3,
            false,
            &[&extra[..], &["--cluster-preferred-endpoint-type", endpoint_type]].concat(),
        );
        for server in &cluster.servers {
            eventually("the host names are known", || {
                (server.wire().run("CLUSTER NODES").text().matches(",localhost").count() == 3).then_some(())
            });
        }
        let node = Lockgate::serve(&["--upstream", &format!("redis-cluster://{}", cluster.servers[0].addr())], None);
        let mut wire = node.wire();
        let keys = [0, 1, 2].map(|at| cluster.key_on(at, "job"));
        keys.iter().for_each(|key| _ = wire.run(&format!("LOCK.ACQUIRE {key} ann WAIT 10000")).int());
        cluster.migrate_slot(&keys[1], 2);
        keys.iter().for_each(|key| wire.releases(key, "ann"));
        for server in &cluster.servers {
            let clients = server.side_wire().run("CLIENT LIST TYPE normal").text();
            assert!(!clients.contains("laddr=127.0.0.3:"), "{endpoint_type}: {clients}");
        }
    }
}

#[test]
fn wait_counts_the_replicas_of_the_shards_that_the_client_has_written() {
    let mut cluster = Cluster::start(ServerKind::Redis70);
    let node = cluster.lockgate();
    let [with_replica, without_replica] = [0, 1].map(|at| cluster.key_on(at, "data"));
    cluster.servers[4].kill();
    let mut wire = node.wire();
    assert_eq!(
        [wire.run(&format!("SET {with_replica} 1")), wire.run(&format!("GET {without_replica}"))],
        [ok(), Reply::Nil]
    );
    assert_eq!(wire.run("WAIT 1 15000"), Reply::Int(1));
    assert_eq!(
        [wire.run(&format!("SET {with_replica} 2")), wire.run(&format!("SET {without_replica} 2"))],
        [ok(), ok()]
    );
    for _ in 0..2 {
        assert_eq!(wire.run("WAIT 1 50"), Reply::Int(0));
    }
}

#[test]
fn tls_clients_are_given_tls_ports() {
    let certificates = Certificates::make(&[]);
    let server = RedisServer::start();
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    for url in [server.url(), cluster.url()] {
        let nodes = [(); 2].map(|()| Lockgate::serve(&["--upstream", &url], Some(&certificates.tls_table(""))));
        eventually("both nodes serve slots", || {
            (nodes[0].wire().run("CLUSTER SLOTS").items().len() == 2).then_some(())
        });
        let mut client = TlsConnection::connect(nodes[0].tls_addr(), &certificates.client_config(None)).unwrap();
        for command in [
            &["CLUSTER", "SLOTS"][..],
            &["CLUSTER", "SHARDS"],
            &["CLUSTER", "NODES"],
            &["SENTINEL", "SENTINELS", "mymaster"],
        ] {
            if command[1] == "NODES" && url == server.url() {
                continue;
            }
            let names_port = |reply: &[u8], port: u16| {
                String::from_utf8_lossy(reply)
                    .split(|letter: char| !letter.is_ascii_alphanumeric())
                    .any(|word| word == port.to_string())
            };
            let secure = client.call(command).unwrap();
            let plain = nodes[0].wire().call(command);
            let tls_port = nodes[1].tls_addr().port();
            let port = nodes[1].port();
            assert!(
                names_port(&secure, tls_port) && !names_port(&secure, port),
                "{url} {command:?}: {:?}",
                Reply::parse(&secure)
            );
            assert!(names_port(&plain, port), "{url} {command:?}: {:?}", Reply::parse(&plain));
        }
    }
}

#[test]
fn sentinel_clients_find_their_master_where_only_the_servers_have_a_password() {
    let deployment =
        SentinelDeployment::start_with(ServerKind::Redis70, Passwords { servers: Some("pw".into()), sentinels: None });
    let node = Lockgate::serve(&["--upstream", &deployment.url()], None);
    deployment.servers[0].await_watch_link();
    let port = node.port().to_string();
    for (script, variant) in [
        ("sentinels.mjs", "ioredis5"),
        ("sentinels.mjs", "ioredis6"),
        ("sentinels.mjs", "redis"),
        ("sentinels.py", "2"),
        ("sentinels.py", "3"),
    ] {
        assert!(
            client_script(script).args([&port, MASTER_NAME, variant, "pw"]).status().unwrap().success(),
            "{script} {variant}"
        );
    }
    let mut stranger = node.wire3();
    for command in ["GET data", "LOCK.INFO via:redis", "SUBSCRIBE lockgate:events", "CLIENT LIST"] {
        assert!(stranger.run(command).is_error("NOAUTH"), "{command}");
    }
}
