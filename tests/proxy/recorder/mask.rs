//! Masks exactly what may differ between two runs of the same conversation.

/// Which parts of a frame are masked.
#[derive(Clone, Copy, Debug)]
pub enum Mask {
    /// Only the parts that differ in every run. See [`always`].
    Always,
    /// All numbers.
    Digits,
    /// All numbers, and the `CLIENT LIST` fields that do not describe the client's identity or state.
    ClientFields,
}

/// The `CLIENT LIST` fields that all server versions have, and that describe the client rather than its buffers.
const CLIENT_FIELDS: [&str; 12] =
    ["id", "addr", "laddr", "name", "flags", "db", "sub", "psub", "ssub", "multi", "user", "resp"];

impl Mask {
    pub fn apply(self, frame: &[u8]) -> Vec<u8> {
        match self {
            Self::Always => always(frame),
            Self::Digits => digits(frame),
            Self::ClientFields => client_fields(&digits(frame)),
        }
    }
}

fn client_fields(frame: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(frame);
    let lines = text.split('\n').map(|line| {
        let kept = line.split(' ').filter(|arg| {
            // In a verbatim string, the first field directly follows the format prefix.
            let arg = arg.strip_prefix("txt:").unwrap_or(arg);
            arg.split_once('=').is_none_or(|(name, _)| name.len() < 2 || CLIENT_FIELDS.contains(&name))
        });
        kept.collect::<Vec<_>>().join(" ")
    });
    lines.collect::<Vec<_>>().join("\n").into_bytes()
}

/// Masks what differs in every run: the client ID in `HELLO`, and the time and address in `MONITOR` lines.
pub fn always(frame: &[u8]) -> Vec<u8> {
    if let Some(masked) = monitor_line(frame) {
        return masked;
    }
    let head = b"$2\r\nid\r\n:";
    match frame.windows(head.len()).position(|part| part == head) {
        Some(at) if frame.starts_with(b"%") || frame.starts_with(b"*") => {
            let mut out = frame[..at + head.len()].to_vec();
            let rest = &frame[at + head.len()..];
            let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
            out.push(b'#');
            out.extend_from_slice(&rest[digits..]);
            out
        }
        _ => frame.to_vec(),
    }
}

/// Masks every number, for replies that consist of IDs, addresses, times and sizes.
pub fn digits(frame: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(frame.len());
    for &byte in frame {
        if !byte.is_ascii_digit() {
            out.push(byte);
        } else if out.last() != Some(&b'#') {
            out.push(b'#');
        }
    }
    out
}

/// Returns true if `rest` contains only `MONITOR` lines for Lockgate's periodic `PING` and `TIME`, which appear when a conversation runs
/// slowly.
pub fn has_only_heartbeats(rest: &[u8]) -> bool {
    let is_one = |line: &[u8]| {
        monitor_line(line).is_some_and(|line| line.ends_with(b"] \"PING\"") || line.ends_with(b"] \"TIME\""))
    };
    let text = rest.strip_suffix(b"\r\n").unwrap_or(rest);
    rest.is_empty() || text.split(|byte| *byte == b'\n').all(|line| is_one(line.strip_suffix(b"\r").unwrap_or(line)))
}

/// Removes the time and address from a line such as `+1339518083.107412 [0 127.0.0.1:60866] "GET" "k"`.
fn monitor_line(frame: &[u8]) -> Option<Vec<u8>> {
    let text = frame.strip_prefix(b"+")?;
    let space = text.iter().position(|&byte| byte == b' ')?;
    let time = &text[..space];
    if !time.contains(&b'.') || !time.iter().all(|byte| byte.is_ascii_digit() || *byte == b'.') {
        return None;
    }
    let rest = text[space + 1..].strip_prefix(b"[")?;
    let end = rest.iter().position(|&byte| byte == b']')?;
    let db = rest[..end].split(|&byte| byte == b' ').next()?;
    let origin: &[u8] = if rest[..end].ends_with(b"lua") { b"lua" } else { b"#" };
    Some([b"+# [", db, b" ", origin, &rest[end..]].concat())
}
