//! Real Sentinel deployments on free ports: a master, its replicas and the Sentinels that monitor them.

use super::server::{RedisServer, ServerKind, free_port};
use super::wait::{eventually, poll_until};
use super::wire::Wire;
use std::fs::File;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The master's name in the Sentinel configuration.
pub const MASTER_NAME: &str = "main";
/// The Sentinels' `down-after-milliseconds`.
pub const DOWN_AFTER_MS: u64 = 1000;

/// A Sentinel process, killed on drop.
pub struct Sentinel {
    child: Child,
    kind: ServerKind,
    port: u16,
    password: Option<String>,
    folder: tempfile::TempDir,
}

impl Sentinel {
    /// Starts a single Sentinel, which has no quorum and so never starts a failover. `more` is appended to its configuration.
    pub fn start_alone(master: u16, more: &str) -> Self {
        Self::start(ServerKind::Redis70, master, &Passwords::default(), more)
    }

    /// Starts a single Sentinel, without a quorum, on the given port.
    pub fn start_alone_at(port: u16, master: u16, more: &str) -> Self {
        Self::start_on([port], ServerKind::Redis70, master, &Passwords::default(), more)
    }

    /// Makes the Sentinel report `master` as the master, whatever its real role is.
    pub fn report_as_master(&self, master: &RedisServer) {
        let mut wire = self.wire();
        wire.send(
            format!(
                "SENTINEL REMOVE {MASTER_NAME}\r\nSENTINEL MONITOR {MASTER_NAME} 127.0.0.1 {} 2\r\n",
                master.port()
            )
            .as_bytes(),
        );
        assert_eq!(wire.frames(2), b"+OK\r\n+OK\r\n");
    }

    fn start(kind: ServerKind, master: u16, passwords: &Passwords, more: &str) -> Self {
        Self::start_on(std::iter::repeat_with(free_port).take(20), kind, master, passwords, more)
    }

    fn start_on(
        ports: impl IntoIterator<Item = u16>,
        kind: ServerKind,
        master: u16,
        passwords: &Passwords,
        more: &str,
    ) -> Self {
        let folder = tempfile::Builder::new().prefix("lockgate-test-").tempdir().unwrap();
        for port in ports {
            let mut config = format!(
                "port {port}\nbind 127.0.0.1\ndir {}\nsentinel monitor {MASTER_NAME} 127.0.0.1 {master} 2\n\
                 sentinel down-after-milliseconds {MASTER_NAME} {DOWN_AFTER_MS}\nsentinel failover-timeout {MASTER_NAME} 3000\n\
                 sentinel parallel-syncs {MASTER_NAME} 2\n{more}",
                folder.path().display()
            );
            if let Some(password) = &passwords.servers {
                config += &format!("sentinel auth-pass {MASTER_NAME} {password}\n");
            }
            if let Some(password) = &passwords.sentinels {
                config += &format!("requirepass {password}\nsentinel sentinel-pass {password}\n");
            }
            std::fs::write(folder.path().join("sentinel.conf"), config).unwrap();
            if let Some(child) = launch(kind, folder.path(), port) {
                return Sentinel { child, kind, port, password: passwords.sentinels.clone(), folder };
            }
        }
        panic!("no Sentinel would start; its log:\n{}", std::fs::read_to_string(folder.path().join("log")).unwrap());
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn wire(&self) -> Wire {
        let mut wire = Wire::connect(([127, 0, 0, 1], self.port).into());
        if let Some(password) = &self.password {
            assert_eq!(wire.call(&["AUTH", password]), b"+OK\r\n");
        }
        wire
    }

    /// Returns a field of the `SENTINEL MASTER` reply, or an empty string.
    pub fn field(&self, name: &str) -> String {
        let reply = self.wire().call(&["SENTINEL", "MASTER", MASTER_NAME]);
        let text = String::from_utf8_lossy(&reply).into_owned();
        let args: Vec<&str> = text.split("\r\n").filter(|line| !line.starts_with(['*', '$'])).collect();
        let at = args.iter().step_by(2).position(|arg| *arg == name);
        at.and_then(|at| args.get(2 * at + 1)).unwrap_or(&"").to_string()
    }

    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Kills the Sentinel and starts it again with its saved state.
    pub fn restart(&mut self) {
        self.kill();
        self.child = eventually("the Sentinel starts again", || launch(self.kind, self.folder.path(), self.port));
    }
}

impl Drop for Sentinel {
    fn drop(&mut self) {
        self.kill();
    }
}

fn launch(kind: ServerKind, folder: &std::path::Path, port: u16) -> Option<Child> {
    let log = File::create(folder.join("log")).unwrap();
    let mut child = Command::new(kind.program())
        .arg(folder.join("sentinel.conf"))
        .arg("--sentinel")
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap();
    let up = poll_until(Duration::from_secs(10), || {
        if child.try_wait().unwrap().is_some() {
            return Some(false);
        }
        Wire::try_connect(([127, 0, 0, 1], port).into()).map(|_| true)
    });
    if up == Some(true) {
        return Some(child);
    }
    let _ = child.kill();
    let _ = child.wait();
    None
}

/// The passwords that the servers and the Sentinels require.
#[derive(Default)]
pub struct Passwords {
    pub servers: Option<String>,
    pub sentinels: Option<String>,
}

/// A master, two replicas and three Sentinels. The first server is the initial master.
pub struct SentinelDeployment {
    pub servers: Vec<RedisServer>,
    pub sentinels: Vec<Sentinel>,
    passwords: Passwords,
}

impl SentinelDeployment {
    /// Only the first replica can be promoted. On a busy machine the Sentinels may otherwise fail over twice, which loses writes.
    pub fn start(kind: ServerKind) -> Self {
        Self::start_with(kind, Passwords::default())
    }

    pub fn start_with(kind: ServerKind, passwords: Passwords) -> Self {
        Self::with_priorities(kind, passwords, ["0", "100", "0"])
    }

    /// Every server can be promoted.
    pub fn for_many_failovers(kind: ServerKind) -> Self {
        Self::with_priorities(kind, Passwords::default(), ["100"; 3])
    }

    fn with_priorities(kind: ServerKind, passwords: Passwords, priorities: [&str; 3]) -> Self {
        let mut common = vec!["--repl-diskless-sync-delay", "0", "--repl-ping-replica-period", "1"];
        if let Some(password) = &passwords.servers {
            common.extend(["--requirepass", password, "--masterauth", password]);
        }
        let master = RedisServer::start_with(kind, &[&common[..], &["--replica-priority", priorities[0]]].concat());
        let of_master = format!("127.0.0.1 {}", master.port());
        let servers: Vec<RedisServer> = std::iter::once(master)
            .chain(priorities[1..].iter().map(|priority| {
                let mut args = common.clone();
                args.extend(["--replicaof", &of_master, "--replica-priority", priority]);
                RedisServer::start_with(kind, &args)
            }))
            .collect();
        for replica in &servers[1..] {
            eventually("a replica follows the master", || {
                let info = replica.side_wire().call(&["INFO", "replication"]);
                String::from_utf8_lossy(&info).contains("master_link_status:up").then_some(())
            });
        }
        let port = servers[0].port();
        let sentinels: Vec<Sentinel> = (0..3).map(|_| Sentinel::start(kind, port, &passwords, "")).collect();
        for sentinel in &sentinels {
            // Shorten the timers. By default, a clock jump or a 2 s stall puts a Sentinel into TILT mode for 30 s.
            // The others undo a promotion after four publish periods, and the Sentinel that made it can take a second to announce it.
            for (option, ms) in [("info-period", "200"), ("publish-period", "500"), ("tilt-period", "1000")] {
                sentinel.wire().call(&["SENTINEL", "DEBUG", option, ms]);
            }
            eventually("a Sentinel knows everybody", || {
                (sentinel.field("num-slaves") == "2" && sentinel.field("num-other-sentinels") == "2").then_some(())
            });
        }
        SentinelDeployment { servers, sentinels, passwords }
    }

    /// Returns the upstream URL for Lockgate.
    pub fn url(&self) -> String {
        let addresses: Vec<String> =
            self.sentinels.iter().map(|sentinel| format!("127.0.0.1:{}", sentinel.port())).collect();
        self.url_of(&addresses.join(","))
    }

    pub fn url_of(&self, addresses: &str) -> String {
        let servers = self.passwords.servers.as_ref().map(|password| format!(":{password}@")).unwrap_or_default();
        let sentinels = self
            .passwords
            .sentinels
            .as_ref()
            .map(|password| format!("?sentinel_password={password}"))
            .unwrap_or_default();
        format!("redis-sentinel://{servers}{addresses}/{MASTER_NAME}{sentinels}")
    }

    /// Returns the index of the server that a majority of the Sentinels report as the master.
    pub fn master(&self) -> Option<usize> {
        let output: Vec<u16> = self.sentinels.iter().filter_map(|sentinel| sentinel.try_master()).collect();
        self.servers.iter().position(|server| 2 * output.iter().filter(|port| **port == server.port()).count() > 3)
    }

    /// Waits until a server other than `before` reports the master role, and returns its index.
    #[track_caller]
    pub fn await_new_master(&self, before: usize) -> usize {
        let promoted = poll_until(super::wait::TIMEOUT, || {
            (0..self.servers.len()).filter(|at| *at != before).find(|at| self.is_promoted(*at))
        });
        promoted.unwrap_or_else(|| {
            let logs = self
                .sentinels
                .iter()
                .map(|sentinel| std::fs::read_to_string(sentinel.folder.path().join("log")).unwrap());
            panic!("no other server was promoted; the Sentinels wrote:\n{}", logs.collect::<Vec<_>>().join("\n"))
        })
    }

    /// Returns true if server `at` reports the master role. A server closes its connections when its role changes, so this retries once.
    pub fn is_promoted(&self, at: usize) -> bool {
        let ask = || {
            let mut wire = Wire::try_connect_unix(&self.servers[at].socket())?;
            if let Some(password) = &self.passwords.servers {
                wire.ask(&["AUTH", password]);
                wire.try_frame(super::wait::TIMEOUT).ok()?;
            }
            wire.ask(&["ROLE"]);
            wire.try_frame(super::wait::TIMEOUT).ok()
        };
        let role = ask().or_else(ask);
        role.is_some_and(|role| role.windows(6).any(|arg| arg == b"master"))
    }

    /// Requests a manual failover from the first Sentinel, and returns the new master's index once there is one. Call it repeatedly: the
    /// Sentinel aborts the failover if a server stalls.
    pub fn try_planned_failover(&self) -> Option<usize> {
        let first = &self.sentinels[0];
        if first.try_master() == Some(self.servers[0].port()) {
            let reply = first.wire().call(&["SENTINEL", "FAILOVER", MASTER_NAME]);
            let known = [b"+OK".as_slice(), b"-INPROG", b"-NOGOODSLAVE"].iter().any(|begin| reply.starts_with(begin));
            assert!(known, "{}", String::from_utf8_lossy(&reply));
        }
        self.master().filter(|at| *at != 0)
    }
}

impl Sentinel {
    fn try_master(&self) -> Option<u16> {
        let mut wire = Wire::try_connect(([127, 0, 0, 1], self.port).into())?;
        if let Some(password) = &self.password {
            wire.call(&["AUTH", password]);
        }
        let reply = wire.call(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER_NAME]);
        String::from_utf8_lossy(&reply).split("\r\n").nth(4)?.parse().ok()
    }
}
