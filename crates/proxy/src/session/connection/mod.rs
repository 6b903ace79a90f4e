//! Connects a client with its backend. It keeps the client's replies in order, applies the state changes that they show, and lets command
//! handlers wait without stalling the client's output.

mod drain;
mod links;

use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use lockgate_core::domain::LockKey;
use lockgate_engine::LockError;

use super::backend::{Admission, CommandEffect, Effect, SendCommand};
use super::{
    Backend, Client, ClientInput, DedicatedBackend, Disconnected, SerialError, SerialResult, SessionAuth, SharedLinks,
};
use crate::clients::{ClientInfo, ControlRequest};
use crate::wire::{encoded, error_reply, parse_request_frame};
use crate::worker::{Worker, spawn_with_result};
use lockgate_upstream::connect::{Identity, LinkKey};

/// A client's socket, authentication state and upstream links, as command handlers use them.
pub struct Connection {
    pub client: Client,
    pub input: ClientInput,
    pub auth: SessionAuth,
    pub backend: Backend,
}

impl Connection {
    pub fn worker(&self) -> &Rc<Worker> {
        &self.client.worker
    }

    pub fn info(&self) -> &Arc<ClientInfo> {
        self.client.info()
    }

    pub fn key(&self) -> &LinkKey {
        self.auth.key()
    }

    pub fn dedicated(&self) -> Option<&DedicatedBackend> {
        self.backend.dedicated()
    }

    pub fn dedicated_mut(&mut self) -> Option<&mut DedicatedBackend> {
        self.backend.dedicated_mut()
    }

    /// Switches the identity, database and protocol of further commands to `key`.
    pub fn set_link_key(&mut self, key: LinkKey) {
        if let Backend::Shared(links) = &mut self.backend {
            links.set_link_key(&self.client.worker, &key);
        }
        let has_password = matches!(&key.identity, Identity::Named(credentials) if !credentials.password.is_empty());
        self.client.output.has_logged_in.set(has_password);
        if key.identity != Identity::Unauthenticated {
            self.client.open_subscriber.take();
            // The client could now read values, and would cache them without ever getting an invalidation.
            if self.client.has_feigned_tracking.get() {
                self.info().send_control_request(ControlRequest::Kill);
            }
        }
        self.auth.set_link_key(key);
    }

    /// Records that the upstream has switched the dedicated link, if any, to `key`, and uses `key` for further commands.
    pub fn record_link_key_change(&mut self, key: LinkKey) {
        if let Some(dedicated) = self.dedicated_mut() {
            dedicated.record_link_key(key.clone());
        }
        self.set_link_key(key);
    }

    /// Applies changes to the user list. Fails if the connection must be closed as a result.
    pub fn refresh_permissions(&mut self) -> Result<(), Disconnected> {
        let Some(account) = &mut self.auth.account else { return Ok(()) };
        let known_version = account.user_list_version;
        let recheck = self.backend.dedicated_mut().and_then(|dedicated| dedicated.acl_recheck.as_deref_mut());
        if !account.refresh_user(recheck) {
            return Err(Disconnected);
        }
        if account.user_list_version != known_version
            && let Some(calls) = self.client.async_calls()
        {
            calls.fail_calls(|key, is_alternative| self.acquire_denial(key, is_alternative));
        }
        Ok(())
    }

    /// The error for a client that may no longer wait for `key`, by itself or as one of the keys of a `LOCK.ACQUIREANY`.
    fn acquire_denial(&self, key: &LockKey, is_alternative: bool) -> Option<LockError> {
        let denial = |args: &[&[u8]]| {
            let command = encoded(args);
            self.auth.authorizer().authorize(&command, parse_request_frame(&command)?, key.db).err()
        };
        let refusal = match is_alternative {
            true => denial(&[b"LOCK.ACQUIREANY", b"1", &key.name, b"owner"]),
            false => denial(&[b"LOCK.PRIORITY", &key.name, b"owner", b"normal"]).and(denial(&[
                b"LOCK.ACQUIRE",
                &key.name,
                b"owner",
            ])),
        }?;
        Some(LockError::Relayed(String::from_utf8_lossy(refusal.error_text.as_ref()).into_owned()))
    }

    pub fn is_idle(&self) -> bool {
        self.client.output.is_idle() && self.dedicated().is_none_or(|dedicated| dedicated.state.has_no_pending())
    }

    /// Whether a failed `HELLO` has left the user of the dedicated link unknown.
    pub fn is_user_unknown(&self) -> bool {
        self.dedicated().is_some_and(|dedicated| dedicated.state.session_changes.is_user_unknown)
    }

    /// Returns whether `CLIENT REPLY` allows the current command's reply. Call it once per command, because it consumes a `SKIP`.
    pub fn apply_reply_mode(&mut self) -> bool {
        self.dedicated_mut().is_none_or(|dedicated| dedicated.state.apply_reply_mode())
    }

    /// Sends a reply that Lockgate generated, unless `CLIENT REPLY` suppresses it.
    pub fn send_reply(&mut self, reply: &[u8]) {
        match self.apply_reply_mode() {
            true => self.client.output.answer(reply),
            false => self.client.output.answer_silently(),
        }
        self.client.output.flush();
    }

    /// Pushes `lock.lost` for renewed locks that were lost, unless a frame is partly written.
    pub fn notify_lost_locks(&self) {
        if self.client.keepalives.has_lost_lock() && self.dedicated().is_none_or(DedicatedBackend::is_between_frames) {
            self.client.notify_lost_locks(self.key().resp);
        }
    }

    /// Tells a subscriber to Sentinel events what has changed, unless replies are pending.
    pub fn send_sentinel_events(&mut self) {
        let client = &self.client;
        let mut open_subscriber = client.open_subscriber.borrow_mut();
        let (subscriber, can_receive) = match self.backend.dedicated_mut() {
            Some(dedicated) => dedicated.sentinel_subscriber(),
            None => (open_subscriber.as_deref_mut(), true),
        };
        let Some(subscriber) = subscriber else { return };
        subscriber.start(&client.worker.shared, || client.route());
        if can_receive && client.output.pending_replies() == 0 {
            let messages = subscriber.take_messages(&client.worker.shared, || client.route(), self.auth.key().resp);
            if !messages.is_empty() {
                client.output.push(&messages);
                client.output.flush();
            }
        }
    }

    /// Awaits `work` while flushing output, and cancels it if the connection breaks or is killed.
    pub async fn while_connected<F: Future>(&self, work: F) -> Result<F::Output, Disconnected> {
        let mut work = pin!(work);
        poll_fn(|cx| {
            self.notify_lost_locks();
            self.client.try_flush(cx)?;
            work.as_mut().poll(cx).map(Ok)
        })
        .await
    }

    /// Awaits `work` in a task of its own, which continues if the client disconnects.
    pub async fn run_to_completion<T: 'static>(
        &self,
        work: impl Future<Output = T> + 'static,
    ) -> Result<T, Disconnected> {
        self.while_connected(spawn_with_result(work)).await?.ok_or(Disconnected)
    }

    /// Sends one stateless request with this client's identity, and returns the reply instead of forwarding it.
    pub async fn call_upstream(&self, request: Vec<u8>) -> SerialResult<Vec<u8>> {
        Ok(self.while_connected(self.auth.call_upstream(request)).await??)
    }

    /// Sends a stateless command on the current link. Returns `false`, without sending it, if the client's identity must be checked first.
    pub fn poll_forward_stateless(
        &mut self,
        cx: &mut Context<'_>,
        (command, effect): (&[u8], Effect<'_>),
        send: &mut SendCommand<'_>,
    ) -> Poll<Result<bool, Disconnected>> {
        self.notify_lost_locks();
        self.client.try_flush(cx)?;
        match &mut self.backend {
            Backend::Shared(links) => {
                let sent = Admission::new(links, &self.client).poll_send(cx, &self.auth, (1, effect), send);
                if sent.is_pending() && self.auth.needs_auth_check() {
                    return Poll::Ready(Ok(false));
                }
                ready!(sent)?;
            }
            Backend::Dedicated(dedicated) => dedicated.forward_with_effect(command, CommandEffect::None),
        }
        Poll::Ready(Ok(true))
    }

    /// Forwards data from the dedicated link to the client, and releases the link when it is no longer needed.
    pub fn poll_dedicated_replies(&mut self, cx: &mut Context<'_>) -> Result<(), Disconnected> {
        let Some(dedicated) = self.dedicated_mut() else { return Ok(()) };
        dedicated.link.poll_flush(cx);
        while let Some(dedicated) = self.backend.dedicated_mut()
            && dedicated.read_replies(cx, &self.client)?
        {
            // Publish the state before flushing, so that other clients see it once this client has its reply.
            self.apply_session_changes();
            self.client.output.poll_flush(cx);
        }
        self.apply_session_changes();
        self.release_dedicated_if_idle();
        Ok(())
    }

    /// Applies and publishes the changes and authentication failures that replies on the dedicated link have shown.
    fn apply_session_changes(&mut self) {
        let Some(dedicated) = self.backend.dedicated_mut() else { return };
        let changes = &mut dedicated.state.session_changes;
        for credentials in std::mem::take(&mut changes.wrong_credentials) {
            self.auth.record_wrong_password(&Identity::Named(credentials.into()));
        }
        let accepted = std::mem::take(&mut changes.accepted);
        let key = (!accepted.is_empty()).then(|| self.auth.apply_session_changes(accepted));
        if let Some(key) = key.filter(|key| key != self.key()) {
            self.record_link_key_change(key);
            // The reply to the login is already sent, so a client over its user's connection limit is closed without an error.
            if self.auth.acquire_connection_permit(true).is_err() {
                self.info().send_control_request(ControlRequest::Kill);
            }
        }
        // Publish the status last: once it shows the user as verified, other threads trust the user name in the client's profile.
        if let Some(dedicated) = self.dedicated() {
            dedicated.state.publish_status(&self.info().status);
        }
    }

    fn release_dedicated_if_idle(&mut self) {
        if self.dedicated().is_some_and(DedicatedBackend::is_releasable)
            && !self.info().needs_dedicated_link()
            && self.client.output.pending_replies() == 0
            && self.client.output.is_keeping_up()
            // The link may have been acquired for a command that is still incomplete.
            && self.input.scanner.is_between_commands()
        {
            self.use_shared_links();
        }
    }

    /// Switches the session to shared links, and releases its dedicated link if it has one. No replies may be pending.
    pub fn use_shared_links(&mut self) {
        let links = SharedLinks::new(&self.client, self.auth.key());
        if let Backend::Dedicated(dedicated) = std::mem::replace(&mut self.backend, Backend::Shared(links)) {
            dedicated.release(&self.client);
        }
    }

    /// Tells the client why its command failed. Returns an error if the connection has to be closed.
    pub async fn report_error(&mut self, error: SerialError) -> Result<(), Disconnected> {
        // The replies on a dedicated link can change `CLIENT REPLY`.
        if matches!(error, SerialError::Reply(_) | SerialError::Unavailable(_))
            && self.dedicated().is_some_and(|dedicated| dedicated.state.owes_replies())
        {
            Box::pin(self.drain_replies()).await?;
        }
        match error {
            SerialError::Disconnected => return Err(Disconnected),
            SerialError::Reply(reply) => self.send_reply(&reply),
            SerialError::Close(reply) => {
                self.send_reply(&reply);
                return self.close().await;
            }
            SerialError::Unavailable(_) if self.worker().closes_clients_on_outage() => return self.close().await,
            SerialError::Unavailable(line) => self.send_reply(&error_reply(line)),
        }
        Ok(())
    }

    /// Writes the buffered output, and then fails so that the session ends.
    pub async fn close(&self) -> Result<(), Disconnected> {
        self.client.flush().await.and(Err(Disconnected))
    }

    /// Sends the connection's last reply and ends the session, as for `QUIT`.
    pub async fn reply_and_close(&mut self, reply: &[u8]) -> Result<(), Disconnected> {
        if self.dedicated().is_some_and(|dedicated| !dedicated.modes().replies_enabled()) {
            return self.wait_for_client_close().await;
        }
        self.send_reply(reply);
        self.close().await
    }

    /// Handles `QUIT` or a self-`CLIENT KILL` while replies are suppressed. Redis closes only after writing a reply, so the connection
    /// stays open, silent and ignoring input, until the client closes it.
    async fn wait_for_client_close(&mut self) -> Result<(), Disconnected> {
        self.info().status.is_quitting.store(true, Ordering::Relaxed);
        if let Some(dedicated) = self.dedicated_mut() {
            dedicated.state.modes.mute();
        }
        poll_fn(|cx| {
            self.client.try_flush(cx)?;
            if !self.worker().is_draining() {
                self.poll_dedicated_replies(cx)?;
                ready!(self.input.poll_discard(cx, &self.client.worker));
            }
            Poll::Ready(Err(Disconnected))
        })
        .await
    }
}
