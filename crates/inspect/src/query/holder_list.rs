//! `LOCK.HOLDERS`: every hold of a lock, in any mode.

use lockgate_core::domain::{LockKey, OwnerId};
use lockgate_core::group::is_group_marker;
use lockgate_core::mode::HOLDERS_MAX;
use lockgate_core::value::LockValue;
use lockgate_node::reply::{CallResult, LockReply, array, bulk, integer};
use lockgate_store::{HeldLock, HoldSelection, Store};

use super::clients::client_fields;
use crate::holders::{HolderLookup, HolderQuery, HolderReport, LockReader};
use lockgate_upstream::call::caller::LinkCaller;

/// The holds that the other nodes are asked about in one request.
const HOLDS_PER_QUERY_MAX: usize = 1000;

pub struct HolderList<'a> {
    pub store: &'a Store,
    pub reader: &'a LockReader,
    pub holders: &'a HolderLookup,
}

impl HolderList<'_> {
    pub async fn run(self, caller: &LinkCaller, key: LockKey, owner: Option<OwnerId>) -> CallResult {
        let (held, owners) = self.reader.read_lock_state(caller, &key).await?;
        let mut holds = match held {
            Some(held) if is_group_marker(&held.value) => {
                let read = match &owner {
                    Some(owner) => {
                        self.store
                            .read_holds(caller, &key.for_holder(owner.as_bytes()), HoldSelection::OfHolder)
                            .await?
                    }
                    None => self.store.read_holds(caller, &key, HoldSelection::Some(HOLDERS_MAX)).await?,
                };
                if read.has_group() { read.holds } else { read.lock.into_iter().collect() }
            }
            Some(held) if !owners.is_empty() => owners.into_iter().map(|value| HeldLock { value, ..held }).collect(),
            held => held.into_iter().collect(),
        };
        holds.retain(|hold| {
            !hold.is_reserved_for_waiter()
                && owner.as_ref().is_none_or(|owner| *owner.as_bytes() == *self.reader.owner_of(&key, &hold.value))
        });
        let mut replies = Vec::with_capacity(holds.len());
        for holds in holds.chunks(HOLDS_PER_QUERY_MAX) {
            let queries: Vec<_> =
                holds.iter().map(|hold| HolderQuery::new(&key.for_value(&hold.value), Some(hold))).collect();
            replies.extend(
                holds
                    .iter()
                    .zip(self.holders.describe_holders(&queries).await)
                    .map(|(hold, report)| holder_reply(hold, &self.reader.owner_of(&key, &hold.value), &report)),
            );
        }
        Ok(array(replies))
    }
}

fn holder_reply(
    hold: &HeldLock,
    owner: &[u8],
    HolderReport { holder, client_gone_ms, .. }: &HolderReport,
) -> LockReply {
    let fields = LockValue::parse(&hold.value);
    let holder = holder.as_ref();
    let field = |read: fn(LockValue<'_>) -> LockReply| fields.map_or(LockReply::Nil, read);
    let acquired_at_ms =
        fields.map(|fields| fields.acquired_at_ms).or(holder.map(|holder| holder.granted_at_us / 1000));
    let node = fields.map(|fields| fields.node).or(holder.map(|holder| holder.node.as_bytes()));
    let [client, client_name, user] = client_fields(holder.map(|holder| &holder.client));
    LockReply::Map(vec![
        ("owner", bulk(owner)),
        ("fence", field(|fields| integer(fields.fence.0))),
        ("ttl", hold.left_ms.map_or(LockReply::Integer(-1), integer)),
        ("permits", integer(fields.map_or(1, |fields| fields.mode().permits()))),
        ("acquired_at", acquired_at_ms.map_or(LockReply::Nil, integer)),
        ("meta", field(|fields| bulk(fields.meta))),
        client,
        client_name,
        user,
        ("priority", field(|fields| bulk(fields.priority.name()))),
        ("node", node.map_or(LockReply::Nil, bulk)),
        ("client_gone", client_gone_ms.map_or(LockReply::Nil, integer)),
    ])
}
