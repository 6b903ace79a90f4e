//! The Rust driver of the lock library tests: runs rslock. `tests/clients/python/lock_libraries/driver.py` describes the line protocol.

#![allow(clippy::unwrap_used)]

use rslock::{Lock, LockError, LockManager};
use std::collections::HashMap;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

const DEFAULT_RETRY_DELAY: Duration = Duration::from_millis(200);

struct Contender {
    manager: LockManager,
    name: String,
    lease: Duration,
    held: Option<Lock>,
}

impl Contender {
    async fn lock(&mut self, attempts: u32) -> Result<&'static str, LockError> {
        self.manager.set_retry(attempts, DEFAULT_RETRY_DELAY);
        match self.manager.lock(self.name.as_bytes(), self.lease).await {
            Ok(lock) => {
                self.held = Some(lock);
                Ok("granted")
            }
            Err(LockError::Unavailable) => Ok("refused"),
            Err(error) => Err(error),
        }
    }

    async fn run(&mut self, verb: &str) -> Result<&'static str, LockError> {
        match verb {
            // rslock connects at its first command.
            "open" => self.manager.query_redis_for_key_value(b"connect").await.map(|_| "opened"),
            "try" => self.lock(1).await,
            "acquire" => self.lock(u32::MAX).await,
            "release" => {
                self.held.take().unwrap().release().await;
                Ok("released")
            }
            _ => panic!("unknown request '{verb}'"),
        }
    }

    fn serve(mut self, id: &str, verbs: Receiver<String>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for verb in verbs {
            match runtime.block_on(self.run(&verb)) {
                Ok(reply) => println!("{id} {reply}"),
                Err(error) => println!("{id} error {error}"),
            }
        }
    }
}

fn main() {
    let mut contenders = HashMap::new();
    for line in std::io::stdin().lines() {
        let line = line.unwrap();
        let fields: Vec<&str> = line.split(' ').collect();
        if let [id, "open", _adapter, port, name, lease_ms] = fields[..] {
            let contender = Contender {
                manager: LockManager::new(vec![format!("redis://127.0.0.1:{port}")]),
                name: name.to_owned(),
                lease: Duration::from_millis(lease_ms.parse().unwrap()),
                held: None,
            };
            let (sender, verbs) = channel();
            let id = id.to_owned();
            contenders.insert(id.clone(), sender);
            std::thread::spawn(move || contender.serve(&id, verbs));
        }
        contenders[fields[0]].send(fields[1].to_owned()).unwrap();
    }
}
