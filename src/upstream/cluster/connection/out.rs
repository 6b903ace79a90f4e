//! The output of a cluster connection: replies in order, with the nodes' pushes inserted between them.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::task::Waker;

use tokio::sync::Notify;

use crate::upstream::link::{Hears, Loss, Sink};
use crate::upstream::pipe::Flow;

/// Overflow size above which links stop reading from the nodes.
const ROOM: usize = 1 << 20;

pub(super) struct Out {
    me: Weak<Out>,
    outgoing: Flow,
    /// Bytes that did not fit into the pipe.
    waiting: RefCell<Vec<u8>>,
    is_writing: Cell<bool>,
    /// A reply is partly written, so pushes must wait.
    is_within: Cell<bool>,
    told: RefCell<Vec<Vec<u8>>>,
    came: Notify,
    is_lost: Cell<bool>,
    lost: Notify,
    stalled: RefCell<Vec<Waker>>,
}

impl Out {
    pub(super) fn new(outgoing: Flow) -> Rc<Out> {
        Rc::new_cyclic(|me| Out {
            me: me.clone(),
            outgoing,
            waiting: RefCell::default(),
            is_writing: Cell::new(false),
            is_within: Cell::new(false),
            told: RefCell::default(),
            came: Notify::new(),
            is_lost: Cell::new(false),
            lost: Notify::new(),
            stalled: RefCell::default(),
        })
    }

    /// Resolves when a reply has arrived since the previous call.
    pub(super) async fn came(&self) {
        self.came.notified().await;
    }

    /// Resolves when the connection is broken.
    pub(super) async fn is_lost(&self) {
        if !self.is_lost.get() {
            self.lost.notified().await;
        }
    }

    /// Marks the connection as broken, which ends its task.
    pub(super) fn breaks(&self) {
        self.is_lost.set(true);
        self.lost.notify_one();
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.borrow().len() > ROOM
    }

    fn write(&self, bytes: &[u8]) {
        let mut waiting = self.waiting.borrow_mut();
        let mut rest = bytes;
        while waiting.is_empty() && !rest.is_empty() {
            match self.outgoing.try_write(rest) {
                Ok(n) => rest = &rest[n..],
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => break,
                // The reader has closed the pipe.
                Err(_) => return,
            }
        }
        if rest.is_empty() {
            return;
        }
        waiting.extend_from_slice(rest);
        drop(waiting);
        if let Some(out) = self.me.upgrade() {
            out.keeps_writing();
        }
    }

    /// Starts a task that writes the overflow as the pipe drains, unless one is running.
    fn keeps_writing(self: &Rc<Self>) {
        if self.is_writing.replace(true) {
            return;
        }
        let out = self.clone();
        tokio::task::spawn_local(async move {
            loop {
                let is_over = std::future::poll_fn(|cx| out.outgoing.poll_writable(cx)).await.is_err();
                let mut waiting = out.waiting.borrow_mut();
                match out.outgoing.try_write(&waiting) {
                    Ok(n) => drop(waiting.drain(..n)),
                    Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                    Err(_) => waiting.clear(),
                }
                if waiting.len() < ROOM / 2 {
                    out.stalled.take().iter().for_each(Waker::wake_by_ref);
                }
                if is_over || waiting.is_empty() {
                    out.is_writing.set(false);
                    return;
                }
            }
        });
    }

    /// Tells a tracking client that any key may have changed.
    pub(super) fn invalidates_all(&self) {
        self.tell(b">2\r\n$10\r\ninvalidate\r\n_\r\n".to_vec());
    }

    /// Writes a push frame, or queues it until the current reply is complete.
    pub(super) fn tell(&self, frame: Vec<u8>) {
        if self.is_within.get() {
            self.told.borrow_mut().push(frame);
        } else {
            self.write(&frame);
        }
    }
}

impl Sink for Out {
    fn deliver(&self, bytes: &[u8], ended: u32) {
        self.write(bytes);
        self.is_within.set(ended == 0);
        if ended > 0 {
            self.told.take().iter().for_each(|frame| self.write(frame));
            self.came.notify_one();
        }
    }

    fn flush(&self) {}

    fn has_room(&self) -> bool {
        !self.is_full()
    }

    fn wake_when_room(&self, waker: &Waker) {
        let mut stalled = self.stalled.borrow_mut();
        if !stalled.iter().any(|known| known.will_wake(waker)) {
            stalled.push(waker.clone());
        }
    }

    fn lost(&self, replies: u32, _cut: bool, why: &Loss) {
        match why {
            Loss::Refused(line) => {
                for _ in 0..replies {
                    self.deliver(&[line, &b"\r\n"[..]].concat(), 1);
                }
            }
            // Close the connection as a failed server would, so that the client reconnects.
            Loss::NotSent(_) | Loss::Unknown(_) => self.breaks(),
        }
    }
}

/// Forwards the pushes from a cluster connection's dedicated links.
pub(super) struct NodeHearer {
    pub out: Rc<Out>,
    /// `CLIENT TRACKING` is enabled on the links.
    pub is_tracking: bool,
}

impl Hears for NodeHearer {
    fn hear(&self, push: Vec<u8>) {
        self.out.tell(push);
    }

    fn ended(&self) {
        if self.is_tracking {
            // Keys read on the closed link are no longer tracked.
            self.out.invalidates_all();
        }
    }
}

/// Discards replies.
pub(super) struct Nobody(pub Rc<Out>);

impl Sink for Nobody {
    fn deliver(&self, _bytes: &[u8], _ended: u32) {}
    fn flush(&self) {
        self.0.came.notify_one();
    }
    fn lost(&self, _replies: u32, _cut: bool, _why: &Loss) {}
}
