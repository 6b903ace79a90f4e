//! The admission check: before an unauthenticated client's first command, the upstream is asked whether it requires a password.

use super::{ARGS_MAX_BEFORE_AUTH, BULK_MAX_BEFORE_AUTH, Disconnected, Session};
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::request::{RequestLimits, RequestScanner};
use lockgate_upstream::auth_check::AnonymousAccess;
use lockgate_upstream::connect::{Identity, LinkKey, auth_check_command, is_noauth};

/// The state of the check whether the client has to authenticate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    Unchecked,
    /// The upstream was unavailable during the check.
    Inconclusive,
    /// The upstream has answered the check.
    Checked,
}

impl Session {
    /// Whether the client still has to authenticate, to the upstream or as a Lockgate user.
    pub(super) fn must_authenticate(&self) -> bool {
        if self.account.as_ref().is_some_and(|account| !account.permissions().is_authenticated()) {
            return true;
        }
        self.link_key.identity == Identity::Unauthenticated
            && (self.admission == Admission::Checked || self.worker.links().auth_required())
    }

    /// Whether the client still has to authenticate and the upstream manages the users.
    pub(super) fn is_unauthenticated_upstream(&self) -> bool {
        self.account.is_none() && self.must_authenticate()
    }

    /// Whether the admission check or an identity sync must run before the next command is sent.
    pub(super) fn needs_admission_check(&self) -> bool {
        if self.account.as_ref().is_some_and(|account| !account.is_identity_synced()) {
            return true;
        }
        match (&self.link_key.identity, self.admission) {
            (Identity::Service | Identity::Named(_) | Identity::Mirrored(_), _) => false,
            (Identity::Anonymous | Identity::Unauthenticated, Admission::Unchecked) => true,
            (Identity::Anonymous | Identity::Unauthenticated, Admission::Inconclusive) => {
                self.worker.links().is_available()
            }
            (Identity::Unauthenticated, Admission::Checked) => !self.worker.links().auth_required(),
            (Identity::Anonymous, Admission::Checked) => false,
        }
    }

    /// Asks the upstream whether this client has to authenticate, if that is not known yet. A dedicated link is used if there is one,
    /// because it dates from when the client connected. It must have no pending replies.
    pub(super) async fn check_admission(&mut self) -> Result<(), Disconnected> {
        if self.account.as_ref().is_some_and(|account| !account.is_identity_synced()) {
            self.drain().await?;
            self.sync_upstream_identity().await?;
        }
        if !self.needs_admission_check() {
            return Ok(());
        }
        let admitted = match &self.dedicated {
            Some(dedicated) if dedicated.accepts_internal_commands() => {
                let reply = self.call_on_dedicated(&auth_check_command()).await?;
                AnonymousAccess::Confirmed(!is_noauth(&reply))
            }
            Some(_) => return Ok(()),
            None => {
                self.drain().await?;
                let router = self.worker.router().clone();
                self.while_connected(router.check_anonymous_access()).await?
            }
        };
        let (is_allowed, admission) = match admitted {
            AnonymousAccess::Confirmed(is_allowed) => (is_allowed, Admission::Checked),
            AnonymousAccess::Assumed(is_allowed) => (is_allowed, Admission::Inconclusive),
            AnonymousAccess::Rejected(line) => return self.reject_connection(&line).await,
        };
        self.admission = admission;
        let identity = if is_allowed { Identity::Anonymous } else { Identity::Unauthenticated };
        if identity != self.link_key.identity {
            self.set_link_key(LinkKey { identity, ..self.link_key.clone() });
        }
        Ok(())
    }

    /// Forwards the upstream's rejection and closes the connection, as the upstream would.
    async fn reject_connection(&mut self, line: &[u8]) -> Result<(), Disconnected> {
        self.send_reply(&[line, b"\r\n"].concat());
        self.flush_output().await?;
        Err(Disconnected)
    }

    /// Restores the identity and admission state of a new connection.
    pub(super) fn reset_identity(&mut self) {
        self.admission = Admission::Unchecked;
        if let Some(account) = &mut self.account {
            account.reset();
        }
        self.set_link_key(self.worker.initial_link_key(self.certificate_user.as_deref()));
    }
}

/// Whether `bytes` start with a complete `AUTH` or `HELLO … AUTH`. These do not depend on the client's previous identity.
pub(super) fn starts_with_auth(bytes: &[u8]) -> bool {
    let limits =
        RequestLimits { args_max: ARGS_MAX_BEFORE_AUTH, bulk_max: BULK_MAX_BEFORE_AUTH, unauthenticated: true };
    let Ok(Some(frame)) = RequestScanner::new().advance(bytes, &limits) else { return false };
    if !frame.is_multibulk {
        return false;
    }
    let mut argv = args(&bytes[..frame.len]);
    match argv.next() {
        Some(name) if name.eq_ignore_ascii_case(b"auth") => true,
        Some(name) if name.eq_ignore_ascii_case(b"hello") => {
            argv.nth(1).is_some_and(|arg| arg.eq_ignore_ascii_case(b"auth"))
        }
        _ => false,
    }
}

/// Whether `bytes` begin with `QUIT`. It needs no permission, and liveness probes rely on a reply while the upstream hangs.
pub(super) fn starts_with_quit(bytes: &[u8]) -> bool {
    let starts_with = |form: &[u8]| bytes.get(..form.len()).is_some_and(|start| start.eq_ignore_ascii_case(form));
    starts_with(b"*1\r\n$4\r\nQUIT\r\n") || starts_with(b"QUIT\r\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_authenticating_commands_skip_the_admission_check() {
        let command = |line: &str| {
            let mut out = Vec::new();
            lockgate_resp::protocol::args::encode_command(
                &line.split(' ').map(str::as_bytes).collect::<Vec<_>>(),
                &mut out,
            );
            out
        };
        for line in ["AUTH pw", "auth user pw", "HELLO 3 AUTH u p", "hello 2 auth u p SETNAME n"] {
            assert!(starts_with_auth(&command(line)), "{line}");
        }
        for line in ["GET k", "HELLO", "HELLO 3", "HELLO 3 SETNAME auth", "HELLO AUTH u p", "MULTI", "QUIT"] {
            assert!(!starts_with_auth(&command(line)), "{line}");
        }
        let cut = command("AUTH pw");
        assert!(!starts_with_auth(&cut[..cut.len() - 3]));
        assert!(!starts_with_auth(b""));
    }
}
