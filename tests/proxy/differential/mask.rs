//! Masks exactly what may differ between the two runs of a conversation. Client IDs become connection labels, so that a wrong ID is still a
//! difference. `CLIENT LIST` loses addresses, times and sizes, and `MONITOR` output keeps only data commands.

use std::borrow::Cow;
use std::collections::HashMap;

use lockgate_testkit::command;

use super::vocabulary::CHANNELS;

/// Client IDs start above this, so that no count is mistaken for an ID.
pub const SMALLEST_ID: i64 = 300;

/// Maps client IDs to connection labels.
pub struct Ids {
    labels: HashMap<i64, String>,
    /// Whether the order of `CLIENT LIST` is unpredictable. The server's cron rotates the list by five clients per run, which keeps the
    /// order only if there are at most five.
    is_list_rotated: bool,
}

impl Ids {
    pub fn new(is_list_rotated: bool) -> Self {
        Self { is_list_rotated, labels: HashMap::new() }
    }

    pub fn insert(&mut self, id: i64, label: String) {
        self.labels.insert(id, label);
    }

    fn label(&self, id: i64) -> Option<&String> {
        self.labels.get(&id)
    }

    pub fn id(&self, label: &str) -> Option<i64> {
        self.labels.iter().find(|(_, known)| *known == label).map(|(id, _)| *id)
    }
}

/// The `CLIENT LIST` fields that describe the client rather than its buffers and sockets.
const CLIENT_FIELDS: [&str; 15] = [
    "watch", "id", "name", "flags", "db", "sub", "psub", "ssub", "multi", "user", "redir", "resp", "lib-name",
    "lib-ver", "capa",
];

/// Data commands that reach the server in the same order on both sides.
const MONITORED: [&str; 12] =
    ["get", "set", "incr", "append", "del", "lpush", "rpush", "lrange", "hset", "strlen", "publish", "echo"];

/// Returns the masked frame, or `None` if the frame is not compared.
pub fn masked(frame: &[u8], ids: &Ids) -> Option<Vec<u8>> {
    match monitor_line(frame) {
        Some(line) => line,
        None => {
            let frame = without_own_keys(frame)?;
            let frame = mask_unordered(&frame);
            let compared = command_listing_offset(&frame).unwrap_or(frame.len());
            // A `BCAST` client is also told of writes to the companion keys, which `rewritten` leaves out.
            Some(rewritten(&frame[..compared], ids)).filter(|frame| !frame.ends_with(b"invalidate\r\n*0\r\n"))
        }
    }
}

/// Removes Lockgate's keys from an invalidation that is redirected to a RESP2 subscriber. Returns `None` if it has no others.
fn without_own_keys(frame: &[u8]) -> Option<Cow<'_, [u8]>> {
    const START: &str = "*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n";
    let keys = std::str::from_utf8(frame).ok().and_then(|text| text.strip_prefix(START));
    let Some(keys) = keys.filter(|keys| keys.contains("\r\nlockgate:")) else { return Some(Cow::Borrowed(frame)) };
    let names = keys.split_terminator("\r\n").skip(2).step_by(2);
    let others: Vec<&str> = names.filter(|name| !name.starts_with("lockgate:")).collect();
    (!others.is_empty()).then(|| Cow::Owned([START.as_bytes(), &command(&others)].concat()))
}

/// Returns the offset of a full `COMMAND` listing, which is not compared because it is in hash order and includes the `LOCK.*` commands.
fn command_listing_offset(frame: &[u8]) -> Option<usize> {
    const EACH: &[u8] = b"\r\n*10\r\n";
    let at = frame.windows(EACH.len()).position(|part| part == EACH)?;
    let head = frame[..at].iter().rposition(|byte| *byte == b'*')?;
    let count: usize = std::str::from_utf8(&frame[head + 1..at]).ok()?.parse().ok()?;
    (count > 100).then_some(head)
}

/// Masks differences that only come from a server's internal order. `UNSUBSCRIBE` without arguments replies in hash order, also inside
/// `EXEC`. After a flush, a redirect target gets one invalidation per tracking client, with that client's kind of null, in client list
/// order.
fn mask_unordered(frame: &[u8]) -> Cow<'_, [u8]> {
    if frame == b">2\r\n$10\r\ninvalidate\r\n$-1\r\n" {
        return Cow::Borrowed(b">2\r\n$10\r\ninvalidate\r\n_\r\n");
    }
    let Ok(text) = std::str::from_utf8(frame) else { return Cow::Borrowed(frame) };
    let mut lines: Vec<&str> = text.split("\r\n").collect();
    for at in 0..lines.len() {
        if let ["*3" | ">3", _, "unsubscribe" | "punsubscribe" | "sunsubscribe", length, channel, ..] = &mut lines[at..]
            && *length == format!("${}", channel.len())
        {
            (*length, *channel) = ("$1", "#");
        }
    }
    Cow::Owned(lines.join("\r\n").into_bytes())
}

/// Returns true if the direct reply and the reply through Lockgate are equivalent.
pub fn are_equal(direct: &[u8], through: &[u8]) -> bool {
    // A `LOCK.*` command has one reply on both sides, but the direct server rejects it, so only the part before that error is compared.
    // That part is not empty if the reply follows an incomplete `EXEC` reply.
    direct == through
        || before_unknown_lock_command(direct).is_some_and(|before| through.starts_with(before) && through[0] != b'>')
}

/// Returns the part of the frame before an "unknown command" error for a `LOCK.*` command.
fn before_unknown_lock_command(frame: &[u8]) -> Option<&[u8]> {
    const UNKNOWN: &[u8] = b"-err unknown command 'lock.";
    let at = frame.to_ascii_lowercase().windows(UNKNOWN.len()).position(|part| part == UNKNOWN)?;
    Some(&frame[..at])
}

pub fn is_broken_redirect(frame: &[u8]) -> bool {
    frame.starts_with(b">2\r\n$21\r\ntracking-redir-broken\r\n")
}

/// Returns true for out-of-band frames: pushes, pub/sub messages and `MONITOR` lines.
pub fn is_out_of_band(frame: &[u8]) -> bool {
    let is_message = [&b"*3\r\n$7\r\nmessage\r\n"[..], b"*4\r\n$8\r\npmessage\r\n", b"*3\r\n$8\r\nsmessage\r\n"];
    frame.starts_with(b">") || frame.starts_with(b"+monitor") || is_message.iter().any(|begin| frame.starts_with(begin))
}

fn rewritten(frame: &[u8], ids: &Ids) -> Vec<u8> {
    let mut out = Vec::with_capacity(frame.len());
    let mut rest = frame;
    while let Some(end) = rest.windows(2).position(|pair| pair == b"\r\n") {
        let line = &rest[..end];
        let after = &rest[end + 2..];
        if let Some((names, behind)) = channels(line, after) {
            out.extend(names);
            rest = behind;
            continue;
        }
        rest = after;
        let number = std::str::from_utf8(&line[1..]).ok().and_then(|text| text.parse::<i64>().ok());
        match (line.first(), number) {
            (Some(b':'), Some(id)) if id >= SMALLEST_ID && ids.label(id).is_some() => {
                let label = ids.label(id).expect("just looked at");
                out.extend_from_slice(format!(":<{label}>\r\n").as_bytes());
            }
            (Some(b'$' | b'=' | b'!'), Some(len)) if len >= 0 => {
                let body = &after[..len as usize];
                rest = &after[len as usize + 2..];
                match clients(body, ids) {
                    None if body.strip_prefix(b"txt:").unwrap_or(body).starts_with(b"# Server\r\n") => {
                        out.extend(b"what INFO says")
                    }
                    Some(lines) => out.extend([&line[..1], lines.as_bytes()].concat()),
                    None => out.extend([line, b"\r\n", body].concat()),
                }
                out.extend_from_slice(b"\r\n");
            }
            (Some(b'-'), _) => out.extend([quoted_ids(line, ids).as_bytes(), b"\r\n"].concat()),
            // A `MONITOR` line can appear between the elements of the monitor's own `EXEC` reply.
            _ if monitor_line(&[line, b"\r\n"].concat()).is_some() => out.extend_from_slice(b"+monitor\r\n"),
            _ => out.extend([line, b"\r\n"].concat()),
        }
    }
    out
}

/// Normalizes an array of channel names by sorting it and removing Lockgate's node channels. Also returns the input that follows it.
fn channels<'a>(head: &[u8], mut rest: &'a [u8]) -> Option<(Vec<u8>, &'a [u8])> {
    let count: usize = std::str::from_utf8(head.strip_prefix(b"*")?).ok()?.parse().ok().filter(|count| *count > 0)?;
    let mut names = Vec::new();
    for _ in 0..count {
        let behind = rest.strip_prefix(b"$")?;
        let end = behind.windows(2).position(|pair| pair == b"\r\n")?;
        let len: usize = std::str::from_utf8(&behind[..end]).ok()?.parse().ok()?;
        let name = std::str::from_utf8(behind.get(end + 2..end + 2 + len)?).ok()?;
        rest = behind.get(end + len + 4..)?;
        let is_own = name.starts_with("lockgate:");
        if !is_own && !CHANNELS.contains(&name) && !matches!(name, "__redis__:invalidate" | "extra") {
            return None;
        }
        names.extend((!is_own).then(|| name.to_owned()));
    }
    names.sort();
    let shown: String = names.iter().map(|name| format!("{name}\r\n")).collect();
    Some((format!("*{}\r\n{shown}", names.len()).into_bytes(), rest))
}

/// Masks the client IDs, addresses and bulk lengths that an error message quotes.
fn quoted_ids(line: &[u8], ids: &Ids) -> String {
    let text = String::from_utf8_lossy(line).into_owned();
    let shown = |arg: &str| match arg.parse().ok().and_then(|id: i64| ids.label(id)) {
        Some(label) => format!("<{label}>"),
        None if arg.starts_with("127.0.0.1:") => "<address>".to_owned(),
        None if matches!(arg.as_bytes(), [b'$', b'1'..=b'9']) => "<length>".to_owned(),
        None => arg.to_owned(),
    };
    text.split('\'').map(shown).collect::<Vec<_>>().join("'")
}

/// Normalizes a `CLIENT LIST` or `CLIENT INFO` reply, keeping only the conversation's own connections.
fn clients(body: &[u8], ids: &Ids) -> Option<String> {
    let text = std::str::from_utf8(body).ok()?;
    let text = text.strip_prefix("txt:").unwrap_or(text);
    if !text.starts_with("id=") || !text.contains(" addr=") {
        return None;
    }
    let mut listed: Vec<(i64, String)> =
        text.lines().filter_map(|line| Some((id_of(line)?, client(line, ids)?))).collect();
    if ids.is_list_rotated {
        listed.sort();
    }
    let lines: Vec<String> = listed.into_iter().map(|(_, line)| line).collect();
    Some(format!("clients\n{}", lines.join("\n")))
}

fn id_of(line: &str) -> Option<i64> {
    super::connection::field(line, "id")?.parse().ok()
}

fn client(line: &str, ids: &Ids) -> Option<String> {
    let label = |number: &str| number.parse().ok().and_then(|id: i64| ids.label(id)).cloned();
    let id = super::connection::field(line, "id")?;
    let is_queueing = super::connection::field(line, "flags").is_some_and(|flags| flags.contains('x'));
    let fields = line.split(' ').filter_map(|arg| {
        let (name, value) = arg.split_once('=')?;
        let shown = match name {
            "id" => return label(id),
            // After a `WATCH`, Valkey reports `multi=0` even outside a transaction.
            "multi" if !is_queueing => "-1".to_owned(),
            "redir" => label(value).unwrap_or_else(|| value.to_owned()),
            // The `u` (unblocked) flag stays set until the server next processes the client.
            "flags" => Some(value.replace('u', "")).filter(|flags| !flags.is_empty()).unwrap_or_else(|| "N".to_owned()),
            _ => value.to_owned(),
        };
        CLIENT_FIELDS.contains(&name).then(|| format!("{name}={shown}"))
    });
    label(id).map(|_| fields.collect::<Vec<_>>().join(" "))
}

/// Removes the time and address from a line such as `+1339518083.107412 [0 127.0.0.1:60866] "GET" "k"`. Returns `Some(None)` for a line
/// that is not compared.
fn monitor_line(frame: &[u8]) -> Option<Option<Vec<u8>>> {
    let text = std::str::from_utf8(frame.strip_prefix(b"+")?).ok()?;
    let (time, rest) = text.split_once(" [")?;
    if !time.contains('.') || !time.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return None;
    }
    let (origin, command) = rest.split_once("] ")?;
    let db = origin.split(' ').next()?;
    let name = command.split('"').nth(1).unwrap_or_default().to_ascii_lowercase();
    let is_lock_key = ["\"lock:", ":lock\"", "\"lockgate:"].iter().any(|part| command.contains(part));
    let is_kept = MONITORED.contains(&name.as_str()) && !is_lock_key && !origin.ends_with("lua");
    Some(is_kept.then(|| format!("+monitor [{db}] {command}").into_bytes()))
}
