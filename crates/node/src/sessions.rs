//! What the lock service can ask about a client's connection. A client does not say whether it still waits, but its connection hints at that.

use std::sync::OnceLock;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionState {
    Closed,
    /// It is in a blocking command, such as `BLPOP`.
    Blocked,
    Open,
}

type Lookup = Box<dyn Fn(u64) -> SessionState + Send + Sync>;

/// Without a lookup, every session is open.
#[derive(Default)]
pub struct Sessions(OnceLock<Lookup>);

impl Sessions {
    /// `lookup` gets the ID of a session. It is called under the mutexes of tables, so it must neither block nor call back.
    pub fn set_lookup(&self, lookup: impl Fn(u64) -> SessionState + Send + Sync + 'static) {
        assert!(self.0.set(Box::new(lookup)).is_ok(), "a node has one registry of sessions");
    }

    pub fn state_of(&self, session_id: u64) -> SessionState {
        self.0.get().map_or(SessionState::Open, |lookup| lookup(session_id))
    }
}
