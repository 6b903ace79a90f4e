//! Small looks at the machine: where things were built, how much memory a process holds.

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use std::path::PathBuf;

/// The folder of the cargo profile that the running test was built with.
fn profile_dir() -> PathBuf {
    std::env::current_exe().unwrap().ancestors().nth(2).unwrap().to_owned()
}

/// The folder that cargo builds into, where the set-up puts servers and client packages.
pub fn target_dir() -> PathBuf {
    profile_dir().parent().unwrap().to_owned()
}

/// The program under test: `LOCKGATE_BINARY`, or the one that was built with the tests.
pub fn binary() -> PathBuf {
    std::env::var_os("LOCKGATE_BINARY").map_or_else(|| profile_dir().join("lockgate"), PathBuf::from)
}

/// The top folder of the repository.
pub fn source_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}

/// The memory of a process that is in RAM at this moment, in bytes.
pub fn resident_bytes(pid: u32) -> u64 {
    proc_status_kib(pid, "VmRSS:") * 1024
}

/// The most memory a process ever had in RAM, in bytes.
pub fn peak_resident_bytes(pid: u32) -> u64 {
    proc_status_kib(pid, "VmHWM:") * 1024
}

fn proc_status_kib(pid: u32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process lives");
    let line = status.lines().find(|line| line.starts_with(field)).expect("the field is there");
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// After `SIGSTOP` it waits for the effect: the other threads of a process run on until one of them has taken the signal.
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
