//! Checks that an ACL check does not allocate, and in a release build takes under 100 ns for typical commands. `bench/run access` prints the
//! timings.

#![allow(missing_docs, unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;

use lockgate_acl::{Catalog, CommandLookup, Dialect, Request, User, Users, authorize};

thread_local!(static ALLOCATED: Cell<u64> = const { Cell::new(0) });

/// The system allocator with a per-thread allocation counter.
struct CountingAllocator;

// SAFETY: all calls are delegated to the system allocator, and the counter does not allocate.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let _ = ALLOCATED.try_with(|count| count.set(count.get() + 1));
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static COUNTING: CountingAllocator = CountingAllocator;

/// Commands that applications commonly send.
const COMMON_COMMANDS: &[&str] = &[
    "GET app:user:1234",
    "SET app:user:1234 value EX 60",
    "SET locks:order:77 token NX PX 30000",
    "DEL locks:order:77",
    "EXISTS app:user:1234",
    "EXPIRE app:user:1234 60",
    "INCR app:counter",
    "HSET app:hash:1 field value",
    "HGETALL app:hash:1",
    "LPUSH tasks:queue job",
    "RPOP tasks:queue",
    "SADD teams:1 ann",
    "ZADD app:scores 1 ann",
    "MGET app:1 app:2 app:3 app:4",
    "XADD app:stream * a 1",
    "LOCK.ACQUIRE locks:order:77 worker-17 TTL 30000 WAIT 5000",
    "LOCK.RELEASE locks:order:77 worker-17",
    "LOCK.EXTEND locks:order:77 worker-17 30000",
    "PING",
    "CLIENT SETNAME app",
];

fn find_and_authorize(user: &User, catalog: &Catalog, args: &[&[u8]]) -> bool {
    let CommandLookup::Command(command) = catalog.find(args) else { return false };
    authorize(user, catalog, Request { command, args, db: 0, database_count: 16 }).is_ok()
}

fn shipped_users() -> Users {
    let file = include_bytes!("../configs/users.acl");
    Users::from_acl_file(file, "users.acl", Arc::new(Catalog::builtin()), Dialect::NEWEST).expect("good roles")
}

#[test]
fn an_acl_check_does_not_allocate() {
    let users = shipped_users();
    let (user, catalog) = (users.get(b"app").expect("there"), users.catalog());
    for line in COMMON_COMMANDS {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let before = ALLOCATED.get();
        black_box(find_and_authorize(user, catalog, black_box(&args)));
        assert_eq!(ALLOCATED.get(), before, "{line}");
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs a release build: bench/run access")]
fn an_acl_check_is_fast() {
    let users = shipped_users();
    let (user, catalog) = (users.get(b"app").expect("there"), users.catalog());
    let mut costs = Vec::new();
    for line in COMMON_COMMANDS {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let best = (0..50).map(|_| {
            let began = Instant::now();
            for _ in 0..1000 {
                black_box(find_and_authorize(user, catalog, black_box(&args)));
            }
            began.elapsed().as_nanos() as f64 / 1000.0
        });
        costs.push((best.fold(f64::MAX, f64::min), line));
    }
    costs.sort_by(|a, b| a.0.total_cmp(&b.0));
    for (ns, line) in &costs {
        println!("a check: {ns:5.1} ns  {line}");
    }
    let (median, p95) = (costs[costs.len() / 2].0, costs[costs.len() * 95 / 100 - 1].0);
    println!("a check of a usual command: median {median:.1} ns, 95 % within {p95:.1} ns");
    assert!(p95 < 100.0, "{p95} ns");
}
