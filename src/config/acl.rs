//! `[acl]`: users of Lockgate's own, and what each of them may take.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::keys::{Key, key};
use super::tree::{TreeValue, parse_variable};
use crate::access::normalize_acl;
use crate::domain::Level;

/// Users of Lockgate's own. Without a file and without lines there are none, and the upstream judges its own.
#[derive(Clone, Debug, PartialEq)]
pub struct Acl {
    /// A file with a line for each user, as Redis has them.
    pub file: Option<PathBuf>,
    /// The same lines, written here.
    pub users: AclLines,
    /// As whom clients act upstream.
    pub upstream_auth: UpstreamAuth,
    /// So many refusals are kept for `ACL LOG`.
    pub log_max: usize,
    /// What users may take, by name.
    pub limits: BTreeMap<String, UserLimitsConfig>,
}

impl Acl {
    /// Lockgate has users of its own.
    pub fn has_users(&self) -> bool {
        self.file.is_some() || !self.users.0.is_empty()
    }
}

impl Default for Acl {
    fn default() -> Self {
        Acl {
            file: None,
            users: AclLines::default(),
            upstream_auth: UpstreamAuth::Service,
            log_max: 128,
            limits: BTreeMap::new(),
        }
    }
}

/// Lines of an ACL file. They hold passwords.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct AclLines(pub Vec<String>);

impl AclLines {
    /// The lines as a file in Redis' syntax.
    pub fn text(&self) -> String {
        let lines: String = self.0.iter().map(|line| format!("{line}\n")).collect();
        String::from_utf8_lossy(&normalize_acl(lines.as_bytes())).into_owned()
    }

    /// The lines without their secrets.
    pub(super) fn masked(&self) -> Vec<String> {
        let word = |word: &str| match word.chars().next() {
            Some(sign @ ('>' | '<' | '#' | '!')) => format!("{sign}***"),
            _ => word.to_owned(),
        };
        let text = self.text();
        text.lines()
            .filter(|line| !line.is_empty())
            .map(|line| line.split(' ').map(word).collect::<Vec<_>>().join(" "))
            .collect()
    }

    /// A list of lines; also one text, as it comes from the environment: a list in TOML, or lines.
    pub(super) fn of(value: &TreeValue) -> Option<AclLines> {
        match value {
            TreeValue::Text(text) if text.trim_start().starts_with('[') => {
                Self::of(&parse_variable("", text).ok()?.value)
            }
            TreeValue::Text(text) => {
                Some(AclLines(text.lines().map(str::to_owned).filter(|line| !line.trim().is_empty()).collect()))
            }
            TreeValue::List(items) => {
                let line = |value: &TreeValue| match value {
                    TreeValue::Text(line) => Some(line.clone()),
                    _ => None,
                };
                items.iter().map(|item| line(&item.value)).collect::<Option<_>>().map(AclLines)
            }
            _ => None,
        }
    }
}

impl fmt::Debug for AclLines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.masked()).finish()
    }
}

/// As whom clients act upstream, where Lockgate has users of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpstreamAuth {
    /// As Lockgate itself, which has judged before.
    Service,
    /// As themselves: the upstream knows them, too, and judges once more.
    Passthrough,
}

/// What a user may take. `None` and 0 are no limit.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UserLimitsConfig {
    /// Calls at a higher level are refused.
    pub max_priority: Option<Level>,
    /// Longer leases are cut to this.
    pub max_ttl: Option<Duration>,
    /// No lock is held for longer, however often its lease is renewed.
    pub max_hold: Option<Duration>,
    /// Locks at a time, over all nodes.
    pub max_locks: usize,
    /// Calls that wait at a time, on one node.
    pub max_waiting: usize,
    /// Connections at a time, to one node.
    pub max_connections: usize,
}

/// The keys of `[acl.limits.NAME]`.
pub const USER_LIMIT_KEYS: &[Key<UserLimitsConfig>] = &[
    key!("max_priority", max_priority, "Highest priority that the user may request; empty allows any."),
    key!("max_ttl", max_ttl, "Maximum lease; 0s uses the global max_ttl."),
    key!("max_hold", max_hold, "Maximum hold time, including renewals; 0s means no limit."),
    key!("max_locks", max_locks, "Maximum locks held across all nodes; 0 means no limit."),
    key!("max_waiting", max_waiting, "Maximum waiting calls per node; 0 means no limit."),
    key!("max_connections", max_connections, "Maximum connections per node; 0 means no limit."),
];
