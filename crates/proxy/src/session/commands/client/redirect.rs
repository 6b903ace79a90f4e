//! The `REDIRECT id` option of `CLIENT TRACKING`. Clients know Lockgate's client IDs, and the upstream knows only those of its links.

use crate::clients::Registry;
use crate::session::error::{StepError, StepResult};
use crate::wire::{encoded, parse_unsigned};
use lockgate_resp::protocol::unavailable;

pub const UNKNOWN_REDIRECT_ERROR: &str = "ERR The client ID you want redirect to does not exist";

pub struct Redirect<'a> {
    args: &'a [&'a [u8]],
    at: usize,
    /// Lockgate's ID of the target client.
    pub id: u64,
}

impl<'a> Redirect<'a> {
    /// Finds `REDIRECT id` in `args`; `None` if it is absent or not a number. Accepts spellings that Redis rejects, such as `+5` and `007`.
    pub fn find(args: &'a [&'a [u8]]) -> Option<Redirect<'a>> {
        let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"redirect"))? + 1;
        Some(Redirect { args, at, id: std::str::from_utf8(args.get(at)?).ok()?.parse().ok()? })
    }

    /// Whether the ID is spelled as Redis requires.
    pub fn is_canonical(&self) -> bool {
        parse_unsigned(self.args[self.at]).is_some()
    }

    /// Encodes the command with a client ID that no server ever assigns, so that the upstream rejects it.
    pub fn with_unused_id(&self) -> Vec<u8> {
        self.with_id(i64::MAX as u64)
    }

    /// Encodes the command with the upstream's ID for the target client. Fails if the target is unknown or has no dedicated link.
    pub fn translate(&self, registry: &Registry) -> StepResult<Vec<u8>> {
        let target = registry.find(self.id).ok_or_else(|| StepError::reply(UNKNOWN_REDIRECT_ERROR))?;
        if target.upstream_id() != 0 {
            target.require_dedicated_link();
        }
        match target.upstream_id() {
            0 => Err(StepError::reply(unavailable::error_line(
                "the redirect target has no dedicated upstream link; try again, or raise links.own_max",
            ))),
            upstream_id => Ok(self.with_id(upstream_id)),
        }
    }

    fn with_id(&self, id: u64) -> Vec<u8> {
        encoded(&[&self.args[..self.at], &[id.to_string().as_bytes()], &self.args[self.at + 1..]].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_spelling_of_an_id_is_translated() {
        let with_id = |line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            Redirect::find(&args).map(|redirect| (redirect.id, redirect.with_id(9)))
        };
        let expected = encoded(&[b"CLIENT", b"TRACKING", b"ON", b"redirect", b"9", b"NOLOOP"]);
        for id in ["7", "007", "+7"] {
            assert_eq!(with_id(&format!("CLIENT TRACKING ON redirect {id} NOLOOP")), Some((7, expected.clone())));
        }
        for options in ["NOLOOP", "REDIRECT", "REDIRECT -7", "REDIRECT x"] {
            assert_eq!(with_id(&format!("CLIENT TRACKING ON {options}")), None, "{options}");
        }
    }
}
