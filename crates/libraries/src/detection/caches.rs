//! The detected families whose holders replace their token with data, as a cache does with its placeholder. Such a lock only saves work, and
//! its script also reads the cache, so no freeze or guard fails that script.

use futures_util::future::LocalBoxFuture;
use lockgate_core::detect::{KeyScope, TokenForm};
use lockgate_core::domain::LockKey;
use lockgate_core::fair::{KeyKind, KeyProbe, is_token};
use lockgate_core::value::LockValue;
use lockgate_node::Node;
use lockgate_node::peers::query;

use super::table::DetectionTable;
use crate::admission::CacheEvidence;

/// Beyond this number of families, all are forgotten and found again.
const CACHES_MAX: usize = 4096;

/// Whether a command has replaced a token of `form` with data. Without a read `before` it, `had_token` says whether it carried the holder's.
pub fn has_filled(form: TokenForm, before: Option<&KeyProbe>, had_token: bool, after: &KeyProbe) -> bool {
    let is_lock = |value: &[u8]| (is_token(value) && form.fits(value)) || LockValue::parse(value).is_some();
    let was_held =
        before.map_or(had_token, |before| before.stored_mask != 0 && before.value.as_deref().is_some_and(is_lock));
    was_held && after.kind == KeyKind::String && after.value.as_deref().is_some_and(|value| !is_lock(value))
}

impl DetectionTable {
    pub fn mark_cache(&self, key: &LockKey) {
        let Some(family) = self.families.read().find(key.db, &key.name).map(|family| family.id()) else { return };
        let mut caches = self.caches.lock();
        if caches.len() >= CACHES_MAX {
            caches.clear();
        }
        caches.insert(family);
    }

    pub fn has_seen_cache(&self, key: &LockKey) -> bool {
        let family = self.families.read().find(key.db, &key.name).map(|family| family.id());
        family.is_some_and(|family| self.caches.lock().contains(&family))
    }
}

impl CacheEvidence for DetectionTable {
    fn is_cache<'a>(&'a self, node: &'a Node, key: &'a LockKey) -> LocalBoxFuture<'a, bool> {
        Box::pin(async move {
            if !matches!(self.scope_of(key), KeyScope::Detected(_)) {
                return false;
            }
            if !self.has_seen_cache(key)
                && !node.membership.is_alone()
                && node.rpc.query_all(query::IsCache { key: key.clone() }).await.values().any(|is_cache| *is_cache)
            {
                self.mark_cache(key);
            }
            self.has_seen_cache(key)
        })
    }
}
