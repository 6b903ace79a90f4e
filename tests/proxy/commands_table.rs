//! Checks the command table and the merged `COMMAND` replies against real servers.

use lockgate_core::domain::Resp;
use lockgate_resp::commands::{
    CommandTable, DedicatedReason, Handling, IntrospectionPlan, KeySpecLayout, LOCK_COMMANDS, plan_introspection,
};
use lockgate_testkit::{RedisServer, Reply, ServerKind, Wire, on_each_server};

/// Opens a direct connection that uses this protocol version.
fn connect_with_protocol(server: &RedisServer, resp: Resp) -> Wire {
    let mut wire = server.wire();
    wire.call(&["HELLO", if resp == Resp::V3 { "3" } else { "2" }]);
    wire
}

/// Returns the reply that Lockgate would send for `line`.
fn through_lockgate(wire: &mut Wire, line: &str, resp: Resp) -> Reply {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    match plan_introspection(&args, resp) {
        IntrospectionPlan::Forward => wire.run(line),
        IntrospectionPlan::Rewrite { request, merge } => {
            wire.send(&request);
            Reply::parse(&merge.rewrite(wire.frame()))
        }
    }
}

fn with_each_protocol(kind: ServerKind, mut check: impl FnMut(&mut Wire, Resp)) {
    let server = RedisServer::start_with(kind, &[]);
    for resp in [Resp::V2, Resp::V3] {
        check(&mut connect_with_protocol(&server, resp), resp);
    }
}

/// Returns the entries of a map, in its RESP2 or RESP3 form.
fn pairs(reply: &Reply) -> Vec<(String, Reply)> {
    match reply {
        Reply::Map(pairs) => pairs.iter().map(|(name, value)| (name.text(), value.clone())).collect(),
        flat => flat.items().chunks(2).map(|pair| (pair[0].text(), pair[1].clone())).collect(),
    }
}

/// Returns the type structure of a reply. Strings and numbers are blanked, repeated element types are merged, and map keys are kept.
fn type_structure(reply: &Reply) -> String {
    let kinds = |items: &[Reply]| {
        let mut kinds: Vec<String> = items.iter().map(type_structure).collect();
        kinds.dedup();
        kinds.join(" ")
    };
    match reply {
        Reply::Simple(_) => "+".into(),
        Reply::Int(_) => ":".into(),
        Reply::Bulk(_) => "$".into(),
        Reply::Array(items) => format!("*[{}]", kinds(items)),
        Reply::Set(items) => format!("~[{}]", kinds(items)),
        Reply::Map(pairs) => {
            let fields: Vec<String> =
                pairs.iter().map(|(k, v)| format!("{}={}", k.text(), type_structure(v))).collect();
            format!("%[{}]", fields.join(" "))
        }
        other => panic!("nothing of that kind is in the replies of COMMAND: {other:?}"),
    }
}

on_each_server!(every_server_command_is_explicitly_classified);
fn every_server_command_is_explicitly_classified(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let reply = server.wire().call(&["COMMAND"]);
    let builtin = CommandTable::builtin();
    let undecided: Vec<String> = Reply::parse(&reply)
        .items()
        .iter()
        .map(|entry| entry.items()[0].text().to_lowercase())
        .filter(|name| {
            builtin
                .find(name.as_bytes())
                .is_none_or(|entry| entry.handling == Handling::Dedicated(DedicatedReason::Unknown))
        })
        // The vector set commands of Redis 8 come from a module, and are classified by their flags.
        .filter(|name| !name.starts_with('v'))
        // So is this internal command of Redis 8.6.
        .filter(|name| name != "xidmprecord")
        .collect();
    assert!(undecided.is_empty(), "{}: {undecided:?}", server.kind().name());
}

on_each_server!(what_was_learned_agrees_with_the_server_in_arity_keys_and_access);
fn what_was_learned_agrees_with_the_server_in_arity_keys_and_access(kind: ServerKind) {
    with_each_protocol(kind, |wire, _| {
        let reply = wire.call(&["COMMAND"]);
        let table = CommandTable::from_command_reply(&reply).expect("a real server's reply");
        for reported in Reply::parse(&reply).items() {
            let reported = reported.items();
            let name = reported[0].text();
            let entry = table.find(name.as_bytes()).unwrap_or_else(|| panic!("{name} was not learned"));
            let flags: Vec<String> = reported[2].items().iter().map(Reply::text).collect();
            assert_eq!(i64::from(entry.arity), reported[1].int(), "{name}");
            assert_eq!(entry.is_write(), flags.iter().any(|flag| flag == "write"), "{name}");
            // The server flags `PFCOUNT` as read-only, but pauses it like a write.
            let is_reader = name != "pfcount" && flags.iter().any(|flag| flag == "readonly");
            assert_eq!(entry.is_readonly(), is_reader, "{name}");
            let keys = [entry.first_key, entry.last_key, entry.key_step].map(i64::from);
            assert_eq!(keys, [reported[3].int(), reported[4].int(), reported[5].int()], "{name}");
            assert_ne!(entry.handling, Handling::Dedicated(DedicatedReason::Unknown), "{name}");
        }
    });
}

#[test]
fn what_is_known_before_the_upstream_answers_agrees_with_redis_7() {
    let server = RedisServer::start();
    let builtin = CommandTable::builtin();
    for reported in Reply::parse(&server.wire().call(&["COMMAND"])).items() {
        let reported = reported.items();
        let name = reported[0].text();
        let entry = builtin.find(name.as_bytes()).unwrap_or_else(|| panic!("{name} is missing"));
        let ours = [entry.arity, entry.first_key, entry.last_key, entry.key_step].map(i64::from);
        assert_eq!(ours, [reported[1].int(), reported[3].int(), reported[4].int(), reported[5].int()], "{name}");
    }
}

on_each_server!(what_may_wait_never_shares_a_link);
fn what_may_wait_never_shares_a_link(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let reply = server.wire().call(&["COMMAND"]);
    let table = CommandTable::from_command_reply(&reply).expect("a real server's reply");
    for reported in Reply::parse(&reply).items() {
        let reported = reported.items();
        let flags: Vec<String> = reported[2].items().iter().map(Reply::text).collect();
        if flags.iter().any(|flag| flag == "blocking") {
            let name = reported[0].text();
            assert_ne!(table.find(name.as_bytes()).map(|entry| entry.handling), Some(Handling::Shared), "{name}");
        }
    }
}

on_each_server!(lock_commands_stand_among_the_servers_own_in_the_same_shape);
fn lock_commands_stand_among_the_servers_own_in_the_same_shape(kind: ServerKind) {
    with_each_protocol(kind, |wire, resp| {
        let all = through_lockgate(wire, "COMMAND", resp);
        let count = through_lockgate(wire, "COMMAND COUNT", resp).int();
        let theirs = wire.run("COMMAND");
        assert_eq!(all.items().len(), theirs.items().len() + LOCK_COMMANDS.len());
        // The order can change between two calls, because the server's table may be rehashed.
        let sorted = |entries: &[Reply]| {
            let mut texts: Vec<String> = entries.iter().map(|entry| format!("{:?}", entry.items()[0])).collect();
            texts.sort();
            texts
        };
        let own = &all.items()[..theirs.items().len()];
        assert!(sorted(own) == sorted(theirs.items()), "the server's own come first");
        assert_eq!(all.items().len(), usize::try_from(count).expect("a count"));
        for (lock, spec) in all.items()[theirs.items().len()..].iter().zip(LOCK_COMMANDS) {
            // Compare with a server command that has the same key layout.
            let alike = match spec.keys {
                KeySpecLayout::None => "echo",
                KeySpecLayout::First(_) => "get",
                KeySpecLayout::Counted(_) => "zunion",
                KeySpecLayout::FirstAndInner(_) => "sort_ro",
            };
            let alike = wire.run(&format!("COMMAND INFO {alike}")).items()[0].clone();
            let mut expected = type_structure(&alike);
            if matches!(spec.keys, KeySpecLayout::FirstAndInner(_)) {
                // Servers differ in how they describe keys whose position is unknown.
                expected = type_structure(lock);
                assert_eq!(lock.items().len(), alike.items().len());
            }
            assert_eq!(type_structure(lock), expected, "{}", spec.name);
        }
    });
}

on_each_server!(entries_keep_the_order_in_which_they_were_asked_for);
fn entries_keep_the_order_in_which_they_were_asked_for(kind: ServerKind) {
    with_each_protocol(kind, |wire, resp| {
        let mixed = through_lockgate(wire, "COMMAND INFO set LOCK.INFO nosuch config|get lock.acquire", resp);
        let theirs = wire.run("COMMAND INFO set nosuch config|get");
        let [set, info, nosuch, config, acquire] = mixed.items() else { panic!("five entries: {mixed:?}") };
        assert_eq!([set, nosuch, config], [&theirs.items()[0], &theirs.items()[1], &theirs.items()[2]]);
        assert_eq!(info.items()[0].text(), "lock.info");
        assert_eq!(acquire.items()[0].text(), "lock.acquire");
        assert_eq!(type_structure(info), type_structure(&wire.run("COMMAND INFO get").items()[0]));
    });
}

on_each_server!(descriptions_have_the_servers_shape);
fn descriptions_have_the_servers_shape(kind: ServerKind) {
    const ORDER: [&str; 7] = ["name", "type", "display_text", "key_spec_index", "token", "flags", "arguments"];
    with_each_protocol(kind, |wire, resp| {
        let all = through_lockgate(wire, "COMMAND DOCS", resp);
        let theirs = wire.run("COMMAND DOCS");
        assert_eq!(pairs(&all).len(), pairs(&theirs).len() + LOCK_COMMANDS.len());
        for line in ["COMMAND DOCS", "COMMAND DOCS get lock.info", "COMMAND DOCS lock.info nosuch get"] {
            let docs = through_lockgate(wire, line, resp);
            assert_eq!(type_structure(&docs.field("lock.info")), type_structure(&docs.field("get")), "{line}");
        }
        let names = |line: &str, wire: &mut Wire| -> Vec<String> {
            pairs(&through_lockgate(wire, line, resp)).into_iter().map(|(name, _)| name).collect()
        };
        assert_eq!(names("COMMAND DOCS lock.info nosuch get lock.cancel", wire), ["lock.info", "get", "lock.cancel"]);
        assert_eq!(names("COMMAND DOCS lock.info", wire), ["lock.info"]);
        for argument in all.field("lock.acquire").field("arguments").items() {
            let fields: Vec<String> = pairs(argument).into_iter().map(|(name, _)| name).collect();
            let addresses: Vec<_> = fields.iter().map(|field| ORDER.iter().position(|known| known == field)).collect();
            assert!(addresses.iter().all(Option::is_some) && addresses.is_sorted(), "{fields:?}");
        }
    });
}

on_each_server!(lists_and_keys_include_lock_commands);
fn lists_and_keys_include_lock_commands(kind: ServerKind) {
    with_each_protocol(kind, |wire, resp| {
        let all = through_lockgate(wire, "COMMAND LIST", resp);
        assert_eq!(all.items().len(), wire.run("COMMAND LIST").items().len() + LOCK_COMMANDS.len());
        let locks = through_lockgate(wire, "COMMAND LIST FILTERBY ACLCAT lock", resp);
        assert_eq!(
            locks.items().len(),
            LOCK_COMMANDS.len() - 15,
            "eight are administrative, and seven report on all clients"
        );
        let mixed = through_lockgate(wire, "COMMAND LIST FILTERBY PATTERN l*.?nf*", resp);
        assert_eq!(mixed.items(), [Reply::bulk("lock.info")]);
        let admin = through_lockgate(wire, "COMMAND LIST FILTERBY ACLCAT dangerous", resp);
        for name in ["lock.force", "lock.config", "lock.cleanup"] {
            assert!(admin.items().contains(&Reply::bulk(name)), "{name}");
            for category in ["lock", "read", "write"] {
                let list = through_lockgate(wire, &format!("COMMAND LIST FILTERBY ACLCAT {category}"), resp);
                assert!(!list.items().contains(&Reply::bulk(name)), "{name} in {category}");
            }
        }
        let keys = through_lockgate(wire, "COMMAND GETKEYS lock.acquire K o", resp);
        assert_eq!(keys, Reply::Array(vec![Reply::bulk("K")]));
        for (line, expected) in [
            ("LOCK.ACQUIREALL 2 a b o WAIT 5", &["a", "b"][..]),
            ("LOCK.ACQUIREANY 2 a b o WAIT 5", &["a", "b"][..]),
            ("LOCK.RELEASEALL 1 a o", &["a"]),
            ("LOCK.GUARD K 7 MSET a 1 b 2", &["K", "a", "b"]),
            ("LOCK.GUARD K 7 DBSIZE", &["K"]),
        ] {
            let keys = through_lockgate(wire, &format!("COMMAND GETKEYS {line}"), resp);
            assert_eq!(keys, Reply::Array(expected.iter().map(Reply::bulk).collect()), "{line}");
        }
        for line in ["LOCK.STATS", "LOCK.LIST 0", "LOCK.HELP"] {
            let none = through_lockgate(wire, &format!("COMMAND GETKEYS {line}"), resp);
            assert_eq!(none, Reply::Error("ERR The command has no key arguments".into()), "{line}");
        }
        let guard = through_lockgate(wire, "COMMAND GETKEYSANDFLAGS LOCK.GUARD K 7 GET a", resp);
        assert_eq!(guard.items().len(), 2);
        assert_eq!(type_structure(&guard), type_structure(&wire.run("COMMAND GETKEYSANDFLAGS MGET K a")));
        let lock = through_lockgate(wire, "COMMAND GETKEYSANDFLAGS lock.info K", resp);
        assert_eq!(type_structure(&lock), type_structure(&wire.run("COMMAND GETKEYSANDFLAGS get K")));
    });
}

#[test]
fn what_the_upstream_forbids_stays_forbidden() {
    let server = RedisServer::start_with(ServerKind::Redis70, &["--requirepass", "secret"]);
    let mut wire = server.wire();
    for line in ["COMMAND", "COMMAND COUNT", "COMMAND DOCS lock.info", "COMMAND LIST", "COMMAND GETKEYS lock.info k"] {
        let reply = through_lockgate(&mut wire, line, Resp::V2);
        assert!(reply.is_error("NOAUTH"), "{line}: {reply:?}");
    }
    let refused = CommandTable::from_command_reply(&wire.call(&["COMMAND"]));
    assert!(refused.is_err_and(|error| error.to_string().contains("NOAUTH")));
}
