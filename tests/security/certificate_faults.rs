//! What Lockgate and its commands say about a certificate that cannot be used.

use lockgate_testkit::server::free_port;
use lockgate_testkit::{Certificates, Lockgate, RedisServer, ServerKind};
use std::process::{Command, Stdio};

const SERVER_NAME: &str = "subjectAltName=DNS:localhost";

#[track_caller]
fn openssl(certificates: &Certificates, line: &str) {
    let output = Command::new("openssl").current_dir(certificates.folder()).args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

/// Has the CA issue `odd.crt` for `server.key`. Without extensions, OpenSSL before 3.2 writes version 1.
fn issue(certificates: &Certificates, extensions: &str, options: &str) {
    std::fs::write(certificates.path("extensions"), extensions).unwrap();
    openssl(certificates, "req -new -key server.key -subj /CN=localhost -out request");
    let extfile = if extensions.is_empty() { "" } else { " -extfile extensions" };
    openssl(certificates, &format!("x509 -req -in request -CA ca.crt -CAkey ca.key -out odd.crt {options}{extfile}"));
}

/// Starts a server that presents the certificate in the file `cert`. Returns it with its `rediss://` URL.
fn tls_server(certificates: &Certificates, cert: &str, client_auth: &str) -> (RedisServer, String) {
    let [ca, cert, key] = ["ca.crt", cert, "server.key"].map(|name| certificates.path(name).display().to_string());
    let port = free_port().to_string();
    let files = ["--tls-ca-cert-file", &ca, "--tls-cert-file", &cert, "--tls-key-file", &key];
    let arguments = [&["--tls-port", &port, "--tls-auth-clients", client_auth], &files[..]].concat();
    (RedisServer::start_with(ServerKind::Redis70, &arguments), format!("rediss://localhost:{port}"))
}

/// Asserts that the command fails, and returns what it has printed.
#[track_caller]
fn failure_of(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_lockgate")).args(arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn check_config(certificates: &Certificates, config: &str) -> String {
    let file = certificates.path("lockgate.toml");
    std::fs::write(&file, config).unwrap();
    failure_of(&["config", "check", "--config", file.to_str().unwrap()])
}

/// Both a node and a command that connect to `url` say `expected`.
#[track_caller]
fn assert_explained(url: &str, trusted: &Certificates, expected: &str) {
    let ca = trusted.path("ca.crt").display().to_string();
    let said = failure_of(&["status", "--connect", url, "--connect-ca", &ca]);
    assert!(said.contains(expected), "{expected} in {said}");
    Lockgate::serve(&["--upstream", url], Some(&format!("upstream_tls.ca = '{ca}'"))).await_log(expected);
}

#[test]
fn a_servers_unusable_certificate_is_explained() {
    let certificates = Certificates::make(&[]);
    let with_name = |line: &str| format!("{SERVER_NAME}\n{line}");
    for (extensions, options, expected) in [
        ("", "-days 1", "is X.509 version 1, but version 3 is required; issue one with `configs/make-certs.sh --host"),
        ("basicConstraints=CA:FALSE", "-days 1", "has no subjectAltName"),
        (
            "subjectAltName=DNS:other,IP:10.0.0.1",
            "-days 1",
            "not valid for name 'localhost', only for other, 10.0.0.1;",
        ),
        (&with_name("basicConstraints=CA:TRUE"), "-days 1", "is a CA's (CA:TRUE)"),
        (&with_name("extendedKeyUsage=clientAuth"), "-days 1", "lacks serverAuth"),
        (&with_name("1.2.3.4=critical,ASN1:NULL"), "-days 1", "unknown extension that is marked critical"),
        (SERVER_NAME, "-days -1", "has expired; renew it"),
    ] {
        issue(&certificates, extensions, options);
        let (_server, url) = tls_server(&certificates, "odd.crt", "no");
        assert_explained(&url, &certificates, expected);
    }
}

#[test]
fn a_lack_of_trust_on_either_side_is_explained() {
    let certificates = Certificates::make(&[]);
    let others = Certificates::make(&[]);
    let (_server, url) = tls_server(&certificates, "server.crt", "yes");
    assert_explained(&url, &certificates, "the server requires a client certificate");
    assert_explained(&url, &others, "has the name of a trusted one but another key");
    openssl(&others, "req -x509 -new -key ca.key -subj /CN=Other -out ca.crt");
    assert_explained(&url, &others, "is not from a trusted CA");
}

#[test]
fn a_command_is_told_how_to_send_a_client_certificate_and_can() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&["app"]);
    let lockgate = Lockgate::for_server_with(&server, &certificates.tls_table("client_ca = '{folder}/ca.crt'"));
    let url = format!("rediss://localhost:{}", lockgate.tls_addr().port());
    let [ca, cert, key] = ["ca.crt", "app.crt", "app.key"].map(|name| certificates.path(name).display().to_string());
    let connect = ["--connect", &url, "--connect-ca", &ca];
    assert!(failure_of(&[&["status"], &connect[..]].concat()).contains("--connect-cert"));
    for (before, after) in [(&["status"][..], &[][..]), (&["locks", "list"], &[]), (&["exec", "job"], &["--", "true"])]
    {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
        command.args(before).args(connect).args(["--connect-cert", &cert, "--connect-key", &key]).args(after);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{before:?}: {output:?}");
    }
}

#[test]
fn a_clients_unusable_certificate_is_explained_in_the_log() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&[]);
    issue(&certificates, "", "-days 1");
    for (options, expected) in [
        (
            &["--cacert", "ca.crt", "--cert", "odd.crt", "--key", "server.key"][..],
            "client's certificate is X.509 version 1",
        ),
        (&["--cacert", "ca.crt"], "the client sent no certificate"),
        (&["--cacert", "odd.crt"], "the client does not trust Lockgate's certificate"),
    ] {
        let lockgate = Lockgate::for_server_with(&server, &certificates.tls_table("client_ca = '{folder}/ca.crt'"));
        let mut cli = Command::new("redis-cli");
        cli.current_dir(certificates.folder()).args(["--tls", "-p", &lockgate.tls_addr().port().to_string()]);
        cli.args(options).arg("PING").stdin(Stdio::null()).output().unwrap();
        lockgate.await_log(expected);
    }
}

#[test]
fn lockgates_own_unusable_files_are_explained() {
    let certificates = Certificates::make(&[]);
    issue(&certificates, "", "-days 1");
    let said = check_config(&certificates, &certificates.tls_table("").replace("server.crt", "odd.crt"));
    assert!(said.contains("odd.crt is invalid: the certificate is X.509 version 1"), "{said}");

    let settings = "[ca]\ndefault_ca = all\n[all]\ndatabase = index\ndefault_md = sha256\ndefault_crl_days = 30\n";
    std::fs::write(certificates.path("ca.cnf"), settings).unwrap();
    std::fs::write(certificates.path("index"), "").unwrap();
    openssl(&certificates, "ca -config ca.cnf -cert ca.crt -keyfile ca.key -gencrl -out revoked.pem");
    let table = certificates.tls_table("client_ca = '{folder}/ca.crt'\nclient_crl = '{folder}/revoked.pem'");
    let said = check_config(&certificates, &table);
    assert!(said.contains("writes version 2 if its configuration sets crlnumber"), "{said}");
}

#[test]
fn no_item_of_a_damaged_pem_file_is_skipped() {
    let certificates = Certificates::make(&[]);
    let [leaf, ca] = ["server.crt", "ca.crt"].map(|name| std::fs::read_to_string(certificates.path(name)).unwrap());
    let zero_byte = format!("server.crt:{} has a zero byte", leaf.lines().count() + 1);
    for (second, expected) in
        [("\0".repeat(ca.len()), &*zero_byte), (ca[1..].to_owned(), "BEGIN line of a certificate")]
    {
        std::fs::write(certificates.path("server.crt"), format!("{leaf}{second}")).unwrap();
        let said = check_config(&certificates, &certificates.tls_table(""));
        assert!(said.contains(expected), "{said}");
    }
}
