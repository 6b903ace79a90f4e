//! Decides which earlier commands of a session a command has to follow on a sharded upstream. No I/O.
//!
//! Masters have no order among them, and a redirect can delay even a command of the same slot, so only its reply shows that a command has run.
//! As in a memory model, work may move into a critical section but never out of it: an acquire takes effect before the data behind it, and
//! a release after the data before it. The commands on one key keep their order.

use std::collections::VecDeque;

use lockgate_core::domain::{Db, KeyHashMap, LockKey};
use lockgate_resp::protocol::args::{commands, is_one_of};

/// The table of keys is freed when it is empty and has room for more than this.
const IDLE_KEYS_MAX: usize = 64;

/// The commands that can wake another client, which would then find the lock still held.
const WAKING_COMMANDS: &[&str] = &[
    "publish",
    "spublish",
    "lpush",
    "rpush",
    "lmove",
    "rpoplpush",
    "zadd",
    "zincrby",
    "xadd",
    "rename",
    "renamenx",
    "copy",
    "move",
    "restore",
    "eval",
    "evalsha",
    "fcall",
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommandKind {
    Data,
    /// It can only take one lock, and does not wait for it.
    Acquire,
    /// It can only end one hold.
    Release,
    /// Any other call on a lock, such as an extension or a downgrade. It counts as an acquire and as a release.
    Lock,
    /// A write that may be on a lock or on data, and so counts as all the others.
    Undecided,
}

impl CommandKind {
    const ALL: [CommandKind; 5] = [Self::Data, Self::Acquire, Self::Release, Self::Lock, Self::Undecided];

    /// The kinds that it follows whatever their keys are.
    fn predecessors(self) -> Kinds {
        Kinds::of(match self {
            Self::Data => &[Self::Acquire, Self::Lock, Self::Undecided],
            Self::Acquire => &[Self::Undecided],
            Self::Release | Self::Lock => &[Self::Data, Self::Undecided],
            Self::Undecided => &[Self::Data, Self::Acquire, Self::Release, Self::Lock],
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Kinds(u8);

impl Kinds {
    fn of(kinds: &[CommandKind]) -> Kinds {
        kinds.iter().fold(Kinds::default(), |all, kind| all.with(*kind))
    }

    fn with(self, kind: CommandKind) -> Kinds {
        Kinds(self.0 | 1 << kind as u8)
    }

    fn iter(self) -> impl Iterator<Item = CommandKind> {
        CommandKind::ALL.into_iter().filter(move |kind| self.0 >> *kind as u8 & 1 == 1)
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// What the order depends on, for commands that are sent together.
#[derive(Clone, Copy)]
pub enum Effect<'a> {
    /// Complete commands on data. Each of their arguments counts as a key.
    OnData(Db, &'a [u8]),
    /// One command, with the hashes of its locks.
    OnLocks(CommandKind, &'a [u64]),
}

impl Effect<'_> {
    pub fn kind(self) -> CommandKind {
        match self {
            Effect::OnData(..) => CommandKind::Data,
            Effect::OnLocks(kind, _) => kind,
        }
    }

    fn for_each_key(self, mut visit: impl FnMut(u64)) {
        match self {
            Effect::OnData(db, bytes) => {
                commands(bytes).flat_map(|args| args.skip(1)).for_each(|arg| visit(LockKey::hash_of(db, arg)));
            }
            Effect::OnLocks(_, keys) => keys.iter().copied().for_each(visit),
        }
    }

    fn may_wake(self) -> bool {
        let Effect::OnData(_, bytes) = self else { return false };
        commands(bytes).filter_map(|mut args| args.next()).any(|name| is_one_of(name, WAKING_COMMANDS))
    }
}

/// The unanswered commands of one session. `P` is the place of a command's reply.
pub struct EffectOrder<P> {
    /// For each kind, oldest first.
    pending: [VecDeque<P>; CommandKind::ALL.len()],
    /// The latest command on each key. Keys are known by their hashes, so a collision only makes a command wait.
    latest_by_key: KeyHashMap<u64, (P, CommandKind)>,
    /// The keys of data are read only once the session has used a lock.
    has_used_locks: bool,
    /// The latest command on data whose keys were not read.
    last_unread: Option<P>,
}

impl<P> Default for EffectOrder<P> {
    fn default() -> Self {
        let (pending, latest_by_key) = Default::default();
        EffectOrder { pending, latest_by_key, has_used_locks: false, last_unread: None }
    }
}

impl<P: Ord + Copy> EffectOrder<P> {
    /// The kinds of unanswered commands that have to be answered before `effect` may be sent.
    #[inline]
    pub fn find_predecessors(&mut self, effect: Effect<'_>, is_answered: &impl Fn(P) -> bool) -> Kinds {
        let kind = effect.kind();
        self.has_used_locks |= kind != CommandKind::Data;
        if !self.has_used_locks {
            return Kinds::default();
        }
        self.forget_answered(is_answered);
        let mut kinds = kind.predecessors();
        if kind != CommandKind::Data && self.last_unread.is_some() {
            kinds = kinds.with(CommandKind::Data);
        }
        // Data follows every other kind anyway.
        if kind != CommandKind::Data || self.oldest(CommandKind::Release).is_some() {
            effect.for_each_key(|key| match self.latest_by_key.get(&key) {
                // A release that has to be sent again must not be overtaken even by another.
                Some(&(place, earlier)) if (earlier != kind || kind == CommandKind::Release) && !is_answered(place) => {
                    kinds = kinds.with(earlier);
                }
                _ => {}
            });
            if effect.may_wake() {
                kinds = kinds.with(CommandKind::Release);
            }
        }
        kinds.iter().filter(|kind| self.oldest(*kind).is_some()).fold(Kinds::default(), Kinds::with)
    }

    /// Records `effect`, which has been sent or is held back, and whose replies have the latest `place` so far.
    #[inline]
    pub fn add(&mut self, effect: Effect<'_>, place: P, is_answered: &impl Fn(P) -> bool) {
        if !self.has_used_locks {
            self.last_unread = Some(place);
            return;
        }
        let pending = &mut self.pending[effect.kind() as usize];
        if pending.back() != Some(&place) {
            pending.push_back(place);
        }
        if self.latest_by_key.len() >= self.latest_by_key.capacity() / 2 {
            self.latest_by_key.retain(|_, (place, _)| !is_answered(*place));
            self.latest_by_key.reserve(3 * self.latest_by_key.len());
        }
        effect.for_each_key(|key| _ = self.latest_by_key.insert(key, (place, effect.kind())));
    }

    /// Whether the commands of the kinds `predecessors` that came before `place` have been answered.
    pub fn is_due(&mut self, place: P, predecessors: Kinds, is_answered: &impl Fn(P) -> bool) -> bool {
        self.forget_answered(is_answered);
        predecessors.iter().all(|kind| self.oldest(kind).is_none_or(|oldest| oldest >= place))
    }

    /// Commands on data are answered in their order, so the last of the unread ones stands for all.
    fn oldest(&self, kind: CommandKind) -> Option<P> {
        self.last_unread.filter(|_| kind == CommandKind::Data).or(self.pending[kind as usize].front().copied())
    }

    fn forget_answered(&mut self, is_answered: &impl Fn(P) -> bool) {
        self.last_unread.take_if(|place| is_answered(*place));
        for pending in &mut self.pending {
            while pending.pop_front_if(|place| is_answered(*place)).is_some() {}
        }
        if !self.latest_by_key.is_empty() && self.pending.iter().all(VecDeque::is_empty) {
            self.latest_by_key.clear();
            self.latest_by_key.shrink_to(IDLE_KEYS_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use lockgate_resp::protocol::args::encode_command;
    use proptest::prelude::*;

    use super::*;

    /// `+key` is an acquire, `-key` a release, `~key` another lock call, `?key` an undecided write, and anything else a command on data.
    fn with_effect<T>(line: &str, act: impl FnOnce(Effect<'_>) -> T) -> T {
        let kind = match &line[..1] {
            "+" => CommandKind::Acquire,
            "-" => CommandKind::Release,
            "~" => CommandKind::Lock,
            "?" => CommandKind::Undecided,
            _ => {
                let mut bytes = Vec::new();
                encode_command(&Vec::from_iter(line.split(' ')), &mut bytes);
                return act(Effect::OnData(0, &bytes));
            }
        };
        act(Effect::OnLocks(kind, &[LockKey::hash_of(0, &line.as_bytes()[1..])]))
    }

    /// The round trip in which each command can be sent, if all arrive at once. As in a session, those of one kind go in their order.
    fn round_trips(lines: &[&str]) -> Vec<usize> {
        let mut order = EffectOrder::default();
        let mut enter = |(place, line): (usize, &&str)| {
            with_effect(line, |effect| {
                let predecessors = order.find_predecessors(effect, &|_| false);
                order.add(effect, place, &|_| false);
                predecessors
            })
        };
        let predecessors = Vec::from_iter(lines.iter().enumerate().map(&mut enter));
        let kind_at = |place: usize| with_effect(lines[place], |effect| effect.kind());
        let mut sent_in = vec![0; lines.len()];
        for trip in 1..=lines.len() {
            let answered = BTreeSet::from_iter((0..lines.len()).filter(|place| sent_in[*place] > 0));
            for place in (0..lines.len()).filter(|place| !answered.contains(place)) {
                let is_next = (0..place).all(|earlier| sent_in[earlier] > 0 || kind_at(earlier) != kind_at(place));
                if is_next && order.is_due(place, predecessors[place], &|place| answered.contains(&place)) {
                    sent_in[place] = trip;
                }
            }
        }
        sent_in
    }

    #[test]
    fn any_number_of_critical_sections_takes_three_round_trips() {
        let sections = ["+a", "GET x", "SET x 1", "-a", "+b", "SET y 1", "-b", "+c", "SET z 1", "-c"];
        assert_eq!(round_trips(&sections), [1, 2, 2, 3, 1, 2, 3, 1, 2, 3]);
    }

    #[test]
    fn each_command_follows_only_what_it_has_to() {
        for (lines, expected) in [
            (&["-a", "SET x 1", "+b"][..], &[1, 1, 1][..]),
            (&["-a", "GET a"], &[1, 2]),
            (&["-a", "MGET x a"], &[1, 2]),
            (&["-a", "+a", "-a", "-a"], &[1, 2, 3, 4]),
            (&["-z", "DEL a", "+b", "+a"], &[1, 1, 1, 2]),
            (&["-a", "rpush jobs 1"], &[1, 2]),
            (&["-a", "PUBLISH news 1"], &[1, 2]),
            (&["-a", "EVALSHA f 0"], &[1, 2]),
            (&["-z", "SET x 1", "~a", "SET y 1"], &[1, 1, 2, 3]),
            (&["-a", "?x", "?y", "+b", "GET z"], &[1, 2, 2, 3, 4]),
            (&["SET x 1", "+a"], &[1, 2]),
        ] {
            assert_eq!(round_trips(lines), expected, "{lines:?}");
        }
    }

    #[test]
    fn the_keys_of_answered_commands_are_forgotten_while_others_are_pending() {
        let mut order = EffectOrder::default();
        for place in 0..10_000 {
            let is_answered = |earlier: usize| earlier + 10 < place;
            with_effect(&format!("+{place}"), |effect| {
                order.find_predecessors(effect, &is_answered);
                order.add(effect, place, &is_answered);
            });
        }
        assert!(order.latest_by_key.capacity() < 200 && order.pending.iter().all(|pending| pending.len() < 12));
    }

    proptest! {
        #[test]
        fn no_work_leaves_a_critical_section_and_each_key_keeps_its_order(
            lines in prop::collection::vec("(\\+|-|~|SET )[abc]", 1..12),
        ) {
            let lines = Vec::from_iter(lines.iter().map(String::as_str));
            let sent_in = round_trips(&lines);
            prop_assert!(!sent_in.contains(&0), "a command is never sent");
            for (later, second) in lines.iter().enumerate() {
                for (earlier, first) in lines[..later].iter().enumerate() {
                    let is_ordered = match (&first[..1], &second[..1]) {
                        ("+" | "~", "S") | ("S", "-" | "~") => true,
                        (one, other) => one != other && first.chars().last() == second.chars().last(),
                    };
                    prop_assert!(!is_ordered || sent_in[earlier] < sent_in[later], "{first} and {second} in {sent_in:?}");
                }
            }
        }
    }
}
