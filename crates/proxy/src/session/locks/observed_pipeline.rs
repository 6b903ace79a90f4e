//! Pipelines writes to locks on a dedicated link. The keys of all of them are read before the first is sent, and again when they have been
//! answered, so a pipeline needs as many round trips as one write.

use std::future::poll_fn;
use std::task::Poll;

use super::observed::{read_after, read_before};
use crate::session::client::DelayedOutput;
use crate::session::{Connection, Disconnected};
use lockgate_core::domain::KeyHashSet;
use lockgate_engine::Observation;

/// A pipeline takes no further write once it has this many keys.
const KEYS_MAX: usize = 256;

/// Writes to locks that are queued on a dedicated link, among stateless commands. None is written to the socket yet.
#[derive(Default)]
pub struct ObservedPipeline {
    observations: Vec<Observation>,
    /// For each write, the number of the link's pending replies up to and including its own.
    positions: Vec<u64>,
    key_hashes: KeyHashSet,
}

impl ObservedPipeline {
    /// Whether a write to the key with this hash may be added. The reads would not show the effect of each of two writes to one key.
    pub fn accepts_key(&self, key_hash: u64) -> bool {
        self.key_hashes.len() < KEYS_MAX && !self.key_hashes.contains(&key_hash)
    }

    pub fn add(&mut self, observation: Observation, position: u64) {
        self.key_hashes.extend(observation.key_hashes());
        self.observations.push(observation);
        self.positions.push(position);
    }

    /// Sends the commands between their reads. The client gets the reply to a write only after its keys have been recorded.
    pub async fn run(self, conn: &mut Connection) -> Result<(), Disconnected> {
        let total = pending_replies(conn);
        let last = self.positions.last().copied().unwrap_or(0);
        let mut unrecorded = read_before(conn, self.observations).await?;
        let mut positions = &self.positions[..];
        // Long replies fill the output before the last one has arrived, so those that are complete are recorded and passed on first.
        while !unrecorded.is_empty() {
            let mut outcome = wait_for_room(conn).await;
            let _delay = conn.client.output.delay_writes(DelayedOutput::All);
            if outcome.is_ok() {
                outcome = read_replies_until(conn, total - last).await;
            }
            // The commands may have run even if the client is gone.
            let answered = if outcome.is_ok() { total - pending_replies(conn) } else { total };
            let count = positions.partition_point(|position| *position <= answered);
            positions = &positions[count..];
            read_after(conn, unrecorded.drain(..count).collect()).await?;
            outcome?;
        }
        Ok(())
    }
}

fn pending_replies(conn: &Connection) -> u64 {
    conn.dedicated().map_or(0, |dedicated| dedicated.state.pending_stateless_replies())
}

async fn wait_for_room(conn: &Connection) -> Result<(), Disconnected> {
    poll_fn(|cx| {
        conn.client.try_flush(cx)?;
        if conn.client.output.is_keeping_up() { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await
}

/// Reads the dedicated link until at most `pending` replies are left, or the client's output is full.
async fn read_replies_until(conn: &mut Connection, pending: u64) -> Result<(), Disconnected> {
    poll_fn(|cx| {
        conn.client.try_flush(cx)?;
        conn.poll_dedicated_replies(cx)?;
        conn.notify_lost_locks();
        let is_done = pending_replies(conn) <= pending || !conn.client.output.is_keeping_up();
        if is_done { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await
}
