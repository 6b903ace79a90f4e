//! `protected_mode`, and ACL files that do not mention `default`: who gets in without a password.

use std::net::SocketAddr;

use lockgate_testkit::network::{LOCAL_IP, REMOTE_IP, bring_link_up, run_in_namespace, spawn_on_remote_host};
use lockgate_testkit::{
    Certificates, Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, TlsConnection, Wire, command, tools,
};

const BEHIND_BALANCER: &str = "limits = { proxy_protocol = true, proxy_trusted = ['127.0.0.1'] }\n";
const REMOTE_HEADER: &[u8] = b"PROXY TCP4 192.0.2.7 10.0.0.1 40001 7379\r\n";

fn serve(url: &str, config: &str) -> Lockgate {
    Lockgate::serve(&["--upstream", url], Some(&format!("{BEHIND_BALANCER}{config}")))
}

/// A client that the balancer reports as being on another machine.
fn remote(node: &Lockgate) -> Wire {
    let mut wire = node.wire();
    wire.send(REMOTE_HEADER);
    wire
}

/// Sends `line` and a write together, and asserts that there is one error and nothing after it.
#[track_caller]
fn assert_refused(mut wire: Wire, line: &str, code: &str) {
    wire.send(&[command(&line.split(' ').collect::<Vec<_>>()), command(&["FLUSHALL"])].concat());
    let replies = String::from_utf8(wire.read_until_closed(TIMEOUT).unwrap()).unwrap();
    assert!(replies.starts_with(&format!("-{code} ")) && replies.lines().count() == 1, "{line}: {replies}");
    assert!(code != "DENIED" || replies.contains("protected_mode = false"), "{replies}");
}

#[test]
fn a_client_on_another_host_is_refused_as_by_redis() {
    run_in_namespace("a_client_on_another_host_is_refused_as_by_redis", || {
        let (send_addresses, addresses) = std::sync::mpsc::channel::<(SocketAddr, bool)>();
        let client = spawn_on_remote_host(move || {
            for (address, is_protected) in addresses {
                let reply = Wire::connect(address).run("FLUSHALL");
                assert_eq!(reply.is_error("DENIED"), is_protected, "{address}: {reply:?}");
            }
        });
        bring_link_up();
        let stock = RedisServer::start_with(ServerKind::Redis70, &["--bind", "0.0.0.0", "--protected-mode", "yes"]);
        let open = RedisServer::start_with(ServerKind::Redis70, &["--bind", "0.0.0.0", "--protected-mode", "no"]);
        let folder = tempfile::tempdir().unwrap();
        let nodes = [
            (stock.url(), String::new(), true),
            (format!("redis://localhost:{}", stock.port()), String::new(), true),
            (format!("unix://{}", stock.socket().display()), String::new(), true),
            (format!("redis://{LOCAL_IP}:{}", open.port()), String::new(), true),
            ("embedded".to_owned(), format!("data_dir = {:?}", folder.path()), true),
            (stock.url(), "protected_mode = false".to_owned(), false),
        ]
        .map(|(url, config, is_protected)| {
            (Lockgate::serve_at("0.0.0.0:0", &["--upstream", &url], Some(&config)), is_protected)
        });
        let ports = nodes.iter().map(|(node, is_protected)| (node.port(), *is_protected));
        for (port, is_protected) in ports.chain([(stock.port(), true)]) {
            send_addresses.send((format!("{LOCAL_IP}:{port}").parse().unwrap(), is_protected)).unwrap();
            assert_eq!(Wire::connect(([127, 0, 0, 1], port).into()).run("PING").text(), "PONG");
        }
        drop(send_addresses);
        client.join().unwrap();
    });
}

#[test]
fn an_upstream_on_another_host_decides_by_itself() {
    run_in_namespace("an_upstream_on_another_host_decides_by_itself", || {
        let server = spawn_on_remote_host(|| {
            RedisServer::start_with(ServerKind::Redis70, &["--bind", "0.0.0.0", "--protected-mode", "no"])
        });
        bring_link_up();
        let server = server.join().unwrap();
        let node = serve(&format!("redis://{REMOTE_IP}:{}", server.port()), "");
        assert_eq!(remote(&node).run("PING").text(), "PONG");
    });
}

#[test]
fn only_a_password_that_is_checked_lets_a_remote_client_in() {
    let server = RedisServer::start();
    let users = ["default on nopass ~* &* +@all", "app on >pw ~* &* +@all", "guest on nopass ~* &* +@all"];
    users.iter().for_each(|user| assert_eq!(server.wire().run(&format!("ACL SETUSER {user}")).text(), "OK"));
    server.wire().run("SET kept 1");
    let own_users = format!("acl.users = {:?}", users.map(|user| format!("user {user}")));
    let passthrough = format!("{own_users}\nacl.upstream_auth = 'passthrough'");
    for config in ["", "links.shared = 0", "trust_clients = true", &own_users, &passthrough] {
        let node = serve(&server.url(), config);
        for line in ["PING", "HELLO 3", "RESET", "LOCK.ACQUIRE a b", "AUTH", "AUTH x", "AUTH default x", "AUTH guest x"]
        {
            assert_refused(remote(&node), line, "DENIED");
        }
        assert_refused(remote(&node), "HELLO 3 AUTH default x", "DENIED");
        assert_refused(remote(&node), "AUTH app wrong", "WRONGPASS");
        for login in
            [command(&["AUTH", "app", "pw"]), command(&["HELLO", "3", "AUTH", "app", "pw"]), b"auth app pw\r\n".into()]
        {
            let mut wire = remote(&node);
            wire.send(&[login, command(&["GET", "kept"])].concat());
            assert!(!wire.reply().is_error(""), "{config}");
            assert_eq!(wire.reply(), Reply::bulk("1"), "{config}");
        }
    }
}

#[test]
fn with_a_password_in_redis_a_remote_client_is_treated_as_by_redis() {
    let server = RedisServer::start();
    let mut direct = server.wire();
    direct.run("CONFIG SET requirepass pw");
    let url = server.url().replace("://", "://:pw@");
    let node = serve(&url, "");
    let trusting = serve(&url, "trust_clients = true");
    let mut ours = remote(&node);
    let mut theirs = server.wire();
    for line in ["PING", "AUTH wrong", "AUTH pw", "PING"] {
        assert_eq!(ours.run(line), theirs.run(line), "{line}");
    }
    assert_refused(remote(&trusting), "PING", "DENIED");
    assert_eq!(remote(&trusting).run("AUTH pw").text(), "OK");
    direct.call(&["CONFIG", "SET", "requirepass", ""]);
    assert_refused(remote(&node), "PING", "DENIED");
}

#[test]
fn an_outage_lets_no_remote_client_in() {
    let mut server = RedisServer::start();
    server.kill();
    let node = serve(&server.url(), "when_away = 'error'\nlinks.hold = '0s'");
    assert_refused(remote(&node), "PING", "UNAVAILABLE");
}

#[test]
fn a_certificate_lets_a_remote_client_in_and_tls_alone_does_not() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&["app"]);
    let node = serve(&server.url(), &certificates.tls_table("client_ca = '{folder}/ca.crt'\nclient_auth = 'optional'"));
    for (user, reply) in [(Some("app"), "+PONG"), (None, "-DENIED")] {
        let config = certificates.client_config(user);
        let mut client = TlsConnection::connect_with_prefix(node.tls_addr(), &config, REMOTE_HEADER).unwrap();
        assert!(client.call(&["PING"]).unwrap().starts_with(reply.as_bytes()), "{user:?}");
    }
}

#[test]
fn an_acl_file_lets_nobody_in_whom_it_does_not_name() {
    let server = RedisServer::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    server.wire().run("CONFIG SET requirepass pw");
    let url = server.url().replace("://", "://:pw@");
    let supplied = std::fs::read_to_string(tools::source_dir().join("configs/users.acl")).unwrap();
    for text in ["", "# nobody yet\n", "user app on >secret ~* +@all\n", &supplied] {
        std::fs::write(file.path(), text).unwrap();
        let node = Lockgate::serve(&["--upstream", &url], Some(&format!("acl.file = {:?}", file.path())));
        for line in ["GET a", "AUTH default x", "AUTH x", "FLUSHALL"] {
            let [ours, theirs] = [node.wire().run(line), server.wire().run(line)];
            assert!(theirs.is_error("") && ours.is_error(""), "{text}: {line}: {ours:?}");
        }
        assert!(node.wire().run("LOCK.ACQUIRE a ann").is_error("NOAUTH"), "{text}");
    }
}

#[test]
fn a_file_that_is_emptied_and_reloaded_opens_nothing() {
    let server = RedisServer::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "user default on >pw ~* &* +@all\n").unwrap();
    let node = Lockgate::for_server_with(&server, &format!("acl.file = {:?}", file.path()));
    std::fs::write(file.path(), "").unwrap();
    tools::signal(node.pid(), nix::sys::signal::Signal::SIGHUP);
    node.await_log("reloaded the users");
    assert!(node.wire().run("GET a").is_error("NOAUTH"));
}
