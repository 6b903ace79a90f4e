//! Parses the arguments of the operator commands `LOCK.LIST`, `LOCK.HISTORY`, `LOCK.PROFILE`, `LOCK.SLOWLOG` and `LOCK.CONFIG`.

use std::sync::Arc;

use super::ArgsError;
use super::values::{parse_count, set_option_once, syntax_error, unknown_subcommand_error};
use crate::protocol::number::parse_unsigned;

/// The arguments of `LOCK.LIST`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LockListArgs {
    /// The upstream `SCAN` cursor; 0 starts a new iteration.
    pub cursor: u64,
    /// Returns only keys that match this glob.
    pub pattern: Option<Arc<[u8]>>,
    /// The approximate number of keys to scan; `None` selects the default.
    pub count: Option<u64>,
    /// Returns only locks of this owner. Not an `OwnerId`, because the value of a `SET NX` lock can contain any byte.
    pub owner: Option<Arc<[u8]>>,
    /// Lists only the locks that the nodes know by name.
    pub skips_scan: bool,
}

impl LockListArgs {
    /// Parses `cursor [MATCH glob] [COUNT n] [OWNER owner] [NOSCAN]`.
    pub(super) fn parse(args: &[&[u8]]) -> Result<Self, ArgsError> {
        let cursor = parse_unsigned(args[0]).ok_or(ArgsError::Cursor)?;
        let mut pattern = None;
        let mut count = None;
        let mut owner = None;
        let mut no_scan = None;
        let mut remaining = args[1..].iter();
        while let Some(keyword) = remaining.next() {
            let mut value = || remaining.next().copied().ok_or_else(|| syntax_error(keyword));
            match keyword.to_ascii_lowercase().as_slice() {
                b"match" => set_option_once(&mut pattern, keyword, Ok(value()?.into()))?,
                b"count" => set_option_once(&mut count, keyword, parse_count(value()?))?,
                b"owner" => set_option_once(&mut owner, keyword, Ok(value()?.into()))?,
                b"noscan" => set_option_once(&mut no_scan, keyword, Ok(()))?,
                _ => return Err(syntax_error(keyword)),
            }
        }
        Ok(LockListArgs { cursor, pattern, count, owner, skips_scan: no_scan.is_some() })
    }
}

/// The arguments of `LOCK.HISTORY`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HistoryArgs {
    pub key: Arc<[u8]>,
    /// `key` is a pattern.
    pub is_glob: bool,
    pub count: Option<u64>,
    pub owner: Option<Arc<[u8]>>,
    /// `owner` is the pattern of `WHO`, which also matches a client.
    pub is_owner_pattern: bool,
    /// Unix times, both included.
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
}

impl HistoryArgs {
    /// Parses `key [COUNT n] [OWNER owner | WHO pattern] [SINCE ms] [UNTIL ms] [GLOB]`.
    pub(super) fn parse(args: &[&[u8]]) -> Result<Self, ArgsError> {
        let parse_time = |text| parse_unsigned(text).ok_or(ArgsError::Time);
        let mut count = None;
        let mut owner = None;
        let mut since_ms = None;
        let mut until_ms = None;
        let mut glob = None;
        let mut is_owner_pattern = false;
        let mut remaining = args[1..].iter();
        while let Some(keyword) = remaining.next() {
            let mut value = || remaining.next().copied().ok_or_else(|| syntax_error(keyword));
            match keyword.to_ascii_lowercase().as_slice() {
                b"count" => set_option_once(&mut count, keyword, parse_count(value()?))?,
                b"owner" => set_option_once(&mut owner, keyword, Ok(value()?.into()))?,
                b"who" => {
                    is_owner_pattern = true;
                    set_option_once(&mut owner, keyword, Ok(value()?.into()))?;
                }
                b"since" => set_option_once(&mut since_ms, keyword, parse_time(value()?))?,
                b"until" => set_option_once(&mut until_ms, keyword, parse_time(value()?))?,
                b"glob" => set_option_once(&mut glob, keyword, Ok(()))?,
                _ => return Err(syntax_error(keyword)),
            }
        }
        Ok(HistoryArgs {
            key: args[0].into(),
            is_glob: glob.is_some(),
            count,
            owner,
            is_owner_pattern,
            since_ms,
            until_ms,
        })
    }
}

/// The total by which `LOCK.PROFILE` sorts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ProfileOrder {
    #[default]
    Waited,
    Held,
    Grants,
    Overruns,
}

/// The arguments of `LOCK.PROFILE`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProfileArgs {
    pub count: Option<u64>,
    pub order: ProfileOrder,
}

impl ProfileArgs {
    /// Parses `[COUNT n] [BY total]`.
    pub(super) fn parse(args: &[&[u8]]) -> Result<Self, ArgsError> {
        let parse_order = |name: &[u8]| match name.to_ascii_lowercase().as_slice() {
            b"waited" => Ok(ProfileOrder::Waited),
            b"held" => Ok(ProfileOrder::Held),
            b"grants" => Ok(ProfileOrder::Grants),
            b"overruns" => Ok(ProfileOrder::Overruns),
            _ => Err(ArgsError::ProfileOrder),
        };
        let mut count = None;
        let mut order = None;
        let mut remaining = args.iter();
        while let Some(keyword) = remaining.next() {
            let mut value = || remaining.next().copied().ok_or_else(|| syntax_error(keyword));
            match keyword.to_ascii_lowercase().as_slice() {
                b"count" => set_option_once(&mut count, keyword, parse_count(value()?))?,
                b"by" => set_option_once(&mut order, keyword, parse_order(value()?))?,
                _ => return Err(syntax_error(keyword)),
            }
        }
        Ok(ProfileArgs { count, order: order.unwrap_or_default() })
    }
}

/// The subcommand of `LOCK.SLOWLOG`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlowLogArgs {
    /// `GET [count]` returns the `count` slowest entries; `None` for all.
    Get(Option<u64>),
    Reset,
    Len,
}

/// The default count for `LOCK.SLOWLOG GET`, the same as for `SLOWLOG GET`.
const SLOWLOG_DEFAULT_COUNT: u64 = 10;

impl SlowLogArgs {
    pub(super) fn parse(args: &[&[u8]]) -> Result<Self, ArgsError> {
        match (args[0].to_ascii_lowercase().as_slice(), &args[1..]) {
            (b"get", []) => Ok(SlowLogArgs::Get(Some(SLOWLOG_DEFAULT_COUNT))),
            (b"get", [all]) if *all == b"-1" => Ok(SlowLogArgs::Get(None)),
            (b"get", [count]) => match parse_unsigned(count) {
                None => Err(ArgsError::SlowLogCount),
                count => Ok(SlowLogArgs::Get(count)),
            },
            (b"reset", []) => Ok(SlowLogArgs::Reset),
            (b"len", []) => Ok(SlowLogArgs::Len),
            (keyword @ (b"get" | b"reset" | b"len"), _) => {
                Err(ArgsError::WrongArity(format!("lock.slowlog|{}", keyword.escape_ascii())))
            }
            _ => Err(unknown_subcommand_error(args[0])),
        }
    }
}

/// The subcommand of `LOCK.CONFIG`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockConfigArgs {
    /// `GET glob [glob …]`
    Get(Vec<Vec<u8>>),
    /// `SET name value [name value …]`
    Set(Vec<(String, String)>),
    /// `SETALL name value [name value …]`, which applies to all nodes.
    SetAll(Vec<(String, String)>),
}

impl LockConfigArgs {
    pub(super) fn parse(args: &[&[u8]]) -> Result<Self, ArgsError> {
        match (args[0].to_ascii_lowercase().as_slice(), &args[1..]) {
            (b"get", globs) if !globs.is_empty() => {
                Ok(LockConfigArgs::Get(globs.iter().map(|glob| glob.to_ascii_lowercase()).collect()))
            }
            (keyword @ (b"set" | b"setall"), pairs) if !pairs.is_empty() && pairs.len() % 2 == 0 => {
                let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(|_| ArgsError::NotUtf8);
                let pair = |pair: &[&[u8]; 2]| Ok((text(pair[0])?.to_ascii_lowercase(), text(pair[1])?));
                let pairs = pairs.as_chunks::<2>().0.iter().map(pair).collect::<Result<_, ArgsError>>()?;
                Ok(if keyword == b"set" { LockConfigArgs::Set(pairs) } else { LockConfigArgs::SetAll(pairs) })
            }
            (keyword @ (b"get" | b"set" | b"setall"), _) => {
                Err(ArgsError::WrongArity(format!("lock.config|{}", keyword.escape_ascii())))
            }
            _ => Err(unknown_subcommand_error(args[0])),
        }
    }
}
