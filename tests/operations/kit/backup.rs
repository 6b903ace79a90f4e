//! A backup that `lockgate-backup run` has accepted can be drilled and restored, whatever the server's settings are.

use super::{configs, run};
use lockgate_testkit::{Certificates, RedisServer, ServerKind, on_each_server, tools};
use std::process::Command;

struct Backups {
    folder: tempfile::TempDir,
    variables: Vec<(&'static str, String)>,
}

impl Backups {
    /// Backups of `server`, made with the programs of `tools`.
    fn of(server: &RedisServer, tools: ServerKind) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut path = std::env::var("PATH").unwrap();
        if tools != ServerKind::Redis70 {
            let programs = format!("test-servers/conda/{}/bin", tools.name());
            path = format!("{}:{path}", tools::target_dir().join(programs).display());
        }
        // No socket could have such a long path.
        let backups = folder.path().join("b".repeat(110)).display().to_string();
        let variables = vec![("PATH", path), ("BACKUP_SERVER", server.addr().to_string()), ("BACKUP_FOLDER", backups)];
        Backups { folder, variables }
    }

    fn command(&self, action: &str) -> Command {
        let mut command = Command::new(configs().join("backup/lockgate-backup"));
        command.arg(action).env("BACKUP_CONFIG", "/dev/null").envs(self.variables.clone());
        command
    }

    #[track_caller]
    fn assert_fails(&self, action: &str, code: i32, advice: &str) {
        let output = self.command(action).output().unwrap();
        let has_advice = String::from_utf8_lossy(&output.stderr).contains(advice);
        assert!(output.status.code() == Some(code) && has_advice, "{output:?}");
    }

    fn data_dir(&self) -> String {
        self.folder.path().join("data").display().to_string()
    }

    fn restore_and_start(&self, kind: ServerKind, settings: &[&str]) -> RedisServer {
        run(self.command("restore").arg(self.data_dir()));
        RedisServer::start_with(kind, &[&["--dir", &self.data_dir()], settings].concat())
    }
}

fn start(kind: ServerKind, settings: &[&str]) -> RedisServer {
    RedisServer::start_with(kind, &[&["--repl-diskless-sync-delay", "0"], settings].concat())
}

on_each_server!(a_server_with_unusual_settings_is_restored);
fn a_server_with_unusual_settings_is_restored(kind: ServerKind) {
    let settings = "--databases 64 --rdbchecksum no --rdbcompression no --dbfilename own.rdb \
                    --appendonly yes --appendfilename own.log --appenddirname logs";
    let settings: Vec<&str> = settings.split(' ').collect();
    let server = start(kind, &settings);
    let mut client = server.wire();
    client.call(&["FUNCTION", "LOAD", "#!lua name=l\nredis.register_function('f', function() return 7 end)"]);
    client.run("SELECT 63");
    client.run("SET fruit apple");
    let backups = Backups::of(&server, kind);
    run(&mut backups.command("run"));
    assert!(run(&mut backups.command("drill")).contains("can be restored: 1 keys"));

    std::fs::create_dir(backups.data_dir()).unwrap();
    let earlier = RedisServer::start_with(kind, &[&["--dir", &backups.data_dir()], &settings[..]].concat());
    assert_eq!(earlier.wire().run("SAVE").text(), "OK");
    drop(earlier);
    let mut restored = backups.restore_and_start(kind, &settings);
    for _ in ["the append-only file", "the snapshot"] {
        let mut client = restored.wire();
        client.run("SELECT 63");
        assert_eq!((client.run("GET fruit").text(), client.run("FCALL f 0").int()), ("apple".into(), 7));
        restored.restart_with(&["--appendonly", "no"]);
    }
}

on_each_server!(a_master_of_a_cluster_is_drilled: valkey_91);
fn a_master_of_a_cluster_is_drilled(kind: ServerKind) {
    let bus_port = lockgate_testkit::server::free_port().to_string();
    let server = start(kind, &["--cluster-enabled", "yes", "--cluster-port", &bus_port]);
    let mut client = server.wire();
    client.run("CLUSTER ADDSLOTSRANGE 0 16383");
    lockgate_testkit::eventually("the cluster is up", || (!client.run("SET fruit apple").is_error("")).then_some(()));
    let backups = Backups::of(&server, kind);
    run(&mut backups.command("run"));
    assert!(run(&mut backups.command("drill")).contains("can be restored: 1 keys"));
}

#[test]
fn a_hash_whose_field_expires_is_restored_on_valkey_91() {
    let certificates = Certificates::make(&["backup"]);
    let tls_port = lockgate_testkit::server::free_port();
    let tls = certificates.folder().display();
    let settings = format!(
        "--tls-port {tls_port} --tls-cert-file {tls}/server.crt --tls-key-file {tls}/server.key --tls-ca-cert-file {tls}/ca.crt"
    );
    let server = start(ServerKind::Valkey91, &settings.split(' ').collect::<Vec<_>>());
    let mut client = server.wire();
    client.call(&["ACL", "SETUSER", "backup", "on", ">pä ss", "+sync", "+replconf"]);
    client.run("HSET cart a 1");
    client.run("HEXPIRE cart 6000 FIELDS 1 a");
    Backups::of(&server, ServerKind::Redis70).assert_fails("run", 1, "those of Valkey 9; install them");

    let tls_options = format!("--tls --cacert {tls}/ca.crt --cert {tls}/backup.crt --key {tls}/backup.key");
    for connection in [
        vec![],
        vec![("BACKUP_SOCKET", server.socket().display().to_string())],
        vec![("BACKUP_SERVER", format!("127.0.0.1:{tls_port}")), ("BACKUP_TLS", tls_options)],
    ] {
        let mut backups = Backups::of(&server, ServerKind::Valkey91);
        backups.variables.extend([("BACKUP_USER", "backup".into()), ("REDISCLI_AUTH", "pä ss".into())]);
        backups.variables.extend(connection);
        run(&mut backups.command("run"));
        let restored = backups.restore_and_start(ServerKind::Valkey91, &["--appendonly", "yes"]);
        assert!(restored.wire().run("HTTL cart FIELDS 1 a").items()[0].int() > 0);
        // The next copy comes from the server's disk, and has another framing.
        client.run("CONFIG SET repl-diskless-sync no");
    }
}

#[test]
fn run_says_that_a_backup_needs_a_module_and_keeps_it() {
    let folder = tempfile::tempdir().unwrap();
    let module = folder.path().join("module.so").display().to_string();
    run(Command::new("cc")
        .args(["-shared", "-fPIC", "-o", &module])
        .arg(tools::source_dir().join("tests/kit/module.c")));
    let server = start(ServerKind::Redis70, &["--loadmodule", &module]);
    server.wire().run("SET fruit apple");
    let mut backups = Backups::of(&server, ServerKind::Redis70);
    backups.assert_fails("run", 4, "BACKUP_MODULES");
    backups.assert_fails("drill", 1, "BACKUP_MODULES");
    backups.variables.push(("BACKUP_MODULES", module.clone()));
    let restored = backups.restore_and_start(ServerKind::Redis70, &["--loadmodule", &module]);
    assert_eq!(restored.wire().run("GET fruit").text(), "apple");
    run(&mut backups.command("run"));
}
