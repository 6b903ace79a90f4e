//! Decides which names a reply may show when the caller has not supplied them. A pattern reveals names too, so the caller must be allowed
//! to read a key that is named like the pattern: a user with `~locks:*` sees `locks:job:*`, but not `orders:*`.

use std::sync::Arc;

use futures_util::future::try_join_all;
use lockgate_acl::DEFAULT_USER;
use lockgate_core::domain::{FastMap, FastSet, LockKey};
use lockgate_locks::context::RequestContext;
use lockgate_node::clock::Clock;
use lockgate_resp::commands::lock_permissions::ANY_KEY;
use lockgate_store::StoreError;
use lockgate_store::plain::call;
use lockgate_store::reply::Reply;
use lockgate_upstream::call::caller::LinkCaller;
use parking_lot::Mutex;

/// Short, because status commands must answer during an outage too.
const PROBE_TIMEOUT_MS: u64 = 250;
/// The upstream is asked about at most this many patterns in one call, and the others are left out.
const PROBED_PATTERNS_MAX: usize = 1000;

/// Returns 1 or 0 for each key in `ARGV`: whether the user may read it. It needs Redis 7. With two commands, the lack of one does not pass
/// for a denied key.
const MAY_READ_SCRIPT: &[u8] = b"#!lua flags=no-writes
local verdicts = {}
for at, name in ipairs(ARGV) do
  verdicts[at] = (redis.acl_check_cmd('GETRANGE', name, '0', '0') or redis.acl_check_cmd('GET', name)) and 1 or 0
end
return verdicts";
/// Returns 1 if the user may ask about other users.
const MAY_DRY_RUN_SCRIPT: &[u8] = b"#!lua flags=no-writes
local has_run, is_allowed = pcall(redis.acl_check_cmd, 'ACL', 'DRYRUN', 'default', 'PING')
return has_run and is_allowed and 1 or 0";

pub enum VisibleNames {
    All,
    Only(FastSet<Vec<u8>>),
}

impl VisibleNames {
    /// The pattern `*` names nothing, so everybody sees it.
    pub fn has_pattern(&self, pattern: &[u8]) -> bool {
        match self {
            VisibleNames::All => true,
            VisibleNames::Only(patterns) => pattern == b"*" || patterns.contains(pattern),
        }
    }

    pub fn is_all(&self) -> bool {
        matches!(self, VisibleNames::All)
    }
}

pub struct NameAccess {
    clock: Clock,
    /// Whether each user could read all keys when the upstream last answered. That counts while the upstream does not answer.
    last_answers: Mutex<FastMap<Arc<[u8]>, bool>>,
}

impl NameAccess {
    pub fn new(clock: Clock) -> Self {
        NameAccess { clock, last_answers: Mutex::default() }
    }

    /// Which of `patterns` the caller may see. `patterns` is called only if the caller may not read all keys.
    pub async fn check(&self, ctx: &RequestContext, patterns: impl FnOnce() -> Vec<Vec<u8>>) -> VisibleNames {
        if self.may_read_all_by(ctx, self.probe(ctx, [ANY_KEY.as_bytes()])).await {
            return VisibleNames::All;
        }
        let patterns = patterns().into_iter().filter(|pattern| ctx.authorizer.can_read_key(pattern, ctx.db));
        if ctx.authorizer.uses_local_users() {
            return VisibleNames::Only(patterns.collect());
        }
        let mut patterns: Vec<_> = patterns.take(PROBED_PATTERNS_MAX).collect();
        let mut are_readable = self.probe(ctx, patterns.iter().map(Vec::as_slice)).await.into_iter().flatten();
        patterns.retain(|_| are_readable.next() == Some(true));
        VisibleNames::Only(patterns.into_iter().collect())
    }

    /// Whether the caller may read all keys of all databases. Waits for a slow upstream, because the answer opens owners and tokens.
    pub async fn may_read_all(&self, ctx: &RequestContext) -> bool {
        self.may_read_all_by(ctx, async { check_readable(ctx, [ANY_KEY.as_bytes()]).await.ok() }).await
    }

    async fn may_read_all_by(&self, ctx: &RequestContext, probe: impl Future<Output = Option<Vec<bool>>>) -> bool {
        // The admin token shows all locks.
        if !ctx.may_see_data {
            return true;
        }
        if ctx.authorizer.uses_local_users() {
            return ctx.authorizer.can_read_all_keys();
        }
        let answer = probe.await.map(|answers| answers == [true]);
        let mut last_answers = self.last_answers.lock();
        last_answers.extend(answer.map(|answer| (ctx.user.clone(), answer)));
        // Nearly every named user is restricted, and the default user hardly ever.
        last_answers.get(&ctx.user).copied().unwrap_or(*ctx.user == *DEFAULT_USER)
    }

    /// Like [`check_readable`]. `None` if the upstream does not say.
    async fn probe<'a>(&self, ctx: &RequestContext, names: impl IntoIterator<Item = &'a [u8]>) -> Option<Vec<bool>> {
        tokio::select! {
            biased;
            answer = check_readable(ctx, names) => answer.ok(),
            () = self.clock.sleep_ms(PROBE_TIMEOUT_MS, None) => None,
        }
    }
}

/// Whether the caller may read each of the keys `names`. Fails if the upstream does not say.
pub async fn check_readable<'a>(
    ctx: &RequestContext,
    names: impl IntoIterator<Item = &'a [u8]>,
) -> Result<Vec<bool>, StoreError> {
    let names: Vec<&[u8]> = names.into_iter().collect();
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let verdicts = match ask_acl(ctx, &names).await? {
        Some(verdicts) => verdicts,
        None => try_join_all(names.iter().map(|name| try_read(&ctx.client_link, name))).await?,
    };
    Ok(names.iter().zip(verdicts).map(|(name, verdict)| verdict && ctx.authorizer.can_read_key(name, ctx.db)).collect())
}

/// Keeps those of `items` for which the caller may read all the keys that `names_of` gives.
pub async fn retain_readable<T>(
    ctx: &RequestContext,
    items: &mut Vec<T>,
    names_of: impl Fn(&T) -> &[Vec<u8>],
) -> Result<(), StoreError> {
    let mut names: Vec<Vec<u8>> = items.iter().flat_map(&names_of).cloned().collect();
    names.sort_unstable();
    names.dedup();
    let verdicts = check_readable(ctx, names.iter().map(Vec::as_slice)).await?;
    items.retain(|item| names_of(item).iter().all(|name| names.binary_search(name).is_ok_and(|at| verdicts[at])));
    Ok(())
}

/// Asks any one master without reading the keys, which would put each denial into its `ACL LOG`. `None` if it cannot be asked.
async fn ask_acl(ctx: &RequestContext, names: &[&[u8]]) -> Result<Option<Vec<bool>>, StoreError> {
    // A user who only looks may not run scripts, so Lockgate asks about it if it can.
    if let Some(user) = ctx.client_link.logged_in_user()
        && unless_refused(call(&ctx.service_link, &[b"EVAL", MAY_DRY_RUN_SCRIPT, b"0"]).await)?
            == Some(Reply::Integer(1))
    {
        let dry_run = async |name: &&[u8]| {
            let reply = call(&ctx.service_link, &[b"ACL", b"DRYRUN", user, b"GETRANGE", name, b"0", b"0"]).await?;
            // A denied command says nothing about the key.
            Ok(match reply {
                Reply::Text(verdict) if verdict.ends_with(b" command") => None,
                reply => Some(matches!(reply, Reply::Text(verdict) if verdict == b"OK")),
            })
        };
        let verdicts = unless_refused(try_join_all(names.iter().map(dry_run)).await)?;
        if let Some(verdicts) = verdicts.and_then(|verdicts| verdicts.into_iter().collect::<Option<Vec<bool>>>()) {
            return Ok(Some(verdicts));
        }
    }
    let script = [&[b"EVAL", MAY_READ_SCRIPT, b"0"], names].concat();
    Ok(match unless_refused(call(&ctx.client_link, &script).await)? {
        Some(Reply::Array(verdicts)) if verdicts.len() == names.len() => {
            Some(verdicts.iter().map(|verdict| *verdict == Reply::Integer(1)).collect())
        }
        _ => None,
    })
}

fn unless_refused<T>(result: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
    match result {
        Err(StoreError::Refused(_)) => Ok(None),
        result => result.map(Some),
    }
}

async fn try_read(caller: &LinkCaller, key: &[u8]) -> Result<bool, StoreError> {
    // Unlike `EXISTS`, this needs the permission to read the key's value. It returns no more than a byte.
    match call(caller, &[b"GETRANGE", key, b"0", b"0"]).await {
        Err(error) if error.is_permission_denied() => Ok(false),
        Err(error) if !error.is_wrong_type() => Err(error),
        _ => Ok(true),
    }
}

/// Drops those of `keys` whose read the upstream is known to deny. The caller must still expect a denial.
pub(super) async fn drop_denied(ctx: &RequestContext, mut keys: Vec<LockKey>) -> Result<Vec<LockKey>, StoreError> {
    keys.retain(|key| ctx.authorizer.can_read_key(&key.name, ctx.db));
    if !keys.is_empty()
        && let Some(verdicts) = ask_acl(ctx, &Vec::from_iter(keys.iter().map(|key| &*key.name))).await?
    {
        let mut verdicts = verdicts.into_iter();
        keys.retain(|_| verdicts.next() == Some(true));
    }
    Ok(keys)
}
