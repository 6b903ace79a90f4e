//! Keeps Lockgate's writes out of a client's invalidations, where the client would not see them on Redis alone: those to the counter and the
//! roster, and those that Lockgate makes for a client with `NOLOOP`.

use lockgate_core::domain::FastMap;
use lockgate_resp::protocol::args::{args, encode_command};

const PUSH_START: &[u8] = b">2\r\n$10\r\ninvalidate\r\n";
/// A longer push is forwarded as it arrives.
const BUFFERED_BYTES_MAX: usize = 64 << 10;

/// Whether a frame that begins with `start` and `next` can be an invalidation that is to be buffered.
pub fn may_be_short_invalidation(start: &[u8], next: &[u8]) -> bool {
    start.len() + next.len() <= BUFFERED_BYTES_MAX
        && start.iter().chain(next).zip(PUSH_START).all(|(one, other)| one == other)
}

#[derive(Default)]
pub struct InvalidationFilter {
    /// The keys that Lockgate may be writing for the client on another link, and whether their invalidation has been removed.
    own_keys: FastMap<Box<[u8]>, bool>,
}

impl InvalidationFilter {
    /// Removes the next invalidation of `key`.
    pub fn hide_next(&mut self, key: &[u8]) {
        self.own_keys.entry(key.into()).or_default();
    }

    #[inline]
    pub fn is_hiding(&self) -> bool {
        !self.own_keys.is_empty()
    }

    /// Returns the invalidations that were removed although another client had caused them.
    pub fn stop_hiding(&mut self, was_written: impl Fn(&[u8]) -> bool) -> Vec<u8> {
        let mut pushes = Vec::new();
        for (key, was_removed) in std::mem::take(&mut self.own_keys) {
            if was_removed && !was_written(&key) {
                write_push(&[&key], &mut pushes);
            }
        }
        pushes
    }

    /// Leaves the complete `push` empty if it has no other keys.
    pub fn apply(&mut self, push: &mut Vec<u8>) {
        let is_hidden = |key: &[u8]| is_bookkeeping(key) || self.own_keys.get(key) == Some(&false);
        let Some(keys) =
            push.strip_prefix(PUSH_START).filter(|keys| keys.starts_with(b"*") && args(keys).any(is_hidden))
        else {
            return;
        };
        let (hidden, kept): (Vec<&[u8]>, Vec<&[u8]>) = args(keys).partition(|key| is_hidden(key));
        for key in hidden {
            self.own_keys.get_mut(key).into_iter().for_each(|was_removed| *was_removed = true);
        }
        let mut filtered = Vec::new();
        if !kept.is_empty() {
            write_push(&kept, &mut filtered);
        }
        *push = filtered;
    }
}

fn is_bookkeeping(key: &[u8]) -> bool {
    matches!(key, b"lockgate:fence" | b"lockgate:nodes")
}

fn write_push(keys: &[&[u8]], out: &mut Vec<u8>) {
    out.extend_from_slice(PUSH_START);
    encode_command(keys, out);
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
            InvalidationFilter::default().apply(&mut push);
            assert_eq!(push, expected.map_or(Vec::new(), |keys| [PUSH_START, keys.as_bytes()].concat()));
        }
    }

    #[test]
    fn an_own_key_is_removed_once_and_sent_later_unless_the_client_has_written_it() {
        let push = |keys: &[&[u8]]| {
            let mut push = Vec::new();
            write_push(keys, &mut push);
            push
        };
        let mut filter = InvalidationFilter::default();
        ["written", "refused", "unchanged"].iter().for_each(|key| filter.hide_next(key.as_bytes()));
        let mut first = push(&[b"written", b"other", b"refused"]);
        let mut second = push(&[b"written"]);
        filter.apply(&mut first);
        filter.apply(&mut second);
        assert_eq!([first, second], [push(&[b"other"]), push(&[b"written"])]);
        assert_eq!(filter.stop_hiding(|key| key == b"written"), push(&[b"refused"]));
        assert!(!filter.is_hiding());
    }
}
