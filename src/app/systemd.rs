//! Service state notifications for systemd (`Type=notify`). Nothing is sent unless `NOTIFY_SOCKET` is set.
//! The `sd-notify` crate is not used, because it cannot send to an abstract socket (`@name`).

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Reports that clients can connect. Includes `MAINPID`, because a take-over changes the service's main process.
pub(super) fn notify_ready() {
    send_systemd_state(&format!("READY=1\nMAINPID={}", std::process::id()));
}

pub(super) fn notify_stopping() {
    send_systemd_state("STOPPING=1");
}

fn send_systemd_state(state: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else { return };
    let address = match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(&name),
    };
    let sent = address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address));
    if let Err(error) = sent {
        tracing::warn!(%error, "could not notify systemd; check NOTIFY_SOCKET");
    }
}
