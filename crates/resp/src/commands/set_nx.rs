//! Parses the forms of `SET` that can take a lock, exactly as Redis does. Invalid commands and all other forms are forwarded to the
//! upstream unchanged.
//!
//! ```text
//! SET   key value NX [EX s | PX ms | EXAT unix-s | PXAT unix-ms]    (options in any order and any case)
//! SET   key value [GET] [EX s | PX ms | EXAT unix-s | PXAT unix-ms | KEEPTTL]    (under `set_acquires`)
//! SETNX key value
//! ```

use crate::protocol::frame;
use crate::protocol::number::{MAX_SAFE_INTEGER, parse_safe_integer};
use lockgate_core::domain::{Resp, SetNxExpiry};

/// A value that a lock script returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum LockScriptReply {
    Ok,
    Nil,
    Integer(i64),
}

impl LockScriptReply {
    #[inline]
    pub fn encode(self, resp: Resp, out: &mut Vec<u8>) {
        match self {
            LockScriptReply::Ok => out.extend_from_slice(b"+OK\r\n"),
            LockScriptReply::Nil => frame::write_null(resp, out),
            LockScriptReply::Integer(number) => frame::write_integer(number, out),
        }
    }
}

/// The replies of a lock script for each outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub struct LockScriptReplies {
    /// The reply when the lock was acquired.
    pub granted: LockScriptReply,
    /// The reply when another owner holds the lock.
    pub refused: LockScriptReply,
}

/// Which command the client used to set a key only if it is absent. Each of these commands has its own reply format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SetNxSyntax {
    /// `SET … NX`, which replies `+OK` or nil.
    Set,
    /// `SETNX`, which replies `:1` or `:0`.
    SetNx,
    /// A lock library's script that is equivalent to `SET … NX`, with its replies.
    Script(LockScriptReplies),
    /// A `SET` without `NX` on a key of a rule with `set_acquires`.
    PlainSet { returns_previous: bool, keeps_ttl: bool },
}

impl SetNxSyntax {
    /// The reply that this command gives when it did (`is_set`) or did not set the key.
    #[inline]
    pub fn reply_for_outcome(self, is_set: bool) -> LockScriptReply {
        match self {
            SetNxSyntax::Set | SetNxSyntax::PlainSet { .. } if is_set => LockScriptReply::Ok,
            SetNxSyntax::Set | SetNxSyntax::PlainSet { .. } => LockScriptReply::Nil,
            SetNxSyntax::SetNx => LockScriptReply::Integer(is_set.into()),
            SetNxSyntax::Script(replies) if is_set => replies.granted,
            SetNxSyntax::Script(replies) => replies.refused,
        }
    }
}

/// A parsed `SET … NX`, `SETNX` or equivalent script call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SetNxArgs<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub lease: SetNxExpiry,
    pub syntax: SetNxSyntax,
}

impl<'a> SetNxArgs<'a> {
    /// Parses the arguments of `SET`, excluding the name. Returns `None` unless this is a `SET … NX` that Redis would accept.
    #[inline]
    pub fn parse_set(args: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        Self::parse(args, true)
    }

    /// Like [`Self::parse_set`], and also accepts a `SET` without a condition.
    pub fn parse_any_set(args: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        Self::parse(args, false)
    }

    fn parse(mut args: impl Iterator<Item = &'a [u8]>, needs_nx: bool) -> Option<Self> {
        let key = args.next()?;
        let value = args.next()?;
        let mut has_nx = false;
        let mut returns_previous = false;
        let mut keeps_ttl = false;
        let mut expiry: Option<(ExpiryOption, &[u8])> = None;
        while let Some(arg) = args.next() {
            let arg = truncate_at_nul(arg);
            if arg.eq_ignore_ascii_case(b"nx") {
                has_nx = true;
                continue;
            }
            let Some(option) = ExpiryOption::from_name(arg) else {
                match () {
                    () if arg.eq_ignore_ascii_case(b"get") => returns_previous = true,
                    () if arg.eq_ignore_ascii_case(b"keepttl") => keeps_ttl = true,
                    () => return None,
                }
                continue;
            };
            if expiry.is_some_and(|(other, _)| other != option) {
                return None;
            }
            // As in Redis, the last value of a repeated option wins, and earlier values are not validated.
            expiry = Some((option, args.next()?));
        }
        let is_refused =
            if has_nx { returns_previous || keeps_ttl } else { needs_nx || (keeps_ttl && expiry.is_some()) };
        if is_refused {
            return None;
        }
        let syntax = if has_nx { SetNxSyntax::Set } else { SetNxSyntax::PlainSet { returns_previous, keeps_ttl } };
        let lease = match expiry {
            None => SetNxExpiry::Never,
            Some((option, time)) => option.to_expiry(time)?,
        };
        Some(SetNxArgs { key, value, lease, syntax })
    }

    /// Parses the arguments of `SETNX`, excluding the name. Returns `None` unless there are exactly two.
    pub fn parse_setnx(mut args: impl Iterator<Item = &'a [u8]>) -> Option<Self> {
        let key = args.next()?;
        let value = args.next()?;
        args.next().is_none().then_some(SetNxArgs { key, value, lease: SetNxExpiry::Never, syntax: SetNxSyntax::SetNx })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ExpiryOption {
    Ex,
    Px,
    ExAt,
    PxAt,
}

impl ExpiryOption {
    #[inline]
    fn from_name(arg: &[u8]) -> Option<Self> {
        let is = |name: &[u8]| arg.eq_ignore_ascii_case(name);
        match arg.len() {
            2 if is(b"px") => Some(ExpiryOption::Px),
            2 if is(b"ex") => Some(ExpiryOption::Ex),
            4 if is(b"pxat") => Some(ExpiryOption::PxAt),
            4 if is(b"exat") => Some(ExpiryOption::ExAt),
            _ => None,
        }
    }

    /// Converts the option's value to an expiry. Returns `None` if Redis would reject it or Lua cannot represent it exactly.
    #[inline]
    fn to_expiry(self, time: &[u8]) -> Option<SetNxExpiry> {
        let time = parse_safe_integer(time, 1)?;
        let ms = match self {
            ExpiryOption::Px | ExpiryOption::PxAt => time,
            ExpiryOption::Ex | ExpiryOption::ExAt => time.checked_mul(1000)?,
        };
        (ms <= MAX_SAFE_INTEGER).then_some(match self {
            ExpiryOption::Px | ExpiryOption::Ex => SetNxExpiry::AfterMs(ms),
            ExpiryOption::PxAt | ExpiryOption::ExAt => SetNxExpiry::AtUnixMs(ms),
        })
    }
}

/// Truncates an option name at its first NUL, because Redis compares option names as C strings.
#[inline]
fn truncate_at_nul(arg: &[u8]) -> &[u8] {
    // The longest known option has 4 bytes, so only the first 5 need to be searched.
    match arg.iter().take(5).position(|&byte| byte == 0) {
        Some(end) => &arg[..end],
        None => arg,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(line: &str) -> Option<SetNxArgs<'_>> {
        SetNxArgs::parse_set(line.split(' ').map(str::as_bytes))
    }

    fn lease(line: &str) -> Option<SetNxExpiry> {
        set(line).map(|call| call.lease)
    }

    #[test]
    fn options_come_in_any_order_and_any_case() {
        let plain = SetNxArgs { key: b"k", value: b"v", lease: SetNxExpiry::Never, syntax: SetNxSyntax::Set };
        assert_eq!(set("k v NX"), Some(plain));
        assert_eq!(set("k v nx NX"), Some(plain), "Redis accepts a repeated NX");
        for line in ["k v NX PX 1500", "k v px 1500 nx", "k v Px 1500 Nx", "k v PX 1 NX PX 1500", "k v PX x PX 1500 NX"]
        {
            assert_eq!(lease(line), Some(SetNxExpiry::AfterMs(1500)), "{line}");
        }
        assert_eq!(lease("k v ex 2 nx"), Some(SetNxExpiry::AfterMs(2000)));
        assert_eq!(lease("k v nx pxat 1763740000123"), Some(SetNxExpiry::AtUnixMs(1_763_740_000_123)));
        assert_eq!(lease("k v exAT 1763740000 NX"), Some(SetNxExpiry::AtUnixMs(1_763_740_000_000)));
        assert_eq!(lease("nx nx nx"), Some(SetNxExpiry::Never), "a key and a value may be named nx");
    }

    #[test]
    fn any_other_set_is_left_to_the_upstream() {
        for line in [
            "k v",
            "k",
            "k v XX",
            "k v NX XX",
            "k v NX GET",
            "k v NX KEEPTTL",
            "k v NX IFEQ v",
            "k v NX PERSIST",
            "k v N",
            "k v NXX",
            "k v PX 1500",
            "k v EX 2",
            "k v NX PX",
            "k v PX NX",
            "k v NX PX 1 EX 1",
            "k v NX PX 1 PXAT 1",
            "k v NX EXAT 1 EX 1",
            "k v NX ",
            "k nx v",
        ] {
            assert_eq!(set(line), None, "{line}");
        }
        for time in
            ["0", "-1", "+1", "01", "1.5", "", "x", "9223372036854775807", "9223372036854775808", "9007199254740992"]
        {
            assert_eq!(lease(&format!("k v NX PX {time}")), None, "PX {time}");
            assert_eq!(lease(&format!("k v NX PXAT {time}")), None, "PXAT {time}");
        }
        assert_eq!(lease("k v NX PX 9007199254740991"), Some(SetNxExpiry::AfterMs((1 << 53) - 1)));
        assert_eq!(lease("k v NX EX 9007199254740"), Some(SetNxExpiry::AfterMs(9_007_199_254_740_000)));
        for seconds in ["9007199254741", "9223372036854775", "9223372036854775807"] {
            assert_eq!(lease(&format!("k v NX EX {seconds}")), None, "EX {seconds}");
        }
    }

    #[test]
    fn an_option_name_ends_at_a_nul_as_in_redis() {
        let args: [&[u8]; 5] = [b"k\0", b"v\0", b"NX\0zz", b"PX\0", b"5"];
        let call = SetNxArgs::parse_set(args.into_iter()).unwrap();
        assert_eq!((call.key, call.value, call.lease), (&b"k\0"[..], &b"v\0"[..], SetNxExpiry::AfterMs(5)));
        assert_eq!(SetNxArgs::parse_set([&b"k"[..], b"v", b"\0NX"].into_iter()), None);
    }

    #[test]
    fn setnx_takes_a_key_and_a_value() {
        let setnx = |line: &'static str| SetNxArgs::parse_setnx(line.split(' ').map(str::as_bytes));
        let call = SetNxArgs { key: b"k", value: b"v", lease: SetNxExpiry::Never, syntax: SetNxSyntax::SetNx };
        assert_eq!(setnx("k v"), Some(call));
        assert_eq!(setnx("k"), None);
        assert_eq!(setnx("k v NX"), None);
    }
}
