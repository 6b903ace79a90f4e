//! Commands that inspect locks and their queues, on all nodes.

mod clients;
mod deadlocks;
mod freezes;
mod history;
mod holder_list;
mod known_locks;
mod list_cursors;
mod listing;
mod local_waiters;
mod lock_scan;
mod name_access;
mod observe;
mod outage;
mod profile;
mod queue_lengths;
mod slow_log;
mod unlisted;
mod waiters;

pub use deadlocks::{DeadlockReports, RecentDeadlocks};
pub use freezes::FreezeListing;
pub use history::{HistoryCollector, HistoryQuery, Searcher, report_overruns};
pub use holder_list::HolderList;
pub use known_locks::LockDirectory;
pub use listing::LockListing;
pub use local_waiters::LocalWaiters;
pub use lock_scan::{LockScanner, Viewer};
pub use name_access::{NameAccess, VisibleNames, check_readable};
pub use observe::LockObserver;
pub use profile::ProfileQuery;
pub use queue_lengths::{QueueLengths, WaiterCounts};
pub use slow_log::query_slow_log;
pub use waiters::WaiterCommands;
