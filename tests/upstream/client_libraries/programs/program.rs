//! One running program: a thread that asks a driver's session for one round after another, and notes the outcomes.

use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use lockgate_testkit::poll_until;

use super::errors::Error;
use super::phase::Phase;
use crate::client_libraries::driver::Session;
use crate::client_libraries::table::Setup;

/// Leaves the CPU to the servers.
const PAUSE: Duration = Duration::from_millis(150);

pub struct Program(Arc<Shared>);

struct Shared {
    /// Also the start of its keys.
    name: String,
    client: &'static str,
    log: Mutex<Log>,
    /// Locked during a round, and during a pause.
    session: Mutex<Session>,
}

struct Log {
    phase: Phase,
    errors: Vec<Error>,
    /// When the latest round began that finished without an error.
    last_good_round: Option<Instant>,
    last_reply: String,
}

impl Program {
    /// `target` is the master's name and the addresses. The thread ends with the program, or with its driver if a round hangs.
    pub fn start(session: Session, setup: Setup, target: &str, instance: &str) -> Self {
        let Setup { client, mode } = setup;
        let log = Log { phase: Phase::ColdStart, errors: Vec::new(), last_good_round: None, last_reply: String::new() };
        let name = format!("{client}:{mode}:{instance}");
        let shared = Arc::new(Shared { name, client, log: Mutex::new(log), session: Mutex::new(session) });
        let weak = Arc::downgrade(&shared);
        let connect = format!("connect {client} {mode} {target}");
        std::thread::spawn(move || work(&weak, &connect));
        Self(shared)
    }

    pub fn begin(&self, phase: Phase) {
        self.0.log().phase = phase;
    }

    /// Waits for the end of the current round. No other begins until the guard is dropped.
    pub fn pause(&self) -> MutexGuard<'_, Session> {
        let session = poll_until(lockgate_testkit::TIMEOUT, || self.0.session.try_lock().ok());
        session.unwrap_or_else(|| panic!("a round of {} hangs", self.0.name))
    }

    /// Waits for a round that begins after `since`, and finishes without an error.
    pub fn await_good_round(&self, since: Instant, deadline: Instant) -> Result<(), String> {
        let has_worked = || (self.0.log().last_good_round >= Some(since)).then_some(());
        poll_until(deadline.saturating_duration_since(Instant::now()), has_worked).ok_or_else(|| {
            let Log { phase, last_reply, .. } = &*self.0.log();
            format!("{phase:?}, {}: stays broken; its last round gave: {last_reply}", self.0.name)
        })
    }

    pub fn errors(&self) -> Vec<Error> {
        self.0.log().errors.clone()
    }
}

/// Returns once the program is dropped or its driver has ended.
fn work(program: &Weak<Shared>, connect: &str) -> Option<()> {
    while program.upgrade()?.call(connect)? != "OK" {
        std::thread::sleep(PAUSE);
    }
    for round in 0_u64.. {
        let program = program.upgrade()?;
        let started_at = Instant::now();
        if program.call(&format!("work {} {round}", program.name))? == "true" {
            program.log().last_good_round = Some(started_at);
        }
        std::thread::sleep(PAUSE);
    }
    None
}

impl Shared {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap()
    }

    /// Notes the errors in the reply. They belong to the phase in which the call ends, because that may have caused them.
    fn call(&self, request: &str) -> Option<String> {
        let session = self.session.lock().ok()?;
        let started_at = Instant::now();
        let reply = session.call_until_exit(request)?;
        let mut log = self.log();
        let phase = log.phase;
        let texts = reply.strip_prefix("error ").into_iter().flat_map(|errors| errors.split('\t'));
        log.errors.extend(texts.map(|text| Error {
            program: self.name.clone(),
            client: self.client,
            phase,
            round_time: started_at.elapsed(),
            text: text.to_owned(),
        }));
        log.last_reply.clone_from(&reply);
        Some(reply)
    }
}
