//! A cycle can pass through the locks of another team, whose names its victim may not see.

use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::LockKey;
use lockgate_store::Store;

use crate::context::RequestContext;
use crate::logic::queue::AbortedCycle;

const UNDISCLOSED: &str = "this call was in a cycle, of which this user could not read every lock";

/// Returns `cycle` if the client reads all its keys, and otherwise a description without names.
pub async fn disclose(store: &Store, ctx: &RequestContext, cycle: Arc<AbortedCycle>) -> Arc<AbortedCycle> {
    let is_readable = async |name: &Arc<[u8]>| {
        let key = LockKey::new(ctx.db, name);
        ctx.authorizer.can_read_key(name, ctx.db) && store.read_holder(&ctx.client_link, &key, true).await.is_ok()
    };
    if join_all(cycle.key_names.iter().map(is_readable)).await.contains(&false) {
        return Arc::new(AbortedCycle { description: UNDISCLOSED.to_owned(), key_names: Vec::new() });
    }
    cycle
}
