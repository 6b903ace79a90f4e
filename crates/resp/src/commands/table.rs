//! The command lookup table. It is consulted for every command, so a name is packed into two `u64`s and found in one or two hash probes.

use std::collections::HashMap;

use super::builtin::{BUILTIN_COMMANDS, CommandGroup};
use super::command_reply::{CommandInfoHeader, CommandTableError, read_command_count};
use super::cursor::{MalformedReply, ReplyCursor};
use super::errors::arity_allows;
use super::flags::CommandFlags;
use super::handling::{ConnectionEffect, DedicatedReason, Handling, LocalCommand};
use super::lock_spec::LOCK_COMMANDS;
use super::packed_name::{PACKED_NAME_MAX_BYTES, PackedCommandName, pack_command_name};
use crate::protocol::args::lowercase_into;

/// The metadata of one command in a [`CommandTable`].
#[derive(Clone, Debug)]
pub struct CommandEntry {
    /// The lowercase command name.
    pub name: Box<str>,
    /// How the command is handled on a connection without special state, such as a transaction or a subscription.
    pub handling: Handling,
    /// The effect on connection state. For [`Handling::ByArgs`], [`resolve_handling`](super::resolve_handling) determines it instead.
    pub effect: ConnectionEffect,
    /// The number of arguments, including the name. A negative value means at least that many.
    pub arity: i32,
    /// The index of the first key; 0 if there is none.
    pub first_key: i32,
    /// The index of the last key. A negative value counts from the end.
    pub last_key: i32,
    /// The distance between consecutive keys.
    pub key_step: i32,
    pub flags: CommandFlags,
}

impl CommandEntry {
    pub fn is_write(&self) -> bool {
        self.flags.contains(CommandFlags::WRITE)
    }

    /// Whether the command only reads data and is never propagated to replicas.
    pub fn is_readonly(&self) -> bool {
        self.flags.contains(CommandFlags::READONLY) && !self.flags.contains(CommandFlags::MAY_REPLICATE)
    }

    /// Whether Redis accepts `args` arguments for this command, including its name.
    pub fn accepts_arg_count(&self, args: usize) -> bool {
        arity_allows(self.arity, args)
    }
}

/// All commands that the upstream and Lockgate know.
#[derive(Clone, Debug)]
pub struct CommandTable {
    entries: Vec<CommandEntry>,
    /// Each entry's name as two `u64`s, in the order of `entries`; zero for a name longer than 16 bytes.
    packed_names: Vec<PackedCommandName>,
    /// An open-addressing hash table over the packed names. 0 marks a free slot; any other value is the entry's index plus one.
    hash_buckets: Vec<u16>,
    /// Entry indices for names longer than 16 bytes.
    index_by_long_name: HashMap<Box<str>, u16>,
}

/// A command name longer than this is treated as unknown without a lookup.
const COMMAND_NAME_MAX_BYTES: usize = 128;

/// Maximum number of commands in the table, which bounds memory use if the upstream is faulty. Real modules add a few hundred commands.
const COMMAND_ENTRIES_MAX: usize = 16_384;

impl CommandTable {
    /// The table used until the upstream's `COMMAND` reply is available.
    pub fn builtin() -> CommandTable {
        CommandTable::from_entries(builtin_command_entries())
    }

    /// Builds the table from an upstream's `COMMAND` reply (RESP2 or RESP3, any version).
    ///
    /// A known command keeps its built-in handling and takes its arity, keys and flags from the upstream. An unknown command uses a shared
    /// link if its flags show a plain read or write. A module command must also be `fast`, because a module may reply to slow commands from
    /// a background thread.
    pub fn from_command_reply(upstream_command_reply: &[u8]) -> Result<CommandTable, CommandTableError> {
        let builtin = CommandTable::builtin();
        let mut entries = HashMap::new();
        for entry in builtin.entries.iter().filter(|entry| is_always_known_command(entry)) {
            entries.insert(entry.name.clone(), entry.clone());
        }
        let mut cursor = ReplyCursor::new(upstream_command_reply);
        for _ in 0..read_command_count(&mut cursor)?.min(COMMAND_ENTRIES_MAX) {
            let Some(reported) = read_command_entry(&mut cursor)? else { continue };
            let entry = match builtin.find(reported.name.as_bytes()) {
                Some(builtin_entry) => {
                    let flags = reported.flags.union(builtin_entry.flags.intersection(CommandFlags::MAY_REPLICATE));
                    CommandEntry { handling: builtin_entry.handling, effect: builtin_entry.effect, flags, ..reported }
                }
                None => classify_unknown_command(reported),
            };
            entries.insert(entry.name.clone(), entry);
        }
        Ok(CommandTable::from_entries(entries.into_values().collect()))
    }

    /// Removes the `LOCK.*` commands, for a proxy that serves no locks. `COMMAND` is then forwarded unchanged.
    #[must_use]
    pub fn without_lock_commands(self) -> CommandTable {
        let mut entries = self.entries;
        entries.retain(|entry| entry.handling != Handling::Local(LocalCommand::Lock));
        for entry in entries.iter_mut().filter(|entry| entry.handling == Handling::Local(LocalCommand::Command)) {
            entry.handling = Handling::Shared;
        }
        CommandTable::from_entries(entries)
    }

    /// Looks up a command by name, ignoring case. An unknown command must still be forwarded, on a dedicated connection, because the
    /// upstream may know it, for example from a newly loaded module.
    pub fn find(&self, name: &[u8]) -> Option<&CommandEntry> {
        if name.len() > PACKED_NAME_MAX_BYTES {
            return self.find_by_long_name(name);
        }
        let key = pack_command_name(name);
        let mask = self.hash_buckets.len() - 1;
        let mut slot = hash_command_name(key) & mask;
        loop {
            let index = usize::from(self.hash_buckets[slot].checked_sub(1)?);
            if self.packed_names[index] == key {
                let entry = &self.entries[index];
                // A name with trailing NUL bytes packs to the same value, so compare the lengths too.
                return (entry.name.len() == name.len()).then_some(entry);
            }
            slot = (slot + 1) & mask;
        }
    }

    fn find_by_long_name(&self, name: &[u8]) -> Option<&CommandEntry> {
        let index = *self
            .index_by_long_name
            .get(str::from_utf8(lowercase_into(name, &mut [0; COMMAND_NAME_MAX_BYTES])?).ok()?)?;
        self.entries.get(usize::from(index))
    }

    fn from_entries(entries: Vec<CommandEntry>) -> CommandTable {
        let mut hash_buckets = vec![0; (entries.len() * 4).next_power_of_two()];
        let mut packed_names = Vec::with_capacity(entries.len());
        let mut index_by_long_name = HashMap::new();
        let mask = hash_buckets.len() - 1;
        for (index, entry) in (0_u16..).zip(&entries) {
            let key = pack_command_name(entry.name.as_bytes());
            packed_names.push(key);
            if entry.name.len() > PACKED_NAME_MAX_BYTES {
                index_by_long_name.insert(entry.name.clone(), index);
                continue;
            }
            let mut slot = hash_command_name(key) & mask;
            while hash_buckets[slot] != 0 {
                slot = (slot + 1) & mask;
            }
            hash_buckets[slot] = index + 1;
        }
        CommandTable { entries, packed_names, hash_buckets, index_by_long_name }
    }
}

fn builtin_command_entries() -> Vec<CommandEntry> {
    let lock_commands = LOCK_COMMANDS.iter().map(|spec| CommandGroup {
        handling: Handling::Local(LocalCommand::Lock),
        effect: ConnectionEffect::None,
        flags: spec.flags.iter().fold(CommandFlags::NONE, |flags, name| flags.with_named_flag(name.as_bytes())),
        key_range: [spec.keys.fixed_key_index(); 3],
        arity: spec.arity,
        names: spec.name,
    });
    let mut entries = Vec::new();
    for group in BUILTIN_COMMANDS.iter().copied().chain(lock_commands) {
        let CommandGroup { handling, effect, flags, key_range: [first_key, last_key, key_step], arity, names } = group;
        for name in names.split(' ').map(Box::from) {
            entries.push(CommandEntry { name, handling, effect, arity, first_key, last_key, key_step, flags });
        }
    }
    entries
}

/// Whether the command exists even if the upstream does not list it: `LOCK.*`, and commands that older servers omit from `COMMAND`.
fn is_always_known_command(entry: &CommandEntry) -> bool {
    matches!(entry.handling, Handling::Disconnect | Handling::Local(LocalCommand::Lock | LocalCommand::Quit))
}

/// Parses one entry of a `COMMAND` reply, and sets its handling as for an unknown command. Returns `None` if the command's name is empty,
/// too long or not UTF-8.
fn read_command_entry(cursor: &mut ReplyCursor<'_>) -> Result<Option<CommandEntry>, MalformedReply> {
    let CommandInfoHeader { name, arity, flags, key_range, mut remaining_fields } = CommandInfoHeader::read(cursor)?;
    remaining_fields.try_for_each(|_| cursor.skip_value())?;
    let name = str::from_utf8(name).ok().filter(|name| (1..=COMMAND_NAME_MAX_BYTES).contains(&name.len()));
    let [first_key, last_key, key_step] = key_range.map(|number| i32::try_from(number).unwrap_or_default());
    let handling = Handling::Dedicated(DedicatedReason::Unknown);
    let effect = ConnectionEffect::PermanentState;
    let name = name.map(|name| name.to_ascii_lowercase().into());
    Ok(name.map(|name| CommandEntry { name, handling, effect, arity, first_key, last_key, key_step, flags }))
}

/// Prefixes of module commands that reply immediately from the main thread, even if they are not flagged `fast`.
const MAIN_THREAD_MODULE_PREFIXES: [&str; 6] = ["json.", "bf.", "cf.", "cms.", "topk.", "tdigest."];

/// Whether a module command is known not to use a background thread. Multi-series `TS.*` commands are excluded, because they query other
/// cluster nodes.
fn is_main_thread_module_command(name: &str) -> bool {
    let series = name.strip_prefix("ts.").is_some_and(|rest| !rest.starts_with('m') && rest != "queryindex");
    series || MAIN_THREAD_MODULE_PREFIXES.iter().any(|family| name.starts_with(family))
}

/// Chooses the handling of a command that is not built in, based on the flags that the upstream reports.
fn classify_unknown_command(reported: CommandEntry) -> CommandEntry {
    const UNSHAREABLE_FLAGS: CommandFlags = CommandFlags::BLOCKING
        .union(CommandFlags::PUBSUB)
        .union(CommandFlags::NO_SCRIPT)
        .union(CommandFlags::ADMIN)
        .union(CommandFlags::NO_MULTI)
        .union(CommandFlags::NO_AUTH);
    let is_plain_data_command = reported.flags.intersects(CommandFlags::READONLY.union(CommandFlags::WRITE))
        && !reported.flags.intersects(UNSHAREABLE_FLAGS);
    let replies_immediately = !reported.flags.contains(CommandFlags::MODULE)
        || reported.flags.contains(CommandFlags::FAST)
        || is_main_thread_module_command(&reported.name);
    let handling = match (is_plain_data_command, replies_immediately) {
        (true, true) => Handling::Shared,
        (true, false) => Handling::Dedicated(DedicatedReason::Module),
        (false, _) => return reported,
    };
    CommandEntry { handling, effect: ConnectionEffect::None, ..reported }
}

/// Hashes a command name by multiplication. Returns the product's top 20 bits, which depend on every byte and can index the largest table.
fn hash_command_name([low, high]: PackedCommandName) -> usize {
    ((low ^ high.rotate_left(29)).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 44) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Builds a `COMMAND` reply in the Redis 6.2 format (seven fields per entry) with the given names and flags.
    fn reply(commands: &[(&str, &[&str])]) -> Vec<u8> {
        let mut out = format!("*{}\r\n", commands.len());
        for (name, flags) in commands {
            out += &format!("*7\r\n${}\r\n{name}\r\n:-2\r\n*{}\r\n", name.len(), flags.len());
            out.extend(flags.iter().map(|flag| format!("+{flag}\r\n")));
            out += ":1\r\n:1\r\n:1\r\n*1\r\n+@slow\r\n";
        }
        out.into_bytes()
    }

    fn table_from(commands: &[(&str, &[&str])]) -> CommandTable {
        CommandTable::from_command_reply(&reply(commands)).expect("a good reply")
    }

    fn handling_of(table: &CommandTable, name: &str) -> Option<Handling> {
        table.find(name.as_bytes()).map(|entry| entry.handling)
    }

    #[test]
    fn every_command_is_found_in_any_case() {
        let table = CommandTable::builtin();
        for entry in &table.entries {
            for name in [entry.name.to_string(), entry.name.to_uppercase(), capitalized(&entry.name)] {
                assert_eq!(table.find(name.as_bytes()).map(|found| &found.name), Some(&entry.name), "{name}");
            }
        }
    }

    fn capitalized(name: &str) -> String {
        name.char_indices().map(|(at, c)| if at % 2 == 0 { c.to_ascii_uppercase() } else { c }).collect()
    }

    #[test]
    fn invalid_names_are_not_found() {
        let table = CommandTable::builtin();
        for name in
            ["", "ge", "gett", "get\0", "\0", "GET ", "zrangebyscor\u{0}", "georadiusbymembex", "@", "[", "\u{e9}"]
        {
            assert!(table.find(name.as_bytes()).is_none(), "{name:?}");
        }
        assert!(table.find(&[b'x'; 100_000]).is_none());
    }

    #[test]
    fn builtin_names_are_unique() {
        let mut names: Vec<_> = builtin_command_entries().into_iter().map(|entry| entry.name).collect();
        let count = names.len();
        names.sort();
        names.dedup();
        assert_eq!(names.len(), count);
    }

    #[test]
    fn probes_are_short() {
        let table = CommandTable::builtin();
        let mask = table.hash_buckets.len() - 1;
        for (slot, &index) in table.hash_buckets.iter().enumerate().filter(|(_, index)| **index != 0) {
            let home = hash_command_name(table.packed_names[usize::from(index) - 1]) & mask;
            assert!((slot.wrapping_sub(home) & mask) < 8, "{:?}", table.entries[usize::from(index) - 1].name);
        }
    }

    #[test]
    fn the_upstream_lists_commands_and_builtin_handling_is_kept() {
        let table = table_from(&[("get", &["readonly"]), ("blpop", &["write"]), ("flushall", &["write"])]);
        assert_eq!(handling_of(&table, "GET"), Some(Handling::Shared));
        assert_eq!(handling_of(&table, "blpop"), Some(Handling::Dedicated(DedicatedReason::Blocking)));
        assert_eq!(handling_of(&table, "set"), None, "this upstream has none");
        assert_eq!(handling_of(&table, "config"), None);
        assert_eq!(table.find(b"get").map(|entry| entry.arity), Some(-2), "arity is the upstream's");
    }

    #[test]
    fn commands_that_older_servers_omit_are_kept() {
        let table = table_from(&[]);
        assert_eq!(handling_of(&table, "quit"), Some(Handling::Local(LocalCommand::Quit)));
        assert_eq!(handling_of(&table, "POST"), Some(Handling::Disconnect));
        assert_eq!(handling_of(&table, "Host:"), Some(Handling::Disconnect));
        assert_eq!(handling_of(&table, "lock.acquire"), Some(Handling::Local(LocalCommand::Lock)));
    }

    #[test]
    fn an_unknown_command_is_shared_only_if_its_flags_are_safe() {
        let table = table_from(&[
            ("newread", &["readonly", "fast"]),
            ("newwrite", &["write", "denyoom", "movablekeys"]),
            ("newpop", &["write", "blocking"]),
            ("newsub", &["pubsub", "readonly"]),
            ("newadmin", &["admin", "write"]),
            ("newstate", &["noscript", "fast"]),
            ("newcontainer", &[]),
            ("json.get", &["readonly", "module"]),
            ("ts.add", &["write", "module"]),
            ("ts.mrange", &["readonly", "module"]),
            ("ft.search", &["readonly", "module"]),
            ("mine.peek", &["readonly", "module", "fast"]),
        ]);
        let unknown = Some(Handling::Dedicated(DedicatedReason::Unknown));
        for name in ["newread", "newwrite", "json.get", "ts.add", "mine.peek"] {
            assert_eq!(handling_of(&table, name), Some(Handling::Shared), "{name}");
        }
        for name in ["newpop", "newsub", "newadmin", "newstate", "newcontainer"] {
            assert_eq!(handling_of(&table, name), unknown, "{name}");
            assert_eq!(
                table.find(name.as_bytes()).map(|entry| entry.effect),
                Some(ConnectionEffect::PermanentState),
                "{name}"
            );
        }
        for name in ["ts.mrange", "ft.search"] {
            assert_eq!(handling_of(&table, name), Some(Handling::Dedicated(DedicatedReason::Module)), "{name}");
        }
    }

    #[test]
    fn an_error_or_malformed_reply_builds_no_table() {
        let refused = CommandTable::from_command_reply(b"-NOAUTH Authentication required.\r\n");
        assert_eq!(refused.err(), Some(CommandTableError::Refused("NOAUTH Authentication required.".into())));
        let long = b"*99999999\r\n*7\r\n".as_slice();
        for nonsense in
            [b"".as_slice(), b"+OK\r\n", b"*1\r\n:1\r\n", b"*1\r\n*2\r\n:1\r\n:1\r\n", b"*2\r\n", long, b"*-5\r\n"]
        {
            assert!(
                matches!(CommandTable::from_command_reply(nonsense), Err(CommandTableError::Malformed(_))),
                "{}",
                nonsense.escape_ascii()
            );
        }
    }

    proptest! {
        #[test]
        fn packing_is_lower_case_padded_with_zeros(name in proptest::collection::vec(any::<u8>(), 0..=PACKED_NAME_MAX_BYTES)) {
            let mut plain = [0; PACKED_NAME_MAX_BYTES];
            plain[..name.len()].copy_from_slice(&name.to_ascii_lowercase());
            let packed: Vec<u8> = pack_command_name(&name).iter().flat_map(|word| word.to_le_bytes()).collect();
            prop_assert_eq!(packed, plain);
        }

        #[test]
        fn no_reply_makes_learning_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), cut in 0..400_usize) {
            let _ = CommandTable::from_command_reply(&bytes);
            let good = reply(&[("get", &["readonly"]), ("blpop", &["write", "blocking"])]);
            let _ = CommandTable::from_command_reply(&good[..cut.min(good.len())]);
        }
    }
}
