//! `LOCK.SLOWLOG`. A caller who may not read all keys gets, counts and resets only the entries of its keys in its database.

use lockgate_locks::context::RequestContext;
use lockgate_node::reply::CallResult;
use lockgate_resp::commands::lock_args::SlowLogArgs;

use super::name_access::{NameAccess, retain_readable};
use crate::stats::SlowLog;

pub async fn query_slow_log(
    log: &SlowLog,
    name_access: &NameAccess,
    ctx: &RequestContext,
    args: SlowLogArgs,
) -> CallResult {
    let may_read_all = name_access.may_read_all(ctx).await;
    let mut entries = log.entries();
    if !may_read_all {
        entries.retain(|entry| entry.db == ctx.db);
        retain_readable(ctx, &mut entries, |entry| std::slice::from_ref(&entry.key)).await?;
    }
    Ok(log.run_on_entries(entries, args))
}
