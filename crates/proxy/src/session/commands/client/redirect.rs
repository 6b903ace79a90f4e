//! The `REDIRECT id` option of `CLIENT TRACKING`. Clients know Lockgate's client IDs, and the upstream knows only those of its links.
//!
//! The command gets `-UNAVAILABLE` if its target has no dedicated link yet and keeps waiting for a lock.

use crate::clients::ClientRegistry;
use crate::session::error::{SerialError, SerialResult};
use crate::wire::{encoded, parse_unsigned};
use lockgate_resp::protocol::unavailable;

pub const UNKNOWN_REDIRECT_ERROR: &str = "ERR The client ID you want redirect to does not exist";

pub struct TrackingRedirect<'a> {
    args: &'a [&'a [u8]],
    id_arg_index: usize,
    /// Lockgate's ID of the target client.
    pub target_id: u64,
}

impl<'a> TrackingRedirect<'a> {
    /// Finds `REDIRECT id` in `args`; `None` if it is absent or not a number. Accepts spellings that Redis rejects, such as `+5` and `007`.
    pub fn find(args: &'a [&'a [u8]]) -> Option<TrackingRedirect<'a>> {
        let id_arg_index = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"redirect"))? + 1;
        Some(TrackingRedirect {
            args,
            id_arg_index,
            target_id: std::str::from_utf8(args.get(id_arg_index)?).ok()?.parse().ok()?,
        })
    }

    /// Whether the ID is spelled as Redis requires.
    pub fn is_id_canonical(&self) -> bool {
        parse_unsigned(self.args[self.id_arg_index]).is_some()
    }

    /// Encodes the command with a client ID that no server ever assigns, so that the upstream rejects it.
    pub fn encode_with_unknown_id(&self) -> Vec<u8> {
        self.encode_with_id(i64::MAX as u64)
    }

    /// Encodes the command with the upstream's ID for the target client. Fails if the target is unknown or has no dedicated link.
    pub fn encode_for_upstream(&self, registry: &ClientRegistry) -> SerialResult<Vec<u8>> {
        let target = registry.find(self.target_id).ok_or_else(|| SerialError::reply(UNKNOWN_REDIRECT_ERROR))?;
        if target.upstream_id() != 0 {
            target.require_dedicated_link();
        }
        match target.upstream_id() {
            0 => Err(SerialError::reply(unavailable::unavailable_message(
                "the redirect target has no dedicated upstream link; try again, or raise the upstream's maxclients or links.own_max",
            ))),
            upstream_id => Ok(self.encode_with_id(upstream_id)),
        }
    }

    fn encode_with_id(&self, id: u64) -> Vec<u8> {
        encoded(
            &[&self.args[..self.id_arg_index], &[id.to_string().as_bytes()], &self.args[self.id_arg_index + 1..]]
                .concat(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_spelling_of_an_id_is_translated() {
        let with_id = |line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            TrackingRedirect::find(&args).map(|redirect| (redirect.target_id, redirect.encode_with_id(9)))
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
