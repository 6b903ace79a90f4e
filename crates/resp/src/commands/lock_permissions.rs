//! Permissions when Lockgate has no users of its own. The upstream decides: Lockgate sends it a comparable Redis command as a probe, under
//! the client's identity. Only a reply that shows that the command has passed the ACL is a yes.

use super::lock_args::{LockCommand, LockConfigArgs, LockRequest, SlowLogArgs};

/// A key that does not exist, and that no pattern matches unless it is meant to match all keys.
pub const ANY_KEY: &str = "∗∗∗∗∗∗∗∗";

/// Errors that a server gives only after its ACL has let a command pass.
const STATE_ERRORS: [&str; 5] = ["WRONGTYPE", "READONLY", "MISCONF", "NOREPLICAS", "OOM"];

/// A command that shows whether a user has a permission.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Probe {
    /// The command name as written in an ACL rule.
    pub acl_name: &'static str,
    pub command: &'static [&'static str],
    /// If so, Lockgate only queues the command in a `MULTI`, which checks the ACL, and then discards it.
    pub has_side_effect: bool,
    /// How further errors start that come after the ACL, such as those about the probe's arguments.
    own_errors: &'static [&'static str],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProbeResult<'a> {
    Permitted,
    Denied,
    /// The server does not have the command, or has disabled it. That says nothing about the user.
    Unsupported,
    /// This error, without its `-`, says nothing about the user or the command.
    Failed(&'a [u8]),
}

const fn probe(acl_name: &'static str, command: &'static [&'static str]) -> Probe {
    Probe { acl_name, command, has_side_effect: false, own_errors: &[] }
}

/// A server accepts subscriptions in these states, and checks its ACL first. A client that subscribes again after a restart meets them.
const UNREADY_ERRORS: &[&str] = &["CLUSTERDOWN", "LOADING", "MASTERDOWN"];

pub const READ_ANY_KEY: Probe = Probe { own_errors: UNREADY_ERRORS, ..probe("get", &["GET", ANY_KEY]) };
pub const WRITE_ANY_KEY: Probe = probe("del", &["DEL", ANY_KEY]);
/// It is sent with another key in place of [`ANY_KEY`]. That may exist, so the command has an expiry that every server refuses.
pub const WRITE_KEY: Probe = Probe {
    own_errors: &["ERR invalid expire time", "CLUSTERDOWN", "LOADING", "MASTERDOWN"],
    ..probe("set", &["SET", ANY_KEY, "", "EX", "0"])
};

/// Where a server lacks the comparable command, the first of these that it has shows an administrator. All but the last are in `@admin`,
/// and those that are also granted to monitoring tools come late.
pub const ADMIN_PROBES: [Probe; 6] = [
    probe("acl|users", &["ACL", "USERS"]),
    probe("client|kill", &["CLIENT", "KILL", "ID", "9223372036854775807"]),
    probe("lastsave", &["LASTSAVE"]),
    probe("role", &["ROLE"]),
    probe("slowlog|len", &["SLOWLOG", "LEN"]),
    Probe { own_errors: &["ERR DUMP payload"], ..probe("restore", &["RESTORE", ANY_KEY, "0", ""]) },
];

impl Probe {
    pub fn interpret<'a>(&self, reply: &'a [u8]) -> ProbeResult<'a> {
        let Some(line) = reply.strip_prefix(b"-").map(<[u8]>::trim_ascii_end) else { return ProbeResult::Permitted };
        let starts_with = |start: &&str| line.starts_with(start.as_bytes());
        if line.starts_with(b"NOPERM") {
            ProbeResult::Denied
        } else if self.own_errors.iter().chain(&STATE_ERRORS).any(starts_with) {
            ProbeResult::Permitted
        } else if line.starts_with(b"ERR ") && !line.starts_with(b"ERR max number of clients") {
            ProbeResult::Unsupported
        } else {
            ProbeResult::Failed(line)
        }
    }
}

/// An upstream permission that a client needs in order to run a `LOCK.*` command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequiredPermission {
    pub probe: Probe,
    /// The command changes something, so an administrator who stands in for the probe must be able to write all keys.
    pub is_write: bool,
}

const fn to_read(probe: Probe) -> RequiredPermission {
    RequiredPermission { probe, is_write: false }
}

const INFO_PERMISSION: RequiredPermission = to_read(probe("info", &["INFO", "lockgate"]));
const SLOWLOG_GET_PERMISSION: RequiredPermission = to_read(probe("slowlog|get", &["SLOWLOG", "GET", "0"]));
const SLOWLOG_LEN_PERMISSION: RequiredPermission = to_read(probe("slowlog|len", &["SLOWLOG", "LEN"]));
const CONFIG_GET_PERMISSION: RequiredPermission = to_read(probe("config|get", &["CONFIG", "GET", "lockgate"]));
const SLOWLOG_RESET_PERMISSION: RequiredPermission = RequiredPermission {
    probe: Probe { has_side_effect: true, ..probe("slowlog|reset", &["SLOWLOG", "RESET"]) },
    is_write: true,
};
// No server has a `lockgate` parameter, so this `CONFIG SET` tests the permission without changing anything.
const CONFIG_SET: RequiredPermission = RequiredPermission {
    probe: Probe {
        own_errors: &["ERR Unknown option or number of arguments for CONFIG SET", "ERR Unsupported CONFIG parameter"],
        ..probe("config|set", &["CONFIG", "SET", "lockgate", ""])
    },
    is_write: true,
};

/// The upstream permission that `request` needs. `None` if the upstream's key permissions already cover the request, or if it is harmless.
pub fn required_permission(request: &LockRequest) -> Option<RequiredPermission> {
    let command = match request {
        LockRequest::Config(LockConfigArgs::Get(_)) => return Some(CONFIG_GET_PERMISSION),
        LockRequest::Config(LockConfigArgs::Set(_) | LockConfigArgs::SetAll(_)) => return Some(CONFIG_SET),
        LockRequest::Guard(_) | LockRequest::Poll { .. } | LockRequest::Help => return None,
        LockRequest::Engine(command) => command,
    };
    match command {
        LockCommand::Force { .. }
        | LockCommand::Cleanup
        | LockCommand::EndGuard
        | LockCommand::Freeze(_)
        | LockCommand::Thaw { .. }
        | LockCommand::Forget { .. } => Some(CONFIG_SET),
        LockCommand::Import(_) => Some(RequiredPermission { is_write: true, ..CONFIG_GET_PERMISSION }),
        LockCommand::Stats | LockCommand::Health | LockCommand::Nodes | LockCommand::Freezes => Some(INFO_PERMISSION),
        LockCommand::Graph | LockCommand::Deadlocks { .. } => Some(SLOWLOG_GET_PERMISSION),
        LockCommand::SlowLog(SlowLogArgs::Get(_)) => Some(SLOWLOG_GET_PERMISSION),
        LockCommand::SlowLog(SlowLogArgs::Len) => Some(SLOWLOG_LEN_PERMISSION),
        LockCommand::SlowLog(SlowLogArgs::Reset) => Some(SLOWLOG_RESET_PERMISSION),
        LockCommand::Acquire(_)
        | LockCommand::Release { .. }
        | LockCommand::Extend(_)
        | LockCommand::Transfer(_)
        | LockCommand::Info { .. }
        | LockCommand::Holders { .. }
        | LockCommand::Observe { .. }
        | LockCommand::Position { .. }
        | LockCommand::Cancel { .. }
        | LockCommand::Promote { .. }
        | LockCommand::Queue { .. }
        | LockCommand::History(_)
        | LockCommand::Profile(_)
        | LockCommand::List(_)
        | LockCommand::AcquireAll(_)
        | LockCommand::AcquireAny(_)
        | LockCommand::ReleaseAll { .. } => None,
    }
}

impl RequiredPermission {
    /// Whether this is the `INFO` permission, which covers read-only status commands.
    pub fn is_info_permission(&self) -> bool {
        *self == INFO_PERMISSION
    }

    /// The error, without `-`, for a user who lacks it and has sent the command `name`.
    pub fn denial(&self, name: &[u8]) -> String {
        let name = String::from_utf8_lossy(name).to_ascii_uppercase();
        let permission = self.probe.acl_name;
        format!(
            "NOPERM {name} needs the permission to run '{permission}' on the upstream; connect as a user who has it, or \
             grant it to this user there (ACL SETUSER user +{permission})"
        )
    }

    /// The same if the upstream does not have the probe's command, and the user is no administrator by the `failed` probe.
    pub fn denial_without_command(&self, name: &[u8], failed: &Probe) -> String {
        let name = String::from_utf8_lossy(name).to_ascii_uppercase();
        format!(
            "NOPERM {name} needs an administrator, because the upstream has no '{}' to tell who may run it; use a user with ~* and \
             +{}, or set up [acl]",
            self.probe.acl_name, failed.acl_name
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_of_the_command_itself_shows_the_permission() {
        for (reply, result) in [
            ("+OK\r\n", ProbeResult::Permitted),
            ("-ERR Unknown option or number of arguments for CONFIG SET - 'lockgate'\r\n", ProbeResult::Permitted),
            ("-ERR Unsupported CONFIG parameter: lockgate\r\n", ProbeResult::Permitted),
            ("-NOPERM no\r\n", ProbeResult::Denied),
            ("-ERR unknown command 'CONFIG', with args beginning with: 'SET' 'lockgate'\r\n", ProbeResult::Unsupported),
            ("-ERR command is not allowed\r\n", ProbeResult::Unsupported),
            ("-ERR max number of clients reached\r\n", ProbeResult::Failed(b"ERR max number of clients reached")),
            ("-BUSY a script\r\n", ProbeResult::Failed(b"BUSY a script")),
            ("-NOAUTH no\r\n", ProbeResult::Failed(b"NOAUTH no")),
        ] {
            assert_eq!(CONFIG_SET.probe.interpret(reply.as_bytes()), result, "{reply}");
        }
    }
}
