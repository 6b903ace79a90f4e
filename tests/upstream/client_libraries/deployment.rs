//! Two nodes that clients reach directly, or behind one HAProxy address with the settings of the Helm chart.

use lockgate_testkit::server::free_port;
use lockgate_testkit::{Lockgate, Wire, eventually, tools};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// A busy machine makes no node miss a recovery.
const LONG_GRACE: &str = "failover.grace = '200s'";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    Direct,
    Balancer,
}

/// What nodes are started with.
pub struct NodeSettings {
    pub binary: PathBuf,
    pub arguments: Vec<String>,
    pub config: String,
}

impl NodeSettings {
    pub fn today(url: &str) -> Self {
        let binary = std::env::var_os("LOCKGATE_BINARY").map_or_else(tools::binary, PathBuf::from);
        Self {
            binary,
            arguments: ["--upstream", url, "--fair", "*"].map(String::from).into(),
            config: LONG_GRACE.into(),
        }
    }
}

pub struct Deployment {
    pub nodes: Vec<Lockgate>,
    settings: NodeSettings,
    /// The listen and admin address of each node.
    addresses: [[SocketAddr; 2]; 2],
    balancer: Option<Balancer>,
}

impl Deployment {
    pub fn start(mut settings: NodeSettings, entry: Entry) -> Self {
        let addresses = [(); 2].map(|()| [(); 2].map(|()| free_address()));
        let balancer = (entry == Entry::Balancer).then(|| Balancer::start(&addresses));
        if let Some(balancer) = &balancer {
            settings.config += &format!("\nnodes.announce = '{}'", balancer.address);
        }
        let mut deployment = Self { nodes: Vec::new(), settings, addresses, balancer };
        deployment.nodes = (0..2).map(|number| deployment.start_node(number)).collect();
        deployment.await_nodes();
        deployment
    }

    /// The addresses that clients are configured with.
    pub fn client_addresses(&self) -> Vec<SocketAddr> {
        let listeners = || self.addresses.iter().map(|[listener, _]| *listener).collect();
        self.balancer.as_ref().map_or_else(listeners, |balancer| vec![balancer.address])
    }

    pub fn stop_node(&mut self, number: usize) {
        self.nodes[number].terminate();
        assert!(self.nodes[number].exit().success());
    }

    pub fn restart_node(&mut self, number: usize) {
        self.nodes[number] = self.start_node(number);
        self.await_nodes();
    }

    fn start_node(&self, number: usize) -> Lockgate {
        let NodeSettings { binary, arguments, config } = &self.settings;
        let [listener, admin] = self.addresses[number].map(|address| address.to_string());
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).chain(["--admin", &admin]).collect();
        Lockgate::serve_binary(binary, &listener, &arguments, Some(config), &[])
    }

    fn await_nodes(&self) {
        await_discovery(&self.nodes);
        let Some(balancer) = &self.balancer else { return };
        for node in &self.nodes {
            let local_address = format!(" laddr={} ", node.addr());
            eventually("the balancer uses the node", || {
                let mut wire = Wire::try_connect(balancer.address)?;
                wire.try_send(b"CLIENT INFO\r\n").ok()?;
                let info = wire.try_frame(lockgate_testkit::TIMEOUT).ok()?;
                String::from_utf8_lossy(&info).contains(&local_address).then_some(())
            });
        }
    }
}

pub fn await_discovery(nodes: &[Lockgate]) {
    for node in nodes {
        eventually("the nodes know one another", || {
            (node.wire().run("LOCK.NODES").items().len() == nodes.len()).then_some(())
        });
    }
}

fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port()))
}

struct Balancer {
    address: SocketAddr,
    process: Child,
    _config: tempfile::NamedTempFile,
}

impl Balancer {
    fn start(nodes: &[[SocketAddr; 2]; 2]) -> Self {
        let address = free_address();
        let mut text = format!(
            "global\n nbthread 1\n maxconn 2000\n\
             defaults\n mode tcp\n timeout connect 10s\n timeout check 10s\n timeout client 20m\n timeout server 20m\n option redispatch 1\n\
             listen lockgate\n bind {address}\n balance roundrobin\n option httpchk GET /readyz\n"
        );
        for (number, [listener, admin]) in nodes.iter().enumerate() {
            text += &format!(" server n{number} {listener} check port {} inter 250ms rise 1 fall 2\n", admin.port());
        }
        let config = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(config.path(), text).unwrap();
        let mut command = Command::new("haproxy");
        command.args(["-db", "-f"]).arg(config.path()).stdout(Stdio::null()).stderr(Stdio::null());
        Self {
            address,
            process: command.spawn().expect("scripts/setup-extra-tests.sh has installed HAProxy"),
            _config: config,
        }
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
