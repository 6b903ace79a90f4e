//! Everything that listens to the stream of events.

use std::sync::Arc;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_libraries::detection::DetectionTable;
use lockgate_locks::events::{Event, FamilyTag, Listener};
use lockgate_node::Node;

use crate::event_log::EventLog;
use crate::history::HistoryLog;
use crate::query::RecentDeadlocks;
use crate::stats::{LockStats, Profile};

pub struct Listeners {
    pub stats: LockStats,
    pub profile: Profile,
    pub history: Arc<HistoryLog>,
    pub deadlocks: RecentDeadlocks,
    pub log: EventLog,
}

impl Listeners {
    pub fn new(node: &Arc<Node>, detection_table: &Arc<DetectionTable>) -> Self {
        let families = detection_table.clone();
        Listeners {
            stats: LockStats::new(node.clock.clone()),
            profile: Profile::new(Box::new(move |key| families.wide_family_of(key)), node.clock.clone()),
            history: Arc::new(HistoryLog::new(node.settings.history_bytes_max)),
            deadlocks: RecentDeadlocks::new(node.clock.clone()),
            log: EventLog {
                clock: node.clock.clone(),
                hub: node.events.clone(),
                detection_table: detection_table.clone(),
            },
        }
    }
}

impl Listener for Listeners {
    fn on_event(&self, event: &Event<'_>, at: MonotonicTime) {
        self.stats.on_event(event, at);
        self.profile.on_event(event, at);
        self.history.on_event(event, at);
        self.deadlocks.on_event(event);
        self.log.on_event(event, at);
    }

    fn family_of(&self, lock: &LockKey) -> FamilyTag {
        self.profile.family_of(lock)
    }
}
