//! Naming and cleanup of mirror users. A mirror is an upstream ACL user with the rules of a Lockgate user. Mirrors exist because only the
//! upstream can authorize the commands inside a script. A mirror's name includes a hash of its rules, so nodes whose rules differ use
//! different mirrors.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::wire::{as_byte_slices, encoded};
use lockgate_acl::{PasswordHash, User, Users};
use lockgate_upstream::call::caller::LinkCaller;

const MIRROR_USER_PREFIX: &[u8] = b"lockgate:";
/// How many hex digits of the hash of its ACL rules a mirror user's name contains.
const USER_NAME_HASH_LEN: usize = 16;
/// Maximum number of mirror users that await deletion. Beyond this, the oldest are forgotten and stay on the upstream until it restarts.
const STALE_UPSTREAM_USERS_MAX: usize = 1024;
/// How often Lockgate checks whether the mirror users that await deletion still have upstream connections.
const USER_CLEANUP_INTERVAL: Duration = Duration::from_secs(30);

/// The name and rules of the upstream ACL user that mirrors a Lockgate user.
pub struct MirroredAclUser {
    pub name: Vec<u8>,
    pub rules: Vec<Vec<u8>>,
}

impl MirroredAclUser {
    pub fn for_user(user: &User, users: &Users) -> MirroredAclUser {
        let rules = lockgate_acl::upstream_user_rules(user, users.catalog());
        let hash = PasswordHash::from_password(&rules.join(&b' ')).hex();
        MirroredAclUser {
            name: [MIRROR_USER_PREFIX, user.name(), b":", &hash.as_bytes()[..USER_NAME_HASH_LEN]].concat(),
            rules,
        }
    }
}

/// An ACL user that Lockgate created on the upstream, and whose rules no longer match any Lockgate user.
struct StaleUpstreamUser {
    name: Vec<u8>,
    /// The mirrored Lockgate user was deleted, so this upstream user is deleted without waiting for its connections to close.
    is_original_deleted: bool,
    /// This upstream user had no connections at the last check. Deletion takes two such checks, because a connection may be opening.
    was_unused_last_check: bool,
}

/// The ACL users that Lockgate created on the upstream and no longer needs.
#[derive(Default)]
pub struct StaleUpstreamUsers {
    users: Mutex<Vec<StaleUpstreamUser>>,
    is_cleanup_running: AtomicBool,
}

impl StaleUpstreamUsers {
    /// Schedules the deletion of the mirror users that become outdated when the ACL users change from `before` to `after`.
    pub fn record_acl_change(&self, before: &Users, after: &Users) {
        let has_same_commands = std::sync::Arc::ptr_eq(before.catalog(), after.catalog());
        for user in before.iter().filter(|user| lockgate_acl::needs_upstream_user(user, before.catalog())) {
            let current = after.get(user.name());
            if has_same_commands && current.is_some_and(|current| current == user) {
                continue;
            }
            let name = MirroredAclUser::for_user(user, before).name;
            if current.is_none_or(|current| MirroredAclUser::for_user(current, after).name != name) {
                self.add(StaleUpstreamUser {
                    name,
                    is_original_deleted: current.is_none(),
                    was_unused_last_check: false,
                });
            }
        }
    }

    fn add(&self, user: StaleUpstreamUser) {
        let mut users = self.users.lock();
        users.retain(|known| known.name != user.name);
        if users.len() == STALE_UPSTREAM_USERS_MAX {
            users.remove(0);
        }
        users.push(user);
    }

    /// Cancels the deletion of the upstream user `name`, because a Lockgate user has its rules again.
    pub fn cancel_deletion(&self, name: &[u8]) {
        self.users.lock().retain(|known| known.name != name);
    }

    /// Takes the mirrors of deleted Lockgate users off the list. Returns the `ACL DELUSER` command for them, if there are any.
    pub fn take_deluser_for_deleted(&self) -> Option<Vec<u8>> {
        let deleted = self.users.lock().extract_if(.., |user| user.is_original_deleted).map(|user| user.name).collect();
        deluser_command(deleted)
    }

    /// Takes the mirror users that had no connections in two consecutive checks off the list, and returns the `ACL DELUSER` command for
    /// them. `clients` is the upstream's reply to `CLIENT LIST`.
    fn take_deluser_for_unused(&self, clients: &[u8]) -> Option<Vec<u8>> {
        let is_used = |name: &[u8]| memchr::memmem::find(clients, &[b" user=", name, b" "].concat()).is_some();
        let mut users = self.users.lock();
        let unused = users.extract_if(.., |user| {
            let was_unused = std::mem::replace(&mut user.was_unused_last_check, !is_used(&user.name));
            was_unused && user.was_unused_last_check
        });
        deluser_command(unused.map(|user| user.name).collect())
    }

    /// Returns `true` if mirror users await deletion and no cleanup is running. The caller must then call `run_cleanup`.
    pub fn try_start_cleanup(&self) -> bool {
        !self.users.lock().is_empty() && !self.is_cleanup_running.swap(true, Ordering::AcqRel)
    }

    /// Deletes each outdated mirror user once it has no connections. Returns when none are left or the upstream refuses `CLIENT LIST`.
    pub async fn run_cleanup(&self, upstream: LinkCaller) {
        while !self.users.lock().is_empty() {
            tokio::time::sleep(USER_CLEANUP_INTERVAL).await;
            let Ok(clients) = upstream.call(encoded(&[b"CLIENT", b"LIST"])).await else { continue };
            if clients.starts_with(b"-") {
                self.users.lock().clear();
            }
            if let Some(deluser_command) = self.take_deluser_for_unused(&clients) {
                let _ = upstream.call(deluser_command).await;
            }
        }
        self.is_cleanup_running.store(false, Ordering::Release);
    }
}

fn deluser_command(names: Vec<Vec<u8>>) -> Option<Vec<u8>> {
    (!names.is_empty()).then(|| encoded(&[vec![&b"ACL"[..], b"DELUSER"], as_byte_slices(&names)].concat()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use lockgate_acl::{Catalog, Dialect};
    use lockgate_resp::protocol::args::args;

    fn users(text: &str) -> Users {
        Users::from_acl_file(text.as_bytes(), "", Arc::new(Catalog::builtin()), Dialect::NEWEST)
            .expect("valid ACL rules")
    }

    fn name(text: &str, user: &[u8]) -> Vec<u8> {
        let users = users(text);
        MirroredAclUser::for_user(users.get(user).expect("the user exists"), &users).name
    }

    #[test]
    fn mirror_name_depends_on_rules_but_not_on_password() {
        let one = name("user app on >pw ~app:* +eval", b"app");
        assert_eq!(one, name("user app on >other ~app:* +eval", b"app"));
        assert_ne!(one, name("user app on >pw ~app:* ~secret +eval", b"app"));
        assert!(one.starts_with(b"lockgate:app:"));
    }

    #[test]
    fn unused_outdated_mirrors_are_deleted() {
        let outdated = StaleUpstreamUsers::default();
        let before = "user app on nopass ~a +eval\nuser b on nopass ~b +eval";
        outdated.record_acl_change(&users(before), &users("user app on nopass ~c +eval"));
        let parse_args = |command: Vec<u8>| args(&command).map(<[u8]>::to_vec).collect::<Vec<_>>();
        let deleted = outdated.take_deluser_for_deleted().map(parse_args).expect("b was deleted");
        assert_eq!(deleted[2..], [name(before, b"b")]);
        let app = name(before, b"app");
        let client_list = [b"id=1 user=", &*app, b" redir=-1\n"].concat();
        assert_eq!(
            (outdated.take_deluser_for_unused(b""), outdated.take_deluser_for_unused(&client_list)),
            (None, None),
            "the mirror is in use"
        );
        assert_eq!(outdated.take_deluser_for_unused(b""), None, "one check is not enough");
        assert!(outdated.try_start_cleanup() && !outdated.try_start_cleanup());
        assert_eq!(
            outdated.take_deluser_for_unused(b"").map(parse_args).expect("the mirror is unused")[2..],
            *std::slice::from_ref(&app)
        );
        outdated.record_acl_change(&users(before), &users("user app on nopass ~c +eval"));
        assert!(outdated.take_deluser_for_deleted().is_some());
        outdated.cancel_deletion(&app);
        assert_eq!(
            (outdated.take_deluser_for_unused(b""), outdated.take_deluser_for_unused(b"")),
            (None, None),
            "rules were changed back"
        );
    }
}
