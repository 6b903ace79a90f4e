//! The lock service: builds the features of a node and dispatches to them. One instance serves all workers.
//!
//! It owns the batches in which lock calls of every kind are sent, the watch link, and the list of background tasks. The proxy and the admin
//! server use only what this page exports.
//!
//! A lock call is [submitted](LockService::submit) to a batch. One that its batch does not answer continues as a future that its session
//! awaits. Dropping that future is always safe and means that the client disconnected.

mod batch;
mod service;
mod watch;

pub use batch::{Batch, BatchReplies, CallOutcome, LockAnswer, PendingCall, Request, SentBatch};
pub use lockgate_inspect::health::UpstreamHealth;
pub use lockgate_inspect::logic::Counts as ProfileCounts;
pub use lockgate_inspect::query::QueueLengths;
pub use lockgate_inspect::reports::Metrics;
pub use lockgate_inspect::stats::DurationHistogram;
pub use lockgate_inspect::stats::{ShadowCounts, ShadowModeEstimator, ShadowedSetNx};
pub use lockgate_libraries::fair::{FairStatus, LockScriptCall};
pub use lockgate_libraries::forwarded::{
    AdmissionCallers, LockUse, Observation, SentWrite, WriteCommand, WriteObserver, WritePlan, WriteSource,
};
pub use lockgate_libraries::logic::detection::Families;
pub use lockgate_libraries::quorum_writes::QuorumWrites;
pub use lockgate_libraries::set_nx::SetNxRequest;
pub use lockgate_locks::call::StopWaiting;
pub use lockgate_locks::call::{AsyncCalls, Requester, Submitter};
pub use lockgate_locks::confirmation::GuardedWrite;
pub use lockgate_locks::context::RequestContext;
pub use lockgate_locks::deadlock::PipelinedReleases;
pub use lockgate_locks::renewal::{KeepaliveLocks, LostLock};
#[cfg(feature = "testing")]
pub use lockgate_locks::wait_queues::failpoint;
pub use lockgate_node::error::{LockError, RESERVED_KEY_ERROR};
pub use lockgate_node::peers::{DirectoryEntry, DiscoveryClients, DiscoveryState, Membership, PeerConfigSync, signing};
pub use lockgate_node::reply::LockReply;
pub use lockgate_node::sessions::SessionState;
pub use lockgate_node::settings::{
    ConnectionPermit, FailoverSettings, LiveSettings, LockKeyRule, LockKeyRules, LockSettings, MasterMode,
    ReloadableRules, RuleCounts, RuleEffect, UserLimits, UserQuota, duration_ms,
};
pub use lockgate_recovery::RecoveryStatus;
pub use lockgate_telemetry::events::EventClient;
pub use service::{DryRun, LockService, SeenCall};
