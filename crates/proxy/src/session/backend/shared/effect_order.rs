//! Makes a lock call take effect after the commands on data before it, and before those behind it.
//!
//! One server runs a link's commands in order. On a sharded upstream they go to different masters, and a redirect can delay even one of the same
//! slot. Only its reply shows that a command has run, so there a session has pending replies for one kind of command at a time.

use std::rc::Rc;

use lockgate_engine::Observation;
use lockgate_upstream::link::Link;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CommandKind {
    #[default]
    Data,
    /// A `LOCK.*` command, an intercepted `SET NX`, or a library's write to a lock.
    Lock,
    /// A write that is observed because it may turn out to be either.
    Undecided,
}

impl CommandKind {
    pub fn of(observation: &Observation) -> CommandKind {
        match () {
            () if observation.is_read() => CommandKind::Data,
            () if observation.is_admitted() => CommandKind::Lock,
            () => CommandKind::Undecided,
        }
    }
}

/// The link and the kind of the commands whose replies are pending, if any are.
#[derive(Default)]
pub struct EffectOrder {
    /// The session uses no other link until these replies have arrived.
    link: Option<Rc<Link>>,
    kind: CommandKind,
}

impl EffectOrder {
    #[inline]
    pub fn link(&self) -> Option<&Rc<Link>> {
        self.link.as_ref()
    }

    /// Whether a command of this kind has to wait for all pending replies.
    #[inline]
    pub fn must_wait(&self, kind: CommandKind, has_pending_replies: bool, is_sharded: impl FnOnce() -> bool) -> bool {
        kind != self.kind && has_pending_replies && is_sharded()
    }

    #[inline]
    pub fn on_send(&mut self, link: Rc<Link>, kind: CommandKind) -> &Rc<Link> {
        self.kind = kind;
        self.link.insert(link)
    }

    /// Lets the next command choose any link. No replies may be pending.
    #[inline]
    pub fn unbind_link(&mut self) {
        self.link = None;
    }
}
