//! Passwords and tokens change while connections stay valid, as with IAM and Entra.

use std::path::Path;
use std::process::Command;

use super::{RELEASE_SCRIPT, await_waiters, ok};
use lockgate_testkit::server::free_port;
use lockgate_testkit::wire::ReadError;
use lockgate_testkit::{Certificates, Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, eventually};

/// Only `password` logs `user` in from now on.
fn set_password(server: &RedisServer, user: &str, password: &str) {
    assert_eq!(server.side_wire().run(&format!("ACL SETUSER {user} on ~* &* +@all resetpass >{password}")), ok());
}

fn replace_file(path: &Path, text: &str) {
    std::fs::write(path.with_extension("new"), text).unwrap();
    std::fs::rename(path.with_extension("new"), path).unwrap();
}

#[test]
fn two_nodes_follow_their_password_without_a_failed_call() {
    for source in [
        "upstream_password_file = 'FILE'",
        "upstream_password_command = ['cat', 'FILE']\nnodes.secret = 'the-same-on-both'",
    ] {
        let server = RedisServer::start();
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("password");
        set_password(&server, "gate", "token-0");
        replace_file(&file, "token-0\n");
        // With local users, all links log in with Lockgate's password.
        let config =
            source.replace("FILE", file.to_str().unwrap()) + "\nacl.users = ['user default on nopass ~* &* +@all']";
        let nodes = [(); 2]
            .map(|()| Lockgate::serve(&["--upstream", &format!("redis://gate@{}", server.addr())], Some(&config)));
        nodes.iter().for_each(|node| _ = node.await_log("discovered another node"));
        let mut ann = nodes[0].wire();
        let mut bob = nodes[1].wire();
        let mut subscribers = Vec::new();
        for token in ["token-1", "token-2"] {
            ann.run("LOCK.ACQUIRE job ann TTL 600000 WAIT 10000").int();
            bob.send_waiting_acquire("job", "bob");
            await_waiters(&mut ann, "job", 1);
            replace_file(&file, token);
            set_password(&server, "gate", token);
            for node in &nodes {
                // Each subscriber needs a new link.
                subscribers.push(node.wire());
                assert_eq!(subscribers.last_mut().unwrap().run("SUBSCRIBE news").items().len(), 3, "{source}");
            }
            assert_eq!(ann.run("LOCK.QUEUE job").items().len(), 1);
            ann.releases("job", "ann");
            bob.expect_grant();
            bob.releases("job", "bob");
        }
        server.side_wire().run("CLIENT KILL USER gate");
        ann.run("LOCK.ACQUIRE job ann WAIT 30000").int();
        eventually("the nodes still know each other", || (bob.run("LOCK.NODES").items().len() == 2).then_some(()));
        for log in nodes.iter().map(Lockgate::output) {
            assert!(!log.contains("token-") && !log.contains("not signed with"), "{log}");
        }
    }
}

#[test]
fn a_client_whose_token_has_expired_goes_on_or_is_closed() {
    let server = RedisServer::start();
    let node = Lockgate::for_server_with(&server, "workers = 1\n[[lock_keys]]\nmatch = 'lock:*'\nfair = true\n");
    // The last of each says whether it needs no connection of its own, and so must go on.
    let commands: [(&[&str], bool); 8] = [
        (&["GET", "data"], true),
        (&["EVAL", RELEASE_SCRIPT, "1", "lock:a", "token"], true),
        (&["SET", "lock:a", "token", "NX", "PX", "60000"], true),
        (&["LOCK.ACQUIRE", "job", "ann", "WAIT", "1000"], true),
        (&["EVAL", "return 1", "0"], true),
        (&["BLPOP", "list", "0.01"], false),
        (&["SUBSCRIBE", "news"], false),
        (&["SELECT", "3"], false),
    ];
    for (number, (command, must_go_on)) in commands.into_iter().enumerate() {
        set_password(&server, "app", &format!("token-{number}"));
        let mut client = node.wire();
        assert_eq!([client.run(&format!("AUTH app token-{number}")), client.run("GET data")], [ok(), Reply::Nil]);
        set_password(&server, "app", "next");
        for _ in 0..3 {
            let _ = client.try_send(&lockgate_testkit::command(command));
            match client.try_frame(TIMEOUT) {
                Ok(reply) => assert!(!reply.starts_with(b"-"), "{command:?}: {:?}", Reply::parse(&reply)),
                Err(ReadError::Closed(rest)) if rest.is_empty() && !must_go_on => break,
                Err(error) => panic!("{command:?}: {}", error.describe()),
            }
        }
        assert!(
            node.wire().run(&format!("AUTH app token-{number}")).is_error("WRONGPASS"),
            "an expired token logs nobody in"
        );
    }
}

#[test]
fn a_self_signed_certificate_is_its_own_ca() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    for name in ["server", "other"] {
        let mut openssl = Command::new("openssl");
        openssl.args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost".split(' '));
        openssl.args(["-keyout", &path(&format!("{name}.key")), "-out", &path(&format!("{name}.crt"))]);
        assert!(openssl.output().unwrap().status.success());
    }
    let port = free_port().to_string();
    let cert = path("server.crt");
    let key = path("server.key");
    let tls = ["--tls-port", &port, "--tls-cert-file", &cert, "--tls-key-file", &key, "--tls-auth-clients", "no"];
    let _server = RedisServer::start_with(ServerKind::Redis70, &tls);
    let authority = Certificates::make(&[]);
    for (ca, is_trusted) in
        [(cert.clone(), true), (path("other.crt"), false), (authority.path("ca.crt").display().to_string(), false)]
    {
        let node = Lockgate::serve(
            &["--upstream", &format!("rediss://localhost:{port}")],
            Some(&format!("upstream_tls.ca = '{ca}'")),
        );
        let reply = node.wire().run("LOCK.ACQUIRE job ann");
        assert_eq!(matches!(reply, Reply::Int(_)), is_trusted, "{ca}: {reply:?}");
    }
}
