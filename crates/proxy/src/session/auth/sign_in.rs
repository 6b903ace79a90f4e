//! The login of a request to the admin server. Unlike `AUTH`, it takes only a user that has a password.

use super::login::check_password;
use super::{SessionAuth, is_wrong_password};
use crate::session::SerialError;
use lockgate_acl::execute_auth;
use lockgate_upstream::connect::{Credentials, Identity, LinkKey};

#[derive(Debug, thiserror::Error)]
pub enum SignInError {
    #[error("wrong user name, password or admin_token")]
    WrongPassword,
    #[error("this user has no password, so it cannot sign in; give it one")]
    NoPassword,
    /// Too many wrong passwords have come from the client's address.
    #[error("{0}")]
    Throttled(String),
    /// The password could not be checked.
    #[error("{0}")]
    Unavailable(String),
}

impl From<SerialError> for SignInError {
    fn from(error: SerialError) -> SignInError {
        match error.into_text() {
            text if is_wrong_password(text.as_bytes()) => SignInError::WrongPassword,
            text if text.starts_with("ERR too many wrong passwords") => SignInError::Throttled(text),
            text => SignInError::Unavailable(text),
        }
    }
}

impl SessionAuth {
    /// Checks `credentials`, with the delays and records of `AUTH`.
    pub async fn verify(&self, credentials: &Credentials) -> Result<(), SignInError> {
        let Some(accounts) = &self.worker.shared.acl_accounts else {
            return self.verify_upstream(credentials, true).await;
        };
        let (_, user) = check_password(self, accounts, &auth_args(credentials)).await?;
        match (accounts.forwards_client_credentials, user.is_nopass()) {
            (true, is_nopass) => self.verify_upstream(credentials, is_nopass).await,
            (false, true) => Err(SignInError::NoPassword),
            (false, false) => Ok(()),
        }
    }

    /// Only the upstream can check a password. While it is away, a user stays signed in, as a connection stays logged in.
    async fn verify_upstream(&self, credentials: &Credentials, may_be_nopass: bool) -> Result<(), SignInError> {
        let signed_in = &self.worker.shared.signed_in;
        let hash = self.worker.registry().hash_credentials(credentials);
        let key = LinkKey { identity: Identity::Named(credentials.clone().into()), ..self.key.clone() };
        let check = self.validate_on_upstream(credentials.auth_command(), &key);
        let is_known = signed_in.contains(hash);
        // A link that has logged in earlier outlives its password, so only an upstream that is down excuses the check.
        let may_skip_check = || is_known && !self.worker.router.available_master().is_available();
        if may_skip_check() {
            return Ok(());
        }
        let reply = match check.await {
            Err(SerialError::Unavailable(_)) if may_skip_check() => return Ok(()),
            reply => reply?,
        };
        if reply.starts_with(b"-") {
            signed_in.remove(hash);
            return Err(SerialError::Reply(reply).into());
        }
        if !is_known && may_be_nopass && !self.has_upstream_password(credentials.user_or_default()).await? {
            return Err(SignInError::NoPassword);
        }
        signed_in.insert(hash);
        Ok(())
    }

    /// Takes on the identity of `credentials`, which [`Self::verify`] has accepted. Fails if Lockgate's user has changed since.
    pub fn assume(&mut self, credentials: &Credentials) -> Result<(), SignInError> {
        if let Some(account) = &mut self.account {
            let users = account.user_store.snapshot().1;
            let user = execute_auth(&auth_args(credentials), &users).map_err(|_| SignInError::WrongPassword)?.clone();
            account.set_user(users, user);
        }
        let identity = match &self.account {
            Some(account) if !account.user_store.forwards_client_credentials => Identity::Service,
            _ => Identity::Named(credentials.clone().into()),
        };
        self.set_link_key(LinkKey { identity, ..self.key.clone() });
        Ok(())
    }
}

fn auth_args(credentials: &Credentials) -> [&[u8]; 3] {
    [b"AUTH", credentials.user_or_default(), &credentials.password]
}
