//! Waits for a connection's pending replies, and fills in the `EXEC` elements of the commands that Lockgate executes itself.

use std::future::poll_fn;
use std::task::Poll;

use super::Connection;
use crate::clients::client_field_value;
use crate::session::backend::{DedicatedBackend, ExpectedReply};
use crate::session::commands::{LocalReply, disconnect_deleted_users, execute_acl_command, execute_subcommand};
use crate::session::error::Disconnected;
use crate::wire::{as_byte_slices, build_frame, bulk_text, encoded};
use lockgate_resp::commands::client::ClientSubcommand;
use lockgate_resp::protocol::frame;

impl Connection {
    /// Waits until all pending replies are delivered and no frame is partly written.
    pub async fn drain_replies(&mut self) -> Result<(), Disconnected> {
        self.await_pending_replies().await?;
        // One of the replies may have been a failed `HELLO` that left the user unverified.
        self.verify_failed_hello().await
    }

    /// Waits for the pending replies if one of them could change how the next command is handled.
    pub async fn await_state_changes(&mut self) -> Result<(), Disconnected> {
        let is_known = self.dedicated().is_none_or(|dedicated| dedicated.state.has_only_stateless_pending());
        if is_known { Ok(()) } else { self.drain_replies().await }
    }

    /// Sends an internal command on the dedicated link and returns its reply. No replies may be pending.
    pub async fn call_on_dedicated(&mut self, request: &[u8]) -> Result<Vec<u8>, Disconnected> {
        if let Some(dedicated) = self.dedicated_mut() {
            dedicated.reader.take_captured_reply();
            dedicated.send(request, ExpectedReply::Capture);
        }
        self.await_pending_replies().await?;
        Ok(self.dedicated_mut().map(|dedicated| dedicated.reader.take_captured_reply()).unwrap_or_default())
    }

    /// Waits for all pending replies, without verifying a failed `HELLO`.
    async fn await_pending_replies(&mut self) -> Result<(), Disconnected> {
        while !self.poll_until_drained().await? {
            Box::pin(self.run_due_local_command()).await?;
        }
        Ok(())
    }

    /// Waits for all pending replies. Returns `false` early if Lockgate must execute a queued command to continue an `EXEC` reply.
    async fn poll_until_drained(&mut self) -> Result<bool, Disconnected> {
        let output = self.client.output.clone();
        // Boxed on demand to keep this future small, because nearly every command handler embeds it.
        let mut closed = None;
        poll_fn(|cx| {
            self.client.try_flush(cx)?;
            self.poll_dedicated_replies(cx)?;
            match self.backend.dedicated().map(|backend| (&backend.state, backend.link.scanner.is_between_frames())) {
                _ if output.is_broken() => return Poll::Ready(Err(Disconnected)),
                _ if output.pending_replies() > 0 => output.wake_at_pending_count(0),
                None => return Poll::Ready(Ok(true)),
                Some((state, _)) if state.due_local_command.is_some() => return Poll::Ready(Ok(false)),
                Some((state, true)) if state.has_no_pending() => return Poll::Ready(Ok(true)),
                Some((state, _)) if !state.has_blocking_command() => {}
                _ => {
                    let closed = closed.get_or_insert_with(|| Box::pin(output.closed_by_peer()));
                    if self.input.poll_closed(cx, &self.client.worker)? || closed.as_mut().poll(cx).is_ready() {
                        return Poll::Ready(Err(Disconnected));
                    }
                }
            }
            self.notify_lost_locks();
            Poll::Pending
        })
        .await
    }

    /// Executes the queued command whose placeholder is next in the `EXEC` reply, and sends the result in its place.
    pub async fn run_due_local_command(&mut self) -> Result<(), Disconnected> {
        let Some((argv, upstream_reply)) = self.dedicated_mut().and_then(DedicatedBackend::take_due_local_command)
        else {
            return Ok(());
        };
        let args = as_byte_slices(&argv);
        let mut is_deleted = false;
        let LocalReply { reply, closes_connection } = match ClientSubcommand::parse(&args) {
            Some(call) => self.execute_client_command(call, upstream_reply).await?,
            None if self.auth.account().is_some() => execute_acl_command(self.info(), &self.auth, &args, None),
            None => {
                is_deleted = disconnect_deleted_users(&self.client, &args, &upstream_reply);
                upstream_reply.into()
            }
        };
        // Redis closes a self-killed client only after writing output to it. With replies off, the connection therefore stays open.
        if closes_connection && self.dedicated().is_none_or(|dedicated| !dedicated.state.is_receiving_replies()) {
            return self.wait_for_client_close().await;
        }
        if let Some(dedicated) = self.dedicated_mut() {
            dedicated.send_exec_element(&reply);
        }
        if closes_connection {
            return self.finish_transaction_silently().await;
        }
        if let Some(dedicated) = self.dedicated_mut() {
            dedicated.complete_local_command();
        }
        self.apply_session_changes();
        if is_deleted {
            // The client has deleted its own user. As in Redis, the transaction finishes, and then the connection is closed.
            Box::pin(self.await_pending_replies()).await?;
            return self.close().await;
        }
        Ok(())
    }

    pub async fn execute_client_command(
        &self,
        call: ClientSubcommand<'_>,
        upstream_reply: Vec<u8>,
    ) -> Result<LocalReply, Disconnected> {
        self.while_connected(Box::pin(execute_subcommand(self, call, upstream_reply))).await
    }

    /// Finishes a transaction in which the client killed its own connection. Lockgate still executes the remaining queued commands, but
    /// sends nothing more to the client.
    async fn finish_transaction_silently(&mut self) -> Result<(), Disconnected> {
        while let Some(dedicated) = self.dedicated_mut() {
            dedicated.state.modes.mute();
            dedicated.complete_local_command();
            let due = poll_fn(|cx| {
                let is_open = self.client.try_flush(cx).is_ok() && self.poll_dedicated_replies(cx).is_ok();
                match self.dedicated_mut().filter(|_| is_open) {
                    Some(dedicated) if dedicated.state.due_local_command.is_some() => {
                        Poll::Ready(dedicated.take_due_local_command())
                    }
                    Some(dedicated) if !dedicated.state.is_between_replies() => Poll::Pending,
                    _ => Poll::Ready(None),
                }
            });
            let Some((argv, upstream_reply)) = due.await else { break };
            let args = as_byte_slices(&argv);
            if let Some(call) = ClientSubcommand::parse(&args) {
                self.execute_client_command(call, upstream_reply).await?;
            } else if self.auth.account().is_none() {
                disconnect_deleted_users(&self.client, &args, &upstream_reply);
            }
        }
        self.close().await
    }

    /// Asks the upstream whether a failed `HELLO` has changed the user or client name, before a later command depends on them.
    pub async fn verify_failed_hello(&mut self) -> Result<(), Disconnected> {
        match self.dedicated().is_some_and(|dedicated| dedicated.state.session_changes.has_unverified_hello()) {
            true => Box::pin(self.query_user_and_name()).await,
            false => Ok(()),
        }
    }

    /// Reads the link's user and client name from the upstream. Skipped inside a transaction, whose commands use this link anyway.
    async fn query_user_and_name(&mut self) -> Result<(), Disconnected> {
        self.await_pending_replies().await?;
        let can_query =
            |dedicated: &&DedicatedBackend| dedicated.runs_immediately() && !dedicated.modes().is_pubsub_only();
        let Some(changes) = self.dedicated().filter(can_query).map(|dedicated| &dedicated.state.session_changes) else {
            return Ok(());
        };
        let must_check_user = changes.has_unverified_user();
        let must_check_name = changes.has_unverified_name();
        if must_check_user {
            let reply = self.query_link_field(&[b"ACL", b"WHOAMI"], b"-NOPERM", b"user").await?;
            if let Some(dedicated) = self.backend.dedicated_mut() {
                dedicated.state.verify_user(&reply, &self.auth.key().identity);
            }
        }
        if must_check_name {
            // An unauthenticated client cannot run `CLIENT GETNAME`.
            let reply = self.query_link_field(&[b"CLIENT", b"GETNAME"], b"-", b"name").await?;
            if let Some(name) =
                self.dedicated_mut().and_then(|dedicated| dedicated.state.session_changes.verify_name(&reply))
            {
                self.info().set_name(name);
            }
        }
        self.apply_session_changes();
        self.release_dedicated_if_idle();
        Ok(())
    }

    /// Runs `argv` on the dedicated link. If the reply starts with `denial`, returns `field` of the link's `CLIENT LIST` line as a bulk
    /// reply instead, or nothing if that is unavailable.
    async fn query_link_field(&mut self, argv: &[&[u8]], denial: &[u8], field: &[u8]) -> Result<Vec<u8>, Disconnected> {
        let reply = self.call_on_dedicated(&encoded(argv)).await?;
        if !reply.starts_with(denial) {
            return Ok(reply);
        }
        let id = self.dedicated().map_or(0, |dedicated| dedicated.link.client_id()).to_string();
        let listed =
            self.while_connected(self.worker().call_as_service(&[b"CLIENT", b"LIST", b"ID", id.as_bytes()])).await?;
        let value = listed.as_deref().ok().and_then(|listed| client_field_value(bulk_text(listed)?, field));
        Ok(value.map(|value| build_frame(|out| frame::bulk(value, out))).unwrap_or_default())
    }
}
