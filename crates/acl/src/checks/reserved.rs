//! Lockgate's own keys and channels have the owners, tokens and fences of every user's locks. An upstream user needs `~lockgate:*` for its
//! lock scripts, so a key pattern cannot protect them. A client's own command may use them only if its user may access all keys.

use crate::arguments::is_one_of;
use crate::commands::catalog::{Catalog, CommandLookup, IndirectKeyAccess};
use crate::commands::channels::ChannelUsage;
use crate::commands::key_refs::KeyPermission;
use crate::commands::own::is_lockgate_command;
use crate::rules::user::User;
use lockgate_core::decimal::parse_decimal;
use lockgate_core::domain::Db;
use lockgate_resp::commands::lock_permissions::ANY_KEY;
use lockgate_resp::protocol::request::RESERVED_PREFIX;

const LOCK_EVENTS_PREFIX: &[u8] = b"lockgate:events:";

/// How a command uses what belongs to Lockgate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReservedUse<'a> {
    Key {
        name: &'a [u8],
        is_write: bool,
    },
    /// It subscribes to these channels.
    Channels(Vec<&'a [u8]>),
    /// It subscribes to a pattern that starts like Lockgate's channels. No other pattern gets their messages.
    Pattern(&'a [u8]),
}

impl<'a> ReservedUse<'a> {
    pub fn of_command(catalog: &Catalog, argv: &[&'a [u8]]) -> Option<ReservedUse<'a>> {
        let is_reserved = |name: &&[u8]| name.starts_with(RESERVED_PREFIX);
        let params = argv.iter().skip(1).copied();
        let CommandLookup::Command(id) = catalog.find(argv) else {
            return params.clone().find(is_reserved).map(|name| ReservedUse::Key { name, is_write: true });
        };
        let command = catalog.command(id);
        if let Some(at) = command.nested_command_index {
            let inner =
                argv.get(at..).filter(|inner| !inner.first().is_some_and(|name| is_one_of(name, &[&command.name])))?;
            return ReservedUse::of_command(catalog, inner);
        }
        let reserved: Vec<&[u8]> = params.clone().filter(is_reserved).collect();
        match command.channels {
            Some(ChannelUsage::Subscribed) => (!reserved.is_empty()).then_some(ReservedUse::Channels(reserved)),
            Some(ChannelUsage::Patterns) => reserved.first().copied().map(ReservedUse::Pattern),
            // The lock engine refuses these keys for every user.
            _ if is_lockgate_command(&command.name) => None,
            _ => {
                let keys = command.keys(argv);
                let has_hidden_keys =
                    keys.is_incomplete() || command.indirect_key_access == IndirectKeyAccess::KeysByPattern;
                let mut names = keys.as_slice().iter().filter_map(|key| argv.get(key.arg_index).copied());
                let name = if has_hidden_keys { reserved.first().copied() } else { names.find(is_reserved) }?;
                let read = catalog.categories().find(b"read").unwrap_or_default();
                Some(ReservedUse::Key { name, is_write: !command.categories.intersects(read) })
            }
        }
    }
}

/// The database and name of the one lock whose events `channel` has.
pub fn lock_of_channel(channel: &[u8]) -> Option<(Db, &[u8])> {
    let rest = channel.strip_prefix(LOCK_EVENTS_PREFIX)?;
    let colon = rest.iter().position(|byte| *byte == b':')?;
    Some((parse_decimal(&rest[..colon])?.try_into().ok()?, &rest[colon + 1..]))
}

impl User {
    /// Whether it may read, or also write, every key of every database.
    pub fn can_access_all_keys(&self, is_write: bool) -> bool {
        let permission = if is_write { KeyPermission::READ_WRITE } else { KeyPermission::READ };
        self.selectors
            .iter()
            .any(|selector| selector.all_databases && selector.allows_key(ANY_KEY.as_bytes(), permission))
    }

    /// Whether its key permissions let it subscribe to `channel`.
    pub fn can_read_channel(&self, channel: &[u8]) -> bool {
        !channel.starts_with(RESERVED_PREFIX)
            || self.can_access_all_keys(false)
            || lock_of_channel(channel).is_some_and(|(db, key)| self.can_read_key(key, db))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_and_subscriptions_count() {
        let key = |is_write| Some(ReservedUse::Key { name: b"lockgate:h", is_write });
        for (line, expected) in [
            ("ZRANGE lockgate:h 0 -1", key(false)),
            ("DEL a lockgate:h", key(true)),
            ("COPY lockgate:h mine", key(true)),
            ("EVALSHA f 2 a lockgate:h", key(true)),
            ("SORT a GET lockgate:h", key(true)),
            ("LOCK.GUARD a 1 DEL lockgate:h", key(true)),
            ("SOME.MODULE lockgate:h", key(true)),
            ("SET a lockgate:h", None),
            ("EVALSHA f 1 a lockgate:h", None),
            ("SCAN 0 MATCH lockgate:*", None),
            ("UNSUBSCRIBE lockgate:events", None),
            ("SUBSCRIBE a lockgate:events", Some(ReservedUse::Channels(vec![b"lockgate:events"]))),
            ("PSUBSCRIBE * lockgate:*", Some(ReservedUse::Pattern(b"lockgate:*"))),
            ("PSUBSCRIBE chat:* *:news", None),
            ("PSUBSCRIBE l\\ockgate:events", None),
            ("PSUBSCRIBE chat:* lock", None),
        ] {
            let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            assert_eq!(ReservedUse::of_command(&Catalog::builtin(), &argv), expected, "{line}");
        }
    }
}
