//! The client's side of a session: its input, its output, and the pushes that Lockgate sends on its own.

mod input;
mod maint_notifications;
mod output;
mod sent_scripts;
mod server_state;
mod topology;
mod withheld_reply;

use std::cell::{Cell, OnceCell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

pub use self::input::ClientInput;
use self::maint_notifications::MaintNotifications;
pub use self::output::{BIG_REPLY_BYTES, ClientOutput, DelayedOutput, Position, ReplyRun, ReplySlot, ReplyStream};
use self::sent_scripts::SentScripts;
pub use self::server_state::Prerequisite;
pub use self::topology::SentinelSubscriber;
pub use self::withheld_reply::WithheldReply;
use super::backend::{CallOrder, HeldCommands};
use super::error::Disconnected;
use crate::clients::{ClientInfo, ClientOutputBuffer, ClientRegistration};
use crate::discovery::ClientRoute;
use crate::topology_reader::TopologyReader;
use crate::wire::start_push_frame;
use crate::worker::Worker;
use lockgate_core::domain::Resp;
use lockgate_engine::{AsyncCalls, KeepaliveLocks, LockError, LostLock};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::protocol::frame;
use lockgate_resp::protocol::request::RequestFrame;
use lockgate_upstream::cluster::written::UnreplicatedWrites;
use lockgate_upstream::transport::socket::Writer;

/// A connected client: its registry entry, its output, and the notifications that Lockgate sends to it.
pub struct Client {
    pub worker: Rc<Worker>,
    registration: ClientRegistration,
    pub output: Rc<ClientOutput>,
    /// The locks that Lockgate renews for this client, which is notified if one is lost.
    pub keepalives: KeepaliveLocks,
    /// Set once the client has used `ASYNC` or `LOCK.POLL`.
    async_calls: OnceCell<Rc<AsyncCalls>>,
    /// Set once the client has made a pipelined lock call.
    call_order: OnceCell<Rc<CallOrder>>,
    /// Set once the client has sent a command to a sharded upstream.
    held_commands: OnceCell<Rc<HeldCommands>>,
    /// On a cluster, the slots that the client has written since its last satisfied `WAIT`.
    pub written_slots: Option<Rc<RefCell<UnreplicatedWrites>>>,
    sent_scripts: SentScripts,
    /// The number of server changes before the client's first command that may have reached a server.
    changes_at_first_use: OnceCell<u64>,
    /// It has been given a slot map, or has sent a command that only cluster clients use.
    pub follows_moved: Cell<bool>,
    /// The version of the directory up to which its slot map is known to name no node that stops.
    pub slot_map_version: Cell<u64>,
    pub topology_reader: Cell<TopologyReader>,
    /// Its subscriptions to Sentinel events without a password, which the upstream does not know of.
    pub open_subscriber: RefCell<Option<Box<SentinelSubscriber>>>,
    /// Its `CLIENT TRACKING` was accepted without a password, and has no effect.
    pub has_feigned_tracking: Cell<bool>,
    /// Set if the client asked to be notified before this process shuts down.
    maint_notifications: Cell<Option<MaintNotifications>>,
}

impl Client {
    pub fn new(worker: Rc<Worker>, registration: ClientRegistration, writer: Writer) -> Client {
        worker.dead_client_monitor.add_connection(&writer);
        let outbox =
            ClientOutputBuffer::new(worker.shared.startup_config.limits.output_buffer.0, &worker.shared.output_budget);
        let id = registration.client_info.id;
        let registry = worker.shared.registry.clone();
        let output = Rc::new(ClientOutput::new(writer, outbox, worker.closes_clients_on_outage(), id, registry));
        Client {
            written_slots: worker.shared.topology.cluster().map(|_| Rc::default()),
            worker,
            registration,
            output,
            keepalives: KeepaliveLocks::default(),
            async_calls: OnceCell::new(),
            call_order: OnceCell::new(),
            held_commands: OnceCell::new(),
            sent_scripts: SentScripts::default(),
            changes_at_first_use: OnceCell::new(),
            follows_moved: Cell::new(false),
            slot_map_version: Cell::new(0),
            topology_reader: Cell::default(),
            open_subscriber: RefCell::default(),
            has_feigned_tracking: Cell::new(false),
            maint_notifications: Cell::new(None),
        }
    }

    /// Records which slots of a cluster the complete `command` may write.
    #[inline]
    pub fn record_writes(&self, command: &[u8], frame: &RequestFrame) {
        if let Some(slots) = &self.written_slots {
            slots.borrow_mut().new_slots.add_command(&self.worker.links().upstream_info(), command, frame);
        }
    }

    pub fn info(&self) -> &Arc<ClientInfo> {
        &self.registration.client_info
    }

    #[inline]
    pub fn call_order(&self) -> Option<&CallOrder> {
        self.call_order.get().map(Rc::as_ref)
    }

    #[inline]
    pub fn start_call_order(&self) -> &Rc<CallOrder> {
        self.call_order.get_or_init(Rc::default)
    }

    #[inline]
    pub fn held_commands(&self) -> Option<&Rc<HeldCommands>> {
        self.held_commands.get()
    }

    #[inline]
    pub fn start_held_commands(&self) -> &HeldCommands {
        self.held_commands.get_or_init(Rc::default)
    }

    /// Whether the latest lock call blocks. Only another blocking acquire may then be started.
    #[inline]
    pub fn is_blocking(&self) -> bool {
        self.call_order().is_some_and(CallOrder::is_blocking)
    }

    pub fn wake_when_unblocked(&self) {
        self.call_order().inspect(|calls| _ = calls.check_unblocked());
    }

    pub fn async_calls(&self) -> Option<&Rc<AsyncCalls>> {
        self.async_calls.get()
    }

    pub fn start_async_calls(&self) -> &Rc<AsyncCalls> {
        self.async_calls.get_or_init(|| self.worker.lock_service().start_async_calls(self.keepalives.clone()))
    }

    pub fn has_waiting_async_call(&self) -> bool {
        self.async_calls().is_some_and(|calls| calls.has_waiting_call())
    }

    /// Whether closing the connection would end a renewal, a wait, or a grant that the client has yet to poll.
    pub fn has_lock_state(&self) -> bool {
        !self.keepalives.is_empty()
            || self.async_calls().is_some_and(|calls| calls.has_waiting_call() || calls.has_outcome())
    }

    /// Prepares the connection for `command`. Fails if that could lead to an outcome for which there is no room.
    #[inline]
    pub fn admit_lock_command(&self, command: &LockCommand) -> Result<(), LockError> {
        match command.is_async() {
            true => self.start_async_calls().ensure_room(),
            false => {
                self.async_calls().filter(|_| command.may_have_outcome()).map_or(Ok(()), |calls| calls.ensure_room())
            }
        }
    }

    pub fn route(&self) -> ClientRoute {
        topology::client_route(&self.worker.shared, &self.info().origin, self.topology_reader.get())
    }

    pub fn set_waker(&self, waker: &Waker) {
        self.info().set_waker(waker);
        self.output.set_waker(waker);
        self.keepalives.set_session_waker(waker);
    }

    pub fn is_disconnected(&self) -> bool {
        self.output.is_broken() || self.info().is_killed()
    }

    /// Writes as much output as possible. Fails if the connection is broken or killed.
    pub fn try_flush(&self, cx: &mut Context<'_>) -> Result<(), Disconnected> {
        self.output.poll_flush(cx);
        if self.is_disconnected() { Err(Disconnected) } else { Ok(()) }
    }

    pub async fn flush(&self) -> Result<(), Disconnected> {
        self.output.delayed.set(None);
        poll_fn(|cx| {
            self.try_flush(cx)?;
            if self.output.is_flushed() { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// Sends a `lock.lost` push (RESP3 only) for each auto-renewed lock that was lost. The push does not wait for pending replies, because
    /// a hanging upstream would never send them.
    pub fn notify_lost_locks(&self, resp: Resp) {
        if !self.output.can_push_before_replies() {
            return self.output.has_waiting_push.set(true);
        }
        while let Some(LostLock { key, owner, reason, .. }) = self.keepalives.take_lost_lock() {
            if resp == Resp::V3 {
                let mut push = start_push_frame("lock.lost", 3);
                for part in [&*key, owner.as_bytes(), reason.as_bytes()] {
                    frame::bulk(part, &mut push);
                }
                self.output.push(&push);
            }
        }
        self.output.flush();
    }

    /// Whether the client's commands are answered with `MOVED`, because this node is about to stop.
    #[inline]
    pub fn is_redirected(&self) -> bool {
        self.follows_moved.get() && self.worker.is_leaving()
    }

    pub fn set_maint_notifications(&self, options: &[&[u8]]) {
        self.maint_notifications.set(MaintNotifications::parse(options));
    }

    /// Sends the `MOVING` push, which warns of a shutdown, if it is due. No frame may be partly written.
    pub fn send_moving_push(&self) {
        if let Some(mut notifications) = self.maint_notifications.get()
            && let Some(push) = notifications.take_moving_push(&self.worker, self.info(), self.has_lock_state())
        {
            self.output.push(&push);
            self.output.flush();
            self.maint_notifications.set(Some(notifications));
        }
    }

    /// Whether `MOVING` may be sent only ahead of a reply. A client that read it later would move to a node that may have stopped by then.
    pub fn is_notified_with_reply(&self) -> bool {
        let names_other_node =
            || self.worker.shared.shutdown_redirect.get().is_some_and(|drain| !drain.has_successor_process);
        self.topology_reader.get() == TopologyReader::RedisPy && names_other_node() && !self.has_lock_state()
    }

    /// Whether the client has had enough time to reconnect elsewhere during shutdown.
    pub fn may_close_for_drain(&self) -> bool {
        let awaited_since = || {
            let drain = self.worker.shared.shutdown_redirect.get();
            drain.filter(|_| self.is_notified_with_reply() && self.has_moving_push()).map(|drain| drain.started_at)
        };
        let notified_at = self.maint_notifications.get().and_then(|notifications| notifications.notified_at);
        let notified_at = notified_at.or_else(awaited_since);
        self.worker.may_close_for_drain(self.info(), notified_at)
    }

    pub fn has_maint_notifications(&self) -> bool {
        self.maint_notifications.get().is_some()
    }

    pub fn is_moving_push_due(&self) -> bool {
        !self.is_notified_with_reply() && self.has_moving_push()
    }

    fn has_moving_push(&self) -> bool {
        let Some(notifications) = self.maint_notifications.get() else { return false };
        notifications.due(&self.worker, self.info(), self.has_lock_state()).is_some()
    }
}
