//! The two sides of a comparison: a plain server, and one of the same kind behind Lockgate.

use std::net::SocketAddr;
use std::net::TcpStream;
use std::time::Duration;

use super::connection::{Control, NoAnswer, field};
use lockgate_testkit::wire::Wire;
use lockgate_testkit::{Lockgate, PATIENCE, RedisServer, ServerKind, within};

/// The credentials of the control connection and, below, of Lockgate's own upstream user.
const BOSS: (&str, &str) = ("boss", "boss-password");
const GATE: (&str, &str) = ("gate", "gate-password");

/// One worker and one shared link, so that links are reused as often as possible.
const CONFIG: &str = "workers = 1\n[links]\nshared = 1\n";

/// How many `PING`s through Lockgate ensure that a command without a reply has taken effect upstream. Each is a full round trip behind all
/// earlier commands, and no command needs more than this.
const FENCES: usize = 12;

pub struct Side {
    /// Lockgate and the control connection through it. Dropped before the server.
    gate: Option<(Control, Lockgate)>,
    pub server: RedisServer,
    pub control: Control,
}

impl Side {
    pub fn direct(kind: ServerKind) -> Self {
        let server = RedisServer::start_with(kind, &["--hz", "500", "--unixsocketperm", "700"]);
        let mut boss = server.wire();
        for (name, password) in [BOSS, GATE] {
            let reply =
                boss.call(&["ACL", "SETUSER", name, "reset", "on", &format!(">{password}"), "~*", "&*", "+@all"]);
            assert_eq!(reply, b"+OK\r\n");
        }
        // Disable reply buffer resizing, which is timer-driven: a server closes an unauthenticated client whose replies overflow the
        // buffer.
        assert_eq!(boss.call(&["DEBUG", "REPLYBUFFER", "RESIZING", "0"]), b"+OK\r\n");
        raise_ids(server.addr());
        let control = Control::new(server.addr(), BOSS);
        Self { gate: None, server, control }
    }

    pub fn through(kind: ServerKind) -> Self {
        let mut side = Self::direct(kind);
        side.begin_lockgate();
        side
    }

    pub fn is_direct(&self) -> bool {
        self.gate.is_none()
    }

    /// Starts a fresh Lockgate, replacing the current one.
    pub fn begin_lockgate(&mut self) {
        self.gate = None;
        let url = format!("redis://{}:{}@{}", GATE.0, GATE.1, self.server.addr());
        let lockgate = Lockgate::serve(&["--upstream", &url], Some(CONFIG));
        raise_ids(lockgate.addr());
        self.gate = Some((Control::new(lockgate.addr(), BOSS), lockgate));
    }

    /// Returns Lockgate's log output.
    pub fn wrote(&self) -> String {
        self.gate.as_ref().map(|(_, lockgate)| lockgate.wrote()).unwrap_or_default()
    }

    /// Returns the address that sessions connect to.
    pub fn addr(&self) -> SocketAddr {
        self.gate.as_ref().map_or(self.server.addr(), |(_, lockgate)| lockgate.addr())
    }

    /// Returns the control connection on the sessions' address: through Lockgate, if this side has one.
    pub fn onlooker(&mut self) -> &mut Control {
        match &mut self.gate {
            Some((control, _)) => control,
            None => &mut self.control,
        }
    }

    /// Returns the client ID of the connection with this local address.
    pub fn id_of(&mut self, local: &str) -> Result<i64, NoAnswer> {
        for _ in 0..100 {
            let clients = self.onlooker().clients()?;
            let line = clients.iter().find(|line| field(line, "addr") == Some(local));
            if let Some(id) = line.and_then(|line| field(line, "id")?.parse().ok()) {
                return Ok(id);
            }
        }
        Err(NoAnswer(format!("CLIENT LIST does not tell of {local}")))
    }

    /// Waits until all commands sent so far have run upstream.
    pub fn fence(&mut self, is_silent: bool) -> Result<(), NoAnswer> {
        if let Some((control, _)) = &mut self.gate {
            for _ in 0..if is_silent { FENCES } else { 1 } {
                control.call(&["PING"])?;
            }
        }
        // Send two, because the first may be answered in the same event loop iteration as the preceding commands.
        for _ in 0..2 {
            self.control.call(&["PING"])?;
        }
        Ok(())
    }

    /// Waits until only the control connection is left. On timeout, returns the clients that are still listed.
    pub fn is_left(&mut self) -> Result<Vec<String>, NoAnswer> {
        let mut left = Vec::new();
        let patience = Duration::from_secs(5);
        // Unpause on every poll, because a paused command may itself be a pause.
        let outcome = within(patience, || {
            match self.onlooker().call(&["CLIENT", "UNPAUSE"]).and_then(|_| self.onlooker().clients()) {
                Ok(clients) if clients.len() <= 1 => Some(Ok(())),
                Ok(clients) => {
                    left = clients;
                    None
                }
                Err(error) => Some(Err(error)),
            }
        });
        match outcome {
            Some(Ok(())) => Ok(Vec::new()),
            Some(Err(error)) => Err(error),
            None => Ok(left),
        }
    }

    /// Restores the server's initial state and deletes `users`.
    pub fn reset(&mut self, users: &[&str]) -> Result<(), NoAnswer> {
        for line in [
            "CLIENT UNPAUSE",
            "CONFIG SET requirepass \"\"",
            "ACL SETUSER default reset on nopass ~* &* +@all",
            "FLUSHALL",
            "FUNCTION FLUSH",
        ] {
            self.control.run(line);
        }
        for user in users {
            self.control.call(&["ACL", "DELUSER", user])?;
        }
        self.fence(true)
    }
}

/// Opens throwaway connections, so that client IDs exceed any count in a conversation.
fn raise_ids(addr: SocketAddr) {
    for _ in 0..super::mask::SMALLEST_ID {
        drop(TcpStream::connect_timeout(&addr, PATIENCE).expect("it listens"));
    }
    // A reply on a further connection shows that all earlier ones were accepted.
    let mut wire = Wire::connect(addr);
    wire.call(&["PING"]);
}
