//! Information about the upstream: its commands, version and limits.

use std::rc::Rc;
use std::str::FromStr;

use crate::link::reply_slot::CallError;
use crate::wire::{info_field, is_busy_error, is_connection_rejection, parse_number};
use lockgate_acl::Catalog;
use lockgate_resp::commands::CommandTable;
use lockgate_resp::protocol::frame::decode;

/// Redis' default for `proto-max-bulk-len`.
const DEFAULT_BULK_MAX_BYTES: u64 = 512 << 20;
/// Redis' default for `databases`.
const REDIS_DEFAULT_DATABASES: u32 = 16;

/// The raw replies from which [`UpstreamInfo`] is built, for callers that need further details.
pub struct RawUpstreamInfo<'a> {
    pub command_reply: &'a [u8],
    pub info_server_reply: &'a [u8],
    pub database_count: u32,
}

/// The upstream's commands, version and limits. Fetched again whenever the upstream recovers.
pub struct UpstreamInfo {
    /// Names, flags and key positions of the upstream's commands.
    pub table: CommandTable,
    /// The commands with their subcommands and full key specifications.
    pub acl_catalog: Catalog,
    /// The upstream's `proto-max-bulk-len`.
    pub bulk_max_bytes: u64,
    /// Major and minor version from `redis_version`; 0.0 if unknown.
    pub(crate) version: (u32, u32),
    /// The server name and full version, as `HELLO` reports them.
    pub name_and_version: Option<(&'static str, String)>,
}

impl UpstreamInfo {
    /// Whether `HELLO … SETNAME` sets the name even when it fails with `NOAUTH`, as it does before Redis 7.2.
    pub fn is_setname_applied_before_auth(&self) -> bool {
        self.version != (0, 0) && self.version < (7, 2)
    }

    /// Whether a script can declare flags. They came with functions, which some servers lack although they report version 7.
    pub fn has_script_flags(&self) -> bool {
        self.version >= (7, 0) && self.table.find(b"fcall_ro").is_some()
    }

    /// The defaults that apply until the upstream has replied.
    pub fn builtin_defaults() -> UpstreamInfo {
        let table = CommandTable::builtin();
        let acl_catalog = Catalog::builtin();
        UpstreamInfo {
            table,
            acl_catalog,
            bulk_max_bytes: DEFAULT_BULK_MAX_BYTES,
            version: (0, 0),
            name_and_version: None,
        }
    }

    /// Queries the upstream, and passes the raw replies to `on_info`. Values that the upstream refuses to report keep their defaults.
    /// Returns `None` if it is busy with a script or rejects new connections.
    pub(super) async fn fetch<F: Future<Output = Result<Vec<u8>, CallError>>>(
        call: impl Fn(&[&[u8]]) -> F,
        on_info: Option<&dyn Fn(&RawUpstreamInfo<'_>)>,
    ) -> Result<Option<UpstreamInfo>, CallError> {
        let server = call(&[b"INFO", b"server"]).await?;
        let limit = call(&[b"CONFIG", b"GET", b"proto-max-bulk-len"]).await?;
        let commands = call(&[b"COMMAND"]).await?;
        if is_busy_error(&commands) || is_connection_rejection(&commands) {
            return Ok(None);
        }
        if let Some(on_info) = on_info {
            let databases = call(&[b"CONFIG", b"GET", b"databases"]).await?;
            let database_count = parse_config_number(&databases).unwrap_or(REDIS_DEFAULT_DATABASES);
            on_info(&RawUpstreamInfo { command_reply: &commands, info_server_reply: &server, database_count });
        }
        let table = CommandTable::from_command_reply(&commands).unwrap_or_else(|error| {
            tracing::warn!(%error, "could not parse the upstream's COMMAND reply; using the built-in command table");
            CommandTable::builtin()
        });
        let acl_catalog = Catalog::from_command_reply(&commands).unwrap_or_else(|_| Catalog::builtin());
        let bulk_max_bytes = parse_config_number(&limit).unwrap_or(DEFAULT_BULK_MAX_BYTES);
        let version = version(&server).unwrap_or((0, 0));
        Ok(Some(UpstreamInfo {
            table,
            acl_catalog,
            bulk_max_bytes,
            version,
            name_and_version: parse_name_and_version(&server),
        }))
    }

    /// Removes the `LOCK.*` commands from the command table if Lockgate is configured to forward them instead of handling them.
    pub(super) fn without_forwarded_commands(self, passes_lock_commands: bool) -> Rc<UpstreamInfo> {
        let table = if passes_lock_commands { self.table.without_lock_commands() } else { self.table };
        Rc::new(UpstreamInfo { table, ..self })
    }
}

fn parse_config_number<T: FromStr>(reply: &[u8]) -> Option<T> {
    parse_number(decode(reply).ok()?.as_array()?.get(1)?.as_bytes()?)
}

fn parse_name_and_version(info: &[u8]) -> Option<(&'static str, String)> {
    let version = |name| Some(String::from_utf8_lossy(info_field(info, &format!("{name}_version"))?).into_owned());
    ["valkey", "redis"].into_iter().find_map(|name| Some((name, version(name)?)))
}

fn version(info: &[u8]) -> Option<(u32, u32)> {
    let mut parts = info_field(info, "redis_version")?.split(|byte| *byte == b'.').map_while(parse_number);
    Some((parts.next()?, parts.next()?))
}
