//! Finds out what a failed `HELLO` has changed. Redis 7.0 applies the options in order and keeps those before the one that it rejects. The
//! client stays on a dedicated link until its user and name have been verified.

use super::handshake::HelloOption;
use super::transaction::SessionChange;
use super::{Disconnected, Session};
use crate::client_list;
use lockgate_resp::commands::client::truncate_name;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::{self, Value};
use lockgate_upstream::call::Caller;
use lockgate_upstream::connect::{Credentials, Identity};

/// The options of failed `HELLO` commands that may have been applied, in order.
#[derive(Default)]
pub(super) struct UnverifiedHello {
    options: Vec<HelloOption>,
}

impl UnverifiedHello {
    /// Records a `HELLO` with `options` whose error starts with `first_word`.
    pub(super) fn record_failure(&mut self, mut options: Vec<HelloOption>, first_word: &[u8]) {
        if first_word.starts_with(b"WRONGPASS") {
            // One password was wrong, so the last `AUTH` option either failed or was not reached.
            let last = options.iter().rposition(|option| matches!(option, HelloOption::Auth(_)));
            options.truncate(last.unwrap_or(0));
        }
        self.options.extend(options);
    }

    /// Drops the `AUTH` options, once a reply has shown the connection's user.
    pub(super) fn clear_auth_options(&mut self) {
        self.options.retain(|option| !matches!(option, HelloOption::Auth(_)));
    }

    /// Drops the `SETNAME` options, once a reply has shown the connection's name.
    pub(super) fn clear_name_options(&mut self) {
        self.options.retain(|option| !matches!(option, HelloOption::Name(_)));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.options.is_empty()
    }

    fn has_auth_options(&self) -> bool {
        self.options.iter().any(|option| matches!(option, HelloOption::Auth(_)))
    }

    fn has_name_options(&self) -> bool {
        self.options.iter().any(|option| matches!(option, HelloOption::Name(_)))
    }

    /// The credentials that authenticated the client as `user`, or `None` if the user has not changed.
    fn credentials(&self, user: &[u8], previous: &Identity) -> Option<Credentials> {
        if matches!(previous, Identity::Named(known) if known.name() == user) {
            return None;
        }
        self.options.iter().find_map(|option| match option {
            HelloOption::Auth(auth) if auth.user.as_deref() == Some(user) => Some(auth.clone()),
            _ => None,
        })
    }

    fn contains_name(&self, name: &[u8]) -> bool {
        self.options.iter().any(|option| matches!(option, HelloOption::Name(other) if other == name))
    }
}

impl Session {
    /// Asks the upstream what a failed `HELLO` has changed, before anything depends on it. This is skipped inside a transaction, where all
    /// commands go to the dedicated link anyway.
    pub(super) async fn verify_failed_hello(&mut self) -> Result<(), Disconnected> {
        if self.dedicated.as_ref().is_none_or(|dedicated| dedicated.state.unverified_hello().is_none()) {
            return Ok(());
        }
        self.await_pending_replies().await?;
        let Some(dedicated) = self
            .dedicated
            .as_ref()
            .filter(|dedicated| dedicated.executes_immediately() && !dedicated.state.is_pubsub_only())
        else {
            return Ok(());
        };
        let (must_check_user, must_check_name) = dedicated
            .state
            .unverified_hello()
            .map_or((false, false), |unverified| (unverified.has_auth_options(), unverified.has_name_options()));
        if must_check_user {
            let reply = self.call_on_dedicated(&encoded(&[b"ACL", b"WHOAMI"])).await?;
            // If `ACL WHOAMI` is denied, `CLIENT LIST` shows the user.
            let reply =
                if reply.starts_with(b"-NOPERM") { self.fetch_client_list_field(b"user").await? } else { reply };
            let is_verified = self.apply_reported_user(&reply);
            if let Some(dedicated) = self.dedicated.as_mut() {
                dedicated.state.record_user_check(is_verified);
            }
        }
        if must_check_name {
            let reply = self.call_on_dedicated(&encoded(&[b"CLIENT", b"GETNAME"])).await?;
            // An unauthenticated client cannot run `CLIENT GETNAME`.
            let reply = if reply.starts_with(b"-") { self.fetch_client_list_field(b"name").await? } else { reply };
            self.apply_reported_name(&reply);
            if let Some(dedicated) = self.dedicated.as_mut() {
                dedicated.state.record_name_check();
            }
        }
        self.apply_changes();
        self.release_dedicated_if_idle();
        Ok(())
    }

    /// Returns `field` of the dedicated link's `CLIENT LIST` line as a bulk reply, or nothing if it is unavailable.
    async fn fetch_client_list_field(&mut self, field: &[u8]) -> Result<Vec<u8>, Disconnected> {
        let id = self.dedicated.as_ref().map_or(0, |dedicated| dedicated.link.upstream_id()).to_string();
        let links = self.worker.links();
        let request = encoded(&[b"CLIENT", b"LIST", b"ID", id.as_bytes()]);
        let listed = self.while_connected(links.caller(&links.service_pool(links.default_db())).call(request)).await?;
        let mut out = Vec::new();
        if let Ok(Value::Bulk(line)) = frame::decode(&listed.unwrap_or_default())
            && let Some(value) = client_list::field_value(line, field)
        {
            frame::bulk(value, &mut out);
        }
        Ok(out)
    }

    /// Adopts the user that `reply` names. Returns `false` if the reply does not reveal the user.
    fn apply_reported_user(&mut self, reply: &[u8]) -> bool {
        let Some(dedicated) = self.dedicated.as_mut() else { return true };
        match frame::decode(reply) {
            Ok(Value::Bulk(user)) => {
                if let Some(credentials) = dedicated
                    .state
                    .unverified_hello()
                    .and_then(|unverified| unverified.credentials(user, &self.link_key.identity))
                {
                    dedicated.state.record_session_change(SessionChange::Identity(credentials));
                }
                true
            }
            // `NOAUTH` shows that the connection is still unauthenticated.
            _ => reply.starts_with(b"-NOAUTH"),
        }
    }

    fn apply_reported_name(&mut self, reply: &[u8]) {
        let Some(unverified) = self.dedicated.as_ref().and_then(|dedicated| dedicated.state.unverified_hello()) else {
            return;
        };
        if let Ok(Value::Bulk(name)) = frame::decode(reply)
            && unverified.contains_name(truncate_name(name))
        {
            self.client_info().profile().name = truncate_name(name).to_vec();
        }
    }
}

fn encoded(argv: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_command(argv, &mut out);
    out
}
