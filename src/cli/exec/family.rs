//! Finds and reaps all descendants of the command, including orphans. A shell that exits leaves its children running, and they must not
//! continue without the lock either.

use std::io;
use std::time::Duration;

use nix::sys::prctl;
use nix::unistd::{Pid, getpid};
use rustix::io::Errno;
use rustix::process::{WaitId, WaitIdOptions, WaitOptions, WaitStatus, wait, waitid};

/// The pause between two scans of `/proc` while processes are being stopped.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A process as listed in `/proc`. Zombies are included, because their other threads may still run.
#[derive(Clone, Copy)]
pub(super) struct Relative {
    pub pid: Pid,
    pub parent: Pid,
}

/// The result of [`reap`].
pub(super) struct Reaped {
    /// The exit status of the given child, if it has exited.
    pub status: Option<WaitStatus>,
    /// A subreaper without children has no descendants. Unlike a scan of `/proc`, this cannot miss a process that is forking.
    pub has_children: bool,
}

/// Makes this process a subreaper, so that orphaned descendants become its children.
pub(super) fn adopts() -> io::Result<()> {
    Ok(prctl::set_child_subreaper(true)?)
}

/// Reaps every child that has exited, and keeps the status of `child`.
pub(super) fn reap(child: Pid) -> Reaped {
    let mut status = None;
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, exited))) if pid.as_raw_nonzero().get() == child.as_raw() => status = Some(exited),
            Ok(Some(_)) => {}
            other => return Reaped { status, has_children: !matches!(other, Err(Errno::CHILD)) },
        }
    }
}

/// The children of this process.
pub(super) fn children() -> Vec<Pid> {
    if waitid(WaitId::All, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_err() {
        return Vec::new();
    }
    relatives(&[]).filter(|relative| relative.parent == getpid()).map(|child| child.pid).collect()
}

/// All descendants of this process, parents first, excluding `except` and their descendants.
pub(super) fn relatives(except: &[Pid]) -> impl Iterator<Item = Relative> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    descendants(pids.filter_map(relative).filter(|one| !except.contains(&one.pid)).collect(), getpid())
}

fn relative(pid: i32) -> Option<Relative> {
    read(pid, &std::fs::read(format!("/proc/{pid}/stat")).ok()?)
}

/// Parses `/proc/PID/stat`. The process name may contain any byte, including spaces and `)`, so fields are counted from the last `)`.
fn read(pid: i32, stat: &[u8]) -> Option<Relative> {
    let parent = String::from_utf8_lossy(stat).rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()?;
    Some(Relative { pid: Pid::from_raw(pid), parent: Pid::from_raw(parent) })
}

fn descendants(mut others: Vec<Relative>, of: Pid) -> impl Iterator<Item = Relative> {
    let (mut found, mut next) = (Vec::new(), vec![of]);
    while let Some(parent) = next.pop() {
        let children: Vec<Relative> = others.extract_if(.., |other| other.parent == parent).collect();
        next.extend(children.iter().map(|child| child.pid));
        found.extend(children);
    }
    found.into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_who_descend_are_found_whatever_they_are_called() {
        let all: [(i32, &[u8]); 5] =
            [(1, b"(init) S 0 1"), (5, b"(a) b) Z 9 1"), (7, b"(me) S 1 1"), (9, b"(\xff) S 7 1"), (10, b"(x) S 1 1")];
        let all: Vec<Relative> = all.iter().filter_map(|(pid, stat)| read(*pid, stat)).collect();
        let found: Vec<i32> = descendants(all, Pid::from_raw(7)).map(|one| one.pid.as_raw()).collect();
        assert_eq!(found, [9, 5]);
    }
}
