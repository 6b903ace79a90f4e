//! Parses the header of a `COMMAND` reply and the first fields of each entry. The command table and the ACL code both use this.

use super::cursor::{MalformedReply, ReplyCursor, RespToken};
use super::flags::CommandFlags;

/// The reason why a command table could not be built from a `COMMAND` reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandTableError {
    /// The upstream rejected `COMMAND`, for example because of its ACL or because it is still loading.
    #[error("the upstream refused COMMAND: {0}")]
    Refused(String),
    #[error("invalid COMMAND reply from the upstream: {0}")]
    Malformed(#[from] MalformedReply),
}

/// Reads the header of a RESP2 or RESP3 `COMMAND` reply.
pub fn read_command_count(cursor: &mut ReplyCursor<'_>) -> Result<usize, CommandTableError> {
    match cursor.next()? {
        RespToken::Array(count) => Ok(count),
        RespToken::Error(text) => Err(CommandTableError::Refused(String::from_utf8_lossy(text).into_owned())),
        _ => Err(MalformedReply { offset: 0 }.into()),
    }
}

/// The leading fields of an entry in a `COMMAND` reply, which every server version sends.
pub struct CommandInfoHeader<'a> {
    pub name: &'a [u8],
    pub arity: i32,
    pub flags: CommandFlags,
    /// First key, last key and key step.
    pub key_range: [i64; 3],
    /// The indices of the entry's remaining fields, which the caller must read or skip.
    pub remaining_fields: std::ops::Range<usize>,
}

impl<'a> CommandInfoHeader<'a> {
    pub fn read(cursor: &mut ReplyCursor<'a>) -> Result<Self, MalformedReply> {
        let fields = cursor.read_aggregate_len()?;
        if fields < 6 {
            return Err(MalformedReply { offset: cursor.position() });
        }
        let name = cursor.read_text()?;
        let arity = i32::try_from(cursor.read_int()?).unwrap_or_default();
        let mut flags = CommandFlags::NONE;
        for _ in 0..cursor.read_aggregate_len()? {
            flags = flags.with_named_flag(cursor.read_text()?);
        }
        let key_range = [cursor.read_int()?, cursor.read_int()?, cursor.read_int()?];
        Ok(CommandInfoHeader { name, arity, flags, key_range, remaining_fields: 6..fields })
    }
}
