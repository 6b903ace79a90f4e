//! Parses one line of `MONITOR` output.

use lockgate_resp::protocol::inline;

/// One line of `MONITOR` output: a command that a client or a Lua script ran.
#[derive(Debug, PartialEq)]
pub struct MonitorLine {
    /// Unix time in µs.
    pub timestamp_us: u64,
    pub db: u32,
    pub is_from_script: bool,
    /// The address of the client.
    pub source: String,
    /// The command name in upper case, followed by its arguments. `SETEX` and `PSETEX` are given as `SET`.
    pub args: Vec<Vec<u8>>,
}

impl MonitorLine {
    /// Reads `1700000000.123456 [0 127.0.0.1:5000] "SET" "k" "v"`; `None` for anything else.
    pub fn parse(text: &[u8]) -> Option<MonitorLine> {
        let space = memchr::memchr(b' ', text)?;
        let timestamp_us = parse_timestamp_us(&text[..space])?;
        let rest = text.get(space + 1..)?.strip_prefix(b"[")?;
        // Searching for `]` alone would stop inside an IPv6 address.
        let end = memchr::memmem::find(rest, b"] \"")?;
        let mut head = std::str::from_utf8(&rest[..end]).ok()?.splitn(2, ' ');
        let db = head.next()?.parse().ok()?;
        let source = head.next()?;
        let mut args = inline::split_inline_command(&rest[end + 1..]).ok()?;
        args.first_mut()?.make_ascii_uppercase();
        if let [name, _, lease, value] = &mut args[..]
            && let Some(unit) = name.strip_suffix(b"SETEX").map(|unit| if unit == b"P" { b"PX" } else { b"EX" })
        {
            std::mem::swap(lease, value);
            *name = b"SET".to_vec();
            args.insert(3, unit.to_vec());
        }
        Some(MonitorLine { timestamp_us, db, is_from_script: source == "lua", source: source.to_owned(), args })
    }

    /// The arguments after the keys, if the command calls a script or a function.
    pub fn script_arguments(&self) -> &[Vec<u8>] {
        let [name, _, key_count, rest @ ..] = &self.args[..] else { return &[] };
        let key_count = str::from_utf8(key_count).ok().and_then(|count| count.parse().ok());
        let is_script = matches!(&name[..], b"EVAL" | b"EVALSHA" | b"FCALL");
        key_count.filter(|_| is_script).and_then(|count: usize| rest.get(count..)).unwrap_or_default()
    }
}

fn parse_timestamp_us(text: &[u8]) -> Option<u64> {
    let (secs, micros) = std::str::from_utf8(text).ok()?.split_once('.')?;
    let micros = format!("{micros:0<6}");
    secs.parse::<u64>().ok()?.checked_mul(1_000_000)?.checked_add(micros.get(..6)?.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_monitor_line_is_parsed_with_its_escapes() {
        let line = MonitorLine::parse(br#"1700000000.12 [3 127.0.0.1:5000] "set" "k \"q\"" "\x00\xff\n" "NX""#);
        let args = [&b"SET"[..], b"k \"q\"", b"\0\xff\n", b"NX"].map(<[u8]>::to_vec).to_vec();
        let timestamp_us = 1_700_000_000_120_000;
        let source = "127.0.0.1:5000".to_owned();
        assert_eq!(line, Some(MonitorLine { timestamp_us, db: 3, is_from_script: false, source, args }));
        let script = MonitorLine::parse(br#"1.000001 [0 lua] "GET" "k""#).expect("a line");
        assert!(script.is_from_script && script.timestamp_us == 1_000_001);
        assert!(MonitorLine::parse(br#"1.5 [0 [::1]:5000] "GET" "k""#).is_some(), "an IPv6 client");
        for malformed in ["OK", "1.5 [0 lua]", "1.5 [x y] \"GET\"", "1.5 [0 a] \"GET", "1.5 [0 a] GET"] {
            assert_eq!(MonitorLine::parse(malformed.as_bytes()), None, "{malformed}");
        }
    }
}
