//! Injected bugs that imitate a faulty node. Each occurs only long after some event that excuses other things, such as a data loss or an
//! abandoned call, so only a checker whose excuses end can notice it.

use std::collections::BTreeSet;

use super::World;
use super::checker::{AcquireRequest, Key};
use super::connection::Reply;
use crate::injected::{injected_bug, injected_bug_name};
use lockgate_resp::protocol::args::encode_command;

/// The events of a run that trigger the bugs.
#[derive(Debug, Default)]
pub struct BugTriggers {
    pub has_lost_data: bool,
    pub has_lost_scripts: bool,
    /// The keys and owners that had a call refused.
    refused: BTreeSet<(Key, Vec<u8>)>,
    /// The keys and owners whose client disconnected during a call without `WAIT`.
    abandoned: BTreeSet<(Key, Vec<u8>)>,
    /// The keys and owners whose client disconnected with an `EPHEMERAL` hold.
    pub closed_ephemeral: BTreeSet<(Key, Vec<u8>)>,
}

impl World {
    /// Records how a call ended. `reply` is `None` if its client disconnected.
    pub(super) fn record_bug_triggers(&self, request: &AcquireRequest, reply: &Option<Option<Reply>>) {
        let mut triggers = self.bug_triggers.borrow_mut();
        let id = (request.keys[0].clone(), request.owner.clone());
        match reply {
            None if request.wait_us == 0 => _ = triggers.abandoned.insert(id),
            Some(Some(Reply::Nil)) => _ = triggers.refused.insert(id),
            _ => {}
        }
    }

    /// Changes the upstream as a faulty node would after a data loss. Runs periodically.
    pub(super) fn inject_upstream_bugs(&self) {
        if injected_bug_name().is_none() || !self.bug_triggers.borrow().has_lost_data {
            return;
        }
        let key = &self.plan.keys[0];
        let (current, ended) = self.checker(|checker| checker.current_and_ended_value(key));
        if injected_bug("revive-ended-hold-after-data-loss")
            && let Some(value) = ended
        {
            self.run_directly(&[b"SET", key, &value, b"NX", b"PX", b"1"]);
        }
        if injected_bug("leak-queue-key-after-data-loss") && self.is_finished() {
            self.run_directly(&[b"HSET", &[b"lockgate:q:", &key[..]].concat(), b"departed-node", b"0"]);
        }
        if injected_bug("change-fence-after-data-loss")
            && self.is_finished()
            && let Some(value) = current
        {
            let mut fields: Vec<&[u8]> = value.split(|byte| *byte == 0x1f).collect();
            fields[1] = b"9000000000000000";
            let mut request = Vec::new();
            encode_command(&[&b"SET"[..], key, &fields.join(&0x1f), b"PX", b"1"], &mut request);
            self.net.with_server(|server| {
                let client = server.connect_node(0);
                let mut identify = Vec::new();
                encode_command(&[&b"INFO"[..], b"replication"], &mut identify);
                server.receive(client, &[identify, request].concat());
            });
        }
    }

    /// Makes the call that the checker expects differ from the one that is sent, as if the node ignored a part of it.
    pub(super) fn inject_request_bugs(&self, request: &mut AcquireRequest) {
        let triggers = self.bug_triggers.borrow();
        let id = (request.keys[0].clone(), request.owner.clone());
        if injected_bug("drop-meta-after-refusal") && triggers.refused.contains(&id) {
            request.meta.push(b'!');
        }
        if injected_bug("short-wait-after-ephemeral-hold") && triggers.closed_ephemeral.contains(&id) {
            request.wait_us *= 2;
        }
        let is_far_ahead = |expires_at_ms: u64| expires_at_ms * 1000 > self.net.unix_us() + 2_500_000;
        if injected_bug("short-wait-with-absolute-expiry")
            && self.plan.faults.has_clock_jumps()
            && request.expires_at_ms.is_some_and(is_far_ahead)
        {
            request.wait_us += 500_000;
        }
    }

    /// Whether a grant is never delivered, as if the node had missed its client's disconnect.
    pub(super) fn loses_grant(&self, request: &AcquireRequest) -> bool {
        injected_bug("keep-grant-after-abandoned-call")
            && self.bug_triggers.borrow().abandoned.contains(&(request.keys[0].clone(), request.owner.clone()))
    }

    /// Swaps the first two commands of a pipeline, as if the second had overtaken a script that was resent.
    pub(super) fn inject_pipeline_bugs(&self, lines: &mut [String]) {
        if injected_bug("reorder-pipeline-after-script-flush") && self.bug_triggers.borrow().has_lost_scripts {
            lines.swap(0, 1);
        }
    }

    /// Distorts the reply to `LOCK.QUEUE`.
    pub(super) fn inject_queue_bugs(&self, entries: &mut Vec<Reply>) {
        if injected_bug("reverse-queue-with-promote-after") && self.plan.promote_after_ms > 0 {
            entries.reverse();
        }
        if injected_bug("omit-waiters-on-slow-network") && self.plan.max_latency_ms > 100 {
            entries.clear();
        }
    }
}
