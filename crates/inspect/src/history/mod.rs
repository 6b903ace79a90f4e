//! The recent events of each lock, for `LOCK.HISTORY`. A node records only what happens through it, and a query merges all nodes' events.

mod event;
mod listener;
mod log;
mod ring;
mod timeline;

pub use event::{HistoryEntry, HistoryEvent, HistoryKind};
pub use log::HistoryLog;
pub use timeline::{find_grants_held_at, find_overrun, is_same_hold, merge_timeline, name_other_holders};
