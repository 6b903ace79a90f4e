//! Keeps clients from Lockgate's own keys and channels, unless their users may access all keys.

use super::probes::ProbeError;
use super::{SessionAuth, check_auth_required};
use crate::session::{Connection, SerialError, SerialResult};
use crate::wire::{error_reply, split_args};
use lockgate_acl::{AclLogReason, Refusal, ReservedUse, lock_of_channel};
use lockgate_resp::commands::{CommandFlags, CommandTable};
use lockgate_resp::protocol::args::args;
use lockgate_resp::protocol::request::{RESERVED_PREFIX, RequestFrame};
use lockgate_telemetry::events::AuditEvent;

const KEY_ERROR: &str = "NOPERM keys that start with 'lockgate:' belong to Lockgate, and only a user who may access all keys may \
    use them; use the LOCK.* commands";
const CHANNEL_ERROR: &str = "NOPERM this channel has messages about locks that this user may not read; subscribe to \
    'lockgate:events:<db>:<key>' for one lock, or use a user who may read all keys";

/// Whether a command that starts with `bytes`, and has an argument like a reserved key, can have it as a key.
pub fn may_stream_reserved_key(table: &CommandTable, name: &[u8], bytes: &[u8]) -> bool {
    let has_one_key = table.find(name).is_some_and(|entry| {
        (entry.first_key, entry.last_key) == (1, 1) && !entry.flags.contains(CommandFlags::MOVABLE_KEYS)
    });
    !has_one_key || args(bytes).nth(1).is_none_or(|key| key.starts_with(RESERVED_PREFIX))
}

/// Returns the refusal of `command`, if it gets one. Only a command with an argument that begins with `lockgate:` can.
pub async fn authorize_reserved(conn: &mut Connection, command: &[u8]) -> SerialResult<Option<Refusal>> {
    let upstream = conn.worker().links().upstream_info();
    let argv = split_args(command);
    let Some(used) = ReservedUse::of_command(&upstream.acl_catalog, &argv) else { return Ok(None) };
    // A pending reply may change the user.
    conn.drain_replies().await?;
    check_auth_required(conn).await?;
    let denied = match conn.while_connected(find_denied(&conn.auth, &used, conn.is_user_unknown())).await? {
        Ok(denied) => denied,
        // The client sees an outage as it does for any other command.
        Err(ProbeError::Call(error)) if conn.dedicated().is_none() => return Err(error.into()),
        Err(error) => {
            return Ok(Some(Refusal { error_text: error.into_text(), ..Refusal::default() }));
        }
    };
    let (reason, name, text) = match (&used, denied) {
        (_, None) => return Ok(None),
        (ReservedUse::Key { .. }, Some(name)) => (AclLogReason::Key, name, KEY_ERROR),
        (_, Some(name)) => (AclLogReason::Channel, name, CHANNEL_ERROR),
    };
    if conn.auth.account().is_none() {
        conn.auth.audit(&AuditEvent::denied(argv[0], text.as_bytes()), conn.auth.user());
    }
    Ok(Some(Refusal { error_text: text.into(), log_entry: Some((reason, name.to_vec())), ..Refusal::default() }))
}

/// The first key, channel or pattern that the user may not use.
async fn find_denied<'a>(
    auth: &SessionAuth,
    used: &ReservedUse<'a>,
    is_user_unknown: bool,
) -> Result<Option<&'a [u8]>, ProbeError> {
    if !is_user_unknown && auth.can_access_all_keys(matches!(used, ReservedUse::Key { is_write: true, .. })).await? {
        return Ok(None);
    }
    match used {
        ReservedUse::Channels(names) if is_user_unknown => Ok(names.first().copied()),
        ReservedUse::Channels(names) => auth.first_unreadable_channel(names).await,
        ReservedUse::Key { name, .. } | ReservedUse::Pattern(name) => Ok(Some(name)),
    }
}

/// Sends the last part of a streamed command that may name a reserved key. If the user may not, the connection is closed, which is the only
/// way to keep the upstream from running the command.
pub async fn finish_streamed_reserved(conn: &mut Connection, frame: &RequestFrame) -> SerialResult {
    let last_part = conn.input.take_command(frame.len);
    conn.drain_replies().await?;
    match conn.while_connected(conn.auth.can_access_all_keys(true)).await? {
        Ok(true) if !conn.is_user_unknown() => {
            conn.dedicated_mut().map(|dedicated| dedicated.finish_streaming(&last_part));
            Ok(())
        }
        Ok(_) => Err(SerialError::Close(error_reply(KEY_ERROR))),
        Err(error) => Err(SerialError::Close(error_reply(error.into_text()))),
    }
}

impl SessionAuth {
    async fn can_access_all_keys(&self, is_write: bool) -> Result<bool, ProbeError> {
        match self.account() {
            Some(account) => Ok(account.permissions.user().can_access_all_keys(is_write)),
            None => Ok(self.lacks_all_keys(is_write).await?.is_none()),
        }
    }

    async fn first_unreadable_channel<'a>(&self, channels: &[&'a [u8]]) -> Result<Option<&'a [u8]>, ProbeError> {
        for &channel in channels {
            let is_readable = match (self.account(), lock_of_channel(channel)) {
                (Some(account), _) => account.permissions.user().can_read_channel(channel),
                (None, Some((_, key))) => self.can_read_upstream_key(key).await?,
                (None, None) => false,
            };
            if !is_readable {
                return Ok(Some(channel));
            }
        }
        Ok(None)
    }
}
