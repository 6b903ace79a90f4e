//! Asks the upstream what a client's user may do.

use std::rc::Rc;

use super::SessionAuth;
use crate::wire::{DISCARD_COMMAND, MULTI_COMMAND, as_byte_slices, encoded};
use lockgate_resp::commands::lock_permissions::{Probe, ProbeResult, READ_ANY_KEY, WRITE_ANY_KEY, WRITE_KEY};
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_upstream::call::CallError;
use lockgate_upstream::connect::LinkKey;
use lockgate_upstream::links::{DedicatedLinkError, ServerLinks};

/// Why a probe has not shown what a user may do.
pub enum ProbeError {
    Call(CallError),
    /// The upstream's error, without its `-`.
    Reply(Vec<u8>),
}

impl ProbeError {
    /// The error for the client, without `-`.
    pub fn into_text(self) -> Vec<u8> {
        match self {
            ProbeError::Call(error) => unavailable::unavailable_with_outcome(error, CommandOutcome::TryAgain).into(),
            ProbeError::Reply(line) => line,
        }
    }
}

impl SessionAuth {
    /// Whether the user passes `probe`. `None` if the upstream does not have its command.
    pub async fn passes(&self, probe: &Probe) -> Result<Option<bool>, ProbeError> {
        self.passes_with(probe, encoded(&as_byte_slices(probe.command))).await
    }

    async fn passes_with(&self, probe: &Probe, request: Vec<u8>) -> Result<Option<bool>, ProbeError> {
        let reply = match probe.has_side_effect {
            true => queue_and_discard(&self.worker.router.available_master(), self.key(), &request).await,
            false => self.call_upstream(request).await,
        };
        match probe.interpret(&reply.map_err(ProbeError::Call)?) {
            ProbeResult::Permitted => Ok(Some(true)),
            ProbeResult::Denied => Ok(Some(false)),
            ProbeResult::Unsupported => Ok(None),
            ProbeResult::Failed(line) => Err(ProbeError::Reply(line.to_vec())),
        }
    }

    /// The probe that the user fails if it may not read, or also write, all keys.
    pub async fn lacks_all_keys(&self, is_write: bool) -> Result<Option<&'static Probe>, ProbeError> {
        for probe in [&READ_ANY_KEY].into_iter().chain(is_write.then_some(&WRITE_ANY_KEY)) {
            if self.passes(probe).await? != Some(true) {
                return Ok(Some(probe));
            }
        }
        Ok(None)
    }

    pub async fn can_read_upstream_key(&self, key: &[u8]) -> Result<bool, ProbeError> {
        Ok(self.passes_with(&READ_ANY_KEY, encoded(&[b"GET", key])).await? == Some(true))
    }

    pub async fn can_write_upstream_key(&self, key: &[u8]) -> Result<bool, ProbeError> {
        let mut command = as_byte_slices(WRITE_KEY.command);
        command[1] = key;
        Ok(self.passes_with(&WRITE_KEY, encoded(&command)).await? == Some(true))
    }
}

/// Queues `request` in a transaction and discards it, so that the upstream checks permissions without running it. A user that may not run
/// `MULTI` is denied.
async fn queue_and_discard(links: &Rc<ServerLinks>, key: &LinkKey, request: &[u8]) -> Result<Vec<u8>, CallError> {
    let lost = |error: std::io::Error| CallError::Unavailable(error.to_string());
    let mut link = links.try_take_dedicated(key).await.map_err(|error| {
        CallError::Unavailable(match error {
            DedicatedLinkError::Unavailable(cause) => cause.0.to_string(),
            error => unavailable::strip_unavailable_code(&error.to_string()).to_owned(),
        })
    })?;
    let opened = link.request(MULTI_COMMAND).await.map_err(lost)?;
    if !opened.starts_with(b"+") {
        return Ok(opened);
    }
    let reply = link.request(request).await.map_err(lost)?;
    if link.request(DISCARD_COMMAND).await.map_err(lost)?.starts_with(b"+") {
        links.dedicated.put_back(link);
    }
    Ok(reply)
}
