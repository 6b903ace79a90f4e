//! A user may have so many connections at a time (`acl.limits.NAME.max_connections`).

use super::{Gone, Session};
use crate::observe::seldom::Seldom;
use crate::proxy::registry::Wish;

impl Session {
    /// The client has become its user, and is counted as such from here on. One too many is told so, unless it `is_answered` already, and closed.
    pub(super) async fn takes_seat(&mut self, is_answered: bool) -> Result<(), Gone> {
        let Err(line) = self.count_for_user() else { return Ok(()) };
        if !is_answered {
            self.answer_line(&format!("-{line}"));
        }
        self.flushed().await?;
        Err(Gone)
    }

    /// The same when the user changed on the dedicated link, as by `AUTH` inside a transaction, and the client already has the reply.
    pub(super) fn enforce_user_connections(&mut self) {
        if self.count_for_user().is_err() {
            self.card().wish(Wish::Kill);
        }
    }

    fn count_for_user(&mut self) -> Result<(), String> {
        let limits = self.worker.coordinator().user_limits().clone();
        if !limits.are_there() {
            return Ok(());
        }
        let user = self.card().profile().user.clone();
        if self.seat.as_ref().is_some_and(|seat| seat.is_of(&user)) {
            return Ok(());
        }
        self.seat = None;
        match limits.seat(&user) {
            Ok(seat) => {
                self.seat = seat;
                Ok(())
            }
            Err(line) => {
                static FULL: Seldom = Seldom::new();
                if let Some(times) = FULL.happened() {
                    tracing::warn!(times, user = %user.escape_ascii(), addr = self.card().peer, "a client was rejected: {line}");
                }
                Err(line)
            }
        }
    }
}
