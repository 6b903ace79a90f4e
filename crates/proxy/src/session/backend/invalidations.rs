//! Keeps the counter and the roster out of a client's invalidations. Both change with every write to a lock, which a client that tracks all
//! keys would not see on Redis alone.

use lockgate_resp::protocol::args::{args, encode_command};

const PUSH_START: &[u8] = b">2\r\n$10\r\ninvalidate\r\n";
/// A longer push is forwarded as it arrives.
const BUFFERED_BYTES_MAX: usize = 64 << 10;

/// Whether a frame that begins with `start` and `next` can be an invalidation that is to be buffered.
pub fn may_be_short_invalidation(start: &[u8], next: &[u8]) -> bool {
    start.len() + next.len() <= BUFFERED_BYTES_MAX
        && start.iter().chain(next).zip(PUSH_START).all(|(one, other)| one == other)
}

/// Leaves the complete `push` empty if it has no other keys.
pub fn remove_bookkeeping_keys(push: &mut Vec<u8>) {
    let is_bookkeeping = |key: &[u8]| matches!(key, b"lockgate:fence" | b"lockgate:nodes");
    let Some(keys) =
        push.strip_prefix(PUSH_START).filter(|keys| keys.starts_with(b"*") && args(keys).any(is_bookkeeping))
    else {
        return;
    };
    let kept: Vec<&[u8]> = args(keys).filter(|key| !is_bookkeeping(key)).collect();
    let mut filtered = Vec::new();
    if !kept.is_empty() {
        filtered.extend_from_slice(PUSH_START);
        encode_command(&kept, &mut filtered);
    }
    *push = filtered;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_counter_and_the_roster_are_removed() {
        for (keys, expected) in [
            ("*2\r\n$1\r\na\r\n$14\r\nlockgate:fence\r\n", Some("*1\r\n$1\r\na\r\n")),
            ("*1\r\n$14\r\nlockgate:nodes\r\n", None),
            ("*1\r\n$1\r\na\r\n", Some("*1\r\n$1\r\na\r\n")),
            ("*-1\r\n", Some("*-1\r\n")),
            ("_\r\n", Some("_\r\n")),
        ] {
            let mut push = [PUSH_START, keys.as_bytes()].concat();
            assert!(may_be_short_invalidation(&push[..3], &push[3..]));
            remove_bookkeeping_keys(&mut push);
            assert_eq!(push, expected.map_or(Vec::new(), |keys| [PUSH_START, keys.as_bytes()].concat()));
        }
    }
}
