//! Finds a transaction that has arrived whole and concerns only data. It leaves no state behind, so it can travel on a shared link.

use smallvec::SmallVec;

use super::context::{ForwardContext, is_canonical_frame};
use crate::session::locks::{LockClient, Route, Sender};
use lockgate_acl::AuthorizedFrame;
use lockgate_resp::commands::{CommandEntry, ConnectionEffect, Handling};
use lockgate_resp::protocol::request::RequestScanner;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::cluster::stays_in_slot;
use lockgate_upstream::link::Transaction;

pub struct WholeTransaction<'a> {
    /// From `MULTI` to `EXEC`.
    pub bytes: &'a [u8],
    queued: SmallVec<(&'a CommandEntry, &'a [u8], AuthorizedFrame), 4>,
    pub exec: AuthorizedFrame,
    slot: Option<Slot>,
    pub has_script: bool,
}

impl<'a> WholeTransaction<'a> {
    /// `input` begins with a `MULTI` of `multi_len` bytes. Has no effect.
    pub fn find(context: &ForwardContext<'a>, input: &'a [u8], multi_len: usize) -> Option<Self> {
        let ForwardContext { client, auth, table, lock_filter, authorizer, .. } = *context;
        let limits = Some(auth.request_limits()).filter(|limits| !limits.is_unauthenticated)?;
        let mut end = multi_len;
        let mut queued = SmallVec::new();
        let mut slot = None;
        let mut has_script = false;
        let is_cluster = client.worker.links().cluster().is_some();
        loop {
            let frame = RequestScanner::new().scan_command(&input[end..], &limits).ok()??;
            let command = &input[end..end + frame.len];
            end += frame.len;
            let entry = table.find(&command[frame.name_range.clone()]).filter(|_| is_canonical_frame(&frame))?;
            let frame = authorizer.authorize(command, frame, auth.key().db).ok()?;
            match (entry.effect, lock_filter.route(Some(entry), command, &frame)) {
                (ConnectionEffect::Exec, _) if frame.arg_count == 1 => {
                    return Some(WholeTransaction { bytes: &input[..end], queued, exec: frame, slot, has_script });
                }
                (ConnectionEffect::None, Route::Other(handling @ (Handling::Shared | Handling::Script))) => {
                    has_script |= handling == Handling::Script;
                }
                _ => return None,
            }
            if &*entry.name == "acl"
                || client.worker.shared.unsent_subscriptions.must_wait(command)
                || (is_cluster && !stays_in_slot(lock_filter.upstream(), command, &frame, &mut slot))
            {
                return None;
            }
            queued.push((entry, command, frame));
        }
    }

    /// Plans its writes like those of any command. Returns `None` if one has to run serially, or concerns a lock, whose keys have to be
    /// read around `EXEC`.
    pub fn plan(&self, context: &ForwardContext<'_>, locks: &mut LockClient) -> Option<Transaction<'a>> {
        let ForwardContext { client, auth, lock_filter: filter, .. } = *context;
        let sender = Sender { client, auth, filter, dedicated: None };
        for (entry, command, frame) in &self.queued {
            if !client.check_server_state(auth, entry.name.as_bytes(), command).is_met()
                || !locks.is_queued_data(&sender, entry, command, frame.arg_count)
            {
                return None;
            }
            client.record_writes(command, frame);
        }
        let (before_exec, exec) = self.bytes.split_at(self.bytes.len() - self.exec.len);
        Some(Transaction { before_exec, exec, count: u32::try_from(self.queued.len() + 2).ok()?, slot: self.slot })
    }
}
