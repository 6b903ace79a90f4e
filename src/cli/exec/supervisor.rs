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

use super::ending::{Stop, find_interruption, stops_leftovers};
use super::holder::{AcquireError, Holder, RELEASE_TIMEOUT, ReleaseOutcome, SupervisorEvent};
use super::job::{Members, START_COMMAND_SIGNAL, SupervisedJob};
use super::lease::{ChildProcessAction, ConfirmedLease, KillSchedule, LockLoss};
use super::process_tree;
use super::signals::{self, ReceivedSignal, SignalReader};
use super::wrapper::{SUPERVISOR_PROCESS_NAME, SupervisorArgs};
use crate::cli::args::ExecOptions;
use crate::cli::client::{ServerTarget, runtime};
use crate::cli::output::{EXIT_FAILURE, fail, report_busy_lock, report_cancelled_wait, report_superseded_wait};
use lockgate_config::units::format_duration;
use lockgate_telemetry::log::print_error;

/// How long exiting waits for `LOCK.RELEASE` after the lock was lost or the wait for it was interrupted.
const RELEASE_ON_ABORT_TIMEOUT: Duration = Duration::from_secs(2);
/// No scan for new orphans begins this shortly before the SIGKILL.
const LAST_SCAN_MARGIN: Duration = Duration::from_millis(500);
/// How long `exec` waits in silence for the processes that the command has left running.
const LEFTOVERS_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// How often it then looks whether they have become daemons, which no signal tells.
const LEFTOVERS_SCAN_INTERVAL: Duration = Duration::from_millis(500);
const MAX_NAMED_LEFTOVERS: usize = 5;

struct JobSupervisor {
    holder: Arc<Holder>,
    /// The lock that was granted. Until then, all that are asked for.
    key: String,
    events: Receiver<SupervisorEvent>,
    /// Makes the holder end the lock, and tells it whether the command was started.
    job_ended: Option<oneshot::Sender<bool>>,
    has_job_started: bool,
    /// The first reason to stop the job.
    stop: Option<Stop>,
    /// The signals that `exec` has got since the job started, and does not ignore.
    received_signals: SigSet,
    /// The threads that print messages about the running job, because writing to standard error may block.
    printers: Vec<JoinHandle<()>>,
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
    let mut supervisor = JobSupervisor {
        key: holder.options.lock.name(),
        holder,
        events,
        job_ended,
        has_job_started: false,
        stop: None,
        received_signals: SigSet::empty(),
        printers: Vec::new(),
    };
    let asked_at = Instant::now();
    let (fence, lease) = match supervisor.await_lock() {
        Ok(grant) => grant,
        Err(code) => return Ok(code),
    };
    let options = &supervisor.holder.options;
    if options.verbose {
        print_error(format!("getting the lock took {:.6} seconds", asked_at.elapsed().as_secs_f64()));
        print_error(format!("executing {}", options.command()[0].display()));
    }
    supervisor.run_job(fence, lease)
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
                Some(SupervisorEvent::Acquired { key, fence: granted }) => {
                    self.key = key;
                    (fence, deadline) = (granted, Instant::now().checked_add(ttl));
                }
                Some(SupervisorEvent::Confirmed(lease)) if Instant::now() < lease.sigterm_deadline(grace) => {
                    return Ok((fence, lease));
                }
                Some(SupervisorEvent::NotAcquired(AcquireError::TimedOut(freeze))) => {
                    return Err(report_busy_lock(&self.holder.options.lock, freeze));
                }
                Some(SupervisorEvent::NotAcquired(AcquireError::Cancelled)) => {
                    return Err(report_cancelled_wait(&self.holder.options.lock));
                }
                Some(SupervisorEvent::NotAcquired(AcquireError::Superseded(error))) => {
                    return Err(report_superseded_wait(&self.holder.options.lock, &error));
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
                        self.key,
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
        Err(fail(format!("the lock '{}' is lost ({reason}); the command was not started", self.key)))
    }

    /// Makes the holder release the lock or leave its wait queue, and waits up to `timeout` for the outcome.
    fn release_lock(&mut self, timeout: Duration) -> ReleaseOutcome {
        self.job_ended.take().map(|job_ended| job_ended.send(self.has_job_started));
        let deadline = Instant::now() + timeout;
        loop {
            match self.next_event(Some(deadline)) {
                Some(SupervisorEvent::Released(outcome)) => return outcome,
                Some(SupervisorEvent::NotAcquired(_)) => return ReleaseOutcome::NotHeld,
                Some(SupervisorEvent::Signal(received)) => self.received_signals.add(received.signal),
                Some(_) => {}
                None => return ReleaseOutcome::Failed,
            }
        }
    }

    fn run_job(&mut self, fence: u64, lease: ConfirmedLease) -> io::Result<ExitCode> {
        let mut schedule = KillSchedule::new(lease, self.holder.options.grace);
        let job = SupervisedJob::spawn(&self.holder, &self.key, fence).map(|mut job| {
            self.supervise(&mut job, &mut schedule);
            (job.exit_status.unwrap_or(EXIT_FAILURE), job.fatal_signals)
        });
        self.end_lock(schedule.lock_loss.is_some());
        for printer in self.printers.drain(..) {
            let _ = printer.join();
        }
        let (status, fatal_signals) = job?;
        // Looked for after the release, because a signal for the process group can end the job before the wrapper has relayed it.
        let fatal_signal = fatal_signals.iter().find(|signal| self.received_signals.contains(*signal));
        if let (None, Some(signal)) = (self.stop, fatal_signal) {
            print_error(format!("{signal} has killed a process that the command left running"));
            self.stop = Some(Stop::Signal(signal));
        }
        Ok(ExitCode::from(self.stop.map_or(status, |stop| stop.exit_status(status))))
    }

    /// Releases the lock after the job, and says if that has failed.
    fn end_lock(&mut self, is_lost: bool) {
        let released = self.release_lock(if is_lost { RELEASE_ON_ABORT_TIMEOUT } else { RELEASE_TIMEOUT });
        let key = &self.key;
        match released {
            ReleaseOutcome::NotHeld if !is_lost => {
                print_error(format!("the lock '{key}' was lost before the command ended"));
                self.stop.get_or_insert(Stop::LockLost);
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
    }

    /// Runs the command, stops the job if the lock is lost, and returns when the job's last process has exited.
    fn supervise(&mut self, job: &mut SupervisedJob, schedule: &mut KillSchedule) {
        if schedule.due_action(Instant::now()).0 == ChildProcessAction::Run {
            self.has_job_started = true;
            job.start();
        }
        let mut last_action = ChildProcessAction::Run;
        let mut next_scan_at = Instant::now();
        let mut notice_at = None;
        let max_time = self.holder.options.max_time.map(|max_time| (max_time, Instant::now() + max_time));
        while job.reap_children() {
            let now = Instant::now();
            if let (Some(status), Members::All, None) = (job.exit_status, job.members, self.stop) {
                self.handle_command_exit(status, job, schedule);
                notice_at = Some(now + LEFTOVERS_NOTICE_DELAY);
                continue;
            }
            if let Some((max_time, _)) = max_time.filter(|(_, ends_at)| *ends_at <= now) {
                let reason = format!("the command has run for {}, its --max-time", format_duration(max_time));
                self.stop_job(Stop::Overtime, reason, job, schedule);
            }
            let (action, deadline) = schedule.due_action(now);
            self.stop_if_lost(job, schedule);
            let mut wake_times = Vec::from_iter(deadline);
            if action == ChildProcessAction::Run {
                wake_times.extend(max_time.map(|(_, ends_at)| ends_at));
                if notice_at.take_if(|at| *at <= now).is_some() {
                    self.report_leftovers(job);
                }
                let pause =
                    if notice_at.is_some() { process_tree::PROCESS_SCAN_INTERVAL } else { LEFTOVERS_SCAN_INTERVAL };
                wake_times.extend(job.exit_status.map(|_| now + pause));
            // A scan is slow on a busy host, and must not delay the SIGKILL.
            } else if action != last_action || deadline.is_none_or(|at| at >= now + LAST_SCAN_MARGIN) {
                if action != last_action || next_scan_at <= now {
                    match action {
                        ChildProcessAction::Kill => job.kill(),
                        _ => job.terminate(),
                    }
                    (last_action, next_scan_at) = (action, Instant::now() + process_tree::PROCESS_SCAN_INTERVAL);
                }
                wake_times.push(next_scan_at);
            }
            let first_event = self.next_event(wake_times.into_iter().min());
            for event in first_event.into_iter().chain(self.events.try_iter()).collect::<Vec<_>>() {
                self.handle_event(event, job, schedule);
            }
        }
        self.stop_if_lost(job, schedule);
    }

    /// Decides about the processes that the command has left running.
    fn handle_command_exit(&mut self, status: u8, job: &mut SupervisedJob, schedule: &mut KillSchedule) {
        match find_interruption(status, job.killed_by, self.received_signals) {
            Some(signal) => {
                self.stop_job(Stop::Signal(signal), format!("{signal} has ended the command"), job, schedule)
            }
            None if self.holder.options.close => job.members = Members::None,
            None => job.members = Members::InSession,
        }
    }

    fn handle_event(&mut self, event: SupervisorEvent, job: &SupervisedJob, schedule: &mut KillSchedule) {
        match event {
            SupervisorEvent::Signal(received @ ReceivedSignal { signal, .. }) => {
                let is_ignored = signals::is_signal_ignored(signal);
                self.received_signals.extend((!is_ignored).then_some(signal));
                match job.exit_status {
                    Some(_) if is_ignored || self.stop.is_some() => {}
                    Some(_) if stops_leftovers(signal) => {
                        self.stop_job(Stop::Signal(signal), format!("exec has got {signal}"), job, schedule);
                    }
                    _ => job.forward_signal(received),
                }
            }
            SupervisorEvent::WrapperDied => {
                self.stop_job(Stop::WrapperDied, "exec was killed".to_owned(), job, schedule)
            }
            SupervisorEvent::Confirmed(lease) => (schedule.lease, schedule.renewal_refusal) = (lease, None),
            SupervisorEvent::RenewalRefused(reason) => schedule.renewal_refusal = Some(reason),
            SupervisorEvent::Lost(loss) => {
                schedule.record_lock_loss(loss, Instant::now());
                self.stop_if_lost(job, schedule);
            }
            _ => {}
        }
    }

    fn stop_if_lost(&mut self, job: &SupervisedJob, schedule: &mut KillSchedule) {
        if let Some(reason) = schedule.lock_loss.as_ref().map(LockLoss::reason) {
            let reason = format!("the lock '{}' is lost ({reason})", self.key);
            self.stop_job(Stop::LockLost, reason, job, schedule);
        }
    }

    /// Starts the grace period and says why, unless the job is already being stopped.
    fn stop_job(&mut self, stop: Stop, reason: String, job: &SupervisedJob, schedule: &mut KillSchedule) {
        if self.stop.is_none() {
            self.stop = Some(stop);
            schedule.start_grace_period(Instant::now());
            let what =
                if job.exit_status.is_some() { "the processes that the command left running" } else { "the command" };
            self.print(format!("{reason}; stopping {what}"));
        }
    }

    fn report_leftovers(&mut self, job: &SupervisedJob) {
        let processes = job.processes();
        let named =
            processes.iter().take(MAX_NAMED_LEFTOVERS).map(|process| format!("{} ({})", process.name, process.pid));
        let more = (processes.len() > MAX_NAMED_LEFTOVERS).then(|| "and more".to_owned());
        self.print(format!(
            "the command has exited; keeping '{}' and waiting for the processes that it left running: {}. With -o, they \
             would go on without the lock",
            self.key,
            named.chain(more).collect::<Vec<_>>().join(", ")
        ));
    }

    fn print(&mut self, message: String) {
        self.printers.extend(thread::Builder::new().spawn(move || print_error(message)).ok());
    }
}
