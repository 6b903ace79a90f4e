//! What a node remembers about one key of a fair rule.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockgate_core::domain::{LockKey, MonotonicTime, PriorityLevel};
use lockgate_core::fair::wake_channel::MessageLibrary;
use lockgate_core::fair::{
    AwaitedPoller, Contender, ContenderId, Due, FirstAttempt, KeySize, PollerQueue, RefusalReply, WaitStyle,
};
use lockgate_telemetry::events::EventClient;
use tokio::sync::Notify;

use super::messages::KeyEvent;
use super::table::FairTable;
use crate::shared::NodeContext;

/// The memory of a key's state, of its contention with a watcher, and of a stored token, besides their texts.
const KEY_BYTES: usize = 256;
const CONTENTION_BYTES: usize = 1536;
const STORED_TOKEN_BYTES: usize = 160;
/// A read/write lock has two acquire scripts, and its clients may run two versions.
const REFUSAL_REPLIES_MAX: usize = 4;

/// The client of a poller's latest retry.
#[derive(Debug, Clone)]
pub struct PollerClient {
    pub client: Arc<EventClient>,
    pub priority: PriorityLevel,
    /// Notified when the turn of a delayed retry may have changed.
    pub turn_changed: Option<Arc<Notify>>,
}

/// A token that a lock script has stored in a key.
#[derive(Debug)]
pub(super) struct StoredToken {
    pub token: Arc<[u8]>,
    pub client: Arc<EventClient>,
    pub stored_at: MonotonicTime,
    pub until: MonotonicTime,
}

#[derive(Debug)]
pub(super) struct KeyState {
    pub key: LockKey,
    pub tokens: Vec<StoredToken>,
    pub contention: Option<Box<Contention>>,
    pub counted_bytes: usize,
}

/// The state of a key that has had pollers lately, on any node.
#[derive(Debug)]
pub(super) struct Contention {
    pub queue: PollerQueue<PollerClient>,
    /// By script.
    refusal_replies: Vec<(u64, RefusalReply)>,
    pub watch: Watch,
    /// For the watcher, which then looks for its subscription.
    pub has_new_poller: bool,
    /// Until when another node is taken to have `LOCK.*` waiters.
    pub peer_waiters_until: MonotonicTime,
    /// What the peers have yet to hear.
    pub event: Option<KeyEvent>,
    pub announced_head: Option<AwaitedPoller>,
}

/// Whether a task looks after pollers that wait for a message.
#[derive(Debug)]
pub(super) enum Watch {
    Due,
    /// It is notified of every change.
    Running(Arc<Notify>),
    NotNeeded,
}

impl Watch {
    pub fn is_due(&self) -> bool {
        matches!(self, Watch::Due)
    }

    pub fn is_run_by(&self, watcher: &Arc<Notify>) -> bool {
        matches!(self, Watch::Running(running) if Arc::ptr_eq(running, watcher))
    }
}

impl KeyState {
    pub fn new(key: &LockKey) -> KeyState {
        KeyState { key: key.clone(), tokens: Vec::new(), contention: None, counted_bytes: 0 }
    }

    pub fn queue(&mut self) -> Option<&mut PollerQueue<PollerClient>> {
        self.contention.as_mut().map(|contention| &mut contention.queue)
    }

    pub fn listed_count(&self) -> usize {
        self.contention.as_ref().map_or(0, |contention| contention.queue.listed().count())
    }

    /// The contention for a key that has refused somebody at `held_since`. `None` if it is new and there is no room for it.
    pub fn contend(&mut self, shared: &NodeContext, held_since: MonotonicTime) -> Option<&mut Contention> {
        if self.contention.is_none() && shared.fair.reserve_room() {
            let granted_at = shared.holds.by_key.open_hold(&self.key).map(|hold| hold.granted_at());
            let held_since =
                self.tokens.iter().map(|stored| stored.stored_at).chain(granted_at).fold(held_since, Ord::max);
            self.contention = Some(Box::new(Contention {
                queue: PollerQueue::new(held_since, shared.now()),
                refusal_replies: Vec::new(),
                watch: Watch::Due,
                has_new_poller: false,
                peer_waiters_until: MonotonicTime::default(),
                event: None,
                announced_head: None,
            }));
        }
        self.contention.as_deref_mut()
    }

    /// `None` if there is no room for it.
    pub fn add_poller(
        &mut self,
        shared: &NodeContext,
        (token, id): (&Arc<[u8]>, ContenderId),
        first_attempt: FirstAttempt,
        client: PollerClient,
        pollers_max: u64,
    ) -> Option<()> {
        let contention = self.contend(shared, first_attempt.at)?;
        if contention.queue.pollers().len() as u64 >= pollers_max {
            shared.fair.count_over_limit(1);
            return None;
        }
        shared.fair.reserve_room().then_some(())?;
        let subscribes =
            id.script != 0 && MessageLibrary::of_token(token).is_some_and(MessageLibrary::always_subscribes);
        if subscribes && contention.queue.style() == WaitStyle::Timer {
            contention.queue.set_style(WaitStyle::Unordered);
        }
        if let Some(reply) = first_attempt.reply {
            contention.set_refusal_reply(id.script, reply);
        }
        contention.queue.insert(token.clone(), id, first_attempt, client);
        contention.has_new_poller = true;
        Some(())
    }

    pub fn size_bytes(&self) -> usize {
        if self.contention.is_none() && self.tokens.is_empty() {
            return 0;
        }
        let tokens: usize = self.tokens.iter().map(|stored| STORED_TOKEN_BYTES + stored.token.len()).sum();
        let contention =
            self.contention.as_ref().map_or(0, |contention| CONTENTION_BYTES + contention.queue.size_bytes());
        KEY_BYTES + self.key.name.len() + contention + tokens
    }
}

impl Contention {
    pub fn refusal_reply(&self, script: u64) -> Option<RefusalReply> {
        self.refusal_replies.iter().find(|(of, _)| *of == script).map(|(_, reply)| *reply)
    }

    pub fn set_refusal_reply(&mut self, script: u64, reply: RefusalReply) {
        // A lease that is about to end looks like a constant.
        if self.refusal_reply(script).is_none_or(|known| known != reply && !known.has_lease()) {
            self.refusal_replies.retain(|(of, _)| *of != script);
            self.refusal_replies.insert(0, (script, reply));
            self.refusal_replies.truncate(REFUSAL_REPLIES_MAX);
        }
    }

    /// Whether the key's waiters, on any node, sleep until a message that Lockgate can send.
    pub fn is_woken(&self) -> bool {
        self.queue.style() == WaitStyle::Message || self.queue.peer_heads().any(|head| head.due == Due::OnMessage)
    }

    pub fn is_timed(&self) -> bool {
        self.queue.style() == WaitStyle::Timer && !self.is_woken()
    }

    /// Records a grant through this node, after which the key has this size.
    pub fn on_grant(&mut self, table: &FairTable, contender: &Contender, size: KeySize, now: MonotonicTime) {
        if self.queue.is_passing(contender, now) {
            table.order_given_up.fetch_add(1, Ordering::Relaxed);
        }
        self.queue.on_grant(contender.id.token_hash, Some(size), now);
        self.event = Some(KeyEvent::Granted { token_hash: contender.id.token_hash });
    }
}
