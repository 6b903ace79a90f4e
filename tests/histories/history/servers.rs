//! The single upstream server, with restarts that keep or lose its data, and failovers to a replica.

use lockgate_testkit::relay::{Direction, Flow, Relay};
use lockgate_testkit::{RedisServer, Reply, ServerKind, Wire, eventually, poll_until};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The server's persistence mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    Nothing,
    /// An append-only file that is synced before each reply, so a crash loses nothing.
    AppendOnly,
    /// A snapshot on clean shutdown, so a crash loses everything.
    Snapshot,
}

/// The current master, and its replica if it has one.
pub struct Servers {
    pub persistence: Persistence,
    kind: ServerKind,
    master: Mutex<RedisServer>,
    replica: Mutex<Option<Replica>>,
    /// The current master's unix socket, for direct connections.
    socket: Mutex<PathBuf>,
}

struct Replica {
    server: RedisServer,
    /// The relay between the replica and its master.
    link: Relay,
}

/// A replica that does not acknowledge a write within this time counts as out of sync.
const REPLICA_ACK_TIMEOUT_MS: &str = "1000";
/// How long to wait for a replica's initial sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

impl Servers {
    pub fn start(kind: ServerKind, persistence: Persistence, has_replica: bool, extra: &[&str]) -> Self {
        let mut args = extra.to_vec();
        if persistence == Persistence::AppendOnly {
            args.extend(["--appendonly", "yes", "--appendfsync", "always"]);
        }
        args.extend(["--repl-diskless-sync-delay", "0"]);
        let master = RedisServer::start_with(kind, &args);
        let replica = has_replica.then(|| Replica::of(&master, kind));
        let socket = Mutex::new(master.socket());
        Self { persistence, kind, master: Mutex::new(master), replica: Mutex::new(replica), socket }
    }

    pub fn port(&self) -> u16 {
        self.master.lock().unwrap().port()
    }

    pub fn pid(&self) -> u32 {
        self.master.lock().unwrap().pid()
    }

    /// Kills the server with `SIGKILL`, and restarts it after the given time.
    pub fn crash_and_restart(&self, downtime: Duration) {
        let mut master = self.master.lock().unwrap();
        master.kill();
        std::thread::sleep(downtime);
        master.restart();
    }

    /// Shuts the server down cleanly, and restarts it after the given time.
    pub fn shut_down_and_restart(&self, downtime: Duration) {
        let mut master = self.master.lock().unwrap();
        master.shut_down();
        std::thread::sleep(downtime);
        master.restart();
    }

    /// Kills the server with `SIGKILL`, and restarts it empty after the given time.
    pub fn restart_empty(&self, downtime: Duration) {
        let mut master = self.master.lock().unwrap();
        master.kill();
        std::thread::sleep(downtime);
        master.restart_empty();
    }

    /// Saves a snapshot, runs the closure, kills the server and restarts it from that snapshot.
    pub fn restart_from_snapshot(&self, before_crash: impl FnOnce()) {
        let mut master = self.master.lock().unwrap();
        assert_eq!(master.side_wire().run("SAVE").text(), "OK");
        before_crash();
        master.restart();
    }

    /// Interrupts replication, runs the first closure, promotes the replica and passes it to the second. The master is killed before the
    /// promotion, or at the end if it is planned. Writes made before this call survive, and the old master's during it are lost. Returns
    /// false, without any change, if the replica is out of sync.
    pub fn fail_over(
        &self,
        is_planned: bool,
        before_promotion: impl FnOnce(),
        on_promoted: impl FnOnce(&RedisServer),
    ) -> bool {
        let mut master = self.master.lock().unwrap();
        let mut replica = self.replica.lock().unwrap();
        let mut side = master.side_wire();
        // `WAIT` only covers its own connection's writes. This write makes it cover all earlier ones too.
        side.call(&["SET", "data:mark", "1"]);
        let follows = side.call(&["WAIT", "1", REPLICA_ACK_TIMEOUT_MS]) == b":1\r\n";
        let Some(promoted) = replica.take_if(|_| follows) else { return false };
        promoted.link.set(Direction::Both, Flow::Discard);
        before_promotion();
        if !is_planned {
            master.kill();
        }
        let mut wire = promoted.server.side_wire();
        assert_eq!(wire.call(&["REPLICAOF", "NO", "ONE"]), b"+OK\r\n");
        *self.socket.lock().unwrap() = promoted.server.socket();
        on_promoted(&promoted.server);
        *master = promoted.server;
        true
    }

    /// Starts a new replica if there is none, and waits for its initial sync.
    pub fn ensure_replica(&self) {
        let master = self.master.lock().unwrap();
        let mut replica = self.replica.lock().unwrap();
        if replica.is_none() {
            *replica = Some(Replica::of(&master, self.kind));
        }
    }
}

impl Replica {
    fn of(master: &RedisServer, kind: ServerKind) -> Self {
        let link = Relay::start(master.addr());
        let port = link.addr().port().to_string();
        let server = RedisServer::start_with(kind, &["--repl-diskless-sync-delay", "0"]);
        let mut wire = server.side_wire();
        assert_eq!(wire.call(&["REPLICAOF", "127.0.0.1", &port]), b"+OK\r\n");
        // A timeout is not an error here, because a failover checks the replica again.
        poll_until(SYNC_TIMEOUT, || {
            let info = String::from_utf8_lossy(&wire.call(&["INFO", "replication"])).into_owned();
            info.contains("master_link_status:up").then_some(())
        });
        Self { server, link }
    }
}

/// A direct connection to the current master, bypassing Lockgate.
pub struct DirectClient {
    servers: Arc<Servers>,
    wire: Option<Wire>,
}

impl DirectClient {
    pub fn new(servers: &Arc<Servers>) -> Self {
        Self { servers: Arc::clone(servers), wire: None }
    }

    /// Sends a command once a server is available, and waits for its reply even while the server is suspended. Returns `None` if the
    /// connection breaks, in which case the command may or may not have run.
    pub fn call<W: AsRef<[u8]>>(&mut self, args: &[W]) -> Option<Reply> {
        loop {
            let wire = self.wire.get_or_insert_with(|| {
                eventually("there is a server", || {
                    let socket = self.servers.socket.lock().unwrap().clone();
                    Wire::try_connect_unix(&socket)
                })
            });
            wire.ask(args);
            match wire.try_frame(Duration::from_secs(60)) {
                Ok(frame) => match Reply::parse(&frame) {
                    // The server has just restarted and did not run the command, so retry.
                    Reply::Error(error) if error.starts_with("LOADING") => std::thread::sleep(Duration::from_millis(2)),
                    reply => return Some(reply),
                },
                Err(_) => {
                    self.wire = None;
                    return None;
                }
            }
        }
    }

    /// Sends an idempotent command, retrying until it gets a reply.
    pub fn call_until_answered<W: AsRef<[u8]>>(&mut self, args: &[W]) -> Reply {
        loop {
            if let Some(reply) = self.call(args) {
                return reply;
            }
        }
    }
}
