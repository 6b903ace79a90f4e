//! Fuzz targets that send arbitrary bytes to a running Lockgate with an embedded server.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use lockgate::admin::{self, AdminServer};
use lockgate_config::{CliFlags, ConfigSources, LiveConfig, load};
use lockgate_proxy as proxy;
use lockgate_proxy::{ProcessInheritance, RunningProxy};
use lockgate_upstream::embedded::{self, EmbeddedOptions, EmbeddedUpstream};
use lockgate_upstream::topology::MasterSource;

/// The read timeout for fuzzed requests. It is short because many of them get no reply.
const READ_TIMEOUT: Duration = Duration::from_millis(20);
/// The timeout of the liveness check that follows each input.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);

struct RunningNode {
    clients: SocketAddr,
    admin: AdminServer,
    _running: RunningProxy,
    _server: EmbeddedUpstream,
    _folder: tempfile::TempDir,
}

static NODE: LazyLock<RunningNode> = LazyLock::new(|| {
    let folder = tempfile::tempdir().expect("a folder");
    let flags =
        CliFlags { listen: Some("127.0.0.1:0".into()), admin: Some("127.0.0.1:0".into()), ..CliFlags::default() };
    let config = load(&ConfigSources { flags, ..ConfigSources::default() }).expect("a configuration").config;
    let options =
        EmbeddedOptions { data_dir: Some(folder.path().join("data")), connections_max: 1000, syncs_each_write: false };
    let server = embedded::start(&options).expect("a redis-server");
    let live = Arc::new(LiveConfig::new(config.clone()));
    let config = Arc::new(config);
    let master_source = MasterSource::Single(server.endpoint());
    let running =
        proxy::start_proxy(config.clone(), live, master_source, &mut ProcessInheritance::default()).expect("Lockgate");
    let address = config.admin.as_ref().expect("an admin server");
    let admin = admin::start_admin_server(address, None, &config, running.handle()).expect("an admin server");
    let clients = running.address().parse().expect("an address");
    RunningNode { clients, admin, _running: running, _server: server, _folder: folder }
});

/// Sends a liveness probe and returns the reply. Retries if the connection is closed first, because fuzzed input may have run `CLIENT
/// KILL`.
fn probe_liveness(address: SocketAddr, request: &[u8]) -> Vec<u8> {
    let until = Instant::now() + LIVENESS_TIMEOUT;
    loop {
        let reply = send(address, request, LIVENESS_TIMEOUT);
        if !reply.is_empty() || Instant::now() > until {
            return reply;
        }
    }
}

/// Sends `data` on a new connection, and returns the start of the reply.
fn send(address: SocketAddr, data: &[u8], timeout: Duration) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(timeout)).expect("a patience");
    // The server may close the connection before it has read everything.
    let _ = stream.write_all(data);
    let mut reply = vec![0; 4096];
    let received = stream.read(&mut reply).unwrap_or(0);
    reply.truncate(received);
    reply
}

/// Checks that the admin server answers in HTTP or closes the connection, and stays healthy.
pub fn http(data: &[u8]) {
    let address = NODE.admin.address();
    let reply = send(address, data, READ_TIMEOUT);
    assert!(reply.is_empty() || reply.starts_with(b"HTTP/1."), "{}", reply.escape_ascii());
    let alive = probe_liveness(address, b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n");
    assert!(alive.starts_with(b"HTTP/1.1 200"), "{}", alive.escape_ascii());
}

/// Checks that Lockgate still serves other clients after one has sent `data`.
pub fn sessions(data: &[u8]) {
    send(NODE.clients, data, READ_TIMEOUT);
    let alive = probe_liveness(NODE.clients, b"LOCK.HELP\r\n");
    assert!(alive.starts_with(b"*"), "{}", alive.escape_ascii());
}
