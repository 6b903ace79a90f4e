//! Imitations of managed services: a real server behind a relay that applies the service's documented restrictions.

mod filter;
mod profiles;

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use self::filter::ProfileFilter;
pub use self::profiles::{Profile, Topology};
use crate::relay::Relay;
use crate::server::free_port;
use crate::{Cluster, Lockgate, RedisServer, ServerKind, Wire, eventually, tools};

enum Backend {
    Imitation(Relay, RedisServer),
    Kvrocks { child: Child, addr: SocketAddr, _folder: tempfile::TempDir },
}

pub struct ManagedService {
    pub profile: Profile,
    backend: Backend,
}

impl ManagedService {
    pub fn start(profile: Profile) -> Self {
        let server = match profile.topology {
            Topology::Kvrocks => return ManagedService { profile, backend: start_kvrocks() },
            Topology::Cluster => {
                Cluster::with(ServerKind::Redis70, 1, false, &["--cluster-announce-ip", "127.0.0.1"]).servers.remove(0)
            }
            _ => RedisServer::start(),
        };
        let service = ManagedService {
            profile,
            backend: Backend::Imitation(
                Relay::with_filter(&[server.addr()], move || ProfileFilter::new(profile)),
                server,
            ),
        };
        service.configure_server();
        service
    }

    fn configure_server(&self) {
        let Backend::Imitation(relay, server) = &self.backend else { return };
        let mut wire = server.side_wire();
        assert_eq!(wire.run(&format!("ACL SETUSER default on {}", self.profile.acl_rules)).text(), "OK");
        if self.profile.topology == Topology::Cluster {
            let port = relay.addr().port();
            assert_eq!(wire.run(&format!("CONFIG SET cluster-announce-port {port}")).text(), "OK");
            eventually("the relay is announced", || {
                wire.run("CLUSTER NODES").text().contains(&format!(":{port}@")).then_some(())
            });
        }
    }

    /// The server behind the relay; `None` for Kvrocks.
    pub fn server(&self) -> Option<&RedisServer> {
        if let Backend::Imitation(_, server) = &self.backend { Some(server) } else { None }
    }

    /// Replaces the server by an empty one, as after the loss of a node without a replica.
    pub fn restart_empty(&mut self) {
        let Backend::Imitation(_, server) = &mut self.backend else { panic!("only an imitation can be restarted") };
        server.restart_empty();
        self.configure_server();
    }

    pub fn addr(&self) -> SocketAddr {
        match &self.backend {
            Backend::Imitation(relay, _) => relay.addr(),
            Backend::Kvrocks { addr, .. } => *addr,
        }
    }

    pub fn url(&self) -> String {
        let scheme = if self.profile.topology == Topology::Cluster { "redis-cluster" } else { "redis" };
        format!("{scheme}://{}", self.addr())
    }

    /// Opens a connection that bypasses Lockgate.
    pub fn wire(&self) -> Wire {
        Wire::connect(self.addr())
    }

    /// Starts a node with an admin server.
    pub fn lockgate(&self, config: &str) -> Lockgate {
        Lockgate::serve(&["--upstream", &self.url(), "--admin", "127.0.0.1:0"], Some(config))
    }

    /// Starts two nodes, and waits until they know each other.
    pub fn two_nodes(&self, config: &str) -> [Lockgate; 2] {
        let nodes = [self.lockgate(config), self.lockgate(config)];
        nodes.iter().for_each(|node| _ = node.await_log("discovered another node"));
        nodes
    }
}

impl Drop for ManagedService {
    fn drop(&mut self) {
        if let Backend::Kvrocks { child, .. } = &mut self.backend {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

fn start_kvrocks() -> Backend {
    let folder = tempfile::tempdir().unwrap();
    let addr = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut command = Command::new(tools::target_dir().join("test-servers/kvrocks"));
    command.args(["--bind", "127.0.0.1", "--port", &addr.port().to_string(), "--dir"]).arg(folder.path());
    let child = command.stdout(Stdio::null()).spawn().expect("run tests/setup/fetch-servers.sh --long first");
    eventually("Kvrocks answers", || Wire::try_connect(addr).map(|mut wire| wire.run("PING")));
    Backend::Kvrocks { child, addr, _folder: folder }
}
