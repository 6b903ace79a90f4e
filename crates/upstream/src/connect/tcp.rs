//! Opens a TCP connection to a host, without waiting long for a slow name lookup or for one of several addresses.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::net::TcpStream;

/// With more names than this, all are forgotten.
const NAMES_MAX: usize = 4096;
/// How often a caller whose lookup is slow checks whether another lookup has returned.
const ANSWER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The resolver's latest answer for each name, with the time at which it was asked. Shared by all workers.
#[derive(Default)]
pub(super) struct KnownNames(Mutex<HashMap<String, (Instant, Vec<SocketAddr>)>>);

impl KnownNames {
    /// Connects to `host`. Each lookup and each address gets `patience` before something else is tried beside it.
    pub async fn connect(self: &Arc<Self>, host: &str, port: u16, patience: Duration) -> io::Result<TcpStream> {
        let addresses = match host.parse() {
            Ok(address) => vec![SocketAddr::new(address, port)],
            Err(_) => self.resolve(host, patience, look_up).await?,
        };
        let mut addresses = addresses.into_iter().map(|mut address| {
            address.set_port(port);
            address
        });
        let mut attempts = FuturesUnordered::new();
        let mut last_error = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
        loop {
            attempts.extend(addresses.next().map(TcpStream::connect));
            tokio::select! {
                biased;
                outcome = attempts.next() => match outcome {
                    Some(Ok(stream)) => return Ok(stream),
                    Some(Err(error)) => last_error = error,
                    None => return Err(last_error),
                },
                () = tokio::time::sleep(patience), if addresses.len() > 0 => {}
            }
        }
    }

    /// Looks `host` up, and falls back on the latest answer if that takes longer than `patience`. The lookup goes on in that case, so a
    /// resolver that is always slow delays a new address by only one lookup.
    async fn resolve(
        self: &Arc<Self>,
        host: &str,
        patience: Duration,
        look_up: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let this = self.clone();
        let name = host.to_owned();
        let mut lookup = tokio::task::spawn_blocking(move || {
            let asked_at = Instant::now();
            look_up(&name).map(|addresses| this.record_answer(name, asked_at, addresses))
        });
        let mut pause = patience;
        loop {
            if let Ok(outcome) = tokio::time::timeout(pause, &mut lookup).await {
                return outcome?;
            }
            if let Some((_, addresses)) = self.0.lock().get(host) {
                // This only cancels a lookup that is still waiting for a thread.
                lookup.abort();
                return Ok(addresses.clone());
            }
            pause = ANSWER_POLL_INTERVAL;
        }
    }

    /// Returns the latest answer. An earlier lookup can return after a later one, and must not lead back to a former master.
    fn record_answer(&self, name: String, asked_at: Instant, addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let mut names = self.0.lock();
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        let latest = names.entry(name).or_insert((asked_at, Vec::new()));
        if latest.0 <= asked_at {
            *latest = (asked_at, addresses);
        }
        latest.1.clone()
    }
}

fn look_up(host: &str) -> io::Result<Vec<SocketAddr>> {
    Ok((host, 0).to_socket_addrs()?.collect())
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};
    use std::sync::mpsc;

    use super::*;

    const OLD: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 1)), 0);
    const NEW: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2)), 0);
    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_lookup_that_hangs_gives_way_to_the_latest_answer() {
        let names = Arc::<KnownNames>::default();
        assert_eq!(names.resolve("redis", LONG, |_| Ok(vec![OLD])).await.unwrap(), [OLD]);
        let (_answer, answers) = mpsc::channel();
        let hanging = move |_: &str| answers.recv().map_err(io::Error::other);
        assert_eq!(names.resolve("redis", Duration::from_millis(1), hanging).await.unwrap(), [OLD]);
        assert_eq!(names.resolve("redis", LONG, |_| Ok(vec![NEW])).await.unwrap(), [NEW]);
    }

    #[test]
    fn a_late_answer_does_not_replace_a_newer_one() {
        let names = KnownNames::default();
        let now = Instant::now();
        names.record_answer("redis".into(), now + LONG, vec![NEW]);
        assert_eq!(names.record_answer("redis".into(), now, vec![OLD]), [NEW]);
    }
}
