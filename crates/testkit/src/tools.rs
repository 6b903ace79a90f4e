//! Helpers for build paths, process memory and signals.

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use std::path::PathBuf;

/// Returns the output directory of the cargo profile that built the running test.
fn profile_dir() -> PathBuf {
    std::env::current_exe().unwrap().ancestors().nth(2).unwrap().to_owned()
}

/// Returns cargo's target directory, where the test setup also installs servers and client packages.
pub fn target_dir() -> PathBuf {
    profile_dir().parent().unwrap().to_owned()
}

/// Returns the binary under test: `LOCKGATE_BINARY`, or the one that was built with the tests.
pub fn binary() -> PathBuf {
    std::env::var_os("LOCKGATE_BINARY").map_or_else(|| profile_dir().join("lockgate"), PathBuf::from)
}

/// Returns the root directory of the repository.
pub fn source_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}

/// Returns a process's current resident set size.
pub fn resident_bytes(pid: u32) -> u64 {
    proc_status_kib(pid, "VmRSS:") * 1024
}

/// Returns a process's peak resident set size.
pub fn peak_resident_bytes(pid: u32) -> u64 {
    proc_status_kib(pid, "VmHWM:") * 1024
}

fn proc_status_kib(pid: u32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process lives");
    let line = status.lines().find(|line| line.starts_with(field)).expect("the field is there");
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Sends `signal` to a process. `SIGSTOP` takes effect asynchronously, so in that case this waits until all threads have stopped.
pub fn signal(pid: u32, signal: Signal) {
    nix::sys::signal::kill(Pid::from_raw(pid.cast_signed()), signal).expect("the process lives");
    if signal == Signal::SIGSTOP {
        super::eventually("the process has stopped", || is_stopped(pid).then_some(()));
    }
}

fn is_stopped(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    states.all(|stat| stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['T', 'Z'])))
}
