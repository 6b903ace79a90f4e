//! Sends a client's command between the reads that show its effect on a lock. The client gets its reply after them, so it cannot act on an
//! effect that Lockgate does not know yet.

use std::rc::Rc;

use crate::session::client::{ClientOutput, WithheldReply};
use crate::session::locks::{LeaseWrite, LockCallers};
use lockgate_engine::{ForwardedWrite, Observation};
use lockgate_upstream::link::{Link, ReplySink};

/// The parts of Lockgate that follow one command. At least one is set.
pub struct Observers<'a> {
    pub lease_writes: Option<(&'a LeaseWrite<'a>, Vec<ForwardedWrite>)>,
    pub observation: Option<Box<Observation>>,
}

impl Observers<'_> {
    pub fn send(self, command: &[u8], callers: &LockCallers, link: &Link, output: &Rc<ClientOutput>) {
        let reply = Rc::new(WithheldReply::new(output.clone()));
        let sink: Rc<dyn ReplySink> = reply.clone();
        let (has_lease_reads, observed_reply) = (self.lease_writes.is_some(), reply.clone());
        let finish = move || {
            if !has_lease_reads {
                observed_reply.settle(None);
            }
            observed_reply.has_failed()
        };
        // A cluster holds back the last command that was sent, so the lease reads have to be the inner ones.
        let send = || match self.lease_writes {
            Some((write, writes)) => write.send_observed(callers, link, writes, || link.send(command, &sink, 1), reply),
            None => link.send(command, &sink, 1),
        };
        match self.observation {
            Some(observation) => observation.send(link, callers.event_client.clone(), send, finish),
            None => send(),
        }
    }
}
