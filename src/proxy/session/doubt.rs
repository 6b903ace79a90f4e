//! Finds out what a failed `HELLO` has changed. Redis 7.0 applies the options in order and keeps those before the one that it rejects. The
//! client stays on a dedicated link until its user and name have been verified.

use super::handshake::HelloOption;
use super::transaction::SessionChange;
use super::{Gone, Session};
use crate::commands::client::kept_name;
use crate::protocol::args::encode_command;
use crate::protocol::frame::{self, Value};
use crate::proxy::client_list;
use crate::upstream::call::Caller;
use crate::upstream::dial::{Credentials, Identity};

/// The options of failed `HELLO` commands that may have been applied, in order.
#[derive(Default)]
pub(super) struct Doubt {
    options: Vec<HelloOption>,
}

impl Doubt {
    /// Records a `HELLO` with `options` whose error starts with `first_word`.
    pub(super) fn refused(&mut self, mut options: Vec<HelloOption>, word: &[u8]) {
        if word.starts_with(b"WRONGPASS") {
            // One password was wrong, so the last `AUTH` option either failed or was not reached.
            let last = options.iter().rposition(|option| matches!(option, HelloOption::Auth(_)));
            options.truncate(last.unwrap_or(0));
        }
        self.options.extend(options);
    }

    /// Drops the `AUTH` options, once a reply has shown the connection's user.
    pub(super) fn is_user_known(&mut self) {
        self.options.retain(|option| !matches!(option, HelloOption::Auth(_)));
    }

    /// Drops the `SETNAME` options, once a reply has shown the connection's name.
    pub(super) fn is_name_known(&mut self) {
        self.options.retain(|option| !matches!(option, HelloOption::Name(_)));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.options.is_empty()
    }

    fn has_users(&self) -> bool {
        self.options.iter().any(|option| matches!(option, HelloOption::Auth(_)))
    }

    fn has_names(&self) -> bool {
        self.options.iter().any(|option| matches!(option, HelloOption::Name(_)))
    }

    /// The credentials that authenticated the client as `user`, or `None` if the user has not changed.
    fn credentials(&self, user: &[u8], before: &Identity) -> Option<Credentials> {
        if matches!(before, Identity::Named(known) if known.name() == user) {
            return None;
        }
        self.options.iter().find_map(|option| match option {
            HelloOption::Auth(auth) if auth.user.as_deref() == Some(user) => Some(auth.clone()),
            _ => None,
        })
    }

    fn is_name(&self, name: &[u8]) -> bool {
        self.options.iter().any(|option| matches!(option, HelloOption::Name(other) if other == name))
    }
}

impl Session {
    /// Asks the upstream what a failed `HELLO` has changed, before anything depends on it. This is skipped inside a transaction, where all
    /// commands go to the dedicated link anyway.
    pub(super) async fn dispel_doubt(&mut self) -> Result<(), Gone> {
        if self.own.as_ref().is_none_or(|own| own.talk.doubt().is_none()) {
            return Ok(());
        }
        self.take_replies().await?;
        let Some(own) = self.own.as_ref().filter(|own| own.is_plain() && !own.talk.is_pubsub_only()) else {
            return Ok(());
        };
        let (asks_user, asks_name) =
            own.talk.doubt().map_or((false, false), |doubt| (doubt.has_users(), doubt.has_names()));
        if asks_user {
            let reply = self.ask_own(&encoded(&[b"ACL", b"WHOAMI"])).await?;
            // If `ACL WHOAMI` is denied, `CLIENT LIST` shows the user.
            let reply = if reply.starts_with(b"-NOPERM") { self.listed(b"user").await? } else { reply };
            let is_told = self.is_user(&reply);
            if let Some(own) = self.own.as_mut() {
                own.talk.user_is_known(is_told);
            }
        }
        if asks_name {
            let reply = self.ask_own(&encoded(&[b"CLIENT", b"GETNAME"])).await?;
            // An unauthenticated client cannot run `CLIENT GETNAME`.
            let reply = if reply.starts_with(b"-") { self.listed(b"name").await? } else { reply };
            self.is_named(&reply);
            if let Some(own) = self.own.as_mut() {
                own.talk.name_is_known();
            }
        }
        self.apply_changes();
        self.release_own();
        Ok(())
    }

    /// Returns `field` of the dedicated link's `CLIENT LIST` line as a bulk reply, or nothing if it is unavailable.
    async fn listed(&mut self, field: &[u8]) -> Result<Vec<u8>, Gone> {
        let id = self.own.as_ref().map_or(0, |own| own.link.upstream_id()).to_string();
        let links = self.worker.links();
        let question = encoded(&[b"CLIENT", b"LIST", b"ID", id.as_bytes()]);
        let listed = self.guard(links.caller(&links.service_pool(links.default_db())).call(question)).await?;
        let mut out = Vec::new();
        if let Ok(Value::Bulk(line)) = frame::decode(&listed.unwrap_or_default())
            && let Some(value) = client_list::value_of(line, field)
        {
            frame::bulk(value, &mut out);
        }
        Ok(out)
    }

    /// Adopts the user that `reply` names. Returns `false` if the reply does not reveal the user.
    fn is_user(&mut self, reply: &[u8]) -> bool {
        let Some(own) = self.own.as_mut() else { return true };
        match frame::decode(reply) {
            Ok(Value::Bulk(user)) => {
                if let Some(credentials) =
                    own.talk.doubt().and_then(|doubt| doubt.credentials(user, &self.key.identity))
                {
                    own.talk.has_changed(SessionChange::Identity(credentials));
                }
                true
            }
            // `NOAUTH` shows that the connection is still unauthenticated.
            _ => reply.starts_with(b"-NOAUTH"),
        }
    }

    fn is_named(&mut self, reply: &[u8]) {
        let Some(doubt) = self.own.as_ref().and_then(|own| own.talk.doubt()) else { return };
        if let Ok(Value::Bulk(name)) = frame::decode(reply)
            && doubt.is_name(kept_name(name))
        {
            self.card().profile().name = kept_name(name).to_vec();
        }
    }
}

fn encoded(words: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(words, &mut out);
    out
}
