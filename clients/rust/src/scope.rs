//! What the calls of one `Locks` share.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use redis::{Cmd, Value};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::error::{Error, Loss};
use crate::hold::entry::Entry;
use crate::hold::state::{Hold, Key};
use crate::link::{Link, NODE_PATIENCE};
use crate::local_queue::{self, LocalQueue};
use crate::options::Options;
use crate::owner::{Owner, Turn, unique_owner};
use crate::session::Session;
use crate::sync::{Mutex, OnDrop};

/// How long a caller waits for a release before that goes on in the background.
pub(crate) const RELEASE_PATIENCE: Duration = Duration::from_secs(2);

pub(crate) struct Scope {
    pub session: Arc<Session>,
    name: String,
    prefix: String,
    /// The holds whose tasks run, by their stored keys.
    holds: Mutex<HashMap<String, LocalQueue>>,
    is_closed: watch::Sender<bool>,
}

impl Scope {
    pub fn new(session: Session, name: String, prefix: String) -> Self {
        Scope {
            session: Arc::new(session),
            name,
            prefix,
            holds: Mutex::default(),
            is_closed: watch::Sender::new(false),
        }
    }

    pub fn stored_key(&self, key: &str) -> String {
        [&self.prefix, key].concat()
    }

    pub fn new_owner(&self) -> Arc<Owner> {
        Owner::new(if self.name.is_empty() { unique_owner() } else { format!("{}:{}", self.name, unique_owner()) })
    }

    /// Starts the task that takes one of `keys`.
    pub fn start_hold(
        self: &Arc<Self>,
        keys: &[&str],
        (owner, turn): (Arc<Owner>, Turn),
        options: &Arc<Options>,
        deadline: Option<Instant>,
    ) -> Entry {
        let keys = keys.iter().map(|key| Key { given: (*key).to_owned(), stored: self.stored_key(key) }).collect();
        let entry = Entry::first(Hold::new(keys, owner, options.clone(), self.session.clone()));
        let scope = self.clone();
        let hold = entry.hold.clone();
        for key in &hold.keys {
            self.holds.lock().entry(key.stored.clone()).or_default().holds.push(Arc::downgrade(&hold));
        }
        let heirs = self.clone();
        let task = crate::hold::run(hold.clone(), turn, deadline, move |hold| heirs.pass_on(hold));
        let forget = OnDrop(move || scope.forget(&hold));
        tokio::spawn(async move {
            task.await;
            drop(forget);
        });
        entry
    }

    /// Waits for the releases of `key` that dropped locks have begun, which a single try would otherwise take for a holder.
    pub async fn await_releases(&self, key: &str) {
        let holds = self.holds.lock().get(&self.stored_key(key)).map(|queue| queue.holds.clone()).unwrap_or_default();
        await_ends(holds.iter().filter_map(Weak::upgrade).filter(|hold| !hold.has_users()).collect()).await;
    }

    /// Sends a command that only reads.
    pub async fn query(&self, command: Cmd) -> Result<Value, Error> {
        let mut link = Link::new(&self.session, "", "");
        let reply = match link.call(|| command.clone(), NODE_PATIENCE).await {
            // The connection may have been stale.
            Err(error) if error.is_transient() && link.sent_count > 0 => {
                link.call(|| command.clone(), NODE_PATIENCE).await
            }
            reply => reply,
        };
        Ok(reply?.value)
    }

    pub async fn close(&self) {
        self.is_closed.send_replace(true);
        let holds: Vec<Weak<Hold>> = self.holds.lock().values().flat_map(|queue| queue.holds.clone()).collect();
        let is_held = |hold: &Arc<Hold>| hold.has_users() && hold.granted().is_some();
        let (held, ending): (Vec<_>, Vec<_>) = holds.iter().filter_map(Weak::upgrade).partition(is_held);
        held.iter().for_each(|hold| hold.lose(Loss::Closed));
        await_ends(ending).await;
    }

    /// Runs `call` unless the locks are closed, or until they are.
    pub async fn while_open<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let mut changes = self.is_closed.subscribe();
        let result = tokio::select! {
            biased;
            _ = changes.wait_for(|is_closed| *is_closed) => Err(Error::closed()),
            result = call => result,
        };
        // A lock that was granted while another thread closed the locks is not told of that.
        if *self.is_closed.borrow() { Err(Error::closed()) } else { result }
    }

    fn pass_on(&self, hold: &Arc<Hold>) {
        let heirs = self.holds.lock().get_mut(hold.stored_key()).map(|queue| queue.record_miss(Instant::now()));
        local_queue::pass_on(hold, &heirs.unwrap_or_default());
    }

    fn forget(&self, hold: &Arc<Hold>) {
        let mut holds = self.holds.lock();
        for key in &hold.keys {
            let Some(of_key) = holds.get_mut(&key.stored) else { continue };
            of_key.holds.retain(|other| other.as_ptr() != Arc::as_ptr(hold));
            if of_key.holds.is_empty() {
                holds.remove(&key.stored);
            }
        }
    }
}

async fn await_ends(holds: Vec<Arc<Hold>>) {
    let _ = timeout(RELEASE_PATIENCE, join_all(holds.iter().map(|hold| hold.ended()))).await;
}
