//! Loading the configuration from a file, the environment and flags, and the errors for invalid settings.

mod failover;
mod rules;
mod spellings;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use lockgate_config as config;
use lockgate_config::url::{Address, Upstream};
use lockgate_config::{
    ByteSize, CliFlags, Config, ConfigSources, FileMode, LOCK_RULE_SETTINGS, LoadedConfig, LogFormat, LogLevel, Mode,
    UnavailablePolicy,
};
use lockgate_core::domain::{PriorityLevel, ReplicaRequirement};

/// A builder for configuration sources: a file, environment variables and flags.
struct SourcesBuilder {
    folder: tempfile::TempDir,
    sources: ConfigSources,
}

impl SourcesBuilder {
    fn new() -> Self {
        SourcesBuilder { folder: tempfile::tempdir().expect("a temporary folder"), sources: ConfigSources::default() }
    }

    fn with_file(mut self, text: &str) -> Self {
        let path = self.path("lockgate.toml");
        std::fs::write(&path, text).expect("writes");
        self.sources.flags.config = Some(path);
        self
    }

    fn with_env(mut self, name: &str, value: &str) -> Self {
        self.sources.environment.insert(name.to_owned(), value.to_owned());
        self
    }

    fn with_flags(mut self, set: impl FnOnce(&mut CliFlags)) -> Self {
        set(&mut self.sources.flags);
        self
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    #[track_caller]
    fn load(&self) -> LoadedConfig {
        match config::load(&self.sources) {
            Ok(loaded) => loaded,
            Err(problems) => panic!("refused: {}", problems.iter().map(|p| format!("\n  {p}")).collect::<String>()),
        }
    }

    /// Asserts that loading fails, and returns the error messages without the temporary directory's path.
    #[track_caller]
    fn problems(&self) -> Vec<String> {
        let folder = format!("{}/", self.folder.path().display());
        let problems = config::load(&self.sources).expect_err("this should be refused");
        problems.iter().map(|problem| problem.to_string().replace(&folder, "")).collect()
    }

    #[track_caller]
    fn assert_refused(&self, with: &str) {
        let problems = self.problems();
        assert_eq!(problems.len(), 1, "one problem was to be named: {problems:#?}");
        assert!(problems[0].contains(with), "{:?} does not say {with:?}", problems[0]);
    }
}

fn file(text: &str) -> SourcesBuilder {
    SourcesBuilder::new().with_file(text)
}

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn an_empty_configuration_gives_the_documented_defaults() {
    let config = SourcesBuilder::new().load().config;
    assert_eq!(config, Config::default());
    assert_eq!(config.listen, Address::Tcp { host: "127.0.0.1".into(), port: 7379 });
    assert_eq!(config.upstream, Upstream::Embedded);
    assert_eq!(config.default_ttl, Duration::from_secs(30));
    assert_eq!(config.lease_limit(), None);
    assert_eq!(config.max_wait.0, None);
    assert_eq!(config.limits.output_buffer, ByteSize(256 << 20));
    assert!(config.worker_count() >= 1);
}

/// A file that sets every key to a non-default value.
const WHOLE_FILE: &str = r#"
listen = "unix:///run/lockgate.sock"
admin = "off"
upstream = "redis://app@10.0.0.5:7000/3"
default_db = 3
upstream_password_file = "PASSWORD_FILE"
data_dir = "lockgate-data"
workers = 4
mode = "on"
default_ttl = "10s"
max_ttl = "1h30m"
max_wait = "5m"
max_queue = 17
promote_after = "2s"
wait_replicas = "majority"
fallback = false
when_away = "error"
drain_timeout = "0s"
trust_clients = true
client_timeout = "0s"
[[lock_keys]]
match = "orders:*"
wait = "5s"
priority = "HIGH"
percent = 50
mode = "shadow"
poll_ticket = "500ms"
wait_while_holding = true
barge = true
yield = false
max_ttl = "1m"
default_ttl = "30s"
max_queue = 9
users = ["forgeflow"]
[[lock_keys]]
match = "*"
[links]
shared = 3
own_max = 77
hold = "0s"
idle_timeout = "0s"
[nodes]
id = "north"
[limits]
connections = 42
output_buffer = "1mb"
proxy_protocol = false
[log]
level = "debug"
format = "json"
"#;

#[test]
fn every_key_of_a_whole_file_is_read() {
    let output = file(WHOLE_FILE);
    let password_file = output.path("password");
    std::fs::write(&password_file, "p@ss word\n").expect("writes");
    let text = std::fs::read_to_string(output.path("lockgate.toml")).expect("reads");
    let output = output.with_file(&text.replace("PASSWORD_FILE", &password_file.display().to_string()));
    let config = output.load().config;
    assert_eq!(config.listen, Address::Unix("/run/lockgate.sock".into()));
    let Upstream::Standalone(upstream) = &config.upstream else { panic!("{:?}", config.upstream) };
    assert_eq!(upstream.address, Address::Tcp { host: "10.0.0.5".into(), port: 7000 });
    assert_eq!((upstream.user.as_deref(), upstream.current_password().as_deref()), (Some("app"), Some("p@ss word")));
    assert_eq!((upstream.named_db, config.default_db), (Some(3), Some(3)));
    assert_eq!(config.data_dir, Some("lockgate-data".into()));
    assert_eq!((config.workers, config.worker_count(), config.max_queue), (4, 4, 17));
    assert_eq!(config.max_ttl, Some(Duration::from_secs(5400)));
    assert_eq!(config.promote_after, Some(Duration::from_secs(2)));
    assert_eq!(config.drain_timeout, Duration::ZERO);
    assert!(config.trust_clients);
    assert_eq!(config.client_timeout, None);
    assert_eq!(config.lock_keys.len(), 2);
    assert_eq!(config.lock_keys[0].pattern, "orders:*");
    assert_eq!(config.lock_keys[0].wait, Some(Duration::from_secs(5)));
    assert_eq!(config.lock_keys[0].priority, Some(PriorityLevel::High));
    assert_eq!(config.lock_keys[0].users, ["forgeflow"]);
    let rule = &config.lock_keys[0];
    assert_eq!((rule.percent, rule.mode, rule.max_queue), (50, Mode::Shadow, 9));
    assert_eq!((rule.poll_ticket, rule.wait_while_holding, rule.barge), (Some(Duration::from_millis(500)), true, true));
    assert!(!rule.yields && config.lock_keys[1].yields);
    let lease = |seconds| Some(Duration::from_secs(seconds));
    assert_eq!((rule.max_ttl, rule.default_ttl), (lease(60), lease(30)));
    assert_eq!(config.wait_replicas, ReplicaRequirement::Majority);
    assert!(!config.fallback);
    assert_eq!((config.when_away, config.links.hold), (UnavailablePolicy::Error, Duration::ZERO));
    assert_eq!((config.links.shared, config.links.own_max, config.links.idle_timeout), (3, 77, None));
    assert_eq!(config.nodes.id.as_deref(), Some("north"));
    assert_eq!(config.limits.connections, 42);
    assert_eq!((config.log.level, config.log.format), (LogLevel::Debug, LogFormat::Json));
}

#[test]
fn flags_beat_the_environment_which_beats_the_file() {
    let output = file("listen = '127.0.0.1:1'\nmax_queue = 1\nworkers = 1\n[links]\nshared = 1\n[log]\nlevel = 'warn'")
        .with_env("LOCKGATE_LISTEN", "127.0.0.1:2")
        .with_env("LOCKGATE_MAX_QUEUE", "2")
        .with_env("LOCKGATE_LINKS__SHARED", "2")
        .with_flags(|flags| flags.listen = Some("127.0.0.1:3".to_owned()));
    let loaded = output.load();
    assert_eq!(loaded.config.listen, Address::Tcp { host: "127.0.0.1".into(), port: 3 });
    assert_eq!(loaded.config.max_queue, 2);
    assert_eq!(loaded.config.links.shared, 2);
    assert_eq!(loaded.config.workers, 1);
    assert_eq!(loaded.config.log.level, LogLevel::Warn);
    assert_eq!(loaded.origins["listen"].to_string(), "--listen");
    assert_eq!(loaded.origins["links.shared"].to_string(), "LOCKGATE_LINKS__SHARED");
    assert!(loaded.origins["workers"].to_string().ends_with("lockgate.toml:3:11"));
}

#[test]
fn the_environment_sets_rules_and_the_file_to_read() {
    let output =
        SourcesBuilder::new().with_env("LOCKGATE_LOCK_KEYS", r#"[{ match = "a:*", wait = "1s" }, { match = "b" }]"#);
    let rules = output.load().config.lock_keys;
    assert_eq!(rules.iter().map(|rule| rule.pattern.as_str()).collect::<Vec<_>>()[..3], ["a:*", "b", "lock:*"]);

    let written = file("workers = 3");
    let path = written.path("lockgate.toml").display().to_string();
    let output = SourcesBuilder::new().with_env("LOCKGATE_CONFIG", &path);
    assert_eq!(output.load().config.workers, 3);
}

#[test]
fn a_variable_set_to_nothing_is_not_set() {
    let output = SourcesBuilder::new().with_env("LOCKGATE_NODES__SECRET", "").with_env("LOCKGATE_WORKERS", "");
    assert_eq!(output.load().config, Config::default());
}

#[test]
fn an_upstream_that_is_given_but_empty_is_refused() {
    for blank in ["", " "] {
        for sources in [
            SourcesBuilder::new().with_flags(|flags| flags.upstream = Some(blank.to_owned())),
            SourcesBuilder::new().with_env("LOCKGATE_UPSTREAM", blank),
            file("upstream = 'redis://h'").with_env("LOCKGATE_UPSTREAM", blank),
            file(&format!("upstream = '{blank}'")),
            file("upstream = '${REDIS_URL}'").with_env("REDIS_URL", blank),
        ] {
            sources.assert_refused("upstream: the URL is empty");
        }
    }
    let without_file = SourcesBuilder::new().with_env("LOCKGATE_CONFIG", "");
    without_file.assert_refused("is empty, and no upstream is given");
    without_file.with_env("LOCKGATE_UPSTREAM", "redis://h").load();
}

#[test]
fn an_empty_variable_turns_off_nothing_that_keeps_clients_out() {
    for key in ["acl.file", "acl.users", "tls.client_ca", "tls.client_crl"] {
        let variable = format!("LOCKGATE_{}", key.replace('.', "__").to_uppercase());
        SourcesBuilder::new().with_env(&variable, "").assert_refused(&format!("{key}: is empty"));
        file(&format!("{key} = '${{UNSET}}'")).with_env("UNSET", "").assert_refused("UNSET is empty");
        // As `config dump --defaults` writes it.
        assert_eq!(file(&format!("{key} = ''")).load().config, Config::default());
    }
    file("acl.users = ['user app on >${PW} ~* +@all']").with_env("PW", "").assert_refused("PW is empty");
}

#[test]
fn variables_are_put_into_the_texts_of_the_file() {
    let output = file("upstream = 'redis://:${PW}@h'\nmax_queue = '${QUEUE}'\n[nodes]\nannounce = 'a$$b'")
        .with_env("PW", "s3cret")
        .with_env("QUEUE", "5");
    let config = output.load().config;
    let Upstream::Standalone(endpoint) = &config.upstream else { panic!("{:?}", config.upstream) };
    assert_eq!(endpoint.current_password().as_deref(), Some("s3cret"));
    assert_eq!(config.max_queue, 5);
    assert_eq!(config.nodes.announce.as_deref(), Some("a$b"));
    file("\n\nupstream = 'redis://:${PW}@h'").assert_refused(
        "lockgate.toml:3:12: upstream: the environment variable PW is not set; set it, or write the value here",
    );
}

#[test]
fn an_error_names_file_line_column_key_and_the_fix() {
    for (text, says) in [
        ("\nlisen = '127.0.0.1:1'", "lockgate.toml:2:1: lisen: unknown key; did you mean listen?"),
        ("shared = 3", "lockgate.toml:1:1: shared: unknown key; did you mean links.shared?"),
        ("[links]\nshard = 3", "lockgate.toml:2:1: links.shard: unknown key; did you mean links.shared?"),
        ("colour = 'red'", "`lockgate config dump --defaults` lists all keys"),
        ("links = 3", "lockgate.toml:1:9: links: is a table, not a number; write [links] on a line"),
        ("max_ttl = 30", "lockgate.toml:1:11: max_ttl: 30 has no unit; use \"30s\" or \"30ms\""),
        ("max_ttl = 'a while'", "max_ttl: invalid value 'a while'; use a duration such as \"250ms\""),
        ("max_ttl = 1.5", "max_ttl: is a number with a fraction; use a duration"),
        ("workers = 'many'", "workers: invalid value 'many'; use a non-negative integer"),
        ("workers = 99999", "workers: 99999 is out of range; use 0 to 1024"),
        ("workers = 99999999999999999999", "workers: is a number that is too large; use a non-negative integer"),
        ("[links]\nshared = 65", "lockgate.toml:2:10: links.shared: 65 is out of range; use 0 to 64"),
        ("max_wait = '90000d'", "max_wait: invalid value '90000d'"),
        ("trust_clients = 'yes'", "trust_clients: invalid value 'yes'; use true or false"),
        ("listen = '7379'", "listen: '7379' has no host; use \"127.0.0.1:7379\" for this machine only"),
        ("listen = ''", "listen: is empty; use host:port or unix:///path"),
        ("upstream = '6379'", "upstream: the URL is not an upstream URL; use redis://host:port"),
        ("upstream = 'redis://h:6379/x'", "upstream: the URL has 'x' where the database number should be"),
        ("upstream = 'redis://127.0.0.1:7379'", "upstream: is 127.0.0.1:7379, where Lockgate itself listens"),
        ("upstream = 'redis://bob@h'", "upstream: has a user without a password"),
        (
            "default_ttl = '3h'\nfailover.strict = true",
            "default_ttl (3h) is longer than max_ttl (2h); lower default_ttl or raise max_ttl",
        ),
        ("max_ttl = '1s'", "max_ttl: default_ttl (30s) is longer than max_ttl (1s)"),
        ("[limits]\noutput_buffer = 'big'", "limits.output_buffer: invalid value 'big'; use a size such as \"64kb\""),
        ("[nodes]\nid = 'a:b?'", "nodes.id: invalid value 'a:b?'; use at most 64 letters"),
        ("[log]\nlevel = 'loud'", "log.level: invalid value 'loud'; use \"error\""),
        ("lock_keys = 'orders:*'", "lock_keys: is a string; write [[lock_keys]] on a line"),
        ("[[lock_keys]]\nwait = '1s'", "lockgate.toml:1:1: lock_keys.match: is missing or empty"),
        ("[[lock_keys]]\nmacth = 'x'", "lockgate.toml:2:1: lock_keys.macth: unknown key; did you mean match?"),
        (
            "[[lock_keys]]\nmatch = 'x'\nmax_ttl = '1m'\ndefault_ttl = '2m'",
            "lock_keys.default_ttl: default_ttl (2m) is longer than max_ttl (1m); lower default_ttl or raise max_ttl",
        ),
        ("[[lock_keys]]\nmatch = 'x'\npercent = 101", "lock_keys.percent: 101 is out of range; use 0 to 100"),
        ("[[lock_keys]]\nmatch = 'x'\npriority = 'top'", "lock_keys.priority: invalid value 'top'; use \"low\""),
        ("upstream_password_file = '/x'", "upstream_password_file: is set, but the embedded upstream has no password"),
        ("upstream = 'redis://h'\nupstream_password_file = '/no/such'", "cannot read /no/such (No such file"),
    ] {
        println!("{text}");
        file(text).assert_refused(says);
    }
}

#[test]
fn what_is_no_toml_is_explained_with_its_place() {
    for (text, says) in [
        ("listen = 127.0.0.1:7379", "lockgate.toml:1:"),
        ("listen = 127.0.0.1:7379", "need double quotes"),
        ("\nmax_ttl = 2h", "lockgate.toml:2:"),
        ("max_ttl = 2h", "need double quotes"),
        ("listen", "a line is `key = value`"),
        ("listen =", "the value is missing"),
        ("workers = 1\nworkers = 2", "lockgate.toml:2:1: is not valid TOML"),
        ("workers = 1\nworkers = 2", "keep one of them"),
        ("listen = \"127.0.0.1:1", "a closing double quote is missing"),
    ] {
        let problems = file(text).problems().join("\n");
        assert!(problems.contains(says), "{text:?} gives {problems:?}, which does not say {says:?}");
    }
}

#[test]
fn all_problems_are_named_at_once() {
    let output = file("lisen = 'x'\nmax_ttl = 3\n[links]\nshared = 65")
        .with_env("LOCKGATE_WORKERS", "x")
        .with_flags(|flags| flags.upstream = Some("redis-quorum://h".to_owned()));
    let problems = output.problems();
    assert_eq!(problems.len(), 5, "{problems:#?}");
}

#[test]
fn an_error_of_the_environment_names_the_variable_and_of_a_flag_the_flag() {
    let output = SourcesBuilder::new();
    output.with_env("LOCKGATE_MAX_TTL", "soon").assert_refused("LOCKGATE_MAX_TTL: max_ttl: invalid value 'soon'");
    let output = SourcesBuilder::new();
    output
        .with_env("LOCKGATE_LINKS_SHARED", "2")
        .assert_refused("LOCKGATE_LINKS_SHARED: unknown variable; did you mean LOCKGATE_LINKS__SHARED?");
    let output = SourcesBuilder::new();
    output.with_env("LOCKGATE_LOCK_KEYS", "orders:*").assert_refused("LOCKGATE_LOCK_KEYS: is not a TOML value");
    let output = SourcesBuilder::new();
    output
        .with_flags(|flags| flags.listen = Some("nowhere".into()))
        .assert_refused("--listen: listen: 'nowhere' has no port");
    let output = SourcesBuilder::new();
    output
        .with_flags(|flags| flags.config = Some("/no/such.toml".into()))
        .assert_refused("--config: cannot read /no/such.toml");
}

#[test]
fn unknown_variables_warn_except_those_of_kubernetes() {
    let output = SourcesBuilder::new().with_env("LOCKGATE_HOUSE_COLOUR", "red");
    assert!(output.load().warnings.iter().any(|note| note.contains("LOCKGATE_HOUSE_COLOUR")));
    let output = SourcesBuilder::new()
        .with_env("LOCKGATE_SERVICE_HOST", "10.0.0.1")
        .with_env("LOCKGATE_SERVICE_PORT_REDIS", "7379")
        .with_env("LOCKGATE_PORT", "tcp://10.0.0.1:7379")
        .with_env("LOCKGATE_PORT_7379_TCP_ADDR", "10.0.0.1");
    assert_eq!(output.load().warnings, [""; 0]);
}

#[test]
fn what_asks_for_nothing_more_than_this_version_does_is_fine() {
    file("admin = 'off'\nmode = 'on'").load();
    file("[health]\ncheck_interval = '5s'\ntimeout_threshold = '1s'\nerror_threshold = 5\nmemory_threshold = '80%'\nwebhook = ''").load();
    SourcesBuilder::new().with_env("LOCKGATE_ADMIN_TOKEN", "x").with_env("DISABLE_ENHANCED_LOCKING", "false").load();
}

#[test]
fn users_that_are_not_understood_are_refused_and_their_passwords_not_repeated() {
    for (text, says) in [
        ("[acl]\nfile = '/no/such.acl'", "acl.file: cannot read /no/such.acl"),
        ("[acl]\nusers = ['user a +nosuch']", "acl.users:1: Error in applying operation '+nosuch'"),
        ("[acl]\nusers = ['app on']", "should start with user keyword"),
        ("[acl]\nupstream_auth = 'both'", "use \"service\" or \"passthrough\""),
        ("[acl.limits.bob]\nmax_lock = 1", "acl.limits.bob.max_lock: unknown key; did you mean max_locks?"),
        ("[acl.limits]\nbob = 3", "each entry must be a table such as { max_locks = 10 }"),
    ] {
        file(text).assert_refused(says);
    }
    let config = file("[acl]\nusers = ['user default off', 'user app on >hushhush ~app:* +@read +ft.search']\n[acl.limits.\"a.b\"]\nmax_priority = 'high'\nmax_hold = '1h'")
        .load();
    let dumped = config::dump_config(&config);
    assert!(dumped.contains("user app on >*** ~app:* +@read") && !dumped.contains("hushhush"), "{dumped}");
    assert!(dumped.contains("[acl.limits.\"a.b\"]") && dumped.contains("max_hold = \"1h\""), "{dumped}");
    assert!(!format!("{:?}", config.config).contains("hushhush"));
    let warnings = |line: &str| file(&format!("acl.users = ['{line}']")).load().warnings.concat();
    assert!(warnings("user default on nopass ~* &* +@all").contains("change its line to `user default off`"));
    assert!(warnings("# nobody yet").contains("no client can log in"));
    assert_eq!(warnings("user app on >hushhush +@all"), "");
    let output = SourcesBuilder::new().with_env("LOCKGATE_ACL__USERS", "user default off\nuser app on >hushhush +@all");
    assert_eq!(output.load().config.acl.users.0.len(), 2);
}

#[test]
fn incomplete_tls_settings_are_refused() {
    for (text, says) in [
        ("listen_tls = '0.0.0.0:7390'", "listen_tls: needs a certificate; set tls.cert and tls.key"),
        ("[tls]\ncert = 'a'\nkey = 'b'", "tls.cert: is set, but there is no TLS listener; set listen_tls"),
        ("listen_tls = 'unix:///run/x'\n[tls]\ncert = 'a'\nkey = 'b'", "listen_tls: is a unix socket"),
        ("listen_tls = 'h:1'\n[tls]\ncert = 'a'\nkey = 'b'\nclient_user = 'cn'", "tls.client_user: needs a CA"),
        ("[limits]\nproxy_protocol = true", "list the load balancers in limits.proxy_trusted"),
        ("[limits]\nproxy_trusted = ['10.0.0']", "invalid address '10.0.0'"),
        ("upstream = 'redis://h'\n[upstream_tls]\nca = 'a'", "upstream: does not use TLS"),
    ] {
        file(text).assert_refused(says);
    }
    file("listen_tls = 'h:1'\n[tls]\ncert = 'a'\nkey = 'b'\nclient_ca = 'c'\nclient_user = 'san'").load();
    file("upstream = 'rediss://h'\n[upstream_tls]\nca = 'a'").load();
}

#[test]
fn a_share_and_the_address_of_a_webhook_are_checked() {
    let config = file("[health]\nmemory_threshold = ' 90 %'\nwebhook = 'http://relay:9000/a'").load().config;
    assert_eq!(
        (config.health.memory_threshold.0, config.health.webhook.unwrap().url.as_str()),
        (90, "http://relay:9000/a")
    );
    for share in ["'80'", "80", "'0%'", "'101%'", "'-1%'", "''"] {
        file(&format!("[health]\nmemory_threshold = {share}"))
            .assert_refused("use a percentage from \"1%\" to \"100%\"");
    }
    let refused = file("[health]\nwebhook = 'ftp://chat.example/s3cret'").problems();
    assert!(
        refused[0].contains("use http:// or https://host[:port]/path") && !refused[0].contains("s3cret"),
        "{refused:?}"
    );
}

#[test]
fn no_error_and_no_dump_shows_a_password() {
    for text in [
        "upstream = 'redis://app:s3cret@h:x'",
        "upstream = 'redis://app:s3cret@h/x'",
        "upstream = 'redis://app:s3cret%zz@h:x'",
        "upstream = 's3cret@h:6379'",
        "upstream = 'rediss://app:s3cret@h:x'",
        "upstream = 'redis://app:s3cret@127.0.0.1:7379'",
        "upstream = \"redis://app:s3cret@h",
        "upstream = redis://app:s3cret@h",
    ] {
        let problems = file(text).problems().join("\n");
        assert!(!problems.contains("s3cret"), "{problems}");
    }
    let loaded = file("upstream = 'redis://app:s3cret@h'").load();
    assert!(!config::dump_config(&loaded).contains("s3cret"));
    assert!(!format!("{loaded:?}").contains("s3cret"));
}

#[test]
fn a_password_that_was_not_escaped_is_not_repeated() {
    for url in ["redis://:S3cret/x@10.0.0.5:x", "redis://app:12345/S3cret@h/x", "redis-cluster://:a?S3cret@"] {
        let problems = SourcesBuilder::new().with_env("LOCKGATE_UPSTREAM", url).problems().join("\n");
        assert!(!problems.contains("S3cret") && problems.contains("%2F"), "{url}: {problems}");
    }
}

#[test]
fn lists_and_permissions_come_from_the_environment_as_well() {
    let output = SourcesBuilder::new()
        .with_env("LOCKGATE_LIMITS__PROXY_PROTOCOL", "true")
        .with_env("LOCKGATE_LIMITS__PROXY_TRUSTED", r#"["10.0.0.0/8", "unix"]"#)
        .with_env("LOCKGATE_LISTEN_MODE", "0660");
    let config = output.load().config;
    assert!(config.limits.proxy_trusted.includes_unix_sockets);
    assert_eq!(config.listen_mode, Some(FileMode(0o660)));
    SourcesBuilder::new().with_env("LOCKGATE_LISTEN_MODE", "rw").assert_refused("permissions in octal");
}

#[test]
fn the_dump_reads_back_as_the_same_configuration() {
    let text = "max_ttl = '90m'\nworkers = 2\n[[lock_keys]]\nmatch = 'a\"\\b'\nwait = '1s'\n[nodes]\nannounce = 'é'";
    let loaded = file(text).load();
    let dumped = config::dump_config(&loaded);
    assert_eq!(file(&dumped).load().config, loaded.config, "{dumped}");
    assert!(dumped.contains("lockgate.toml:2:11"), "{dumped}");
    assert_eq!(file(&config::dump_defaults()).load().config, Config::default());
    let none = file("lock_keys = []").load();
    assert_eq!(file(&config::dump_config(&none)).load().config, none.config);
}

#[test]
fn a_reload_tells_what_changes_at_once_from_what_needs_a_restart() {
    let before = Config::default();
    let after = file("workers = 9\nupstream = 'redis://h'\n[log]\nlevel = 'debug'").load().config;
    let changes = config::diff_configs(&before, &after);
    assert_eq!(changes.applied_now, ["log.level"]);
    assert_eq!(changes.need_restart, ["upstream", "workers"]);
    assert_eq!(config::diff_configs(&after, &after), config::ConfigChanges::default());
    let ruled = file("[[lock_keys]]\nmatch = 'orders:*'").load().config;
    assert_eq!(config::diff_configs(&before, &ruled).applied_now, ["lock_keys"]);
    // A password change is detected even though passwords are masked in all output.
    let one = file("upstream = 'redis://:a@h'").load().config;
    let two = file("upstream = 'redis://:b@h'").load().config;
    assert_eq!(config::diff_configs(&one, &two).need_restart, ["upstream"]);
}

#[test]
fn an_unprotected_listener_causes_a_warning() {
    let notes = |text: &str| file(text).load().warnings.join("\n");
    assert!(notes("listen = '0.0.0.0:7379'").contains("clients from other machines are refused"));
    let unprotected = notes("listen = '0.0.0.0:7379'\nprotected_mode = false");
    assert!(unprotected.contains("any client that can reach this port has full access"));
    assert!(notes("listen = '[::]:1'\nupstream = 'redis://h'\ntrust_clients = true").contains("trust_clients is true"));
    assert!(notes("listen = '0.0.0.0:7379'\nupstream = 'redis://h'").contains("without TLS"));
    assert_eq!(notes("listen = '[::1]:7379'"), "");
    assert_eq!(notes("listen = 'localhost:7379'"), "");
    assert!(notes("[links]\nretries = 1").contains("no effect in this version: links.retries"));
}

#[test]
fn a_path_that_is_no_configuration_is_refused() {
    let output = SourcesBuilder::new();
    let folder = output.folder.path().to_owned();
    output.with_flags(|flags| flags.config = Some(folder)).assert_refused("check that it is a file");
    SourcesBuilder::new()
        .with_flags(|flags| flags.config = Some("/dev/zero".into()))
        .assert_refused("too large for a configuration file");
    let output = SourcesBuilder::new();
    std::fs::write(output.path("latin"), b"\n\nid = '\xe9'").expect("writes");
    let path = output.path("latin");
    output.with_flags(|flags| flags.config = Some(path)).assert_refused("is not valid UTF-8 (line 3)");
}

#[test]
fn the_examples_load_and_the_documentation_knows_every_key_of_a_rule() {
    let read = |path: PathBuf| std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    let mut examples = 0;
    for entry in std::fs::read_dir(repository().join("configs")).expect("configs") {
        let path = entry.expect("an entry").path();
        if path.extension().is_some_and(|extension| extension == "toml") {
            examples += 1;
            SourcesBuilder::new().with_env("REDIS_PASSWORD", "x").with_flags(|flags| flags.config = Some(path)).load();
        }
    }
    assert!(examples >= 4, "{examples} examples");
    let documentation = read(repository().join("docs/reference/configuration.md"));
    // The other settings are in generated tables.
    for name in LOCK_RULE_SETTINGS.iter().map(|key| key.name) {
        assert!(
            documentation.contains(&format!("| `{name}`")),
            "docs/reference/configuration.md does not tell about {name}"
        );
    }
}

fn lockgate(arguments: &[&str], variables: &HashMap<&str, &str>) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    let ours = std::env::vars_os().map(|(name, _)| name).filter(|name| name.to_string_lossy().starts_with("LOCKGATE_"));
    for name in ours {
        command.env_remove(name);
    }
    command.args(arguments).envs(variables).output().expect("runs")
}

#[test]
fn exit_codes_tell_a_wrong_configuration_from_a_wrong_command_line() {
    let none = HashMap::new();
    let fine = lockgate(&["config", "check"], &none);
    assert_eq!(fine.status.code(), Some(0));
    assert_eq!(String::from_utf8_lossy(&fine.stdout), "the configuration is valid\n");

    let wrong = file("max_ttl = 3");
    let path = wrong.path("lockgate.toml").display().to_string();
    let checked = lockgate(&["config", "check", "--config", &path], &none);
    assert_eq!(checked.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&checked.stderr).contains("lockgate.toml:1:11: max_ttl: "));
    assert_eq!(lockgate(&["serve", "--config", &path], &none).status.code(), Some(1));

    let by_variable = lockgate(&["config", "check"], &HashMap::from([("LOCKGATE_WORKERS", "x")]));
    assert_eq!(by_variable.status.code(), Some(1));
    assert_eq!(lockgate(&["--listen", "nowhere"], &none).status.code(), Some(2));
    assert_eq!(lockgate(&["--colour"], &none).status.code(), Some(2));
    assert_eq!(lockgate(&["juggle"], &none).status.code(), Some(2));
    assert_eq!(lockgate(&["--version"], &none).status.code(), Some(0));
    assert_eq!(lockgate(&["--help"], &none).status.code(), Some(0));
    let dump = lockgate(&["config", "dump", "--upstream", "redis://:s3cret@h"], &none);
    assert_eq!(dump.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&dump.stdout).contains("upstream = \"redis://:***@h:6379\"  # --upstream"));
}

#[test]
fn one_variable_makes_it_a_plain_proxy() {
    let off = |value: &str| {
        let config = file("mode = 'on'").with_env("DISABLE_ENHANCED_LOCKING", value).load().config;
        (config.mode, config.forwards_lock_commands)
    };
    for value in ["true", "TRUE", "1", "yes", "on"] {
        assert_eq!(off(value), (Mode::Off, true), "{value}");
    }
    for value in ["", "false", "0", "no", "off"] {
        assert_eq!(off(value), (Mode::On, false), "{value}");
    }
    SourcesBuilder::new()
        .with_env("DISABLE_ENHANCED_LOCKING", "maybe")
        .assert_refused("DISABLE_ENHANCED_LOCKING: invalid value 'maybe'; use true or false");
}

#[test]
fn suspicious_settings_warn_with_their_line() {
    let notes = |text: &str| {
        let notes = file(text).load().warnings;
        notes
            .iter()
            .map(|note| note.split_once("lockgate.toml:").map_or(note.as_str(), |(_, note)| note).to_owned())
            .collect::<Vec<_>>()
    };
    let rules =
        "max_wait = '1m'\n\n[[lock_keys]]\nmatch = 'lock:*'\nwait = '5m'\n\n[[lock_keys]]\nmatch = 'lock:orders:*'\n";
    assert_eq!(
        notes(rules),
        [
            "3:1: lock_keys.wait: is 5m, but is capped at max_wait (1m); lower it, or raise max_wait",
            "7:1: lock_keys.match: 'lock:orders:*' is unreachable: the rule in line 3 ('lock:*') matches all its keys first; \
             put this one before it",
        ]
    );
    for (text, says) in [
        (
            "[[lock_keys]]\nmatch = 'a'\n[[lock_keys]]\nmatch = 'a'",
            "'a' is unreachable: the rule in line 1 matches the same keys",
        ),
        ("[[lock_keys]]\nmatch = 'a'\nbarge = true\nwait = '1s'", "lock_keys.wait: has no effect because barge"),
        ("[[lock_keys]]\nmatch = 'a'\nyield = false", "lock_keys.yield: has no effect without a wait"),
        (
            "[[lock_keys]]\nmatch = 'a'\nmode = 'off'\nwait = '1s'",
            "lock_keys.wait: has no effect because the rule's mode",
        ),
        ("[audit]\nkeep = 3", "audit.keep: has no effect because audit.file is not set"),
        ("admin = 'off'\nadmin_token = 'x'", "admin_token: has no effect because admin is"),
    ] {
        let notes = notes(text);
        assert!(notes.len() == 1 && notes[0].contains(says), "{text}: {notes:#?}");
    }
    // No warning is due if other users reach the second rule, or if a file only repeats the defaults.
    assert!(notes("[[lock_keys]]\nmatch = '*'\nusers = ['bob']\n[[lock_keys]]\nmatch = 'lock:*'").is_empty());
    let defaults = notes(&config::dump_defaults());
    assert!(defaults.is_empty(), "{defaults:#?}");
}
