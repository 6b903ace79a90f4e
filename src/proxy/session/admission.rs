//! The admission check: before an unauthenticated client's first command, the upstream is asked whether it requires a password.

use super::{ARGS_MAX_BEFORE_AUTH, BULK_MAX_BEFORE_AUTH, Gone, Session};
use crate::protocol::args::args;
use crate::protocol::request::{RequestLimits, RequestScanner};
use crate::upstream::admission::Admitted;
use crate::upstream::dial::{Identity, LinkKey, for_auth, is_noauth};

/// The state of the check whether the client has to authenticate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    Unasked,
    /// The upstream was unavailable during the check.
    Unsure,
    /// The upstream has answered the check.
    Asked,
}

impl Session {
    /// Whether the client still has to authenticate, to the upstream or as a Lockgate user.
    pub(super) fn must_authenticate(&self) -> bool {
        if self.account.as_ref().is_some_and(|account| !account.rights().is_authenticated()) {
            return true;
        }
        self.key.identity == Identity::Stranger
            && (self.admission == Admission::Asked || self.worker.links().auth_required())
    }

    /// Whether the client still has to authenticate and the upstream manages the users.
    pub(super) fn is_judged_as_stranger(&self) -> bool {
        self.account.is_none() && self.must_authenticate()
    }

    /// Whether the admission check or an identity sync must run before the next command is sent.
    pub(super) fn must_ask(&self) -> bool {
        if self.account.as_ref().is_some_and(|account| !account.is_settled()) {
            return true;
        }
        match (&self.key.identity, self.admission) {
            (Identity::Service | Identity::Named(_) | Identity::Mirrored(_), _) => false,
            (Identity::Anonymous | Identity::Stranger, Admission::Unasked) => true,
            (Identity::Anonymous | Identity::Stranger, Admission::Unsure) => self.worker.links().is_there(),
            (Identity::Stranger, Admission::Asked) => !self.worker.links().auth_required(),
            (Identity::Anonymous, Admission::Asked) => false,
        }
    }

    /// Asks the upstream whether this client has to authenticate, if that is not known yet. A dedicated link is used if there is one,
    /// because it dates from when the client connected. It must have no pending replies.
    pub(super) async fn is_admitted(&mut self) -> Result<(), Gone> {
        if self.account.as_ref().is_some_and(|account| !account.is_settled()) {
            self.drain().await?;
            self.settles().await?;
        }
        if !self.must_ask() {
            return Ok(());
        }
        let admitted = match &self.own {
            Some(own) if own.may_ask() => {
                let reply = self.ask_own(&for_auth()).await?;
                Admitted::Surely(!is_noauth(&reply))
            }
            Some(_) => return Ok(()),
            None => {
                self.drain().await?;
                let router = self.worker.router().clone();
                self.guard(router.admits_strangers()).await?
            }
        };
        let (admits, admission) = match admitted {
            Admitted::Surely(admits) => (admits, Admission::Asked),
            Admitted::Perhaps(admits) => (admits, Admission::Unsure),
            Admitted::Nobody(line) => return self.is_turned_away(&line).await,
        };
        self.admission = admission;
        let identity = if admits { Identity::Anonymous } else { Identity::Stranger };
        if identity != self.key.identity {
            self.set_key(LinkKey { identity, ..self.key.clone() });
        }
        Ok(())
    }

    /// Forwards the upstream's rejection and closes the connection, as the upstream would.
    async fn is_turned_away(&mut self, line: &[u8]) -> Result<(), Gone> {
        self.answer(&[line, b"\r\n"].concat());
        self.flushed().await?;
        Err(Gone)
    }

    /// Restores the identity and admission state of a new connection.
    pub(super) fn begins_anew(&mut self) {
        self.admission = Admission::Unasked;
        if let Some(account) = &mut self.account {
            account.begins_anew();
        }
        self.set_key(self.worker.initial_key(self.certified.as_deref()));
    }
}

/// Whether `bytes` start with a complete `AUTH` or `HELLO … AUTH`. These do not depend on the client's previous identity.
pub(super) fn is_credentials(bytes: &[u8]) -> bool {
    let limits =
        RequestLimits { args_max: ARGS_MAX_BEFORE_AUTH, bulk_max: BULK_MAX_BEFORE_AUTH, unauthenticated: true };
    let Ok(Some(frame)) = RequestScanner::new().advance(bytes, &limits) else { return false };
    if !frame.is_multibulk {
        return false;
    }
    let mut words = args(&bytes[..frame.len]);
    match words.next() {
        Some(name) if name.eq_ignore_ascii_case(b"auth") => true,
        Some(name) if name.eq_ignore_ascii_case(b"hello") => {
            words.nth(1).is_some_and(|word| word.eq_ignore_ascii_case(b"auth"))
        }
        _ => false,
    }
}

/// Whether `bytes` begin with `QUIT`. It needs no permission, and liveness probes rely on a reply while the upstream hangs.
pub(super) fn is_quit(bytes: &[u8]) -> bool {
    let starts_with = |form: &[u8]| bytes.get(..form.len()).is_some_and(|start| start.eq_ignore_ascii_case(form));
    starts_with(b"*1\r\n$4\r\nQUIT\r\n") || starts_with(b"QUIT\r\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_authenticates_at_once_needs_no_question() {
        let command = |line: &str| {
            let mut out = Vec::new();
            crate::protocol::args::encode_command(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), &mut out);
            out
        };
        for line in ["AUTH pw", "auth user pw", "HELLO 3 AUTH u p", "hello 2 auth u p SETNAME n"] {
            assert!(is_credentials(&command(line)), "{line}");
        }
        for line in ["GET k", "HELLO", "HELLO 3", "HELLO 3 SETNAME auth", "HELLO AUTH u p", "MULTI", "QUIT"] {
            assert!(!is_credentials(&command(line)), "{line}");
        }
        let cut = command("AUTH pw");
        assert!(!is_credentials(&cut[..cut.len() - 3]));
        assert!(!is_credentials(b""));
    }
}
