//! Recognizes, from its first bytes, a `pmessage` on one of Lockgate's channels whose pattern does not begin with `lockgate:`. No client gets
//! these: a pattern such as `*` is meant for the application's channels, and says nothing of what its user may read. No I/O.

use lockgate_resp::protocol::request::RESERVED_PREFIX;

const START: &[u8] = b"4\r\n$8\r\npmessage\r\n$";

/// Whether the frame that starts with `earlier` and `latest` is such a message. `None` until enough of it has arrived.
pub fn is_unrequested_message(earlier: &[u8], latest: &[u8]) -> Option<bool> {
    let mut bytes = earlier.iter().chain(latest).copied();
    if !matches!(bytes.next()?, b'*' | b'>') || !continues_with(&mut bytes, START)? {
        return Some(false);
    }
    let pattern_len = read_length(&mut bytes)?;
    if pattern_len >= RESERVED_PREFIX.len() && continues_with(&mut bytes.clone(), RESERVED_PREFIX)? {
        return Some(false);
    }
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
    fn the_starts_of_the_pattern_and_the_channel_decide_as_soon_as_they_have_arrived() {
        // The last text is the end of what has to arrive.
        for (pattern, channel, is_unrequested, deciding) in [
            ("*", "lockgate:events", true, "lockgate:"),
            ("", "lockgate:events", true, "lockgate:"),
            ("lockgate*", "lockgate:events", true, "lockgate:"),
            ("?ockgate:*", "lockgate:events", true, "lockgate:"),
            ("*", "chat", false, "c"),
            ("lockgate:*", "lockgate:events", false, "lockgate:"),
        ] {
            let pattern_len = pattern.len();
            let channel_len = channel.len();
            let frame = format!(
                ">4\r\n$8\r\npmessage\r\n${pattern_len}\r\n{pattern}\r\n${channel_len}\r\n{channel}\r\n$1\r\nx\r\n"
            );
            let needed = frame.find(deciding).unwrap() + deciding.len();
            for len in 0..=frame.len() {
                let (earlier, latest) = frame.as_bytes()[..len].split_at(len / 2);
                let expected = (len >= needed).then_some(is_unrequested);
                assert_eq!(is_unrequested_message(earlier, latest), expected, "{pattern} {len}");
            }
        }
        assert_eq!(is_unrequested_message(b"", b"*3\r\n$7\r\nmessage"), Some(false));
    }
}
