//! Information about the upstream: its commands, version and limits.

use super::call::CallError;
use super::caller::LinkCaller;
use super::dial::{is_busy, is_turned_away};
use super::links::{LinkSettings, ask};
use crate::access::Catalog;
use crate::commands::CommandTable;
use crate::protocol::frame::{Value, decode};

/// Redis' default for `proto-max-bulk-len`.
const BULK_MAX: u64 = 512 << 20;

/// The raw replies behind [`UpstreamInfo`], for callers that need further details.
pub struct RawFacts<'a> {
    /// The reply to `COMMAND`.
    pub commands: &'a [u8],
    /// The reply to `INFO server`.
    pub server: &'a [u8],
    /// The number of logical databases.
    pub databases: u32,
}

/// Redis' default for `databases`.
const DATABASES: u32 = 16;

/// The upstream's commands, version and limits. Fetched again whenever the upstream recovers.
pub struct Facts {
    /// Names, flags and key positions of the upstream's commands.
    pub table: CommandTable,
    /// The commands with their subcommands and full key specifications.
    pub catalog: Catalog,
    /// The upstream's `proto-max-bulk-len`.
    pub bulk_max: u64,
    /// Major and minor version from `redis_version`; 0.0 if unknown.
    pub version: (u32, u32),
    /// The server name and full version, as `HELLO` reports them.
    pub product: Option<(&'static str, String)>,
}

impl Facts {
    /// Whether `HELLO … SETNAME` sets the name even when it fails with `NOAUTH`, as it does before Redis 7.2.
    pub fn names_before_it_admits(&self) -> bool {
        self.version != (0, 0) && self.version < (7, 2)
    }

    /// The defaults that apply until the upstream has replied.
    pub fn before_contact() -> Facts {
        Facts {
            table: CommandTable::builtin(),
            catalog: Catalog::builtin(),
            bulk_max: BULK_MAX,
            version: (0, 0),
            product: None,
        }
    }

    /// Queries the upstream, and passes the raw replies to `on_info`. Values that the upstream refuses to report keep their defaults.
    /// Returns `None` if it is busy with a script or rejects new connections.
    pub async fn ask(service: &LinkCaller, tell: Option<&dyn Fn(&RawFacts<'_>)>) -> Result<Option<Facts>, CallError> {
        let server = ask(service, &[b"INFO", b"server"]).await?;
        let limit = ask(service, &[b"CONFIG", b"GET", b"proto-max-bulk-len"]).await?;
        let commands = ask(service, &[b"COMMAND"]).await?;
        if is_busy(&commands) || is_turned_away(&commands) {
            return Ok(None);
        }
        if let Some(tell) = tell {
            let databases = ask(service, &[b"CONFIG", b"GET", b"databases"]).await?;
            let databases = setting(&databases).and_then(|count| u32::try_from(count).ok()).unwrap_or(DATABASES);
            tell(&RawFacts { commands: &commands, server: &server, databases });
        }
        let table = CommandTable::learn(&commands).unwrap_or_else(|error| {
            tracing::warn!(%error, "could not parse the upstream's COMMAND reply; using the built-in command table");
            CommandTable::builtin()
        });
        let catalog = Catalog::learn(&commands).unwrap_or_else(|_| Catalog::builtin());
        let (bulk_max, version) = (setting(&limit).unwrap_or(BULK_MAX), version(&server).unwrap_or((0, 0)));
        Ok(Some(Facts { table, catalog, bulk_max, version, product: product(&server) }))
    }

    /// Removes the `LOCK.*` commands from the table if `settings` pass them through to the upstream.
    #[must_use]
    pub fn heeding(self, settings: &LinkSettings) -> Facts {
        match settings.passes_lock_commands {
            true => Facts { table: self.table.without_lock_commands(), ..self },
            false => self,
        }
    }
}

/// The number in a reply to `CONFIG GET`.
fn setting(reply: &[u8]) -> Option<u64> {
    let Ok(Value::Array(pair)) = decode(reply) else { return None };
    match pair.get(1) {
        Some(Value::Bulk(number)) => std::str::from_utf8(number).ok()?.parse().ok(),
        _ => None,
    }
}

fn product(info: &[u8]) -> Option<(&'static str, String)> {
    let text = String::from_utf8_lossy(info);
    ["valkey", "redis"].into_iter().find_map(|name| {
        let version = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix("_version:"))?;
        Some((name, version.to_owned()))
    })
}

fn version(info: &[u8]) -> Option<(u32, u32)> {
    let text = String::from_utf8_lossy(info);
    let line = text.lines().find_map(|line| line.strip_prefix("redis_version:"))?;
    let mut parts = line.split('.').map_while(|part| part.parse().ok());
    Some((parts.next()?, parts.next()?))
}
