//! Alternative spellings of values give the same configuration as the canonical ones, or an error that names the cause.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use proptest::prelude::*;

use super::*;

fn upstream(url: &str) -> Result<Upstream, String> {
    Upstream::parse(url).map_err(|error| error.to_string())
}

#[test]
fn upstream_spellings_mean_the_same_as_the_documented_url() {
    for (clean, spellings) in [
        ("embedded", &["Embedded", " embedded\r"][..]),
        ("redis://h:6379", &["h", "h:6379", " REDIS://h/ \r\n", "tcp://h", "valkey://h", "\"redis://h\"", "h?ssl=0"]),
        ("redis://redis:1", &["redis:1"]),
        ("redis://[::1]:1/2", &["[::1]:1/2", "redis://[::1]:1?database=2&protocol=3&socket_timeout=5"]),
        ("rediss://h:1", &["tls://h:1", "valkeys://h:1", "redis+ssl://h:1", "redis://h:1?ssl=true", "h:1?TLS=True"]),
        ("rediss://h:1", &["rediss://h:1?ssl=1&ssl_cert_reqs=required", "redis://h:1,ssl=true"]),
        ("redis://u:p@ss@h", &["u:p@ss@h", "redis://h:6379?username=u&password=p@ss", "h,user=u,password=p@ss"]),
        (
            "rediss://:a/b,c=@h:6380",
            &["h,password=a/b,c=,ssl=True,abortConnect=False", "h:6380, ssl=True, password=a/b,c="],
        ),
        (
            "unix:///run/r.sock",
            &["/run/r.sock", "unix:/run/r.sock", "redis+unix:///run/r.sock", "redis+socket:///run/r.sock"],
        ),
        (
            "redis-sentinel://a,b/main/2",
            &[
                "redis+sentinel://a, b/main/2",
                "redis-sentinel://a,b/2#main",
                "valkey+sentinel://a,b/2?sentinelMasterId=main",
            ],
        ),
        ("rediss-sentinel://a/main", &["rediss+sentinel://a/main", "redis-sentinel://a/main?ssl=true"]),
        ("rediss-cluster://a,b", &["rediss+cluster://a,b", "redis+cluster://a,b?tls=true"]),
        ("rediss-quorum://a,b,c?persistent=1", &["redis+quorum://a,b,c?ssl=true&persistent=True"]),
    ] {
        let wanted = upstream(clean).expect(clean);
        for url in spellings {
            assert_eq!(upstream(url).as_ref(), Ok(&wanted), "{url}");
        }
    }
    let notes = file("upstream = 'redis://h?socket_timeout=5&decode_responses=True'").load().warnings;
    assert!(notes[0].contains("ignoring these options of client libraries: socket_timeout, decode_responses"));
}

#[test]
fn ambiguous_and_insecure_urls_are_refused_without_quoting_a_secret() {
    for (url, says) in [
        ("redis://:S3cret@h1:1,h2:2", "redis-sentinel://host,host/master-name (Sentinels), redis-cluster://"),
        ("h1,h2,password=S3cret", "redis-quorum://"),
        ("redis://h?ssl_cert_reqs=required", "needs rediss://"),
        ("rediss://h?ssl_cert_reqs=none", "disables certificate verification"),
        ("rediss://h/#insecure", "disables certificate verification"),
        ("rediss://h?ssl=false", "two different TLS settings"),
        ("redis://h?ssl=maybe", "true or false"),
        ("redis://h?timeout=5?ssl=true", "& between options"),
        ("rediss://h?ssl_ca_certs=/ca.pem", "upstream_tls.ca"),
        ("redis://h?sslmode=require", "unknown option 'sslmode'"),
        ("unix:///r.sock?ssl=true", "TLS on a unix socket"),
        ("rediss:/:S3cret@h", "is not an upstream URL"),
        ("URL=redis://:S3cret@h", "is not an upstream URL"),
        ("h:1;password=a@S3cret", "is not an upstream URL"),
        (" ", "is empty"),
        ("redis://:a@h?password=S3cret", "two different passwords"),
        ("redis://:a@h?x=1&password=b@S3cret", "unknown option"),
        ("redis://h:1?token=a@S3cret", "unknown option"),
        ("redis-sentinel://s/m?sentinel_password=a&Scret=b", "write & as %26"),
        ("redis://app:S3cret", "port that is not a number"),
        ("redis://:S3cret", "has no host"),
        ("redis://:a@b/S3cret@h:x", "%2F"),
    ] {
        let error = upstream(url).expect_err(url);
        assert!(error.contains(says) && !error.contains("3cret") && !error.contains("Scret"), "{url}: {error}");
    }
    for text in ["listen = 'redis://:S3cret@h:1'", "[tls]\nkey = '-----BEGIN PRIVATE KEY----- S3cret'"] {
        assert!(!file(text).problems().join("\n").contains("S3cret"), "{text}");
    }
}

const URL_FORMS: [&str; 7] = [
    "redis://:{}@h",
    "rediss://app:{}@[::1]:1/2?db=3",
    "unix://:{}@/run/r.sock",
    "redis-cluster://:{}@a,b",
    "redis-quorum://:{}@a,b,c?persistent=1",
    "redis-sentinel://:{}@a,b/main/1?sentinel_password=x@y",
    "redis-sentinel://a,b/main?sentinel_password={}&sentinel_user=u",
];

/// Parses the URL `form` with `password` inserted, and returns its display form and the parsed password.
fn read_with(form: &str, password: &str) -> (String, Option<String>) {
    let upstream = upstream(&form.replace("{}", password)).unwrap_or_else(|error| panic!("{form} {password}: {error}"));
    let read = match &upstream {
        Upstream::Sentinel(sentinels) if form.contains("={}") => sentinels.password.clone().map(|secret| secret.0),
        _ => upstream.password().map(lockgate_config::url::Password::current),
    };
    (upstream.to_string(), read)
}

#[test]
fn passwords_need_no_percent_encoding() {
    for password in [
        "Zk9/x+Q=",
        "a?b",
        "a#b",
        "p@ss/w?rd",
        "a:b,c=d",
        " a b ",
        "100%",
        "%zz%41",
        "%ff",
        "pä鍵",
        "1/2",
        "a&b",
        "x://y",
    ] {
        for form in URL_FORMS {
            assert_eq!(read_with(form, password), (read_with(form, "x").0, Some(password.to_owned())), "{form}");
        }
        let loaded = file("upstream = 'redis://:${PW}@h'").with_env("PW", password).load();
        assert_eq!(
            loaded.config.upstream.password().map(lockgate_config::url::Password::current).as_deref(),
            Some(password)
        );
    }
}

proptest! {
    #[test]
    fn any_password_is_read_as_written_or_encoded(password in "[a-c0-2@/?#:,=+&; ä\\[\\]]{1,12}") {
        let encoded = utf8_percent_encode(&password, NON_ALPHANUMERIC).to_string();
        for form in URL_FORMS {
            prop_assert_eq!(read_with(form, &encoded), (read_with(form, "x").0, Some(password.clone())));
        }
        prop_assert_eq!(read_with(URL_FORMS[0], &password), (read_with(URL_FORMS[0], "x").0, Some(password)));
    }
}

#[test]
fn durations_and_sizes_are_the_same_in_the_file_the_environment_and_lock_config() {
    let clean = file("max_wait = '90s'\ndefault_ttl = '1500ms'\ndrain_timeout = '0s'\nlimits.waiting_bytes = '96mb'");
    let clean = clean.load().config;
    let written = file("max_wait = '1m 30s'\ndefault_ttl = '1.5s'\ndrain_timeout = 0\nlimits.waiting_bytes = '96Mi'");
    assert_eq!(written.load().config, clean);
    let pairs = [
        ("max_wait", "1.5 min"),
        ("default_ttl", "1.5 Seconds\r"),
        ("drain_timeout", "0"),
        ("limits.waiting_bytes", "96 M"),
    ];
    let variable = |key: &str| format!("LOCKGATE_{}", key.replace('.', "__").to_uppercase());
    let output =
        pairs.iter().fold(SourcesBuilder::new(), |output, (key, value)| output.with_env(&variable(key), value));
    assert_eq!(output.load().config, clean);
    let live = config::LiveConfig::new(Config::default());
    live.set(&pairs).expect("valid values");
    assert_eq!(live.read(Config::clone), clean);
    for (text, says) in [
        ("max_wait = '30'", "30 has no unit"),
        ("max_wait = -1", "it is negative"),
        ("client_timeout = '0.0001s'", "not a whole number of milliseconds"),
        ("limits.meta = '0.1'", "less than one byte"),
        ("limits.meta = '99999999999Gi'", "too large"),
        ("max_wait = “5s”", "typographic quotes"),
        ("max_wait =\u{a0}'5s'", "invisible character"),
    ] {
        let problems = file(text).problems().join("\n");
        assert!(problems.contains(says), "{text}: {problems}");
    }
}

#[test]
fn secrets_keep_their_bytes_unless_they_cannot_work() {
    let output =
        SourcesBuilder::new().with_env("LOCKGATE_ADMIN_TOKEN", "token\r\n").with_env("LOCKGATE_NODES__SECRET", "s\n");
    let LoadedConfig { config, warnings: notes, .. } = output.load();
    assert_eq!(
        (config.admin_token.expect("set").0, config.nodes.secret.0[0].0.clone()),
        ("token".into(), "s\n".into())
    );
    assert!(notes[0].starts_with("nodes.secret: the secret begins or ends with whitespace"), "{notes:?}");
    let cut_short = file("[acl]\nusers = ['user a on', \"user b on\\u0000\", 'user default off']").problems();
    assert!(cut_short[0].contains("acl.users:2 has a zero byte"), "{cut_short:?}");
    let users = file("[acl]\nusers = ['# was S3cret', \"user\\tapp\\ton\\t>S3cret # or S3cret\"]").load();
    assert!(config::dump_config(&users).contains("users = [\"user app on >***\"]"), "{}", config::dump_config(&users));
}
