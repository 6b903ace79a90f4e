//! `[acl]`: Lockgate's own users and their limits.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::tree::{TreeValue, parse_variable};
use lockgate_acl::normalize_acl;
use lockgate_core::domain::PriorityLevel;

/// Lockgate's own users. If neither `file` nor `users` is set there are none, and the upstream authorizes its own users.
#[derive(Clone, Debug, PartialEq)]
pub struct AclConfig {
    /// A Redis-style ACL file with one line per user.
    pub file: Option<PathBuf>,
    /// ACL lines given inline instead of in a file.
    pub users: AclLines,
    /// The identity that clients have upstream.
    pub upstream_auth: UpstreamAuth,
    /// Maximum entries in `ACL LOG`.
    pub log_max: usize,
    /// Limits by user name.
    pub limits: BTreeMap<String, UserLimitsConfig>,
}

impl AclConfig {
    /// Whether Lockgate manages its own users.
    pub fn has_users(&self) -> bool {
        self.file.is_some() || !self.users.0.is_empty()
    }
}

impl Default for AclConfig {
    fn default() -> Self {
        AclConfig {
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
    /// The lines joined into an ACL file in Redis syntax.
    pub fn text(&self) -> String {
        let lines: String = self.0.iter().map(|line| format!("{line}\n")).collect();
        String::from_utf8_lossy(&normalize_acl(lines.as_bytes())).into_owned()
    }

    /// The lines with passwords and password hashes masked.
    pub(crate) fn masked(&self) -> Vec<String> {
        let mask_rule = |rule: &str| match rule.chars().next() {
            Some(sign @ ('>' | '<' | '#' | '!')) => format!("{sign}***"),
            _ => rule.to_owned(),
        };
        let text = self.text();
        text.lines()
            .filter(|line| !line.is_empty())
            .map(|line| line.split(' ').map(mask_rule).collect::<Vec<_>>().join(" "))
            .collect()
    }

    /// Accepts a list of lines, or a single string from the environment that contains a TOML list or newline-separated lines.
    pub(crate) fn from_value(value: &TreeValue) -> Option<AclLines> {
        match value {
            TreeValue::Text(text) if text.trim_start().starts_with('[') => {
                Self::from_value(&parse_variable("", text).ok()?.value)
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

/// The identity that clients have upstream when Lockgate manages its own users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpstreamAuth {
    /// Lockgate's service account. Only Lockgate authorizes the client's commands.
    Service,
    /// The client's own user, which must also exist upstream. Both Lockgate and the upstream authorize its commands.
    Passthrough,
}

/// The limits of one user. `None` and 0 mean no limit.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UserLimitsConfig {
    /// Requests with a higher priority are refused.
    pub max_priority: Option<PriorityLevel>,
    /// Longer leases are capped at this.
    pub max_ttl: Option<Duration>,
    /// Maximum hold time, including renewals.
    pub max_hold: Option<Duration>,
    /// Maximum locks held across all nodes.
    pub max_locks: usize,
    /// Maximum waiting calls per node.
    pub max_waiting: usize,
    /// Maximum connections per node.
    pub max_connections: usize,
}
