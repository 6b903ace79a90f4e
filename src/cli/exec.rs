//! `lockgate exec`: stands in line for a lock, runs a command while the lock is kept, and lets go of it.

mod family;
mod line;

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::Pid;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use self::line::{ANSWER_MAX, ExecLock, NoLock, acquire};
use super::client::{Client, ServerPlace};
use super::{FAILURE, USAGE};
use crate::config::units::show_duration;
use crate::protocol::frame::{Value, decode};

/// The hidden command that becomes the one to be run: signals are blocked in whatever this process starts, and cannot be unblocked there
/// from outside.
pub(super) const TRAMPOLINE: &str = "exec-command";
/// The lock was not got in time; `sysexits.h` calls it a temporary failure.
const NOT_IN_TIME: u8 = 75;
/// How often Lockgate is asked, at least, whether the lock is still held: a command must not run on for long without it.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// What the child is told of; the others are the terminal's, or Lockgate's own.
const PASSED_ON: [Signal; 6] =
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT, Signal::SIGUSR1, Signal::SIGUSR2];

/// What `exec` was asked for.
pub(super) struct Exec {
    pub place: ServerPlace,
    pub key: String,
    pub wait: Duration,
    pub ttl: Duration,
    pub grace: Duration,
    pub priority: Option<String>,
    pub command: Vec<OsString>,
}

pub(super) fn exec(exec: &Exec) -> ExitCode {
    let kept = match acquire(exec) {
        Ok(kept) => kept,
        Err(NoLock::InTime) => {
            let within =
                if exec.wait.is_zero() { String::new() } else { format!(" within {}", show_duration(exec.wait)) };
            eprintln!("lockgate: '{}' was not free{within}", exec.key);
            return ExitCode::from(NOT_IN_TIME);
        }
        Err(NoLock::Refused(why) | NoLock::Cut(why)) => return failure(&why),
    };
    // From here on a signal goes to the command. A signal before has ended this process, and with it the hold.
    let signals = match watched_signals() {
        Ok(signals) => signals,
        Err(error) => return failure(&format!("cannot watch signals: {error}")),
    };
    family::adopts();
    let child = std::process::Command::new("/proc/self/exe")
        .args([TRAMPOLINE, "--"])
        .args(&exec.command)
        .env("LOCKGATE_FENCE", kept.fence.to_string())
        .env("LOCKGATE_KEY", &exec.key)
        .env("LOCKGATE_OWNER", &kept.owner)
        .spawn();
    match child {
        Ok(child) => run(exec, kept, child, &signals),
        Err(error) => {
            release(exec, kept);
            failure(&format!("cannot start the command: {error}"))
        }
    }
}

/// What `exec` starts, in a process of its own: with no signal blocked, it becomes the command.
pub(super) fn become_command(command: &[OsString]) -> ExitCode {
    let Some((program, arguments)) = command.split_first() else { return ExitCode::from(USAGE) };
    if let Err(error) = SigSet::all().thread_unblock() {
        return failure(&format!("cannot unblock signals: {error}"));
    }
    family::ends_with_parent();
    let error = std::process::Command::new(program).args(arguments).exec();
    eprintln!("lockgate: cannot run {}: {error}", program.to_string_lossy());
    // As a shell says it.
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
}

fn watched_signals() -> nix::Result<SignalFd> {
    let mut signals = SigSet::from_iter(PASSED_ON);
    signals.add(Signal::SIGCHLD);
    signals.thread_block()?;
    SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)
}

fn failure(why: &str) -> ExitCode {
    eprintln!("lockgate: {why}");
    ExitCode::from(FAILURE)
}

/// What is to be done about the child.
enum ChildStage {
    /// It runs under the lock.
    Running,
    /// The lock is lost; the child was told, and is killed at that time.
    Ending(Instant),
    /// It was killed.
    Killed,
}

fn run(exec: &Exec, mut kept: ExecLock, mut child: Child, signals: &SignalFd) -> ExitCode {
    let pid = Pid::from_raw(i32::try_from(child.id()).unwrap_or(0));
    let (mut stage, mut watch) = (ChildStage::Running, LockWatch::over(kept.ttl));
    let status = loop {
        match child.try_wait() {
            Ok(Some(status)) => break status,
            Ok(None) => {}
            Err(error) => return failure(&format!("cannot wait for the command: {error}")),
        }
        let is_kept = matches!(stage, ChildStage::Running);
        let wake_at = match stage {
            ChildStage::Running => watch.wakes_at(),
            ChildStage::Ending(at) => at,
            ChildStage::Killed => Instant::now() + LOOK_EVERY,
        };
        wait_for_news(signals, is_kept.then_some(&kept.client), wake_at);
        if pass_signals_on(signals, pid) {
            family::reap(Some(pid));
        }
        match stage {
            ChildStage::Running => {
                if let Some(why) = watch.lost(exec, &mut kept) {
                    eprintln!("lockgate: the lock '{}' is lost ({why}); stopping the command", exec.key);
                    family::tell_all(Signal::SIGTERM);
                    stage = ChildStage::Ending(Instant::now() + exec.grace);
                }
            }
            ChildStage::Ending(at) if at <= Instant::now() => {
                family::tell_all(Signal::SIGKILL);
                stage = ChildStage::Killed;
            }
            ChildStage::Ending(_) | ChildStage::Killed => {}
        }
    };
    // What the command has left behind works on without the lock no more than it does.
    match stage {
        ChildStage::Running => release(exec, kept),
        ChildStage::Ending(at) => family::all_end(at),
        ChildStage::Killed => family::all_end(Instant::now()),
    }
    exit_code(status, !matches!(stage, ChildStage::Running))
}

/// Looks whether the lock is still held.
struct LockWatch {
    every: Duration,
    next_look: Instant,
    /// Set while Lockgate owes an answer: it is not to be believed in for longer.
    answer_by: Option<Instant>,
}

impl LockWatch {
    fn over(ttl: Duration) -> LockWatch {
        let every = (ttl / 3).clamp(Duration::from_millis(100), LOOK_EVERY);
        LockWatch { every, next_look: Instant::now() + every, answer_by: None }
    }

    fn wakes_at(&self) -> Instant {
        self.answer_by.map_or(self.next_look, |by| by.min(self.next_look))
    }

    /// Why the lock is lost, if it is. Asks again when it is time to.
    fn lost(&mut self, exec: &Exec, kept: &mut ExecLock) -> Option<String> {
        match hear(kept, &mut self.answer_by) {
            ExecNews::Lost(why) => return Some(why),
            ExecNews::Ends(why, to) => {
                if !kept.moves(exec, to.as_deref()) {
                    return Some(why);
                }
                self.answer_by = None;
            }
            ExecNews::Nothing => {}
        }
        let now = Instant::now();
        if self.answer_by.is_some_and(|by| by <= now) {
            return Some("the lease could not be confirmed in time".to_owned());
        }
        if self.next_look <= now {
            self.next_look = now + self.every;
            // Where that fails, the next look tells.
            let _ = kept.client.send(&[b"LOCK.POSITION", exec.key.as_bytes(), kept.owner.as_bytes()]);
            self.answer_by.get_or_insert(now + kept.ttl / 2);
        }
        None
    }
}

/// The command's own status; a lock that was lost is no success.
fn exit_code(status: ExitStatus, is_lost: bool) -> ExitCode {
    let code = match (status.code(), status.signal()) {
        (Some(code), _) => u8::try_from(code).unwrap_or(FAILURE),
        (None, Some(signal)) => u8::try_from(128 + signal).unwrap_or(FAILURE),
        (None, None) => FAILURE,
    };
    ExitCode::from(if is_lost && code == 0 { FAILURE } else { code })
}

fn wait_for_news(signals: &SignalFd, client: Option<&Client>, until: Instant) {
    let left = until.saturating_duration_since(Instant::now());
    let timeout =
        Timespec { tv_sec: i64::try_from(left.as_secs()).unwrap_or(i64::MAX), tv_nsec: left.subsec_nanos().into() };
    let signals = signals.as_fd();
    let mut fds = vec![PollFd::from_borrowed_fd(signals, PollFlags::IN)];
    let client = client.map(AsFd::as_fd);
    fds.extend(client.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
    // An interrupted poll is looked at like any other.
    let _ = poll(&mut fds, Some(&timeout));
}

/// What the terminal sends goes to the child as well, so that only what was meant for this process is passed on. Whether a child has ended.
fn pass_signals_on(signals: &SignalFd, pid: Pid) -> bool {
    const FROM_KERNEL: i32 = 0x80;
    let mut has_ended = false;
    while let Ok(Some(told)) = signals.read_signal() {
        let signal = i32::try_from(told.ssi_signo).ok().and_then(|number| Signal::try_from(number).ok());
        has_ended |= signal == Some(Signal::SIGCHLD);
        if let Some(signal) = signal.filter(|signal| *signal != Signal::SIGCHLD && told.ssi_code != FROM_KERNEL) {
            let _ = kill(pid, signal);
        }
    }
    has_ended
}

/// What has come on the connection.
enum ExecNews {
    /// Nothing that matters.
    Nothing,
    /// The lock is lost, and why.
    Lost(String),
    /// The node ends, or the connection has ended, and why; the lock may be kept at that other place.
    Ends(String, Option<String>),
}

fn hear(kept: &mut ExecLock, answer_by: &mut Option<Instant>) -> ExecNews {
    loop {
        let frame = match kept.client.frame(Instant::now() + Duration::from_millis(1)) {
            Ok(frame) => frame,
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return ExecNews::Nothing,
            Err(error) => return ExecNews::Ends(error.to_string(), None),
        };
        let text = |value: &Value| value.as_bytes().map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        match decode(&frame) {
            Ok(Value::Null | Value::Integer(1..)) => return ExecNews::Lost("it was taken or freed".to_owned()),
            // The lease runs on, and is renewed when the upstream is back.
            Ok(Value::Error(line)) if line.starts_with(b"UNAVAILABLE") => {}
            Ok(Value::Push(parts)) => match parts.first().and_then(Value::as_bytes) {
                Some(b"lock.lost") => {
                    return ExecNews::Lost(parts.get(3).and_then(text).unwrap_or_else(|| "taken".to_owned()));
                }
                Some(b"MOVING") => {
                    return ExecNews::Ends("Lockgate is shutting down".to_owned(), parts.get(3).and_then(text));
                }
                _ => {}
            },
            _ => *answer_by = None,
        }
    }
}

/// What is not let go of here ends with the connection.
fn release(exec: &Exec, mut kept: ExecLock) {
    let fence = kept.fence.to_string();
    let words: [&[u8]; 5] = [b"LOCK.RELEASE", exec.key.as_bytes(), kept.owner.as_bytes(), b"FENCE", fence.as_bytes()];
    if kept.client.send(&words).is_ok() {
        let _ = kept.client.reply(Instant::now() + ANSWER_MAX);
    }
}
