//! A cycle can pass through the locks of another team, whose names its victim may not see.

use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_permissions::ANY_KEY;
use lockgate_store::Store;

use crate::context::RequestContext;
use crate::logic::queue::AbortedCycle;

const UNDISCLOSED: &str = "this call was in a cycle, of which this user could not read every lock";

/// Returns `cycle` if the client reads all its keys, and otherwise a description without names.
pub async fn disclose(store: &Store, ctx: &RequestContext, cycle: Arc<AbortedCycle>) -> Arc<AbortedCycle> {
    let is_readable = async |key: &LockKey| {
        // A key of another database is shown only to a user who may read all keys.
        let (name, is_allowed) = match key.db == ctx.db {
            true => (&*key.name, ctx.authorizer.can_read_key(&key.name, ctx.db)),
            false => (ANY_KEY.as_bytes(), ctx.authorizer.can_read_all_keys()),
        };
        is_allowed && store.read_holder(&ctx.client_link, &LockKey::new(ctx.db, name), true).await.is_ok()
    };
    if join_all(cycle.keys.iter().map(is_readable)).await.contains(&false) {
        return Arc::new(AbortedCycle { description: UNDISCLOSED.to_owned(), keys: Vec::new() });
    }
    cycle
}
