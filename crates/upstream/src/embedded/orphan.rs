//! Finds an embedded server that outlived the Lockgate process that started it, and checks whether that server responds.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nix::unistd::Pid;

use super::program::SERVER_PROGRAM_NAMES;

const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// The Redis processes whose working directory is `folder`. Redis changes into its data folder, so the directory identifies the embedded
/// server. A saved process ID would not, because IDs are reused.
pub(super) fn server_pids_in_folder(folder: &Path) -> Vec<Pid> {
    let Ok(processes) = std::fs::read_dir("/proc") else { return Vec::new() };
    let ids = processes.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw);
    ids.filter(|pid| is_server_in_folder(*pid, folder)).collect()
}

pub(super) fn is_server_in_folder(pid: Pid, folder: &Path) -> bool {
    let process = Path::new("/proc").join(pid.to_string());
    // A zombie has no working directory, so it does not match. The name check excludes `redis-cli` and `redis-check-aof`.
    std::fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd == folder)
        && std::fs::read_to_string(process.join("comm"))
            .is_ok_and(|name| SERVER_PROGRAM_NAMES.contains(&name.trim_end()))
}

/// Whether a server answers `PING` on `socket`. An error reply (loading, busy, unable to write) also shows that the server is alive.
pub(super) fn responds_to_ping(socket: &Path) -> bool {
    matches!(ping(socket), Ok(Some(b'+' | b'-')))
}

/// Sends `PING` and returns the first byte of the reply.
fn ping(socket: &Path) -> std::io::Result<Option<u8>> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(PING_TIMEOUT))?;
    stream.set_write_timeout(Some(PING_TIMEOUT))?;
    stream.write_all(b"PING\r\n")?;
    let mut reply = [0; 64];
    let length = stream.read(&mut reply)?;
    Ok(reply[..length].first().copied())
}
