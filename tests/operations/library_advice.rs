//! What `learn` and `check` advise for lock libraries. The scripts imitate those of Redisson and Symfony.

use lockgate_testkit::{RedisServer, Wire, eventually};
use serde_json::{Value, json};
use std::process::{Command, Stdio};

const REDISSON_LOCK: &str = "
    if redis.call('exists', KEYS[1]) == 0 or redis.call('hexists', KEYS[1], ARGV[2]) == 1 then
        redis.call('hincrby', KEYS[1], ARGV[2], 1) redis.call('pexpire', KEYS[1], ARGV[1]) return nil
    end
    return redis.call('pttl', KEYS[1])";
const REDISSON_UNLOCK: &str = "
    if redis.call('get', KEYS[2]) or redis.call('hexists', KEYS[1], ARGV[1]) == 0 then return nil end
    if redis.call('hincrby', KEYS[1], ARGV[1], -1) == 0 then redis.call('del', KEYS[1]) end
    redis.call('set', KEYS[2], 1, 'px', 9000) return 1";
const SYMFONY_LOCK: &str = "
    if not redis.call('ZSCORE', KEYS[1], ARGV[2]) and redis.call('ZCOUNT', KEYS[1], '-inf', '+inf') > 0 then return false end
    redis.call('ZADD', KEYS[1], ARGV[1], ARGV[2]) redis.call('ZADD', KEYS[1], ARGV[1], '__write__')
    redis.call('PEXPIRE', KEYS[1], 60000) return true";
const RATE_LIMITER: &str = "
    if redis.call('ZCARD', KEYS[1]) >= 2 then return 0 end
    redis.call('ZADD', KEYS[1], ARGV[1], ARGV[2]) redis.call('PEXPIRE', KEYS[1], 60000) return 1";
const THREADS: [&str; 2] = ["6f1c0d6e-1111-4222-8333-94f5d0a1b2c3:1", "6f1c0d6e-1111-4222-8333-94f5d0a1b2c3:2"];
const WAIT_FOR_ALL: &str = "[[lock_keys]]\nmatch = '*'\nwait = '2s'\n";

/// Leaves a Redisson lock and a Symfony lock held, beside data in a hash and a sorted set.
fn use_collections(client: &mut Wire) {
    let [one, two] = THREADS;
    for thread in [one, two, two] {
        client.call(&["EVAL", REDISSON_LOCK, "1", "cart:1", "60000", thread]);
    }
    client.call(&["EVAL", REDISSON_UNLOCK, "2", "cart:1", "redisson_unlock_latch:{cart:1}:5", one]);
    client.run("DEL redisson_unlock_latch:{cart:1}:5");
    client.call(&["EVAL", REDISSON_LOCK, "1", "cart:1", "60000", two]);
    for token in ["first", "second", "third"] {
        client.call(&["EVAL", RATE_LIMITER, "1", "rate:1", "1.5", token]);
        client.call(&["EVAL", SYMFONY_LOCK, "1", "invoice:1", "1.5", token]);
    }
    client.run("HSET user:1 name ann");
    client.run("EXPIRE user:1 60");
}

/// Runs a subcommand with `config` as its configuration, and `traffic` beside it. Returns its output.
fn run(arguments: &[&str], config: &str, traffic: impl FnOnce()) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), config).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockgate"));
    let child = command.args(arguments).arg("--config").arg(file.path()).stdout(Stdio::piped()).spawn().unwrap();
    traffic();
    String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap()
}

/// The report on `traffic`.
fn learn(flags: &[&str], config: &str, traffic: impl Fn(&mut Wire)) -> String {
    let server = RedisServer::start();
    let url = server.url();
    let mut client = server.wire();
    run(&[&["learn", "--duration", "2s", "--connect", &url], flags].concat(), config, || {
        eventually("it watches", || client.run("CLIENT LIST").text().contains("cmd=monitor").then_some(()));
        traffic(&mut client);
    })
}

#[test]
fn learn_finds_hash_and_sorted_set_locks() {
    let groups: Vec<Value> = serde_json::from_str(&learn(&["--json"], "", use_collections)).unwrap();
    let fields = ["match", "type", "taken", "refused", "retried", "recommend"];
    let found: Value = groups.iter().map(|group| json!(fields.map(|field| &group[field]))).collect();
    assert_eq!(found, json!([["cart:*", "hash", 2, 2, 1, "fair"], ["invoice:*", "zset", 1, 2, 0, "fair"]]));
}

#[test]
fn learn_suggests_a_rule_for_locks_that_are_released_under_watch() {
    let report = learn(&[], "[[lock_keys]]\nmatch = '*'\nfair = true\n", |client| {
        for (number, thread) in THREADS.iter().enumerate() {
            let key = format!("invoice:{number}");
            for line in
                [&format!("SET {key} {thread} NX EX 60"), &format!("WATCH {key}"), &format!("GET {key}"), "MULTI"]
            {
                client.run(line);
            }
            client.run(&format!("DEL {key}"));
            client.run("EXEC");
        }
    });
    assert!(report.contains("not protected") && report.contains("--fair 'invoice:*'"), "{report}");
}

#[test]
fn learn_warns_where_a_wait_meets_clients_that_only_try() {
    let report = learn(&[], WAIT_FOR_ALL, |client| {
        for (key, tokens) in [
            ("SINGLETONLOCK_1", ["task-a", "task-b", "task-c"]),
            ("seen:1", ["1", "1", "1"]),
            ("polled:lock", ["ann", "bob", "bob"]),
            ("lockgate:leader", ["node-a", "node-b", "node-c"]),
        ] {
            for token in tokens {
                client.run(&format!("SET {key} {token} NX EX 60"));
            }
        }
    });
    let warnings: Vec<&str> = report.lines().filter(|line| line.starts_with("warning")).collect();
    assert!(
        matches!(warnings[..], [one, two] if one.contains("SINGLETONLOCK_*") && two.contains("seen:*")),
        "{report}"
    );
    assert!(report.contains("match = \"SINGLETONLOCK_*\"\nfair = true"), "{report}");
    assert!(!report.contains("wait =") && !report.contains("lockgate:"), "{report}");
}

#[test]
fn check_recommends_fair_and_warns_about_a_wait() {
    let server = RedisServer::start();
    let mut client = server.wire();
    use_collections(&mut client);
    client.run("SET job-lock:default:report host EX 60");
    client.run("SET data 1");
    let check = |config| run(&["check", "--upstream", &server.url()], config, || ());
    let defaults = check("");
    for part in ["note      rules: none is fair", "without a fair rule: 2 (--fair 'cart:*' --fair 'invoice:*')"] {
        assert!(defaults.contains(part), "{part} in {defaults}");
    }
    let waiting = check(WAIT_FOR_ALL);
    for part in ["WARNING   rules: '*' has a wait", "WARNING   libraries: ShedLock", "fair = true"] {
        assert!(waiting.contains(part), "{part} in {waiting}");
    }
    let fair = check("[[lock_keys]]\nmatch = '*'\nfair = true\n");
    assert!(fair.contains("all under a fair rule: 2") && !fair.contains("expiry"), "{fair}");
}

#[test]
fn learn_says_which_locks_detection_misses_and_prints_the_rules_that_protect_them() {
    const RELEASE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then redis.call('del', KEYS[1]) end";
    const TOKEN: &str = "9f3a5c0e7b1d4e6f8a2b3c4d5e6f7a8b";
    const DETECT: &str = "[[lock_keys]]\nmatch = '*'\nfair = true\n";
    let traffic = |client: &mut Wire| {
        for name in ["ann@a.example", "bob@b.example", "cat@c.example", "dan@d.example"] {
            for (prefix, value, lease) in [("order", TOKEN, "EX 60"), ("cart", "web-1", "EX 60"), ("page", TOKEN, "")] {
                client.run(format!("SET {prefix}:{name} {value} NX {lease}").trim_end());
                client.call(&["EVAL", RELEASE, "1", &format!("{prefix}:{name}"), value]);
            }
        }
        client.run("SET 17 web-1 NX EX 60");
        client.call(&["EVAL", RELEASE, "1", "17", "web-1"]);
    };
    let verdicts = |config: &str| -> Value {
        let groups: Vec<Value> = serde_json::from_str(&learn(&["--json"], config, traffic)).unwrap();
        groups.iter().map(|group| json!([group["match"], group["protected"]])).collect()
    };
    assert_eq!(verdicts(DETECT), json!([["cart:*", false], ["order:*", true], ["page:*", false], ["*", false]]));
    assert_eq!(verdicts(&format!("{DETECT}percent = 10"))[1], json!(["order:*", false]));
    let report = learn(&[], DETECT, traffic);
    assert!(report.contains("no rule can tell it from data"), "{report}");
    let printed = &report[report.find("[[lock_keys]]").unwrap()..];
    assert_eq!(
        verdicts(&format!("{printed}{DETECT}")),
        json!([["cart:*", true], ["order:*", true], ["page:*", true], ["*", false]])
    );
}
