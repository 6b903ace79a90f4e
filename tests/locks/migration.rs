//! Runs the steps of docs/deploy/existing-application.md forwards and backwards, while direct Redis clients and Lockgate clients increment one
//! counter under one lock.

use lockgate_testkit::{Lockgate, RedisServer, Reply, Wire, eventually, poll_until, tools};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// The release script of redis-py's `Lock` and of other libraries.
const RELEASE: &str = "if redis.call('get',KEYS[1])==ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end";

/// Returns each phase's title and configuration, taken from the first `toml` block of its section.
fn phases() -> Vec<(String, String)> {
    let path = tools::source_dir().join("docs/deploy/existing-application.md");
    let page = std::fs::read_to_string(path).expect("the page is there");
    let sections = page.split("\n## ").filter(|section| section.starts_with(|first: char| first.is_ascii_digit()));
    let phase = |section: &str| {
        let config = section.split("```toml\n").nth(1)?.split("```").next()?;
        Some((section.lines().next()?.to_owned(), config.to_owned()))
    };
    sections.map(|section| phase(section).expect("a phase has a configuration")).collect()
}

/// A typical existing client, which polls with `SET NX` and a unique token.
fn run_set_nx_client(addr: SocketAddr, name: &str, should_stop: &AtomicBool) -> i64 {
    let mut client = Wire::connect(addr);
    let mut done = 0;
    while !should_stop.load(Ordering::Relaxed) {
        let token = format!("{name}-with-a-token-of-its-own-{done}");
        match client.run(&format!("SET lock:orders:1 {token} NX PX 60000")) {
            Reply::Nil => {
                thread::sleep(Duration::from_millis(2));
                continue;
            }
            taken => assert_eq!(taken, Reply::Simple("OK".into()), "{name}"),
        }
        add_one(&mut client);
        done += 1;
        assert_eq!(
            Reply::parse(&client.call(&["EVAL", RELEASE, "1", "lock:orders:1", &token])),
            Reply::Int(1),
            "{name}"
        );
    }
    done
}

/// A migrated client, which uses `LOCK.ACQUIRE`.
fn run_lock_acquire_client(addr: SocketAddr, name: &str, should_stop: &AtomicBool) -> i64 {
    let mut client = Wire::connect(addr);
    let mut done = 0;
    while !should_stop.load(Ordering::Relaxed) {
        match client.run(&format!("LOCK.ACQUIRE lock:orders:1 {name} TTL 60000 WAIT 1000")) {
            Reply::Nil => continue,
            fence => assert!(fence.int() > 0, "{name}"),
        }
        add_one(&mut client);
        done += 1;
        assert_eq!(client.run(&format!("LOCK.RELEASE lock:orders:1 {name}")), Reply::Int(1));
    }
    done
}

fn add_one(client: &mut Wire) {
    let count = match client.run("GET count") {
        Reply::Nil => 0,
        count => count.text().parse::<i64>().expect("a whole number"),
    };
    client.run(&format!("SET count {}", count + 1));
}

#[test]
fn old_and_new_programs_exclude_one_another_in_every_phase_and_on_the_way_back() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("lockgate.toml");
    let mut phases = phases();
    assert_eq!(phases.len(), 4, "{phases:?}");
    // A rollout can also pass through these configurations, which the page does not print.
    phases.insert(1, ("no rules".to_owned(), "lock_keys = []".to_owned()));
    phases.push(("default rules".to_owned(), "max_ttl = '10m'".to_owned()));
    phases.push(("declared keys".to_owned(), "[[lock_keys]]\nmatch = 'lock:*'\nfair = true".to_owned()));
    // The test supplies the addresses. The rest of each phase's configuration is used unchanged.
    let config = |text: &str| {
        let is_place = |line: &&str| !["upstream =", "listen =", "webhook ="].iter().any(|key| line.starts_with(key));
        text.lines().filter(is_place).collect::<Vec<_>>().join("\n")
    };
    std::fs::write(&file, config(&phases[0].1)).unwrap();
    let lockgate = Lockgate::serve(&["--upstream", &server.url(), "--config", file.to_str().unwrap()], None);
    let direct = server.addr();
    let through = lockgate.addr();
    let should_stop = &AtomicBool::new(false);
    let done: i64 = thread::scope(|scope| {
        let programs = [
            scope.spawn(move || run_set_nx_client(direct, "old-direct", should_stop)),
            scope.spawn(move || run_set_nx_client(through, "old-moved", should_stop)),
            scope.spawn(move || run_set_nx_client(through, "old-moved-too", should_stop)),
            scope.spawn(move || run_lock_acquire_client(through, "new", should_stop)),
        ];
        let mut observer = server.wire();
        let there_and_back = phases.iter().chain(phases.iter().rev().skip(1));
        for (number, (name, text)) in there_and_back.enumerate() {
            std::fs::write(&file, config(text)).unwrap();
            tools::signal(lockgate.pid(), Signal::SIGHUP);
            eventually(&format!("phase '{name}' is read"), || {
                (lockgate.output().matches("reloaded the configuration").count() > number).then_some(())
            });
            let before = observer.run("GET count");
            let goes_on = poll_until(lockgate_testkit::TIMEOUT, || (observer.run("GET count") != before).then_some(()));
            assert!(goes_on.is_some(), "nobody gets a lock in phase '{name}'");
        }
        should_stop.store(true, Ordering::Relaxed);
        programs.into_iter().map(|program| program.join().expect("a program")).sum()
    });
    assert_eq!(server.wire().run("GET count").text(), done.to_string());
    assert!(!lockgate.output().contains("was not reloaded"), "{}", lockgate.output());
}
