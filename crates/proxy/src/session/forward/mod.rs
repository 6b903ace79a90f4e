//! The fast path: reads the client's commands and forwards them without waiting for their replies.

mod big_request;
mod context;
mod dedicated;
mod shared;
mod transaction;
mod window;

use std::task::{Context, Poll};

use self::big_request::BigRequestAcl;
use self::context::{ForwardContext, ForwardResult, wait_for_replies};
pub use self::context::{ForwardStop, Interruption};
use self::dedicated::DedicatedForwarder;
use self::shared::{SharedForwarder, check_shared_link_capacity};
use self::window::ReplyWindow;
use super::commands::prompt_reconnect;
use super::locks::{LockCommandFilter, StreamedKeyScanner};
use super::{Backend, Connection, LockClient};
use lockgate_upstream::link::BACKLOG_MAX_BYTES;

/// Forwards one session's commands, and keeps the flow-control state between reads.
#[derive(Default)]
pub struct Forwarder {
    reply_window: ReplyWindow,
    big_request_acl: BigRequestAcl,
    /// On a quorum, checks that the command that is being streamed names no lock key.
    lock_key_scanner: Option<Box<StreamedKeyScanner>>,
}

impl Forwarder {
    /// Reads and forwards commands until the client has no more or the task has to yield.
    pub fn forward_input(
        &mut self,
        cx: &mut Context<'_>,
        conn: &mut Connection,
        locks: &mut LockClient,
    ) -> ForwardResult {
        let worker = conn.worker().clone();
        while !worker.task_budget.requests.yield_if_exhausted(cx) {
            self.forward_buffered(cx, conn, locks)?;
            if conn.input.is_closed {
                return finish_half_closed(conn);
            }
            match &conn.backend {
                Backend::Shared(links) => {
                    check_shared_link_capacity(cx, &conn.client, &conn.auth, links, &mut self.reply_window)?
                }
                Backend::Dedicated(dedicated) if dedicated.link.unwritten_bytes() >= BACKLOG_MAX_BYTES => break,
                _ => {}
            }
            let mut scratch = worker.router.read_buffer().borrow_mut();
            let Poll::Ready(n) = conn.input.poll_read(cx, &mut scratch).map_err(|_| ForwardStop::Close)? else {
                conn.client.call_order().inspect(|calls| calls.on_input_exhausted());
                break;
            };
            if n == 0 {
                continue;
            }
            worker.task_budget.requests.consume(n);
            if conn.input.buffered().is_empty() {
                // Forwarding straight from the read buffer saves a copy.
                let (used, flow) = self.forward(cx, conn, locks, &scratch[..n]);
                if used < n {
                    conn.input.append(&scratch[used..n]);
                }
                flow?;
            } else {
                conn.input.append(&scratch[..n]);
                self.forward_buffered(cx, conn, locks)?;
            }
        }
        Ok(())
    }

    fn forward_buffered(
        &mut self,
        cx: &mut Context<'_>,
        conn: &mut Connection,
        locks: &mut LockClient,
    ) -> ForwardResult {
        if conn.input.buffered().is_empty() {
            return Ok(());
        }
        let buffer = conn.input.take_buffer();
        let (used, flow) = self.forward(cx, conn, locks, &buffer);
        conn.input.return_buffer(buffer, used);
        flow
    }

    /// Forwards the complete commands in `bytes`. Returns the number of bytes consumed, and why forwarding stopped.
    fn forward(
        &mut self,
        cx: &mut Context<'_>,
        conn: &mut Connection,
        locks: &mut LockClient,
        bytes: &[u8],
    ) -> (usize, ForwardResult) {
        if prompt_reconnect(conn, bytes) {
            conn.client.output.poll_flush(cx);
            return (bytes.len(), Ok(()));
        }
        let Connection { client, auth, input, backend } = conn;
        let Forwarder { reply_window, big_request_acl, lock_key_scanner } = self;
        let worker = &client.worker;
        let scanner = &mut input.scanner;
        let lock_filter = &LockCommandFilter::new(worker, auth);
        let authorizer = &auth.authorizer();
        let table = &lock_filter.upstream().table;
        let are_writes_paused = worker.shared.client_pause.are_writes_paused();
        let context = ForwardContext { client, auth, table, lock_filter, authorizer, are_writes_paused };
        match backend {
            Backend::Shared(links) => {
                SharedForwarder { context, scanner, links, locks, reply_window, big_request_acl }.run(cx, bytes)
            }
            Backend::Dedicated(dedicated) => DedicatedForwarder {
                context,
                scanner,
                backend: dedicated,
                locks,
                reply_window,
                big_request_acl,
                lock_key_scanner,
                observed: None,
            }
            .run(cx, bytes),
        }
    }
}

/// Handles a client that has closed its side. Pending replies are still delivered, but blocking commands are not awaited.
fn finish_half_closed(conn: &Connection) -> ForwardResult {
    let output = &conn.client.output;
    let state = conn.dedicated().map(|dedicated| &dedicated.state);
    let has_pending =
        !output.is_idle() || state.is_some_and(|state| !state.has_no_pending() && !state.has_blocking_command());
    if has_pending && !output.is_broken() { wait_for_replies(output, 0) } else { Err(ForwardStop::Close) }
}
