//! What the replies on a dedicated link have shown about the session's user, name, database and protocol.
//!
//! A failed `HELLO` may have changed some of them: Redis 7.0 applies the options in order and keeps those before the one that it rejects.
//! The client stays on its dedicated link until its user and name have been verified.

use super::effects::{CommandEffect, SessionChange};
use crate::session::auth::{HelloOption, is_wrong_password};
use crate::wire::bulk_text;
use lockgate_resp::commands::client::truncate_client_name;
use lockgate_upstream::connect::{Credentials, Identity};

/// Changes of user, name, database or protocol that upstream replies have shown, and that the session must still apply or verify.
#[derive(Default)]
pub struct SessionChanges {
    pub accepted: Vec<SessionChange>,
    pub wrong_credentials: Vec<Credentials>,
    /// The options of failed `HELLO` commands that may have been applied, in order. Complete only when no replies are pending.
    unverified_hello: Vec<HelloOption>,
    /// A failed `HELLO` may have changed the user, and the upstream did not reveal the current one.
    pub is_user_unknown: bool,
}

impl SessionChanges {
    pub fn has_unverified_hello(&self) -> bool {
        !self.unverified_hello.is_empty()
    }

    pub fn has_unverified_user(&self) -> bool {
        self.unverified_hello.iter().any(|option| option.credentials().is_some())
    }

    pub fn has_unverified_name(&self) -> bool {
        self.unverified_hello.iter().any(|option| option.client_name().is_some())
    }

    pub fn record_accepted(&mut self, change: SessionChange) {
        if let SessionChange::Identity(_) | SessionChange::Hello { auth: Some(_), .. } | SessionChange::Reset = change {
            self.unverified_hello.retain(|option| option.credentials().is_none());
            self.is_user_unknown = false;
        }
        self.accepted.push(change);
    }

    /// Records an `AUTH` or `HELLO` that ran and failed with an error that starts with `first_word`.
    pub fn record_auth_failure(&mut self, effect: CommandEffect, first_word: &[u8]) {
        if is_wrong_password(first_word) {
            self.wrong_credentials.extend(effect.credentials().cloned());
        }
        let CommandEffect::Hello { unverified: mut options, .. } = effect else { return };
        if first_word.starts_with(b"WRONGPASS") {
            // One password was wrong, so the last `AUTH` option either failed or was not reached.
            options.truncate(options.iter().rposition(|option| option.credentials().is_some()).unwrap_or(0));
        }
        self.unverified_hello.extend(options);
    }

    /// Records the user from an `ACL WHOAMI` `reply` after a failed `HELLO`. `previous` is the identity before that `HELLO`.
    pub fn verify_user(&mut self, reply: &[u8], previous: &Identity) {
        let options = self.unverified_hello.extract_if(.., |option| option.credentials().is_some()).collect::<Vec<_>>();
        let Some(user) = bulk_text(reply) else {
            // `NOAUTH` shows that the connection is still unauthenticated.
            return self.is_user_unknown = !reply.starts_with(b"-NOAUTH");
        };
        self.is_user_unknown = false;
        if !matches!(previous, Identity::Named(known) if known.user_or_default() == user)
            && let Some(credentials) =
                options.iter().filter_map(HelloOption::credentials).find(|auth| auth.user_or_default() == user)
        {
            self.record_accepted(SessionChange::Identity(credentials.clone()));
        }
    }

    /// Returns the client name in the upstream's `reply` if a failed `HELLO` has set it.
    pub fn verify_name(&mut self, reply: &[u8]) -> Option<Vec<u8>> {
        let options = self.unverified_hello.extract_if(.., |option| option.client_name().is_some()).collect::<Vec<_>>();
        let name = truncate_client_name(bulk_text(reply)?);
        options.iter().filter_map(HelloOption::client_name).find(|set| *set == name).map(<[u8]>::to_vec)
    }
}
