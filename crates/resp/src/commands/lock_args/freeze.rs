//! The arguments of `LOCK.FREEZE` and `LOCK.THAW`.

use super::ArgsError;
use super::values::{parse_ttl, set_option_once, syntax_error};
use lockgate_core::domain::PriorityLevel;

const PATTERN_BYTES_MAX: usize = 256;
const REASON_BYTES_MAX: usize = 1024;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FreezeArgs {
    pub pattern: Vec<u8>,
    pub reason: Vec<u8>,
    /// `None` for a freeze that lasts until it is thawed.
    pub ttl_ms: Option<u64>,
    /// Calls of this priority or higher are still granted.
    pub allowed_level: Option<PriorityLevel>,
}

impl FreezeArgs {
    /// `params` has at least the pattern and the reason.
    pub(super) fn parse(params: &[&[u8]]) -> Result<FreezeArgs, ArgsError> {
        let pattern = params[0].to_vec();
        let reason = params[1].to_vec();
        if !(1..=PATTERN_BYTES_MAX).contains(&pattern.len()) {
            return Err(ArgsError::PatternLength { max: PATTERN_BYTES_MAX });
        }
        if str::from_utf8(&pattern).is_ok_and(|text| text.trim_matches(is_blank) != text) {
            return Err(ArgsError::PatternWhitespace);
        }
        if reason.trim_ascii().is_empty() || reason.len() > REASON_BYTES_MAX {
            return Err(ArgsError::ReasonLength { max: REASON_BYTES_MAX });
        }
        let mut ttl_ms = None;
        let mut allowed_level = None;
        let mut remaining = params[2..].iter();
        while let Some(option) = remaining.next() {
            let mut value = || remaining.next().copied().ok_or_else(|| syntax_error(option));
            match option.to_ascii_lowercase().as_slice() {
                b"ttl" => set_option_once(&mut ttl_ms, option, parse_ttl(value()?))?,
                b"allow" => set_option_once(&mut allowed_level, option, parse_allowed_level(value()?))?,
                _ => return Err(syntax_error(option)),
            }
        }
        Ok(FreezeArgs { pattern, reason, ttl_ms, allowed_level })
    }
}

fn parse_allowed_level(text: &[u8]) -> Result<PriorityLevel, ArgsError> {
    match PriorityLevel::parse(text) {
        None => Err(ArgsError::AllowedLevel),
        Some(PriorityLevel::Low) => Err(ArgsError::AllowsEverything),
        Some(level) => Ok(level),
    }
}

/// Whitespace, or one of the characters without width that come with pasted text.
fn is_blank(letter: char) -> bool {
    letter.is_whitespace() || matches!(letter, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
}
