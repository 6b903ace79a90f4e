//! An ACL user: its enabled flag, passwords and selectors.

use super::describe::{self, SelectorDescription};
use super::password::{PasswordHash, matches_any_hash};
use super::rule::RuleError;
use super::selector::Selector;
use crate::arguments::{split_quoted, truncate_at_nul};
use crate::commands::catalog::{Catalog, CommandLookup};
use crate::commands::key_refs::KeyPermission;
use crate::dialect::{Dialect, SanitizePayloadMode};

/// An ACL user. A new user is disabled and has no permissions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct User {
    name: Box<[u8]>,
    is_enabled: bool,
    is_nopass: bool,
    /// `true` for `sanitize-payload`, `false` for `skip-sanitize-payload`, `None` if `ACL LIST` shows neither.
    sanitize_payload: Option<bool>,
    password_hashes: Vec<PasswordHash>,
    /// The root selector, followed by the parenthesized ones.
    pub(crate) selectors: Vec<Selector>,
}

impl User {
    pub(crate) fn new(name: &[u8], catalog: &Catalog, dialect: Dialect) -> User {
        User {
            name: name.into(),
            is_enabled: false,
            is_nopass: false,
            sanitize_payload: (dialect.sanitize_payload == SanitizePayloadMode::OnByDefault).then_some(true),
            password_hashes: Vec::new(),
            selectors: vec![Selector::deny_all(catalog)],
        }
    }

    pub fn name(&self) -> &[u8] {
        &self.name
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Whether the user has `nopass`, so that any password is accepted.
    pub fn is_nopass(&self) -> bool {
        self.is_nopass
    }

    /// Whether the user is enabled and `password` is valid.
    pub(crate) fn accepts_password(&self, password: &[u8]) -> bool {
        self.is_enabled && (self.is_nopass || matches_any_hash(password, &self.password_hashes))
    }

    /// The password hashes in hex, as `ACL GETUSER` reports them.
    pub fn password_hashes(&self) -> impl Iterator<Item = String> {
        self.password_hashes.iter().map(PasswordHash::hex)
    }

    /// The flags of `ACL GETUSER`.
    pub fn flags(&self) -> Vec<&'static str> {
        let state = if self.is_enabled { "on" } else { "off" };
        let sanitize = self.sanitize_payload.map(|on| if on { "sanitize-payload" } else { "skip-sanitize-payload" });
        [Some(state), self.is_nopass.then_some("nopass"), sanitize].into_iter().flatten().collect()
    }

    /// Whether any selector allows reading `key` in the database `db`.
    pub(crate) fn can_read_key(&self, key: &[u8], db: u32) -> bool {
        self.selectors
            .iter()
            .any(|selector| selector.allows_database(db) && selector.allows_key(key, KeyPermission::READ))
    }

    /// Whether a single selector allows both this command and reading all keys.
    pub(crate) fn can_read_all_keys(&self, args: &[&[u8]], catalog: &Catalog) -> bool {
        let CommandLookup::Command(id) = catalog.find(args) else { return false };
        self.selectors.iter().any(|selector| selector.commands.allows(id, args) && selector.can_read_all_keys())
    }

    /// The selectors as `ACL GETUSER` reports them, starting with the root selector.
    pub fn selectors(&self, catalog: &Catalog, dialect: Dialect) -> Vec<SelectorDescription> {
        self.selectors.iter().map(|selector| SelectorDescription::from_selector(selector, catalog, dialect)).collect()
    }

    /// The rules that recreate this user, as `ACL LIST` shows them after the name.
    pub(crate) fn format_rules(&self, catalog: &Catalog, dialect: Dialect) -> Vec<u8> {
        let mut tokens: Vec<Vec<u8>> = self.flags().into_iter().map(Vec::from).collect();
        tokens.extend(self.password_hashes().map(|hash| format!("#{hash}").into_bytes()));
        tokens.push(describe::format_selector(&self.selectors[0], catalog, dialect));
        for selector in &self.selectors[1..] {
            tokens.push([b"(", describe::format_selector(selector, catalog, dialect).as_slice(), b")"].concat());
        }
        tokens.join(&b' ')
    }

    /// Reapplies the command rules to a new catalog.
    pub(crate) fn set_catalog(&mut self, catalog: &Catalog, dialect: Dialect) {
        for selector in &mut self.selectors {
            selector.commands.set_catalog(catalog, dialect);
        }
    }

    /// Applies one ACL rule. A parenthesized selector counts as one rule.
    pub(crate) fn apply_rule(&mut self, rule: &[u8], catalog: &Catalog, dialect: Dialect) -> Result<(), RuleError> {
        let Some(&first) = rule.first() else { return Ok(()) };
        match truncate_at_nul(rule).to_ascii_lowercase().as_slice() {
            b"on" => self.is_enabled = true,
            b"off" => self.is_enabled = false,
            b"nopass" => (self.is_nopass, self.password_hashes) = (true, Vec::new()),
            b"resetpass" => (self.is_nopass, self.password_hashes) = (false, Vec::new()),
            b"sanitize-payload" => self.set_sanitize_payload(true, dialect),
            b"skip-sanitize-payload" => self.set_sanitize_payload(false, dialect),
            b"clearselectors" => self.selectors.truncate(1),
            b"reset" => {
                *self = User::new(&self.name, catalog, dialect);
                self.set_sanitize_payload(true, dialect);
            }
            _ => match first {
                b'>' => self.add_password(PasswordHash::from_password(&rule[1..])),
                b'#' => self.add_password(PasswordHash::parse(&rule[1..])?),
                b'<' => self.remove_password(&PasswordHash::from_password(&rule[1..]))?,
                b'!' => self.remove_password(&PasswordHash::parse(&rule[1..])?)?,
                b'(' if rule.ends_with(b")") => self.selectors.push(parse_selector(rule, catalog, dialect)?),
                _ => self.selectors[0].apply_rule(rule, catalog, dialect)?,
            },
        }
        Ok(())
    }

    fn set_sanitize_payload(&mut self, enabled: bool, dialect: Dialect) {
        self.sanitize_payload = (dialect.sanitize_payload != SanitizePayloadMode::Ignored).then_some(enabled);
    }

    fn add_password(&mut self, hash: PasswordHash) {
        if !self.password_hashes.contains(&hash) {
            self.password_hashes.push(hash);
        }
        self.is_nopass = false;
    }

    fn remove_password(&mut self, hash: &PasswordHash) -> Result<(), RuleError> {
        let index = self.password_hashes.iter().position(|known| known == hash).ok_or(RuleError::NoSuchPassword)?;
        self.password_hashes.remove(index);
        Ok(())
    }
}

/// Parses a selector `(rule …)`. As in Redis, unbalanced quotes yield an empty selector.
fn parse_selector(rule: &[u8], catalog: &Catalog, dialect: Dialect) -> Result<Selector, RuleError> {
    let mut selector = Selector::deny_all(catalog);
    let inner = rule.get(1..rule.len() - 1).unwrap_or_default();
    for rule in split_quoted(inner).unwrap_or_default() {
        selector.apply_rule(&rule, catalog, dialect)?;
    }
    Ok(selector)
}
