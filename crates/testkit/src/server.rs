//! Real Redis and Valkey servers, each with its own port and temporary directory.

use super::wait::{eventually, poll_until};
use super::wire::Wire;
use std::ffi::OsString;
use std::fs::File;
use std::io::{Seek, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Which server to run: the system's Redis 7.0, or one that `tests/setup/fetch-servers.sh` installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    /// Not in [`ServerKind::ALL`]: only some tests run on it.
    Redis62,
    Redis70,
    Redis86,
    /// Not in [`ServerKind::ALL`] either.
    Redis88,
    Valkey91,
}

impl ServerKind {
    pub const ALL: [Self; 3] = [Self::Redis70, Self::Redis86, Self::Valkey91];

    /// Returns the name of the server's binary, which recorded conversations also use in `only on: …`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Redis62 => "redis-6.2",
            Self::Redis70 => "redis-7.0",
            Self::Redis86 => "redis-8.6",
            Self::Redis88 => "redis-8.8",
            Self::Valkey91 => "valkey-9.1",
        }
    }

    /// Returns the kind in [`Self::ALL`] that has this name, and panics if there is none.
    #[track_caller]
    pub fn from_name(name: &str) -> Self {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == name);
        found.unwrap_or_else(|| panic!("{name:?} is not one of {:?}", Self::ALL.map(Self::name)))
    }

    /// Returns the word that a test must have in its name to use this server. `tests/run` selects and skips tests by it.
    pub fn test_label(self) -> String {
        self.name().replace('-', "_").replace('.', "")
    }

    pub fn program(self) -> OsString {
        match self {
            Self::Redis70 => "redis-server".into(),
            other => {
                if let Ok(test) = std::env::var("NEXTEST_TEST_NAME") {
                    let label = other.test_label();
                    assert!(test.contains(&label), "{test} starts {}, so its name needs `{label}`", other.name());
                }
                let program = super::tools::target_dir().join("test-servers").join(other.name());
                assert!(program.exists(), "{} is missing: run tests/setup/fetch-servers.sh first", program.display());
                program.into()
            }
        }
    }
}

/// Makes a test of `fn $run(kind: ServerKind)` for each server in [`ServerKind::ALL`], or for each listed one, as in
/// `on_each_server!(locks_expire: redis_70, valkey_91)`. The tests are named `locks_expire::redis_70` and so on.
#[macro_export]
macro_rules! on_each_server {
    ($run:ident) => {
        $crate::on_each_server!($run: redis_70, redis_86, valkey_91);
    };
    ($run:ident: $($label:ident),+) => {
        mod $run {
            $(
                #[test]
                fn $label() {
                    super::$run($crate::on_each_server!(@kind $label));
                }
            )+
        }
    };
    (@kind redis_62) => { $crate::ServerKind::Redis62 };
    (@kind redis_70) => { $crate::ServerKind::Redis70 };
    (@kind redis_86) => { $crate::ServerKind::Redis86 };
    (@kind redis_88) => { $crate::ServerKind::Redis88 };
    (@kind valkey_91) => { $crate::ServerKind::Valkey91 };
}

/// A running server. Dropping it kills the process and removes its directory.
pub struct RedisServer {
    child: Child,
    kind: ServerKind,
    port: u16,
    extra: Vec<String>,
    folder: tempfile::TempDir,
}

impl RedisServer {
    /// Starts an empty instance of the system's `redis-server`.
    pub fn start() -> Self {
        Self::start_with(ServerKind::Redis70, &[])
    }

    /// Starts a server of this kind with `extra` command-line arguments.
    pub fn start_with(kind: ServerKind, extra: &[&str]) -> Self {
        let folder = tempfile::Builder::new().prefix("lockgate-test-").tempdir().unwrap();
        let extra: Vec<String> = extra.iter().map(|arg| arg.to_string()).collect();
        // Another process can take the port before the server binds it, so retry with a new one.
        for _ in 0..20 {
            let port = free_port();
            if let Some(child) = launch(kind, folder.path(), port, &extra) {
                return Self { child, kind, port, extra, folder };
            }
        }
        let log = std::fs::read_to_string(folder.path().join("log")).unwrap_or_default();
        panic!("no {} would start; its log:\n{log}", kind.name());
    }

    pub fn kind(&self) -> ServerKind {
        self.kind
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.port))
    }

    /// Returns the value of a command-line option that the server was started with.
    pub fn argument(&self, arg: &str) -> &str {
        let at = self.extra.iter().position(|other| other == arg).expect("it was given");
        &self.extra[at + 1]
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// `redis://127.0.0.1:port`
    pub fn url(&self) -> String {
        format!("redis://{}", self.addr())
    }

    pub fn socket(&self) -> PathBuf {
        self.folder.path().join("s")
    }

    /// Opens a direct TCP connection to the server.
    pub fn wire(&self) -> Wire {
        Wire::connect(self.addr())
    }

    /// Opens an authenticated connection on the unix socket, to inspect the server without adding a TCP client.
    pub fn side_wire(&self) -> Wire {
        let mut wire = Wire::connect_unix(&self.socket());
        if let Some(at) = self.extra.iter().position(|arg| arg == "--requirepass") {
            assert_eq!(wire.call(&["AUTH", &self.extra[at + 1]]), b"+OK\r\n");
        }
        wire
    }

    /// Waits until exactly `clients` clients are blocked in `command`, which is spelt as in `CLIENT LIST`, for example `blpop`.
    #[track_caller]
    pub fn await_blocked(&self, command: &str, clients: usize) {
        let mut side = self.side_wire();
        eventually(&format!("{clients} clients are blocked in {command}"), || {
            let count = blocked_clients(&mut side).iter().filter(|client| client.command == command).count();
            (count == clients).then_some(())
        });
    }

    /// Waits until a script has reached the server, and `CLIENT PAUSE … WRITE` keeps it from running.
    ///
    /// The number of blocked clients does not show that. A node writes its mark shortly after a grant, so the pause can block the mark too:
    /// on another link, or ahead of the script on the same link.
    #[track_caller]
    pub fn await_paused_script(&self) {
        let mut side = self.side_wire();
        let has_script = |client: &BlockedClient| {
            client.command.starts_with("eval") || client.command == "set" || client.has_pending_input
        };
        eventually("a script is paused", || blocked_clients(&mut side).iter().any(has_script).then_some(()));
    }

    /// Waits until a Lockgate's watch link is connected and subscribed.
    #[track_caller]
    pub fn await_watch_link(&self) {
        let mut side = self.side_wire();
        eventually("a watch link is there", || {
            side.run("CLIENT LIST TYPE pubsub").text().contains(" name=lockgate-watch ").then_some(())
        });
    }

    /// Kills the server with `SIGKILL`, to simulate a crash.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Kills the server and starts it again with the same port and directory.
    pub fn restart(&mut self) {
        self.restart_with(&[]);
    }

    /// Like [`Self::restart`], with additional arguments for this run only.
    pub fn restart_with(&mut self, more: &[&str]) {
        let extra: Vec<String> = self.extra.iter().cloned().chain(more.iter().map(|arg| arg.to_string())).collect();
        self.kill();
        let _ = std::fs::remove_file(self.socket());
        self.child = eventually("the server starts again on its port", || {
            launch(self.kind, self.folder.path(), self.port, &extra)
        });
    }

    /// Shuts the server down cleanly, saving its data.
    pub fn shut_down(&mut self) {
        if let Some(mut wire) = Wire::try_connect_unix(&self.socket()) {
            wire.ask(&["SHUTDOWN", "SAVE"]);
            poll_until(super::wait::TIMEOUT, || self.child.try_wait().unwrap());
        }
        self.kill();
    }

    /// Like [`Self::restart`], but deletes the persisted data first.
    pub fn restart_empty(&mut self) {
        self.restart_empty_with(&[]);
    }

    /// Like [`Self::restart_empty`], with additional arguments for this run only.
    pub fn restart_empty_with(&mut self, more: &[&str]) {
        self.kill();
        let _ = std::fs::remove_file(self.folder.path().join("dump.rdb"));
        let _ = std::fs::remove_dir_all(self.folder.path().join("appendonlydir"));
        self.restart_with(more);
    }

    /// Makes this master a replica and promotes it again at once, which keeps its data and connections.
    pub fn promote_anew(&self) {
        let mut wire = self.side_wire();
        wire.send(format!("REPLICAOF 127.0.0.1 {}\r\nREPLICAOF NO ONE\r\n", self.port).as_bytes());
        assert_eq!(wire.frames(2), b"+OK\r\n+OK\r\n");
    }

    /// Disconnects this replica from its master and keeps it from reconnecting. It stays a replica, and can be promoted.
    pub fn stop_replicating(&self) {
        let mut wire = self.side_wire();
        assert_eq!(wire.run("CONFIG SET masterauth wrong").text(), "OK");
        wire.run("CLIENT KILL TYPE master");
    }

    /// Undoes [`Self::stop_replicating`].
    pub fn resume_replicating(&self) {
        // A Sentinel closes all connections of a server whose role it changes.
        eventually("the replica may connect again", || {
            let mut wire = self.side_wire();
            wire.ask(&["CONFIG", "SET", "masterauth", ""]);
            wire.try_frame(super::wait::TIMEOUT).ok().filter(|reply| reply == b"+OK\r\n")
        });
    }

    /// Suspends the process with `SIGSTOP`, to simulate a hung machine.
    pub fn freeze(&self) {
        super::tools::signal(self.pid(), nix::sys::signal::Signal::SIGSTOP);
    }

    pub fn thaw(&self) {
        super::tools::signal(self.pid(), nix::sys::signal::Signal::SIGCONT);
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        self.kill();
        let log = std::fs::read(self.folder.path().join("log")).unwrap_or_default();
        if let Some((_, report)) = String::from_utf8_lossy(&log).split_once("BUG REPORT START") {
            eprintln!("{} has crashed{}", self.kind.name(), report.split("INFO OUTPUT").next().unwrap_or(report));
        }
    }
}

struct BlockedClient {
    command: String,
    /// Whether more requests have arrived behind the blocked command.
    has_pending_input: bool,
}

fn blocked_clients(side: &mut Wire) -> Vec<BlockedClient> {
    let parse = |line: &str| {
        let field = |prefix: &str| line.split(' ').find_map(|field| field.strip_prefix(prefix)).unwrap();
        field("flags=")
            .contains('b')
            .then(|| BlockedClient { command: field("cmd=").to_owned(), has_pending_input: field("qbuf=") != "0" })
    };
    side.run("CLIENT LIST").text().lines().filter_map(parse).collect()
}

/// Returns a port that stays free even while its server is down. The range is below the kernel's ephemeral ports, and all test processes
/// allocate from it through one shared counter.
pub fn free_port() -> u16 {
    const PORTS: Range<u64> = 10_000..20_000;
    let path = std::env::temp_dir().join(format!("lockgate-test-ports-{}", nix::unistd::getuid()));
    let mut counter = File::options().create(true).append(true).open(path).unwrap();
    let mut ports = PORTS.map(|_| {
        // An append is atomic, so no two callers see the same position.
        counter.write_all(b".").unwrap();
        u16::try_from(PORTS.start + counter.stream_position().unwrap() % (PORTS.end - PORTS.start)).unwrap()
    });
    // Probe by connecting. A socket bound as a probe would be inherited briefly by processes that other threads spawn.
    ports.find(|port| TcpStream::connect(("127.0.0.1", *port)).is_err()).expect("a port is free")
}

/// Starts a server and waits until it answers. Returns `None` if it exits first, for example because the port is taken.
fn launch(kind: ServerKind, folder: &Path, port: u16, extra: &[String]) -> Option<Child> {
    let log = File::create(folder.join("log")).unwrap();
    let mut child = Command::new(kind.program())
        .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"])
        .args(if kind == ServerKind::Redis62 { &[][..] } else { &["--enable-debug-command", "yes"] })
        .arg("--unixsocket")
        .arg(folder.join("s"))
        .arg("--dir")
        .arg(folder)
        .args(extra)
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap_or_else(|error| panic!("cannot run {:?}: {error}", kind.program()));
    let up = poll_until(Duration::from_secs(10), || {
        if child.try_wait().unwrap().is_some() {
            return Some(false);
        }
        let mut wire = Wire::try_connect_unix(&folder.join("s"))?;
        // Any reply but `-LOADING`, including `-NOAUTH`, shows that the server is ready.
        wire.ask(&["PING"]);
        (!wire.try_frame(super::wait::TIMEOUT).ok()?.starts_with(b"-LOADING")).then_some(true)
    });
    if up == Some(true) {
        return Some(child);
    }
    let _ = child.kill();
    let _ = child.wait();
    None
}
