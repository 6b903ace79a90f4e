//! The masters on which a node that has just started waits for earlier nodes that it does not know. Those nodes may have locks to restore,
//! so nothing is granted on these masters meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::identity::MasterIdentity;
use super::signal::Signal;
use lockgate_config::url::Address;

#[derive(Debug, Clone)]
pub struct StartWait {
    pub address: Address,
    pub identity: MasterIdentity,
    /// The end of the wait, unless another node appears earlier.
    pub until: Instant,
    /// How many checks had been requested when the master was last found without another node's round.
    pub confirmed_checks: u64,
}

#[derive(Debug, Default)]
pub struct StartWaits {
    waits: Mutex<Vec<StartWait>>,
    is_waiting: AtomicBool,
    /// The masters that answer have been checked, so an empty `waits` means that there is nothing to wait for.
    is_known: AtomicBool,
    changed: Signal,
    check_requested: Signal,
}

impl StartWaits {
    pub fn begin(&self, wait: StartWait) {
        self.update(|waits| waits.push(wait));
    }

    pub fn end(&self, address: &Address) {
        self.update(|waits| waits.retain(|wait| wait.address != *address));
    }

    fn update(&self, change: impl FnOnce(&mut Vec<StartWait>)) {
        let mut waits = self.waits.lock();
        change(&mut waits);
        self.is_waiting.store(!waits.is_empty(), Ordering::SeqCst);
        self.changed.raise();
    }

    pub fn mark_known(&self) {
        self.is_known.store(true, Ordering::SeqCst);
        self.changed.raise();
    }

    pub fn is_known(&self) -> bool {
        self.is_known.load(Ordering::SeqCst)
    }

    #[inline]
    pub fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Relaxed)
    }

    pub fn is_over(&self) -> bool {
        self.is_known() && !self.is_waiting()
    }

    /// The wait that ends last.
    pub fn longest(&self) -> Option<StartWait> {
        self.waits.lock().iter().max_by_key(|wait| wait.until).cloned()
    }

    /// Resolves when there is a wait that `applies`, which may be never.
    pub async fn until_waiting(&self, applies: impl Fn(&StartWait) -> bool) {
        self.until_confirmed(applies, 0).await;
    }

    /// Like [`Self::until_waiting`], but only after a new check of the master. Another node may have just ended its own wait and granted a
    /// lock.
    pub async fn until_still_waiting(&self, applies: impl Fn(&StartWait) -> bool) {
        self.check_requested.raise();
        self.until_confirmed(applies, self.check_requested.count()).await;
    }

    async fn until_confirmed(&self, applies: impl Fn(&StartWait) -> bool, checks: u64) {
        let mut changes = self.changed.subscribe();
        while !self.waits.lock().iter().any(|wait| applies(wait) && wait.confirmed_checks >= checks) {
            changes.changed().await;
        }
    }

    /// Runs `has_no_round` on request and after each `interval`, and resolves when it returns `false`.
    pub async fn check_while(
        &self,
        address: &Address,
        interval: Duration,
        mut has_no_round: impl AsyncFnMut() -> bool,
    ) {
        let mut requests = self.check_requested.subscribe();
        loop {
            let checks = self.check_requested.count();
            if !has_no_round().await {
                return;
            }
            self.update(|waits| {
                waits
                    .iter_mut()
                    .filter(|wait| wait.address == *address)
                    .for_each(|wait| wait.confirmed_checks = checks);
            });
            let _ = tokio::time::timeout(interval, requests.changed()).await;
        }
    }

    /// Resolves when all waits are over, or when it is clear that this takes longer than `limit`.
    pub async fn settle(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let mut changes = self.changed.subscribe();
        while !self.is_over()
            && self.longest().is_none_or(|wait| wait.until < deadline)
            && tokio::time::timeout_at(deadline, changes.changed()).await.is_ok()
        {}
    }
}
