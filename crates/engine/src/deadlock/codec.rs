//! Encodes waits, holds and edges as the argument lists of peer RPCs.

use std::sync::Arc;

use lockgate_core::domain::{CallId, Fence, LockKey, OwnerId, PriorityLevel};
use lockgate_core::locks::wait::{DependencyKind, HeldBy, Hold, Wait, WaitEdge, WaitId, WaitReport};

use crate::peers::{Args, RESPONSE_BYTES_MAX, number_arg, parse_number};

/// RPC: returns the waits that block the release of some holds.
pub const BLOCKING_WAITS: &str = "holds";
/// RPC: returns the keys that an owner may hold.
pub const LOCKS_OF_OWNER: &str = "locks";
/// RPC: asks the peer to verify that a wait is a deadlock victim. Returns 1, or 0 if the wait has ended.
pub const SUSPECT: &str = "suspect";
/// RPC: returns the edges of the peer's wait-for graph.
pub const WAIT_EDGES: &str = "waits";

/// Most holds in one request.
pub const HOLDS_MAX: usize = 1024;
/// Most bytes of names in one request.
const REQUEST_BYTES_MAX: usize = 256 << 10;

/// A node's response to a query about holds.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BlockingWaits {
    /// The waits that block the release of the holds, and their transitive dependencies.
    pub links: Vec<WaitEdge>,
    /// The node's connections that took the holds, whether blocked or not.
    pub claims: Vec<(Hold, u64)>,
}

/// One edge of `LOCK.GRAPH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edge {
    pub waiter: Vec<u8>,
    /// The key that is waited for.
    pub resource: Vec<u8>,
    pub holder: Vec<u8>,
    pub waited_ms: u64,
}

/// The edges of one node.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Edges(pub Vec<Edge>);

fn put_number(args: &mut Args, number: impl ToString) {
    args.push(number_arg(number));
}

fn put_key(args: &mut Args, key: &LockKey) {
    put_number(args, key.db);
    args.push(key.name.to_vec());
}

/// Appends four arguments: the kind, the name and two numbers.
fn put_holder(args: &mut Args, by: Option<&HeldBy>) {
    match by {
        Some(HeldBy::Owner { owner, fence, since_ms }) => {
            args.extend([b"o".to_vec(), owner.as_bytes().to_vec()]);
            put_number(args, fence.0);
            put_number(args, since_ms);
        }
        Some(HeldBy::SetNx { display_name, fingerprint }) => {
            args.extend([b"p".to_vec(), display_name.to_vec()]);
            put_number(args, fingerprint);
            put_number(args, 0);
        }
        None => {
            args.extend([b"n".to_vec(), Vec::new()]);
            put_number(args, 0);
            put_number(args, 0);
        }
    }
}

fn put_wait(args: &mut Args, wait_report: &WaitReport) {
    let Wait { id, connection, owner, display_name, key, level, since_us } = &wait_report.wait;
    args.push(id.node.as_bytes().to_vec());
    put_number(args, id.call.0);
    put_number(args, connection);
    put_number(args, u8::from(owner.is_none()));
    args.push(display_name.to_vec());
    put_key(args, key);
    put_number(args, level.number());
    put_number(args, since_us);
    put_holder(args, wait_report.holder.as_ref());
}

fn number<'a>(args: &mut impl Iterator<Item = &'a [u8]>) -> Option<u64> {
    parse_number(args.next()?)
}

fn read_key<'a>(args: &mut impl Iterator<Item = &'a [u8]>) -> Option<LockKey> {
    let db = u32::try_from(number(args)?).ok()?;
    Some(LockKey::from_shared_name(db, args.next()?.into()))
}

/// The outer `None` means malformed input.
fn read_holder<'a>(args: &mut impl Iterator<Item = &'a [u8]>) -> Option<Option<HeldBy>> {
    let (kind, name) = (args.next()?, args.next()?);
    let (first, second) = (number(args)?, number(args)?);
    match kind {
        b"o" => Some(Some(HeldBy::Owner { owner: OwnerId::new(name)?, fence: Fence(first), since_ms: second })),
        b"p" => Some(Some(HeldBy::SetNx { display_name: name.into(), fingerprint: first })),
        b"n" => Some(None),
        _ => None,
    }
}

fn read_wait<'a>(args: &mut impl Iterator<Item = &'a [u8]>) -> Option<WaitReport> {
    let node: Arc<str> = std::str::from_utf8(args.next()?).ok()?.into();
    let (call, connection, is_plain) = (CallId(number(args)?), number(args)?, number(args)? == 1);
    let display_name: Arc<[u8]> = args.next()?.into();
    let key = read_key(args)?;
    let (level, since_us) = (PriorityLevel::parse(args.next()?)?, number(args)?);
    let owner = if is_plain { None } else { Some(OwnerId::new(&display_name)?) };
    let wait = Wait { id: WaitId { node, call }, connection, owner, display_name, key, level, since_us };
    Some(WaitReport { wait, holder: read_holder(args)? })
}

/// The length of the longest prefix of `holds` that fits in one request.
pub fn count_fitting_request(holds: &[Hold]) -> usize {
    let mut bytes = 0;
    holds
        .iter()
        .take(HOLDS_MAX)
        .take_while(|hold| {
            bytes += hold.key.name.len() + hold.holder.display_name().len();
            bytes <= REQUEST_BYTES_MAX
        })
        .count()
}

/// Encodes `holds` as RPC arguments.
pub fn write_holds(holds: &[Hold]) -> Args {
    let mut args = Args::new();
    for hold in holds {
        put_key(&mut args, &hold.key);
        put_holder(&mut args, Some(&hold.holder));
    }
    args
}

/// Decodes the output of [`write_holds`].
pub fn read_holds<'a>(args: impl Iterator<Item = &'a [u8]>) -> Option<Vec<Hold>> {
    let (mut args, mut holds) = (args.peekable(), Vec::new());
    while args.peek().is_some() && holds.len() < HOLDS_MAX {
        holds.push(Hold { key: read_key(&mut args)?, holder: read_holder(&mut args)?? });
    }
    Some(holds)
}

impl BlockingWaits {
    /// Encodes the response, omitting entries beyond the size limit.
    pub fn encode(&self) -> Args {
        let (mut args, mut bytes) = (Args::new(), 0);
        let mut fits = |names: &[&[u8]]| {
            let size: usize = names.iter().map(|name| name.len()).sum();
            let fits = bytes + size <= RESPONSE_BYTES_MAX;
            bytes += if fits { size } else { 0 };
            fits
        };
        for (hold, connection) in &self.claims {
            if fits(&[&hold.key.name, hold.holder.display_name()]) {
                args.push(b"claim".to_vec());
                put_key(&mut args, &hold.key);
                put_holder(&mut args, Some(&hold.holder));
                put_number(&mut args, connection);
            }
        }
        for WaitEdge { hold, dependency, to } in &self.links {
            if fits(&[&hold.key.name, hold.holder.display_name(), &to.wait.key.name, &to.wait.display_name]) {
                let dependency: &[u8] = match dependency {
                    DependencyKind::OwnerWaits => b"owner",
                    DependencyKind::SetNxConnection => b"took",
                    DependencyKind::GrantConnection => b"over",
                    DependencyKind::PipelinedRelease => b"behind",
                };
                args.push(dependency.to_vec());
                put_key(&mut args, &hold.key);
                put_holder(&mut args, Some(&hold.holder));
                put_wait(&mut args, to);
            }
        }
        args
    }

    /// Decodes the output of [`Self::encode`], up to the first malformed entry.
    pub fn decode(args: &[Vec<u8>]) -> Self {
        let mut args = args.iter().map(Vec::as_slice);
        let mut known = BlockingWaits::default();
        while known.decode_entry(&mut args).is_some() {}
        known
    }

    fn decode_entry<'a>(&mut self, args: &mut impl Iterator<Item = &'a [u8]>) -> Option<()> {
        let kind = args.next()?;
        let key = read_key(args)?;
        let hold = Hold { key, holder: read_holder(args)?? };
        let dependency = match kind {
            b"owner" => DependencyKind::OwnerWaits,
            b"took" => DependencyKind::SetNxConnection,
            b"over" => DependencyKind::GrantConnection,
            b"behind" => DependencyKind::PipelinedRelease,
            b"claim" => {
                self.claims.push((hold, number(args)?));
                return Some(());
            }
            _ => return None,
        };
        self.links.push(WaitEdge { hold, dependency, to: read_wait(args)? });
        Some(())
    }
}

impl Edges {
    /// Encodes as many edges as fit in one response.
    pub fn encode(&self) -> Args {
        let (mut args, mut bytes) = (Args::new(), 0);
        for Edge { waiter, resource, holder, waited_ms } in &self.0 {
            bytes += waiter.len() + resource.len() + holder.len();
            if bytes > RESPONSE_BYTES_MAX {
                break;
            }
            args.extend([waiter.clone(), resource.clone(), holder.clone()]);
            put_number(&mut args, waited_ms);
        }
        args
    }

    /// Decodes the output of [`Self::encode`].
    pub fn decode(args: &[Vec<u8>]) -> Self {
        let mut args = args.iter().map(Vec::as_slice);
        let one = || {
            let (waiter, resource, holder) = (args.next()?.to_vec(), args.next()?.to_vec(), args.next()?.to_vec());
            Some(Edge { waiter, resource, holder, waited_ms: number(&mut args)? })
        };
        Edges(std::iter::from_fn(one).collect())
    }
}

/// Encodes `keys` as RPC arguments.
pub fn write_keys(keys: &[LockKey]) -> Args {
    let mut args = Args::new();
    keys.iter().for_each(|key| put_key(&mut args, key));
    args
}

/// Decodes the output of [`write_keys`].
pub fn read_keys(args: &[Vec<u8>]) -> Vec<LockKey> {
    let mut args = args.iter().map(Vec::as_slice);
    std::iter::from_fn(|| read_key(&mut args)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait_report(shown: &[u8], is_plain: bool, by: Option<HeldBy>) -> WaitReport {
        let owner = if is_plain { None } else { OwnerId::new(shown) };
        let wait = Wait {
            id: WaitId { node: "n1".into(), call: CallId(9) },
            connection: 4,
            owner,
            display_name: shown.into(),
            key: LockKey::new(3, b"k\r\n"),
            level: PriorityLevel::High,
            since_us: 77,
        };
        WaitReport { wait, holder: by }
    }

    #[test]
    fn edges_are_encoded_up_to_the_size_limit() {
        let name = vec![b'x'; 2000];
        let edge = || Edge { waiter: name.clone(), resource: name.clone(), holder: name.clone(), waited_ms: 1 };
        let args = |count: usize| Edges(std::iter::repeat_with(edge).take(count).collect()).encode().len();
        assert!(args(1) > 0);
        assert_eq!(args(100), 100 * args(1));
        assert_eq!(args(200), RESPONSE_BYTES_MAX / 6000 * args(1));
    }

    #[test]
    fn encoding_round_trips() {
        let ann = HeldBy::Owner { owner: OwnerId::new(b"ann\x00").unwrap(), fence: Fence(5), since_ms: 6 };
        let holds = vec![
            Hold { key: LockKey::new(0, b""), holder: ann.clone() },
            Hold { key: LockKey::new(9, b"k"), holder: HeldBy::from_set_nx_value(b"\xff\x1f") },
        ];
        let args = write_holds(&holds);
        assert_eq!(read_holds(args.iter().map(Vec::as_slice)), Some(holds.clone()));
        assert_eq!(read_holds(args[..3].iter().map(Vec::as_slice)), None);
        let waits = [wait_report(b"bob", false, Some(ann)), wait_report(b"v\x1f", true, None)];
        let link = |via, to: &WaitReport| WaitEdge { hold: holds[0].clone(), dependency: via, to: to.clone() };
        let links = vec![
            link(DependencyKind::OwnerWaits, &waits[0]),
            link(DependencyKind::SetNxConnection, &waits[1]),
            link(DependencyKind::PipelinedRelease, &waits[0]),
        ];
        let known = BlockingWaits { links: links.clone(), claims: vec![(holds[1].clone(), 7)] };
        let args = known.encode();
        assert_eq!(BlockingWaits::decode(&args), known);
        assert_eq!(BlockingWaits::decode(&args[..args.len() - 1]).links, links[..2]);
        let edge = Edge { waiter: b"a".to_vec(), resource: vec![], holder: b"\xff".to_vec(), waited_ms: 3 };
        let edges = Edges(vec![edge.clone(), edge]);
        assert_eq!(Edges::decode(&edges.encode()), edges);
        let keys = [LockKey::new(1, b"a"), LockKey::new(2, b"")];
        assert_eq!(read_keys(&write_keys(&keys)), keys);
    }

    #[test]
    fn requests_and_responses_are_bounded() {
        let hold =
            |length: usize| Hold { key: LockKey::new(0, &vec![b'x'; length]), holder: HeldBy::from_set_nx_value(b"") };
        assert_eq!(count_fitting_request(&vec![hold(1); 5000]), HOLDS_MAX);
        assert_eq!(count_fitting_request(&vec![hold(100 << 10); 5]), 2);
        let long = WaitEdge {
            hold: hold(400 << 10),
            dependency: DependencyKind::OwnerWaits,
            to: wait_report(b"a", false, None),
        };
        let known = BlockingWaits { links: vec![long; 5], claims: vec![(hold(300 << 10), 1)] };
        let read = BlockingWaits::decode(&known.encode());
        assert_eq!((read.links.len(), read.claims.len()), (1, 1));
    }
}
