use super::*;

fn analyze(transcript: &str) -> TrafficReport {
    let mut analysis = TrafficAnalysis::new();
    for (at, line) in transcript.lines().map(str::trim).filter(|line| !line.is_empty()).enumerate() {
        let (from, args) = line.split_once(": ").expect("a line of the form `source: command`");
        let args: String = args.split(' ').map(|arg| format!(" \"{arg}\"")).collect();
        let text = format!("+{}.0 [0 {from}]{args}\r\n", at + 1);
        analysis.record_monitor_frame(text.as_bytes());
        assert_eq!(analysis.command_count, at as u64 + 1, "{text} is a valid line");
    }
    analysis.finish()
}

fn patterns(transcript: &str) -> Vec<String> {
    analyze(transcript).locks.into_iter().map(|group| group.pattern).collect()
}

#[test]
fn lock_library_traffic_is_detected() {
    for transcript in [
        // redis-py and ioredis' redlock: compare-and-delete in a script.
        "a: SET orders:17 x1 NX PX 5000\n a: EVALSHA f 1 orders:17 x1\n lua: GET orders:17\n lua: DEL orders:17",
        // Redis 8.4 and Valkey 9.
        "a: SET orders:17 x1 NX PX 5000\n a: DELEX orders:17 IFEQ x1",
        "a: SET orders:17 x1 NX PX 5000\n a: DELIFEQ orders:17 x1",
        // Hand-written locking.
        "a: SETNX orders:17 host1\n b: SETNX orders:17 host2\n a: DEL orders:17",
        "a: SET orders:17 x1 NX EX 5\n a: WATCH orders:17\n a: GET orders:17\n a: DEL orders:17",
        // Polled with GET, then released by a script.
        "a: SET orders:17 x1 NX PX 5000\n a: GET orders:17\n b: GET orders:17\n a: EVALSHA f 1 orders:17 x1\n lua: GET orders:17\n \
         lua: DEL orders:17",
        // npm's redlock: EXISTS instead of NX, and renewal by rewriting the same value.
        "a: EVALSHA f 1 orders:17 x1\n lua: EXISTS orders:17\n lua: SET orders:17 x1 PX 5000\n a: EVALSHA g 1 orders:17 x1\n \
         lua: GET orders:17\n lua: SET orders:17 x1 PX 5000\n a: EVALSHA h 1 orders:17 x1\n lua: GET orders:17\n lua: DEL orders:17",
        // A constant value, but contended and always released.
        "a: SET orders:17 true NX PX 5000\n b: SET orders:17 true NX PX 5000\n a: DEL orders:17\n a: SET orders:17 true NX PX 5000\n \
         a: DEL orders:17",
        // Spring's lock registry: GET instead of NX.
        "a: EVALSHA f 1 orders:17 x1\n lua: GET orders:17\n lua: SET orders:17 x1 PX 5000\n b: EVALSHA f 1 orders:17 x2\n \
         lua: GET orders:17\n a: EVALSHA g 1 orders:17 x1\n lua: GET orders:17\n lua: UNLINK orders:17",
        // Dramatiq's mutex, which is a counter.
        "a: SET orders:17 1 NX PX 5000\n a: WATCH orders:17\n a: GET orders:17\n a: SET orders:17 0 PX 5000",
        // A field as a lock.
        "a: HSETNX orders:17 job 1\n a: HDEL orders:17 job",
        // A job that one of several hosts runs. Its key is never deleted and only expires.
        "a: SET orders:17 web-a NX EX 60\n b: SET orders:17 web-b NX EX 60",
    ] {
        assert_eq!(patterns(transcript), ["orders:*"], "{transcript}");
    }
    assert_eq!(
        patterns("a: SET cron:lock h1 NX EX 60\n b: SET cron:lock h2 NX EX 60"),
        ["cron:lock"],
        "it only expires"
    );
}

#[test]
fn caches_and_markers_are_not_locks() {
    for transcript in [
        "a: SET page:1 html EX 60\n a: GET page:1\n a: DEL page:1",
        "a: SET page:1 html NX EX 60\n a: GET page:1\n b: GET page:1\n a: DEL page:1",
        "a: SET seen:8f3a 1 NX EX 86400\n a: SET seen:8f3b 1 NX EX 86400",
        "a: SETNX counter:1 0\n a: INCR counter:1\n a: DEL counter:1",
        "a: SET rate:1 1 NX PX 5000\n a: WATCH rate:1\n a: GET rate:1\n a: SET rate:1 2 PX 5000",
        "a: HSETNX user:1 created 5",
        "a: GET k\n a: DEL k",
        // One-time passwords, and "done" markers of which some are deleted.
        "a: SET otp:1 123456 NX EX 60\n a: GET otp:1\n a: DEL otp:1\n a: SET otp:2 654321 NX EX 60\n a: GET otp:2\n a: DEL otp:2",
        "a: SET done:1 a NX\n a: SET done:2 b NX\n a: SET done:3 c NX\n a: DEL done:3",
        // A rate limiter, a cache that a script fills, and a key named "block".
        "a: SET mail:1 1797950371 NX EX 60\n a: SET mail:1 1797950372 NX EX 60",
        "a: EVALSHA f 1 page:1 html\n lua: GET page:1\n lua: SET page:1 html EX 60\n b: EVALSHA f 1 page:1 html\n lua: GET page:1",
        "a: SET block:1 data NX\n a: GET block:1\n a: GET block:1",
    ] {
        assert_eq!(patterns(transcript), [""; 0], "{transcript}");
    }
}

#[test]
fn failed_attempts_and_hold_times_are_counted() {
    let transcript = "a: SET job:1:lock x NX PX 60000\n b: SET job:1:lock y NX PX 60000\n b: SET job:1:lock y NX PX 60000\n \
                 a: EVALSHA f 1 job:1:lock x\n lua: GET job:1:lock\n lua: DEL job:1:lock\n b: SET job:1:lock y NX PX 60000";
    let [group] = &analyze(transcript).locks[..] else { panic!("expected one key group") };
    assert_eq!((group.acquire_count, group.failed_attempts, group.median_hold_us), (2, 2, Some(5_000_000)));
    assert!(!group.is_queued_by_lockgate);
}

#[test]
fn a_script_that_finds_the_lock_held_is_a_failed_attempt() {
    let transcript = "a: EVALSHA f 1 k:1 x\n lua: exists k:1\n lua: set k:1 x PX 60000\n b: EVALSHA f 1 k:1 y\n lua: exists k:1\n \
                 a: EVALSHA h 1 k:1 x\n lua: get k:1\n lua: del k:1";
    let [group] = &analyze(transcript).locks[..] else { panic!("expected one key group") };
    assert_eq!((group.acquire_count, group.failed_attempts, group.median_hold_us), (1, 1, Some(5_000_000)));
}

#[test]
fn clients_that_retry_are_told_from_those_that_only_try() {
    let counts = |transcript: &str| {
        let [group] = &analyze(transcript).locks[..] else { panic!("expected one key group") };
        (group.retried, group.tried_once)
    };
    assert_eq!(counts("a: SET k:lock x NX\n b: SET k:lock y NX\n a: DEL k:lock\n b: SET k:lock y NX"), (1, 0));
    assert_eq!(counts("a: SET k:lock x NX\n b: SET k:lock y NX\n b: SET k:lock z NX"), (0, 2));
    assert_eq!(counts("a: SET k:lock x NX\n b: SET k:lock y NX\n c: SET k:lock z NX\n c: SET k:lock z NX"), (1, 1));
}

#[test]
fn queues_rate_limiters_and_internal_keys_are_not_locks() {
    for transcript in [
        "a: EVALSHA f 1 delayed j1\n lua: EXISTS delayed\n lua: ZADD delayed 5 j1\n b: EVALSHA g 1 delayed j1\n lua: ZREM delayed j1",
        "a: EVALSHA f 1 rate:1 r1\n lua: ZCARD rate:1\n lua: ZADD rate:1 5 r1\n lua: PEXPIRE rate:1 1000",
        "a: SET lockgate:leader n1 NX PX 5000\n b: SET lockgate:leader n2 NX PX 5000",
        "a: EVALSHA f 2 lockgate:nodes lockgate:fence n1",
    ] {
        assert_eq!(patterns(transcript), [""; 0], "{transcript}");
    }
}

#[test]
fn keys_queued_by_lockgate_are_recognized() {
    let transcript = "a: EVALSHA f 3 job:1:lock lockgate:fence lockgate:q:job:1:lock w\n lua: SET job:1:lock w PX 5000";
    let [group] = &analyze(transcript).locks[..] else { panic!("expected one key group") };
    assert!(group.is_queued_by_lockgate && group.pattern == "job:*:lock", "{group:?}");
}

#[test]
fn the_reads_of_a_node_do_not_make_a_lock_look_like_a_cache() {
    let read = "n: INCR lockgate:fence\n n: EXISTS other\n n: MGET job:1\n n: PTTL job:1";
    let transcript = format!("n: SET job:1 x NX\n {read}\n n: DEL job:1\n {read}\n n: TYPE job:1");
    assert_eq!(patterns(&transcript), ["job:*"]);
    assert_eq!(patterns(&format!("{transcript}\n a: MGET job:1")), [""; 0]);
}

#[test]
fn each_lock_of_a_batch_is_queued_with_its_own_expiry() {
    let transcript =
        "n: EVALSHA f 5 a b lockgate:q:a lockgate:q:b lockgate:fence w\n lua: SET a x NX PX 5000\n lua: SET b y NX";
    let calls = analyze(transcript).calls;
    let left_ms = |name: &[u8]| calls.content_of(name, 1_000_000).left_ms;
    assert_eq!((left_ms(b"a"), left_ms(b"b"), calls.sample_holds(b"b").len()), (Some(5000), None, 1));
}

#[test]
fn names_that_differ_only_in_ids_share_a_pattern() {
    for (name, expected) in [
        ("orders:17", "orders:*"),
        ("lock:6f1c0d6e-1111-4222-8333-94f5d0a1b2c3:x", "lock:*:x"),
        ("lock:abcdefab-cafe-beef-babe-deadbeefcafe", "lock:*"),
        ("order-7-exclusive", "order-*-exclusive"),
        ("über-7-ü", "über-*-ü"),
        ("user_42.cart", "user_*.cart"),
        ("deploy", "deploy"),
        ("a[1]", "a\\[*\\]"),
    ] {
        assert_eq!(key_to_glob(name.as_bytes()), expected);
    }
}

#[test]
fn deadlines_long_owners_and_renewals_under_watch_do_not_hide_a_lock() {
    let long = "x".repeat(300);
    for transcript in [
        "a: EVALSHA f 1 job:1 60\n lua: GET job:1\n lua: SETEX job:1 61 1797950371\n a: EVALSHA g 1 job:1 1797950371\n lua: GET job:1\n \
         lua: DEL job:1",
        &format!(
            "a: SETNX job:1 ann\n a: DEL job:1\n a: SETNX job:2 bob\n a: DEL job:2\n a: SETNX job:3 {long}\n a: DEL job:3"
        ),
        "a: SET job:1 x1 NX PX 9000\n a: WATCH job:1\n a: GET job:1\n a: PSETEX job:1 9000 x1\n a: WATCH job:1\n a: GET job:1\n a: DEL job:1",
    ] {
        assert_eq!(patterns(transcript), ["job:*"], "{transcript}");
    }
}

fn held_once(names: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let hold = |name| format!("a: SET {name} x1 NX PX 9000\n a: DELIFEQ {name} x1\n");
    names.into_iter().map(hold).collect()
}

fn rules(transcript: &str) -> Vec<Option<String>> {
    analyze(transcript).locks.into_iter().map(|group| group.is_fit_for_rule.then_some(group.pattern)).collect()
}

#[test]
fn a_pattern_matches_no_data() {
    for (lock, data, rule) in [
        ("job17", "SET jobs:seen:2 1", Some("job[0-9]*")),
        ("job:17", "HSET job:stats runs 1", Some("job:[0-9]*")),
        ("job:17", "GET job:17:result", Some("job:*[0-9]")),
        ("job:17", "GET job:18", Some("job:*")),
        ("job:17", "KEYS job:*", Some("job:*")),
        ("job:9f3a5c0e7b1d", "INCR job:9f3a5c0e7b1d:failed", Some("job:????????????")),
        ("job:17", "SET job:18 1", None),
    ] {
        assert_eq!(rules(&format!("{}b: {data}", held_once([lock]))), [rule.map(str::to_owned)], "{data}");
    }
}

#[test]
fn many_kinds_of_lock_under_one_prefix_get_a_rule_each_beside_data() {
    let kinds = ["chat", "crm", "email", "fax", "mail", "post", "slack", "sms", "voice"];
    let locks = held_once(kinds.map(|kind| format!("app:{kind}::1::2")));
    assert_eq!(patterns(&locks), ["app:*::*::*"]);
    for data in [
        "b: SETEX app:seen::1::2 60 true",
        "b: SET app:seen::1::2 x1 NX\n b: SET app:seen::2::2 x1 NX",
        "b: GET app:config::a::b",
    ] {
        assert_eq!(rules(&format!("{locks}{data}")), kinds.map(|kind| Some(format!("app:{kind}::*::*"))), "{data}");
    }
}

#[test]
fn a_pattern_can_be_typed_and_names_no_variable() {
    for (names, rule) in [
        (&[r"caf\xe9:1"][..], "caf?:*"),
        (&[r"\xac\xed\x00\x05t\x00\x05job:1", r"\xac\xed\x00\x05t\x00\x06job:10"], "????t??job:*"),
        (&["pay$$:1"], "pay[$][$]:*"),
        (&["${HOME}:1"], "[$]{HOME}:*"),
        (&[r"a\x1b[2J:1"], r"a?\[*J:*"),
    ] {
        assert_eq!(rules(&held_once(names)), [Some(rule.to_owned())]);
    }
}

#[test]
fn counters_and_one_time_tokens_are_not_locks() {
    let count_in_string = |key: &str| {
        format!(
            "a: EVALSHA f 1 {key} 1\n lua: GET {key}\n lua: SET {key} 1 EX 60\n a: EVALSHA g 1 {key} 1\n lua: GET {key}\n lua: DEL {key}\n"
        )
    };
    for transcript in [
        &*["running:1", "running:2"].map(count_in_string).concat(),
        "a: EVALSHA f 1 n:1\n lua: GET n:1\n lua: SET n:1 1 EX 60\n b: EVALSHA f 1 n:1\n lua: GET n:1\n lua: SET n:1 2 EX 60\n \
         a: EVALSHA g 1 n:1\n lua: GET n:1\n lua: SET n:1 1 EX 60\n b: EVALSHA g 1 n:1\n lua: GET n:1\n lua: DEL n:1",
        "a: EVALSHA f 1 n:1\n lua: INCR n:1\n lua: EXPIRE n:1 60\n a: EVALSHA g 1 n:1\n lua: DECR n:1\n lua: DEL n:1",
        "a: EVALSHA f 1 n:1 ann\n lua: HGET n:1 ann\n lua: HINCRBY n:1 ann 1\n lua: EXPIRE n:1 60\n \
         a: EVALSHA g 1 n:1 ann\n lua: HINCRBY n:1 ann -1\n lua: HDEL n:1 ann",
        "a: SET link:1 x9f3a NX EX 3600\n b: WATCH link:1\n b: GET link:1\n b: DEL link:1",
        "a: SET reset:1 x9f3a NX EX 300\n b: WATCH reset:1\n b: GET reset:1\n b: DEL reset:1",
        "a: SET link:1 x9f3a NX EX 300\n b: GETDEL link:1\n a: SET link:2 x5c0e NX EX 300\n b: GETDEL link:2",
        "a: SET link:9f3a 17 NX EX 300\n b: EVALSHA f 1 link:9f3a\n lua: GET link:9f3a\n lua: DEL link:9f3a",
    ] {
        assert_eq!(patterns(transcript), [""; 0], "{transcript}");
    }
}

#[test]
fn a_key_of_any_type_that_is_taken_in_turns_is_a_lock() {
    let by_script = |add: &str| {
        format!(
            "a: EVALSHA f 1 k:1 x\n lua: EXISTS k:1\n lua: {add}\n lua: PEXPIRE k:1 60000\n b: EVALSHA f 1 k:1 y\n lua: EXISTS k:1\n a: DEL k:1"
        )
    };
    for (transcript, key_type) in [
        (&*by_script("SADD k:1 x"), KeyType::Set),
        (&by_script("RPUSH k:1 x"), KeyType::List),
        (&by_script("HSET k:1 owner x"), KeyType::Hash),
        // A re-entrant lock whose token is a serial number, and a lock whose script draws that number.
        (
            "a: EVALSHA f 1 k:1 7\n lua: EXISTS k:1\n lua: HINCRBY k:1 7 1\n lua: PEXPIRE k:1 60000\n b: EVALSHA f 1 k:1 8\n \
             lua: EXISTS k:1\n a: EVALSHA g 1 k:1 7\n lua: HINCRBY k:1 7 -1\n lua: DEL k:1",
            KeyType::Hash,
        ),
        (
            "a: EVALSHA f 1 k:1\n lua: EXISTS k:1\n lua: HSET k:1 owner 7\n lua: PEXPIRE k:1 60000\n b: EVALSHA f 1 k:1\n \
             lua: EXISTS k:1\n a: EVALSHA g 1 k:1 7\n lua: HGET k:1 owner\n lua: DEL k:1",
            KeyType::Hash,
        ),
        ("a: HSETNX k:1 owner x\n a: EXPIRE k:1 60\n b: HSETNX k:1 owner y\n a: DEL k:1", KeyType::Hash),
        ("a: ZADD k:1 NX 5 held\n a: EXPIRE k:1 60\n b: ZADD k:1 NX 6 held\n a: ZREM k:1 held", KeyType::SortedSet),
    ] {
        let [group] = &analyze(transcript).locks[..] else { panic!("expected one group: {transcript}") };
        assert_eq!((group.key_type, group.acquire_count, group.failed_attempts), (key_type, 1, 1), "{transcript}");
        assert_eq!(group.is_fit_for_rule, key_type.can_be_restored(), "{transcript}");
    }
    for transcript in [
        "a: SADD room:1 ann\n a: EXPIRE room:1 60\n b: SADD room:1 bob\n a: SADD room:1 ann\n a: DEL room:1",
        "a: EVALSHA f 1 q:1 x\n lua: RPUSH q:1 x\n lua: EXPIRE q:1 60\n b: LLEN q:1\n b: LPOP q:1",
    ] {
        assert_eq!(patterns(transcript), [""; 0], "{transcript}");
    }
}
