//! Parses the arguments of `LOCK.IMPORT`.

use std::sync::Arc;

use lockgate_core::domain::{Fence, OwnerId, PriorityLevel};
use lockgate_core::mode::LockMode;

use super::ArgsError;
use super::acquire::{parse_permit_count, to_mode};
use super::values::{
    parse_fence, parse_owner, parse_priority, parse_single_option, parse_ttl, set_option_once, syntax_error,
};
use crate::protocol::number::{MAX_SAFE_INTEGER, parse_safe_integer};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ImportArgs {
    pub key: Arc<[u8]>,
    pub hold: ImportedHold,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ImportedHold {
    /// A string as `SET NX` writes it. Without `ttl_ms` it has no expiry.
    Plain { value: Vec<u8>, ttl_ms: Option<u64> },
    Native {
        owner: OwnerId,
        ttl_ms: u64,
        /// With `None`, the hold gets a new one.
        fence: Option<Fence>,
        /// When it was acquired, in Unix ms.
        since_ms: Option<u64>,
        priority: PriorityLevel,
        meta: Vec<u8>,
        mode: LockMode,
    },
}

impl ImportArgs {
    /// Parses the key, the owner or value, and the options.
    pub(super) fn parse(params: &[&[u8]]) -> Result<Self, ArgsError> {
        let key = params[0].into();
        if params.get(2).is_some_and(|option| option.eq_ignore_ascii_case(b"plain")) {
            let ttl_ms = parse_single_option("ttl", &params[3..])?.map(parse_ttl).transpose()?;
            return Ok(ImportArgs { key, hold: ImportedHold::Plain { value: params[1].to_vec(), ttl_ms } });
        }
        let (mut ttl_ms, mut fence, mut since_ms, mut priority, mut meta, mut shared, mut limit, mut permits) =
            Default::default();
        let mut remaining = params[2..].iter();
        while let Some(option) = remaining.next() {
            let mut value = || remaining.next().copied().ok_or_else(|| syntax_error(option));
            match &option.to_ascii_lowercase()[..] {
                b"ttl" => set_option_once(&mut ttl_ms, option, parse_ttl(value()?))?,
                b"fence" => set_option_once(&mut fence, option, parse_fence(value()?))?,
                b"since" => set_option_once(&mut since_ms, option, parse_since_ms(value()?))?,
                b"priority" => set_option_once(&mut priority, option, parse_priority(value()?))?,
                b"meta" => set_option_once(&mut meta, option, Ok(value()?.to_vec()))?,
                b"shared" => set_option_once(&mut shared, option, Ok(()))?,
                b"limit" => set_option_once(&mut limit, option, parse_permit_count("LIMIT", value()?))?,
                b"permits" => set_option_once(&mut permits, option, parse_permit_count("PERMITS", value()?))?,
                _ => return Err(syntax_error(option)),
            }
        }
        let hold = ImportedHold::Native {
            owner: parse_owner(params[1])?,
            ttl_ms: ttl_ms.ok_or(ArgsError::ImportWithoutTtl)?,
            fence,
            since_ms,
            priority: priority.unwrap_or_default(),
            meta: meta.unwrap_or_default(),
            mode: to_mode(shared.is_some(), limit, permits)?,
        };
        Ok(ImportArgs { key, hold })
    }
}

fn parse_since_ms(text: &[u8]) -> Result<u64, ArgsError> {
    parse_safe_integer(text, 0).ok_or(ArgsError::OutOfRange { option: "SINCE", max: MAX_SAFE_INTEGER })
}
