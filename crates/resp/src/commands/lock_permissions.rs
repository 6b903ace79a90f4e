//! Permissions for administrative `LOCK.*` commands when Lockgate has no users of its own. The upstream decides: Lockgate sends it a
//! comparable Redis command as a probe, under the client's identity.

use super::lock_args::{LockCommand, LockConfigArgs, LockRequest, SlowLogArgs};

/// An upstream permission that a client needs in order to run a `LOCK.*` command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequiredPermission {
    /// The command name as written in an ACL rule.
    pub(crate) acl_name: &'static str,
    /// The command sent upstream to test the permission.
    pub test_command: &'static [&'static str],
    /// Whether the test command has a side effect. If so, Lockgate only queues it in a `MULTI`, which checks the ACL, and then discards it.
    pub test_has_side_effect: bool,
}

const fn permission_tested_by(acl_name: &'static str, test_command: &'static [&'static str]) -> RequiredPermission {
    RequiredPermission { acl_name, test_command, test_has_side_effect: false }
}

const INFO_PERMISSION: RequiredPermission = permission_tested_by("info", &["INFO", "lockgate"]);
const SLOWLOG_GET_PERMISSION: RequiredPermission = permission_tested_by("slowlog|get", &["SLOWLOG", "GET", "0"]);
const SLOWLOG_LEN_PERMISSION: RequiredPermission = permission_tested_by("slowlog|len", &["SLOWLOG", "LEN"]);
const SLOWLOG_RESET_PERMISSION: RequiredPermission =
    RequiredPermission { test_has_side_effect: true, ..permission_tested_by("slowlog|reset", &["SLOWLOG", "RESET"]) };
const CONFIG_GET_PERMISSION: RequiredPermission = permission_tested_by("config|get", &["CONFIG", "GET", "lockgate"]);
// No server has a `lockgate` parameter, so this `CONFIG SET` tests the permission without changing anything.
const CONFIG_SET: RequiredPermission = permission_tested_by("config|set", &["CONFIG", "SET", "lockgate", ""]);

/// The upstream permission that `request` needs. `None` if the upstream's key permissions already cover the request, or if it is harmless.
pub fn required_permission(request: &LockRequest) -> Option<RequiredPermission> {
    let command = match request {
        LockRequest::Config(LockConfigArgs::Get(_)) => return Some(CONFIG_GET_PERMISSION),
        LockRequest::Config(LockConfigArgs::Set(_) | LockConfigArgs::SetAll(_)) => return Some(CONFIG_SET),
        LockRequest::Guard(_) | LockRequest::Help => return None,
        LockRequest::Engine(command) => command,
    };
    match command {
        LockCommand::Force { .. } | LockCommand::Cleanup | LockCommand::Freeze(_) | LockCommand::Thaw { .. } => {
            Some(CONFIG_SET)
        }
        LockCommand::Stats | LockCommand::Health | LockCommand::Nodes | LockCommand::Freezes => Some(INFO_PERMISSION),
        LockCommand::Graph | LockCommand::Deadlocks { .. } => Some(SLOWLOG_GET_PERMISSION),
        LockCommand::SlowLog(SlowLogArgs::Get(_)) => Some(SLOWLOG_GET_PERMISSION),
        LockCommand::SlowLog(SlowLogArgs::Len) => Some(SLOWLOG_LEN_PERMISSION),
        LockCommand::SlowLog(SlowLogArgs::Reset) => Some(SLOWLOG_RESET_PERMISSION),
        LockCommand::Acquire(_)
        | LockCommand::Release { .. }
        | LockCommand::Extend { .. }
        | LockCommand::Transfer(_)
        | LockCommand::Info { .. }
        | LockCommand::Holders { .. }
        | LockCommand::Observe { .. }
        | LockCommand::Position { .. }
        | LockCommand::Cancel { .. }
        | LockCommand::Promote { .. }
        | LockCommand::Queue { .. }
        | LockCommand::History { .. }
        | LockCommand::List(_)
        | LockCommand::AcquireAll(_)
        | LockCommand::ReleaseAll { .. } => None,
    }
}

impl RequiredPermission {
    /// Whether this is the `INFO` permission, which covers read-only status commands.
    pub fn is_info_permission(&self) -> bool {
        self.acl_name == INFO_PERMISSION.acl_name
    }

    /// Interprets the upstream's reply to the permission test. Returns the client's error message, without `-`, or `None` if permitted.
    pub fn denial_error(&self, name: &[u8], probe_reply: &[u8]) -> Option<Vec<u8>> {
        let line = probe_reply.strip_prefix(b"-")?;
        if line.starts_with(b"NOPERM") {
            let (name, permission) = (String::from_utf8_lossy(name).to_ascii_uppercase(), self.acl_name);
            let message = format!(
                "NOPERM {name} needs the permission to run '{permission}' on the upstream; grant it to this user there (ACL SETUSER \
                 user +{permission})"
            );
            return Some(message.into_bytes());
        }
        // Treat `ERR` as permitted. It means that the made-up parameter is unknown, or that the command is disabled and so has no ACL rule.
        (!line.starts_with(b"ERR ")).then(|| line.trim_ascii_end().to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_names_the_command_and_the_missing_permission() {
        let message = CONFIG_SET.denial_error(b"lock.force", b"-NOPERM no\r\n").expect("refused");
        let message = String::from_utf8(message).expect("text");
        assert!(
            message.starts_with("NOPERM LOCK.FORCE needs the permission to run 'config|set' on the upstream"),
            "{message}"
        );
        assert_eq!(CONFIG_SET.denial_error(b"lock.force", b"-ERR Unknown option\r\n"), None);
        assert_eq!(INFO_PERMISSION.denial_error(b"lock.stats", b"$0\r\n\r\n"), None);
        assert_eq!(INFO_PERMISSION.denial_error(b"lock.stats", b"-BUSY a script\r\n"), Some(b"BUSY a script".to_vec()));
        assert_eq!(INFO_PERMISSION.denial_error(b"lock.stats", b"-NOAUTH no\r\n"), Some(b"NOAUTH no".to_vec()));
    }
}
