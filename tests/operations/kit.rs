//! The deployment files in `configs/`. Each is validated by its own tool's checker, and then tested in use.

mod backup;
mod dashboards;
mod deployments;
mod node_alerts;

use lockgate_testkit::{Admin, Certificates, Lockgate, RedisServer, eventually, tools};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

fn configs() -> PathBuf {
    tools::source_dir().join("configs")
}

/// Returns a command for a program in the Python environment of `tests/kit/requirements.txt`.
fn python(name: &str) -> Command {
    Command::new(tools::target_dir().join("kit-venv/bin").join(name))
}

/// Runs the command, asserts that it succeeds, and returns its output.
#[track_caller]
fn run(command: &mut Command) -> String {
    let output = command
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}; scripts/setup-extra-tests.sh installs what is missing"));
    let said = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}:\n{said}");
    said.trim_end().to_owned()
}

/// Returns all files below `folder` whose name has the given suffix.
fn files(folder: &Path, end: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path, end));
        } else if path.to_string_lossy().ends_with(end) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Returns the `lockgate_*` metric names in `text`, without the `_bucket` suffix of histograms.
fn metrics_in(text: &str) -> BTreeSet<String> {
    let args = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let ours = args.filter(|arg| arg.starts_with("lockgate_"));
    ours.map(|name| name.trim_end_matches("_bucket").to_owned()).collect()
}

#[test]
fn prometheus_and_alertmanager_files_are_valid() {
    run(Command::new("promtool").args(["check", "rules"]).arg(configs().join("prometheus/alerts.yml")));
    run(Command::new("promtool").args(["test", "rules"]).arg(tools::source_dir().join("tests/kit/alerts.yml")));
    run(Command::new("amtool").arg("check-config").arg(configs().join("alertmanager/alertmanager.yml")));
    // The token file only exists in the container, so substitute a temporary one.
    let folder = tempfile::tempdir().unwrap();
    let token = folder.path().join("token");
    std::fs::write(&token, "x").unwrap();
    std::fs::copy(configs().join("prometheus/alerts.yml"), folder.path().join("alerts.yml")).unwrap();
    let config = std::fs::read_to_string(configs().join("prometheus/prometheus.yml")).unwrap();
    let config = config.replace("/run/secrets/admin-token", token.to_str().unwrap());
    std::fs::write(folder.path().join("prometheus.yml"), config).unwrap();
    run(Command::new("promtool").args(["check", "config"]).arg(folder.path().join("prometheus.yml")));
}

#[test]
fn compose_and_kubernetes_files_are_valid() {
    let check = ["--builtin-schema", "vendor.compose-spec"];
    run(python("check-jsonschema").args(check).arg(configs().join("compose.yaml")));
    let whole = run(Command::new("kubectl").arg("kustomize").arg(configs()));
    let folder = tempfile::tempdir().unwrap();
    let rendered = folder.path().join("all.yaml");
    std::fs::write(&rendered, whole).unwrap();
    let mut check = python("kubernetes-validate");
    run(check.arg("--strict").arg(rendered).args(files(&configs().join("kubernetes/examples"), ".yaml")));
}

/// Renders the Helm chart with these values, and returns the manifests or the error.
fn chart(values: &[&str]) -> Result<String, String> {
    let helm = tools::target_dir().join("test-servers/helm");
    assert!(helm.exists(), "{} is missing; tests/setup/fetch-servers.sh installs it with micromamba", helm.display());
    let values = values.iter().flat_map(|value| ["--set", value]);
    let output = Command::new(helm)
        .args(["template", "jobs"])
        .arg(configs().join("helm/lockgate"))
        .args(values)
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// The settings in the pod's environment. Those that come from secrets or from the pod have no literal value, and are left out.
fn literal_variables(rendered: &str) -> impl Iterator<Item = (String, &str)> {
    let lines = rendered.lines().filter_map(|line| line.trim().strip_prefix("- { name: LOCKGATE_"));
    let variables = lines.filter_map(|line| line.trim_end_matches(" }").split_once(", value: "));
    variables.map(|(name, value)| (format!("LOCKGATE_{name}"), value.trim_matches('"')))
}

#[test]
fn the_helm_chart_makes_what_kubernetes_and_lockgate_take() {
    let folder = tempfile::tempdir().unwrap();
    let all = "users.secret=people,tls.secret=certificate,admin.secret=token,service.type=LoadBalancer,\
               terraform.secret=password,terraform.claim=states";
    for (at, values) in
        [["upstream=redis://redis:6379", "replicas=1"], ["upstreamSecret=redis", all]].iter().enumerate()
    {
        let rendered = chart(values).unwrap();
        let file = folder.path().join(format!("{at}.yaml"));
        std::fs::write(&file, &rendered).unwrap();
        run(python("kubernetes-validate").arg("--strict").arg(file));
        let settings = rendered.lines().skip_while(|line| !line.contains("lockgate.toml: |")).skip(1);
        let settings: Vec<&str> = settings.map_while(|line| line.strip_prefix("    ")).collect();
        assert!(settings.contains(&"[links]"), "{rendered}");
        let file = folder.path().join("lockgate.toml");
        std::fs::write(&file, settings.join("\n")).unwrap();
        let mut check = Command::new(env!("CARGO_BIN_EXE_lockgate"));
        check.args(["config", "check", "--config"]).arg(file);
        check.envs(literal_variables(&rendered));
        let states = ["STATE_DIR, value: /var/lib/lockgate/terraform", "mountPath: /var/lib/lockgate/terraform"];
        for file in ["tls.crt", "tls.key", "users.acl", "TERRAFORM__TOKEN", "claimName: states"].iter().chain(&states) {
            assert_eq!(rendered.contains(file), at == 1, "{file} in:\n{rendered}");
        }
        if at == 0 {
            run(check.env("LOCKGATE_ADMIN_TOKEN", "from a secret"));
        }
    }
}

#[test]
fn the_helm_chart_turns_on_strict_failover() {
    for (is_enabled, max_ttl) in [(false, "30s"), (true, "30s"), (true, "10s")] {
        let values = format!("strictFailover.enabled={is_enabled},strictFailover.maxTtl={max_ttl}");
        let rendered = chart(&["upstream=redis://redis:6379", &values]).unwrap();
        let mut check = Command::new(env!("CARGO_BIN_EXE_lockgate"));
        check.args(["config", "check"]).env("LOCKGATE_ADMIN_TOKEN", "from a secret").envs(literal_variables(&rendered));
        let output = check.output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{text}");
        assert_eq!(text.contains("failover.strict") && text.contains(max_ttl), is_enabled, "{text}");
    }
}

#[test]
fn the_helm_chart_says_what_is_wrong_with_its_values() {
    for (value, output) in [
        ("replicas=2", "say where Redis is"),
        ("upstream=redis://:secret@redis", "name it in upstreamSecret"),
        ("upstream=redis-sentinel://a/main?sentinel_password=secret", "name it in upstreamSecret"),
        ("upstrem=redis://redis", "'upstrem' not allowed"),
        ("service.port=0", "/service/port"),
        ("terraform.claim=states", "states need a password"),
        ("config=terraform.state_dir = '/data'", "name that in terraform.claim"),
        ("env[0].name=LOCKGATE_TERRAFORM__STATE_DIR", "name that in terraform.claim"),
    ] {
        let made = chart(&[value]);
        let error = made.expect_err(value);
        assert!(error.contains(output), "{value}: {error}");
    }
}

#[test]
fn scripts_and_images_pass_their_linters() {
    let root = tools::source_dir();
    let mut scripts = files(&root.join("scripts"), ".sh");
    scripts.extend(files(&configs(), ".sh"));
    scripts.push(configs().join("backup/lockgate-backup"));
    run(Command::new("shellcheck").arg("-x").args(scripts).current_dir(&root));
    run(python("hadolint").arg(root.join("Dockerfile")).arg(configs().join("backup/Dockerfile")));
}

#[test]
fn every_image_installs_ca_certificates() {
    // The default image builds on the stage `bare`.
    for (file, stage) in [("Dockerfile", " AS bare"), ("configs/backup/Dockerfile", "")] {
        let text = std::fs::read_to_string(tools::source_dir().join(file)).unwrap();
        let stage = text.split("\nFROM ").skip(1).find(|text| text.lines().next().unwrap().ends_with(stage)).unwrap();
        assert!(
            stage.lines().any(|line| line.contains("apt-get install") && line.contains(" ca-certificates")),
            "{file}"
        );
    }
}

#[test]
fn probes_that_restart_a_node_do_not_depend_on_the_upstream() {
    let mut manifests = files(&configs(), ".yaml");
    manifests.push(tools::source_dir().join("Dockerfile"));
    let mut probes = 0;
    for file in manifests {
        for line in std::fs::read_to_string(&file).unwrap().lines() {
            let restarts = ["HEALTHCHECK", "healthcheck:", "livenessProbe:", "startupProbe:"];
            if restarts.iter().any(|kind| line.contains(kind))
                && (line.contains("lockgate") || line.contains("port: admin"))
            {
                assert!(line.contains("--live") || line.contains("/healthz"), "{}: {line}", file.display());
                probes += 1;
            }
        }
    }
    assert_eq!(probes, 4);
}

#[test]
fn alerts_and_dashboards_only_use_existing_metrics() {
    let server = RedisServer::start();
    let certificates = Certificates::make(&[]);
    let config = certificates.tls_table("[health]\ncheck_interval = '100ms'");
    let lockgate = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], Some(&config));
    let admin = Admin::of(&lockgate);
    let mut reported = eventually("all figures are told", || {
        let body = admin.ask("GET", "/metrics").body;
        (body.contains("lockgate_upstream_slow_commands") && body.contains("lockgate_upstream_memory")).then_some(body)
    });
    reported += &std::fs::read_to_string(configs().join("backup/lockgate-backup")).unwrap();
    let reported = metrics_in(&reported);

    let mut queries = vec![std::fs::read_to_string(configs().join("prometheus/alerts.yml")).unwrap()];
    let boards = files(&configs().join("grafana/dashboards"), ".json");
    assert_eq!(boards.len(), 4);
    let mut rules = String::from("groups:\n- name: dashboards\n  rules:\n");
    for board in boards {
        let text = std::fs::read_to_string(&board).unwrap();
        let board: serde_json::Value = serde_json::from_str(&text).unwrap();
        for target in board["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap())
        {
            let query = target["expr"].as_str().unwrap().replace("$__rate_interval", "1m");
            rules += &format!("  - record: a:b\n    labels: {{ n: '{}' }}\n    expr: {query:?}\n", queries.len());
            queries.push(query);
        }
    }
    for query in &queries {
        let missing: Vec<String> = metrics_in(query).difference(&reported).cloned().collect();
        assert!(missing.is_empty(), "nobody tells {missing:?}, for which this asks: {query}");
    }
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("rules.yml"), rules).unwrap();
    run(Command::new("promtool").args(["check", "rules"]).arg(folder.path().join("rules.yml")));
}

#[test]
fn redis_with_the_settings_for_tls_serves_lockgate() {
    let certificates = Certificates::make(&["lockgate"]);
    let folder = certificates.folder().display().to_string();
    let port = lockgate_testkit::server::free_port().to_string();
    let settings = std::fs::read_to_string(configs().join("redis/tls.conf")).unwrap();
    let settings = settings.replace("/etc/redis/tls", &folder).replace("tls-port 6379", &format!("tls-port {port}"));
    std::fs::write(certificates.path("tls.conf"), settings).unwrap();
    let include = certificates.path("tls.conf").display().to_string();
    let _server = RedisServer::start_with(lockgate_testkit::ServerKind::Redis70, &["--include", &include]);
    let config = format!(
        "[upstream_tls]\nca = '{folder}/ca.crt'\ncert = '{folder}/lockgate.crt'\nkey = '{folder}/lockgate.key'\n"
    );
    let lockgate = Lockgate::serve(&["--upstream", &format!("rediss://localhost:{port}")], Some(&config));
    eventually("a lock over TLS", || {
        lockgate.wire().call(&["LOCK.ACQUIRE", "orders:1", "ann"]).starts_with(b":").then_some(())
    });
}

/// Runs the services of the compose file in private network and mount namespaces (see `tests/kit/stage.py`).
#[test]
fn the_compose_file_works_as_it_lies_there() {
    let mut scenario = Command::new("unshare");
    scenario.args(["--net", "--mount"]).arg(tools::target_dir().join("kit-venv/bin/python"));
    scenario.arg(tools::source_dir().join("tests/kit/story.py")).arg(env!("CARGO_BIN_EXE_lockgate"));
    let reported = run(&mut scenario);
    println!("{reported}");
    assert!(reported.ends_with("all of it works"), "{reported}");
}

/// A mock S3 bucket that only accepts signed requests. It is killed on drop.
struct Bucket {
    process: Child,
    url: String,
}

impl Bucket {
    fn open(folder: &Path) -> Self {
        let mut python = python("python");
        python.arg(tools::source_dir().join("tests/kit/s3.py")).arg(folder).args(["key", "secret"]);
        let mut process = python.stdout(Stdio::piped()).spawn().unwrap();
        let mut port = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut port).unwrap();
        Bucket { process, url: format!("http://127.0.0.1:{}/bucket/some/where", port.trim()) }
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn backups_are_encrypted_uploaded_and_restored() {
    let server = RedisServer::start_with(lockgate_testkit::ServerKind::Redis70, &["--repl-diskless-sync-delay", "0"]);
    server.wire().run("SET fruit apple");
    server.wire().run("SET lock:1 ann PX 600000");
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    run(Command::new("age-keygen").arg("-o").arg(at("key")));
    let public = run(Command::new("age-keygen").arg("-y").arg(at("key")));
    let bucket = Bucket::open(&at("s3"));
    let backup = |secret: &str| {
        let mut backup = Command::new(configs().join("backup/lockgate-backup"));
        backup.env("BACKUP_SERVER", server.addr().to_string()).env("BACKUP_FOLDER", at("backups"));
        backup.env("BACKUP_CONFIG", "/dev/null").env("BACKUP_METRICS", folder.path()).env("BACKUP_KEEP_HOURLY", "2");
        backup.env("BACKUP_RECIPIENT", &public).env("BACKUP_IDENTITY", at("key"));
        backup.env("BACKUP_S3", &bucket.url).env("AWS_ACCESS_KEY_ID", "key").env("AWS_SECRET_ACCESS_KEY", secret);
        backup
    };
    for round in 1..=3 {
        let output = run(backup("secret").arg("run"));
        assert!(output.contains("2 keys"), "round {round}: {output}");
        run(backup("secret").arg("drill").arg(output.split(':').next().unwrap()));
        // Backup names have a resolution of one second.
        let second = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
        let before = second();
        eventually("the next second", || (second() > before).then_some(()));
    }
    let names = run(backup("secret").arg("list"));
    let of = |tier: &str| names.lines().filter(|name| name.starts_with(tier) && name.ends_with(".rdb.zst.age")).count();
    assert_eq!((of("hourly/"), of("daily/"), of("weekly/")), (2, 1, 1), "{names}");
    assert!(std::fs::read_to_string(at("lockgate_backup_run.prom")).unwrap().contains("lockgate_backup_keys 2\n"));

    // Simulate the loss of the machine, which leaves only the uploaded backups.
    std::fs::remove_dir_all(at("backups")).unwrap();
    assert_eq!(run(backup("secret").arg("list")).lines().count(), 4);
    assert!(!backup("wrong").arg("drill").output().unwrap().status.success());
    let drill = run(backup("secret").arg("drill"));
    assert!(drill.contains("can be restored: 2 keys"), "{drill}");
    run(backup("secret").arg("restore").arg(at("data")));
    // The server loads the restored data both with and without an append-only file.
    for appendonly in ["yes", "no"] {
        let data = at("data").display().to_string();
        let server = RedisServer::start_with(
            lockgate_testkit::ServerKind::Redis70,
            &["--dir", &data, "--appendonly", appendonly],
        );
        assert_eq!(server.wire().run("GET fruit").text(), "apple", "appendonly {appendonly}");
        let refused = backup("secret").arg("restore").arg(at("data")).output().unwrap();
        assert!(String::from_utf8_lossy(&refused.stderr).contains("stop it first"), "{refused:?}");
    }
    let again = run(backup("secret").arg("restore").arg(at("data")));
    assert!(again.contains("before-restore-"), "what was there stays: {again}");
}

#[test]
fn it_is_installed_as_a_package_and_removed() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("root");
    let binary = env!("CARGO_BIN_EXE_lockgate");
    let install = || {
        let mut install = Command::new(tools::source_dir().join("scripts/install.sh"));
        install.env("DESTDIR", &root).env("PREFIX", "/usr/local");
        install
    };
    run(install().arg(binary));
    let version = run(Command::new(root.join("usr/local/bin/lockgate")).arg("--version"));
    assert!(version.starts_with(concat!("lockgate ", env!("CARGO_PKG_VERSION"), " (")), "{version}");
    for file in ["share/man/man1/lockgate-exec.1", "share/bash-completion/completions/lockgate"] {
        assert!(root.join("usr/local").join(file).metadata().unwrap().len() > 0, "{file}");
    }
    let unit = std::fs::read_to_string(root.join("usr/local/lib/systemd/system/lockgate.service")).unwrap();
    assert!(unit.contains("ExecStart=/usr/local/bin/lockgate serve --config /etc/lockgate/lockgate.toml"), "{unit}");
    run(Command::new(binary).args(["config", "check", "--config"]).arg(root.join("etc/lockgate/lockgate.toml")));
    run(install().arg("--remove"));
    assert!(!root.join("usr/local/bin/lockgate").exists() && root.join("etc/lockgate/lockgate.toml").exists());

    let make = tools::source_dir().join("scripts/make-deb.sh");
    let quickly = [("DPKG_DEB_COMPRESSOR_TYPE", "gzip"), ("DPKG_DEB_COMPRESSOR_LEVEL", "1")];
    let package = run(Command::new(make).arg(binary).arg(folder.path()).envs(quickly));
    let depends = run(Command::new("dpkg-deb").arg("--field").arg(&package).arg("Depends"));
    assert!(depends.contains("ca-certificates") && depends.contains("libc6"), "{depends}");
    let contents = run(Command::new("dpkg-deb").arg("--contents").arg(&package));
    for file in
        ["./usr/bin/lockgate\n", "./usr/share/man/man1/lockgate.1.gz\n", "./usr/lib/systemd/system/lockgate.service\n"]
    {
        assert!((contents.clone() + "\n").contains(file), "{file} in {contents}");
    }
    let unpacked = folder.path().join("unpacked");
    run(Command::new("dpkg-deb").arg("--extract").arg(&package).arg(&unpacked));
    // Verify the systemd units, with their paths pointing to the unpacked binary.
    let there = unpacked.join("usr/bin/lockgate");
    let units = files(&unpacked.join("usr/lib/systemd/system"), "");
    assert_eq!(units.len(), 3);
    for unit in &units {
        let text = std::fs::read_to_string(unit).unwrap();
        std::fs::write(unit, text.replace("/usr/bin/lockgate", there.to_str().unwrap())).unwrap();
    }
    let output = run(Command::new("systemd-analyze").args(["verify", "--man=no"]).args(units));
    assert!(!output.contains("lockgate"), "{output}");
}
