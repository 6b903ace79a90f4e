//! The addresses and IDs of the simulated servers. No socket is opened for them.

use lockgate_config::url::Address;

/// Identifies a server, and with it an address.
pub type ServerIndex = usize;

/// The server of the runs with one address. Those of a Sentinel or cluster deployment follow it.
pub const SINGLE_SERVER: ServerIndex = 0;
pub const SERVERS_MAX: usize = 8;
pub const HOST: &str = "127.0.0.1";
const FIRST_PORT: usize = 6379;

pub fn port_of(server: ServerIndex) -> usize {
    FIRST_PORT + server
}

/// `host:port`
pub fn address_of(server: ServerIndex) -> String {
    format!("{HOST}:{}", port_of(server))
}

pub fn server_at(address: &Address) -> ServerIndex {
    let Address::Tcp { port, .. } = address else { panic!("no simulated server is at {address}") };
    usize::from(*port) - FIRST_PORT
}

/// The ID of a cluster node or a Sentinel, which stays across restarts.
pub fn id_of(server: ServerIndex) -> String {
    server.to_string().repeat(40)
}
