//! The supervisor process of `lockgate exec`. It holds the lock until the command and its descendants have exited, and stops them before
//! the lease can end. The main thread only enforces deadlines; all blocking I/O happens on other threads.

use std::fs::File;
use std::io::{self, BufReader, PipeWriter, Read};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};

use super::job::{START_SIGNAL, SupervisedJob};
use super::lease::{ConfirmedLease, JobAction, LockLoss, StopSchedule};
use super::lock::{AcquireError, LockTarget, REPLY_TIMEOUT, ReleaseOutcome};
use super::monitor::{self, SupervisorEvent};
use super::process_tree;
use super::signals::{self, ReceivedSignal, SignalReader};
use super::wrapper::{Handoff, SUPERVISOR_NAME};
use crate::cli::args::ExecOptions;
use crate::cli::output::{EXIT_FAILURE, fail};
use lockgate_client::ServerTarget;
use lockgate_config::units::format_duration;
use lockgate_telemetry::log::print_error;

/// Exit code for a wait that timed out: `EX_TEMPFAIL` from `sysexits.h`.
const EXIT_WAIT_TIMED_OUT: u8 = 75;
/// How long exiting waits for `LOCK.RELEASE` after the lock was lost or the wait for it was interrupted.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

struct JobSupervisor {
    target: Arc<LockTarget>,
    events: Receiver<SupervisorEvent>,
    /// A pipe to the connection thread, which releases the lock when this end is dropped.
    job_running: Option<PipeWriter>,
    /// The thread that prints the "lock is lost" message. It is a separate thread because writing to standard error may block.
    reporter: Option<JoinHandle<()>>,
}

pub(super) fn run(options: ExecOptions, server: ServerTarget, handoff: Handoff) -> io::Result<ExitCode> {
    let _ = prctl::set_name(SUPERVISOR_NAME);
    let reader = SignalReader::new()?;
    SigSet::from(START_SIGNAL).thread_block()?;
    // Reopens the inherited pipe with close-on-exec, so that the user's command does not inherit it.
    let wrapper = File::open(format!("/proc/self/fd/{}", handoff.pipe))?;
    nix::unistd::close(handoff.pipe)?;
    let target = Arc::new(LockTarget { options, server, owner: handoff.owner });
    let ((sender, events), (job_ended, job_running)) = (mpsc::channel(), io::pipe()?);
    let (own_signals, wrapper_signals, monitored) = (sender.clone(), sender.clone(), target.clone());
    thread::Builder::new().spawn(move || relay_own_signals(&reader, &own_signals))?;
    thread::Builder::new().spawn(move || relay_wrapper_signals(wrapper, &wrapper_signals))?;
    thread::Builder::new().spawn(move || monitor::run(&monitored, &sender, &job_ended))?;
    let mut supervisor = JobSupervisor { target, events, job_running: Some(job_running), reporter: None };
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

fn relay_wrapper_signals(pipe: File, events: &Sender<SupervisorEvent>) {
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
    fn await_lock(&mut self) -> Result<(i64, ConfirmedLease), ExitCode> {
        let ExecOptions { wait, ttl, grace, .. } = self.target.options;
        let (mut fence, mut deadline) = (0, None);
        let reason = loop {
            match self.next_event(deadline) {
                Some(SupervisorEvent::Acquired { fence: granted }) => {
                    (fence, deadline) = (granted, Instant::now().checked_add(ttl));
                }
                Some(SupervisorEvent::Confirmed(lease)) if Instant::now() < lease.terminate_at(grace) => {
                    return Ok((fence, lease));
                }
                Some(SupervisorEvent::NotAcquired(AcquireError::TimedOut)) => {
                    let within =
                        if wait.is_zero() { String::new() } else { format!(" within {}", format_duration(wait)) };
                    print_error(format!("'{}' was not free{within}", self.target.options.key));
                    return Err(ExitCode::from(EXIT_WAIT_TIMED_OUT));
                }
                Some(SupervisorEvent::NotAcquired(AcquireError::Refused(why) | AcquireError::Disconnected(why))) => {
                    return Err(fail(why));
                }
                Some(SupervisorEvent::Signal(ReceivedSignal { signal, .. })) if !signals::is_ignored(signal) => {
                    self.release(CLEANUP_TIMEOUT);
                    return Err(signals::exit_by_signal(signal));
                }
                Some(SupervisorEvent::WrapperDied) => {
                    self.release(CLEANUP_TIMEOUT);
                    return Err(ExitCode::from(EXIT_FAILURE));
                }
                Some(SupervisorEvent::Lost(loss)) => break loss.reason().to_owned(),
                None => break "its lease could not be confirmed in time; check Lockgate, or raise --ttl".to_owned(),
                Some(_) => {}
            }
        };
        self.release(CLEANUP_TIMEOUT);
        Err(fail(format!("the lock '{}' is lost ({reason}); the command was not started", self.target.options.key)))
    }

    /// Makes the connection thread release the lock or leave its wait queue, and waits up to `timeout` for the outcome.
    fn release(&mut self, timeout: Duration) -> ReleaseOutcome {
        self.job_running = None;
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

    fn run_job(&mut self, fence: i64, lease: ConfirmedLease) -> io::Result<ExitCode> {
        let mut schedule = StopSchedule::new(lease, self.target.options.grace);
        let status = SupervisedJob::spawn(&self.target, fence).map(|job| self.supervise(job, &mut schedule));
        let mut is_lost = schedule.loss.is_some();
        let released = self.release(if is_lost { CLEANUP_TIMEOUT } else { REPLY_TIMEOUT });
        let key = &self.target.options.key;
        match released {
            ReleaseOutcome::NotHeld if !is_lost => {
                print_error(format!("the lock '{key}' was lost before the command ended"));
                is_lost = true;
            }
            ReleaseOutcome::Failed if !is_lost => {
                print_error(format!("could not release '{key}'; it stays locked until its lease ends"));
            }
            _ => {}
        }
        if let Some(reporter) = self.reporter.take() {
            let _ = reporter.join();
        }
        // Losing the lock is a failure even if the command succeeded.
        status.map(|status| ExitCode::from(if is_lost && status == 0 { EXIT_FAILURE } else { status }))
    }

    /// Runs the command, stops it if the lock is lost, and returns its exit status once all its descendants have exited too.
    fn supervise(&mut self, mut job: SupervisedJob, schedule: &mut StopSchedule) -> u8 {
        if schedule.poll(Instant::now()).0 == JobAction::Run {
            job.start();
        }
        let (mut last_action, mut next_scan_at) = (JobAction::Run, Instant::now());
        while job.reap() {
            let now = Instant::now();
            if job.status.is_some() {
                schedule.begin_stopping(now);
            }
            let (action, mut wake_at) = schedule.poll(now);
            self.report_loss(schedule);
            if action != JobAction::Run {
                if action != last_action || next_scan_at <= now {
                    match action {
                        JobAction::Kill => job.kill(),
                        _ => job.terminate(),
                    }
                    (last_action, next_scan_at) = (action, Instant::now() + process_tree::SCAN_INTERVAL);
                }
                wake_at = Some(wake_at.map_or(next_scan_at, |at| at.min(next_scan_at)));
            }
            for event in self.next_event(wake_at).into_iter().chain(self.events.try_iter()) {
                match event {
                    SupervisorEvent::Signal(received) => job.forward(received),
                    SupervisorEvent::WrapperDied => schedule.begin_stopping(Instant::now()),
                    SupervisorEvent::Confirmed(lease) => schedule.lease = lease,
                    SupervisorEvent::Lost(loss) => schedule.record_loss(loss, Instant::now()),
                    _ => {}
                }
            }
        }
        self.report_loss(schedule);
        job.status.unwrap_or(EXIT_FAILURE)
    }

    /// Prints that the lock is lost, if it is and that has not been printed yet.
    fn report_loss(&mut self, schedule: &StopSchedule) {
        if let (Some(reason), None) = (schedule.loss.as_ref().map(LockLoss::reason), &self.reporter) {
            let message = format!("the lock '{}' is lost ({reason}); stopping the command", self.target.options.key);
            self.reporter = thread::Builder::new().spawn(move || print_error(message)).ok();
        }
    }
}
