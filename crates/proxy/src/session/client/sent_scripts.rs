//! The scripts whose text a connection has sent. No I/O.

use std::cell::{Cell, RefCell};

use lockgate_core::domain::FastMap;
use lockgate_upstream::client_scripts::Digest;

/// A connection remembers the first scripts that it has sent, which are those that a program defines at its start.
const SENT_SCRIPTS_MAX: usize = 1024;

#[derive(Clone, Copy)]
pub struct SentScript {
    /// The number of server changes before it was sent.
    pub server_changes: u64,
    pub is_on_all_masters: bool,
}

#[derive(Default)]
pub struct SentScripts {
    by_digest: RefCell<FastMap<Digest, SentScript>>,
    /// Stands for all beyond the limit.
    others: Cell<Option<SentScript>>,
}

impl SentScripts {
    pub fn add(&self, digest: Digest, script: SentScript) {
        let mut by_digest = self.by_digest.borrow_mut();
        if by_digest.len() < SENT_SCRIPTS_MAX || by_digest.contains_key(&digest) {
            by_digest.insert(digest, script);
        } else if self.others.get().is_none() {
            // Any unknown digest is taken for one of these. A client that tries each new script by its digest first must stay connected.
            self.others.set(Some(SentScript { is_on_all_masters: true, ..script }));
        }
    }

    pub fn find(&self, digest: &Digest) -> Option<SentScript> {
        self.by_digest.borrow().get(digest).copied().or(self.others.get())
    }

    pub fn clear(&self) {
        self.by_digest.take();
    }
}
