//! The Lockgate user of a session and its permissions, which follow changes to the user list.

use std::rc::Rc;
use std::sync::Arc;

use crate::clients::{ClientInfo, ClientListEntry};
use crate::session::backend::AclRecheckState;
use crate::users::AclAccounts;
use lockgate_acl::{ClientPermissions, ScriptPolicy, User, Users, may_stay_subscribed, needs_upstream_user};

/// A client's cached copy of its Lockgate user and that user's permissions.
pub struct ClientAccount {
    pub user_store: Arc<AclAccounts>,
    pub user_list_version: u64,
    pub permissions: Rc<ClientPermissions>,
    /// The client's upstream identity matches its current user, and `permissions` are based on the upstream's command table.
    pub(super) is_identity_synced: bool,
}

impl ClientAccount {
    /// Creates the account of a new client. `certificate_user` is the user name in its TLS certificate.
    pub fn new(accounts: &Arc<AclAccounts>, certificate_user: Option<&str>) -> Box<ClientAccount> {
        let (user_list_version, users) = accounts.snapshot();
        let certified = certificate_user.and_then(|name| users.get(name.as_bytes())).filter(|user| user.is_enabled());
        let is_authenticated = default_user_needs_no_password(&users) || certified.is_some();
        // The default user always exists. Should it be missing, the client gets a user without permissions.
        let user = certified.or_else(|| users.get(b"default")).cloned();
        let user = user.unwrap_or_else(|| Arc::new(User::without_permissions(&users)));
        let permissions = Rc::new(permissions_before_sync(accounts, users, user, is_authenticated));
        let user_store = accounts.clone();
        Box::new(ClientAccount { user_store, user_list_version, permissions, is_identity_synced: false })
    }

    /// Logs the client in as `user`, which must come from `users` because its permissions refer to that list's command table.
    pub fn set_user(&mut self, users: Arc<Users>, user: Arc<User>) {
        self.permissions = Rc::new(permissions_before_sync(&self.user_store, users, user, true));
        self.is_identity_synced = false;
    }

    /// Applies changes to the user list. Returns `false` if the user was deleted or lost access to a subscribed channel.
    pub fn refresh_user(&mut self, recheck: Option<&mut AclRecheckState>) -> bool {
        if self.user_store.version() == self.user_list_version {
            return true;
        }
        let (version, users) = self.user_store.snapshot();
        self.user_list_version = version;
        let previous_user = self.permissions.user().clone();
        let Some(user) = users.get(previous_user.name()).cloned() else { return false };
        let is_authenticated = self.permissions.is_authenticated() || default_user_needs_no_password(&users);
        if user == previous_user && Arc::ptr_eq(users.catalog(), self.permissions.users().catalog()) {
            // Only other users have changed.
            let permissions = ClientPermissions::new(users, user, is_authenticated, self.user_store.database_count());
            self.permissions = Rc::new(permissions.with_script_policy(self.permissions.script_policy().clone()));
            return true;
        }
        if let Some(recheck) = recheck {
            recheck.user_list_version = version;
            if !may_stay_subscribed(&previous_user, &user, recheck.channels(), recheck.patterns()) {
                return false;
            }
        }
        self.permissions = Rc::new(permissions_before_sync(&self.user_store, users, user, is_authenticated));
        self.is_identity_synced = false;
        true
    }
}

fn default_user_needs_no_password(users: &Users) -> bool {
    users.get(b"default").is_some_and(|user| user.is_enabled() && user.is_nopass())
}

/// The permissions until the client's upstream identity is updated. They deny scripts that need a mirror (an upstream copy of the user).
fn permissions_before_sync(
    accounts: &AclAccounts,
    users: Arc<Users>,
    user: Arc<User>,
    is_authenticated: bool,
) -> ClientPermissions {
    let scripts = match needs_upstream_user(&user, users.catalog()) && !accounts.forwards_client_credentials {
        true => ScriptPolicy::Refused(
            "this user's permissions have changed; end the transaction or other connection state, and try again".into(),
        ),
        false => ScriptPolicy::Allowed,
    };
    ClientPermissions::new(users, user, is_authenticated, accounts.database_count()).with_script_policy(scripts)
}

/// The client's description in the `ACL LOG`.
pub fn client_info_line(client_info: &Arc<ClientInfo>) -> Vec<u8> {
    let mut line = Vec::new();
    ClientListEntry::from_client_info(client_info.clone()).write_line(None, &mut line);
    line.trim_ascii_end().to_vec()
}
