//! Recognizes a `pmessage` on one of Lockgate's channels from its first bytes. No I/O.

use lockgate_resp::protocol::request::RESERVED_PREFIX;

const START: &[u8] = b"4\r\n$8\r\npmessage\r\n$";

/// Whether the frame that starts with `earlier` and `latest` is such a message. `None` until enough of it has arrived.
pub fn is_reserved_pattern_message(earlier: &[u8], latest: &[u8]) -> Option<bool> {
    let mut bytes = earlier.iter().chain(latest).copied();
    if !matches!(bytes.next()?, b'*' | b'>') || !continues_with(&mut bytes, START)? {
        return Some(false);
    }
    let pattern_len = read_length(&mut bytes)?;
    // This skips the pattern, its line end and the `$` of the channel.
    bytes.nth(pattern_len.saturating_add(2))?;
    read_length(&mut bytes)?;
    continues_with(&mut bytes, RESERVED_PREFIX)
}

fn continues_with(bytes: &mut impl Iterator<Item = u8>, expected: &[u8]) -> Option<bool> {
    for byte in expected {
        if bytes.next()? != *byte {
            return Some(false);
        }
    }
    Some(true)
}

fn read_length(bytes: &mut impl Iterator<Item = u8>) -> Option<usize> {
    let mut length = 0_usize;
    loop {
        match bytes.next()? {
            b'\n' => return Some(length),
            digit @ b'0'..=b'9' => length = length.saturating_mul(10).saturating_add(usize::from(digit - b'0')),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_channel_decides_as_soon_as_its_start_has_arrived() {
        for (pattern, channel, is_reserved) in [("*", "lockgate:events", true), ("lockgate:*", "chat", false)] {
            let head = format!(">4\r\n$8\r\npmessage\r\n${}\r\n{pattern}\r\n${}\r\n", pattern.len(), channel.len());
            let frame = format!("{head}{channel}\r\n$1\r\nx\r\n").into_bytes();
            let needed = head.len() + if is_reserved { RESERVED_PREFIX.len() } else { 1 };
            for len in 0..=frame.len() {
                let (earlier, latest) = frame[..len].split_at(len / 2);
                assert_eq!(
                    is_reserved_pattern_message(earlier, latest),
                    (len >= needed).then_some(is_reserved),
                    "{len}"
                );
            }
        }
        assert_eq!(is_reserved_pattern_message(b"", b"*3\r\n$7\r\nmessage"), Some(false));
    }
}
