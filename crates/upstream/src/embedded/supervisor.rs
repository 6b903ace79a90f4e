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

use super::logs::{self, RecentLogLines};
use super::orphan;
use super::program::EmbeddedServer;

/// The first delay before the server is restarted. The delay doubles up to the maximum.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(50);
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The restart backoff is reset if the server ran for this long.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(10);
/// How long a server left over from an earlier Lockgate may take to answer `PING` before it gets SIGTERM.
const ORPHAN_SERVER_REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server left over from an earlier Lockgate may take to exit after SIGTERM before it gets SIGKILL.
const ORPHAN_SERVER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the supervisor polls while it waits for a server process to respond or to exit.
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often the supervisor checks that an adopted server still runs. That server is not a child process, so `waitid` cannot be used.
const ADOPTED_SERVER_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the server may take to exit when the supervisor is dropped without `stop`.
const STOP_ON_DROP_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ServerSupervisor {
    supervised: Arc<SupervisedServer>,
    thread: Option<JoinHandle<()>>,
}

struct SupervisedServer {
    launcher: EmbeddedServer,
    state: Mutex<SupervisorState>,
    state_changed: Condvar,
}

#[derive(Default)]
struct SupervisorState {
    /// A stop was requested, so no more servers are started. Never cleared.
    is_stopping: bool,
    /// The process ID of the running server. A child is reaped only while this state is locked, so the ID cannot have been reused.
    server_pid: Option<Pid>,
    /// A server has exited, or could not be started.
    has_server_failed: bool,
    /// The supervisor thread has finished, and the server has exited.
    has_thread_ended: bool,
}

impl ServerSupervisor {
    /// Starts the supervisor thread, which starts the server.
    pub fn start(launcher: EmbeddedServer) -> io::Result<Self> {
        let supervised =
            Arc::new(SupervisedServer { launcher, state: Mutex::default(), state_changed: Condvar::new() });
        let thread_shared = Arc::clone(&supervised);
        let thread =
            std::thread::Builder::new().name("embedded".to_owned()).spawn(move || thread_shared.supervise())?;
        Ok(ServerSupervisor { supervised, thread: Some(thread) })
    }

    /// Waits up to `limit` for the server to answer `PING`. Returns `false` immediately if the server fails to start.
    pub fn wait_until_responsive(&self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        loop {
            // Require a registered process ID: a leftover server that has not been adopted could also answer the `PING`.
            let SupervisorState { server_pid, has_server_failed, .. } = *self.supervised.state.lock();
            if server_pid.is_some() && orphan::responds_to_ping(&self.supervised.launcher.socket_path) {
                return true;
            }
            if has_server_failed || Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(PROCESS_POLL_INTERVAL);
        }
    }

    /// Asks the server to flush its data and exit, and kills it after `limit`.
    pub fn stop(&mut self, limit: Duration) {
        let Some(thread) = self.thread.take() else { return };
        let deadline = Instant::now() + limit;
        let mut state = self.supervised.state.lock();
        state.is_stopping = true;
        self.supervised.state_changed.notify_all();
        send_signal(state.server_pid, Signal::SIGTERM);
        self.supervised.state_changed.wait_while_until(&mut state, |state| !state.has_thread_ended, deadline);
        if !state.has_thread_ended {
            tracing::warn!("the embedded upstream did not exit in time; killing it");
            send_signal(state.server_pid, Signal::SIGKILL);
        }
        drop(state);
        let _ = thread.join();
    }
}

impl Drop for ServerSupervisor {
    fn drop(&mut self) {
        self.stop(STOP_ON_DROP_TIMEOUT);
    }
}

impl SupervisedServer {
    fn supervise(&self) {
        let mut pause = RESTART_BACKOFF_MIN;
        while !self.state.lock().is_stopping {
            let began = Instant::now();
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| match self.find_orphan_process() {
                Some(orphan) => self.supervise_orphan(orphan),
                None => self.supervise_child(),
            }));
            let why = outcome.unwrap_or_else(|_| "is unsupervised after an internal error".to_owned());
            if self.state.lock().is_stopping {
                break;
            }
            if began.elapsed() > BACKOFF_RESET_UPTIME {
                pause = RESTART_BACKOFF_MIN;
            }
            self.state.lock().has_server_failed = true;
            tracing::error!(retry_ms = pause.as_millis() as u64, "the embedded upstream {why}; restarting it");
            self.sleep_unless_stopping(pause);
            pause = (pause * 2).min(RESTART_BACKOFF_MAX);
        }
        self.state.lock().has_thread_ended = true;
        self.state_changed.notify_all();
    }

    /// Returns a responsive server that already runs in the data folder. Terminates an unresponsive server, because two servers would
    /// corrupt the append-only file.
    fn find_orphan_process(&self) -> Option<Pid> {
        let deadline = Instant::now() + ORPHAN_SERVER_REPLY_TIMEOUT;
        let mut sent_sigterm = false;
        loop {
            let servers = orphan::server_pids_in_folder(&self.launcher.data_folder);
            match servers.as_slice() {
                [] => return None,
                [one] if !sent_sigterm && orphan::responds_to_ping(&self.launcher.socket_path) => return Some(*one),
                _ => {}
            }
            if self.state.lock().is_stopping {
                return None;
            }
            if Instant::now() >= deadline + ORPHAN_SERVER_EXIT_TIMEOUT {
                servers.iter().for_each(|pid| send_signal(Some(*pid), Signal::SIGKILL));
            } else if Instant::now() >= deadline && !sent_sigterm {
                tracing::warn!(?servers, "a leftover server in the data folder does not answer; terminating it");
                servers.iter().for_each(|pid| send_signal(Some(*pid), Signal::SIGTERM));
                sent_sigterm = true;
            }
            self.sleep_unless_stopping(PROCESS_POLL_INTERVAL);
        }
    }

    fn supervise_orphan(&self, orphan: Pid) -> String {
        tracing::info!(pid = orphan.as_raw(), "adopted the embedded upstream that an earlier Lockgate left running");
        self.register_pid(orphan);
        while orphan::is_server_in_folder(orphan, &self.launcher.data_folder) {
            let pause =
                if self.state.lock().is_stopping { PROCESS_POLL_INTERVAL } else { ADOPTED_SERVER_POLL_INTERVAL };
            self.sleep_unless_stopping(pause);
        }
        self.state.lock().server_pid = None;
        "that was adopted has exited".to_owned()
    }

    fn supervise_child(&self) -> String {
        let (child, output) = match self.launcher.spawn() {
            Ok(started) => started,
            Err(error) => return format!("cannot be started ({error})"),
        };
        let pid = Pid::from_raw(child.id() as i32);
        tracing::info!(pid = pid.as_raw(), "started the embedded upstream");
        self.register_pid(pid);
        let recent_lines = RecentLogLines::default();
        let thread_lines = recent_lines.clone();
        let forward = move || logs::forward_server_log(output, &thread_lines);
        let listener = std::thread::Builder::new().name("embedded-log".to_owned()).spawn(forward);
        if let Err(error) = &listener {
            tracing::warn!(%error, "cannot read the embedded upstream's log");
        }
        let status = self.wait_for_exit(child, pid);
        // Wait briefly for the log thread instead of joining it: a forked child of the server may keep the output pipe open.
        if let Ok(listener) = listener {
            let deadline = Instant::now() + Duration::from_millis(200);
            while !listener.is_finished() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        match status {
            Ok(status) => format!("exited ({}); last output: {}", describe_exit_status(status), recent_lines.joined()),
            Err(error) => format!("cannot be waited for ({error})"),
        }
    }

    /// Waits for the child to exit, and reaps it only while the state is locked. Thus no signal can go to a reused process ID.
    fn wait_for_exit(&self, mut child: Child, pid: Pid) -> io::Result<ExitStatus> {
        while let Err(nix::errno::Errno::EINTR) = waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT) {}
        let mut state = self.state.lock();
        let status = child.wait();
        state.server_pid = None;
        status
    }

    /// Records the server's process ID. Terminates the server if a stop was requested while it was starting.
    fn register_pid(&self, pid: Pid) {
        let mut state = self.state.lock();
        state.server_pid = Some(pid);
        send_signal(state.server_pid.filter(|_| state.is_stopping), Signal::SIGTERM);
    }

    fn sleep_unless_stopping(&self, pause: Duration) {
        let mut state = self.state.lock();
        if state.is_stopping {
            drop(state);
            // A stop is already requested; sleep only to keep the caller's loop from spinning.
            std::thread::sleep(pause.min(PROCESS_POLL_INTERVAL));
        } else {
            self.state_changed.wait_for(&mut state, pause);
        }
    }
}

fn send_signal(pid: Option<Pid>, signal: Signal) {
    if let Some(pid) = pid
        && let Err(error) = kill(pid, signal)
    {
        tracing::debug!(pid = pid.as_raw(), %signal, %error, "the embedded upstream had already exited");
    }
}

fn describe_exit_status(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(number)) => {
            Signal::try_from(number).map_or(format!("by signal {number}"), |name| format!("by {name}"))
        }
        (None, None) => status.to_string(),
    }
}
