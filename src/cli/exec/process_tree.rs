//! Finds and reaps all descendants of the command, including orphans. A shell that exits leaves its children running, and they need
//! the lock too. The calling process must be a subreaper, so that orphans become its children.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpid};
use rustix::io::Errno;
use rustix::process::{WaitId, WaitIdOptions, WaitOptions, wait, waitid};

/// The pause between two scans of `/proc` while processes are being stopped.
pub(super) const PROCESS_SCAN_INTERVAL: Duration = Duration::from_millis(50);

/// A process as listed in `/proc`. Zombies are included, because their other threads may still run.
pub(super) struct ProcessEntry {
    pub pid: Pid,
    pub parent: Pid,
    pub session: Pid,
    pub name: String,
    pub is_zombie: bool,
}

pub(super) struct ReapResult {
    /// The exit status of the given child, if it has exited.
    pub exit_status: Option<ExitStatus>,
    /// The signals that have killed the other children.
    pub fatal_signals: Vec<Signal>,
    /// Whether any child is left. For a subreaper, `false` proves that all descendants are gone, whereas a `/proc` scan can miss a fork.
    pub has_children: bool,
}

pub(super) fn send_sigkill(pid: Pid) {
    let _ = kill(pid, Signal::SIGKILL);
}

/// Reaps every child that has exited, and keeps the status of `child`.
pub(super) fn reap_exited_children(child: Pid) -> ReapResult {
    let mut exit_status = None;
    let mut fatal_signals = Vec::new();
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, exited))) if pid.as_raw_nonzero().get() == child.as_raw() => {
                exit_status = Some(ExitStatus::from_raw(exited.as_raw()))
            }
            Ok(Some((_, exited))) => {
                fatal_signals.extend(exited.terminating_signal().and_then(|number| Signal::try_from(number).ok()));
            }
            other => {
                return ReapResult { exit_status, fatal_signals, has_children: !matches!(other, Err(Errno::CHILD)) };
            }
        }
    }
}

pub(super) fn child_pids() -> Vec<Pid> {
    if waitid(WaitId::All, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_err() {
        return Vec::new();
    }
    descendant_processes(&[]).iter().filter(|process| process.parent == getpid()).map(|child| child.pid).collect()
}

/// All descendants of this process, parents first, excluding `except` and their descendants.
pub(super) fn descendant_processes(except: &[Pid]) -> Vec<ProcessEntry> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let processes = pids.filter_map(|pid| parse_proc_stat(pid, &std::fs::read(format!("/proc/{pid}/stat")).ok()?));
    descendants_of_pid(processes.filter(|process| !except.contains(&process.pid)).collect(), getpid())
}

/// Parses `/proc/PID/stat`. The process name may contain any byte, including spaces and `)`, so fields are counted from the last `)`.
fn parse_proc_stat(pid: i32, stat: &[u8]) -> Option<ProcessEntry> {
    let stat = String::from_utf8_lossy(stat);
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    let [state, parent, _group, session, ..] = fields.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    Some(ProcessEntry {
        pid: Pid::from_raw(pid),
        parent: Pid::from_raw(parent.parse().ok()?),
        session: Pid::from_raw(session.parse().ok()?),
        name: name.to_owned(),
        is_zombie: state == "Z",
    })
}

fn descendants_of_pid(mut others: Vec<ProcessEntry>, root: Pid) -> Vec<ProcessEntry> {
    let mut found = Vec::new();
    let mut next = vec![root];
    while let Some(parent) = next.pop() {
        let children: Vec<ProcessEntry> = others.extract_if(.., |other| other.parent == parent).collect();
        next.extend(children.iter().map(|child| child.pid));
        found.extend(children);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descendants_are_found_whatever_their_process_names() {
        let all: [(i32, &[u8]); 5] = [
            (1, b"(init) S 0 1 1"),
            (5, b"(a) b) Z 9 1 1"),
            (7, b"(me) S 1 1 1"),
            (9, b"(\xff) S 7 1 1"),
            (10, b"(x) S 1 1 1"),
        ];
        let all: Vec<ProcessEntry> = all.iter().filter_map(|(pid, stat)| parse_proc_stat(*pid, stat)).collect();
        let found: Vec<i32> =
            descendants_of_pid(all, Pid::from_raw(7)).iter().map(|process| process.pid.as_raw()).collect();
        assert_eq!(found, [9, 5]);
    }
}
