//! Forwards a `SET NX` as the plain command when it cannot be queued.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockgate_core::domain::{Fence, LockKey};
use lockgate_core::locks::{Grant, ValueSpec};
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_store::plain;
use lockgate_telemetry::rate_limit::LogRateLimiter;
use lockgate_upstream::call::Caller;

use super::admission::Admission;
use super::grants::Grants;
use super::request::{SetNx, SetNxResult};
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::error::LockError;
use crate::shared::Shared;

pub struct PlainSetNx {
    is_fallback_allowed: AtomicBool,
    /// Counts the fallbacks, and limits their log lines.
    fallbacks: LogRateLimiter,
    clock: Clock,
    admission: Arc<Admission>,
    grants: Arc<Grants>,
}

impl PlainSetNx {
    pub fn new(shared: &Shared, admission: Arc<Admission>, grants: Arc<Grants>) -> Arc<Self> {
        Arc::new(PlainSetNx {
            is_fallback_allowed: AtomicBool::new(shared.settings.fallback),
            fallbacks: LogRateLimiter::new(),
            clock: shared.clock.clone(),
            admission,
            grants,
        })
    }

    /// Sets whether a `SET NX` that cannot be queued is forwarded as the plain command.
    pub fn set_fallback_allowed(&self, is_allowed: bool) {
        self.is_fallback_allowed.store(is_allowed, Ordering::Relaxed);
    }

    pub fn fallback_count(&self) -> u64 {
        self.fallbacks.count()
    }

    /// Sends the plain command for a call that cannot be queued, or fails if `fallback = false`.
    pub async fn fall_back<C: Caller>(&self, ctx: &RequestContext<C>, key: &LockKey, set_nx: &SetNx) -> SetNxResult {
        if !self.is_fallback_allowed.load(Ordering::Relaxed) {
            return Err(LockError::CannotQueue(key.clone()));
        }
        if let Some(calls) = self.fallbacks.record() {
            tracing::warn!(
                %key,
                db = key.db,
                calls,
                "could not queue SET NX; forwarding it as a plain command, without waiting or ordering; set fallback \
                 = false to reject such calls instead"
            );
        }
        self.send(ctx, key, set_nx).await
    }

    /// Sends the plain command, and confirms and records its grant like any other.
    pub async fn send<C: Caller>(&self, ctx: &RequestContext<C>, key: &LockKey, set_nx: &SetNx) -> SetNxResult {
        // The call may have waited since its admission.
        self.admission.check_audit_log()?;
        let SetNx { ref value, lease, form, .. } = *set_nx;
        if !plain::set_nx(&ctx.caller, &ctx.service, &SetNxArgs { key: &key.name, value, lease, form }).await? {
            return Ok(false);
        }
        let grant = Grant { fence: Fence(0), value: value.clone() };
        let spec = ValueSpec::SetNx { value: value.clone(), lease };
        self.grants.confirm_grant(key, (&grant, true), &spec, &ctx.service).await?;
        self.grants.record_set_nx(ctx, key, value, lease, self.clock.now());
        Ok(true)
    }
}
