//! Compares Lockgate's ACL rules, users and decisions with those of real servers.
//!
//! `ACL_SEED=n` sets the first seed, and `ACL_ROUNDS=n` the number of rounds.

pub mod generator;
mod valkey_910;

use std::sync::Arc;

use generator::AclGenerator;
use lockgate_acl::{
    AclCaller, AclCommandResult, AclLog, AclLogContext, Catalog, CommandId, CommandLookup, Denial, Dialect,
    KeyPermission, ReportedKeys, Request, ServerProduct, Users, authorize, authorize_with_reported_keys, execute_acl,
    execute_auth,
};
use lockgate_core::domain::Resp;
use lockgate_testkit::{RedisServer, Reply, ServerKind, Wire, on_each_server};

/// The servers' default number of databases.
const DATABASES: u32 = 16;

/// A real server and Lockgate's ACL state, which get the same input.
struct Pair {
    kind: ServerKind,
    is_valkey_910: bool,
    server: RedisServer,
    wire: Wire,
    users: Users,
    draw: AclGenerator,
}

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().map_or(otherwise, |text| text.parse().expect("a number"))
}

fn dialect(kind: ServerKind) -> Dialect {
    match kind {
        ServerKind::Redis70 => Dialect::for_version(ServerProduct::Redis, 7, 0),
        ServerKind::Redis86 => Dialect::for_version(ServerProduct::Redis, 8, 6),
        ServerKind::Redis88 => Dialect::for_version(ServerProduct::Redis, 8, 8),
        ServerKind::Redis62 => Dialect::for_version(ServerProduct::Redis, 6, 2),
        ServerKind::Valkey91 => Dialect::for_version(ServerProduct::Valkey, 9, 1),
    }
}

/// Runs `rounds` rounds against a server, each round with its own seed.
fn play_rounds(kind: ServerKind, rounds: u64, extra: &[&str], mut play: impl FnMut(&mut Pair)) {
    let server = RedisServer::start_with(kind, extra);
    let mut wire = server.wire();
    let catalog = Catalog::without_lock_commands(&wire.call(&["COMMAND"])).expect("a real server's reply");
    let users = Users::new(Arc::new(catalog), dialect(kind));
    let is_valkey_910 = valkey_910::is_behind(&mut wire);
    let mut pair = Pair { kind, is_valkey_910, server, wire, users, draw: AclGenerator::new(0) };
    let first = number("ACL_SEED", 1);
    let mut cases = 0;
    for seed in first..first + number("ACL_ROUNDS", rounds) {
        pair.draw = AclGenerator::new(seed);
        eprintln!("{}, ACL_SEED={seed}", kind.name());
        pair.forget_users();
        play(&mut pair);
        cases += pair.draw.cases;
    }
    eprintln!("{}: {cases} cases", kind.name());
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn bytes(args: &[Vec<u8>]) -> Vec<&[u8]> {
    args.iter().map(Vec::as_slice).collect()
}

impl Pair {
    fn forget_users(&mut self) {
        let names: Vec<Vec<u8>> = self.users.iter().map(|user| user.name().to_vec()).collect();
        for name in names.iter().filter(|name| name.as_slice() != b"default") {
            self.wire.call(&[&b"ACL"[..], b"DELUSER", name.as_slice()]);
        }
        self.users = Users::new(Arc::clone(self.users.catalog()), self.users.dialect());
    }

    fn is_7_0(&self) -> bool {
        self.kind == ServerKind::Redis70
    }

    /// Runs `ACL SETUSER` on both sides and compares the replies.
    fn set(&mut self, name: &[u8], rules: &[Vec<u8>]) {
        let args = [&[&b"ACL"[..], b"SETUSER", name], bytes(rules).as_slice()].concat();
        let theirs = Reply::parse(&self.wire.call(&args));
        let ours = match self.users.set_user(name, &bytes(rules)) {
            Ok(()) => Reply::Simple("OK".into()),
            Err(error) => Reply::Error(format!("ERR {}", text(&error))),
        };
        assert_eq!(
            ours,
            theirs,
            "SETUSER {:?} {:?}",
            text(name),
            rules.iter().map(|rule| text(rule)).collect::<Vec<_>>()
        );
        self.draw.cases += 1;
    }

    /// Compares `ACL LIST` on both sides.
    fn compare_lists(&mut self) {
        let theirs = Reply::parse(&self.wire.call(&["ACL", "LIST"]));
        let theirs: Vec<String> = theirs.items().iter().map(Reply::text).collect();
        let ours: Vec<String> = self.users.acl_list_lines().iter().map(|line| text(line)).collect();
        assert_eq!(self.comparable(&ours), self.comparable(&theirs));
        self.draw.cases += 1;
    }

    /// Normalizes ACL lines for Valkey 9.1.0, and for Redis 7.0, which lists individual commands in an order that changes with every start.
    fn comparable(&self, lines: &[String]) -> Vec<String> {
        if self.is_valkey_910 {
            return lines.iter().map(|line| valkey_910::without_extra_words(line)).collect();
        }
        if !self.is_7_0() {
            return lines.to_vec();
        }
        let sorted = |line: &String| {
            let line = line.replace(')', " )");
            let mut args: Vec<&str> = line.split(' ').collect();
            args.sort_unstable();
            args.join(" ")
        };
        lines.iter().map(sorted).collect()
    }

    /// Compares `ACL GETUSER` on both sides.
    fn compare_user(&mut self, name: &[u8]) {
        let theirs = Reply::parse(&self.wire.call(&[&b"ACL"[..], b"GETUSER", name]));
        let theirs = if self.is_valkey_910 { valkey_910::normalize(&theirs) } else { theirs };
        let catalog = Arc::clone(self.users.catalog());
        let dialect = self.users.dialect();
        let user = self.users.get(name).cloned();
        let Some(user) = user else {
            assert_eq!(theirs, Reply::Nil);
            return;
        };
        let list = |args: Vec<String>| Reply::Array(args.iter().map(Reply::bulk).collect());
        assert_eq!(theirs.field("flags"), list(user.flags().iter().map(|flag| flag.to_string()).collect()));
        assert_eq!(theirs.field("passwords"), list(user.password_hashes().collect()));
        let selectors = user.selectors(&catalog, dialect);
        let inner = theirs.field("selectors");
        assert_eq!(selectors.len(), 1 + inner.items().len());
        for (ours, theirs) in selectors.iter().zip(std::iter::once(&theirs).chain(inner.items())) {
            let args = |reply: Reply| self.comparable(&[reply.text()]);
            assert_eq!(self.comparable(&[text(&ours.commands)]), args(theirs.field("commands")));
            assert_eq!(text(&ours.keys), theirs.field("keys").text());
            assert_eq!(text(&ours.channels), theirs.field("channels").text());
            let databases = theirs.maybe_field("databases").map(|reply| reply.text());
            assert_eq!(ours.databases.as_deref().map(text), databases);
        }
        self.draw.cases += 1;
    }

    fn rules(&mut self, count: usize) -> Vec<Vec<u8>> {
        let catalog = Arc::clone(self.users.catalog());
        self.draw.rules(&catalog, self.users.dialect(), count)
    }

    fn authorize_command(&self, name: &[u8], command: CommandId, args: &[&[u8]], db: u32) -> Result<(), Denial> {
        let catalog = self.users.catalog();
        let user = self.users.get(name).expect("it was made");
        let request = Request { command, args, db, database_count: DATABASES };
        let decision = authorize(user, catalog, request);
        if !decision.is_err_and(|denied| denied.needs_reported_keys()) {
            return decision;
        }
        let reply = self.server.side_wire().call(&[&[&b"COMMAND"[..], b"GETKEYSANDFLAGS"], args].concat());
        authorize_with_reported_keys(user, catalog, request, ReportedKeys::parse(&reply).as_ref())
    }

    /// Whether the server is known to miss a key of this command, or the database for a user that is limited to some.
    fn is_known_to_differ(&self, name: &[u8], args: &[&[u8]]) -> bool {
        if server_misses_a_destination(args) {
            return true;
        }
        if !self.is_valkey_910 || !valkey_910::skips_selected_database(args) {
            return false;
        }
        let selectors =
            self.users.get(name).expect("it was made").selectors(self.users.catalog(), self.users.dialect());
        selectors.iter().any(|selector| selector.databases.as_deref() != Some(b"alldbs"))
    }

    /// Returns Lockgate's equivalent of the `ACL DRYRUN` reply.
    fn dry_run_reply(&self, name: &[u8], command: CommandId, args: &[&[u8]], db: u32) -> Reply {
        let catalog = self.users.catalog();
        let user = self.users.get(name).expect("it was made");
        match self.authorize_command(name, command, args, db) {
            Ok(()) => Reply::Simple("OK".into()),
            Err(denied) => Reply::Bulk(denied.dry_run_message(user, catalog, self.users.dialect(), args)),
        }
    }

    /// Sends commands that the user may not run, with random arguments, and compares the errors and the `ACL LOG` entries.
    fn compare_refusals(&mut self, name: &[u8], db: u32) {
        self.wire.call(&["ACL", "LOG", "RESET"]);
        let mut wire = self.server.wire();
        wire.call(&["SELECT", &db.to_string()]);
        assert_eq!(Reply::parse(&wire.call(&[&b"AUTH"[..], name, b"any"])), Reply::Simple("OK".into()));
        let catalog = Arc::clone(self.users.catalog());
        let dialect = self.users.dialect();
        let mut log = AclLog::new(AclLog::ENTRIES_MAX);
        for (_, command) in catalog.iter() {
            let args = self.draw.arguments(command);
            let args = bytes(&args);
            let CommandLookup::Command(id) = catalog.find(&args) else { continue };
            // The server rejects these before it checks permissions.
            let is_protected = ["debug", "module"].contains(&command.name.split('|').next().expect("a name"));
            if is_protected
                || !catalog.command(id).accepts_arg_count(args.len())
                || self.is_known_to_differ(name, &args)
            {
                continue;
            }
            let Err(denied) = self.authorize_command(name, id, &args, db) else { continue };
            let user = self.users.get(name).expect("it was made");
            let ours = Reply::Error(text(&denied.noperm_error(user, &catalog, dialect)));
            assert_eq!(ours, Reply::parse(&wire.call(&args)), "{}", command.name);
            log.add(
                0,
                denied.acl_log_reason(),
                AclLogContext::TopLevel,
                denied.acl_log_object(&catalog, &args),
                name,
                b"",
            );
            self.draw.cases += 1;
        }
        let theirs = Reply::parse(&self.wire.call(&["ACL", "LOG", "1000"]));
        let entry = |fields: [&str; 5]| fields.map(str::to_owned);
        let ours = log.entries().map(|one| {
            let object = text(&one.object);
            let user = text(&one.user);
            entry([&one.count.to_string(), one.reason.name(), one.context.name(), &object, &user])
        });
        let theirs = theirs.items().iter().map(|one| {
            let field = |name| one.field(name).text();
            let count = one.field("count").int().to_string();
            entry([&count, &field("reason"), &field("context"), &field("object"), &field("username")])
        });
        assert_eq!(ours.collect::<Vec<_>>(), theirs.collect::<Vec<_>>());
    }

    /// Compares the decisions for one user on every server command, with random arguments.
    fn compare_decisions(&mut self, name: &[u8], db: u32) {
        self.wire.call(&["SELECT", &db.to_string()]);
        let catalog = Arc::clone(self.users.catalog());
        let mut asked = Vec::new();
        let mut sent = Vec::new();
        for (_, command) in catalog.iter() {
            let args = self.draw.arguments(command);
            let words = [&[&b"ACL"[..], b"DRYRUN", name], bytes(&args).as_slice()].concat();
            sent.extend(lockgate_testkit::command(&words));
            asked.push(args);
        }
        self.wire.send(&sent);
        for args in asked {
            let theirs = self.wire.reply();
            let args = bytes(&args);
            // A random argument may happen to be a subcommand.
            let CommandLookup::Command(id) = catalog.find(&args) else {
                assert!(matches!(theirs, Reply::Error(_)), "{theirs:?}");
                continue;
            };
            if matches!(theirs, Reply::Error(_)) {
                assert!(
                    !catalog.command(id).accepts_arg_count(args.len()),
                    "{theirs:?} for {}",
                    catalog.command(id).name
                );
                continue;
            }
            if self.is_known_to_differ(name, &args) {
                continue;
            }
            let ours = self.dry_run_reply(name, id, &args, db);
            let line: Vec<String> = args.iter().map(|arg| text(arg)).collect();
            let user =
                self.users.acl_list_lines().iter().map(|line| text(line)).find(|line| line.starts_with("user u "));
            assert_eq!(ours, theirs, "{line:?} in database {db} by {user:?}");
            self.draw.cases += 1;
        }
    }
}

on_each_server!(every_command_is_authorized_as_by_the_server);
fn every_command_is_authorized_as_by_the_server(kind: ServerKind) {
    play_rounds(kind, 12, &[], |pair| {
        for _ in 0..2 {
            let count = pair.draw.below(8);
            let rules = [vec![b"on".to_vec()], pair.rules(count)].concat();
            pair.set(b"u", &rules);
            if pair.users.get(b"u").is_none() {
                continue;
            }
            let db = pair.draw.pick(&[0, 0, 1, 3]);
            pair.compare_decisions(b"u", db);
        }
    });
}

on_each_server!(acl_and_auth_are_answered_as_by_the_server);
fn acl_and_auth_are_answered_as_by_the_server(kind: ServerKind) {
    const LINES: &str = "WHOAMI|whoami x|USERS|LIST|LIST x|GETUSER u|GETUSER nobody|GETUSER|SETUSER|SETUSER v|SETUSER v on >p ~a (+get %R~b)|GETUSER v|\
        SETUSER v nosuch|SETUSER v (+get|DELUSER|DELUSER nobody|DELUSER default v|DELUSER v v nobody|USERS|CAT|CAT nosuch|CAT x y|LOG x|LOG 1 2|LOG -1|\
        LOG RESET|LOG|DRYRUN|DRYRUN u|DRYRUN nobody get a|DRYRUN u nosuch|DRYRUN u config|DRYRUN u config nosuch|DRYRUN u get|DRYRUN u get a|\
        DRYRUN u set a b|DRYRUN u config get x|GENPASS 0|GENPASS 4097|GENPASS x|GENPASS 1 2|nosuch|nosuch x||help x";
    play_rounds(kind, 1, &[], |pair| {
        for resp in [Resp::V2, Resp::V3] {
            pair.set(b"u", &["reset", "on", "nopass", "~a", "+get"].map(|rule| rule.as_bytes().to_vec()));
            pair.wire.call(&["HELLO", if resp == Resp::V3 { "3" } else { "2" }]);
            let mut log = AclLog::new(AclLog::ENTRIES_MAX);
            for line in LINES.split('|') {
                let line = line.trim();
                let args: Vec<&[u8]> =
                    std::iter::once("ACL").chain(line.split_whitespace()).map(str::as_bytes).collect();
                let theirs = pair.wire.call(&args);
                let me = Arc::clone(pair.users.get(b"default").expect("always there"));
                let asker = AclCaller { user: &me, db: 0, database_count: DATABASES, resp, reported_keys: None };
                let ours = match execute_acl(&args, asker, &mut pair.users, &mut log, 0, |bytes| bytes.fill(1)) {
                    AclCommandResult::Reply(frame) | AclCommandResult::UsersDeleted(frame, _) => frame,
                    AclCommandResult::UserChanged(_) => b"+OK\r\n".to_vec(),
                    other => panic!("{other:?}"),
                };
                if line == "CAT" {
                    // Lockgate's additional entry comes last.
                    let ours = Reply::parse(&ours);
                    let theirs = Reply::parse(&theirs);
                    assert_eq!(ours.items().split_last().map(|(_, rest)| rest), Some(theirs.items()));
                } else if pair.is_valkey_910 {
                    assert_eq!(Reply::parse(&ours), valkey_910::normalize(&Reply::parse(&theirs)), "ACL {line}");
                } else {
                    assert_eq!(text(&ours), text(&theirs), "ACL {line}");
                }
                pair.draw.cases += 1;
            }
            for category in ["read", "Dangerous", "stream"] {
                let args = [&b"ACL"[..], b"CAT", category.as_bytes()];
                let sorted = |reply: Reply| {
                    let mut names: Vec<String> = reply.items().iter().map(Reply::text).collect();
                    names.sort();
                    names
                };
                let me = Arc::clone(pair.users.get(b"default").expect("always there"));
                let asker = AclCaller { user: &me, db: 0, database_count: DATABASES, resp, reported_keys: None };
                let AclCommandResult::Reply(ours) = execute_acl(&args, asker, &mut pair.users, &mut log, 0, |_| ())
                else {
                    panic!("a list")
                };
                assert_eq!(sorted(Reply::parse(&ours)), sorted(Reply::parse(&pair.wire.call(&args))));
            }
        }
        pair.set(b"v", &["on", ">p", "off", ">q"].map(|rule| rule.as_bytes().to_vec()));
        pair.set(b"w", &["on", ">p", ">q"].map(|rule| rule.as_bytes().to_vec()));
        for line in ["AUTH", "AUTH p", "AUTH v p", "AUTH w p x", "AUTH nobody p", "AUTH w x", "AUTH w q", "AUTH u x"] {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let ours = match execute_auth(&args, &pair.users) {
                Ok(_) => Reply::Simple("OK".into()),
                Err(error) => Reply::Error(error.to_string()),
            };
            assert_eq!(ours, Reply::parse(&pair.server.wire().call(&args)), "{line}");
        }
    });
}

on_each_server!(keys_are_those_that_the_server_finds);
fn keys_are_those_that_the_server_finds(kind: ServerKind) {
    play_rounds(kind, 30, &[], |pair| {
        let catalog = Arc::clone(pair.users.catalog());
        for (_, command) in catalog.iter() {
            let args = pair.draw.arguments(command);
            let args = bytes(&args);
            let CommandLookup::Command(id) = catalog.find(&args) else { continue };
            let words = [&[&b"COMMAND"[..], b"GETKEYSANDFLAGS"], args.as_slice()].concat();
            let theirs = match Reply::parse(&pair.wire.call(&words)) {
                Reply::Array(keys) => {
                    keys.iter().map(|key| key_permission(&key.items()[0], key.items()[1].items())).collect()
                }
                // The command has no keys, or the wrong number of arguments.
                Reply::Error(_) => Vec::new(),
                other => panic!("{other:?}"),
            };
            if catalog.command(id).accepts_arg_count(args.len()) && !server_misses_a_destination(&args) {
                let ours: Vec<_> = catalog
                    .command(id)
                    .keys(&args)
                    .as_slice()
                    .iter()
                    .map(|key| (text(args[key.arg_index]), key.permission))
                    .collect();
                let line: Vec<String> = args.iter().map(|arg| text(arg)).collect();
                assert_eq!(ours, theirs, "{line:?}");
                pair.draw.cases += 1;
            }
        }
    });
}

/// Lockgate checks these keys all the same, which `a_destination_that_the_key_specifications_miss_is_checked` tests.
pub fn server_misses_a_destination(args: &[impl AsRef<[u8]>]) -> bool {
    let is_store = |arg: &&[u8]| arg.eq_ignore_ascii_case(b"store") || arg.eq_ignore_ascii_case(b"storedist");
    match args[0].as_ref().to_ascii_lowercase().as_slice() {
        b"pfmerge" => args.len() == 2,
        b"sort" | b"georadius" | b"georadiusbymember" => args.iter().map(AsRef::as_ref).filter(is_store).count() > 1,
        _ => false,
    }
}

/// Converts a key and its `COMMAND GETKEYSANDFLAGS` flags to the permission that it needs.
fn key_permission(key: &Reply, flags: &[Reply]) -> (String, KeyPermission) {
    let permission = flags.iter().fold(KeyPermission::NONE, |permission, flag| match flag.text().as_str() {
        "access" => permission.union(KeyPermission::READ),
        "insert" | "update" | "delete" => permission.union(KeyPermission::WRITE),
        _ => permission,
    });
    (key.text(), permission)
}

on_each_server!(what_is_learned_is_the_same_in_both_protocols);
fn what_is_learned_is_the_same_in_both_protocols(kind: ServerKind) {
    play_rounds(kind, 1, &[], |pair| {
        let mut wire = pair.server.wire();
        wire.call(&["HELLO", "3"]);
        let newer = Catalog::without_lock_commands(&wire.call(&["COMMAND"])).expect("a real server's reply");
        let older = pair.users.catalog();
        assert_eq!(newer.command_count(), older.command_count());
        for (_, command) in older.iter() {
            let id = newer.find_by_name(command.name.as_bytes()).expect("the same commands");
            assert_eq!(newer.command(id).categories, command.categories, "{}", command.name);
            for _ in 0..5 {
                let args = pair.draw.arguments(command);
                let args = bytes(&args);
                assert_eq!(
                    newer.command(id).keys(&args).as_slice(),
                    command.keys(&args).as_slice(),
                    "{}",
                    command.name
                );
            }
        }
    });
}

on_each_server!(refusals_and_their_log_are_the_servers);
fn refusals_and_their_log_are_the_servers(kind: ServerKind) {
    play_rounds(kind, 12, &[], |pair| {
        let count = pair.draw.below(8);
        let rules = [pair.rules(count), vec![b"on".to_vec(), b"nopass".to_vec()]].concat();
        pair.set(b"u", &rules);
        if pair.users.get(b"u").is_some() {
            let db = pair.draw.pick(&[0, 0, 1, 3]);
            pair.compare_refusals(b"u", db);
        }
    });
}

on_each_server!(permissions_revoked_before_exec_give_the_servers_error);
fn permissions_revoked_before_exec_give_the_servers_error(kind: ServerKind) {
    play_rounds(kind, 1, &[], |pair| {
        for (taken, line) in
            [("-get", "GET a"), ("resetkeys", "GET a"), ("resetchannels", "PUBLISH c x"), ("resetdbs", "GET a")]
        {
            pair.set(b"u", &["reset", "on", "nopass", "~*", "&*", "+@all"].map(|rule| rule.as_bytes().to_vec()));
            let mut wire = pair.server.wire();
            wire.call(&["AUTH", "u", "any"]);
            wire.run("MULTI");
            assert_eq!(wire.run(line), Reply::Simple("QUEUED".into()));
            if taken == "resetdbs" && !pair.users.dialect().supports_db_rules {
                continue;
            }
            // Redis 8.6 runs a queued command although its keys were revoked meanwhile. Lockgate refuses it, as the other servers do.
            if taken == "resetkeys" && kind == ServerKind::Redis86 {
                continue;
            }
            pair.set(b"u", &[taken.as_bytes().to_vec()]);
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let CommandLookup::Command(id) = pair.users.catalog().find(&args) else { panic!("every server has it") };
            let denied = pair.authorize_command(b"u", id, &args, 0).expect_err("it was taken away");
            assert_eq!(wire.run("EXEC"), Reply::Array(vec![Reply::Error(denied.exec_time_error())]), "{taken}");
        }
    });
}

on_each_server!(rules_come_to_the_same_users_and_the_same_text);
fn rules_come_to_the_same_users_and_the_same_text(kind: ServerKind) {
    play_rounds(kind, 60, &[], |pair| {
        for _ in 0..12 {
            let name = pair.draw.pick(&[&b"u"[..], b"v", b"", b"a b", b"\xc3\xbc", b"default"]);
            let count = 1 + pair.draw.below(3);
            // Leave the default user unchanged, so that the test keeps its access.
            let rules = if name == b"default" { Vec::new() } else { pair.rules(count) };
            pair.set(name, &rules);
            pair.compare_lists();
            pair.compare_user(name);
        }
    });
}

const START: &str = "user default on nopass ~* &* +@all\n";

on_each_server!(a_file_is_loaded_or_refused_as_by_the_server);
fn a_file_is_loaded_or_refused_as_by_the_server(kind: ServerKind) {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("users.acl");
    std::fs::write(&path, START).expect("written");
    let name = path.to_str().expect("plain").to_owned();
    play_rounds(kind, 60, &["--aclfile", &name], |pair| {
        let catalog = Arc::clone(pair.users.catalog());
        let file = pair.draw.file(&catalog, pair.users.dialect());
        std::fs::write(&path, &file).expect("written");
        let theirs = Reply::parse(&pair.wire.call(&["ACL", "LOAD"]));
        match Users::from_acl_file(&file, &name, catalog, pair.users.dialect()) {
            Ok(mut users) => {
                // The one intended difference: the server gives a `default` that the file omits every permission.
                if !text(&file).lines().any(|line| line.split_whitespace().take(2).eq(["user", "default"])) {
                    assert!(!users.get(b"default").unwrap().is_enabled());
                    users.set_user(b"default", &[b"+@all", b"~*", b"&*", b"on", b"nopass"]).unwrap();
                }
                assert_eq!(theirs, Reply::Simple("OK".into()), "{}", text(&file));
                pair.users = users;
                pair.compare_lists();
                assert_eq!(Reply::parse(&pair.wire.call(&["ACL", "SAVE"])), Reply::Simple("OK".into()));
                let saved = std::fs::read(&path).expect("saved");
                let lines = |bytes: &[u8]| pair.comparable(&text(bytes).lines().map(str::to_owned).collect::<Vec<_>>());
                assert_eq!(lines(&pair.users.to_acl_file().unwrap()), lines(&saved));
            }
            Err(error) => assert_eq!(Reply::Error(format!("ERR {}", text(&error))), theirs, "{}", text(&file)),
        }
        pair.draw.cases += 1;
    });
}

on_each_server!(the_four_roles_are_what_they_say_before_every_server);
fn the_four_roles_are_what_they_say_before_every_server(kind: ServerKind) {
    let file = include_bytes!("../../configs/users.acl");
    play_rounds(kind, 1, &[], |pair| {
        let catalog = Catalog::without_lock_commands(&pair.wire.call(&["COMMAND"])).expect("a real server's reply");
        let users = Users::from_acl_file(file, "users.acl", Arc::new(catalog), pair.users.dialect())
            .map_err(|error| text(&error));
        pair.users = users.expect("they are right");
        for line in text(file).lines().filter(|line| !line.starts_with("user default")) {
            let args = line.split(' ').skip(1).map(|arg| arg.as_bytes());
            let args: Vec<&[u8]> = [&b"ACL"[..], b"SETUSER"].into_iter().chain(args).collect();
            assert_eq!(Reply::parse(&pair.wire.call(&args)), Reply::Simple("OK".into()), "{line}");
        }
        for name in [&b"admin"[..], b"app", b"lockservice", b"monitor"] {
            for _ in 0..4 {
                pair.compare_decisions(name, 0);
            }
            pair.compare_user(name);
        }
        assert!(pair.server.pid() > 0);
    });
}

on_each_server!(an_empty_key_is_matched_by_no_star);
fn an_empty_key_is_matched_by_no_star(kind: ServerKind) {
    play_rounds(kind, 1, &[], |pair| {
        for rule in ["%RW~*", "%R~**", "~", "allkeys"] {
            pair.set(b"u", &["reset", "on", "+@all", rule].map(|rule| rule.as_bytes().to_vec()));
            let args: [&[u8]; 2] = [b"GET", b""];
            let theirs = Reply::parse(&pair.wire.call(&[&b"ACL"[..], b"DRYRUN", b"u", args[0], args[1]]));
            let CommandLookup::Command(id) = pair.users.catalog().find(&args) else { panic!("every server has it") };
            assert_eq!(pair.dry_run_reply(b"u", id, &args, 0), theirs, "{rule}");
        }
    });
}

/// The commands of Redis 8.6 that came after 8.2. Lockgate learns them from the upstream's `COMMAND` reply.
const NEWER_THAN_BUILTIN: [&str; 8] =
    ["cluster|migration", "delex", "digest", "hotkeys", "trimslots", "vrange", "xcfgset", "xidmprecord"];

on_each_server!(the_builtin_catalog_matches_real_servers);
fn the_builtin_catalog_matches_real_servers(kind: ServerKind) {
    play_rounds(kind, 1, &[], |pair| {
        let builtin = Catalog::builtin();
        for (_, command) in pair.users.catalog().iter() {
            let name = command.name.to_lowercase();
            if NEWER_THAN_BUILTIN.iter().any(|newer| name == *newer || name.starts_with(&format!("{newer}|"))) {
                continue;
            }
            let id = builtin.find_by_name(name.as_bytes()).unwrap_or_else(|| panic!("{name} is missing"));
            // Where the servers differ, the built-in catalog follows Redis 8.2, where the commands of vector sets state no arity.
            if kind == ServerKind::Redis86 {
                assert_eq!(builtin.command(id).categories, command.categories, "{name}");
                if !name.starts_with('v') {
                    assert_eq!(builtin.command(id).arity, command.arity, "{name}");
                }
            }
        }
    });
}
