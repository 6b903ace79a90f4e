//! The part of its wait-for graph that a node sends for a deadlock search.

use std::sync::Arc;

use lockgate_core::domain::{CallId, OwnerId, PriorityLevel};
use lockgate_core::locks::wait::{DependencyKind, Hold, LockWait, WaitEdge, WaitId, WaitReport};

use crate::peers::field::{Args, Field, RpcArgs, encode_number};
use crate::peers::holds::{
    HOLDS_PER_REQUEST_MAX, decode_holder, decode_lock_key, decode_next_number, encode_hold, encode_holder,
    encode_lock_key,
};
use crate::peers::size::{RPC_RESPONSE_BYTES_MAX, take_up_to_bytes};

/// Limit on the total size of the key names and holder names in one RPC request.
const REQUEST_BYTES_MAX: usize = 256 << 10;

/// A node's answer to "which of your waiting calls keep these locks from being released?"
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BlockingWaits {
    /// The waits that block the release of the holds, and their transitive dependencies.
    pub edges: Vec<WaitEdge>,
    /// Each queried hold that was acquired through the responding node, with the ID of the acquiring connection.
    pub holder_connections: Vec<(Hold, u64)>,
}

/// The wire tag for each kind of edge in the wait-for graph.
const DEPENDENCY_WIRE_TAGS: [(DependencyKind, &[u8]); 4] = [
    (DependencyKind::OwnerWaits, b"owner"),
    (DependencyKind::SetNxConnection, b"took"),
    (DependencyKind::GrantConnection, b"over"),
    (DependencyKind::PipelinedRelease, b"behind"),
];

fn encode_wait_report(args: &mut RpcArgs, WaitReport { wait, holder }: &WaitReport) {
    args.push(wait.id.node.as_bytes().to_vec());
    args.extend([wait.id.call.0, wait.connection, u64::from(wait.owner.is_none())].map(encode_number));
    args.push(wait.display_name.to_vec());
    args.extend(encode_lock_key(&wait.key));
    args.extend([encode_number(wait.priority.number()), encode_number(wait.started_at_us)]);
    args.extend(encode_holder(holder.as_ref()));
}

fn decode_wait_report<'a>(args: &mut impl Iterator<Item = &'a [u8]>) -> Option<WaitReport> {
    let node: Arc<str> = std::str::from_utf8(args.next()?).ok()?.into();
    let call = CallId(decode_next_number(args)?);
    let connection = decode_next_number(args)?;
    let is_set_nx = decode_next_number(args)? == 1;
    let display_name: Arc<[u8]> = args.next()?.into();
    let key = decode_lock_key(args)?;
    let priority = PriorityLevel::parse(args.next()?)?;
    let started_at_us = decode_next_number(args)?;
    let owner = if is_set_nx { None } else { Some(OwnerId::new(&display_name)?) };
    let wait = LockWait { id: WaitId { node, call }, connection, owner, display_name, key, priority, started_at_us };
    Some(WaitReport { wait, holder: decode_holder(args)? })
}

fn hold_size_bytes(hold: &Hold) -> usize {
    hold.key.name.len() + hold.holder.display_name().len()
}

/// The length of the longest prefix of `holds` that fits in one request.
pub fn count_holds_that_fit(holds: &[Hold]) -> usize {
    take_up_to_bytes(holds, REQUEST_BYTES_MAX, |hold| hold_size_bytes(hold)).take(HOLDS_PER_REQUEST_MAX).count()
}

impl Field for BlockingWaits {
    /// Omits the entries beyond the size limit.
    fn encode(&self, args: &mut RpcArgs) {
        let mut bytes = 0;
        let mut fits = |size: usize| {
            let fits = bytes + size <= RPC_RESPONSE_BYTES_MAX;
            bytes += if fits { size } else { 0 };
            fits
        };
        for (hold, connection) in self.holder_connections.iter().filter(|(hold, _)| fits(hold_size_bytes(hold))) {
            args.push(b"claim".to_vec());
            args.extend(encode_hold(hold).chain([encode_number(connection)]));
        }
        for WaitEdge { hold, dependency, blocking_wait } in &self.edges {
            if fits(hold_size_bytes(hold) + blocking_wait.wait.key.name.len() + blocking_wait.wait.display_name.len()) {
                args.extend(
                    DEPENDENCY_WIRE_TAGS.iter().find(|(kind, _)| kind == dependency).map(|(_, tag)| tag.to_vec()),
                );
                args.extend(encode_hold(hold));
                encode_wait_report(args, blocking_wait);
            }
        }
    }

    /// Stops at the first malformed entry.
    fn decode(args: &mut Args<'_>) -> Option<Self> {
        let mut args = args.map(Vec::as_slice);
        let mut known = BlockingWaits::default();
        while known.decode_entry(&mut args).is_some() {}
        Some(known)
    }
}

impl BlockingWaits {
    fn decode_entry<'a>(&mut self, args: &mut impl Iterator<Item = &'a [u8]>) -> Option<()> {
        let tag = args.next()?;
        let hold = Hold { key: decode_lock_key(args)?, holder: decode_holder(args)?? };
        if tag == b"claim" {
            self.holder_connections.push((hold, decode_next_number(args)?));
        } else {
            let (dependency, _) = DEPENDENCY_WIRE_TAGS.into_iter().find(|(_, known)| *known == tag)?;
            self.edges.push(WaitEdge { hold, dependency, blocking_wait: decode_wait_report(args)? });
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::holds::{decode_holds, encode_holds};
    use lockgate_core::domain::{Fence, LockKey};
    use lockgate_core::locks::wait::HeldBy;

    fn decode(args: &[Vec<u8>]) -> BlockingWaits {
        BlockingWaits::decode(&mut args.iter()).unwrap()
    }

    fn wait_report(shown: &[u8], is_set_nx: bool, by: Option<HeldBy>) -> WaitReport {
        let owner = if is_set_nx { None } else { OwnerId::new(shown) };
        let wait = LockWait {
            id: WaitId { node: "n1".into(), call: CallId(9) },
            connection: 4,
            owner,
            display_name: shown.into(),
            key: LockKey::new(3, b"k\r\n"),
            priority: PriorityLevel::High,
            started_at_us: 77,
        };
        WaitReport { wait, holder: by }
    }

    #[test]
    fn encoding_round_trips() {
        let ann = HeldBy::Owner { owner: OwnerId::new(b"ann\x00").unwrap(), fence: Fence(5), since_ms: 6 };
        let holds = vec![
            Hold { key: LockKey::new(0, b""), holder: ann.clone() },
            Hold { key: LockKey::new(9, b"k"), holder: HeldBy::from_set_nx_value(b"\xff\x1f") },
        ];
        let args = encode_holds(&holds);
        assert_eq!(decode_holds(args.iter().map(Vec::as_slice)), Some(holds.clone()));
        assert_eq!(decode_holds(args[..3].iter().map(Vec::as_slice)), None);
        let waits = [wait_report(b"bob", false, Some(ann)), wait_report(b"v\x1f", true, None)];
        let link =
            |via, to: &WaitReport| WaitEdge { hold: holds[0].clone(), dependency: via, blocking_wait: to.clone() };
        let links = vec![
            link(DependencyKind::OwnerWaits, &waits[0]),
            link(DependencyKind::SetNxConnection, &waits[1]),
            link(DependencyKind::GrantConnection, &waits[1]),
            link(DependencyKind::PipelinedRelease, &waits[0]),
        ];
        let known = BlockingWaits { edges: links.clone(), holder_connections: vec![(holds[1].clone(), 7)] };
        let args = known.to_args();
        assert_eq!(decode(&args), known);
        assert_eq!(decode(&args[..args.len() - 1]).edges, links[..3]);
    }

    #[test]
    fn requests_and_responses_are_bounded() {
        let hold =
            |length: usize| Hold { key: LockKey::new(0, &vec![b'x'; length]), holder: HeldBy::from_set_nx_value(b"") };
        assert_eq!(count_holds_that_fit(&vec![hold(1); 5000]), HOLDS_PER_REQUEST_MAX);
        assert_eq!(count_holds_that_fit(&vec![hold(100 << 10); 5]), 2);
        let long = WaitEdge {
            hold: hold(400 << 10),
            dependency: DependencyKind::OwnerWaits,
            blocking_wait: wait_report(b"a", false, None),
        };
        let known = BlockingWaits { edges: vec![long; 5], holder_connections: vec![(hold(300 << 10), 1)] };
        let read = decode(&known.to_args());
        assert_eq!((read.edges.len(), read.holder_connections.len()), (1, 1));
    }
}
