//! Checks that an ACL check does not allocate.

#![allow(missing_docs, unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::hint::black_box;
use std::sync::Arc;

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
    let user = users.get(b"app").expect("there");
    let catalog = users.catalog();
    for line in COMMON_COMMANDS {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let before = ALLOCATED.get();
        black_box(find_and_authorize(user, catalog, black_box(&args)));
        assert_eq!(ALLOCATED.get(), before, "{line}");
    }
}
