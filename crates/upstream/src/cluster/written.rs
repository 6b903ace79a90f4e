//! The slots that one client has written, so that its `WAIT` asks only their masters.

use super::route::{Route, is_first_arg_only_key, route_command};
use super::slot::{SLOT_COUNT, Slot};
use crate::links::upstream_info::UpstreamInfo;
use crate::wire::command_bytes;
use lockgate_core::fair::is_redisson_token;
use lockgate_resp::commands::Handling;
use lockgate_resp::protocol::args::{args, is_one_of};
use lockgate_resp::protocol::request::RequestFrame;

/// The command with which a session passes its slots to its cluster connection. It never reaches a server.
pub(super) const WRITTEN_SLOTS_COMMAND: &[u8] = b"lockgate.written";
const BITMAP_BYTES: usize = SLOT_COUNT / 8;

#[derive(Debug, Default)]
pub struct WrittenSlots {
    /// One bit for each slot. It takes no memory while it is empty.
    bitmap: Vec<u8>,
    /// The slots of the last command if that is a lock script of Redisson, as two big-endian bytes each.
    lock_script_slots: Vec<u8>,
}

/// The slots with writes of a client that its next `WAIT` has to cover. The session keeps them, because it takes a new cluster connection
/// for each `WAIT`.
#[derive(Debug, Default)]
pub struct UnreplicatedWrites {
    /// The slots that were written since the last `WAIT`.
    pub new_slots: WrittenSlots,
    awaited_slots: WrittenSlots,
    /// The last `WAIT` got the replicas that it asked for, so new writes replace its slots.
    pub is_replicated: bool,
}

impl UnreplicatedWrites {
    /// Returns the command that passes the slots of a `WAIT` on.
    pub fn begin_wait(&mut self) -> Vec<u8> {
        let lock_script_slots = std::mem::take(&mut self.new_slots.lock_script_slots);
        if !lock_script_slots.is_empty() {
            // This `WAIT` concerns only the lock, so all other writes are left for the next one.
            if !self.is_replicated {
                self.new_slots.add_encoded(&self.awaited_slots.bitmap);
            }
            return command_bytes(&[WRITTEN_SLOTS_COMMAND, b"", &lock_script_slots]);
        }
        let new_slots = std::mem::take(&mut self.new_slots);
        if !new_slots.is_empty() && std::mem::take(&mut self.is_replicated) {
            self.awaited_slots = WrittenSlots::default();
        }
        self.awaited_slots.add_encoded(&new_slots.bitmap);
        command_bytes(&[WRITTEN_SLOTS_COMMAND, &self.awaited_slots.bitmap, b""])
    }
}

impl WrittenSlots {
    /// Adds the slots that the complete `command` may write.
    pub fn add_command(&mut self, known: &UpstreamInfo, command: &[u8], frame: &RequestFrame) {
        let name = &command[frame.name_range.clone()];
        let is_lock_command = name.get(..5).is_some_and(|start| start.eq_ignore_ascii_case(b"lock."));
        if !self.lock_script_slots.is_empty() && !is_one_of(name, &["wait", "waitaof"]) {
            self.lock_script_slots.clear();
        }
        match known.table.find(name) {
            _ if is_lock_command && name[name.len() - 3..].eq_ignore_ascii_case(b"all") => self.add_all(),
            Some(entry) if entry.is_readonly() && !is_lock_command => {}
            Some(entry) if entry.handling == Handling::Script && args(command).skip(4).any(is_redisson_token) => {
                match route_command(known, command, frame) {
                    Route::Slot(slot) => self.add_lock_script_slot(slot),
                    Route::Split(parts, _) => parts.iter().for_each(|(slot, _)| self.add_lock_script_slot(*slot)),
                    _ => {}
                }
            }
            entry if is_lock_command || entry.is_some_and(is_first_arg_only_key) => {
                args(command).nth(1).into_iter().for_each(|key| self.add(Slot::for_key(key)))
            }
            _ => match route_command(known, command, frame) {
                Route::Slot(slot) => self.add(slot),
                Route::Split(parts, _) => parts.iter().for_each(|(slot, _)| self.add(*slot)),
                Route::AllMasters(_) if is_keyspace_write(known, name) => self.add_all(),
                _ => {}
            },
        }
    }

    fn add_lock_script_slot(&mut self, slot: Slot) {
        self.add(slot);
        self.lock_script_slots.extend((slot.index() as u16).to_be_bytes());
    }

    fn add(&mut self, slot: Slot) {
        self.bitmap.resize(BITMAP_BYTES, 0);
        self.bitmap[slot.index() / 8] |= 1 << (slot.index() % 8);
    }

    pub fn add_all(&mut self) {
        self.bitmap = vec![u8::MAX; BITMAP_BYTES];
    }

    /// Decodes the arguments of [`WRITTEN_SLOTS_COMMAND`].
    pub(super) fn decode(bitmap: &[u8], lock_script_slots: &[u8]) -> WrittenSlots {
        WrittenSlots { bitmap: bitmap.to_vec(), lock_script_slots: lock_script_slots.to_vec() }
    }

    pub(super) fn lock_script_slots(&self) -> Vec<Slot> {
        let numbers = self.lock_script_slots.as_chunks::<2>().0.iter();
        numbers.filter_map(|number| Slot::from_number(u16::from_be_bytes(*number))).collect()
    }

    fn add_encoded(&mut self, bitmap: &[u8]) {
        self.bitmap.resize(self.bitmap.len().max(bitmap.len().min(BITMAP_BYTES)), 0);
        self.bitmap.iter_mut().zip(bitmap).for_each(|(own, other)| *own |= other);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bitmap.is_empty()
    }

    pub(super) fn contains(&self, slot: Slot) -> bool {
        self.bitmap.get(slot.index() / 8).is_some_and(|byte| byte & (1 << (slot.index() % 8)) != 0)
    }
}

/// Whether a command that runs on all masters is replicated.
fn is_keyspace_write(known: &UpstreamInfo, name: &[u8]) -> bool {
    known.table.find(name).is_some_and(|entry| entry.is_write() || &*entry.name == "function")
}
