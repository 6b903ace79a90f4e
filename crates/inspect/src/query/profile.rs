//! `LOCK.PROFILE`: sums the families of all nodes.

use std::cmp::Reverse;

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{Db, FastMap, FastSet, LockKey};
use lockgate_locks::context::RequestContext;
use lockgate_locks::events::EventStream;
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::Node;
use lockgate_node::peers::response::{FamilyProfile, Texts};
use lockgate_node::peers::{Field, Numbers, RPC_RESPONSE_BYTES_MAX, Rows, RpcResponses, query, take_up_to_bytes};
use lockgate_node::reply::{CallResult, LockReply, array, bulk, integer};
use lockgate_resp::commands::lock_args::{ProfileArgs, ProfileOrder};

use super::clients::client_fields;
use super::name_access::check_readable;
use super::outage::name_missing_nodes;
use crate::logic::{Durations, FamilyTotals, HOTTEST_MAX, Overlap, merge_families, sort_by_cost};
use crate::stats::Profile;

/// An overlap's key, its times, and the owner and client of both holders.
const TEXTS_PER_OVERLAP: usize = 6;
const DEFAULT_COUNT: u64 = 20;

pub struct ProfileQuery<'a> {
    pub profile: &'a Profile,
    pub node: &'a Node,
    pub stream: &'a EventStream,
    pub wait_queues: &'a WaitQueues,
}

impl ProfileQuery<'_> {
    pub async fn run(&self, ctx: &RequestContext, args: ProfileArgs) -> CallResult {
        let request = query::Profile { db: ctx.db };
        let RpcResponses { received: responses, silent_peers: mut missing } = self.node.rpc.query_all(request).await;
        missing.extend(self.node.membership.roster().departed_peers(self.node.clock.now()));
        let remote = responses.into_iter().flat_map(|(_, families)| families.0);
        let mut families =
            merge_families(remote.map(|family| from_response(ctx.db, family)).chain(self.local_totals(ctx.db)));
        families.sort_by_key(|FamilyTotals { counts, .. }| {
            let total = match args.order {
                ProfileOrder::Waited => counts.waited_ms,
                ProfileOrder::Held => counts.held_us,
                ProfileOrder::Grants => counts.grants,
                ProfileOrder::Overruns => counts.overruns,
            };
            Reverse((total, counts.near_expiry, counts.grants))
        });
        let mut shown = Vec::new();
        for mut family in families {
            if shown.len() as u64 >= args.count.unwrap_or(DEFAULT_COUNT) {
                break;
            }
            let mut are_readable = check_readable(ctx, family.names()).await?.into_iter();
            family.keys.retain(|_| are_readable.next() == Some(true));
            family.overlaps.retain(|_| are_readable.next() == Some(true));
            // A pattern reveals names too, so a family is shown only if the caller may read one of its keys.
            shown.extend((!family.keys.is_empty()).then(|| family_reply(&family)));
        }
        if shown.is_empty() && !missing.is_empty() {
            shown.push(family_reply(&FamilyTotals { pattern: b"*".to_vec(), ..FamilyTotals::default() }));
        }
        Ok(array(shown.into_iter().map(|family| name_missing_nodes(family, &missing))))
    }

    /// A wait counts while it lasts. The stream knows it once a call of it has been answered, and until then only its queue does.
    fn local_totals(&self, db: Db) -> Vec<FamilyTotals> {
        let now = self.node.clock.now();
        let mut open_waits_ms = FastMap::<LockKey, u64>::default();
        let mut known_owners = FastMap::<LockKey, FastSet<Vec<u8>>>::default();
        self.stream.for_each_open_wait(now, |keys, owner, waited_us| {
            keys.iter().for_each(|key| _ = known_owners.entry(key.clone()).or_default().insert(owner.to_vec()));
            waited_us.inspect(|us| *open_waits_ms.entry(keys[0].clone()).or_default() += us / 1000);
        });
        for (key, _) in self.wait_queues.queue_lengths(usize::MAX).into_iter().filter(|(key, _)| key.db == db) {
            let is_new = |owner: &[u8]| known_owners.get(&key).is_none_or(|known| !known.contains(owner));
            let queued_ms = self.wait_queues.read_queue(&key, |queue| {
                queue.charged_waits(now).filter(|(owner, _)| is_new(owner)).map(|(_, ms)| ms).sum::<u64>()
            });
            queued_ms.filter(|ms| *ms > 0).inspect(|ms| *open_waits_ms.entry(key.clone()).or_default() += ms);
        }
        self.profile.totals(db, self.stream, &open_waits_ms)
    }

    pub fn families_for_peer(&self, db: Db) -> Rows<FamilyProfile> {
        let families = sort_by_cost(self.local_totals(db), |family| family.counts);
        let size = |family: &FamilyProfile| family.to_args().iter().map(Vec::len).sum();
        Rows(take_up_to_bytes(families.into_iter().map(to_response), RPC_RESPONSE_BYTES_MAX, size).collect())
    }
}

fn family_reply(family: &FamilyTotals) -> LockReply {
    let FamilyTotals { pattern, counts, holds, keys, .. } = family;
    let hottest = || keys.iter().take(HOTTEST_MAX);
    LockReply::Map(vec![
        ("pattern", bulk(pattern)),
        ("grants", integer(counts.grants)),
        ("contended", integer(counts.contended)),
        ("timeouts", integer(counts.timeouts)),
        ("waited", integer(counts.waited_ms)),
        ("held", integer(counts.held_us / 1000)),
        // A percentile is the upper end of its bucket, which a single duration can be below.
        ("wait_p99", integer(family.wait_p99_ms().min(counts.waited_ms))),
        ("hold_p99", integer(holds.p99_ms(0).min(counts.held_us / 1000))),
        ("overruns", integer(counts.overruns)),
        ("overlaps", integer(counts.overlaps)),
        ("hottest", array(hottest().map(|(name, _)| bulk(name)))),
        ("hottest_grants", array(hottest().map(|(_, grants)| integer(*grants)))),
        ("refused", integer(counts.single_refusals())),
        ("near_expiry", integer(counts.near_expiry)),
        ("latest_overlaps", array(family.overlaps.iter().map(overlap_reply))),
    ])
}

/// The fields are those of the event in `LOCK.HISTORY`.
fn overlap_reply(Overlap { key, at_ms, late_ms, holders: [late, other] }: &Overlap) -> LockReply {
    let [client, client_name, _] = client_fields(Some(&late.1));
    let [(_, other_client), (_, other_client_name), _] = client_fields(Some(&other.1));
    LockReply::Map(vec![
        ("key", bulk(key)),
        ("at", integer(*at_ms)),
        ("ms", integer(*late_ms)),
        ("owner", bulk(&late.0)),
        client,
        client_name,
        ("other_owner", bulk(&other.0)),
        ("other_client", other_client),
        ("other_client_name", other_client_name),
    ])
}

fn to_response(FamilyTotals { pattern, mut counts, waits, holds, keys, overlaps, .. }: FamilyTotals) -> FamilyProfile {
    let names = keys.iter().map(|(name, _)| name.to_vec());
    FamilyProfile {
        pattern,
        counts: Numbers(counts.fields_mut().map(|count| *count).into()),
        waits: Numbers(waits.to_wire().collect()),
        holds: Numbers(holds.to_wire().collect()),
        grants: Numbers(keys.iter().map(|(_, grants)| *grants).collect()),
        texts: Texts(names.chain(overlaps.into_iter().flat_map(encode_overlap)).collect()),
    }
}

fn encode_overlap(Overlap { key, at_ms, late_ms, holders: [late, other] }: Overlap) -> [Vec<u8>; TEXTS_PER_OVERLAP] {
    let times = Numbers(vec![at_ms, late_ms]).to_text();
    [key.to_vec(), times, late.0, late.1.as_bytes().to_vec(), other.0, other.1.as_bytes().to_vec()]
}

fn decode_overlap(
    [key, times, owner, client, other_owner, other_client]: &[Vec<u8>; TEXTS_PER_OVERLAP],
) -> Option<Overlap> {
    let [at_ms, late_ms, ..] = Numbers::parse(times)?.0[..] else { return None };
    let holders = [(owner, client), (other_owner, other_client)];
    let holders = holders.map(|(owner, client)| (owner.clone(), ClientLabel::from_bytes(client)));
    Some(Overlap { key: key[..].into(), at_ms, late_ms, holders })
}

fn from_response(
    db: Db,
    FamilyProfile { pattern, counts, waits, holds, grants, texts }: FamilyProfile,
) -> FamilyTotals {
    let waits = Durations::from_wire(waits.0);
    let holds = Durations::from_wire(holds.0);
    let mut family = FamilyTotals { db, pattern, waits, holds, ..FamilyTotals::default() };
    family.counts.fields_mut().into_iter().zip(counts.0).for_each(|(field, count)| *field = count);
    family.keys = texts.0.iter().map(|name| name[..].into()).zip(grants.0).collect();
    family.overlaps = texts.0[family.keys.len()..].as_chunks().0.iter().filter_map(decode_overlap).collect();
    family
}
