//! Owner names, and the turns that the calls with one name take on a key.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::sync::Mutex;

/// A name that no other owner has: `HOST:PID:RANDOM`.
///
/// Every part comes from the system at each call, so copies of one process image differ.
///
/// # Panics
///
/// If the system has no source of random numbers.
pub fn unique_owner() -> String {
    let random = getrandom::u64().expect("the system has random numbers");
    format!("{}:{}:{random:016x}", host_name(), std::process::id())
}

#[cfg(unix)]
fn host_name() -> String {
    nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(not(unix))]
fn host_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_default()
}

/// The right to use an owner's name on one key.
pub(crate) type Turn = OwnedMutexGuard<()>;

/// The server takes an owner's calls on one key for repeats of each other, so only one may be under way at a time.
pub(crate) struct Owner {
    pub name: String,
    turns: Mutex<HashMap<String, Weak<AsyncMutex<()>>>>,
    /// The keys for which a command with this name got no reply, and could still affect a later call.
    retired_keys: Mutex<HashSet<String>>,
}

impl Owner {
    pub fn new(name: String) -> Arc<Self> {
        Arc::new(Owner { name, turns: Mutex::default(), retired_keys: Mutex::default() })
    }

    /// The queue of the calls that want `key` under this name. It is first come, first served.
    pub fn turns(&self, key: &str) -> Arc<AsyncMutex<()>> {
        let mut turns = self.turns.lock();
        turns.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
            if turns.len() == turns.capacity() {
                turns.retain(|_, queue| queue.strong_count() > 0);
            }
            let queue = Arc::default();
            turns.insert(key.to_owned(), Arc::downgrade(&queue));
            queue
        })
    }

    pub fn retire(&self, key: &str) {
        self.retired_keys.lock().insert(key.to_owned());
    }

    pub fn is_retired(&self, key: &str) -> bool {
        self.retired_keys.lock().contains(key)
    }
}
