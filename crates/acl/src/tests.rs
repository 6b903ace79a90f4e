//! Tests of ACL users, from parsing rules to authorizing commands.

use std::rc::Rc;
use std::sync::Arc;

use proptest::prelude::*;

use super::checks::decision::{DenialKind, is_unrestricted_user};
use super::*;
use lockgate_core::domain::Resp;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::request::{RequestLimits, RequestScanner};

const ROLES: &[u8] = include_bytes!("../../../configs/users.acl");

fn bytes(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(str::as_bytes).collect()
}

fn users_with(rules: &str) -> Users {
    let mut users = Users::new(Arc::new(Catalog::builtin()), Dialect::NEWEST);
    users
        .set_user(b"u", &bytes(rules))
        .map_err(|error| String::from_utf8_lossy(&error).into_owned())
        .expect("good rules");
    users
}

fn roles() -> Users {
    Users::from_acl_file(ROLES, "users.acl", Arc::new(Catalog::builtin()), Dialect::NEWEST).expect("valid roles")
}

/// Authorizes `line` for the user `name`. Returns "ok", or the kind of denial and the denied argument.
fn decision_in_db(users: &Users, name: &str, line: &str, db: u32) -> String {
    let args = bytes(line);
    let CommandLookup::Command(command) = users.catalog().find(&args) else { panic!("no such command: {line}") };
    let user = users.get(name.as_bytes()).expect("a user");
    match authorize(user, users.catalog(), Request { command, args: &args, db, database_count: 16 }) {
        Ok(()) => "ok".into(),
        Err(denied) => format!("{:?} {}", denied.kind, String::from_utf8_lossy(args[denied.arg_index])),
    }
}

fn decision_for(users: &Users, name: &str, line: &str) -> String {
    decision_in_db(users, name, line, 0)
}

fn text(rules: &str) -> String {
    let users = users_with(rules);
    let line =
        users.acl_list_lines().into_iter().find(|line| line.starts_with(b"user u ")).expect("the user is listed");
    String::from_utf8_lossy(&line["user u ".len()..]).into_owned()
}

#[test]
fn the_example_roles_allow_exactly_what_they_list() {
    let users = roles();
    for (name, line, expected) in [
        ("admin", "LOCK.FORCE locks:a", "ok"),
        ("admin", "LOCK.CONFIG SET mode off", "ok"),
        ("admin", "FLUSHALL", "ok"),
        ("app", "LOCK.ACQUIRE app:1 ann WAIT 5", "ok"),
        ("app", "LOCK.ACQUIRE other:1 ann", "Key other:1"),
        ("app", "LOCK.ACQUIREALL 2 locks:a other:b ann", "Key other:b"),
        ("app", "LOCK.ACQUIREANY 2 locks:a other:b ann", "Key other:b"),
        ("app", "LOCK.FORCE locks:a", "Command LOCK.FORCE"),
        ("app", "LOCK.GRAPH", "Command LOCK.GRAPH"),
        ("app", "KEYS *", "Command KEYS"),
        ("app", "SET tasks:1 x", "ok"),
        ("lockservice", "LOCK.RELEASE locks:a ann", "ok"),
        ("lockservice", "LOCK.INFO locks:a", "ok"),
        ("lockservice", "EVAL x 1 locks:a", "ok"),
        ("lockservice", "EVAL x 2 locks:a b", "Key b"),
        ("lockservice", "LOCK.CLEANUP", "Command LOCK.CLEANUP"),
        ("monitor", "LOCK.INFO any", "ok"),
        ("monitor", "LOCK.QUEUE any", "ok"),
        ("monitor", "LOCK.LIST 0", "ok"),
        ("monitor", "LOCK.STATS", "ok"),
        ("monitor", "LOCK.NODES", "ok"),
        ("monitor", "LOCK.GRAPH", "ok"),
        ("monitor", "LOCK.ACQUIRE any ann", "Command LOCK.ACQUIRE"),
        ("monitor", "SET any x", "Command SET"),
        ("monitor", "PING", "ok"),
    ] {
        assert_eq!(decision_for(&users, name, line), expected, "{name}: {line}");
    }
}

#[test]
fn lock_commands_have_a_category_of_their_own_and_rules_of_their_own() {
    let users = users_with("on ~* +@lock -lock.transfer +lock.slowlog|len");
    for (line, expected) in [
        ("LOCK.ACQUIRE k ann", "ok"),
        ("LOCK.TRANSFER k ann bob", "Command LOCK.TRANSFER"),
        ("LOCK.FORCE k", "Command LOCK.FORCE"),
        ("LOCK.STATS", "Command LOCK.STATS"),
        ("LOCK.SLOWLOG LEN", "ok"),
        ("LOCK.SLOWLOG RESET", "Command LOCK.SLOWLOG"),
    ] {
        assert_eq!(decision_for(&users, "u", line), expected, "{line}");
    }
}

#[test]
fn info_and_slowlog_permissions_cover_lock_status_commands() {
    let users = users_with("on +info +slowlog|get -lock.nodes");
    for (line, expected) in [
        ("LOCK.STATS", "ok"),
        ("LOCK.NODES", "Command LOCK.NODES"),
        ("LOCK.GRAPH", "ok"),
        ("LOCK.DEADLOCKS", "ok"),
        ("LOCK.SLOWLOG GET", "ok"),
        ("LOCK.SLOWLOG RESET", "Command LOCK.SLOWLOG"),
    ] {
        assert_eq!(decision_for(&users, "u", line), expected, "{line}");
    }
}

#[test]
fn a_guarded_command_is_authorized_like_a_standalone_one() {
    let users = users_with("on ~a* +lock.guard +get (+set %W~b*)");
    for (line, expected) in [
        ("LOCK.GUARD a 1 GET ab", "ok"),
        ("LOCK.GUARD x 1 GET ab", "Key x"),
        ("LOCK.GUARD a 1 GET x", "Key x"),
        ("LOCK.GUARD a 1 DEL a", "Command DEL"),
        ("LOCK.GUARD a 1 SET b 2", "ok"),
        ("LOCK.GUARD a 1 nosuch", "Command nosuch"),
    ] {
        assert_eq!(decision_for(&users, "u", line), expected, "{line}");
    }
}

#[test]
fn commands_with_unknown_keys_need_unrestricted_access() {
    let users = users_with("on ~* &* +@all");
    assert!(is_unrestricted_user(users.get(b"u").expect("the user exists")));
    assert_eq!(decision_for(&users, "u", "LOCK.GUARD a 1 nosuch"), "ok");
    for rules in ["on ~* &* +@all -get", "on ~a* &* +@all", "on ~* +@all", "on ~* &* +@all db=0", "on ~* &* (+@all)"] {
        assert!(!is_unrestricted_user(users_with(rules).get(b"u").expect("the user exists")), "{rules}");
    }
    // A module command with movable keys, which only the module can locate.
    let reply = b"*1\r\n*10\r\n$8\r\nmine.get\r\n:-2\r\n*2\r\n+module\r\n+movablekeys\r\n:1\r\n:1\r\n:1\r\n*0\r\n*0\r\n*0\r\n*0\r\n";
    let mut users = Users::new(Arc::new(Catalog::from_command_reply(reply).expect("good")), Dialect::NEWEST);
    users.set_user(b"u", &bytes("on ~a* +mine.get")).expect("good rules");
    assert_eq!(decision_for(&users, "u", "MINE.GET a1"), "UnknownKeys MINE.GET", "the upstream must name them");
    users.set_user(b"u", &bytes("allkeys")).expect("good rules");
    assert_eq!(decision_for(&users, "u", "MINE.GET a1"), "ok");
}

#[test]
fn one_selector_must_allow_the_whole_command() {
    let users = users_with("on +get ~a* (+set ~b* &news) (+publish &n*)");
    assert_eq!(decision_for(&users, "u", "GET ab"), "ok");
    assert_eq!(decision_for(&users, "u", "SET b 1"), "ok");
    assert_eq!(decision_for(&users, "u", "GET b"), "Key b", "the key is reported rather than the command");
    assert_eq!(decision_for(&users, "u", "SET a 1"), "Key a");
    assert_eq!(decision_for(&users, "u", "PUBLISH other x"), "Channel other");
    assert_eq!(decision_for(&users, "u", "DEL a"), "Command DEL");
}

#[test]
fn channel_patterns_are_compared_literally() {
    let users = users_with("on +@pubsub &news:* &a");
    assert_eq!(decision_for(&users, "u", "SUBSCRIBE a news:1"), "ok");
    assert_eq!(decision_for(&users, "u", "SUBSCRIBE a b"), "Channel b");
    assert_eq!(decision_for(&users, "u", "PSUBSCRIBE news:*"), "ok");
    assert_eq!(decision_for(&users, "u", "PSUBSCRIBE news:1"), "Channel news:1");
    assert_eq!(decision_for(&users, "u", "UNSUBSCRIBE b"), "ok");
}

#[test]
fn selected_and_named_databases_are_checked() {
    let users = users_with("on ~* +@all db=0,2");
    assert_eq!(decision_in_db(&users, "u", "GET k", 2), "ok");
    assert_eq!(decision_in_db(&users, "u", "GET k", 1), "Database GET");
    assert_eq!(decision_for(&users, "u", "SELECT 1"), "Database 1");
    assert_eq!(decision_for(&users, "u", "MOVE k 3"), "Database 3");
    assert_eq!(decision_for(&users, "u", "FLUSHALL"), "Database FLUSHALL");
    assert_eq!(decision_in_db(&users, "u", "PING", 5), "ok");
    assert_eq!(decision_in_db(&users, "u", "LOCK.ACQUIRE k ann", 5), "Database LOCK.ACQUIRE");
}

#[test]
fn rules_are_listed_as_given_except_overridden_ones() {
    assert_eq!(
        text("on ~a %R~b +GET -@Write +config|set +config"),
        "on ~a %R~b resetchannels -@all +get -@write +config"
    );
    assert_eq!(text("+@lock -lock.force"), "off resetchannels -@all +@lock -lock.force");
    assert_eq!(text("+@all -@dangerous"), "off resetchannels +@all -@dangerous");
    assert_eq!(text("db=3,1 allkeys &*"), "off ~* &* db=1,3 -@all");
}

#[test]
fn a_rule_that_cannot_round_trip_is_rejected() {
    let mut users = users_with("on");
    let error = users.set_user(b"u", &[b"+get|a b"]).expect_err("a blank");
    assert_eq!(String::from_utf8_lossy(&error), "Error in ACL SETUSER modifier '+get|a b': Syntax error");
}

#[test]
fn save_fails_if_the_file_would_not_load() {
    let load = |text: &str| {
        Users::from_acl_file(text.as_bytes(), "users", Arc::clone(roles().catalog()), roles().dialect())
            .expect("valid rules")
    };
    // When saved, the channel pattern is not last in the selector, so its `)` closes the selector early.
    let why =
        load("user app on nopass (+set ~a* &x))").to_acl_file().expect_err("Redis saves it and does not start again");
    assert!(why.to_string().contains("Unknown command or category name in ACL"), "{why}");
    assert!(load("user app on nopass (+set ~a*) ~b)").to_acl_file().is_ok());
}

#[test]
fn saved_users_round_trip() {
    let users = roles();
    let again = Users::from_acl_file(
        &users.to_acl_file().expect("plain rules"),
        "again",
        Arc::clone(users.catalog()),
        users.dialect(),
    )
    .expect("good");
    assert!(users.iter().eq(again.iter()));
    assert!(users.authenticate(b"app", b"change-me-app").is_some());
    assert!(users.authenticate(b"app", b"change-me-admin").is_none());
    assert!(users.authenticate(b"nobody", b"").is_none());
}

#[test]
fn rules_survive_a_catalog_change() {
    let mut users = users_with("on +@all -@dangerous -vadd +lock.force");
    let before = users.acl_list_lines();
    let bare = b"*1\r\n*10\r\n$3\r\nget\r\n:2\r\n*0\r\n:1\r\n:1\r\n:1\r\n*1\r\n+@read\r\n*0\r\n*0\r\n*0\r\n";
    users.set_catalog(Arc::new(Catalog::from_command_reply(bare).expect("good")), Dialect::NEWEST);
    assert_eq!(decision_for(&users, "u", "LOCK.CLEANUP"), "Command LOCK.CLEANUP");
    users.set_catalog(Arc::new(Catalog::builtin()), Dialect::NEWEST);
    assert_eq!(users.acl_list_lines(), before);
}

#[test]
fn subscriptions_end_with_the_rule_that_allowed_them() {
    let user = |rules: &str| Arc::clone(users_with(rules).get(b"u").expect("the user exists"));
    let stays_subscribed = |before: &str, after: &str| {
        let channels = [&b"news:1"[..]];
        let patterns = [&b"a*"[..]];
        may_stay_subscribed(&user(before), &user(after), channels.into_iter(), patterns.into_iter())
    };
    assert!(stays_subscribed("&news:* &a*", "&a* &news:* &more"), "nothing was taken away");
    assert!(stays_subscribed("&*", "&*") && stays_subscribed("&x", "&*"));
    assert!(stays_subscribed("&*", "&news:? &a*"), "existing subscriptions are still allowed");
    assert!(!stays_subscribed("&*", "&news:*"), "the pattern is not");
    assert!(!stays_subscribed("&*", "&a*"), "the channel is not");
    assert!(!stays_subscribed("&news:* &a*", "on"));
    assert!(stays_subscribed("&news:* &a*", "(&a*) (&news:*)"), "selectors are combined");
}

#[test]
fn denial_messages_match_each_dialect() {
    let users = users_with("on ~a +get");
    let user = users.get(b"u").expect("the user exists");
    let noperm = |kind, dialect| {
        let command = users.catalog().find_by_name(b"config|get").expect("known");
        let denied = Denial { kind, command, arg_index: 0, nested_start: 0 };
        String::from_utf8_lossy(&denied.noperm_error(user, users.catalog(), dialect)).into_owned()
    };
    let old = Dialect::REDIS_7_0;
    assert_eq!(noperm(DenialKind::Command, old), "NOPERM this user has no permissions to run the 'config|get' command");
    assert_eq!(
        noperm(DenialKind::Command, Dialect::NEWEST),
        "NOPERM User u has no permissions to run the 'config|get' command"
    );
    assert_eq!(noperm(DenialKind::Key, Dialect::NEWEST), "NOPERM No permissions to access a key");
    assert_eq!(noperm(DenialKind::Database, Dialect::NEWEST), "NOPERM No permissions to access database");
}

/// Generates rules from valid fragments mixed with random bytes.
fn rule() -> impl Strategy<Value = Vec<u8>> {
    let words = prop_oneof![
        Just("+@all"),
        Just("-@read"),
        Just("+get|x"),
        Just("~a*"),
        Just("%RW~"),
        Just("("),
        Just(")"),
        Just("(+get"),
        Just("db="),
        Just("db=1,2"),
        Just("&"),
        Just("#"),
        Just("!"),
        Just(">"),
        Just("reset"),
        Just("\""),
        Just("'\\"),
        Just(" "),
        Just("|"),
        Just("+lock.info"),
    ];
    proptest::collection::vec(
        prop_oneof![words.prop_map(|word| word.as_bytes().to_vec()), proptest::collection::vec(any::<u8>(), 0..4)],
        0..4,
    )
    .prop_map(|parts| parts.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn no_rule_and_no_command_makes_it_panic(
        name in proptest::collection::vec(any::<u8>(), 0..4),
        rules in proptest::collection::vec(rule(), 0..6),
        at in any::<usize>(),
        arguments in proptest::collection::vec(prop_oneof![Just(b"STORE".to_vec()), Just(b"2".to_vec()), Just(b"db".to_vec()), rule()], 0..9),
        db in 0..20_u32,
        dialect in prop_oneof![Just(Dialect::REDIS_7_0), Just(Dialect::REDIS_7_2), Just(Dialect::VALKEY_9_1)],
    ) {
        thread_local!(static CATALOG: Arc<Catalog> = Arc::new(Catalog::builtin()));
        let catalog = CATALOG.with(Arc::clone);
        let mut users = Users::new(Arc::clone(&catalog), dialect);
        let _ = users.set_user(&name, &rules.iter().map(Vec::as_slice).collect::<Vec<_>>());
        let _ = Users::from_acl_file(&rules.join(&b' '), "file", Arc::clone(&catalog), dialect);
        let (id, command) = catalog.iter().nth(at % catalog.command_count()).expect("index in range");
        let words = command.name.split('|').map(|word| word.as_bytes().to_vec());
        let args: Vec<Vec<u8>> = words.chain(arguments).collect();
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let _ = command.keys(&args);
        for user in users.iter() {
            // Authorization must not panic with too few arguments either.
            let _ = authorize(user, &catalog, Request { command: id, args: &args, db, database_count: 16 });
            let _ = authorize(user, &catalog, Request { command: id, args: &args[..1], db, database_count: 16 });
        }
        let words: Vec<&[u8]> = [&b"ACL"[..], b"SETUSER"].into_iter().chain(rules.iter().map(Vec::as_slice)).collect();
        let mut log = AclLog::new(2);
        for subcommand in ["SETUSER", "DRYRUN", "GETUSER", "DELUSER", "LOG", "CAT", "GENPASS", "", "x"] {
            let me = Arc::clone(users.get(b"default").expect("the default user exists"));
            let asker = AclCaller { user: &me, db, database_count: 16, resp: Resp::V3, reported_keys: None };
            let words = [&[words[0], subcommand.as_bytes()], &words[2..]].concat();
            let _ = execute_acl(&words, asker, &mut users, &mut log, 0, |_| ());
            let _ = execute_auth(&words[1..], &users);
        }
        let _ = users.to_acl_file();
        // Authorize as a session does: both the complete command and a prefix, as for a streamed command.
        let mut said = Vec::new();
        encode_command(&args, &mut said);
        let users = Arc::new(users);
        for user in users.iter() {
            let _ = upstream_user_rules(user, &catalog);
            let judge = Authorizer::Local(Rc::new(ClientPermissions::new(users.clone(), user.clone(), db % 2 == 0, 16)));
            let limits = RequestLimits { args_max: 1 << 20, bulk_max_bytes: 1 << 20, is_unauthenticated: false };
            let frame = RequestScanner::new().scan_command(&said, &limits).expect("a good command").expect("a complete command");
            let is_permitted = judge.authorize(&said, frame, db).is_ok();
            let begun = judge.authorize_partial(&said[..said.len() / 2], args.len() as u32, db);
            prop_assert!(!matches!(begun, PartialCommandDecision::Permitted(_)) || is_permitted, "a permitted prefix was later denied");
        }
    }

    #[test]
    fn no_reply_makes_learning_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), cut in 0..400_usize) {
        let _ = Catalog::from_command_reply(&bytes);
        let good = b"*1\r\n*10\r\n$5\r\nxread\r\n:-4\r\n*1\r\n+readonly\r\n:0\r\n:0\r\n:0\r\n*1\r\n+@read\r\n*0\r\n*1\r\n*6\r\n+flags\r\n*1\r\n+access\r\n\
                     +begin_search\r\n*4\r\n+type\r\n+keyword\r\n+spec\r\n*4\r\n+keyword\r\n+STREAMS\r\n+startfrom\r\n:1\r\n+find_keys\r\n*4\r\n+type\r\n\
                     +range\r\n+spec\r\n*6\r\n+lastkey\r\n:-1\r\n+keystep\r\n:1\r\n+limit\r\n:2\r\n*0\r\n";
        prop_assert!(Catalog::from_command_reply(good).is_ok());
        let _ = Catalog::from_command_reply(&good[..cut.min(good.len())]);
    }
}
