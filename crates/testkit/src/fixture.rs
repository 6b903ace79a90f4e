//! The standard fixture, one Redis server with one Lockgate in front of it, and shorthands for lock commands.

use super::lockgate::Lockgate;
use super::reply::Reply;
use super::server::{RedisServer, ServerKind};
use super::wait::eventually;
use super::wire::Wire;

pub struct Fixture {
    // Fields drop in order: Lockgate stops before the server, so that it does not log lost links.
    pub lockgate: Lockgate,
    pub server: RedisServer,
}

impl Fixture {
    #[expect(clippy::new_without_default, reason = "it starts processes")]
    pub fn new() -> Self {
        Self::with_config("")
    }

    /// Starts the fixture with `config` as Lockgate's configuration.
    pub fn with_config(config: &str) -> Self {
        let server = RedisServer::start();
        let lockgate = Lockgate::for_server_with(&server, config);
        Self { lockgate, server }
    }

    /// Starts the fixture with a server of this kind.
    pub fn on_server(kind: ServerKind) -> Self {
        let server = RedisServer::start_with(kind, &[]);
        let lockgate = Lockgate::for_server(&server);
        Self { lockgate, server }
    }

    /// Opens a RESP2 connection to Lockgate.
    #[track_caller]
    pub fn client(&self) -> Wire {
        self.lockgate.wire()
    }

    /// Opens a RESP3 connection to Lockgate.
    #[track_caller]
    pub fn client3(&self) -> Wire {
        self.lockgate.wire3()
    }

    /// Opens a direct connection to the server, bypassing Lockgate.
    pub fn direct_client(&self) -> Wire {
        self.server.wire()
    }

    /// Waits until `key` has exactly `count` waiters.
    #[track_caller]
    pub fn await_waiters(&self, key: &str, count: i64) {
        let mut observer = self.client();
        eventually(&format!("{count} waiters for '{key}'"), || {
            (observer.run(&format!("LOCK.INFO {key}")).field("waiters") == Reply::Int(count)).then_some(())
        });
    }

    /// Waits until nobody holds `key`.
    #[track_caller]
    pub fn await_free(&self, key: &str) {
        if super::poll_until(super::TIMEOUT, || self.holder(key).is_none().then_some(())).is_none() {
            let state = ["GET", "PTTL"].map(|arg| self.direct_client().run(&format!("{arg} {key}")));
            let state =
                [&state[..], &["LOCK.INFO", "LOCK.QUEUE"].map(|arg| self.client().run(&format!("{arg} {key}")))]
                    .concat();
            panic!("'{key}' is still not free: {state:?}");
        }
    }

    /// Returns the owner stored in the value of `key`, or `None` if the key is free.
    pub fn holder(&self, key: &str) -> Option<String> {
        match self.direct_client().run(&format!("GET {key}")) {
            Reply::Nil => None,
            value => value.text().split('\x1f').next().map(str::to_owned),
        }
    }
}

impl Wire {
    /// Acquires a lock that must be free, and returns the fence.
    #[track_caller]
    pub fn acquires(&mut self, key: &str, owner: &str) -> i64 {
        self.run(&format!("LOCK.ACQUIRE {key} {owner}")).int()
    }

    /// Sends a waiting `LOCK.ACQUIRE` without reading its reply.
    pub fn send_waiting_acquire(&mut self, key: &str, owner: &str) {
        self.ask_line(&format!("LOCK.ACQUIRE {key} {owner} WAIT 60000"));
    }

    /// Releases the lock and asserts that `owner` held it.
    #[track_caller]
    pub fn releases(&mut self, key: &str, owner: &str) {
        assert_eq!(self.run(&format!("LOCK.RELEASE {key} {owner}")), Reply::Int(1));
    }

    /// Reads the reply to a waiting call, asserts that it is a grant, and returns the fence.
    #[track_caller]
    pub fn expect_grant(&mut self) -> i64 {
        let fence = self.reply().int();
        assert!(fence > 0, "a fence is a positive number, not {fence}");
        fence
    }

    /// Asserts that the pending call has not been answered.
    #[track_caller]
    pub fn assert_waiting(&mut self) {
        // A short timeout is enough: a reply caused by an earlier step of the test would already have arrived.
        if let Ok(frame) = self.try_frame(std::time::Duration::from_millis(30)) {
            panic!("the call was answered: {:?}", Reply::parse(&frame));
        }
    }
}
