//! A queue with the lock that it is about, driven as the engine drives it.

mod loads;
mod messages;
mod timers;

use std::collections::HashMap;

use super::*;
use crate::logic::fair::poller::hash_token;

fn at(ms: u64) -> MonotonicTime {
    MonotonicTime(ms * 1000)
}

struct Lock {
    queue: PollerQueue<()>,
    is_held: bool,
    first_attempts: HashMap<String, FirstAttempt>,
    passes: usize,
}

impl Lock {
    /// A lock that is held from the start.
    fn new(style: WaitStyle) -> Lock {
        let mut queue = PollerQueue::new(at(0), at(0));
        queue.set_style(style);
        Lock { queue, is_held: true, first_attempts: HashMap::new(), passes: 0 }
    }

    /// Returns whether `name` gets the lock. Names with the same text before a colon are threads of one process.
    fn attempt(&mut self, name: &str, ms: u64) -> bool {
        let process_hash = name.split_once(':').map_or(0, |(process, _)| hash_token(process.as_bytes()));
        let id = ContenderId { process_hash, ..ContenderId::new(name.as_bytes(), None) };
        let queue = &mut self.queue;
        let now = at(ms);
        let first_attempt = self.first_attempts.get(name).copied();
        let contender = Contender { id, first_attempt, has_retried: queue.get(id.token_hash).is_some() };
        let turn = queue.turn(&contender, now);
        match first_attempt {
            Some(first_attempt) if !contender.has_retried => {
                queue.insert(name.as_bytes().into(), id, first_attempt, ())
            }
            Some(_) => {}
            None => {
                self.first_attempts.insert(name.into(), FirstAttempt { arrival_us: now.0, at: now, reply: None });
            }
        }
        queue.on_retry(id, (), now);
        if matches!(turn, Turn::Behind { .. }) {
            queue.on_refused_for_order(&contender, now);
        } else if self.is_held {
            queue.on_upstream_refusal(0, KeySize::STRING, now, now);
        } else {
            self.passes += usize::from(queue.is_passing(&contender, now));
            queue.on_grant(id.token_hash, Some(KeySize::STRING), now);
            self.first_attempts.remove(name);
            self.is_held = true;
            return true;
        }
        queue.on_sleep(id.token_hash, false, now);
        false
    }

    /// Lets each client try at its first time and then at its interval, before `until_ms`. Nobody may get the lock.
    fn poll(&mut self, clients: &[(&str, u64, usize)], until_ms: u64) {
        let times =
            |&(name, first_ms, interval_ms)| (first_ms..until_ms).step_by(interval_ms).map(move |ms| (ms, name));
        let mut attempts: Vec<(u64, &str)> = clients.iter().flat_map(times).collect();
        attempts.sort_unstable();
        attempts.into_iter().for_each(|(ms, name)| assert!(!self.attempt(name, ms), "{name} at {ms}"));
    }

    fn release(&mut self, ms: u64) {
        self.is_held = false;
        self.queue.on_read(Some(KeySize::ABSENT), at(ms), at(ms));
    }

    /// When a try-lock first gets the lock, from `from_ms` on.
    fn first_try_that_succeeds(&mut self, from_ms: u64) -> u64 {
        (from_ms..).find(|ms| self.attempt(&format!("try {ms}"), *ms)).unwrap()
    }
}
