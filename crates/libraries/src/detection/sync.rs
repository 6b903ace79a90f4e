//! Keeps the detected families and lock scripts in step with their stored copy. Without a rule that detects, it sends nothing.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use lockgate_config::Mode;
use lockgate_node::Node;
use lockgate_node::settings::LockKeyRules;
use lockgate_store::StoreError;
use lockgate_store::detected::{Detected, LockScripts, read_detected, write_detected};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::capabilities::Capability;
use lockgate_upstream::router::Router;

use super::adoption::Adoption;
use super::table::DetectionTable;
use crate::fair::FairTable;
use crate::logic::fair::ScriptRole;

/// The stored copy is read this often, which also records which families are still in use.
const SYNC_INTERVAL_MS: u64 = 600_000;
/// The interval after a failure, and while nodes cannot tell each other what they have detected.
const POLL_INTERVAL_MS: u64 = 1000;
const REFUSAL_RETRY_MS: u64 = 30_000;

pub struct DetectionSync<'a> {
    pub node: &'a Node,
    pub detection_table: &'a DetectionTable,
    pub fair_table: &'a FairTable,
    pub adoption: &'a Adoption,
}

impl DetectionSync<'_> {
    pub async fn run(self, router: &Rc<Router>) {
        let table = &self.detection_table;
        loop {
            if !self.node.settings.lock_keys.read(LockKeyRules::has_detecting_rules) {
                table.set_storage_refusal(None);
                _ = table.first_read.set(());
                table.sync_requested.notified().await;
                continue;
            }
            let outcome = self.sync(&router.service_caller(router.url_db())).await;
            _ = table.first_read.set(());
            let refusal = outcome.as_ref().err().filter(|error| error.is_permanent_refusal());
            table.set_storage_refusal(refusal.map(StoreError::to_string));
            table.needs_read.fetch_or(outcome.is_err(), Ordering::Relaxed);
            let pause_ms = match refusal {
                Some(_) => REFUSAL_RETRY_MS,
                None if outcome.is_err() || self.node.store.capabilities().lacks(Capability::PubSub) => {
                    POLL_INTERVAL_MS
                }
                None => SYNC_INTERVAL_MS,
            };
            tokio::select! {
                biased;
                () = table.sync_requested.notified() => {}
                () = self.node.clock.sleep_ms(pause_ms, None) => table.needs_read.store(true, Ordering::Relaxed),
            }
        }
    }

    async fn sync(&self, service: &LinkCaller) -> Result<(), StoreError> {
        let table = &self.detection_table;
        let announced_count = table.announced_count.load(Ordering::SeqCst);
        let mut unstored_scripts = LockScripts::new();
        if table.needs_read.swap(false, Ordering::Relaxed) {
            let Detected { families: stored_families, tombstones, scripts: stored_scripts } =
                read_detected(service).await?;
            for (digest, shape) in &stored_scripts {
                self.fair_table.learn_script(*digest, ScriptRole::Lock, *shape);
            }
            unstored_scripts = self.fair_table.lock_scripts();
            unstored_scripts.retain(|(digest, _)| stored_scripts.iter().all(|(stored, _)| stored != digest));
            let now_s = self.node.clock.now_unix_ms() / 1000;
            for family in table.update_families(self.node.clock.now(), |families| families.merge_tombstones(tombstones))
            {
                self.adoption.release_family(&family);
            }
            for family in
                table.update_families(self.node.clock.now(), |families| families.merge(stored_families, now_s))
            {
                self.adoption.adopt_family(&family);
            }
        }
        // Shadow mode writes nothing.
        if self.node.settings.lock_keys.global_mode() != Mode::On {
            return Ok(());
        }
        let changes = table.families.write().take_changes();
        let outcome = write_detected(service, &changes, &unstored_scripts).await;
        // A write whose reply is lost may have run, and is then not repeated.
        if !matches!(outcome, Err(StoreError::Refused(_))) {
            table.stored_count.store(announced_count, Ordering::Relaxed);
        }
        outcome
    }
}
