//! `LOCK.FORGET`: makes all nodes treat the keys of a detected family as data again.

use lockgate_config::Mode;
use lockgate_core::detect::StoredFamily;
use lockgate_core::domain::LockKey;
use lockgate_core::text::escape;
use lockgate_locks::context::RequestContext;
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::peers::{PeerRpc, query};
use lockgate_node::reply::{CallResult, LockReply};

use super::adoption::Adoption;

const STORE_TIMEOUT_MS: u64 = 3000;
const STORE_POLL_INTERVAL_MS: u64 = 5;

pub struct ForgetCommand<'a> {
    pub rpc: &'a PeerRpc,
    pub adoption: &'a Adoption,
}

impl ForgetCommand<'_> {
    /// Replies with 0 if the connection's database has no family with exactly this `glob`.
    pub async fn run(&self, ctx: &RequestContext, glob: &[u8]) -> CallResult {
        let Adoption { node, detection_table: table, .. } = self.adoption;
        let Node { clock, settings, .. } = &**node;
        let family = LockKey::new(ctx.db, glob);
        if !table.families.read().iter().any(|known| known.db == ctx.db && known.pattern.glob == glob) {
            return Ok(LockReply::Integer(0));
        }
        tracing::warn!(%family, db = ctx.db, user = %escape(&*ctx.user), "a detected family of locks is forgotten");
        let now_s = clock.now_unix_ms() / 1000;
        self.forget(&family, now_s);
        self.rpc.query_all(query::ForgetFamily { glob: family.clone(), at_s: now_s }).await;
        let announced_count = table.store_announced();
        let deadline = clock.now().plus_ms(STORE_TIMEOUT_MS);
        // Shadow mode writes nothing.
        while settings.lock_keys.global_mode() == Mode::On && table.stored_count() < announced_count {
            if clock.now() >= deadline {
                return Err(LockError::ForgettingNotStored);
            }
            clock.sleep_ms(STORE_POLL_INTERVAL_MS, None).await;
        }
        Ok(LockReply::Integer(1))
    }

    pub fn forget(&self, family: &LockKey, at_s: u64) {
        let tombstone = StoredFamily::parse(family.db, &family.name, None, at_s);
        let now = self.adoption.node.clock.now();
        let forgotten = self.adoption.detection_table.update_families(now, |all| all.forget(tombstone));
        forgotten.inspect(|family| self.adoption.release_family(family));
    }
}
