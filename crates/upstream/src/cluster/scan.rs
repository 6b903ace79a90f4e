//! `SCAN` across all masters. The client's cursor encodes the master being scanned and that master's own cursor.

use super::map::SlotMap;
use super::slot::Slot;
use crate::wire::{command_bytes, parse_number};
use lockgate_resp::protocol::frame;

/// How many low bits of the client's `SCAN` cursor hold the 1-based number of the master being scanned.
const CURSOR_MASTER_BITS: u32 = 10;
const MAP_FINGERPRINT_BITS: u32 = u8::BITS;
/// Bit offset of the master's own cursor within the client's `SCAN` cursor. The next lower bit is the rescan flag.
const NODE_CURSOR_SHIFT: u32 = CURSOR_MASTER_BITS + MAP_FINGERPRINT_BITS + 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClusterScanCursor {
    /// Which master is being scanned, counted from 1.
    master_number: u64,
    /// The slot map's checksum when the `SCAN` began, to detect slot moves.
    map_fingerprint: u8,
    /// All masters are being scanned a second time, because a slot move may have put keys on a master that was already scanned.
    is_rescan: bool,
    master_count: u64,
}

/// Translates a client's `SCAN` into a request to one master. Also returns a slot that routes to this master. `None` for a bad cursor.
pub(super) fn next_scan_request(argv: &[&[u8]], map: &SlotMap) -> Option<(Slot, Vec<u8>, ClusterScanCursor)> {
    let cursor: u64 = parse_number(argv.get(1)?)?;
    let masters = map.masters.len() as u64;
    let (master_number, map_fingerprint) = match cursor {
        0 => (1, map.fingerprint),
        _ => (cursor & ((1 << CURSOR_MASTER_BITS) - 1), (cursor >> CURSOR_MASTER_BITS) as u8),
    };
    let is_rescan = (cursor >> (NODE_CURSOR_SHIFT - 1)) & 1 == 1;
    // Clamp the master's number: masters may have left the cluster since the cursor was issued.
    let position = ClusterScanCursor {
        master_number: master_number.min(masters),
        map_fingerprint,
        is_rescan,
        master_count: masters,
    };
    let master = map.masters.get(usize::try_from(position.master_number).ok()?.checked_sub(1)?)?;
    let node_cursor = (cursor >> NODE_CURSOR_SHIFT).to_string();
    let mut argv = argv.to_vec();
    argv[1] = node_cursor.as_bytes();
    Some((master.first_slot, command_bytes(&argv), position))
}

/// How a `SCAN` reply starts when its cursor is 0, which means that the master is fully scanned.
const SCAN_DONE_PREFIX: &[u8] = b"*2\r\n$1\r\n0\r\n";

impl ClusterScanCursor {
    /// Whether `reply` completes the first scan of the last master.
    pub(super) fn is_last_initial_reply(self, reply: &[u8]) -> bool {
        !self.is_rescan && self.master_number == self.master_count && reply.starts_with(SCAN_DONE_PREFIX)
    }

    /// Builds the client's reply once every master has been scanned. If slots may have moved, its cursor starts a rescan. `map` must be
    /// fresh.
    pub(super) fn finish_or_rescan(self, reply: Vec<u8>, map: &SlotMap, is_resharding: bool) -> Vec<u8> {
        let has_changed = is_resharding || map.fingerprint != self.map_fingerprint;
        let second_pass = ClusterScanCursor { master_number: 0, is_rescan: true, ..self };
        if has_changed { second_pass.rewrite_cursor(reply) } else { reply }
    }

    /// Replaces the cursor in a master's reply with the cluster-wide cursor.
    pub(super) fn rewrite_cursor(self, reply: Vec<u8>) -> Vec<u8> {
        const HEAD: &[u8] = b"*2\r\n$";
        let Some(rest) = reply.strip_prefix(HEAD) else { return reply };
        let mut lines = rest.splitn(3, |byte| *byte == b'\n');
        let (Some(cursor), Some(keys)) = (lines.nth(1), lines.next()) else { return reply };
        let Some(node_cursor) = parse_number::<u64>(cursor.trim_ascii_end()) else { return reply };
        let master_number = if node_cursor == 0 { self.master_number + 1 } else { self.master_number };
        let second = u64::from(self.is_rescan) << (NODE_CURSOR_SHIFT - 1);
        let next = master_number
            | u64::from(self.map_fingerprint) << CURSOR_MASTER_BITS
            | second
            | node_cursor << NODE_CURSOR_SHIFT;
        let next = if master_number > self.master_count { 0 } else { next };
        let mut out = b"*2\r\n".to_vec();
        frame::bulk(next.to_string(), &mut out);
        out.extend_from_slice(keys);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::super::map::ClusterView;
    use super::*;
    use lockgate_config::url::Address;
    use lockgate_resp::protocol::args::args;
    use lockgate_resp::protocol::frame::decode;

    fn map(text: &str) -> SlotMap {
        SlotMap::from_views(&[ClusterView::parse(
            text,
            &Address::Tcp { host: "h".into(), port: 1 },
            Default::default(),
        )])
    }

    fn reply(cursor: &str, key: &str) -> Vec<u8> {
        let mut out = b"*2\r\n".to_vec();
        frame::bulk(cursor, &mut out);
        frame::write_array_header(1, &mut out);
        frame::bulk(key, &mut out);
        out
    }

    /// Returns the target slot, the cursor sent to its master, and the client's next cursor if the master replies with `node_cursor`.
    fn scan_once(map: &SlotMap, cursor: &str, node_cursor: &str) -> (u16, String, String) {
        let argv: [&[u8]; 4] = [b"SCAN", cursor.as_bytes(), b"COUNT", b"5"];
        let (slot, request, position) = next_scan_request(&argv, map).expect("a valid cursor");
        let sent = String::from_utf8(args(&request).nth(1).unwrap().to_vec()).unwrap();
        let merged = position.rewrite_cursor(reply(node_cursor, "k\r\n"));
        let merged = decode(&merged).expect("a frame");
        assert_eq!(merged.as_array().unwrap()[1].as_array().unwrap()[0].as_bytes(), Some(&b"k\r\n"[..]));
        (slot.index() as u16, sent, merged.as_array().unwrap()[0].as_str().unwrap().to_owned())
    }

    #[test]
    fn a_scan_goes_through_one_master_after_the_other() {
        let map = map("a h:1@1 m,master - 0 0 1 up 0-9\nb h:2@1 master - 0 0 2 up 10-16383\n");
        let (slot, sent, next) = scan_once(&map, "0", "7");
        assert_eq!((slot, &*sent), (0, "0"));
        let (slot, sent, next) = scan_once(&map, &next, "0");
        assert_eq!((slot, &*sent), (0, "7"));
        let (slot, sent, next) = scan_once(&map, &next, "4294967296");
        assert_eq!((slot, &*sent), (10, "0"));
        assert!(next.parse::<u64>().unwrap() < 1 << 53);
        let (slot, sent, next) = scan_once(&map, &next, "0");
        assert_eq!((slot, &*sent, &*next), (10, "4294967296", "0"));
        assert!(next_scan_request(&[b"SCAN", b"x"], &map).is_none() && next_scan_request(&[b"SCAN"], &map).is_none());
    }

    #[test]
    fn a_second_pass_follows_if_slots_have_moved() {
        let before = map("a h:1@1 master - 0 0 1 up 0-9\nb h:2@1 master - 0 0 2 up 10-16383\n");
        let after = map("a h:1@1 master - 0 0 1 up 0-10\nb h:2@1 master - 0 0 2 up 11-16383\n");
        let position = |cursor: &str| match next_scan_request(&[b"SCAN", cursor.as_bytes()], &after) {
            Some((_, _, position)) => position,
            other => panic!("{other:?}"),
        };
        let last = position(&scan_once(&before, "0", "0").2);
        let end = reply("0", "k");
        assert!(last.is_last_initial_reply(&end));
        assert_eq!(last.finish_or_rescan(end.clone(), &before, false), end);
        assert_ne!(last.finish_or_rescan(end.clone(), &before, true), end);
        let again = last.finish_or_rescan(end.clone(), &after, false);
        let (slot, sent, next) =
            scan_once(&after, decode(&again).unwrap().as_array().unwrap()[0].as_str().unwrap(), "0");
        assert_eq!((slot, &*sent), (0, "0"));
        assert!(!position(&next).is_last_initial_reply(&end), "there is no third pass");
    }
}
