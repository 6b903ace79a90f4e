//! TLS for clients and for the upstream, with real client libraries and with misbehaving peers.

use lockgate_testkit::{
    Certificates, Lockgate, RedisServer, ServerKind, TIMEOUT, TlsConnection, Wire, command, eventually, tools,
};
use nix::sys::signal::Signal;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

fn with_tls(server: &RedisServer, certificates: &Certificates, more: &str) -> Lockgate {
    Lockgate::for_server_with(server, &certificates.tls_table(more))
}

/// Runs the command, asserts that it succeeds, and returns its output.
#[track_caller]
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {said}");
    said.trim_end().to_owned()
}

fn redis_cli(lockgate: &Lockgate, certificates: &Certificates) -> Command {
    let mut cli = Command::new("redis-cli");
    cli.args(["-h", "localhost", "-p", &lockgate.tls_addr().port().to_string(), "--tls", "--cacert"]);
    cli.arg(certificates.path("ca.crt"));
    cli
}

#[test]
fn redis_cli_redis_py_and_ioredis_work_over_tls() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&["app"]);
    for (table, user) in [("", "-"), ("client_ca = '{folder}/ca.crt'", "app")] {
        let lockgate = with_tls(&server, &certificates, table);
        let port = lockgate.tls_addr().port().to_string();
        let mut cli = redis_cli(&lockgate, &certificates);
        if user != "-" {
            cli.arg("--cert").arg(certificates.path("app.crt")).arg("--key").arg(certificates.path("app.key"));
        }
        assert_eq!(run(cli.args(["SET", "greeting", "hello"])), "OK");
        // The plain listener still works.
        assert_eq!(lockgate.wire().call(&["GET", "greeting"]), b"$5\r\nhello\r\n");
        for script in ["tls.py", "tls.mjs"] {
            let output = run(tools::client_script(script).arg(&port).arg(certificates.folder()).arg(user));
            assert_eq!(output, "all of it works", "{script}");
        }
    }
}

#[test]
fn both_versions_are_spoken_and_sessions_are_resumed() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&[]);
    let lockgate = with_tls(&server, &certificates, "");
    for (version, number) in [
        (&rustls::version::TLS12, rustls::ProtocolVersion::TLSv1_2),
        (&rustls::version::TLS13, rustls::ProtocolVersion::TLSv1_3),
    ] {
        let client = certificates.client_config_with_versions(None, &[version]);
        let mut first = TlsConnection::connect(lockgate.tls_addr(), &client).unwrap();
        assert_eq!(first.call(&["PING"]).unwrap(), b"+PONG\r\n");
        assert_eq!((first.version(), first.is_resumed()), (Some(number), false));
        let mut second = TlsConnection::connect(lockgate.tls_addr(), &client).unwrap();
        assert_eq!(second.call(&["PING"]).unwrap(), b"+PONG\r\n");
        assert!(second.is_resumed(), "{number:?}");
        // Lockgate sends `close_notify`, so that clients can tell a close from a truncation.
        assert_eq!(second.call(&["QUIT"]).unwrap(), b"+OK\r\n");
        assert!(second.read_to_clean_close());
    }
}

#[test]
fn every_byte_comes_through_whoever_is_slow() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&[]);
    let lockgate = with_tls(&server, &certificates, "");
    let mut wire = TlsConnection::connect(lockgate.tls_addr(), &certificates.client_config(None)).unwrap();
    let value: String = (0..200_000).map(|number| format!("{number:05} ")).collect();
    assert_eq!(wire.call(&["SET", "big", &value]).unwrap(), b"+OK\r\n");
    // Request many replies of different sizes before reading any, so that the socket repeatedly fills up in the middle of a TLS record.
    let mut asked = Vec::new();
    let sizes: Vec<usize> = (0..3000).map(|number| (number * 7919) % 16_000 + 1).collect();
    for size in &sizes {
        asked.extend(command(&["GETRANGE", "big", "3", &(size + 2).to_string()]));
        asked.extend(command(&["ECHO", &size.to_string()]));
    }
    wire.send(&asked).unwrap();
    std::thread::sleep(Duration::from_millis(200));
    for size in &sizes {
        assert_eq!(wire.frame().unwrap(), format!("${size}\r\n{}\r\n", &value[3..size + 3]).as_bytes());
        let echo = size.to_string();
        assert_eq!(wire.frame().unwrap(), format!("${}\r\n{echo}\r\n", echo.len()).as_bytes());
    }
    assert_eq!(wire.call(&["GET", "big"]).unwrap(), format!("${}\r\n{value}\r\n", value.len()).as_bytes());
    // A client that closes without `close_notify` is still served.
    wire.send(&command(&["SET", "last", "words"])).unwrap();
    wire.socket().shutdown(Shutdown::Write).unwrap();
    assert_eq!(wire.frame().unwrap(), b"+OK\r\n");
    assert_eq!(lockgate.wire().call(&["GET", "last"]), b"$5\r\nwords\r\n");
}

#[test]
fn a_lock_is_handed_over_between_tls_and_plain_clients() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&[]);
    let lockgate = with_tls(&server, &certificates, "");
    let mut holder = TlsConnection::connect(lockgate.tls_addr(), &certificates.client_config(None)).unwrap();
    let answer = holder.call(&["LOCK.ACQUIRE", "orders:1", "ann", "TTL", "60000", "EPHEMERAL"]).unwrap();
    assert!(answer.starts_with(b":"), "{}", answer.escape_ascii());
    let mut waiter = lockgate.wire();
    waiter.ask(&["LOCK.ACQUIRE", "orders:1", "bob", "WAIT", "60000"]);
    eventually("bob waits", || {
        let queue = lockgate.wire().call(&["LOCK.QUEUE", "orders:1"]);
        String::from_utf8_lossy(&queue).contains("bob").then_some(())
    });
    drop(holder);
    assert!(waiter.frame().starts_with(b":"), "the holder left, and bob has it");
}

#[test]
fn a_client_certificate_is_required_if_a_ca_is_set() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&["app"]);
    let strangers = Certificates::make(&["app"]);
    let required = with_tls(&server, &certificates, "client_ca = '{folder}/ca.crt'");
    // With TLS 1.3, a client only learns of the rejection on its first read.
    let refused =
        |addr, client| TlsConnection::connect(addr, &client).and_then(|mut wire| wire.call(&["PING"])).is_err();
    assert!(refused(required.tls_addr(), certificates.client_config(None)));
    let mut wire = TlsConnection::connect(required.tls_addr(), &certificates.client_config(Some("app"))).unwrap();
    assert_eq!(wire.call(&["PING"]).unwrap(), b"+PONG\r\n");
    assert_eq!(wire.call(&["ACL", "WHOAMI"]).unwrap(), b"$7\r\ndefault\r\n", "client_user is none");
    // A certificate for "app" from another CA is rejected.
    let forged = {
        let mut roots = rustls::RootCertStore::empty();
        use rustls::pki_types::pem::PemObject;
        use rustls::pki_types::{CertificateDer, PrivateKeyDer};
        roots.add(CertificateDer::from_pem_file(certificates.path("ca.crt")).unwrap()).unwrap();
        let provider = lockgate_tls::crypto_provider();
        let builder =
            rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let cert = CertificateDer::from_pem_file(strangers.path("app.crt")).unwrap();
        let key = PrivateKeyDer::from_pem_file(strangers.path("app.key")).unwrap();
        std::sync::Arc::new(builder.with_root_certificates(roots).with_client_auth_cert(vec![cert], key).unwrap())
    };
    assert!(refused(required.tls_addr(), forged.clone()));
    let optional = with_tls(&server, &certificates, "client_ca = '{folder}/ca.crt'\nclient_auth = 'optional'");
    assert!(!refused(optional.tls_addr(), certificates.client_config(None)));
    assert!(!refused(optional.tls_addr(), certificates.client_config(Some("app"))));
    assert!(refused(optional.tls_addr(), forged));
}

#[test]
fn sni_selects_the_certificate() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&[]);
    let make = |host: &str| {
        let mut script = Command::new(tools::source_dir().join("configs/make-certs.sh"));
        run(script.arg(certificates.folder()).args(["--host", host]));
    };
    // Put the key into the same file, as HAProxy does.
    make("*.shop.example");
    let read = |name: &str| std::fs::read(certificates.path(name)).unwrap();
    std::fs::write(certificates.path("shop.pem"), [read("server.crt"), read("server.key")].concat()).unwrap();
    make("lockgate.example");
    let lockgate = with_tls(&server, &certificates, "more_certs = ['{folder}/shop.pem']");
    let addr = lockgate.tls_addr().to_string();
    let is_good_for = |asked: &str, name: &str| {
        let mut client = Command::new("openssl");
        client.args(["s_client", "-connect", &addr, "-servername", asked, "-verify_hostname", name]);
        client.args(["-verify_return_error", "-CAfile"]).arg(certificates.path("ca.crt"));
        client.stdin(std::process::Stdio::null()).output().unwrap().status.success()
    };
    assert!(is_good_for("eu.shop.example", "eu.shop.example") && is_good_for("EU.shop.example", "us.shop.example"));
    assert!(is_good_for("lockgate.example", "lockgate.example") && is_good_for("unknown.example", "lockgate.example"));
    assert!(!is_good_for("lockgate.example", "eu.shop.example"));
}

#[test]
fn a_revoked_certificate_is_turned_away() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&["app", "lost"]);
    let settings = "[ca]\ndefault_ca = all\n[all]\ndatabase = index\ncrlnumber = number\ndefault_md = sha256\n\
                    default_crl_days = 30\ncrl_extensions = more\n[more]\nauthorityKeyIdentifier = keyid\n";
    for (name, text) in [("ca.cnf", settings), ("index", ""), ("number", "01\n")] {
        std::fs::write(certificates.path(name), text).unwrap();
    }
    for what in [&["-revoke", "lost.crt"], &["-gencrl", "-out=revoked.pem"]] {
        let mut ca = Command::new("openssl");
        ca.current_dir(certificates.folder())
            .args(["ca", "-config", "ca.cnf", "-cert", "ca.crt", "-keyfile", "ca.key"]);
        run(ca.args(what.iter().flat_map(|arg| arg.split('='))));
    }
    let table = "client_ca = '{folder}/ca.crt'\nclient_crl = '{folder}/revoked.pem'";
    let lockgate = with_tls(&server, &certificates, table);
    let answer = |user| {
        TlsConnection::connect(lockgate.tls_addr(), &certificates.client_config(Some(user)))
            .and_then(|mut wire| wire.call(&["PING"]))
    };
    assert_eq!(answer("app").unwrap(), b"+PONG\r\n");
    assert!(answer("lost").is_err());
}

#[test]
fn a_client_certificate_identifies_the_user() {
    let certificates = Certificates::make(&["app", "ghost"]);
    let server = RedisServer::start();
    let mut direct = server.wire();
    assert_eq!(direct.call(&["ACL", "SETUSER", "app", "on", "nopass", "~app:*", "+@all"]), b"+OK\r\n");
    assert_eq!(direct.call(&["ACL", "SETUSER", "default", ">secret", "resetkeys", "-@all"]), b"+OK\r\n");
    for what in ["cn", "san"] {
        let table = format!("client_ca = '{{folder}}/ca.crt'\nclient_user = '{what}'");
        let lockgate = with_tls(&server, &certificates, &table);
        let client = certificates.client_config(Some("app"));
        let mut first = TlsConnection::connect(lockgate.tls_addr(), &client).unwrap();
        assert_eq!(first.call(&["SET", "app:x", "1"]).unwrap(), b"+OK\r\n");
        let mut wire = TlsConnection::connect(lockgate.tls_addr(), &client).unwrap();
        assert_eq!(wire.call(&["SET", "app:x", "1"]).unwrap(), b"+OK\r\n");
        assert!(wire.is_resumed(), "the certificate is shown once, and counts");
        assert!(wire.call(&["SET", "other", "1"]).unwrap().starts_with(b"-NOPERM"));
        assert_eq!(wire.call(&["ACL", "WHOAMI"]).unwrap(), b"$3\r\napp\r\n");
        assert!(String::from_utf8_lossy(&wire.call(&["CLIENT", "LIST"]).unwrap()).contains(" user=app "));
        assert_eq!(wire.call(&["RESET"]).unwrap(), b"+RESET\r\n");
        assert_eq!(wire.call(&["ACL", "WHOAMI"]).unwrap(), b"$3\r\napp\r\n", "it is whom it was at its coming");
        // A certificate for a user that the upstream does not know grants no access.
        let mut ghost =
            TlsConnection::connect(lockgate.tls_addr(), &certificates.client_config(Some("ghost"))).unwrap();
        assert!(ghost.call(&["SET", "app:x", "1"]).unwrap().starts_with(b"-WRONGPASS"));
    }
}

#[test]
fn changed_certificates_are_taken_over_and_bad_ones_are_not() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&[]);
    let lockgate = with_tls(&server, &certificates, "");
    let client = certificates.client_config(None);
    let mut standing = TlsConnection::connect(lockgate.tls_addr(), &client).unwrap();
    let first = standing.server_certificate();
    let shown = || TlsConnection::connect(lockgate.tls_addr(), &client).unwrap().server_certificate();

    // An incomplete update is ignored.
    std::fs::write(certificates.path("server.crt"), "no certificate").unwrap();
    tools::signal(lockgate.pid(), Signal::SIGHUP);
    eventually("the log says why", || {
        let output = lockgate.output();
        (output.contains("keeping the old ones") && output.contains("server.crt contains no certificate")).then_some(())
    });
    assert_eq!(shown(), first);

    // Changed files are reloaded without a signal.
    certificates.reissue(&[]);
    eventually("the new certificate is shown", || (shown() != first).then_some(()));
    assert_eq!(standing.call(&["PING"]).unwrap(), b"+PONG\r\n", "who is connected stays");
}

#[test]
fn invalid_handshakes_are_closed_without_affecting_others() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&[]);
    let table = certificates.tls_table("[limits]\nhandshake_timeout = '1s'");
    let lockgate = Lockgate::for_server_with(&server, &table);
    let client = certificates.client_config(None);
    let mut other = TlsConnection::connect(lockgate.tls_addr(), &client).unwrap();

    // Plain text on the TLS port.
    let mut plain = TcpStream::connect(lockgate.tls_addr()).unwrap();
    plain.set_read_timeout(Some(TIMEOUT)).unwrap();
    plain.write_all(b"*1\r\n$4\r\nPING\r\n").unwrap();
    let mut answer = Vec::new();
    let _ = plain.read_to_end(&mut answer);
    assert_eq!(answer.first(), Some(&0x15), "a TLS alert, and the end: {answer:?}");

    // Incomplete handshakes, and one that never starts, all time out.
    let hello = client_hello(&certificates);
    let started_at = Instant::now();
    let mut halves: Vec<TcpStream> = (0..hello.len())
        .step_by(20)
        .map(|cut| {
            let mut half = TcpStream::connect(lockgate.tls_addr()).unwrap();
            half.set_read_timeout(Some(TIMEOUT)).unwrap();
            half.write_all(&hello[..cut]).unwrap();
            half
        })
        .collect();
    assert_eq!(other.call(&["PING"]).unwrap(), b"+PONG\r\n");
    for half in &mut halves {
        let mut rest = Vec::new();
        let _ = half.read_to_end(&mut rest);
        assert!(rest.is_empty() || rest[0] == 0x15, "{rest:?}");
    }
    assert!(started_at.elapsed() >= Duration::from_millis(900), "they had their time");
    // A corrupt record closes only its own connection.
    let mut broken = TlsConnection::connect(lockgate.tls_addr(), &client).unwrap();
    assert_eq!(broken.call(&["PING"]).unwrap(), b"+PONG\r\n");
    broken.socket().write_all(&[0x17, 3, 3, 0, 5, 1, 2, 3, 4, 5]).unwrap();
    assert!(broken.frame().is_err());
    assert_eq!(other.call(&["PING"]).unwrap(), b"+PONG\r\n");
    eventually("nobody else is left", || {
        let list = lockgate.wire().call(&["CLIENT", "LIST"]);
        (String::from_utf8_lossy(&list).matches("id=").count() == 2).then_some(())
    });
}

#[test]
fn handshakes_leave_nothing_behind() {
    let count = std::env::var("LOCKGATE_HANDSHAKES").map_or(1000, |count| count.parse().expect("a number"));
    let server = RedisServer::start();
    let certificates = Certificates::make(&[]);
    let lockgate = with_tls(&server, &certificates, "");
    let hello = client_hello(&certificates);
    let round = |count: usize| {
        for number in 0..count {
            let client = certificates.client_config(None);
            let mut wire = TlsConnection::connect(lockgate.tls_addr(), &client).unwrap();
            if number % 10 == 0 {
                assert_eq!(wire.call(&["PING"]).unwrap(), b"+PONG\r\n");
            }
            let mut half = TcpStream::connect(lockgate.tls_addr()).unwrap();
            half.write_all(&hello[..number % hello.len()]).unwrap();
        }
    };
    round(300);
    let before = tools::resident_bytes(lockgate.pid());
    round(count);
    lockgate.assert_memory_settles_below(before + (4 << 20));
}

#[test]
fn a_shutdown_does_not_wait_for_handshakes() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&[]);
    let mut lockgate =
        Lockgate::for_server_with(&server, &certificates.tls_table("[limits]\nhandshake_timeout = '0s'"));
    let _half = TcpStream::connect(lockgate.tls_addr()).unwrap();
    eventually("it is there", || {
        let list = lockgate.wire().call(&["CLIENT", "LIST"]);
        (String::from_utf8_lossy(&list).matches("id=").count() == 2).then_some(())
    });
    let started_at = Instant::now();
    lockgate.terminate();
    assert!(lockgate.exit().success());
    assert!(started_at.elapsed() < Duration::from_secs(4), "drain_timeout is 5s");
}

/// Returns the bytes of a TLS ClientHello.
fn client_hello(certificates: &Certificates) -> Vec<u8> {
    let name = rustls::pki_types::ServerName::try_from("localhost").unwrap();
    let mut connection = rustls::ClientConnection::new(certificates.client_config(None), name).unwrap();
    let mut hello = Vec::new();
    connection.write_tls(&mut hello).unwrap();
    hello
}

/// Starts a server with a TLS port that requires client certificates.
fn redis_with_tls(certificates: &Certificates, kind: ServerKind, port: u16) -> RedisServer {
    let path = |name: &str| certificates.path(name).display().to_string();
    let ca = path("ca.crt");
    let cert = path("server.crt");
    let key = path("server.key");
    let port = port.to_string();
    RedisServer::start_with(
        kind,
        &["--tls-port", &port, "--tls-ca-cert-file", &ca, "--tls-cert-file", &cert, "--tls-key-file", &key],
    )
}

fn upstream_table(certificates: &Certificates, user: &str) -> String {
    let folder = certificates.folder().display();
    format!("[upstream_tls]\nca = '{folder}/ca.crt'\ncert = '{folder}/{user}.crt'\nkey = '{folder}/{user}.key'\n")
}

#[test]
fn the_upstream_is_reached_over_tls() {
    let certificates = Certificates::make(&["gate"]);
    let port = lockgate_testkit::server::free_port();
    let server = redis_with_tls(&certificates, ServerKind::Redis70, port);
    let url = format!("rediss://localhost:{port}");
    let lockgate = Lockgate::serve(&["--upstream", &url], Some(&upstream_table(&certificates, "gate")));
    let mut wire = lockgate.wire();
    let value = "v".repeat(2_000_000);
    assert_eq!(wire.call(&["SET", "big", &value]), b"+OK\r\n");
    assert_eq!(wire.call(&["GET", "big"]), format!("${}\r\n{value}\r\n", value.len()).as_bytes());
    for number in 0..200 {
        wire.ask(&["INCR", "n"]);
        assert_eq!(wire.frame(), format!(":{}\r\n", number + 1).as_bytes());
    }
    // Use every kind of link: locks, a transaction and a subscription.
    let mut waiter = lockgate.wire();
    assert!(wire.call(&["LOCK.ACQUIRE", "l", "ann", "TTL", "60000"]).starts_with(b":"));
    waiter.ask(&["LOCK.ACQUIRE", "l", "bob", "WAIT", "60000"]);
    eventually("bob waits", || {
        String::from_utf8_lossy(&lockgate.wire().call(&["LOCK.QUEUE", "l"])).contains("bob").then_some(())
    });
    assert_eq!(wire.call(&["LOCK.RELEASE", "l", "ann"]), b":1\r\n");
    assert!(waiter.frame().starts_with(b":"));
    assert_eq!(wire.call(&["MULTI"]), b"+OK\r\n");
    assert_eq!(wire.call(&["INCR", "n"]), b"+QUEUED\r\n");
    assert_eq!(wire.call(&["EXEC"]), b"*1\r\n:201\r\n");
    // No link uses the plain port.
    let clients = String::from_utf8_lossy(&server.side_wire().call(&["CLIENT", "LIST"])).into_owned();
    let plain = format!("laddr=127.0.0.1:{} ", server.port());
    assert!(!clients.contains(&plain) && clients.contains(&format!(":{port} ")), "{clients}");
    let mut ping = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    let folder = certificates.folder().display();
    ping.args(["ping", "--listen", &lockgate.addr().to_string(), "--upstream", &url]);
    ping.env("LOCKGATE_UPSTREAM_TLS__CA", format!("{folder}/ca.crt"));
    ping.env("LOCKGATE_UPSTREAM_TLS__CERT", format!("{folder}/gate.crt"));
    ping.env("LOCKGATE_UPSTREAM_TLS__KEY", format!("{folder}/gate.key"));
    assert_eq!(run(&mut ping), "+PONG");
}

#[test]
fn an_untrusted_upstream_is_not_used() {
    let certificates = Certificates::make(&["gate"]);
    let others = Certificates::make(&["gate"]);
    let port = lockgate_testkit::server::free_port();
    let _server = redis_with_tls(&certificates, ServerKind::Redis70, port);
    let table = upstream_table(&others, "gate");
    for (url, table, why) in [
        (format!("rediss://localhost:{port}"), table, "certificate"),
        (format!("rediss://127.0.0.2:{port}"), upstream_table(&certificates, "gate"), "cannot connect"),
        (
            format!("rediss://localhost:{port}"),
            upstream_table(&certificates, "gate") + "server_name = 'elsewhere'",
            "not valid for name",
        ),
    ] {
        let lockgate = Lockgate::serve(&["--upstream", &url], Some(&table));
        let answer = lockgate.wire().call(&["LOCK.ACQUIRE", "l", "ann"]);
        assert!(answer.starts_with(b"-UNAVAILABLE"), "{}", answer.escape_ascii());
        eventually(&format!("the log says why: {why}"), || lockgate.output().contains(why).then_some(()));
    }
    // `server_name` overrides the host name that is checked against the certificate.
    let lockgate = Lockgate::serve(
        &["--upstream", &format!("rediss://localhost:{port}")],
        Some(&(upstream_table(&certificates, "gate") + "server_name = '127.0.0.1'")),
    );
    assert_eq!(lockgate.wire().call(&["PING"]), b"+PONG\r\n");
}

#[test]
fn a_lost_tls_link_reconnects() {
    let certificates = Certificates::make(&["gate"]);
    let port = lockgate_testkit::server::free_port();
    let server = redis_with_tls(&certificates, ServerKind::Redis70, port);
    let url = format!("rediss://localhost:{port}");
    let lockgate = Lockgate::serve(&["--upstream", &url], Some(&upstream_table(&certificates, "gate")));
    let mut wire: Wire = lockgate.wire();
    assert_eq!(wire.call(&["SET", "k", "1"]), b"+OK\r\n");
    assert_eq!(server.side_wire().call(&["CLIENT", "KILL", "TYPE", "normal"]).first(), Some(&b':'));
    eventually("it goes on", || {
        let mut fresh = lockgate.wire();
        fresh.ask(&["GET", "k"]);
        fresh.try_frame(TIMEOUT).is_ok_and(|frame| frame == b"$1\r\n1\r\n").then_some(())
    });
}
