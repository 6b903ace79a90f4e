//! Files and URLs with common real-world quirks, tested through the binary against real servers.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sys::signal::Signal;

use lockgate_testkit::sentinels::Sentinel;
use lockgate_testkit::{
    Admin, Certificates, Fixture, Lockgate, RedisServer, Reply, ServerKind, TlsConnection, eventually, tools,
};

/// Runs the binary in `folder`, and returns its exit code and its combined stdout and stderr.
fn run_in(folder: &Path, arguments: &[&str], input: &[u8]) -> (i32, String) {
    let binary = std::env::var_os("LOCKGATE_BINARY").unwrap_or(env!("CARGO_BIN_EXE_lockgate").into());
    let mut command = Command::new(binary);
    command.args(arguments).current_dir(folder).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn run(arguments: &[&str]) -> (i32, String) {
    run_in(Path::new("/"), arguments, b"")
}

/// Writes `toml` to a file in `folder` and runs `lockgate config check` on it.
fn check_config(folder: &Path, toml: &str) -> (i32, String) {
    fs::write(folder.join("lockgate.toml"), toml).unwrap();
    run_in(folder, &["config", "check", "--config", "lockgate.toml"], b"")
}

#[track_caller]
fn assert_says(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

/// Encodes `text` as Notepad and as PowerShell's `>` would save it, with trailing blank lines.
fn saved_on_windows(text: &str) -> [Vec<u8>; 2] {
    let text = format!("\u{feff}{}\r\n\r\n", text.replace('\n', "\r\n"));
    [text.clone().into_bytes(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()]
}

fn server_with_password(password: &str) -> RedisServer {
    let server = RedisServer::start_with(ServerKind::Redis70, &[]);
    assert_eq!(server.wire().call(&["CONFIG", "SET", "requirepass", password]), b"+OK\r\n");
    server
}

#[test]
fn an_unencoded_password_reaches_the_upstream_and_lockgate() {
    let password = "Zk9/x+Q=?#@:, ä%";
    let server = server_with_password(password);
    let config = format!("upstream = 'redis://:${{PASSWORD}}@{}'\ntrust_clients = true", server.addr());
    let lockgate = Lockgate::serve_with_env("127.0.0.1:0", &[], Some(&config), &[("PASSWORD", password)]);
    assert!(matches!(lockgate.wire().run("LOCK.ACQUIRE a ann TTL 600000"), Reply::Int(_)));
    for url in [format!("redis://:{password}@{}", lockgate.addr()), format!("{},password={password}", lockgate.addr())]
    {
        let (code, text) = run(&["top", "--connect", &url]);
        assert!(code == 0 && text.contains("ann"), "{text}");
    }
    assert!(!lockgate.output().contains("Zk9"));
    let (code, text) = run(&["check", "--upstream", "redis://:Zk9", "x+Q=", "rest@127.0.0.1:1"]);
    assert!(code == 2 && text.contains("in quotes") && !text.contains("x+Q"), "{text}");
}

#[test]
fn a_rejected_password_that_was_decoded_says_so_everywhere() {
    let server = server_with_password("S3c%41ret");
    let url = format!("redis://:S3c%41ret@{}", server.addr());
    let lockgate = Lockgate::serve(&["--upstream", &url, "--admin", "127.0.0.1:0"], None);
    lockgate.await_log("percent-decoded");
    let admin = Admin::of(&lockgate);
    eventually("health names the cause", || {
        admin.ask("GET", "/api/health").json().to_string().contains("percent-decoded").then_some(())
    });
    let master = RedisServer::start();
    let sentinel = Sentinel::start_alone(master.port(), "");
    assert_eq!(sentinel.wire().call(&["ACL", "SETUSER", "default", "resetpass", ">S3c%41ret"]), b"+OK\r\n");
    let sentinel_url = format!("redis+sentinel://127.0.0.1:{}/any?sentinel_password=S3c%41ret", sentinel.port());
    Lockgate::serve(&["--upstream", &sentinel_url], None).await_log("percent-decoded");
    for arguments in
        [&["check", "--upstream", &url][..], &["locks", "list", "--upstream", &url], &["top", "--connect", &url]]
    {
        let (code, text) = run(arguments);
        assert!(code == 1 && text.contains("percent-decoded") && !text.contains("S3c"), "{arguments:?}: {text}");
    }
    assert_eq!(run(&["locks", "list", "--upstream", &url.replace('%', "%25")]).0, 0);
}

#[test]
fn credentials_in_a_webhook_url_become_basic_authentication() {
    let server = RedisServer::start();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = format!("events.webhook = 'http://hook:Zk9/x%2BQ=@{}/in'", listener.local_addr().unwrap());
    let lockgate = Lockgate::for_server_with(&server, &config);
    lockgate.wire().run("LOCK.ACQUIRE a ann TTL 600000");
    listener.set_nonblocking(true).unwrap();
    let (mut stream, _) = eventually("the event is posted", || listener.accept().ok());
    let head: Vec<String> =
        BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    assert_says(&head.join("\n"), &["POST /in ", "authorization: Basic aG9vazpaazkveCtRPQ=="]);
    stream.write_all(b"HTTP/1.1 401 Unauthorized\r\n\r\n").unwrap();
    lockgate.await_log("it answered 401; the password in the URL was percent-decoded");
}

#[test]
fn files_saved_on_windows_work_like_clean_ones() {
    let server = server_with_password("pä ss");
    let certificates = Certificates::make(&["app"]);
    let folder = certificates.folder().display();
    let client = certificates.client_config(Some("app"));
    let settings = format!(
        "upstream_password_file = '{folder}/password'\nacl.file = '{folder}/users.acl'\n{}",
        certificates.tls_table("client_ca = '{folder}/ca.crt'")
    );
    let indented = |name| {
        let pem = fs::read_to_string(certificates.path(name)).unwrap();
        (name, pem.lines().fold("# issued in March\n".to_owned(), |text, line| format!("{text}    {line}\n")))
    };
    let users = "# staff\nuser default off\n  user\tapp\ton\t>pw\t~* +@all # the shop\n".to_owned();
    let files = [
        indented("server.crt"),
        indented("server.key"),
        indented("ca.crt"),
        ("password", "pä ss".into()),
        ("users.acl", users),
        ("lockgate.toml", settings),
    ];
    for encoding in 0..2 {
        for (name, text) in &files {
            fs::write(certificates.path(name), &saved_on_windows(text)[encoding]).unwrap();
        }
        let lockgate =
            Lockgate::serve(&["--upstream", &server.url(), "--config", &format!("{folder}/lockgate.toml")], None);
        let mut wire = TlsConnection::connect(lockgate.tls_addr(), &client).unwrap();
        for command in [
            &["AUTH", "app", "pw"][..],
            &["SET", "a", "1"],
            &["ACL", "LOAD"],
            &["ACL", "SETUSER", "new"],
            &["ACL", "SAVE"],
            &["ACL", "LOAD"],
        ] {
            assert_eq!(wire.call(command).unwrap(), b"+OK\r\n", "{command:?}");
        }
        let saved = fs::read_to_string(certificates.path("users.acl")).unwrap();
        assert_says(&saved, &["# staff\nuser default off", " # the shop\nuser new off"]);
    }
    fs::write(certificates.path("password"), "pä ss \r\n").unwrap();
    let (_, text) = run(&["check", "--upstream", &server.url(), "--config", &format!("{folder}/lockgate.toml")]);
    assert_says(&text, &["WRONGPASS", "begins or ends with whitespace"]);
}

#[test]
fn imports_and_audit_logs_saved_on_windows_are_read() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("audit.jsonl");
    let config = format!("audit.file = '{}'", log.display());
    let mut lockgate = Lockgate::for_server_with(&server, &config);
    let mut client = lockgate.wire();
    for input in
        saved_on_windows("# from the old system\n  {\"key\": \"ä\", \"owner\": \"ann\", \"ttl_ms\": \"600000\"}")
    {
        let (code, text) = run_in(folder.path(), &["locks", "import", "--upstream", &server.url()], &input);
        assert_eq!(code, 0, "{text}");
        assert_eq!(client.run("LOCK.RELEASE ä ann"), Reply::Int(1));
    }
    assert_eq!(check_config(folder.path(), &config).0, 0, "the running node's log is no problem");
    lockgate.terminate();
    assert!(lockgate.exit().success());
    let verify = || run(&["audit", "verify", log.to_str().unwrap()]);
    let clean = verify();
    let text = fs::read_to_string(&log).unwrap();
    assert_says(&clean.1, &["lines verified"]);
    for (copy, forged) in saved_on_windows(&text).into_iter().zip(saved_on_windows(&text.replacen("ann", "eve", 1))) {
        fs::write(&log, copy).unwrap();
        assert_eq!(verify(), clean);
        fs::write(&log, forged).unwrap();
        assert_says(&verify().1, &["the line before it was changed"]);
    }
}

#[test]
fn backup_settings_saved_on_windows_are_read() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("hourly")).unwrap();
    fs::write(folder.path().join("hourly/one.rdb.zst"), "").unwrap();
    let file = folder.path().join("backup.conf");
    for settings in saved_on_windows(&format!("# where\n\nBACKUP_FOLDER={}\n", folder.path().display())) {
        fs::write(&file, settings).unwrap();
        let mut list = Command::new(tools::source_dir().join("configs/backup/lockgate-backup"));
        let output = list.arg("list").env("BACKUP_CONFIG", &file).output().unwrap();
        assert!(output.stdout == b"hourly/one.rdb.zst\n" && output.stderr.is_empty(), "{output:?}");
    }
}

fn openssl(folder: &Path, arguments: &str) {
    let output = Command::new("openssl").args(arguments.split(' ')).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "openssl {arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

fn listener_with(cert: &str, key: &str) -> String {
    format!("listen_tls = '127.0.0.1:0'\n[tls]\ncert = '{cert}'\nkey = '{key}'\n")
}

#[test]
fn a_tls_file_in_another_format_names_the_command_that_converts_it() {
    let certificates = Certificates::make(&[]);
    let folder = certificates.folder();
    for command in [
        "pkey -in server.key -aes256 -passout pass:x -out pkcs8",
        "pkey -in server.key -traditional -aes256 -passout pass:x -out legacy",
        "pkey -in server.key -outform DER -out key.der",
        "x509 -in server.crt -outform DER -out cert.der",
        "pkcs12 -export -in server.crt -inkey server.key -passout pass:x -out both.pfx",
        "crl2pkcs7 -nocrl -certfile server.crt -out chain.p7b",
    ] {
        openssl(folder, command);
    }
    for (cert, key, says) in [
        ("server.crt", "pkcs8", &["encrypted", "`openssl pkey -in pkcs8"][..]),
        ("server.crt", "legacy", &["encrypted", "`openssl pkey -in legacy"]),
        ("cert.der", "key.der", &["openssl x509 -inform DER -in cert.der", "openssl pkey -inform DER -in key.der"]),
        ("both.pfx", "both.pfx", &["PKCS#12", "-nokeys", "-nocerts"]),
        ("chain.p7b", "server.key", &["openssl pkcs7 -print_certs"]),
        ("server.key", "server.crt", &["swapped"]),
        ("server.crt", "ca.key", &["lockgate.toml:4:7: tls.key:", "does not match"]),
    ] {
        let (code, text) = check_config(folder, &listener_with(cert, key));
        assert_eq!(code, 1, "{cert} and {key}: {text}");
        assert_says(&text, says);
    }
    let pem = |name| fs::read_to_string(certificates.path(name)).unwrap();
    fs::write(folder.join("joined"), pem("server.crt").trim().to_owned() + &pem("server.key").replace('\n', "\\n"))
        .unwrap();
    assert_eq!(check_config(folder, &listener_with("joined", "joined")).0, 0);
    fs::write(folder.join("disabled"), pem("ca.crt").lines().map(|line| format!("# {line}\n")).collect::<String>())
        .unwrap();
    let (_, text) = check_config(folder, &(listener_with("server.crt", "server.key") + "client_ca = 'disabled'"));
    assert_says(&text, &["disabled contains no certificate"]);
}

#[test]
fn config_check_lists_every_problem_and_changes_nothing() {
    let certificates = Certificates::make(&[]);
    let folder = certificates.folder();
    fs::write(folder.join("extensions"), "subjectAltName=DNS:localhost").unwrap();
    openssl(folder, "req -new -key server.key -subj /CN=old -out old.csr");
    openssl(folder, "x509 -req -in old.csr -signkey server.key -days -1 -extfile extensions -out old.crt");
    let toml = format!(
        "workers = 'many'\nupstream = 'rediss://127.0.0.1:1'\nupstream_password_file = 'no-password'\n\
         acl.file = 'no-users'\naudit.file = 'no-folder/audit'\n{}client_ca = 'no-ca'\nclient_crl = 'ca.crt'\n\
         more_certs = ['no-more']\n[upstream_tls]\nca = 'no-upstream-ca'\ncert = 'server.crt'\nkey = 'ca.key'",
        listener_with("old.crt", "server.key")
    );
    let (code, text) = check_config(folder, &toml);
    assert_eq!(code, 1);
    assert_says(&text, &["workers:", "no-password", "no-users", "no-folder/audit", "old.crt (CN=old) expired on"]);
    assert_says(
        &text,
        &["no-ca", "tls.client_crl:", "no-more", "no-upstream-ca", "upstream_tls.key:", "(lockgate.toml)"],
    );
    assert_eq!(text.lines().count(), 11, "{text}");
    assert_says(&check_config(folder, "data_dir = 'ca.crt/data'").1, &["data_dir: cannot write to ca.crt/data"]);
    assert_says(&check_config(folder, "audit.file = 'ca.crt'").1, &["not an audit record"]);
    let (code, text) = check_config(folder, "audit.file = 'audit'\ndata_dir = 'new/data'");
    assert_eq!((code, text.as_str()), (0, "the configuration is valid (lockgate.toml)\n"));
    assert!(!folder.join("audit").exists() && !folder.join("new").exists());
    let (code, text) = run_in(folder, &["config", "check"], b"");
    assert_eq!(code, 0);
    assert_says(&text, &["no configuration file was read", "add --config lockgate.toml"]);
}

const CONTROLS: &str = "\x1b[2J\x07\x7f\u{9b}\u{202e}\u{2066}";

#[track_caller]
fn assert_escaped(text: &str) {
    assert!(text.contains("2J"), "the text is quoted: {text:?}");
    assert!(!text.contains(['\x1b', '\x07', '\x7f', '\u{9b}', '\u{202e}', '\u{2066}']), "{text:?}");
}

#[test]
fn no_subcommand_echoes_control_characters() {
    let fixture = Fixture::new();
    let folder = tempfile::tempdir().unwrap();
    let url = fixture.server.url();
    let node = format!("redis://{}", fixture.lockgate.addr());
    let mut client = fixture.client();
    client.call(&["LOCK.ACQUIRE", CONTROLS, CONTROLS, "TTL", "600000", "META", "\u{202e}"]);
    client.call(&["SET", &format!("data{CONTROLS}"), "1"]);
    let exported = run(&["locks", "export", "--upstream", &url]).1;
    assert_eq!(serde_json::from_str::<serde_json::Value>(&exported).unwrap()["key"], CONTROLS);
    assert_escaped(&exported);
    let line = serde_json::json!({ CONTROLS: 1 }).to_string();
    assert_escaped(&run_in(folder.path(), &["locks", "import", "--upstream", &url], line.as_bytes()).1);
    for arguments in [
        &["locks", "list", "--upstream", &url][..],
        &["top", "--connect", &node],
        &["top", "--json", "--connect", &node],
        &["locks", "force", "--upstream", &url, CONTROLS, CONTROLS, &format!("data{CONTROLS}")],
        &["audit", "verify", CONTROLS],
        &["config", "check", "--config", CONTROLS],
        &["top", "--every", CONTROLS],
    ] {
        assert_escaped(&run(arguments).1);
    }
    let quoted = serde_json::json!(CONTROLS).to_string().replace('\x7f', "");
    assert_escaped(&check_config(folder.path(), &format!("mode = {quoted}")).1);
    check_config(folder.path(), &format!("[[lock_keys]]\nmatch = {quoted}"));
    assert_escaped(&run_in(folder.path(), &["config", "dump", "--config", "lockgate.toml"], b"").1);
}

#[test]
fn no_log_line_echoes_control_characters() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join(CONTROLS);
    for format in ["text", "json"] {
        fs::write(&file, format!("log.format = '{format}'")).unwrap();
        let lockgate = Lockgate::serve(&["--upstream", &server.url(), "--config", file.to_str().unwrap()], None);
        lockgate.await_log("loaded the configuration");
        fs::write(&file, "mode = \"\\nforged line\"").unwrap();
        tools::signal(lockgate.pid(), Signal::SIGHUP);
        lockgate.await_log("forged line");
        assert_escaped(&lockgate.output());
        assert!(!lockgate.output().contains("\nforged"));
    }
}

#[test]
fn config_check_says_how_long_strict_failover_waits() {
    let folder = tempfile::tempdir().unwrap();
    let check = |settings: &str| {
        let (code, text) =
            check_config(folder.path(), &format!("upstream = 'redis://a'\nfailover.strict = true\n{settings}"));
        assert_eq!(code, 0, "{text}");
        text
    };
    assert_says(&check(""), &["no LOCK.* lock is granted for 2h", "too long for most applications; lower max_ttl"]);
    let text = check("max_ttl = '30s'\n[[lock_keys]]\nmatch = 'job:*'\nmax_ttl = '1m'");
    assert!(text.contains("no LOCK.* lock is granted for 1m ") && !text.contains("too long"), "{text}");
}
