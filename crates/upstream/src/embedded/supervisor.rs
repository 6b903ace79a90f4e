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

/// The first delay before the server is restarted. The delay doubles up to the maximum.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(50);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The restart backoff is reset if the server ran for this long.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(10);
/// How long a server left over from an earlier Lockgate may take to answer `PING` before it gets SIGTERM.
const ORPHAN_REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server left over from an earlier Lockgate may take to exit after SIGTERM before it gets SIGKILL.
const ORPHAN_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the supervisor polls while it waits for a server process to respond or to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the supervisor checks that an adopted server still runs. That server is not a child process, so `waitid` cannot be used.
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
    /// A stop was requested, so no more servers are started. Never cleared.
    stopping: bool,
    /// The process ID of the running server. A child is reaped only while this state is locked, so the ID cannot have been reused.
    running: Option<Pid>,
    /// A server has exited, or could not be started.
    failed: bool,
    /// The supervisor thread has finished, and the server has exited.
    ended: bool,
}

impl Supervisor {
    /// Starts the supervisor thread, which starts the server.
    pub fn start(server: EmbeddedServer) -> io::Result<Self> {
        let shared = Arc::new(Supervised { server, state: Mutex::default(), changed: Condvar::new() });
        let thread_shared = Arc::clone(&shared);
        let thread =
            std::thread::Builder::new().name("embedded".to_owned()).spawn(move || thread_shared.supervise())?;
        Ok(Supervisor { shared, thread: Some(thread) })
    }

    /// Waits up to `limit` for the server to answer `PING`. Returns `false` immediately if the server fails to start.
    pub fn wait_until_responsive(&self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        loop {
            // Require a registered process ID: a leftover server that has not been adopted could also answer the `PING`.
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

    /// Returns a responsive server that already runs in the data folder. Terminates an unresponsive server, because two servers would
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
        // Wait briefly for the log thread instead of joining it: a forked child of the server may keep the output pipe open.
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

    /// Waits for the child to exit, and reaps it only while the state is locked. Thus no signal can go to a reused process ID.
    fn wait_for(&self, mut child: Child, pid: Pid) -> io::Result<ExitStatus> {
        while let Err(nix::errno::Errno::EINTR) = waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT) {}
        let mut state = self.state.lock();
        let status = child.wait();
        state.running = None;
        status
    }

    /// Records the server's process ID. Terminates the server if a stop was requested while it was starting.
    fn register_running(&self, pid: Pid) {
        let mut state = self.state.lock();
        state.running = Some(pid);
        signal(state.running.filter(|_| state.stopping), Signal::SIGTERM);
    }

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
