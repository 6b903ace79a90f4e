//! The lock service: executes the decisions of the wait queues, and connects them to the clock, the scripts and the clients. One instance
//! serves all workers.
//!
//! A lock call is [submitted](LockService::submit) to a batch. One that its batch does not answer continues as a future that its session
//! awaits. Dropping that future is always safe and means that the client disconnected. The task that feeds an event to a queue also
//! executes the resulting effects, and wakes calls on other workers.
//!
//! [`LockService`] builds the components and dispatches commands to them. `Shared` has the services that all components use.

mod call;
mod clock;
mod confirmation;
mod context;
mod deadlock;
mod detection;
mod error;
mod fair;
mod forwarded;
mod freeze;
mod health;
mod history;
mod hold_id;
mod holds;
mod peers;
mod query;
mod quorum;
mod reclaim;
mod reclaim_state;
mod renewal;
mod reply;
mod service;
mod settings;
mod shared;
mod stats;
mod tasks;
mod unlisted;
mod value;
mod watch;

#[cfg(any(test, feature = "testing"))]
pub use call::shards::failpoint;
pub use call::{
    Batch, BatchReplies, CallOutcome, LockAnswer, PendingCall, Request, Requester, SentBatch, SetNxRequest, StopWaiting,
};
pub use confirmation::GuardedWrite;
pub use context::RequestContext;
pub use deadlock::PipelinedReleases;
pub use error::{LockError, RESERVED_KEY_ERROR};
pub use fair::{FairStatus, LockScriptCall};
pub use forwarded::{Observation, WriteCommand, WriteObserver, WritePlan, WriteSource};
pub use health::{UpstreamHealth, exchange_http};

pub use lockgate_telemetry::events::EventClient;
pub use peers::{Membership, PeerConfigSync, signing};
pub use query::QueueLengths;
pub use quorum::QuorumWrites;

pub use reclaim_state::ReclaimStatus;
pub use renewal::{KeepaliveLocks, LostLock};
pub use reply::LockReply;
pub use service::LockService;
pub use settings::{
    ConnectionPermit, DeadlockMode, FailoverSettings, LiveSetting, LockKeyRule, LockKeyRules, LockLimits, LockSettings,
    MasterMode, ReloadableRules, RuleCounts, RuleEffect, UserLimits, UserQuota,
};
pub use stats::{DurationHistogram, Metrics, ShadowCounts, ShadowModeEstimator, ShadowedSetNx};
