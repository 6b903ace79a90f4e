//! Detects peers that vanish while data is in flight. TCP keepalive only works on an idle connection; otherwise the kernel retransmits for
//! about 15 minutes. TCP_USER_TIMEOUT would shorten that, but would also disconnect a live client that does not read. This module therefore
//! reads the acknowledgement state from the kernel and decides itself.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use nix::libc;
use nix::sys::socket::getsockopt;
use tokio::time::Instant;

use super::socket::{TcpWriter, UnackedData, Writer};
use lockgate_telemetry::panic_guard::spawn_restart_on_panic;

#[derive(Clone, Copy, Debug)]
struct TcpInfo;

#[allow(unsafe_code, reason = "the macro writes the one call of getsockopt, with the type that belongs to it")]
mod option {
    use super::TcpInfo;
    use nix::libc;
    nix::getsockopt_impl!(
        TcpInfo,
        libc::IPPROTO_TCP,
        libc::TCP_INFO,
        libc::tcp_info,
        nix::sys::socket::sockopt::GetStruct<libc::tcp_info>
    );
}

/// Minimum unanswered retransmissions or probes before a peer counts as dead.
const DEAD_PEER_RETRANSMITS_MIN: u32 = 2;
/// Tolerance when comparing two kernel timestamps, in ms.
const KERNEL_TICK_MS: u32 = 10;
const PEER_CHECKS_PER_TIMEOUT: u32 = 4;
const PEER_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub struct DeadPeerMonitor {
    writers: RefCell<Vec<Weak<TcpWriter>>>,
    silence_timeout: Duration,
}

impl DeadPeerMonitor {
    /// Starts a monitor that closes a connection if its peer acknowledges no sent data for `silence_timeout`. Zero disables the monitor.
    /// Must run within a `LocalSet`.
    pub fn new(silence_timeout: Duration) -> Rc<DeadPeerMonitor> {
        let peers = Rc::new(DeadPeerMonitor { writers: RefCell::default(), silence_timeout });
        if !silence_timeout.is_zero() {
            let weak = Rc::downgrade(&peers);
            let pause = (silence_timeout / PEER_CHECKS_PER_TIMEOUT).max(PEER_CHECK_INTERVAL_MIN);
            spawn_restart_on_panic("detecting dead peers", async move || {
                loop {
                    tokio::time::sleep(pause).await;
                    let Some(peers) = weak.upgrade() else { return };
                    peers.close_dead_peers(Instant::now());
                }
            });
        }
        peers
    }

    /// Monitors the peer of `writer` until the writer is dropped.
    pub fn add_connection(&self, writer: &Writer) {
        let (Writer::Tcp(writer) | Writer::Tls(writer, _)) = writer else { return };
        let mut writers = self.writers.borrow_mut();
        if writers.len() == writers.capacity() {
            writers.retain(|writer| writer.strong_count() > 0);
        }
        writers.push(Rc::downgrade(writer));
    }

    /// Stops monitoring all connections and returns them.
    pub(crate) fn take_connections(&self) -> Vec<Weak<TcpWriter>> {
        self.writers.take()
    }

    /// Like [`Self::take_connections`], but keeps those that are known to lead to the server's run with this number.
    pub(crate) fn take_connections_except_to_run(&self, number: u64) -> Vec<Weak<TcpWriter>> {
        let is_other = |writer: &mut Weak<TcpWriter>| writer.upgrade().is_none_or(|tcp| tcp.server_run.get() != number);
        self.writers.borrow_mut().extract_if(.., is_other).collect()
    }

    fn close_dead_peers(&self, now: Instant) {
        // Subtract one check interval, so that a dead peer is detected at the timeout and not up to an interval later.
        let limit = self.silence_timeout - self.silence_timeout / PEER_CHECKS_PER_TIMEOUT;
        let mut writers = self.writers.borrow_mut();
        writers.retain(|writer| {
            let Some(writer) = writer.upgrade() else { return false };
            if check_peer_dead(&writer, now, limit) {
                tracing::info!(?limit, "a peer has stopped acknowledging data; closing its connection");
                writer.shut_down();
                return false;
            }
            true
        });
        if writers.capacity() > 64 && writers.len() < writers.capacity() / 4 {
            writers.shrink_to_fit();
        }
    }
}

/// Updates the writer's acknowledgement state. Returns `true` if data has been in flight for `limit` without any acknowledgement.
fn check_peer_dead(writer: &TcpWriter, now: Instant, limit: Duration) -> bool {
    if writer.is_fully_acked.get() {
        return false;
    }
    let Ok(info) = getsockopt(writer, TcpInfo) else { return false };
    if info.tcpi_unacked == 0 && info.tcpi_probes == 0 && info.tcpi_notsent_bytes == 0 {
        writer.is_fully_acked.set(true);
        writer.unacked.set(None);
        return false;
    }
    let is_unanswered = is_awaiting_tcp_ack(&info);
    let since_last_ack = Duration::from_millis(info.tcpi_last_ack_recv.into());
    match writer.unacked.get() {
        Some(UnackedData { since, retransmit_counts: repeats })
            if is_unanswered && since_last_ack >= now.saturating_duration_since(since) =>
        {
            // Require several unanswered retries: a live peer's kernel may skip one, because it rate-limits zero-window replies.
            let [sent, tried] = retransmit_counts(&info);
            let retries = sent.saturating_sub(repeats[0]).max(tried.saturating_sub(repeats[1]));
            let retries = retries.max(info.tcpi_probes.into());
            now >= since + limit && retries >= DEAD_PEER_RETRANSMITS_MIN
        }
        _ => {
            let unanswered = UnackedData { since: now, retransmit_counts: retransmit_counts(&info) };
            writer.unacked.set(is_unanswered.then_some(unanswered));
            false
        }
    }
}

/// Whether data or a probe was sent after the peer's last acknowledgement. Unacknowledged data alone proves nothing: a live peer that does
/// not read leaves data unacknowledged, but still answers each probe, even minutes apart.
fn is_awaiting_tcp_ack(info: &libc::tcp_info) -> bool {
    let was_sent_since = info.tcpi_last_data_sent.saturating_add(KERNEL_TICK_MS) < info.tcpi_last_ack_recv;
    info.tcpi_probes > 0 || (info.tcpi_unacked > 0 && was_sent_since)
}

/// The counts of retransmitted segments and of retransmission timeouts. If the local network is down, only the timeouts increase.
fn retransmit_counts(info: &libc::tcp_info) -> [u32; 2] {
    [info.tcpi_total_retrans, info.tcpi_retransmits.into()]
}
