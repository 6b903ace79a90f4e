//! Fuzz targets that send arbitrary bytes to a running Lockgate with an embedded server.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use lockgate::admin::{self, AdminServer};
use lockgate_config::{CliFlags, ConfigSources, LiveConfig, load};
use lockgate_proxy as proxy;
use lockgate_proxy::{Inheritance, RunningProxy};
use lockgate_upstream::embedded::{self, Embedded, EmbeddedOptions};
use lockgate_upstream::topology::MasterSource;

/// The read timeout for fuzzed requests. It is short because many of them get no reply.
const PATIENCE: Duration = Duration::from_millis(20);
/// The timeout of the liveness check that follows each input.
const LIVES_WITHIN: Duration = Duration::from_secs(30);

struct Live {
    clients: SocketAddr,
    admin: AdminServer,
    _running: RunningProxy,
    _server: Embedded,
    _folder: tempfile::TempDir,
}

static LIVE: LazyLock<Live> = LazyLock::new(|| {
    let folder = tempfile::tempdir().expect("a folder");
    let flags =
        CliFlags { listen: Some("127.0.0.1:0".into()), admin: Some("127.0.0.1:0".into()), ..CliFlags::default() };
    let config = load(&ConfigSources { flags, ..ConfigSources::default() }).expect("a configuration").config;
    let options = EmbeddedOptions { data_dir: Some(folder.path().join("data")), connections_max: 1000 };
    let server = embedded::start(&options).expect("a redis-server");
    let live = Arc::new(LiveConfig::new(config.clone()));
    let config = Arc::new(config);
    let authority = MasterSource::Single(server.endpoint());
    let running = proxy::start(config.clone(), live, authority, &mut Inheritance::default()).expect("Lockgate");
    let address = config.admin.as_ref().expect("an admin server");
    let admin = admin::start(address, None, None, false, running.handle()).expect("an admin server");
    let clients = running.address().parse().expect("an address");
    Live { clients, admin, _running: running, _server: server, _folder: folder }
});

/// Sends a liveness probe and returns the reply. Retries if the connection is closed first, because fuzzed input may have run `CLIENT
/// KILL`.
fn lives(address: SocketAddr, question: &[u8]) -> Vec<u8> {
    let until = Instant::now() + LIVES_WITHIN;
    loop {
        let answer = tell(address, question, LIVES_WITHIN);
        if !answer.is_empty() || Instant::now() > until {
            return answer;
        }
    }
}

/// Sends `data` on a new connection, and returns the start of the reply.
fn tell(address: SocketAddr, data: &[u8], patience: Duration) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(patience)).expect("a patience");
    // The server may close the connection before it has read everything.
    let _ = stream.write_all(data);
    let mut answer = vec![0; 4096];
    let came = stream.read(&mut answer).unwrap_or(0);
    answer.truncate(came);
    answer
}

/// Checks that the admin server answers in HTTP or closes the connection, and stays healthy.
pub fn http(data: &[u8]) {
    let address = LIVE.admin.address();
    let answer = tell(address, data, PATIENCE);
    assert!(answer.is_empty() || answer.starts_with(b"HTTP/1."), "{}", answer.escape_ascii());
    let alive = lives(address, b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n");
    assert!(alive.starts_with(b"HTTP/1.1 200"), "{}", alive.escape_ascii());
}

/// Checks that Lockgate still serves other clients after one has sent `data`.
pub fn sessions(data: &[u8]) {
    tell(LIVE.clients, data, PATIENCE);
    let alive = lives(LIVE.clients, b"LOCK.HELP\r\n");
    assert!(alive.starts_with(b"*"), "{}", alive.escape_ascii());
}
