//! Authorizes a command that is too big to buffer, from its first bytes.

use super::pass::{Flow, Pause};
use crate::wire::BUFFERED_REQUEST_MAX_BYTES;
use lockgate_acl::{Authorizer, PermittedPrefix, PrefixDecision, Refusal};
use lockgate_core::domain::Db;

/// A command that is still incomplete after this many bytes is streamed over a dedicated link.
pub const BIG_REQUEST_BYTES: usize = 64 << 10;

/// The ACL decision for a big command of a Lockgate user that has not fully arrived.
#[derive(Default)]
pub enum BigRequestAuth {
    #[default]
    None,
    /// The decision needs the complete command.
    Undecided,
    Denied(Box<Refusal>),
}

impl BigRequestAuth {
    pub fn is_pending(&self) -> bool {
        !matches!(self, BigRequestAuth::None)
    }

    pub fn is_denied(&self) -> bool {
        matches!(self, BigRequestAuth::Denied(_))
    }

    /// Authorizes a command with `count` arguments from its first `bytes`, unless that was already tried.
    pub fn authorize(&mut self, authorizer: &Authorizer, bytes: &[u8], count: u32, db: Db) -> Option<PermittedPrefix> {
        if !self.is_pending() {
            *self = match authorizer.authorize_prefix(bytes, count, db) {
                PrefixDecision::Permitted(permit) => return Some(permit),
                PrefixDecision::Refused(refusal) => BigRequestAuth::Denied(refusal),
                PrefixDecision::Undecided => BigRequestAuth::Undecided,
            };
        }
        None
    }

    /// Resets the decision once the command has fully arrived. Returns the denial, if there was one.
    pub fn finish(&mut self) -> Option<Box<Refusal>> {
        if let BigRequestAuth::Denied(refusal) = std::mem::take(self) { Some(refusal) } else { None }
    }
}

/// Fails if the incomplete command in `bytes` is too long to buffer.
pub fn keep_buffering(bytes: &[u8]) -> Flow {
    if bytes.len() > BUFFERED_REQUEST_MAX_BYTES { Err(Pause::TooLong.into()) } else { Ok(()) }
}
