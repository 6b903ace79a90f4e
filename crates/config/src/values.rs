//! Enums and newtypes for setting values, other than units and URLs.

use std::fmt;

use lockgate_acl::normalize_acl_file;
use lockgate_resp::commands::lock_scripts::LockScriptReply;

use crate::url::Secret;

/// The locking mode, ordered from most to least active. If the global mode and a rule's mode differ, the less active one applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// Lock requests are queued.
    #[default]
    On,
    /// `SET NX` is only observed and counted, not queued.
    Shadow,
    /// Nothing is queued.
    Off,
}

impl Mode {
    /// The value of the `mode` metric: 2 for on, 1 for shadow, 0 for off.
    pub fn metric_value(self) -> u64 {
        match self {
            Mode::On => 2,
            Mode::Shadow => 1,
            Mode::Off => 0,
        }
    }
}

/// How deadlocks are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeadlockModeConfig {
    /// A deadlock is broken by aborting one waiting request in the cycle.
    Detect,
    /// A lock request that would cause a deadlock is refused.
    Prevent,
    /// Deadlocked requests wait until they time out.
    Off,
}

/// Which locks of a rule are restored after a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleReclaim {
    /// Those that have an expiry.
    Expiring,
    All,
    None,
}

/// What clients see while the upstream is unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnavailablePolicy {
    /// The connection is closed, as if Redis itself were down.
    Close,
    /// Commands fail with `-UNAVAILABLE`.
    Error,
}

/// Whether clients must present a certificate when `tls.client_ca` is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCertPolicy {
    Required,
    /// Clients without a certificate are accepted, but an untrusted certificate is rejected.
    Optional,
}

/// The field of a client certificate that names the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertUserField {
    /// Certificates do not identify a user.
    None,
    /// The common name.
    Cn,
    /// The first DNS name among the subject alternative names, or else the first e-mail address.
    San,
}

/// Which Redis user runs a client's commands on the upstream, when Lockgate has its own ACL users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpstreamAuth {
    /// Lockgate's service account. Only Lockgate authorizes the client's commands.
    Service,
    /// The client's own user, which must also exist upstream. Both Lockgate and the upstream authorize its commands.
    Passthrough,
}

/// What happens to lock requests while the audit log cannot be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditFailurePolicy {
    /// No locks are granted.
    Refuse,
    /// Locks are still granted, and the log later records how many entries were dropped.
    Drop,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    Off,
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    Json,
}

/// A program and its arguments.
#[derive(Clone, PartialEq, Eq)]
pub struct CommandLine {
    pub program: String,
    pub args: Vec<String>,
}

impl CommandLine {
    pub fn for_shell(script: &str) -> CommandLine {
        CommandLine { program: "/bin/sh".to_owned(), args: vec!["-c".to_owned(), script.to_owned()] }
    }
}

/// Omits the arguments, which may contain a secret.
impl fmt::Debug for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CommandLine({})", self.program)
    }
}

/// The secrets of node messages, of which the first signs. An empty one stands for the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSecrets(pub Vec<Secret>);

impl NodeSecrets {
    /// Whether messages are signed with the default secret.
    pub fn signs_with_default(&self) -> bool {
        self.0.first().is_none_or(|secret| secret.0.is_empty())
    }
}

/// Unix permission bits, as for `chmod`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileMode(pub u32);

/// A SHA1, written as 40 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScriptSha1(pub [u8; 20]);

/// A configured script reply: `"OK"`, `"nil"` or a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScriptReplyConfig(pub LockScriptReply);

/// The lines of an ACL file. They contain passwords, so `Debug` masks them.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct AclLines(pub Vec<String>);

impl AclLines {
    /// The lines joined into an ACL file in Redis syntax.
    pub fn text(&self) -> String {
        let lines: String = self.0.iter().map(|line| format!("{line}\n")).collect();
        String::from_utf8_lossy(&normalize_acl_file(lines.as_bytes())).into_owned()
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
}

impl fmt::Debug for AclLines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.masked()).finish()
    }
}
