//! Certificates and revocation lists outside their validity period show in health until they are replaced.

use super::{detailed_health as health, with_admin};
use lockgate_testkit::{Admin, Certificates, Lockgate, RedisServer, ServerKind, eventually, server::free_port};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

const CA_CONFIG: &str = "[ca]\ndefault_ca = own\n[own]\ndatabase = index\nserial = serial\nnew_certs_dir = .\n\
                         default_md = sha256\nunique_subject = no\npolicy = any\n[any]\ncommonName = supplied\n\
                         [leaf]\nbasicConstraints = CA:FALSE\nsubjectAltName = DNS:localhost\n\
                         [authority]\nbasicConstraints = critical,CA:TRUE\n";

/// Issues certificates with any dates, which are given in days from now.
struct Issuer(Certificates);

impl Issuer {
    fn new() -> Self {
        let certificates = Certificates::make(&["gate"]);
        for (name, text) in [("ca.cnf", CA_CONFIG), ("index", ""), ("serial", "01\n")] {
            std::fs::write(certificates.path(name), text).unwrap();
        }
        Issuer(certificates)
    }

    fn openssl(&self, arguments: &str) -> String {
        let output = Command::new("openssl").current_dir(self.0.folder()).args(arguments.split(' ')).output().unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// A certificate in PEM for the key `{key}.key`. `kind` is a section of `CA_CONFIG`, and becomes the common name.
    fn certificate(&self, key: &str, kind: &str, from: i64, to: i64) -> String {
        self.openssl(&format!("req -new -key {key}.key -subj /CN={kind} -out request"));
        self.sign(&format!("-in request -notext -extensions {kind} -startdate {} -enddate {}", date(from), date(to)))
    }

    fn revocation_list(&self, from: i64, to: i64) -> String {
        std::fs::write(self.0.path("crlnumber"), "01\n").unwrap();
        std::fs::write(self.0.path("ca.cnf"), CA_CONFIG.replace("[any]", "crlnumber = crlnumber\n[any]")).unwrap();
        self.sign(&format!("-gencrl -crl_lastupdate {} -crl_nextupdate {}", date(from), date(to)))
    }

    fn sign(&self, arguments: &str) -> String {
        self.openssl(&format!("ca -batch -config ca.cnf -cert ca.crt -keyfile ca.key {arguments}"))
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.path(name)).unwrap()
    }

    fn replace(&self, name: &str, text: &str) {
        std::fs::write(self.0.path("new"), text).unwrap();
        std::fs::rename(self.0.path("new"), self.0.path(name)).unwrap();
    }
}

fn date(days: i64) -> String {
    let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().cast_signed() + days * 86_400;
    let output = Command::new("date").args(["-u", "-d", &format!("@{at}"), "+%y%m%d%H%M%SZ"]).output().unwrap();
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Waits until the reasons about TLS files are exactly these codes with these settings, and returns the report.
#[track_caller]
fn await_reasons(lockgate: &Lockgate, expected: &[(&str, &str)]) -> serde_json::Value {
    eventually(&format!("health reports {expected:?}"), || {
        let report = health(lockgate);
        let reasons = report["reasons"].as_array().unwrap().iter();
        let reasons = reasons.map(|reason| (reason["code"].as_str().unwrap(), reason["says"].as_str().unwrap()));
        let found: Vec<_> = reasons.filter(|(code, _)| code.starts_with("cert") || code.starts_with("crl")).collect();
        let is_reported = |(code, setting): &(&str, &str)| {
            found.iter().any(|found| found.0 == *code && found.1.contains(&format!("({setting})")))
        };
        (found.len() == expected.len() && expected.iter().all(is_reported)).then(|| report.clone())
    })
}

#[test]
fn an_invalid_listener_certificate_degrades_health_until_it_is_replaced() {
    let issuer = Issuer::new();
    let server = RedisServer::start();
    let valid = issuer.read("server.crt");
    issuer.replace("server.crt", &issuer.certificate("server", "leaf", -30, -3));
    let lockgate = with_admin(&server.url(), &issuer.0.tls_table(""));
    let admin = Admin::of(&lockgate);
    eventually("the plain listener keeps the node ready", || (admin.ask("GET", "/readyz").status == 200).then_some(()));
    eventually("health is degraded", || (health(&lockgate)["status"] == "degraded").then_some(()));
    let says = await_reasons(&lockgate, &[("certificate_expired", "tls.cert")])["reasons"].to_string();
    for part in ["server.crt", "CN=leaf", "expired 3 days ago", "replace the file"] {
        assert!(says.contains(part), "{says}");
    }
    assert!(lockgate.wire3().run("LOCK.HEALTH").field("health_score").int() <= 50);
    assert!(admin.ask("GET", "/metrics").body.contains("lockgate_tls_valid{setting=\"tls.cert\"} 0\n"));

    let expired_intermediate = valid.clone() + &issuer.certificate("gate", "authority", -30, -1);
    for (chain, code) in [
        (issuer.certificate("server", "leaf", 2, 90), "certificate_not_yet_valid"),
        (expired_intermediate, "certificate_expired"),
        (issuer.certificate("server", "leaf", -80, 5), "certificate_expiring"),
    ] {
        issuer.replace("server.crt", &chain);
        await_reasons(&lockgate, &[(code, "tls.cert")]);
    }
    issuer.replace("server.crt", &valid);
    await_reasons(&lockgate, &[]);
    eventually("health is ok", || (health(&lockgate)["status"] == "ok").then_some(()));
    assert!(admin.ask("GET", "/metrics").body.contains("lockgate_tls_valid{setting=\"tls.cert\"} 1\n"));
}

#[test]
fn every_other_tls_file_is_monitored_too() {
    let issuer = Issuer::new();
    let folder = issuer.0.folder().display().to_string();
    let port = free_port();
    let arguments = format!(
        "--tls-port {port} --tls-ca-cert-file {folder}/ca.crt --tls-cert-file {folder}/server.crt --tls-key-file {folder}/server.key"
    );
    let _server = RedisServer::start_with(ServerKind::Redis70, &arguments.split(' ').collect::<Vec<_>>());
    let old_ca = issuer.certificate("ca", "authority", -30, -1);
    let key = issuer.read("server.key");
    // An expired CA is no problem if its successor is in the same file.
    let both_cas = old_ca.clone() + &issuer.read("ca.crt");
    let files = [
        ("more.pem", issuer.certificate("server", "leaf", -9, -1) + &key, issuer.read("server.crt") + &key),
        ("cas.crt", old_ca, both_cas),
        ("revoked.pem", issuer.revocation_list(-8, -1), issuer.revocation_list(-1, 6)),
        ("gate.crt", issuer.certificate("gate", "leaf", -9, -1), issuer.read("gate.crt")),
    ];
    files.iter().for_each(|(name, expired, _)| issuer.replace(name, expired));
    let config = issuer.0.tls_table(
        "more_certs = ['{folder}/more.pem']\nclient_ca = '{folder}/cas.crt'\nclient_crl = '{folder}/revoked.pem'\n\
         [upstream_tls]\nca = '{folder}/cas.crt'\ncert = '{folder}/gate.crt'\nkey = '{folder}/gate.key'",
    );
    let lockgate = with_admin(&format!("rediss://localhost:{port}"), &config);
    let expired = ["tls.more_certs", "tls.client_ca", "upstream_tls.ca", "upstream_tls.cert"];
    let expired = expired.map(|setting| ("certificate_expired", setting));
    await_reasons(&lockgate, &[&expired[..], &[("crl_expired", "tls.client_crl")]].concat());
    files.iter().for_each(|(name, _, valid)| issuer.replace(name, valid));
    await_reasons(&lockgate, &[]);
}

#[test]
fn an_empty_trust_store_is_named_as_the_cause() {
    let empty = tempfile::tempdir().unwrap();
    let url = format!("rediss://localhost:{}", free_port());
    for arguments in [&["serve", "--listen", "127.0.0.1:0", "--admin", "off", "--upstream"][..], &["ping", "--connect"]]
    {
        let mut command = super::ping::lockgate_command();
        command.env("SSL_CERT_DIR", empty.path()).env("SSL_CERT_FILE", "/dev/null");
        let output = command.args(arguments).arg(&url).output().unwrap();
        let says = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && says.contains("install the package ca-certificates"), "{output:?}");
    }
}
