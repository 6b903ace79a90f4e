//! The lock service: executes the decisions of the wait queues, and connects them to the clock, the scripts and the clients. One instance
//! serves all workers.
//!
//! A held lock without waiters costs only one statistics record. A call is a future that its session awaits. Dropping it is safe at any
//! moment and means that the client disconnected. The task that feeds an event to a queue executes the effects on its own links. A call on
//! another worker is notified through its slot.
//!
//! [`LockService`] builds the components and dispatches to them. Each component owns its state and holds only the components that it uses.

mod call;
mod clock;
mod context;
mod deadlock;
mod error;
mod health;
mod holds;
mod old_interface;
mod peers;
mod query;
mod quorum;
mod renewal;
mod reply;
mod service;
mod settings;
mod shared;
mod stats;
mod tasks;
mod value;
mod watch;

pub use call::batch::{Batch, BatchCallOutcome, BatchReplies, BatchSpan, MaybeReady};
pub use call::set_nx_request::{SetNx, SetNxAnswer, SetNxTerms};
#[cfg(feature = "testing")]
pub use call::shards::failpoint;
pub use call::stop_waiting::StopWaiting;
pub use context::RequestContext;
pub use deadlock::PipelinedReleases;
pub use error::{ErrorKind, ErrorReply, RESERVED_KEY_ERROR};
pub use health::UpstreamHealth;
pub use peers::configure::PeerConfig;
pub use peers::membership::Membership;
pub use peers::signing;
pub use query::queue_lengths::Queues;
pub use quorum::QuorumWrites;
pub use renewal::keepalives::Keepalives;
pub use renewal::lost_locks::LostLock;
pub use reply::LockReply;
pub use service::LockService;
pub use settings::rules::{LockKeys, Rule, RuleCounts, RuleEffect, Rules};
pub use settings::user_limits::{ConnectionPermit, Limits, UserLimits};
pub use settings::{DeadlockMode, LiveSetting, LockLimits, LockSettings, Masters};
pub use stats::counters::Buckets;
pub use stats::report::Metrics;
pub use stats::shadow::{Shadow, ShadowAttempt, ShadowCounts};
pub use stats::tracker::RequestTracker;
