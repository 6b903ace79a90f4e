//! The arguments of `LOCK.FREEZE` and `LOCK.THAW`.

use super::ArgsError;
use super::values::{parse_single_option, parse_ttl};

const PATTERN_BYTES_MAX: usize = 256;
const REASON_BYTES_MAX: usize = 1024;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FreezeArgs {
    pub pattern: Vec<u8>,
    pub reason: Vec<u8>,
    /// `None` for a freeze that lasts until it is thawed.
    pub ttl_ms: Option<u64>,
}

impl FreezeArgs {
    /// `params` has at least the pattern and the reason.
    pub(super) fn parse(params: &[&[u8]]) -> Result<FreezeArgs, ArgsError> {
        let pattern = params[0].to_vec();
        let reason = params[1].to_vec();
        if !(1..=PATTERN_BYTES_MAX).contains(&pattern.len()) {
            return Err(ArgsError::PatternLength { max: PATTERN_BYTES_MAX });
        }
        if reason.trim_ascii().is_empty() || reason.len() > REASON_BYTES_MAX {
            return Err(ArgsError::ReasonLength { max: REASON_BYTES_MAX });
        }
        Ok(FreezeArgs {
            pattern,
            reason,
            ttl_ms: parse_single_option("ttl", &params[2..])?.map(parse_ttl).transpose()?,
        })
    }
}
