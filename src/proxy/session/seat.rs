//! The per-user connection limit (`acl.limits.NAME.max_connections`).

use super::{Gone, Session};
use crate::observe::seldom::Seldom;
use crate::proxy::registry::Wish;

impl Session {
    /// Counts the connection towards its current user's limit. Over the limit, sends an error unless `already_replied`, and disconnects.
    pub(super) async fn takes_seat(&mut self, is_answered: bool) -> Result<(), Gone> {
        let Err(line) = self.count_for_user() else { return Ok(()) };
        if !is_answered {
            self.answer_line(&format!("-{line}"));
        }
        self.flushed().await?;
        Err(Gone)
    }

    /// Enforces the limit after the user changed on the dedicated link, as by `AUTH` inside a transaction. The client already has its
    /// reply.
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
