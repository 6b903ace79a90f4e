//! The blocking acquires of a session whose first attempts are in a batch. Most get a free lock, and are answered there. One that does not is
//! handed to the session, which waits for it.
//!
//! Nothing may run before a blocking call has ended. Only further blocking acquires follow it into its batch, where the script skips them
//! unless it was granted. They then return to the session's input.
//!
//! In a cluster, calls for different slots have no order, and each follower has its own script. It cannot be skipped, so it is undone.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use lockgate_engine::LockAnswer;
use tokio::sync::oneshot;

/// After calls had to be taken back, this many go without followers. Each wait would otherwise repeat the rest of a pipeline.
const CALLS_WITHOUT_FOLLOWERS: u32 = 64;
/// A larger buffer of commands is freed when they are answered.
const IDLE_COMMANDS_MAX_BYTES: usize = 4 << 10;

/// A blocking call that its batch has not answered.
pub struct WaitingCall {
    pub answer: LocalBoxFuture<'static, LockAnswer>,
    /// The call's command, and those that were taken back behind it.
    pub commands: Vec<u8>,
    pub command_len: usize,
}

/// A blocking call's place among those that have scripts of their own, whose replies arrive in any order. Dropping it ends its turn.
pub struct Turn {
    previous: Option<TurnEnd>,
    is_awaited: Rc<Cell<bool>>,
    _end: oneshot::Sender<()>,
}

struct TurnEnd {
    ended: oneshot::Receiver<()>,
    is_awaited: Rc<Cell<bool>>,
}

impl Turn {
    /// Resolves when the call before this one has been finished.
    pub async fn begin(&mut self) {
        if let Some(TurnEnd { ended, is_awaited }) = self.previous.take() {
            is_awaited.set(true);
            let _ = ended.await;
        }
    }

    /// Whether the next call has its reply already, and is finished as soon as this turn ends.
    pub fn is_awaited(&self) -> bool {
        self.is_awaited.get()
    }
}

#[derive(Default)]
pub struct BlockingCalls {
    /// The commands of the calls in flight. The first `answered_bytes` are those of calls that have ended.
    commands: Vec<u8>,
    answered_bytes: usize,
    waiting: Option<Box<WaitingCall>>,
    calls_without_followers: u32,
    last_turn: Option<TurnEnd>,
}

impl BlockingCalls {
    /// Whether a blocking call keeps later commands from running.
    #[inline]
    pub fn is_blocking(&self) -> bool {
        !self.commands.is_empty() || self.waiting.is_some()
    }

    #[inline]
    pub fn has_waiting_call(&self) -> bool {
        self.waiting.is_some()
    }

    pub fn accepts_follower(&self) -> bool {
        self.calls_without_followers == 0 && self.waiting.is_none()
    }

    pub fn on_call(&mut self, command: &[u8]) {
        self.calls_without_followers = self.calls_without_followers.saturating_sub(1);
        self.commands.extend_from_slice(command);
    }

    pub fn next_turn(&mut self) -> Turn {
        let (_end, ended) = oneshot::channel();
        let is_awaited = Rc::<Cell<bool>>::default();
        Turn { previous: self.last_turn.replace(TurnEnd { ended, is_awaited: is_awaited.clone() }), is_awaited, _end }
    }

    /// The oldest call, whose command has `command_len` bytes, has its answer.
    pub fn on_answer(&mut self, command_len: usize) {
        self.answered_bytes += command_len;
        if self.answered_bytes == self.commands.len() {
            self.answered_bytes = 0;
            self.commands.clear();
            self.commands.shrink_to(IDLE_COMMANDS_MAX_BYTES);
        }
    }

    /// The oldest call goes on as `answer`. All later ones must be taken back.
    pub fn on_wait(&mut self, command_len: usize, answer: LocalBoxFuture<'static, LockAnswer>) {
        let mut commands = std::mem::take(&mut self.commands);
        commands.drain(..std::mem::take(&mut self.answered_bytes));
        if commands.len() > command_len {
            self.calls_without_followers = CALLS_WITHOUT_FOLLOWERS;
        }
        self.waiting = Some(Box::new(WaitingCall { answer, commands, command_len }));
    }

    #[inline]
    pub fn take_waiting_call(&mut self) -> Option<Box<WaitingCall>> {
        self.waiting.take()
    }
}
