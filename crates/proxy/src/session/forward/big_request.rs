//! Authorizes a command that is too big to buffer, from its first bytes.

use super::context::{ForwardResult, Interruption};
use crate::wire::BUFFERED_REQUEST_MAX_BYTES;
use lockgate_acl::{Authorizer, PartialCommandDecision, PartialCommandPermit, Refusal};
use lockgate_core::domain::Db;

/// A command that is still incomplete after this many bytes is streamed over a dedicated link.
pub const BIG_REQUEST_BYTES: usize = 64 << 10;

/// The ACL decision for a big command of a Lockgate user that has not fully arrived.
#[derive(Default)]
pub enum BigRequestAcl {
    #[default]
    None,
    /// The decision needs the complete command.
    Undecided,
    Denied(Box<Refusal>),
}

impl BigRequestAcl {
    pub fn is_pending(&self) -> bool {
        !matches!(self, BigRequestAcl::None)
    }

    pub fn is_denied(&self) -> bool {
        matches!(self, BigRequestAcl::Denied(_))
    }

    /// Authorizes a command with `count` arguments from its first `bytes`, unless that was already tried.
    pub fn authorize(
        &mut self,
        authorizer: &Authorizer,
        bytes: &[u8],
        count: u32,
        db: Db,
    ) -> Option<PartialCommandPermit> {
        if !self.is_pending() {
            *self = match authorizer.authorize_partial(bytes, count, db) {
                PartialCommandDecision::Permitted(permit) => return Some(permit),
                PartialCommandDecision::Refused(refusal) => BigRequestAcl::Denied(refusal),
                PartialCommandDecision::Undecided => BigRequestAcl::Undecided,
            };
        }
        None
    }

    /// Resets the decision once the command has fully arrived. Returns the denial, if there was one.
    pub fn finish(&mut self) -> Option<Box<Refusal>> {
        if let BigRequestAcl::Denied(refusal) = std::mem::take(self) { Some(refusal) } else { None }
    }
}

/// Fails if the incomplete command in `bytes` is too long to buffer.
pub fn check_buffer_limit(bytes: &[u8]) -> ForwardResult {
    if bytes.len() > BUFFERED_REQUEST_MAX_BYTES { Err(Interruption::TooLong.into()) } else { Ok(()) }
}
