//! A whole Lockgate with a server of its own, which is told anything.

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

/// An answer takes less, and many requests have none.
const PATIENCE: Duration = Duration::from_millis(20);
/// Who has lived through the last bytes answers within this.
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

/// Whether Lockgate lives: what `question` is answered with. Where the connection ends at once, an earlier one may have said so, who may kill
/// clients as anybody may; the next one is answered.
fn lives(address: SocketAddr, question: &[u8]) -> Vec<u8> {
    let until = Instant::now() + LIVES_WITHIN;
    loop {
        let answer = tell(address, question, LIVES_WITHIN);
        if !answer.is_empty() || Instant::now() > until {
            return answer;
        }
    }
}

/// Sends `data`, and returns the beginning of what comes back.
fn tell(address: SocketAddr, data: &[u8], patience: Duration) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(patience)).expect("a patience");
    // It may have hung up before the end, which is its right.
    let _ = stream.write_all(data);
    let mut answer = vec![0; 4096];
    let came = stream.read(&mut answer).unwrap_or(0);
    answer.truncate(came);
    answer
}

/// The admin server, which answers in HTTP or hangs up, and lives.
pub fn http(data: &[u8]) {
    let address = LIVE.admin.address();
    let answer = tell(address, data, PATIENCE);
    assert!(answer.is_empty() || answer.starts_with(b"HTTP/1."), "{}", answer.escape_ascii());
    let alive = lives(address, b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n");
    assert!(alive.starts_with(b"HTTP/1.1 200"), "{}", alive.escape_ascii());
}

/// What clients say. Lockgate answers another one all the same.
pub fn sessions(data: &[u8]) {
    tell(LIVE.clients, data, PATIENCE);
    let alive = lives(LIVE.clients, b"LOCK.HELP\r\n");
    assert!(alive.starts_with(b"*"), "{}", alive.escape_ascii());
}
