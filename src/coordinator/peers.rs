//! RPC between nodes over pub/sub, with one channel per node. After a timeout, the caller continues with the responses that it has.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::deadlock::{Suspect, read_holds, write_holds};
use super::handed_on::{self, Stood};
use crate::domain::{CallId, Level, LockKey, OwnerId};
use crate::locks::rank::Rank;
use crate::locks::wait::Hold;
use crate::protocol::args::{args, encode_command};

/// The default time to wait for responses.
pub const ANSWER_MAX: Duration = Duration::from_millis(200);

const CHANNEL_PREFIX: &str = "lockgate:node:";
/// Most requests in flight. Further ones are not sent, and all their peers count as silent.
const QUESTIONS_MAX: usize = 1024;
/// Most queued outgoing messages. Further ones are dropped.
const OUTBOX_MAX: usize = 8192;

/// The channel on which `node` receives RPC messages.
pub fn channel_of(node: &str) -> Vec<u8> {
    [CHANNEL_PREFIX.as_bytes(), node.as_bytes()].concat()
}

/// A request to a peer. Most variants apply to the key that is sent with them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Question {
    /// Returns the number of waiters.
    Waiters,
    /// Returns the rank of this waiter, or nothing.
    Place(Arc<[u8]>),
    /// Returns the number of waiters ahead of this rank.
    Before(Rank),
    /// Returns up to this many waiters; see `queue.rs`.
    Queue(usize),
    /// Cancels this waiter. Returns 1, or 0 if there is none.
    Cancel(Arc<[u8]>),
    /// Sets this waiter's priority. Returns the new rank, or nothing.
    Promote(Arc<[u8]>, Level),
    /// One-way: the owner released the key at this upstream time (Unix µs), which ends its earlier calls.
    Released(OwnerId, u64),
    /// One-way: the key was taken from this owner, so its renewing connection must recheck it.
    Taken(OwnerId),
    /// Returns the waits that block the release of these holds.
    Holds(Vec<Hold>),
    /// Returns the keys that this owner may hold.
    Locks(OwnerId),
    /// Asks the peer to verify that this wait is a deadlock victim. Returns 1, or 0 if the wait has ended.
    Suspect(Suspect),
    /// Returns the edges of the peer's wait-for graph.
    Waits,
    /// Returns up to this many recent deadlocks.
    Deadlocks(usize),
    /// Returns up to this many keys with waiters; see `queues.rs`.
    Queues(usize),
    /// Returns the locks that this Lockgate user took on the peer.
    HeldBy(Arc<[u8]>),
    /// Asks the leader to resign. Returns 1, or 0 if the peer is not the leader.
    Cede,
    /// Applies these setting names and values; see `configure.rs`.
    Configure(Vec<(String, String)>),
    /// Announces the fence offset in µs and the highest fence seen. Returns 1 once the peer's fences continue above them.
    Fences(u64, u64),
    /// Passes on the queue positions of a node that is shutting down. The response is empty.
    Stood(Vec<Stood>),
}

/// A request received from a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AskedByNode {
    /// The sender's node ID.
    pub from: String,
    /// Echoed in the response.
    pub number: u64,
    pub key: LockKey,
    pub question: Question,
}

/// A decoded message from this node's channel.
#[derive(Debug, PartialEq, Eq)]
pub enum Message {
    Ask(AskedByNode),
    Answer {
        number: u64,
        words: Vec<Vec<u8>>,
    },
}

/// The result of a request to several peers.
#[derive(Debug, Default)]
pub struct NodeAnswers {
    /// Each responding peer's ID and response.
    pub came: Vec<(Arc<str>, Vec<Vec<u8>>)>,
    /// The peers that did not respond in time.
    pub silent: Vec<Arc<str>>,
}

/// This node's RPC endpoint: its pending requests and outgoing messages.
#[derive(Debug)]
pub struct Talk {
    state: Mutex<TalkState>,
    /// Wakes the watch link when there is something to send.
    bell: Notify,
    last_number: AtomicU64,
}

#[derive(Debug, Default)]
struct TalkState {
    outbox: VecDeque<Parcel>,
    open: HashMap<u64, Open>,
}

/// An unsigned message for one peer.
#[derive(Debug, PartialEq, Eq)]
pub struct Parcel {
    pub to: Arc<str>,
    pub body: Vec<u8>,
}

#[derive(Debug)]
struct Open {
    missing: Vec<Arc<str>>,
    came: Vec<(Arc<str>, Vec<Vec<u8>>)>,
    bell: Arc<Notify>,
}

/// Removes the pending request when dropped.
struct OpenQuestion<'a> {
    talk: &'a Talk,
    number: u64,
}

impl Drop for OpenQuestion<'_> {
    fn drop(&mut self) {
        self.talk.lock().open.remove(&self.number);
    }
}

impl Talk {
    /// Request IDs start above `first`, so that a response to an earlier run of this node matches no request.
    pub fn new(first: u64) -> Self {
        Talk { state: Mutex::default(), bell: Notify::new(), last_number: AtomicU64::new(first) }
    }

    /// Sends `request` to all `nodes`. Resolves when all have responded, or after [`RESPONSE_TIMEOUT`].
    pub async fn ask(&self, nodes: Vec<Arc<str>>, key: &LockKey, question: &Question) -> NodeAnswers {
        self.ask_within(ANSWER_MAX, nodes, key, question).await
    }

    /// Like [`Self::call`], with a custom timeout.
    pub async fn ask_within(
        &self,
        patience: Duration,
        nodes: Vec<Arc<str>>,
        key: &LockKey,
        question: &Question,
    ) -> NodeAnswers {
        let until = Instant::now() + patience;
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        let bell = Arc::new(Notify::new());
        let asking = OpenQuestion { talk: self, number };
        {
            let mut state = self.lock();
            if state.open.len() >= QUESTIONS_MAX || state.outbox.len() + nodes.len() > OUTBOX_MAX {
                return NodeAnswers { came: Vec::new(), silent: nodes };
            }
            let body = question.encode(number, key);
            for node in &nodes {
                state.outbox.push_back(Parcel { to: node.clone(), body: body.clone() });
            }
            state.open.insert(number, Open { missing: nodes, came: Vec::new(), bell: bell.clone() });
        }
        self.bell.notify_one();
        loop {
            let is_over = tokio::time::timeout_at(until, bell.notified()).await.is_err();
            let mut state = self.lock();
            let Some(open) = state.open.get_mut(&number) else { return NodeAnswers::default() };
            if is_over || open.missing.is_empty() {
                let answers =
                    NodeAnswers { came: std::mem::take(&mut open.came), silent: std::mem::take(&mut open.missing) };
                drop(state);
                drop(asking);
                return answers;
            }
        }
    }

    /// Sends a request that has no response. It is dropped if the outbox is full.
    pub fn tell(&self, nodes: Vec<Arc<str>>, key: &LockKey, question: &Question) {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        let mut state = self.lock();
        if state.outbox.len() + nodes.len() > OUTBOX_MAX {
            return;
        }
        let body = question.encode(number, key);
        state.outbox.extend(nodes.into_iter().map(|to| Parcel { to, body: body.clone() }));
        drop(state);
        self.bell.notify_one();
    }

    /// Delivers a response to its pending request, or drops it if there is none.
    pub fn answered(&self, from: &str, number: u64, words: Vec<Vec<u8>>) {
        let mut state = self.lock();
        let Some(open) = state.open.get_mut(&number) else { return };
        let Some(at) = open.missing.iter().position(|node| **node == *from) else { return };
        let node = open.missing.swap_remove(at);
        open.came.push((node, words));
        if open.missing.is_empty() {
            open.bell.notify_one();
        }
    }

    /// Queues a response for the peer `to`.
    pub fn answer(&self, to: &str, number: u64, words: &[Vec<u8>]) {
        let number = number.to_string();
        let mut all: Vec<&[u8]> = vec![b"answer", number.as_bytes()];
        all.extend(words.iter().map(Vec::as_slice));
        let mut body = Vec::new();
        encode_command(&all, &mut body);
        let mut state = self.lock();
        if state.outbox.len() < OUTBOX_MAX {
            state.outbox.push_back(Parcel { to: to.into(), body });
            drop(state);
            self.bell.notify_one();
        }
    }

    pub fn ring(&self) {
        self.bell.notify_one();
    }

    /// Resolves when there may be something to send.
    pub async fn has_mail(&self) {
        self.bell.notified().await;
    }

    pub fn take_mail(&self) -> Option<Parcel> {
        self.lock().outbox.pop_front()
    }

    /// Drops all queued messages, after the watch link was lost.
    pub fn drop_mail(&self) {
        self.lock().outbox.clear();
    }

    fn lock(&self) -> MutexGuard<'_, TalkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Question {
    fn encode(&self, number: u64, key: &LockKey) -> Vec<u8> {
        let (number, db) = (number.to_string(), key.db.to_string());
        let (word, words): (&str, Vec<Vec<u8>>) = match self {
            Question::Waiters => ("waiters", vec![]),
            Question::Place(owner) => ("place", vec![owner.to_vec()]),
            Question::Before(rank) => ("before", vec![rank.text().into_bytes()]),
            Question::Queue(count) => ("queue", vec![count.to_string().into_bytes()]),
            Question::Cancel(owner) => ("cancel", vec![owner.to_vec()]),
            Question::Promote(owner, level) => {
                ("promote", vec![owner.to_vec(), level.number().to_string().into_bytes()])
            }
            Question::Released(owner, at_us) => {
                ("released", vec![owner.as_bytes().to_vec(), at_us.to_string().into_bytes()])
            }
            Question::Taken(owner) => ("taken", vec![owner.as_bytes().to_vec()]),
            Question::Holds(holds) => ("holds", write_holds(holds)),
            Question::Locks(owner) => ("locks", vec![owner.as_bytes().to_vec()]),
            Question::Suspect(Suspect(call)) => ("suspect", vec![call.0.to_string().into_bytes()]),
            Question::Waits => ("waits", vec![]),
            Question::Deadlocks(count) => ("deadlocks", vec![count.to_string().into_bytes()]),
            Question::Queues(count) => ("queues", vec![count.to_string().into_bytes()]),
            Question::HeldBy(user) => ("heldby", vec![user.to_vec()]),
            Question::Cede => ("cede", vec![]),
            Question::Stood(stood) => ("stood", handed_on::write(stood)),
            Question::Configure(pairs) => {
                let words = pairs.iter().flat_map(|(name, value)| [name, value]);
                ("configure", words.map(|word| word.clone().into_bytes()).collect())
            }
            Question::Fences(ahead_us, fence) => {
                ("fences", vec![ahead_us.to_string().into_bytes(), fence.to_string().into_bytes()])
            }
        };
        let mut all: Vec<&[u8]> = vec![b"ask", number.as_bytes(), word.as_bytes(), db.as_bytes(), &key.name];
        all.extend(words.iter().map(Vec::as_slice));
        let mut body = Vec::new();
        encode_command(&all, &mut body);
        body
    }
}

impl Message {
    /// Decodes a message. `None` if it is malformed or unknown to this version.
    pub fn read(from: &str, body: &[u8]) -> Option<Message> {
        let mut words = args(body);
        let word = words.next()?;
        let number = number(words.next()?)?;
        match word {
            b"answer" => Some(Message::Answer { number, words: words.map(<[u8]>::to_vec).collect() }),
            b"ask" => {
                let what = words.next()?;
                let key = LockKey::at(u32::try_from(self::number(words.next()?)?).ok()?, words.next()?.into());
                let question = match what {
                    b"waiters" => Question::Waiters,
                    b"place" => Question::Place(words.next()?.into()),
                    b"before" => Question::Before(Rank::parse(words.next()?)?),
                    b"queue" => Question::Queue(usize::try_from(self::number(words.next()?)?).ok()?),
                    b"cancel" => Question::Cancel(words.next()?.into()),
                    b"promote" => Question::Promote(words.next()?.into(), Level::parse(words.next()?)?),
                    b"released" => Question::Released(OwnerId::new(words.next()?)?, self::number(words.next()?)?),
                    b"taken" => Question::Taken(OwnerId::new(words.next()?)?),
                    b"holds" => Question::Holds(read_holds(words)?),
                    b"locks" => Question::Locks(OwnerId::new(words.next()?)?),
                    b"suspect" => Question::Suspect(Suspect(CallId(self::number(words.next()?)?))),
                    b"waits" => Question::Waits,
                    b"deadlocks" => Question::Deadlocks(usize::try_from(self::number(words.next()?)?).ok()?),
                    b"heldby" => Question::HeldBy(words.next()?.into()),
                    b"cede" => Question::Cede,
                    b"stood" => Question::Stood(handed_on::read(words)?),
                    b"configure" => Question::Configure(pairs(words)?),
                    b"fences" => Question::Fences(self::number(words.next()?)?, self::number(words.next()?)?),
                    b"queues" => Question::Queues(usize::try_from(self::number(words.next()?)?).ok()?),
                    _ => return None,
                };
                Some(Message::Ask(AskedByNode { from: from.to_owned(), number, key, question }))
            }
            _ => None,
        }
    }
}

fn pairs<'a>(mut words: impl Iterator<Item = &'a [u8]>) -> Option<Vec<(String, String)>> {
    let text = |word: &[u8]| String::from_utf8(word.to_vec()).ok();
    let mut pairs = Vec::new();
    while let Some(name) = words.next() {
        pairs.push((text(name)?, text(words.next()?)?));
    }
    Some(pairs)
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_ask(parcel: &Parcel) -> AskedByNode {
        match Message::read("a", &parcel.body) {
            Some(Message::Ask(asked)) => asked,
            other => panic!("expected a request, got {other:?}"),
        }
    }

    #[tokio::test]
    async fn a_question_goes_to_each_node_and_the_silent_are_named() {
        let talk = Talk::new(40);
        let key = LockKey::new(3, b"k\r\n\x00");
        let question = Question::Promote(b"bob"[..].into(), Level::High);
        let nodes = vec!["b".into(), "c".into()];
        let replies = async {
            talk.has_mail().await;
            for to in ["b", "c"] {
                let parcel = talk.take_mail().expect("both are asked");
                assert_eq!(*parcel.to, *to);
                let asked = read_ask(&parcel);
                assert_eq!((asked.from.as_str(), &asked.key, &asked.question), ("a", &key, &question));
                if to == "b" {
                    talk.answered("stranger", asked.number, vec![]);
                    talk.answered("b", asked.number + 1, vec![]);
                    talk.answered("b", asked.number, vec![b"yes".to_vec()]);
                    talk.answered("b", asked.number, vec![b"twice".to_vec()]);
                }
            }
        };
        let begun = Instant::now();
        let (answers, ()) = tokio::join!(talk.ask(nodes, &key, &question), replies);
        assert_eq!(answers.came, [("b".into(), vec![b"yes".to_vec()])]);
        assert_eq!(answers.silent, [std::sync::Arc::from("c")]);
        assert!(begun.elapsed() >= ANSWER_MAX);
        assert!(talk.lock().open.is_empty());
    }

    #[tokio::test]
    async fn every_question_and_answer_reads_back() {
        let rank = Rank::parse("0".repeat(42).as_bytes()).unwrap();
        let key = LockKey::new(0, b"");
        for question in [
            Question::Waiters,
            Question::Place(b"\xff"[..].into()),
            Question::Before(rank),
            Question::Queue(7),
            Question::Cancel(b""[..].into()),
            Question::Promote(b"ann"[..].into(), Level::Low),
            Question::Holds(vec![Hold { key: key.clone(), by: crate::locks::wait::HeldBy::plain(b"v") }]),
            Question::Released(OwnerId::new(b"a\r\nb").unwrap(), u64::MAX),
            Question::Taken(OwnerId::new(b"a\r\nb").unwrap()),
            Question::Holds(vec![]),
            Question::Locks(OwnerId::new(b"ann").unwrap()),
            Question::Suspect(Suspect(CallId(3))),
            Question::Waits,
            Question::Deadlocks(3),
            Question::Queues(8),
            Question::HeldBy(b"app"[..].into()),
            Question::Cede,
            Question::Stood(vec![]),
            Question::Configure(vec![("mode".into(), "off".into()), ("max_wait".into(), "5s".into())]),
            Question::Fences(1 << 33, 1 << 52),
        ] {
            let parcel = Parcel { to: "b".into(), body: question.encode(9, &key) };
            assert_eq!(read_ask(&parcel), AskedByNode { from: "a".into(), number: 9, key: key.clone(), question });
        }
        let talk = Talk::new(0);
        talk.answer("a", 9, &[b"x".to_vec(), vec![]]);
        let parcel = talk.take_mail().unwrap();
        assert_eq!(&*parcel.to, "a");
        let words = vec![b"x".to_vec(), vec![]];
        assert_eq!(Message::read("b", &parcel.body), Some(Message::Answer { number: 9, words }));
        for odd in
            [&b""[..], b"PING", b"*3\r\n$3\r\nask\r\n$1\r\n1\r\n$5\r\nplace\r\n", b"*2\r\n$6\r\nanswer\r\n$1\r\nx\r\n"]
        {
            assert_eq!(Message::read("a", odd), None);
        }
    }

    #[test]
    fn mail_is_bounded() {
        let talk = Talk::new(0);
        for _ in 0..2 * OUTBOX_MAX {
            talk.answer("a", 1, &[]);
        }
        assert_eq!(std::iter::from_fn(|| talk.take_mail()).count(), OUTBOX_MAX);
    }
}
