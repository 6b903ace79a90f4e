//! The only ways to send a reply. A command first enters the [queue](super::queue), and gets a handle that writes to its position and
//! nowhere else. Dropping a handle before its replies have ended closes the connection.

use std::rc::Rc;
use std::task::Waker;

use super::queue::{OutOfStep, Position};
use super::writer::{BIG_REPLY_BYTES, ClientOutput, EnteredCommands, LastRun, OutputState};
use lockgate_upstream::link::{Link, ReplyLoss, ReplySink, Transaction};

impl ClientOutput {
    /// Sends `count` complete commands on a shared link.
    #[inline]
    pub fn forward(self: &Rc<Self>, link: &Link, commands: &[u8], count: u32) {
        link.send(commands, &self.run_on(link, count), count);
    }

    pub fn forward_transaction(self: &Rc<Self>, link: &Link, transaction: &Transaction<'_>) {
        link.send_transaction(transaction, &self.run_on(link, transaction.count));
    }

    /// Enters `count` commands that are about to be sent on `link`.
    #[inline]
    fn run_on(self: &Rc<Self>, link: &Link, count: u32) -> Rc<dyn ReplySink> {
        let link_address = std::ptr::from_ref(link).addr();
        self.extend_last_run(link_address, count).unwrap_or_else(|| {
            let place = self.enter(count);
            let position = place.position;
            let sink: Rc<dyn ReplySink> = Rc::new(ReplyRun(place));
            self.last_run.replace(Some(LastRun { sink: Rc::downgrade(&sink), position, link_address }));
            sink
        })
    }

    /// Adds commands to the latest run, if nothing has come since. Only the replies of one link arrive in order.
    #[inline]
    fn extend_last_run(&self, link_address: usize, count: u32) -> Option<Rc<dyn ReplySink>> {
        let last = self.last_run.borrow();
        let last = last.as_ref().filter(|last| last.link_address == link_address)?;
        let sink = last.sink.upgrade().filter(|_| self.queue.borrow_mut().try_extend(last.position, count.into()))?;
        self.expect_replies(count);
        Some(sink)
    }

    /// Enters `count` commands that the caller sends on a shared link itself.
    pub fn begin_run(self: &Rc<Self>, count: u32) -> ReplyRun {
        ReplyRun(self.enter(count))
    }

    /// Enters one command whose reply Lockgate makes later.
    #[inline]
    pub fn reserve(self: &Rc<Self>) -> ReplySlot {
        ReplySlot(self.enter(1))
    }

    /// Enters one command with its reply. The caller flushes.
    pub fn answer(self: &Rc<Self>, reply: &[u8]) {
        self.reserve().fill(reply);
    }

    /// Enters one command that gets no reply, as under `CLIENT REPLY OFF`.
    pub fn answer_silently(&self) {
        self.entered.update(|entered| EnteredCommands { counted: entered.counted + 1, ..entered });
    }

    pub fn open_stream(self: &Rc<Self>) -> ReplyStream {
        let position = self.queue.borrow_mut().enter(1);
        ReplyStream(Place { output: self.clone(), position })
    }

    pub fn entered_commands(&self) -> EnteredCommands {
        self.entered.get()
    }

    /// Closes the connection unless one command has entered since `before`. On a dedicated link, Lockgate may send several for it.
    pub fn check_one_entered(&self, before: EnteredCommands) {
        let now = self.entered.get();
        match (now.counted - before.counted, now.streamed - before.streamed) {
            (0, 0) => self.close_out_of_step(OutOfStep::MissingReply),
            (2.., _) => self.close_out_of_step(OutOfStep::ExcessReply),
            _ => {}
        }
    }

    #[inline]
    fn enter(self: &Rc<Self>, count: u32) -> Place {
        self.expect_replies(count);
        Place { output: self.clone(), position: self.queue.borrow_mut().enter(count.into()) }
    }

    #[inline]
    fn expect_replies(&self, count: u32) {
        self.pending_replies.set(self.pending_replies.get() + u64::from(count));
        let entered = self.entered.get();
        self.entered.set(EnteredCommands { counted: entered.counted + u64::from(count), ..entered });
    }
}

/// An entry of a client's queue.
struct Place {
    output: Rc<ClientOutput>,
    position: Position,
}

impl Place {
    /// Returns whether the entry has taken the bytes.
    #[inline]
    fn write(&self, bytes: &[u8], completed: u32) -> bool {
        let output = &*self.output;
        let mut queue = self.output.queue.borrow_mut();
        if let Err(error) = queue.receive(self.position, bytes, completed.into(), |bytes| output.write(bytes)) {
            output.close_out_of_step(error);
            return false;
        }
        if queue.buffered_bytes() > 0 && queue.buffered_bytes() > output.limit_bytes() {
            output.disconnect_slow_client();
        }
        true
    }

    /// Like [`Self::write`], for replies that count as pending.
    #[inline]
    fn write_pending(&self, bytes: &[u8], completed: u32) {
        if self.write(bytes, completed) {
            self.output.pending_replies.set(self.output.pending_replies.get() - u64::from(completed));
            if self.output.wakes_on_each_reply.get() {
                self.output.wake();
            }
        }
    }

    fn set_mid_frame(&self, is_mid_frame: bool) {
        self.output.queue.borrow_mut().set_mid_frame(self.position, is_mid_frame);
    }
}

impl Drop for Place {
    #[inline]
    fn drop(&mut self) {
        if !self.output.queue.borrow().is_complete(self.position) {
            self.output.close_out_of_step(OutOfStep::MissingReply);
        }
    }
}

/// The place of one reply that Lockgate makes.
pub struct ReplySlot(Place);

impl ReplySlot {
    #[inline]
    pub fn position(&self) -> Position {
        self.0.position
    }

    #[inline]
    pub fn fill(self, reply: &[u8]) {
        self.0.write_pending(reply, 1);
    }
}

/// The place of the replies to consecutive commands on one shared link.
pub struct ReplyRun(Place);

impl ReplyRun {
    pub(in crate::session::client) fn output(&self) -> &ClientOutput {
        &self.0.output
    }

    /// A sink that writes to this run, and then calls `observe` with the bytes and the number of completed replies.
    pub fn observed_by(self, observe: impl Fn(&[u8], u32) + 'static) -> Rc<dyn ReplySink> {
        Rc::new(ObservedRun(self, observe))
    }
}

impl ReplySink for ReplyRun {
    fn deliver(&self, bytes: &[u8], completed: u32) {
        self.0.write_pending(bytes, completed);
        let output = &*self.0.output;
        if completed == 0 {
            output.current_reply_bytes.set(output.current_reply_bytes.get() + bytes.len() as u64);
        } else if output.current_reply_bytes.replace(0) > BIG_REPLY_BYTES {
            output.had_big_reply.set(true);
        }
        let (replies, total_bytes) = output.reply_stats.get();
        output.reply_stats.set((replies + u64::from(completed), total_bytes + bytes.len() as u64));
    }

    fn note_partial_reply(&self) {
        self.0.set_mid_frame(true);
    }

    fn flush(&self) {
        self.0.output.flush();
    }

    fn has_room(&self) -> bool {
        let Place { output, position } = &self.0;
        // The reply that this one waits for may be behind it on its link. The limit on the client's output still applies.
        let may_block_earlier = output.has_reordered_commands.get() && !output.queue.borrow().is_first(*position);
        output.state.get() == OutputState::Broken || output.is_keeping_up() || may_block_earlier
    }

    fn wake_when_room(&self, waker: &Waker) {
        *self.0.output.blocked_link_waker.borrow_mut() = Some(waker.clone());
    }

    fn on_replies_lost(&self, replies: u32, is_partial: bool, loss: &ReplyLoss) {
        let output = &self.0.output;
        let error = output.error_for_loss(loss);
        output.has_lost_reply.update(|has_lost| has_lost || error.is_none() || is_partial);
        match error {
            None => output.close_after_flush(),
            // Part of a reply was already sent, so the client could not parse anything after it.
            Some(_) if is_partial => output.state.set(OutputState::Broken),
            Some(_) => {}
        }
        let error = error.unwrap_or_default();
        (0..replies).for_each(|_| self.0.write_pending(&error, 1));
    }
}

struct ObservedRun<F>(ReplyRun, F);

impl<F: Fn(&[u8], u32)> ReplySink for ObservedRun<F> {
    fn deliver(&self, bytes: &[u8], completed: u32) {
        self.0.deliver(bytes, completed);
        self.1(bytes, completed);
    }

    fn note_partial_reply(&self) {
        self.0.note_partial_reply();
    }

    fn flush(&self) {
        self.0.flush();
    }

    fn has_room(&self) -> bool {
        self.0.has_room()
    }

    fn wake_when_room(&self, waker: &Waker) {
        self.0.wake_when_room(waker);
    }

    fn on_replies_lost(&self, replies: u32, is_partial: bool, loss: &ReplyLoss) {
        self.0.on_replies_lost(replies, is_partial, loss);
    }
}

/// The place of what comes from a dedicated link. There a command can have any number of replies, with pushes between them, so the link's
/// reader says when they have ended.
pub struct ReplyStream(Place);

impl ReplyStream {
    /// Enters one more command. Closes the connection if a command that is answered elsewhere has come in between.
    pub fn add_command(&self) {
        let output = &self.0.output;
        output.entered.update(|entered| EnteredCommands { streamed: entered.streamed + 1, ..entered });
        if !output.queue.borrow().is_last(self.0.position) {
            output.close_out_of_step(OutOfStep::Overtaken);
        }
    }

    /// No push is sent from now on, until the stream ends or is [between frames](Self::set_between_frames).
    pub fn write(&self, bytes: &[u8]) {
        self.0.write(bytes, 0);
    }

    pub fn set_between_frames(&self, is_between_frames: bool) {
        self.0.set_mid_frame(!is_between_frames);
    }

    pub fn end(self) {
        self.0.write(b"", 1);
    }
}
