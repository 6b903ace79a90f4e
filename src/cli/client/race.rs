//! Tries an operation on several servers in order, without waiting for one that hangs.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

/// How long an attempt runs alone before the next server is tried too.
const DEFAULT_STAGGER: Duration = Duration::from_millis(250);
/// Several attempts may hang on one address, because a load balancer can send the next one to a server that works.
const ATTEMPTS_PER_SERVER_MAX: usize = 3;

type Attempt<S, T> = Arc<dyn Fn(&S) -> io::Result<T> + Send + Sync>;

/// Each attempt runs on its own thread and must have its own timeout. Attempts start only while the race is polled. Those that still run
/// when it is dropped finish unobserved.
pub struct Race<S, T> {
    servers: Vec<S>,
    attempt: Attempt<S, T>,
    stagger: Duration,
    /// The pause between two rounds over all servers; `None` for a single round.
    round_pause: Option<Duration>,
    /// The number of attempts that were started or skipped.
    turns: usize,
    next_turn_at: Instant,
    running_by_server: Vec<usize>,
    sender: Sender<(usize, io::Result<T>)>,
    results: Receiver<(usize, io::Result<T>)>,
}

impl<S: Clone + Send + 'static, T: Send + 'static> Race<S, T> {
    /// A race that tries each of `servers` once. There must be at least one.
    pub fn new(servers: Vec<S>, attempt: impl Fn(&S) -> io::Result<T> + Send + Sync + 'static) -> Self {
        assert!(!servers.is_empty(), "a race needs a server");
        let (sender, results) = mpsc::channel();
        Race {
            running_by_server: vec![0; servers.len()],
            servers,
            attempt: Arc::new(attempt),
            stagger: DEFAULT_STAGGER,
            round_pause: None,
            turns: 0,
            next_turn_at: Instant::now(),
            sender,
            results,
        }
    }

    /// Makes the race start over `pause` after it has tried the last server.
    pub fn repeating(self, pause: Duration) -> Self {
        Race { round_pause: Some(pause), stagger: self.stagger.min(pause), ..self }
    }

    /// Runs a single round until an attempt succeeds. Otherwise returns every server with its error.
    pub fn first_success(mut self) -> Result<T, Vec<(S, io::Error)>> {
        let mut failures = Vec::new();
        while failures.len() < self.servers.len() {
            match self.next_result(Instant::now() + self.stagger) {
                Some((_, Ok(success))) => return Ok(success),
                Some((server, Err(error))) => failures.push((server, error)),
                None => {}
            }
        }
        Err(failures)
    }

    /// Starts the attempts that are due, and waits for one to end. Returns `None` at `deadline`.
    pub fn next_result(&mut self, deadline: Instant) -> Option<(S, io::Result<T>)> {
        loop {
            if self.has_turn_left() && self.next_turn_at <= Instant::now() {
                self.start_attempt();
            }
            let wake_at = if self.has_turn_left() { self.next_turn_at.min(deadline) } else { deadline };
            if let Ok((at, result)) = self.results.recv_timeout(wake_at.saturating_duration_since(Instant::now())) {
                self.running_by_server[at] -= 1;
                if !self.is_between_rounds() {
                    self.next_turn_at = Instant::now();
                }
                return Some((self.servers[at].clone(), result));
            }
            if deadline <= Instant::now() {
                return None;
            }
        }
    }

    fn has_turn_left(&self) -> bool {
        self.round_pause.is_some() || self.turns < self.servers.len()
    }

    fn is_between_rounds(&self) -> bool {
        self.turns.is_multiple_of(self.servers.len())
    }

    fn start_attempt(&mut self) {
        let at = self.turns % self.servers.len();
        self.turns += 1;
        self.next_turn_at =
            Instant::now() + self.round_pause.filter(|_| self.is_between_rounds()).unwrap_or(self.stagger);
        if self.running_by_server[at] == ATTEMPTS_PER_SERVER_MAX {
            return;
        }
        self.running_by_server[at] += 1;
        let server = self.servers[at].clone();
        let attempt = self.attempt.clone();
        let sender = self.sender.clone();
        if let Err(error) = std::thread::Builder::new().spawn(move || drop(sender.send((at, attempt(&server))))) {
            let _ = self.sender.send((at, Err(error)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[test]
    fn a_server_that_hangs_or_fails_is_passed_over() {
        let (_keep_hanging, hang) = mpsc::channel::<()>();
        let hang = Mutex::new(hang);
        let race = Race::new(vec!["hangs", "fails", "works"], move |server| match *server {
            "hangs" => Err(io::Error::other(hang.lock().unwrap().recv().unwrap_err())),
            "fails" => Err(io::ErrorKind::ConnectionRefused.into()),
            server => Ok(server),
        });
        assert_eq!(race.first_success().ok(), Some("works"));
    }

    #[test]
    fn a_single_round_reports_every_failure() {
        let race = Race::<_, ()>::new(vec![1, 2], |_| Err(io::ErrorKind::ConnectionRefused.into()));
        assert_eq!(race.first_success().unwrap_err().len(), 2);
    }

    #[test]
    fn a_repeating_race_tries_a_server_again() {
        let attempts = AtomicUsize::new(0);
        let succeed_later = move |(): &()| {
            if attempts.fetch_add(1, Ordering::SeqCst) < 5 { Err(io::Error::other("down")) } else { Ok(()) }
        };
        let mut race = Race::new(vec![()], succeed_later).repeating(Duration::from_millis(1));
        while race.next_result(Instant::now() + Duration::from_secs(60)).expect("an attempt ends").1.is_err() {}
    }
}
