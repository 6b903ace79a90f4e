//! Filters names that a client has not given itself.

use futures_util::future::try_join_all;
use lockgate_store::StoreError;
use lockgate_store::plain::call;
use lockgate_upstream::call::Caller;

use crate::context::RequestContext;

/// Whether the client may read each of `names`, by Lockgate's ACL and by the upstream's.
pub async fn check_readable<'a, C: Caller>(
    ctx: &RequestContext<C>,
    names: impl IntoIterator<Item = &'a [u8]>,
) -> Result<Vec<bool>, StoreError> {
    let check = async |name: &[u8]| {
        if !ctx.authorizer.can_read_key(name, ctx.db) {
            return Ok(false);
        }
        // Unlike `EXISTS`, this needs the permission to read the key's value. It returns no more than a byte.
        match call(&ctx.client_link, &[b"GETRANGE", name, b"0", b"0"]).await {
            Err(error) if error.is_permission_denied() => Ok(false),
            Err(error) if !error.is_wrong_type() => Err(error),
            _ => Ok(true),
        }
    };
    try_join_all(names.into_iter().map(check)).await
}
