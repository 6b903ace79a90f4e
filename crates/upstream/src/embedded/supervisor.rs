//! The thread that supervises the embedded server: starts it, restarts it when it exits, and stops it on request.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ExitStatus};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use parking_lot::{Condvar, Mutex};

use super::logs::{self, RecentLines};
use super::orphan;
use super::program::EmbeddedServer;

/// The first pause before a restart; it doubles up to the maximum.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(50);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The restart backoff is reset if the server ran for this long.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(10);
/// How long an orphan may take to reply before it gets SIGTERM.
const ORPHAN_REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an orphan may take to exit before it gets SIGKILL.
const ORPHAN_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Polling interval for conditions that have no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Polling interval for an adopted server, which is not a child process and cannot be waited for.
const ADOPTED_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the server may take to exit when the supervisor is dropped without `stop`.
const DROP_STOP_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Supervisor {
    shared: Arc<Supervised>,
    thread: Option<JoinHandle<()>>,
}

struct Supervised {
    server: EmbeddedServer,
    state: Mutex<SupervisorState>,
    changed: Condvar,
}

#[derive(Default)]
struct SupervisorState {
    /// Set once and never cleared: no more servers are started.
    stopping: bool,
    /// The running server. A child is only reaped under this lock, so its process ID cannot have been reused.
    running: Option<Pid>,
    /// A server has exited, or could not be started.
    failed: bool,
    /// The supervisor thread has finished, and the server has exited.
    ended: bool,
}

impl Supervisor {
    /// Starts the thread, which starts the server.
    pub fn start(server: EmbeddedServer) -> io::Result<Self> {
        let shared = Arc::new(Supervised { server, state: Mutex::default(), changed: Condvar::new() });
        let thread_shared = Arc::clone(&shared);
        let thread =
            std::thread::Builder::new().name("embedded".to_owned()).spawn(move || thread_shared.supervise())?;
        Ok(Supervisor { shared, thread: Some(thread) })
    }

    /// Waits up to `limit` for the server to reply. Returns `false` immediately if it fails to start.
    pub fn wait_until_responsive(&self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        loop {
            // Check `running` first: replies from an orphan that has not been adopted do not count.
            let SupervisorState { running, failed, .. } = *self.shared.state.lock();
            if running.is_some() && orphan::responds_to_ping(&self.shared.server.socket) {
                return true;
            }
            if failed || Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Asks the server to flush its data and exit, and kills it after `limit`.
    pub fn stop(&mut self, limit: Duration) {
        let Some(thread) = self.thread.take() else { return };
        let deadline = Instant::now() + limit;
        let mut state = self.shared.state.lock();
        state.stopping = true;
        self.shared.changed.notify_all();
        signal(state.running, Signal::SIGTERM);
        self.shared.changed.wait_while_until(&mut state, |state| !state.ended, deadline);
        if !state.ended {
            tracing::warn!("the embedded upstream did not exit in time; killing it");
            signal(state.running, Signal::SIGKILL);
        }
        drop(state);
        let _ = thread.join();
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.stop(DROP_STOP_TIMEOUT);
    }
}

impl Supervised {
    fn supervise(&self) {
        let mut pause = RESTART_BACKOFF_MIN;
        while !self.state.lock().stopping {
            let began = Instant::now();
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| match self.find_orphan() {
                Some(orphan) => self.supervise_adopted(orphan),
                None => self.supervise_child(),
            }));
            let why = outcome.unwrap_or_else(|_| "is unsupervised after an internal error".to_owned());
            if self.state.lock().stopping {
                break;
            }
            if began.elapsed() > BACKOFF_RESET_UPTIME {
                pause = RESTART_BACKOFF_MIN;
            }
            self.state.lock().failed = true;
            tracing::error!(retry_ms = pause.as_millis() as u64, "the embedded upstream {why}; restarting it");
            self.sleep_unless_stopping(pause);
            pause = (pause * 2).min(RESTART_BACKOFF_MAX);
        }
        self.state.lock().ended = true;
        self.changed.notify_all();
    }

    /// Returns a responsive server that is already running in the data folder. An unresponsive one is terminated, because two servers would
    /// corrupt the append-only file.
    fn find_orphan(&self) -> Option<Pid> {
        let deadline = Instant::now() + ORPHAN_REPLY_TIMEOUT;
        let mut sent_sigterm = false;
        loop {
            let servers = orphan::servers_in(&self.server.folder);
            match servers.as_slice() {
                [] => return None,
                [one] if !sent_sigterm && orphan::responds_to_ping(&self.server.socket) => return Some(*one),
                _ => {}
            }
            if self.state.lock().stopping {
                return None;
            }
            if Instant::now() >= deadline + ORPHAN_EXIT_TIMEOUT {
                servers.iter().for_each(|pid| signal(Some(*pid), Signal::SIGKILL));
            } else if Instant::now() >= deadline && !sent_sigterm {
                tracing::warn!(?servers, "a leftover server in the data folder does not answer; terminating it");
                servers.iter().for_each(|pid| signal(Some(*pid), Signal::SIGTERM));
                sent_sigterm = true;
            }
            self.sleep_unless_stopping(POLL_INTERVAL);
        }
    }

    fn supervise_adopted(&self, orphan: Pid) -> String {
        tracing::info!(pid = orphan.as_raw(), "adopted the embedded upstream that an earlier Lockgate left running");
        self.register_running(orphan);
        while orphan::is_server_in(orphan, &self.server.folder) {
            let pause = if self.state.lock().stopping { POLL_INTERVAL } else { ADOPTED_POLL_INTERVAL };
            self.sleep_unless_stopping(pause);
        }
        self.state.lock().running = None;
        "that was adopted has exited".to_owned()
    }

    fn supervise_child(&self) -> String {
        let (child, output) = match self.server.spawn() {
            Ok(started) => started,
            Err(error) => return format!("cannot be started ({error})"),
        };
        let pid = Pid::from_raw(child.id() as i32);
        tracing::info!(pid = pid.as_raw(), "started the embedded upstream");
        self.register_running(pid);
        let recent_lines = RecentLines::default();
        let thread_lines = recent_lines.clone();
        let forward = move || logs::forward(output, &thread_lines);
        let listener = std::thread::Builder::new().name("embedded-log".to_owned()).spawn(forward);
        if let Err(error) = &listener {
            tracing::warn!(%error, "cannot read the embedded upstream's log");
        }
        let status = self.wait_for(child, pid);
        // Wait briefly for the last lines instead of joining: a forked child of the server may keep the output open.
        if let Ok(listener) = listener {
            let deadline = Instant::now() + Duration::from_millis(200);
            while !listener.is_finished() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        match status {
            Ok(status) => format!("exited ({}); last output: {}", describe(status), recent_lines.joined()),
            Err(error) => format!("cannot be waited for ({error})"),
        }
    }

    /// Waits without reaping, then reaps under the lock, so that no signal can go to a reused process ID.
    fn wait_for(&self, mut child: Child, pid: Pid) -> io::Result<ExitStatus> {
        while let Err(nix::errno::Errno::EINTR) = waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT) {}
        let mut state = self.state.lock();
        let status = child.wait();
        state.running = None;
        status
    }

    /// Records the running server, and terminates it if a stop was requested during its startup.
    fn register_running(&self, pid: Pid) {
        let mut state = self.state.lock();
        state.running = Some(pid);
        signal(state.running.filter(|_| state.stopping), Signal::SIGTERM);
    }

    /// Sleeps for `pause`, or until a stop is requested.
    fn sleep_unless_stopping(&self, pause: Duration) {
        let mut state = self.state.lock();
        if state.stopping {
            drop(state);
            // A stop is already requested; sleep only to keep the caller's loop from spinning.
            std::thread::sleep(pause.min(POLL_INTERVAL));
        } else {
            self.changed.wait_for(&mut state, pause);
        }
    }
}

fn signal(pid: Option<Pid>, signal: Signal) {
    if let Some(pid) = pid
        && let Err(error) = kill(pid, signal)
    {
        tracing::debug!(pid = pid.as_raw(), %signal, %error, "the embedded upstream had already exited");
    }
}

fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(number)) => {
            Signal::try_from(number).map_or(format!("by signal {number}"), |name| format!("by {name}"))
        }
        (None, None) => status.to_string(),
    }
}
