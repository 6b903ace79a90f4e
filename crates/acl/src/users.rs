//! The ACL user table, with the operations that list and modify users.

use std::sync::Arc;

use crate::arguments::{has_whitespace_or_nul, merge_selector_args, to_single_line, truncate_at_nul};
use crate::checks::decision::is_unrestricted_user;
use crate::commands::catalog::Catalog;
use crate::dialect::Dialect;
use crate::rules::file::{self, UsersByName};
use crate::rules::user::User;

/// The name of the user that a new connection starts as.
pub const DEFAULT_USER: &[u8] = b"default";

#[derive(Debug, thiserror::Error)]
#[error("The 'default' user cannot be removed")]
pub(crate) struct DefaultUserRemoval;

/// Why a saved ACL file would not give the same users.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    #[error("a user's rules would change meaning")]
    MeaningChanges,
    #[error("{}", .0.escape_ascii())]
    Unloadable(Vec<u8>),
}

/// All ACL users by name. Each is in an `Arc`, so that a session can keep a reference to its user.
#[derive(Clone, Debug)]
pub struct Users {
    catalog: Arc<Catalog>,
    dialect: Dialect,
    by_name: UsersByName,
}

impl Users {
    /// Creates a table with only the default user, which has all permissions.
    pub fn new(catalog: Arc<Catalog>, dialect: Dialect) -> Users {
        let mut users = Users::empty(catalog, dialect);
        // Cannot fail: every server version accepts these rules.
        let _ = users.set_user(DEFAULT_USER, &[b"+@all", b"~*", b"&*", b"on", b"nopass"]);
        users
    }

    /// Creates a table without users, so that no client can authenticate.
    pub fn empty(catalog: Arc<Catalog>, dialect: Dialect) -> Users {
        Users { catalog, dialect, by_name: UsersByName::new() }
    }

    /// Parses an ACL file or inline configuration; `name` identifies the source in errors. If any line is invalid, all errors are returned
    /// and no user is loaded. A missing default user is added, but is off: Redis would let everybody in as that user.
    pub fn from_acl_file(text: &[u8], name: &str, catalog: Arc<Catalog>, dialect: Dialect) -> Result<Users, Vec<u8>> {
        let mut by_name = file::parse(text, name, &catalog, dialect)?;
        by_name.entry(DEFAULT_USER.into()).or_insert_with(|| Arc::new(User::new(DEFAULT_USER, &catalog, dialect)));
        Ok(Users { catalog, dialect, by_name })
    }

    /// Whether the default user is enabled, needs no password and has all permissions.
    pub fn allows_anonymous_full_access(&self) -> bool {
        self.get(DEFAULT_USER).is_some_and(|user| user.is_enabled() && user.is_nopass() && is_unrestricted_user(user))
    }

    /// The command catalog that the rules refer to.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    pub fn dialect(&self) -> Dialect {
        self.dialect
    }

    pub fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.by_name.get(name)
    }

    /// Returns the user `name` if it is enabled and accepts `password`.
    pub(crate) fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<&Arc<User>> {
        self.get(name).filter(|user| user.accepts_password(password))
    }

    /// Iterates over the users in name order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<User>> {
        self.by_name.values()
    }

    /// Implements `ACL SETUSER`, creating the user if necessary. Applies either all rules or none; the error is the reply text.
    pub fn set_user(&mut self, name: &[u8], rules: &[&[u8]]) -> Result<(), Vec<u8>> {
        if has_whitespace_or_nul(name) {
            return Err(b"Usernames can't contain spaces or null characters".to_vec());
        }
        let rules = merge_selector_args(rules, self.dialect).map_err(|at| {
            let start = truncate_at_nul(rules[at]);
            to_single_line([b"Unmatched parenthesis in acl selector starting at '", start, b"'."].concat())
        })?;
        let mut user = match self.get(name) {
            Some(user) => User::clone(user),
            None => User::new(name, &self.catalog, self.dialect),
        };
        for rule in &rules {
            user.apply_rule(rule, &self.catalog, self.dialect).map_err(|error| {
                let rule = truncate_at_nul(rule);
                let error = error.to_string();
                to_single_line([b"Error in ACL SETUSER modifier '", rule, b"': ", error.as_bytes()].concat())
            })?;
        }
        self.by_name.insert(name.into(), Arc::new(user));
        Ok(())
    }

    /// Implements `ACL DELUSER`. Returns the number of users deleted.
    pub(crate) fn delete(&mut self, names: &[&[u8]]) -> Result<usize, DefaultUserRemoval> {
        if names.iter().any(|name| truncate_at_nul(name) == DEFAULT_USER) {
            return Err(DefaultUserRemoval);
        }
        Ok(names.iter().filter(|name| self.by_name.remove(**name).is_some()).count())
    }

    /// The lines of `ACL LIST`.
    pub fn acl_list_lines(&self) -> Vec<Vec<u8>> {
        let line = |user: &Arc<User>| {
            [b"user ", user.name(), b" ", user.format_rules(&self.catalog, self.dialect).as_slice()].concat()
        };
        self.iter().map(line).collect()
    }

    /// Serializes the users for `ACL SAVE`. Fails if loading the text would give different users, for example if a selector's pattern ends
    /// with `)`. Redis would write such a file and then fail to start.
    pub fn to_acl_file(&self) -> Result<Vec<u8>, SaveError> {
        let text: Vec<u8> =
            self.acl_list_lines().into_iter().flat_map(|line| [line.as_slice(), b"\n"].concat()).collect();
        match Users::from_acl_file(&text, "line", self.catalog.clone(), self.dialect) {
            Ok(reloaded) if reloaded.acl_list_lines() == self.acl_list_lines() => Ok(text),
            Ok(_) => Err(SaveError::MeaningChanges),
            Err(error) => Err(SaveError::Unloadable(error)),
        }
    }

    /// Reapplies all users' rules to a new command catalog and server dialect. Rules for unknown commands are kept but have no effect.
    pub fn set_catalog(&mut self, catalog: Arc<Catalog>, dialect: Dialect) {
        for user in self.by_name.values_mut() {
            Arc::make_mut(user).set_catalog(&catalog, dialect);
        }
        (self.catalog, self.dialect) = (catalog, dialect);
    }
}

impl User {
    /// Creates an unnamed user without permissions, for the catalog and dialect of `users`.
    pub fn without_permissions(users: &Users) -> User {
        User::new(b"", users.catalog(), users.dialect())
    }
}
