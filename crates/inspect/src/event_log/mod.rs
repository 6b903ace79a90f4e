//! Writes events down: in the process log, and for the audit log, subscribers and the webhook. A guessed token leaves it only as a digest.

mod commands;
mod lines;

use std::borrow::Cow;
use std::sync::Arc;

use lockgate_core::domain::{Fence, LockKey, MonotonicTime};
use lockgate_core::locks::wait::LockWait;
use lockgate_core::mode::LockMode;
use lockgate_libraries::detection::DetectionTable;
use lockgate_locks::events::{EndCause, Ended, Event, GrantKind, Granted, Overrun};
use lockgate_locks::logic::deadlock::merged_graph::DeadlockCycle;
use lockgate_node::clock::Clock;
use lockgate_node::hold_id::HoldId;
use lockgate_node::token_digest::OwnerSource;
use lockgate_telemetry::events::{EventClient, EventHub, LockEvent, LockEventKind, OtherHolder};
use lockgate_telemetry::rate_limit::LogRateLimiter;

pub struct EventLog {
    pub clock: Clock,
    pub hub: Arc<EventHub>,
    pub detection_table: Arc<DetectionTable>,
}

/// What an entry says besides its kind.
#[derive(Clone, Copy)]
struct Subject<'a> {
    key: &'a LockKey,
    owner: &'a [u8],
    source: OwnerSource,
    fence: Option<Fence>,
    client: Option<&'a EventClient>,
}

impl<'a> Subject<'a> {
    fn waiter(key: &'a LockKey, owner: &'a [u8], client: Option<&'a EventClient>) -> Self {
        Subject { key, owner, source: OwnerSource::Unknown, fence: None, client }
    }
}

impl EventLog {
    #[inline]
    pub fn on_event(&self, event: &Event<'_>, at: MonotonicTime) {
        match *event {
            Event::CallArrived(call) => {
                if let Some(key) = call.keys.first().filter(|_| self.hub.has_consumers()) {
                    // The audit log names this client if its wait ends in a deadlock.
                    let subject = Subject::waiter(key, call.owner, call.may_wait().then_some(call.client));
                    self.write(LockEventKind::Requested { rule: call.rule_pattern.as_deref() }, subject, at);
                }
            }
            Event::CallQueued { key, owner, priority } => {
                self.write(LockEventKind::Queued { level: priority }, Subject::waiter(key, owner, None), at);
            }
            Event::CallEnded { call, outcome, is_answered, .. } => {
                let may_wait = call.may_wait();
                if let Some(key) = call.keys.first().filter(|_| may_wait || self.hub.has_consumers()) {
                    let elapsed_us = at.micros_since(call.arrived_at);
                    let rule = call.rule_pattern.as_deref();
                    let subject = Subject::waiter(key, call.owner, is_answered.then_some(call.client));
                    self.write(LockEventKind::Ended { outcome, elapsed_us, may_wait, rule }, subject, at);
                }
            }
            Event::CallDenied { key, client, reason } => {
                self.write(LockEventKind::Denied { reason }, Subject::waiter(key, b"", Some(client)), at);
            }
            Event::Deadlock { cycle, victim, policy } => self.write_deadlock(cycle, victim, policy, at),
            Event::HoldGranted { key, owner, granted, .. } => self.write_grant(key, owner, granted, at),
            Event::HoldEnded { key, owner, ended, held_us } => self.write_end(key, owner, ended, held_us, at),
            Event::Overrun { key, owner, overrun } => self.write_overrun(key, owner, overrun, at),
            _ => {}
        }
    }

    #[inline]
    fn write_grant(&self, key: &LockKey, owner: &[u8], granted: &Granted<'_>, at: MonotonicTime) {
        let Granted { kind, client, lease_ms, waited_us, .. } = *granted;
        let mode = match kind {
            GrantKind::Acquire { mode, .. } => mode,
            GrantKind::SetNx { .. } | GrantKind::Script { .. } => LockMode::EXCLUSIVE,
            // The end of the previous hold tells of it.
            GrantKind::Transfer { .. } => return,
        };
        let fence = kind.fence();
        let subject = Subject { key, owner, source: OwnerSource::of_hold(fence), fence, client: Some(client) };
        self.write(LockEventKind::Acquired { waited_us, lease_ms, mode }, subject, at);
    }

    #[inline]
    fn write_end(&self, key: &LockKey, owner: &[u8], ended: &Ended<'_>, held_us: Option<u64>, at: MonotonicTime) {
        let Ended { cause, hold, fence, client, .. } = *ended;
        let mut source = OwnerSource::of_hold(fence.or(hold.and_then(HoldId::fence)));
        let kind = match cause {
            EndCause::Released { .. }
            | EndCause::Deleted { .. }
            | EndCause::DeletedForeign { .. }
            | EndCause::TokenRemoved
            | EndCause::Disconnected => LockEventKind::Released { held_us },
            EndCause::Forced { .. } => LockEventKind::Forced { held_us },
            EndCause::Transferred { to, .. } => {
                // The fence is that of the new hold, and the old one may have been a library's.
                source = OwnerSource::Unknown;
                LockEventKind::Transferred { to, held_us }
            }
            EndCause::Lost { reason } => LockEventKind::Lost { reason },
            EndCause::Expired => LockEventKind::Expired,
            EndCause::DeletedThroughPeer | EndCause::DeletedUnknown | EndCause::TokenGone | EndCause::FoundFree => {
                return;
            }
        };
        self.write(kind, Subject { key, owner, source, fence, client }, at);
    }

    #[cold]
    fn write_deadlock(&self, cycle: &DeadlockCycle, victim: &LockWait, policy: &str, at: MonotonicTime) {
        let to_logged =
            |key: &LockKey, owner: &[u8]| self.logged_owner(&key.lock(), owner, OwnerSource::Unknown).into_owned();
        let line = &*cycle.describe_with(&victim.id, to_logged);
        tracing::warn!(
            cycle = line, victim = %to_logged(&victim.key, &victim.display_name).escape_ascii(), policy, parties = cycle.edges().len(),
            "deadlock detected; aborted one of its calls"
        );
        let subject = Subject::waiter(&victim.key, &victim.display_name, None);
        self.write(LockEventKind::Deadlock { cycle: line, policy }, subject, at);
    }

    #[cold]
    fn write_overrun(&self, key: &LockKey, owner: &[u8], overrun: &Overrun<'_>, at: MonotonicTime) {
        let late_ms = overrun.late_us / 1000;
        let other = overrun.other.map(|other| OtherHolder {
            owner: self.logged_owner(&key.lock(), &other.owner, OwnerSource::Unknown).into_owned(),
            client: other.client.clone(),
        });
        let source = if overrun.is_token { OwnerSource::Value } else { OwnerSource::Stated };
        let subject = Subject { key, owner, source, fence: overrun.fence(), client: Some(overrun.client) };
        self.write(LockEventKind::Overrun { late_ms, other: other.as_ref() }, subject, at);
        static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
        if let Some(times) = other.and_then(|_| LOG_LIMITER.record_occurrence()) {
            tracing::warn!(%key, db = key.db, late_ms, times, "a holder worked past its lease while another had the lock; see LOCK.HISTORY");
        }
    }

    #[inline]
    fn write(&self, kind: LockEventKind<'_>, subject: Subject<'_>, at: MonotonicTime) {
        let has_consumers = self.hub.has_consumers();
        if has_consumers || lines::is_logged(&kind) {
            let Subject { key, owner, source, fence, client } = subject;
            let lock = &*key.lock();
            let owner = &*self.logged_owner(lock, owner, source);
            lines::log_lock_event(client, &kind, key, owner, fence);
            if has_consumers {
                let at_ms = self.clock.unix_ms_at(at);
                self.hub.emit_lock_event(&LockEvent { kind, key: lock, owner, fence, at_ms, client });
            }
        }
    }

    /// `owner`, or its digest if it is only guessed to be a token of the lock `key`.
    fn logged_owner<'a>(&self, key: &LockKey, owner: &'a [u8], source: OwnerSource) -> Cow<'a, [u8]> {
        if source == OwnerSource::Stated {
            owner.into()
        } else {
            source.to_logged(self.detection_table.widest_scope_of(key), owner)
        }
    }
}
