//! The supervisor process of `lockgate exec`. It holds the lock until the command and its descendants have exited, and stops them before
//! the lease can end. The main thread only enforces deadlines; all blocking I/O happens on other threads.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use tokio::sync::oneshot;

use super::holder::{AcquireError, Holder, RELEASE_TIMEOUT, ReleaseOutcome, SupervisorEvent};
use super::job::{START_COMMAND_SIGNAL, SupervisedJob};
use super::lease::{ChildProcessAction, ConfirmedLease, KillSchedule, LockLoss};
use super::process_tree;
use super::signals::{self, ReceivedSignal, SignalReader};
use super::wrapper::{SUPERVISOR_PROCESS_NAME, SupervisorArgs};
use crate::cli::args::ExecOptions;
use crate::cli::client::{ServerTarget, runtime};
use crate::cli::output::{EXIT_FAILURE, fail, report_busy_lock};
use lockgate_config::units::format_duration;
use lockgate_telemetry::log::print_error;

/// How long exiting waits for `LOCK.RELEASE` after the lock was lost or the wait for it was interrupted.
const RELEASE_ON_ABORT_TIMEOUT: Duration = Duration::from_secs(2);
/// No scan for new orphans begins this shortly before the SIGKILL.
const LAST_SCAN_MARGIN: Duration = Duration::from_millis(500);
/// The exit status after `--max-time`, as with timeout(1).
const EXIT_OVERTIME: u8 = 124;

struct JobSupervisor {
    holder: Arc<Holder>,
    events: Receiver<SupervisorEvent>,
    /// Makes the holder end the lock, and tells it whether the command was started.
    job_ended: Option<oneshot::Sender<bool>>,
    has_job_started: bool,
    /// Whether the job was stopped for `--max-time`.
    is_overtime: bool,
    /// The thread that prints why the job is stopped. It is a separate thread because writing to standard error may block.
    stop_printer: Option<JoinHandle<()>>,
}

pub(super) fn run(options: ExecOptions, servers: Vec<ServerTarget>, handoff: SupervisorArgs) -> io::Result<ExitCode> {
    let _ = prctl::set_name(SUPERVISOR_PROCESS_NAME);
    let reader = SignalReader::new()?;
    SigSet::from(START_COMMAND_SIGNAL).thread_block()?;
    // Reopens the inherited pipe with close-on-exec, so that the user's command does not inherit it.
    let wrapper = File::open(format!("/proc/self/fd/{}", handoff.signal_pipe))?;
    nix::unistd::close(handoff.signal_pipe)?;
    let holder = Arc::new(Holder::new(options, servers, handoff.lock_owner)?);
    let (sender, events) = mpsc::channel();
    let (job_ended, on_job_end) = oneshot::channel();
    let own_signals = sender.clone();
    let wrapper_signals = sender.clone();
    let own_holder = holder.clone();
    thread::Builder::new().spawn(move || relay_own_signals(&reader, &own_signals))?;
    thread::Builder::new().spawn(move || relay_parent_signals(wrapper, &wrapper_signals))?;
    runtime::handle()?.spawn(async move { own_holder.hold(&sender, on_job_end).await });
    let job_ended = Some(job_ended);
    let mut supervisor =
        JobSupervisor { holder, events, job_ended, has_job_started: false, is_overtime: false, stop_printer: None };
    match supervisor.await_lock() {
        Ok((fence, lease)) => supervisor.run_job(fence, lease),
        Err(code) => Ok(code),
    }
}

fn relay_own_signals(reader: &SignalReader, events: &Sender<SupervisorEvent>) {
    loop {
        let _ = events.send(match reader.receive().signal {
            Signal::SIGCHLD => SupervisorEvent::ChildExited,
            // Always forwarded: terminal signals reach the supervisor only before the command starts, so the command has not seen this one.
            signal => SupervisorEvent::Signal(ReceivedSignal { signal, is_from_terminal: false }),
        });
    }
}

fn relay_parent_signals(pipe: File, events: &Sender<SupervisorEvent>) {
    for received in BufReader::new(pipe).bytes().map_while(Result::ok).filter_map(ReceivedSignal::from_byte) {
        let _ = events.send(SupervisorEvent::Signal(received));
    }
    let _ = events.send(SupervisorEvent::WrapperDied);
}

impl JobSupervisor {
    /// Waits for the next event. Returns `None` at the deadline.
    fn next_event(&self, deadline: Option<Instant>) -> Option<SupervisorEvent> {
        match deadline {
            Some(deadline) => self.events.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok(),
            None => self.events.recv().ok(),
        }
    }

    /// Waits for the lock and for a confirmed lease that is long enough to start the job.
    fn await_lock(&mut self) -> Result<(u64, ConfirmedLease), ExitCode> {
        let ExecOptions { ttl, grace, .. } = self.holder.options;
        let mut fence = 0;
        let mut deadline = None;
        let reason = loop {
            match self.next_event(deadline) {
                Some(SupervisorEvent::Acquired { fence: granted }) => {
                    (fence, deadline) = (granted, Instant::now().checked_add(ttl));
                }
                Some(SupervisorEvent::Confirmed(lease)) if Instant::now() < lease.sigterm_deadline(grace) => {
                    return Ok((fence, lease));
                }
                Some(SupervisorEvent::NotAcquired(AcquireError::TimedOut(freeze))) => {
                    return Err(report_busy_lock(&self.holder.options.lock, freeze));
                }
                Some(SupervisorEvent::NotAcquired(AcquireError::Failed(failures))) => {
                    let reasons: Vec<String> =
                        failures.iter().map(|(node, error)| node.diagnose_error(error)).collect();
                    return Err(fail(reasons.join("; ")));
                }
                Some(SupervisorEvent::NotAcquired(AcquireError::Refused(why))) => return Err(fail(why)),
                Some(SupervisorEvent::NotAcquired(AcquireError::TooShort(lease))) => {
                    return Err(fail(format!(
                        "'{}' can be locked for only {}; raise max_ttl or max_hold, or lower --at-least; the command was not started",
                        self.holder.options.lock.key,
                        format_duration(lease)
                    )));
                }
                Some(SupervisorEvent::Signal(ReceivedSignal { signal, .. })) if !signals::is_signal_ignored(signal) => {
                    self.release_lock(RELEASE_ON_ABORT_TIMEOUT);
                    return Err(signals::exit_by_signal(signal));
                }
                Some(SupervisorEvent::WrapperDied) => {
                    self.release_lock(RELEASE_ON_ABORT_TIMEOUT);
                    return Err(ExitCode::from(EXIT_FAILURE));
                }
                Some(SupervisorEvent::Lost(loss)) => break loss.reason().to_owned(),
                None => break "its lease could not be confirmed in time; check Lockgate, or raise --ttl".to_owned(),
                Some(_) => {}
            }
        };
        self.release_lock(RELEASE_ON_ABORT_TIMEOUT);
        Err(fail(format!(
            "the lock '{}' is lost ({reason}); the command was not started",
            self.holder.options.lock.key
        )))
    }

    /// Makes the holder release the lock or leave its wait queue, and waits up to `timeout` for the outcome.
    fn release_lock(&mut self, timeout: Duration) -> ReleaseOutcome {
        self.job_ended.take().map(|job_ended| job_ended.send(self.has_job_started));
        let deadline = Instant::now() + timeout;
        loop {
            match self.next_event(Some(deadline)) {
                Some(SupervisorEvent::Released(outcome)) => return outcome,
                Some(SupervisorEvent::NotAcquired(_)) => return ReleaseOutcome::NotHeld,
                Some(_) => {}
                None => return ReleaseOutcome::Failed,
            }
        }
    }

    fn run_job(&mut self, fence: u64, lease: ConfirmedLease) -> io::Result<ExitCode> {
        let mut schedule = KillSchedule::new(lease, self.holder.options.grace);
        let status = SupervisedJob::spawn(&self.holder, fence).map(|job| self.supervise(job, &mut schedule));
        let mut is_lost = schedule.lock_loss.is_some();
        let released = self.release_lock(if is_lost { RELEASE_ON_ABORT_TIMEOUT } else { RELEASE_TIMEOUT });
        let key = &self.holder.options.lock.key;
        match released {
            ReleaseOutcome::NotHeld if !is_lost => {
                print_error(format!("the lock '{key}' was lost before the command ended"));
                is_lost = true;
            }
            ReleaseOutcome::KeptShorter { lease } => print_error(format!(
                "'{key}' stays locked for only {} more; raise max_ttl or max_hold, or lower --at-least",
                format_duration(lease)
            )),
            ReleaseOutcome::Failed if !is_lost && self.holder.options.at_least.is_some() => print_error(format!(
                "no node confirmed when '{key}' is to end; it stays locked until its lease ends, which can be before --at-least"
            )),
            ReleaseOutcome::Failed if !is_lost => {
                print_error(format!("could not release '{key}'; it stays locked until its lease ends"));
            }
            _ => {}
        }
        if let Some(reporter) = self.stop_printer.take() {
            let _ = reporter.join();
        }
        let status = status.map(|status| if self.is_overtime { EXIT_OVERTIME } else { status });
        // Losing the lock is a failure even if the command succeeded.
        status.map(|status| ExitCode::from(if is_lost && status == 0 { EXIT_FAILURE } else { status }))
    }

    /// Runs the command, stops it if the lock is lost, and returns its exit status once all its descendants have exited too.
    fn supervise(&mut self, mut job: SupervisedJob, schedule: &mut KillSchedule) -> u8 {
        if schedule.due_action(Instant::now()).0 == ChildProcessAction::Run {
            self.has_job_started = true;
            job.start();
        }
        let mut last_action = ChildProcessAction::Run;
        let mut next_scan_at = Instant::now();
        let max_time = self.holder.options.max_time.map(|max_time| (max_time, Instant::now() + max_time));
        while job.reap_children() {
            let now = Instant::now();
            if job.exit_status.is_some() {
                schedule.start_grace_period(now);
            }
            let (action, mut wake_at) = schedule.due_action(now);
            self.report_lock_loss(schedule);
            match max_time.filter(|_| action == ChildProcessAction::Run) {
                Some((max_time, ends_at)) if ends_at <= now => {
                    self.is_overtime = true;
                    self.report_stop(format!("the command has run for {}, its --max-time", format_duration(max_time)));
                    schedule.start_grace_period(now);
                    continue;
                }
                Some((_, ends_at)) => wake_at = Some(wake_at.map_or(ends_at, |at| at.min(ends_at))),
                None => {}
            }
            // A scan is slow on a busy host, and must not delay the SIGKILL.
            let is_kill_near = action == last_action && wake_at.is_some_and(|at| at < now + LAST_SCAN_MARGIN);
            if action != ChildProcessAction::Run && !is_kill_near {
                if action != last_action || next_scan_at <= now {
                    match action {
                        ChildProcessAction::Kill => job.kill(),
                        _ => job.terminate(),
                    }
                    (last_action, next_scan_at) = (action, Instant::now() + process_tree::PROCESS_SCAN_INTERVAL);
                }
                wake_at = Some(wake_at.map_or(next_scan_at, |at| at.min(next_scan_at)));
            }
            for event in self.next_event(wake_at).into_iter().chain(self.events.try_iter()) {
                match event {
                    SupervisorEvent::Signal(received) => job.forward_signal(received),
                    SupervisorEvent::WrapperDied => schedule.start_grace_period(Instant::now()),
                    SupervisorEvent::Confirmed(lease) => (schedule.lease, schedule.renewal_refusal) = (lease, None),
                    SupervisorEvent::RenewalRefused(reason) => schedule.renewal_refusal = Some(reason),
                    SupervisorEvent::Lost(loss) => schedule.record_lock_loss(loss, Instant::now()),
                    _ => {}
                }
            }
        }
        self.report_lock_loss(schedule);
        job.exit_status.unwrap_or(EXIT_FAILURE)
    }

    fn report_lock_loss(&mut self, schedule: &KillSchedule) {
        if let Some(reason) = schedule.lock_loss.as_ref().map(LockLoss::reason) {
            self.report_stop(format!("the lock '{}' is lost ({reason})", self.holder.options.lock.key));
        }
    }

    /// Prints why the job is stopped, unless an earlier reason has been printed.
    fn report_stop(&mut self, reason: String) {
        if self.stop_printer.is_none() {
            self.stop_printer =
                thread::Builder::new().spawn(move || print_error(reason + "; stopping the command")).ok();
        }
    }
}
