//! Locks in front of managed and locked-down servers.

mod addresses;
mod credentials;
mod diagnosis;

use lockgate_testkit::managed::Topology;
use lockgate_testkit::tools::client_script;
use lockgate_testkit::{Lockgate, ManagedService, Profile, Reply, Wire, command, eventually};

const RELEASE_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0";

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

fn on_each_profile(config: &str, test: impl Fn(&mut ManagedService, &[Lockgate; 2])) {
    on_profiles(Profile::selected(), config, test);
}

/// Runs `test` with two nodes in front of each service. The output of a failed test names the profile.
fn on_profiles(profiles: Vec<Profile>, config: &str, test: impl Fn(&mut ManagedService, &[Lockgate; 2])) {
    for profile in profiles {
        println!("profile: {}", profile.name);
        let mut service = ManagedService::start(profile);
        let nodes = service.two_nodes(config);
        test(&mut service, &nodes);
    }
}

#[track_caller]
fn await_waiters(wire: &mut Wire, key: &str, count: i64) {
    eventually(&format!("{count} wait for {key}"), || {
        (wire.run(&format!("LOCK.INFO {key}")).field("waiters") == Reply::Int(count)).then_some(())
    });
}

#[test]
fn waiters_of_two_nodes_are_granted_in_order_with_growing_fences() {
    on_each_profile("", |_, nodes| {
        for key in ["deploy", "{app}:deploy", "odd}{name"] {
            let mut holder = nodes[0].wire();
            let mut fence = holder.acquires(key, "ann");
            let enqueue = |number: usize| {
                let mut waiter = nodes[number % 2].wire();
                waiter.send_waiting_acquire(key, &format!("w{number}"));
                await_waiters(&mut holder, key, number as i64);
                (number, waiter)
            };
            let waiters: Vec<_> = (1..=4).map(enqueue).collect();
            assert_eq!(holder.run(&format!("LOCK.QUEUE {key}")).items().len(), 4);
            holder.releases(key, "ann");
            for (number, mut waiter) in waiters {
                let previous = std::mem::replace(&mut fence, waiter.expect_grant());
                assert!(fence > previous);
                waiter.releases(key, &format!("w{number}"));
            }
        }
    });
}

#[test]
fn a_waiter_follows_every_way_in_which_a_lock_ends() {
    on_each_profile("", |service, nodes| {
        let mut holder = nodes[0].wire();
        let mut waiter = nodes[1].wire();
        let mut direct = service.wire();
        let mut forwarded = nodes[0].wire();
        for (is_direct, end) in [
            (false, &["EVAL", RELEASE_SCRIPT, "1", "lock:a", "ann"][..]),
            (false, &["DEL", "lock:a"]),
            (false, &["PEXPIRE", "lock:a", "20"]),
            (false, &["LOCK.FORCE", "lock:a"]),
            (true, &["DEL", "lock:a"]),
        ] {
            assert_eq!(holder.run("SET lock:a ann NX PX 600000"), ok());
            waiter.send_waiting_acquire("lock:a", "bob");
            await_waiters(&mut holder, "lock:a", 1);
            assert_eq!(if is_direct { &mut direct } else { &mut forwarded }.call(end), b":1\r\n", "{end:?}");
            waiter.expect_grant();
            waiter.releases("lock:a", "bob");
        }
    });
}

#[test]
fn pipelines_guards_renewals_and_listings_work() {
    on_each_profile("", |service, [node, other]| {
        let mut wire = node.wire();
        for _ in 0..2 {
            let acquires = (0..40).map(|number| command(&["LOCK.ACQUIRE", &format!("job:{number}"), "ann"]));
            wire.send(&acquires.collect::<Vec<_>>().concat());
            (0..40).for_each(|_| _ = wire.expect_grant());
        }
        let fence = wire.run("LOCK.ACQUIRE {a}:lock ann TTL 1000 KEEPALIVE").int();
        assert_eq!(wire.run(&format!("LOCK.GUARD {{a}}:lock {fence} SET {{a}}:data 1")), ok());
        assert!(wire.run(&format!("LOCK.GUARD {{a}}:lock {} SET {{a}}:data 2", fence - 1)).is_error("FENCED"));
        let mut direct = service.wire();
        let mut last_ttl = i64::MAX;
        eventually("the lease is renewed", || {
            let ttl = direct.run("PTTL {a}:lock").int();
            (ttl > std::mem::replace(&mut last_ttl, ttl)).then_some(())
        });
        let mut observer = other.wire();
        let mut cursor = "0".to_owned();
        let mut listed = 0;
        while listed == 0 || cursor != "0" {
            let page = observer.run(&format!("LOCK.LIST {cursor} MATCH job:* COUNT 1000"));
            (cursor, listed) = (page.items()[0].text(), listed + page.items()[1].items().len());
            assert!(listed > 0 || cursor != "0", "no lock is listed");
        }
        assert_eq!(listed, 40);
    });
}

#[test]
fn three_client_libraries_exclude_each_other() {
    // Profiles that agree in this look the same to a library.
    let view = |profile: &Profile| (profile.has_command("hello"), profile.has_command("client"), profile.topology);
    let mut views = Vec::new();
    let mut profiles = Profile::selected();
    profiles.retain(|profile| {
        let is_new = !views.contains(&view(profile));
        views.push(view(profile));
        is_new
    });
    on_profiles(profiles, "[[lock_keys]]\nmatch = 'lock:*'\nfair = true\n", |service, nodes| {
        // ioredis 5 is the one that speaks RESP2 by default.
        let resp = if service.profile.has_command("hello") && service.profile.topology != Topology::Kvrocks {
            "3"
        } else {
            "2"
        };
        let script = if service.profile.has_command("client") {
            ("redis_py_lock.py", resp)
        } else {
            ("python_redis_lock.py", "")
        };
        let start = |(number, (script, variant)): (usize, (&str, &str))| {
            let port = nodes[number % 2].port().to_string();
            let counter = format!("counter:{number}");
            (script.to_owned(), client_script(script).args([&port, &counter, variant]).spawn().unwrap())
        };
        let scripts = [script, ("redlock.mjs", "ioredis5"), ("node-redis.mjs", resp)];
        for (script, mut child) in scripts.into_iter().enumerate().map(start).collect::<Vec<_>>() {
            assert!(child.wait().unwrap().success(), "{script}");
        }
    });
}

#[test]
fn held_locks_are_restored_when_the_service_loses_them() {
    // `recovery::topologies` covers clusters.
    let profiles = Profile::selected().into_iter().filter(|profile| profile.topology != Topology::Cluster).collect();
    on_profiles(profiles, "", |service, [node, other]| {
        let mut ann = node.wire();
        let mut bob = other.wire();
        let keys: Vec<String> = (0..10).map(|number| format!("job:{number}")).collect();
        let fences: Vec<i64> =
            keys.iter().map(|key| ann.run(&format!("LOCK.ACQUIRE {key} ann TTL 600000")).int()).collect();
        service.restart_empty();
        assert!(bob.run("LOCK.ACQUIRE other bob WAIT 30000").int() > fences[9]);
        for (key, fence) in keys.iter().zip(fences) {
            assert_eq!(bob.run(&format!("LOCK.INFO {key}")).field("fence"), Reply::Int(fence));
        }
    });
}

#[test]
fn links_are_closed_where_they_cannot_be_reset() {
    let service = ManagedService::start(Profile::ENTERPRISE);
    let node = service.lockgate("[links]\nown_max = 20\n");
    let mut wire = node.wire();
    for line in ["SUBSCRIBE news", "UNSUBSCRIBE news", "SELECT 99"].repeat(200) {
        assert_eq!(matches!(wire.run(line), Reply::Array(_)), line.ends_with("news"), "{line}");
    }
    let mut side = service.server().unwrap().side_wire();
    eventually("the links are closed", || (side.run("CLIENT LIST").text().lines().count() < 20).then_some(()));
    node.await_log("the upstream has no RESET");
}

#[test]
fn a_restricted_user_releases_its_lock_where_no_upstream_user_can_be_created() {
    let service = ManagedService::start(Profile::ELASTICACHE);
    let node = service.lockgate("[acl]\nusers = ['user app on >pw ~lock:* +@all']\n");
    node.await_log("the upstream does not let Lockgate create users");
    let mut app = node.wire();
    assert_eq!(
        [app.run("AUTH app pw"), app.run("SET lock:a token NX PX 60000"), service.wire().run("SET secret 1")],
        [ok(), ok(), ok()]
    );
    for refused in [
        ["EVAL", "return redis.call('get', 'secret')", "1", "lock:a"],
        ["EVAL", "return redis.call('get', KEYS[1])", "1", "secret"],
    ] {
        assert!(app.call(&refused).starts_with(b"-NOPERM"), "{refused:?}");
    }
    let sha1 = Reply::parse(&app.call(&["SCRIPT", "LOAD", RELEASE_SCRIPT])).text();
    assert_eq!(app.call(&["EVALSHA", &sha1, "1", "lock:a", "token"]), b":1\r\n");
}

/// A database can be sharded after it has been used.
#[test]
fn locks_and_fences_from_before_the_sharding_stay_valid() {
    let service = ManagedService::start(Profile::ENTERPRISE);
    let fence = Lockgate::for_server(service.server().unwrap()).wire().run("LOCK.ACQUIRE job ann TTL 600000").int();
    let node = service.lockgate("");
    let mut wire = node.wire();
    assert_eq!(wire.run("LOCK.ACQUIRE job bob"), Reply::Nil);
    assert_eq!(wire.run(&format!("LOCK.RELEASE job ann FENCE {fence}")), Reply::Int(1));
    assert!(wire.acquires("job", "bob") > fence);
}
