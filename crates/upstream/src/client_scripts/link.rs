//! Sends a script's text on one link where its server may lack the script, and learns from the replies that the server has it.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::command::{CallForm, Digest, ScriptCommand, has_valid_key_count, possible_calls, with_text};
use super::table::{ScriptTable, ServerRun};
use crate::connect::Identity;
use crate::link::scripts::CommandPermission;
use lockgate_core::hash::stable_hash;
use lockgate_resp::protocol::args::{args, is_one_of};

/// A call by digest that was sent with its text.
pub(crate) type TextCall = (CallForm, Digest);

/// What a reply shows about a call with a script's text. Of several outcomes, the highest counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum CallOutcome {
    #[default]
    Ran,
    /// A redirect, an aborted transaction and most other errors come before the server keeps the script.
    Failed,
    /// The user may have lost the permission to send a text.
    Denied,
}

impl CallOutcome {
    /// `text` is the start of an error reply, without its type byte.
    pub fn of_error(text: &[u8]) -> CallOutcome {
        match text.starts_with(b"NOPERM") || text.starts_with(b"EXECABORT") {
            true => CallOutcome::Denied,
            false => CallOutcome::Failed,
        }
    }

    /// For the start of the reply to a call, or to the `EXEC` of a transaction without `WATCH`.
    pub(crate) fn of_reply(start: &[u8]) -> CallOutcome {
        match start {
            [b'-' | b'!', text @ ..] => CallOutcome::of_error(text),
            _ => CallOutcome::Ran,
        }
    }
}

pub(crate) struct LinkScripts {
    table: Arc<ScriptTable>,
    identity: Identity,
    /// `None` until the link is connected.
    run: Cell<Option<ServerRun>>,
    /// The calls outside a transaction, and those of the transactions whose `EXEC` has been sent.
    sent: RefCell<Vec<TextCall>>,
    /// Set from `MULTI` to the transaction's end.
    queued: RefCell<Option<Vec<TextCall>>>,
}

impl LinkScripts {
    pub fn new(table: Arc<ScriptTable>, identity: Identity) -> LinkScripts {
        LinkScripts { table, identity, run: Cell::new(None), sent: RefCell::default(), queued: RefCell::default() }
    }

    /// A server that reports no run ID counts as one that no other link has reached.
    pub fn on_connected(&self, run_id: Option<&[u8]>) {
        static UNIDENTIFIED_RUNS: AtomicU64 = AtomicU64::new(0);
        let run = run_id.map_or_else(|| UNIDENTIFIED_RUNS.fetch_add(1, Ordering::Relaxed), |id| stable_hash(&[id]));
        self.run.set(Some(ServerRun(run)));
    }

    pub fn set_identity(&mut self, identity: Identity) {
        self.identity = identity;
    }

    /// Whether [`Self::prepare`] may change one of these commands.
    #[inline]
    pub fn may_need_text(&self, requests: &[u8]) -> bool {
        !self.table.is_empty() && possible_calls(requests).any(|call| self.text_to_send(&call).is_some())
    }

    fn text_to_send(&self, (form, digest): &TextCall) -> Option<Arc<[u8]>> {
        self.table.text_to_send(digest, self.run.get(), self.identity.user_name(), *form)
    }

    /// Returns what to send in place of `command`, which may be only the first part of one.
    pub fn prepare(&self, command: &[u8]) -> Option<Vec<u8>> {
        if self.table.is_empty() {
            return None;
        }
        let Some(ScriptCommand::Call(form, digest)) = ScriptCommand::parse(command) else {
            self.follow_transaction(args(command).next()?);
            return None;
        };
        let call = (form, digest);
        let mut queued = self.queued.borrow_mut();
        // The commands of a transaction run together or not at all, so its first call loads the script for the others.
        if queued.as_ref().is_some_and(|queued| queued.contains(&call)) {
            return None;
        }
        let rewritten = with_text(command, form, &self.text_to_send(&call)?)?;
        match queued.as_mut() {
            _ if !has_valid_key_count(command) => {}
            Some(queued) => queued.push(call),
            None => self.add_sent([call]),
        }
        Some(rewritten)
    }

    fn follow_transaction(&self, name: &[u8]) {
        if is_one_of(name, &["multi"]) {
            self.queued.borrow_mut().get_or_insert_default();
        } else if is_one_of(name, &["exec"]) {
            self.on_exec();
        } else if is_one_of(name, &["discard", "reset"]) {
            // Calls count as sent if the table was still empty at their `MULTI`.
            self.forget_sent();
        }
    }

    pub fn on_exec(&self) {
        self.add_sent(self.queued.take().unwrap_or_default());
    }

    fn add_sent(&self, calls: impl IntoIterator<Item = TextCall>) {
        let mut sent = self.sent.borrow_mut();
        for call in calls {
            if !sent.contains(&call) {
                sent.push(call);
            }
        }
    }

    #[inline]
    pub fn has_sent(&self) -> bool {
        !self.sent.borrow().is_empty()
    }

    /// The calls that [`Self::prepare`] has changed since the last time, for [`Self::settle`].
    pub fn take_sent(&self) -> Option<Box<[TextCall]>> {
        self.has_sent().then(|| self.sent.take().into())
    }

    pub fn forget_sent(&self) {
        self.sent.take();
        self.queued.take();
    }

    pub fn settle(&self, calls: &[TextCall], outcome: CallOutcome) {
        for (form, digest) in calls {
            match (outcome, self.run.get()) {
                (CallOutcome::Ran, Some(run)) => self.table.confirm(digest, run),
                (CallOutcome::Denied, _) => {
                    self.table.set_permission(self.identity.user_name(), *form, CommandPermission::Unknown)
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::command_bytes;

    fn link_and_call() -> (LinkScripts, Vec<u8>) {
        let table = Arc::new(ScriptTable::default());
        let call = command_bytes(&[b"EVALSHA", &table.add(b"return 1", false), b"0"]);
        let link = LinkScripts::new(table, Identity::Anonymous);
        link.on_connected(Some(b"run"));
        (link, call)
    }

    #[test]
    fn calls_have_the_text_until_one_has_run() {
        let (link, call) = link_and_call();
        for reply in ["-MOVED 1 127.0.0.1:1", "-LOADING Redis is loading", ":1"] {
            assert!(link.may_need_text(&call));
            assert_eq!(link.prepare(&call), Some(command_bytes(&[b"EVAL", b"return 1", b"0"])));
            assert!(link.prepare(&call).is_some(), "the first call may yet fail");
            link.settle(&link.take_sent().unwrap(), CallOutcome::of_reply(reply.as_bytes()));
        }
        assert!(!link.may_need_text(&call) && link.prepare(&call).is_none());
    }

    #[test]
    fn a_transaction_has_the_text_once_and_counts_only_with_its_exec() {
        let (link, call) = link_and_call();
        for (end, is_sent) in [(&b"DISCARD"[..], false), (b"EXEC", true)] {
            link.prepare(&command_bytes(&[b"MULTI"]));
            assert!(link.prepare(&call).is_some() && link.prepare(&call).is_none() && !link.has_sent());
            link.prepare(&command_bytes(&[end]));
            assert_eq!(link.has_sent(), is_sent);
        }
    }
}
