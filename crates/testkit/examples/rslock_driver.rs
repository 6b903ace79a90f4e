//! The Rust driver of the lock library tests: runs rslock. `tests/clients/python/lock_libraries/driver.py` describes the line protocol.

#![allow(clippy::unwrap_used)]

use rslock::{Lock, LockError, LockManager};
use std::collections::HashMap;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

const DEFAULT_RETRY_DELAY: Duration = Duration::from_millis(200);

struct Contender {
    /// Clones of a manager share its connection.
    manager: LockManager,
    name: String,
    lease: Duration,
    held: Option<Lock>,
    verbs: UnboundedReceiver<String>,
}

impl Contender {
    /// Makes at most `attempts` attempts, or rslock's default number, and replies with `refusal` if they all fail.
    async fn lock(&mut self, attempts: Option<u32>, refusal: &'static str) -> Result<&'static str, LockError> {
        let mut manager = self.manager.clone();
        if let Some(attempts) = attempts {
            manager.set_retry(attempts, DEFAULT_RETRY_DELAY);
        }
        let result = tokio::select! {
            result = manager.lock(self.name.as_bytes(), self.lease) => result,
            // Only `cancel` can arrive during a request.
            _ = self.verbs.recv() => return Ok("cancelled"),
        };
        match result {
            Ok(lock) => {
                self.held = Some(lock);
                Ok("granted")
            }
            Err(LockError::Unavailable) => Ok(refusal),
            Err(error) => Err(error),
        }
    }

    async fn time_get(&self) -> Result<Duration, LockError> {
        let started = Instant::now();
        self.manager.query_redis_for_key_value(b"unrelated").await?;
        Ok(started.elapsed())
    }

    async fn run(&mut self, verb: &str) -> Result<String, LockError> {
        let reply = match verb {
            // rslock connects at its first command.
            "open" => self.time_get().await.map(|_| "opened")?,
            "try" => self.lock(Some(1), "refused").await?,
            "acquire" => self.lock(Some(u32::MAX), "gave-up").await?,
            "wait" => self.lock(None, "gave-up").await?,
            "release" => {
                self.held.take().unwrap().release().await;
                "released"
            }
            "get" => return Ok(format!("got {}", self.time_get().await?.as_micros())),
            "close" => "closed",
            _ => "error unknown request",
        };
        Ok(reply.to_owned())
    }

    async fn serve(mut self, id: String) {
        while let Some(verb) = self.verbs.recv().await {
            if verb == "cancel" {
                continue;
            }
            match self.run(&verb).await {
                Ok(reply) => println!("{id} {reply}"),
                Err(error) => println!("{id} error {error}"),
            }
        }
    }
}

fn main() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let tasks = runtime.handle().clone();
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));

    let mut contenders = HashMap::new();
    let mut shared_managers = HashMap::new();
    for line in std::io::stdin().lines() {
        let line = line.unwrap();
        let fields: Vec<&str> = line.split(' ').collect();
        if let [id, "open", _adapter, port, name, lease_ms, ref client @ ..] = fields[..] {
            let connect = || LockManager::new(vec![format!("redis://127.0.0.1:{port}")]);
            let manager = match client {
                [client] => shared_managers.entry(format!("{port} {client}")).or_insert_with(connect).clone(),
                _ => connect(),
            };
            let lease = Duration::from_millis(lease_ms.parse().unwrap());
            let (sender, verbs) = unbounded_channel();
            contenders.insert(id.to_owned(), sender);
            tasks.spawn(Contender { manager, name: name.to_owned(), lease, held: None, verbs }.serve(id.to_owned()));
        }
        contenders[fields[0]].send(fields[1].to_owned()).unwrap();
        if fields[1] == "close" {
            contenders.remove(fields[0]);
        }
    }
}
