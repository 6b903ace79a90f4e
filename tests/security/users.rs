//! Lockgate's local users: authentication, permissions on every code path, and what the upstream sees of them. A plain Redis with the same
//! users is the oracle.

use std::io::Write;

use crate::access_oracle::generator::AclGenerator;
use crate::access_oracle::server_misses_a_destination;
use lockgate_acl::Catalog;

use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, Wire, command, eventually, on_each_server};

/// The example roles that ship with Lockgate.
const ROLES: &str = include_str!("../../configs/users.acl");

fn password(user: &str) -> String {
    format!("change-me-{user}")
}

/// Returns a configuration with these ACL user lines, followed by `more`.
fn users(lines: &str, more: &str) -> String {
    let lines: Vec<String> = lines.lines().map(|line| format!("{line:?}")).collect();
    format!("[acl]\nusers = [{}]\n{more}", lines.join(", "))
}

fn login(mut wire: Wire, user: &str) -> Wire {
    assert_eq!(wire.call(&["AUTH", user, &password(user)]), b"+OK\r\n", "{user}");
    wire
}

fn error(text: &str) -> Reply {
    Reply::Error(text.into())
}

/// An oracle server that has the roles itself, and a Lockgate with the same roles in front of another server.
struct Pair {
    oracle: RedisServer,
    lockgate: Lockgate,
    upstream: RedisServer,
}

impl Pair {
    fn start(kind: ServerKind, roles: &str) -> Pair {
        let oracle = RedisServer::start_with(kind, &[]);
        let mut admin = oracle.wire();
        // Change the default user last, because this connection uses it.
        let (own, others): (Vec<&str>, Vec<&str>) = roles.lines().partition(|line| line.starts_with("user default"));
        for line in others.into_iter().chain(own) {
            let args: Vec<&str> = line.split(' ').skip(1).collect();
            assert_eq!(admin.call(&[&["ACL", "SETUSER"], args.as_slice()].concat()), b"+OK\r\n", "{line}");
        }
        let upstream = RedisServer::start_with(kind, &[]);
        let lockgate = Lockgate::for_server_with(&upstream, &users(roles, ""));
        Pair { oracle, lockgate, upstream }
    }

    /// Logs in as `user` on both sides, and returns the connections to Lockgate and to the oracle.
    fn both(&self, user: &str) -> [Wire; 2] {
        [login(self.lockgate.wire(), user), login(self.oracle.wire(), user)]
    }
}

#[test]
fn the_four_roles_work_as_they_are_written() {
    let upstream = RedisServer::start();
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(ROLES.as_bytes()).unwrap();
    let config = format!("[acl]\nfile = {:?}", file.path().display().to_string());
    let lockgate = Lockgate::for_server_with(&upstream, &config);

    let mut admin = login(lockgate.wire(), "admin");
    assert_eq!(admin.run("ACL WHOAMI"), Reply::bulk("admin"));
    assert_eq!(admin.run("CONFIG SET maxmemory-samples 6"), Reply::Simple("OK".into()));

    let mut app = login(lockgate.wire(), "app");
    assert_eq!(app.run("SET app:a 1"), Reply::Simple("OK".into()));
    assert_eq!(app.run("LPUSH tasks:1 x"), Reply::Int(1));
    let no_key = error("NOPERM this user has no permissions to access one of the keys used as arguments");
    assert_eq!(app.run("SET other 1"), no_key);
    assert_eq!(app.run("FLUSHALL"), error("NOPERM this user has no permissions to run the 'flushall' command"));

    let mut locks = login(lockgate.wire(), "lockservice");
    assert!(matches!(locks.run("LOCK.ACQUIRE locks:a me"), Reply::Int(_)));
    assert_eq!(locks.run("SET locks:b me NX PX 5000"), Reply::Simple("OK".into()));
    assert_eq!(locks.run("LOCK.ACQUIRE app:a me"), no_key);
    assert_eq!(locks.run("LOCK.RELEASE locks:a me"), Reply::Int(1));

    let mut monitor = login(lockgate.wire(), "monitor");
    assert!(monitor.call(&["INFO", "server"]).starts_with(b"$"));
    assert_eq!(monitor.run("GET app:a"), Reply::bulk("1"));
    assert!(monitor.call(&["LOCK.STATS"]).starts_with(b"*"));
    assert!(monitor.call(&["LOCK.FORCE", "locks:b"]).starts_with(b"-NOPERM"));
    assert!(monitor.call(&["SET", "a", "b"]).starts_with(b"-NOPERM"));
}

#[test]
fn a_script_runs_with_its_callers_permissions() {
    let pair = Pair::start(ServerKind::Redis70, ROLES);
    let [mut ours, mut theirs] = pair.both("lockservice");
    for script in [
        "return redis.call('SET', KEYS[1], 'x')",
        "return redis.call('GET', 'app:secret')",
        "return redis.call('CONFIG', 'GET', 'save')",
        "return redis.call('GET', KEYS[1])",
    ] {
        let args = ["EVAL", script, "1", "locks:a"];
        assert_eq!(Reply::parse(&ours.call(&args)), Reply::parse(&theirs.call(&args)), "{script}");
    }
    // A user that may not run scripts gets no mirror user upstream.
    login(pair.lockgate.wire(), "monitor");
    let known = Reply::parse(&pair.upstream.wire().call(&["ACL", "USERS"]));
    let names: Vec<String> = known.items().iter().map(Reply::text).collect();
    assert_eq!((names.len(), &names[0]), (2, &"default".to_owned()));
    assert!(names[1].starts_with("lockgate:lockservice:"), "its rules are in the name: {names:?}");
}

/// The mirror user's name must not depend on the order of `COMMAND`, which differs between servers.
#[test]
fn a_user_has_the_same_name_on_every_upstream_with_the_same_commands() {
    let [one, other] = [(); 2].map(|()| {
        let upstream = RedisServer::start();
        let lockgate = Lockgate::for_server_with(&upstream, &users(ROLES, ""));
        assert_eq!(login(lockgate.wire(), "lockservice").run("EVAL return(1) 0"), Reply::Int(1));
        upstream.wire().run("ACL USERS")
    });
    assert_eq!(one, other);
}

#[test]
fn a_user_of_one_script_and_a_guarded_command_reach_no_more_than_they_may() {
    let script = "return redis.call('GET', 'secret')";
    let digest = sha1(script);
    let roles = format!(
        "{ROLES}\nuser one on >change-me-one ~app:* +@read +@connection +evalsha|{digest}\n\
         user sorts on >change-me-sorts ~app:* +@read +@write +@connection +@lock +sort"
    );
    let upstream = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&upstream, &users(&roles, ""));
    let mut admin = login(lockgate.wire(), "admin");
    admin.run("SET secret topsecret");
    admin.run("RPUSH app:l secret");
    assert_eq!(Reply::parse(&admin.call(&["SCRIPT", "LOAD", script])), Reply::bulk(&digest));
    let refused = login(lockgate.wire(), "one").run(&format!("EVALSHA {digest} 0"));
    assert!(refused.text().contains("NOPERM") || refused.is_error("ERR"), "{refused:?}");
    let mut sorts = login(lockgate.wire(), "sorts");
    let fence = sorts.run("LOCK.ACQUIRE app:lock me TTL 60000").int();
    for command in
        ["SORT app:l BY nosort GET *".to_owned(), format!("LOCK.GUARD app:lock {fence} SORT app:l BY nosort GET *")]
    {
        let refused = sorts.run(&command);
        assert!(refused.is_error("ERR GET option of SORT denied"), "{command}: {refused:?}");
    }
}

fn sha1(text: &str) -> String {
    let mut sum = std::process::Command::new("sha1sum");
    let mut sum = sum.stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::piped()).spawn().unwrap();
    sum.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    let reported = String::from_utf8(sum.wait_with_output().unwrap().stdout).unwrap();
    reported.split(' ').next().unwrap().to_owned()
}

#[test]
fn nodes_with_other_rules_for_a_user_do_not_take_each_others() {
    let upstream = RedisServer::start();
    let node = |keys: &str| {
        let roles = format!(
            "user admin on >change-me-admin ~* &* +@all\nuser default off\nuser app on >change-me-app {keys} +@all -@admin"
        );
        Lockgate::for_server_with(&upstream, &users(&roles, ""))
    };
    let strict = node("~app:*");
    let lax = node("~app:* ~secret");
    upstream.wire().run("SET secret topsecret");
    let script = ["EVAL", "return redis.call('GET', 'secret')", "0"];
    let mut of_strict = login(strict.wire(), "app");
    assert!(of_strict.call(&script).starts_with(b"-"));
    let mut of_lax = login(lax.wire(), "app");
    assert_eq!(of_lax.call(&script), b"$9\r\ntopsecret\r\n");
    assert!(of_strict.call(&script).starts_with(b"-"), "the other node has made a user with more rights");
    assert!(login(strict.wire(), "app").call(&script).starts_with(b"-"));
    assert_eq!(of_lax.call(&script), b"$9\r\ntopsecret\r\n");
}

#[test]
fn rights_in_databases_hold_within_transactions_on_valkey_91() {
    let roles = "user default off\nuser app on >change-me-app +select +multi +exec (+@read +@write db=0 ~a:*) (+@read +@write db=1 ~b:*)";
    let pair = Pair::start(ServerKind::Valkey91, roles);
    for wire in &mut pair.both("app") {
        for (line, says) in [
            ("MULTI", "OK"),
            ("SELECT 1", "QUEUED"),
            ("SET b:1 v", "QUEUED"),
            ("EXEC", ""),
            ("SELECT 0", "OK"),
            ("MULTI", "OK"),
            ("SELECT 1", "QUEUED"),
            ("SET a:1 v", "NOPERM"),
            ("EXEC", "EXECABORT"),
        ] {
            let reply = wire.run(line);
            assert!(says.is_empty() || reply.text().starts_with(says), "{line}: {reply:?}");
        }
    }
}

on_each_server!(what_a_transaction_holds_keeps_its_place_when_rights_change: redis_70, redis_86);
fn what_a_transaction_holds_keeps_its_place_when_rights_change(kind: ServerKind) {
    let roles = "user default off\nuser admin on >change-me-admin ~* &* +@all\nuser app on >change-me-app ~* &* +@all -flushall";
    let pair = Pair::start(kind, roles);
    let mut reported = Vec::new();
    for (mut wire, mut admin) in pair.both("app").into_iter().zip(pair.both("admin")) {
        for line in ["MULTI", "SET a 1", "SUBSCRIBE ch", "GET a", "INCR n"] {
            wire.run(line);
        }
        admin.run("ACL SETUSER app -get");
        reported.push(wire.run("EXEC").items().len());
        let mut other = admin;
        other.run("MULTI");
        other.call(&["SET", "big", &"x".repeat(2 << 20)]);
        other.run("ACL SETUSER somebody on");
        assert_eq!(other.run("EXEC").items().len(), 2, "somebody else's rights have changed");
    }
    assert_eq!(reported[0], reported[1], "each reply belongs to its command");
}

#[test]
fn where_the_upstream_makes_no_users_scripts_are_refused_and_locks_are_not() {
    let upstream = RedisServer::start();
    let rules = ["ACL", "SETUSER", "gate", "on", ">pw", "~*", "&*", "+@all", "-acl|setuser"];
    assert_eq!(upstream.wire().call(&rules), b"+OK\r\n");
    let url = format!("redis://gate:pw@{}", upstream.addr());
    let lockgate = Lockgate::serve(&["--upstream", &url], Some(&users(ROLES, "")));
    let mut locks = login(lockgate.wire(), "lockservice");
    assert!(matches!(locks.run("LOCK.ACQUIRE locks:a me"), Reply::Int(_)));
    let refused = locks.run("EVAL return(redis.call('get','other')) 0").text();
    assert!(refused.starts_with("NOPERM this user's scripts are refused"), "{refused}");
    assert!(login(lockgate.wire(), "admin").run("EVAL return(1) 0") == Reply::Int(1));
}

/// Returns a call of every server command and subcommand, with a valid number of arguments.
fn every_command(server: &RedisServer) -> Vec<Vec<String>> {
    let reported = Reply::parse(&server.wire().call(&["COMMAND"]));
    let mut all = Vec::new();
    let mut add = |reported: &Reply| {
        let name = reported.items()[0].text();
        let arity: i64 = reported.items()[1].int();
        let mut args: Vec<String> = name.split('|').map(str::to_owned).collect();
        while args.len() < usize::try_from(arity.abs()).expect("a small number") {
            args.push("1".into());
        }
        all.push(args);
    };
    for command in reported.items() {
        add(command);
        if let Some(subcommands) = command.items().get(9) {
            subcommands.items().iter().for_each(&mut add);
        }
    }
    all
}

/// Returns the server's command statistics, excluding Lockgate's own commands.
fn calls(server: &RedisServer, links_before: usize) -> Vec<String> {
    let own = [
        "info",
        "config|get",
        "command",
        "client|id",
        "ping",
        "hello",
        "auth",
        "select",
        "config|resetstat",
        "time",
        "client|setinfo",
    ];
    let mut direct = server.side_wire();
    direct.send(b"INFO commandstats\r\nCLIENT LIST\r\n");
    let stats = direct.reply().text();
    // Lockgate sends `CLIENT SETNAME` for each link that it opens, at any time.
    let naming = format!("cmdstat_client|setname:calls={},", named_links(&direct.reply()) - links_before);
    let named = |line: &&str| {
        !line.starts_with(&naming) && !own.iter().any(|name| line.starts_with(&format!("cmdstat_{name}:")))
    };
    stats.lines().filter(|line| line.starts_with("cmdstat_")).filter(named).map(str::to_owned).collect()
}

/// Counts Lockgate's links in a `CLIENT LIST` reply.
fn named_links(list: &Reply) -> usize {
    list.text().matches(" name=lockgate").count()
}

#[test]
fn of_a_user_without_rights_nothing_reaches_the_upstream_on_any_path() {
    let upstream = RedisServer::start();
    let roles = "user default reset off\nuser none on >change-me-none\nuser admin on >change-me-admin ~* &* +@all";
    let lockgate = Lockgate::for_server_with(&upstream, &users(roles, ""));
    let mut admin = login(lockgate.wire(), "admin");
    assert_eq!(admin.run("GET a"), Reply::Nil);
    upstream.await_watch_link();
    let mut commands = every_command(&upstream);
    let ours = [
        "LOCK.ACQUIRE k o",
        "LOCK.GUARD k 1 GET x",
        "LOCK.LIST 0",
        "LOCK.STATS",
        "LOCK.CONFIG GET *",
        "SET lock:a v NX",
        "SETNX lock:a v",
        "NOSUCH x",
    ];
    commands.extend(ours.map(|line| line.split(' ').map(str::to_owned).collect()));
    // Lockgate's last startup queries can fall into a first pass. A client's command would be in every pass.
    let passes = (0..4).map(|_| calls_during_refusals(&upstream, &lockgate, &commands));
    let unexplained: Vec<_> = passes.take_while(|calls| !calls.is_empty()).collect();
    assert!(unexplained.len() < 4, "{unexplained:?}");
}

/// Sends each of `commands` on each path as the user `none`, and returns what has reached the upstream meanwhile.
fn calls_during_refusals(upstream: &RedisServer, lockgate: &Lockgate, commands: &[Vec<String>]) -> Vec<String> {
    // Send both in one write, so that no link is named in between.
    let mut direct = upstream.side_wire();
    direct.send(b"CLIENT LIST\r\nCONFIG RESETSTAT\r\n");
    let links = named_links(&direct.reply());
    assert_eq!(direct.frame(), b"+OK\r\n");
    let free = ["auth", "hello", "reset", "quit"];
    let mut refused = 0;
    for args in commands.iter().filter(|args| !free.contains(&args[0].to_ascii_lowercase().as_str())) {
        let mut none = login(lockgate.wire(), "none");
        let line = args.join(" ");
        // Send the command alone, inline, in a transaction, in a pipeline, and with a large argument.
        let mut all = command(args);
        all.extend(format!("{line}\r\n").into_bytes());
        all.extend(command(&["MULTI"]));
        all.extend(command(args));
        all.extend(command(&["EXEC"]));
        all.extend([command(args), command(args)].concat());
        let mut big = args.clone();
        big.push("x".repeat(100_000));
        all.extend(command(&big));
        none.send(&all);
        for path in 0..8 {
            let reply = none.reply();
            assert!(matches!(&reply, Reply::Error(_)), "{line}, path {path}: {reply:?}");
            refused += 1;
        }
    }
    assert!(refused > 2500, "{refused}");
    calls(upstream, links)
}

on_each_server!(unauthenticated_clients_get_the_same_replies_as_from_redis);
fn unauthenticated_clients_get_the_same_replies_as_from_redis(kind: ServerKind) {
    let pair = Pair::start(kind, "user default reset off\nuser app on >change-me-app ~* +@all");
    let mut ours = pair.lockgate.wire();
    let mut theirs = pair.oracle.wire();
    for line in [
        "PING",
        "GET a",
        "GET",
        "NOSUCH a b",
        "CONFIG NOSUCH",
        "HELLO",
        "HELLO 3",
        "HELLO 4",
        "HELLO 3 NOPE",
        "AUTH",
        "AUTH pw",
        "AUTH app wrong",
        "AUTH app change-me-app more",
        "ACL WHOAMI",
        "HELLO 2 AUTH app wrong",
        "AUTH app change-me-app",
        "ACL WHOAMI",
        "RESET",
        "ACL WHOAMI",
        "GET a",
    ] {
        assert_eq!(ours.run(line), theirs.run(line), "{line} on {}", kind.name());
    }
    let hello = ["HELLO", "3", "AUTH", "app", "change-me-app", "SETNAME", "me"];
    assert!(ours.call(&hello).starts_with(b"%") && theirs.call(&hello).starts_with(b"%"));
    for line in ["CLIENT GETNAME", "ACL WHOAMI", "GET a"] {
        assert_eq!(ours.run(line), theirs.run(line), "{line} on {}", kind.name());
    }
}

/// Returns false for commands that would block, close the connection, stop the server or change the protocol state.
fn is_safe_to_run(name: &str) -> bool {
    const UNSAFE_COMMANDS: &[&str] = &[
        "auth",
        "hello",
        "quit",
        "reset",
        "multi",
        "exec",
        "discard",
        "monitor",
        "sync",
        "psync",
        "replconf",
        "shutdown",
        "debug",
        "wait",
        "waitaof",
        "xread",
        "xreadgroup",
        "client",
        "failover",
        "replicaof",
        "slaveof",
        "script",
        "function",
        "acl",
        "save",
        "bgsave",
        "bgrewriteaof",
        "migrate",
        "restore-asking",
        "module",
        "cluster",
        "config",
        "subscribe",
        "psubscribe",
        "ssubscribe",
        "brpoplpush",
        "select",
        "asking",
        "readonly",
        "readwrite",
    ];
    let name = name.split('|').next().unwrap_or_default();
    !UNSAFE_COMMANDS.contains(&name)
        && !name.starts_with("bl")
        && !name.starts_with("br")
        && !name.starts_with("bz")
        && !name.starts_with("sentinel")
}

on_each_server!(in_a_random_conversation_every_role_hears_what_redis_says);
fn in_a_random_conversation_every_role_hears_what_redis_says(kind: ServerKind) {
    let number =
        |name: &str, other| std::env::var(name).ok().map_or(other, |text| text.parse::<u64>().expect("a number"));
    let seed = number("ACL_SEED", 1);
    let rounds = number("ACL_ROUNDS", 400);
    let pair = Pair::start(kind, ROLES);
    let catalog = Catalog::without_lock_commands(&login(pair.oracle.wire(), "admin").call(&["COMMAND"])).unwrap();
    let commands: Vec<_> =
        catalog.iter().map(|(_, command)| command).filter(|command| is_safe_to_run(&command.name)).collect();
    let mut draw = AclGenerator::new(seed);
    let mut refused = 0;
    for role in ["app", "lockservice", "monitor"] {
        let [mut ours, mut theirs] = pair.both(role);
        for _ in 0..rounds {
            let at = draw.below(commands.len());
            let args = draw.arguments(commands[at]);
            if server_misses_a_destination(&args) {
                continue;
            }
            let ours = ours.call(&args);
            let theirs = theirs.call(&args);
            let is_verdict = |reply: &[u8]| reply.starts_with(b"-NOPERM") || reply.starts_with(b"-ERR wrong number");
            if is_verdict(&ours) || is_verdict(&theirs) {
                let line: Vec<_> = args.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
                let text = String::from_utf8_lossy;
                assert_eq!(text(&ours), text(&theirs), "{role} on {}, ACL_SEED={seed}: {line:?}", kind.name());
                refused += 1;
            }
        }
    }
    assert!(refused > rounds, "{refused}");
}

#[test]
fn a_denial_aborts_a_transaction_and_exec_rechecks_permissions() {
    let roles = "user default reset off\nuser app on >change-me-app ~app:* +@all -@dangerous\nuser admin on >change-me-admin ~* &* +@all";
    let pair = Pair::start(ServerKind::Redis70, roles);
    let [mut ours, mut theirs] = pair.both("app");
    let mut both = |lines: &[&str]| {
        for line in lines {
            assert_eq!(ours.run(line), theirs.run(line), "{line}");
        }
    };
    both(&["MULTI", "SET app:a 1", "SET other 1", "GET app:a", "EXEC", "GET app:a"]);
    both(&["MULTI", "SET app:a 1", "FLUSHALL", "EXEC", "DISCARD"]);
    both(&["MULTI", "SET app:a 2", "ACL WHOAMI", "INCR app:a", "GET app:a"]);
    let [mut admin, mut other_admin] = pair.both("admin");
    for admin in [&mut admin, &mut other_admin] {
        assert_eq!(admin.run("ACL SETUSER app -incr"), Reply::Simple("OK".into()));
    }
    both(&["EXEC", "GET app:a", "INCR app:a"]);
    // With a watched key, the whole transaction is discarded.
    assert_eq!(ours.run("WATCH app:a"), Reply::Simple("OK".into()));
    assert_eq!(ours.run("MULTI"), Reply::Simple("OK".into()));
    assert_eq!(ours.run("APPEND app:a x"), Reply::Simple("QUEUED".into()));
    assert_eq!(admin.run("ACL SETUSER app -append"), Reply::Simple("OK".into()));
    assert!(
        ours.run("EXEC").text().starts_with("EXECABORT Transaction discarded because of: NOPERM ACLs rules changed")
    );
    assert_eq!(ours.run("GET app:a"), Reply::bulk("2"));
}

/// `LIST` is also a subcommand of `CLIENT`, which Lockgate answers in transactions too.
#[test]
fn acl_list_in_a_transaction_lists_the_users() {
    let upstream = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&upstream, &users(ROLES, ""));
    let mut admin = login(lockgate.wire(), "admin");
    let listed = admin.run("ACL LIST");
    assert!(listed.items().len() > 1);
    admin.run("MULTI");
    admin.run("ACL LIST");
    assert_eq!(admin.run("EXEC").items()[0], listed);
}

#[test]
fn a_user_that_is_gone_is_closed_and_its_waiters_leave_the_queue() {
    let roles = "user default reset off\nuser admin on >change-me-admin ~* &* +@all\nuser a on >change-me-a ~* &* +@all\nuser b on >change-me-b ~* &news +@all";
    let upstream = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&upstream, &users(roles, ""));
    let mut admin = login(lockgate.wire(), "admin");
    assert!(matches!(admin.run("LOCK.ACQUIRE k admin TTL 60000"), Reply::Int(_)));
    let mut gone = login(lockgate.wire(), "a");
    let mut narrowed = login(lockgate.wire(), "b");
    gone.ask_line("LOCK.ACQUIRE k a WAIT 60000");
    narrowed.ask_line("LOCK.ACQUIRE k b WAIT 60000");
    let waiters = |admin: &mut Wire, count: usize| {
        eventually(&format!("{count} waiters"), || (admin.run("LOCK.QUEUE k").items().len() == count).then_some(()));
    };
    waiters(&mut admin, 2);
    assert_eq!(admin.run("ACL DELUSER a"), Reply::Int(1));
    assert_eq!(gone.read_until_closed(TIMEOUT), Ok(Vec::new()));
    waiters(&mut admin, 1);
    assert_eq!(admin.run("ACL SETUSER b resetkeys ~b:*"), Reply::Simple("OK".into()));
    assert!(narrowed.reply().text().starts_with("NOPERM"));
    waiters(&mut admin, 0);
    assert_eq!(narrowed.run("PING"), Reply::Simple("PONG".into()));

    // A subscriber is disconnected when it loses its channel, but not when other channel rules change.
    assert_eq!(narrowed.run("SUBSCRIBE news").items().len(), 3);
    assert_eq!(admin.run("ACL SETUSER b &more"), Reply::Simple("OK".into()));
    assert_eq!(admin.run("PUBLISH news x"), Reply::Int(1));
    assert_eq!(narrowed.reply().items().len(), 3);
    assert_eq!(admin.run("ACL SETUSER b resetchannels &more"), Reply::Simple("OK".into()));
    assert_eq!(narrowed.read_until_closed(TIMEOUT), Ok(Vec::new()));
}

#[test]
fn users_are_loaded_and_saved_and_no_password_is_told() {
    let upstream = RedisServer::start();
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(b"user default reset off\nuser admin on >change-me-admin ~* &* +@all\n").unwrap();
    let config = format!("[acl]\nfile = {:?}\n[log]\nlevel = \"trace\"", file.path().display().to_string());
    let lockgate = Lockgate::for_server_with(&upstream, &config);
    let mut admin = login(lockgate.wire(), "admin");
    assert_eq!(admin.run("ACL SETUSER new on >change-me-new ~* +@all"), Reply::Simple("OK".into()));
    assert_eq!(admin.run("ACL SAVE"), Reply::Simple("OK".into()));
    let saved = std::fs::read_to_string(file.path()).unwrap();
    assert!(saved.contains("user new on #") && !saved.contains("change-me"), "{saved}");
    // A file that cannot be read is not overwritten. This one is UTF-16 with half a character.
    std::fs::write(file.path(), b"\xff\xfe#\0\0\xd8#\0").unwrap();
    assert!(admin.run("ACL SAVE").is_error("ERR") && std::fs::read(file.path()).unwrap().len() == 8);
    std::fs::write(file.path(), "user default reset off\nuser admin on >change-me-admin ~* &* +@all\nuser x +nosuch\n")
        .unwrap();
    assert!(admin.run("ACL LOAD").text().contains("Unknown command or category name in ACL"));
    let mut new = login(lockgate.wire(), "new");
    std::fs::write(file.path(), "user default reset off\nuser admin on >change-me-admin ~* &* +@all\n").unwrap();
    lockgate_testkit::tools::signal(lockgate.pid(), nix::sys::signal::Signal::SIGHUP);
    assert_eq!(new.read_until_closed(TIMEOUT), Ok(Vec::new()));
    lockgate.wire().call(&["AUTH", "admin", "change-me-wrong"]);
    assert_eq!(admin.run("ACL LOG").items()[0].field("reason"), Reply::bulk("auth"));
    let wrote = lockgate.output();
    assert!(!wrote.contains("change-me"), "{wrote}");
}

#[test]
fn with_passthrough_each_user_is_itself_upstream() {
    let upstream = RedisServer::start();
    let rules = ["ACL", "SETUSER", "app", "on", ">change-me-app", "~app:*", "+@all"];
    assert_eq!(upstream.wire().call(&rules), b"+OK\r\n");
    let roles = "user default on nopass ~* &* +@all\nuser app on >change-me-app ~* +@all -get\nuser other on >change-me-other ~* +@all";
    let lockgate = Lockgate::for_server_with(&upstream, &users(roles, "upstream_auth = \"passthrough\""));
    let mut app = login(lockgate.wire(), "app");
    assert_eq!(app.run("SET app:a 1"), Reply::Simple("OK".into()));
    assert!(app.run("GET app:a").text().starts_with("NOPERM"), "Lockgate does not allow it");
    assert!(app.run("SET other 1").text().starts_with("NOPERM"), "the upstream does not");
    // The connection keeps its dedicated link after `RESET`, because the upstream keeps this flag.
    assert_eq!(app.run("CLIENT NO-EVICT ON").text(), "OK");
    assert_eq!(app.run("RESET").text(), "RESET");
    assert_eq!(app.run("GET app:a"), Reply::bulk("1"), "it is the default user again, who may");
    let unknown = lockgate.wire().call(&["AUTH", "other", "change-me-other"]);
    assert!(unknown.starts_with(b"-WRONGPASS"), "{}", String::from_utf8_lossy(&unknown));
}

#[test]
fn only_locks_that_a_user_may_read_are_listed_for_it() {
    let upstream = RedisServer::start();
    let more = "user ann on >change-me-ann ~a:* +@lock +@read +@connection";
    let lockgate = Lockgate::for_server_with(&upstream, &users(&format!("{ROLES}\n{more}"), ""));
    let mut admin = login(lockgate.wire(), "admin");
    for key in ["a:1", "b:1", "lock:c"] {
        assert!(matches!(Reply::parse(&admin.call(&["LOCK.ACQUIRE", key, "me", "META", "secret"])), Reply::Int(_)));
    }
    let listed = |user: &str| {
        let page = login(lockgate.wire(), user).run("LOCK.LIST 0 COUNT 1000");
        let mut names: Vec<String> = page.items()[1].items().iter().map(|lock| lock.items()[1].text()).collect();
        names.sort();
        names
    };
    assert_eq!(listed("admin"), ["a:1", "b:1", "lock:c"]);
    assert_eq!(listed("ann"), ["a:1"]);
}

#[test]
fn a_big_value_streams_where_its_key_is_allowed_and_is_dropped_where_not() {
    let roles = "user default reset off\nuser app on >change-me-app ~app:* +@all";
    let upstream = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&upstream, &users(roles, ""));
    let mut app = login(lockgate.wire(), "app");
    let value = "x".repeat(20 << 20);
    for _ in 0..2 {
        app.send(
            &[command(&["SET", "app:big", &value]), command(&["SET", "other", &value]), command(&["PING"])].concat(),
        );
        assert_eq!(app.reply(), Reply::Simple("OK".into()));
        assert!(app.reply().text().starts_with("NOPERM"));
        assert_eq!(app.reply(), Reply::Simple("PONG".into()));
    }
    assert_eq!(app.run("STRLEN app:big"), Reply::Int(20 << 20));
    assert_eq!(upstream.wire().run("EXISTS other"), Reply::Int(0));
    // Keys that follow large values are checked before anything is forwarded.
    let half = "x".repeat(1 << 20);
    assert_eq!(Reply::parse(&app.call(&["MSET", "app:a", &half, "app:b", &half])), Reply::Simple("OK".into()));
    assert!(app.call(&["MSET", "app:a", &half, "other", &half]).starts_with(b"-NOPERM"));
}

/// Returns a configuration with the given lock limits, for users that the upstream authenticates.
fn limits(of_app: &str) -> String {
    format!(
        "[[lock_keys]]\nmatch = \"lock:*\"\n[[lock_keys]]\nmatch = \"short:*\"\nmax_hold = \"700ms\"\n[acl.limits.default]\n{of_app}"
    )
}

#[test]
fn a_users_priority_and_ttl_are_limited() {
    let upstream = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&upstream, &limits("max_priority = \"normal\"\nmax_ttl = \"5s\""));
    let mut app = lockgate.wire();
    let refused = app.run("LOCK.ACQUIRE k me PRIORITY high").text();
    assert_eq!(refused, "LIMIT the highest priority of user 'default' is normal (acl.limits.default.max_priority)");
    assert!(app.run("LOCK.PROMOTE k me critical").is_error("LIMIT"));
    let refused = app.run("LOCK.ACQUIRE k me TTL 60000").text();
    assert_eq!(
        refused,
        "LIMIT the longest lease of 'k' is 5000 ms; ask for less, or raise max_ttl in the user's acl.limits"
    );
    assert!(matches!(app.run("LOCK.ACQUIRE k me PRIORITY low"), Reply::Int(_)));
    assert_eq!(app.run("SET lock:a v NX PX 60000"), Reply::Simple("OK".into()));
    assert_eq!(app.run("SET lock:b v NX"), Reply::Simple("OK".into()));
    for key in ["k", "lock:a", "lock:b"] {
        let left = app.call(&["PTTL", key]);
        let left: u64 = std::str::from_utf8(&left[1..left.len() - 2]).unwrap().parse().unwrap();
        assert!((1..=5000).contains(&left), "{key}: {left}");
    }
    assert!(app.run("LOCK.EXTEND k me 60000").is_error("LIMIT"));
    assert!(app.run("PTTL k").int() <= 5000);
}

#[test]
fn no_call_holds_a_lock_for_longer_than_max_hold() {
    let upstream = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&upstream, &limits(""));
    let mut app = lockgate.wire();
    let calls = [
        ("LOCK.ACQUIRE short:a me TTL 500", "LOCK.ACQUIRE short:a me TTL 60000 WITHTTL"),
        ("LOCK.ACQUIRE short:b me TTL 500", "LOCK.ACQUIREALL 1 short:b me"),
        ("LOCK.ACQUIRE short:c me TTL 500", "LOCK.EXTEND short:c me 60000 WITHTTL"),
        ("SET short:d me NX PX 500", "LOCK.EXTEND short:d me 60000 WITHTTL"),
    ];
    for (first, then) in calls {
        app.run(first);
        app.run(then);
        let key = first.split(' ').nth(1).unwrap();
        let left = app.run(&format!("PTTL {key}")).int();
        assert!((-2..=700).contains(&left), "{then}: {left}");
    }
    let started_at = |reply: Reply| reply.field("acquired_at").int();
    app.run("LOCK.ACQUIRE own me TTL 60000");
    let before = started_at(app.run("LOCK.INFO own"));
    assert!(matches!(app.run("LOCK.TRANSFER own me me"), Reply::Int(_)));
    assert_eq!(started_at(app.run("LOCK.INFO own")), before, "who gives it to himself holds it on");
}

#[test]
fn a_users_locks_are_limited_across_nodes() {
    let upstream = RedisServer::start();
    let config = limits("max_locks = 3");
    let nodes = [Lockgate::for_server_with(&upstream, &config), Lockgate::for_server_with(&upstream, &config)];
    let [mut a, mut b] = [nodes[0].wire(), nodes[1].wire()];
    eventually("two nodes", || {
        [&mut a, &mut b].into_iter().all(|wire| wire.run("LOCK.NODES").items().len() == 2).then_some(())
    });
    assert!(matches!(a.run("LOCK.ACQUIRE one me"), Reply::Int(_)));
    assert_eq!(a.run("SET lock:two me NX PX 60000"), Reply::Simple("OK".into()));
    assert!(matches!(b.run("LOCK.ACQUIRE three me"), Reply::Int(_)));
    for wire in [&mut a, &mut b] {
        assert!(wire.run("LOCK.ACQUIRE four me").is_error("LIMIT user 'default' has reached the limit of 3 held"));
        assert!(wire.run("SET lock:four me NX PX 60000").is_error("LIMIT"));
    }
    assert!(matches!(a.run("LOCK.ACQUIRE one me"), Reply::Int(_)), "it is no other lock");
    // A lock stops counting however it ends.
    upstream.wire().call(&["DEL", "lock:two"]);
    assert!(matches!(b.run("LOCK.ACQUIRE four me"), Reply::Int(_)));
    assert!(b.run("LOCK.ACQUIREALL 1 five me").is_error("LIMIT"));
    assert_eq!(a.run("LOCK.RELEASE three me"), Reply::Int(1));
    assert_eq!(b.run("LOCK.ACQUIREALL 1 five me").items().len(), 1);
}

#[test]
fn a_lock_that_is_given_away_counts_until_it_ends() {
    let upstream = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&upstream, &limits("max_locks = 2"));
    let mut app = lockgate.wire();
    for number in 0..2 {
        assert!(app.run(&format!("LOCK.ACQUIRE t{number} o TTL 60000")).int() > 0);
        assert!(app.run(&format!("LOCK.TRANSFER t{number} o p")).int() > 0);
    }
    assert!(app.run("LOCK.ACQUIRE t2 o TTL 60000").is_error("LIMIT"));
    assert_eq!(app.run("LOCK.RELEASE t0 p"), Reply::Int(1));
    assert!(app.run("LOCK.ACQUIRE t2 o TTL 60000").int() > 0);
}

#[test]
fn a_users_waiting_calls_are_limited() {
    let upstream = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&upstream, &limits("max_waiting = 1"));
    let mut admin = lockgate.wire();
    assert!(matches!(admin.run("LOCK.ACQUIRE k holder TTL 60000"), Reply::Int(_)));
    let mut first = lockgate.wire();
    let mut second = lockgate.wire();
    first.ask_line("LOCK.ACQUIRE k first WAIT 60000");
    eventually("one waits", || (admin.run("LOCK.QUEUE k").items().len() == 1).then_some(()));
    assert!(
        second
            .run("LOCK.ACQUIRE k second WAIT 60000")
            .is_error("LIMIT user 'default' has reached the limit of 1 waiting")
    );
    assert!(matches!(second.run("LOCK.ACQUIRE free second WAIT 60000"), Reply::Int(_)), "what is free needs no wait");
    assert_eq!(admin.run("LOCK.RELEASE k holder"), Reply::Int(1));
    assert!(matches!(first.reply(), Reply::Int(_)));
}

#[test]
fn a_users_connections_are_limited() {
    let upstream = RedisServer::start();
    assert_eq!(upstream.wire().call(&["ACL", "SETUSER", "ann", "on", ">pw", "~*", "&*", "+@all"]), b"+OK\r\n");
    let limits = "[acl.limits.ann]\nmax_connections = 2\n";
    // Test both local users and upstream users.
    for config in [users("user default on nopass ~* &* +@all\nuser ann on >pw ~* &* +@all", limits), limits.to_owned()]
    {
        let lockgate = Lockgate::for_server_with(&upstream, &config);
        let comes = || {
            let mut wire = lockgate.wire();
            (wire.call(&["AUTH", "ann", "pw"]), wire)
        };
        let first = comes();
        let second = comes();
        assert_eq!((&first.0[..], &second.0[..]), (&b"+OK\r\n"[..], &b"+OK\r\n"[..]));
        let (answer, mut third) = comes();
        assert!(
            answer.starts_with(b"-LIMIT user 'ann' has reached the limit of 2 connections"),
            "{}",
            answer.escape_ascii()
        );
        assert!(third.read_until_closed(TIMEOUT).is_ok());
        // Authenticating again as the same user does not count twice, and a dedicated link does not bypass the limit.
        let mut again = second.1;
        assert_eq!(again.call(&["AUTH", "ann", "pw"]), b"+OK\r\n");
        let mut other = lockgate.wire();
        assert_eq!(other.call(&["WATCH", "k"]), b"+OK\r\n");
        other.ask(&["AUTH", "ann", "pw"]);
        assert!(other.read_until_closed(TIMEOUT).is_ok());
        drop(first);
        eventually("there is room again", || (comes().0 == b"+OK\r\n").then_some(()));
    }
}

#[test]
fn no_lock_is_held_for_longer_than_it_may_be() {
    let upstream = RedisServer::start();
    let lockgate = Lockgate::for_server_with(&upstream, &limits(""));
    let mut holder = lockgate.wire3();
    let mut next = lockgate.wire();
    let started_at = std::time::Instant::now();
    assert!(matches!(holder.run("LOCK.ACQUIRE short:a hung TTL 400 KEEPALIVE"), Reply::Int(_)));
    assert!(matches!(next.run("LOCK.ACQUIRE short:a next WAIT 60000"), Reply::Int(_)));
    let held = started_at.elapsed();
    let reported = holder.reply();
    let args: Vec<String> = reported.items().iter().map(Reply::text).collect();
    assert_eq!(args, ["lock.lost", "short:a", "hung", "max_hold"]);
    assert!(held >= std::time::Duration::from_millis(650), "{held:?}");
    // Acquiring again or extending does not restart `max_hold`.
    assert!(matches!(next.run("LOCK.ACQUIRE short:b me TTL 700"), Reply::Int(_)));
    assert!(next.run("PTTL short:b").int() <= 700);
    eventually("a part of it is over", || (next.run("PTTL short:b").int() <= 400).then_some(()));
    next.run("LOCK.ACQUIRE short:b me TTL 60000 WITHTTL");
    next.run("LOCK.EXTEND short:b me 60000 WITHTTL");
    let left = next.run("PTTL short:b").int();
    assert!(left <= 400, "{left} ms");
}

#[test]
fn refusals_keep_their_place_in_a_pipeline() {
    let pair = Pair::start(ServerKind::Redis70, ROLES);
    let [mut ours, mut theirs] = pair.both("app");
    let mut draw = AclGenerator::new(7);
    for round in 0..40 {
        let lines: Vec<String> = (0..1 + draw.below(200))
            .map(|_| {
                let key = draw.pick(&["app:a", "app:b", "other", "tasks:a"]);
                draw.pick(&[
                    "INCR K",
                    "GET K",
                    "CONFIG GET save",
                    "SET K 5",
                    "LPUSH K x",
                    "NOSUCH",
                    "GET",
                    "SET locks:x v NX",
                    "DEL K",
                ])
                .replace('K', key)
            })
            .collect();
        let all: Vec<u8> = lines.iter().flat_map(|line| command(&line.split(' ').collect::<Vec<_>>())).collect();
        for wire in [&mut ours, &mut theirs] {
            // Vary the splits, so that the commands before a refusal may or may not have been forwarded.
            all.chunks(1 + all.len() / (1 + round % 4)).for_each(|part| wire.send(part));
        }
        for (position, line) in lines.iter().enumerate() {
            assert_eq!(ours.reply(), theirs.reply(), "round {round}, place {position}: {line}");
        }
    }
}
