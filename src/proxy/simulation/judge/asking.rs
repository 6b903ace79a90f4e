//! Tracks the clients' acquire calls, release intents and their results.

use super::mark::{Hold, Mark};
use super::{Asked, CALMS_DOWN_US, Call, Ended, Judge, Key, Person, Wish, show};

/// A deadlock victim must have been in a cycle within this time.
const CYCLE_SEEN_US: u64 = 1_000_000;
/// How long the queue position of a disconnected client is reserved.
const PLACE_KEPT_US: u64 = 5_100_000;

impl Judge {
    pub fn connects(&mut self, person: Person, connection: u64) {
        self.connections.insert(person, connection);
    }

    pub fn hangs_up(&mut self, person: Person) {
        self.connections.remove(&person);
    }

    /// Records the start of an acquire call and returns its ID.
    pub fn asks(&mut self, asked: Asked) -> u64 {
        self.last_call += 1;
        self.counts.calls += 1;
        self.say(|| {
            let kind = if asked.value.is_some() { ", by SET NX" } else { "" };
            let (person, level, ms) = (asked.person, asked.level, asked.wait_us / 1000);
            format!("person {person} asks for {:?} at level {level}, waits {ms} ms{kind}", show(&asked.keys))
        });
        self.may_end(&asked.keys, &asked.owner);
        let kept = self.place_that_is_his(&asked);
        let (levels, may_end) = self.meets_meddlers(&asked);
        let call = Call {
            since_us: self.now_us,
            place_us: kept.unwrap_or(self.now_us),
            levels,
            promoted: None,
            may_end,
            asked,
            last_in_cycle_us: None,
            is_in_cycle: false,
            in_cycle_since_us: None,
        };
        self.calls.insert(self.last_call, call);
        self.cycles();
        self.last_call
    }

    /// The earliest queue position that this call may inherit from another call of the same owner: one whose client disconnected, or one
    /// that is still waiting and gets nil when this call supersedes it. If clients share an owner, refused calls count too, because the
    /// call that superseded them may have ended and left its position reserved.
    fn place_that_is_his(&self, asked: &Asked) -> Option<u64> {
        if asked.value.is_some() {
            return None;
        }
        let is_shared = |keys: &[Key]| keys.iter().any(|key| asked.is_about(key));
        let is_shared_owner = self.plan.owners > 0;
        let is_kept =
            |ended: &&Ended| (ended.keeps_place || is_shared_owner) && self.now_us < ended.at_us + PLACE_KEPT_US;
        let ended = self.ended.iter().filter(|((keys, owner), _)| *owner == asked.owner && is_shared(keys));
        let kept = ended.flat_map(|(_, all)| all).filter(is_kept).map(|ended| ended.place_us);
        let is_his =
            |call: &&Call| call.asked.owner == asked.owner && call.asked.value.is_none() && is_shared(&call.asked.keys);
        kept.chain(self.calls.values().filter(is_his).map(|call| call.place_us)).min()
    }

    /// Records that a disconnect may release this owner's ephemeral hold.
    pub fn wishes_by_leaving(&mut self, key: &[u8], owner: &[u8]) {
        let wish = self.wishes(key, owner, None);
        self.wishes.iter_mut().filter(|known| known.by == wish).for_each(|known| known.is_tie = true);
    }

    /// Records that a client is about to end a hold, and returns the intent's ID.
    pub fn wishes(&mut self, key: &[u8], owner: &[u8], fence: Option<u64>) -> u64 {
        self.last_call += 1;
        self.say(|| format!("{} wishes to end its hold of {} ({fence:?})", owner.escape_ascii(), key.escape_ascii()));
        self.may_end(&[key.to_vec()], owner);
        self.wishes.push(Wish { key: key.to_vec(), owner: owner.to_vec(), by: self.last_call, fence, is_tie: false });
        self.last_call
    }

    /// Records a release intent with a stale fence. The hold may still exist, because its release is in flight or data loss restored it.
    /// Otherwise the intent does not affect the owner's pending calls.
    pub fn wishes_of_the_past(&mut self, key: &[u8], owner: &[u8], fence: u64) -> u64 {
        let mark = Mark::Fenced(owner.to_vec(), fence);
        if self.locks.get(key).and_then(|lock| lock.hold.as_ref()).is_some_and(|hold| hold.mark == mark) {
            return self.wishes(key, owner, Some(fence));
        }
        self.last_call += 1;
        let (key, owner, fence) = (key.to_vec(), owner.to_vec(), Some(fence));
        self.wishes.push(Wish { key, owner, by: self.last_call, fence, is_tie: false });
        self.last_call
    }

    /// Retires a release intent whose command was answered, so that it cannot justify a later release.
    pub fn wish_is_over(&mut self, wish: u64, was_done: bool) {
        let Some(at) = self.wishes.iter().position(|known| known.by == wish) else {
            self.used.retain(|known| known.by != wish);
            return;
        };
        let over = self.wishes.remove(at);
        // If this command released the hold but a similar intent was consumed for it, restore that intent: its command may still run.
        let is_alike = |known: &Wish| known.key == over.key && known.owner == over.owner;
        // Prefer the same fence. An unanswered intent with another fence stays consumed forever and is the wrong one to restore.
        let with_same_fence = self.used.iter().position(|known| is_alike(known) && known.fence == over.fence);
        let taken = with_same_fence.or_else(|| self.used.iter().position(is_alike));
        if let (true, Some(at)) = (was_done, taken) {
            self.wishes.push(self.used.remove(at));
        }
    }

    /// Checks and records a grant. `fences` is in key order, and is 0 for SET NX.
    pub fn granted(&mut self, call: u64, fences: &[u64]) {
        let Some(call) = self.calls.remove(&call) else { return };
        self.counts.grants += 1;
        self.has_no_ticket(&call.asked);
        if self.was_over(&call) {
            return self.cycles();
        }
        self.is_written_as_asked(&call, fences);
        let Call { asked, since_us, .. } = call;
        self.counts.waits += u64::from(self.now_us > since_us + 30_000 && asked.wait_us > 0);
        for (key, fence) in asked.keys.iter().zip(fences) {
            let mark = match &asked.value {
                Some(value) => Mark::Plain(value.clone()),
                None => Mark::Fenced(asked.owner.clone(), *fence),
            };
            self.is_told(key, &mark, Some(asked.person));
        }
        self.cycles();
    }

    /// Whether this is a SET NX on a free key with an absolute expiry in the past. As on Redis, it returns OK and the key stays free.
    fn was_over(&self, call: &Call) -> bool {
        let Call { asked, since_us, .. } = call;
        if asked.over_ms.is_none_or(|over_ms| over_ms.saturating_mul(1000) > self.now_us) {
            return false;
        }
        let key = &asked.keys[0];
        let stood = self.at_some_moment(key, *since_us, |held| held.value == asked.value);
        !stood && self.at_some_moment(key, *since_us, |held| held.value.is_none())
    }

    /// Checks and records that a hold was reported to a client.
    pub fn is_told(&mut self, key: &[u8], mark: &Mark, person: Option<Person>) {
        self.say(|| format!("told: {mark} holds {}", key.escape_ascii()));
        let lock = self.locks.entry(key.to_vec()).or_default();
        let present = lock.hold.as_mut().filter(|hold| hold.mark == *mark);
        let Some(hold) = present.or_else(|| lock.past.iter_mut().rev().find(|hold| hold.mark == *mark)) else {
            self.wrong(format!("{mark} was told of {} and never held it", key.escape_ascii()));
        };
        let connection = person.and_then(|person| self.connections.get(&person).copied());
        hold.is_shared |= hold.told_on.is_some() && hold.told_on != connection;
        hold.told_on = connection;
        let (was_told, hold_copy) = (std::mem::replace(&mut hold.is_told, true), hold.clone());
        if hold_copy.is_claim {
            self.wrong(format!("{mark} was told of {} and it was but a claim", key.escape_ascii()));
        }
        if let Some(at_us) = hold_copy.taken_back_us {
            let ms = (self.now_us - at_us) / 1000;
            self.wrong(format!("{mark} was told of {} {ms} ms after it was taken back", key.escape_ascii()));
        }
        if let (Mark::Fenced(_, fence), false) = (mark, was_told) {
            if !self.fences.insert(*fence) {
                self.wrong(format!("{mark} was told of {}, and that fence had been told before", key.escape_ascii()));
            }
            self.fence_told = self.fence_told.max(*fence);
        }
    }

    /// Checks and records a call that ended without a lock.
    pub fn refused(&mut self, call: u64, how: &str) {
        let Some(call) = self.calls.remove(&call) else { return };
        self.ends_without(&call, false);
        if call.asked.wait_us == 0 && call.place_us < call.since_us {
            // A call without WAIT preserves the queue position that it inherited from an earlier call.
            let latest = self.ended.get_mut(&(call.asked.keys.clone(), call.asked.owner.clone()));
            if let Some(latest) = latest.and_then(|all| all.last_mut()) {
                latest.keeps_place = true;
            }
        }
        self.may_have_ticket(&call, how);
        let Call { asked, last_in_cycle_us, is_in_cycle, since_us, may_end, .. } = call;
        self.say(|| format!("person {} is refused: {how}", asked.person));
        if how.starts_with("DEADLOCK") {
            self.counts.victims += 1;
            let was_in_one = is_in_cycle || last_in_cycle_us.is_some_and(|at| self.now_us <= at + CYCLE_SEEN_US);
            if !was_in_one && !self.had_trouble_since(since_us) {
                self.wrong(format!("person {} was ended for a deadlock that was none: {how}", asked.person));
            }
        }
        if how.starts_with("UNAVAILABLE") {
            self.is_unknown(&asked);
        }
        self.is_due(&asked, since_us, how, last_in_cycle_us.is_some() || is_in_cycle || may_end);
        self.cycles();
    }

    /// Records that a client disconnected without waiting for the call's reply.
    pub fn left(&mut self, call: u64) {
        if let Some(call) = self.calls.remove(&call) {
            self.ends_without(&call, true);
            let asked = call.asked;
            self.say(|| format!("person {} leaves", asked.person));
            // A client that half-closes after a call without WAIT may still read the reply, so a grant stays until its lease expires.
            if asked.wait_us == 0 || self.had_trouble_since(self.now_us.saturating_sub(1)) {
                self.is_unknown(&asked);
            }
        }
        self.cycles();
    }

    /// Records that the connection was lost, so the call's outcome is unknown.
    pub fn is_lost(&mut self, call: u64) {
        if let Some(call) = self.calls.remove(&call) {
            self.ends_without(&call, true);
            self.say(|| format!("person {} lost the connection", call.asked.person));
            self.is_unknown(&call.asked);
        }
        self.cycles();
    }

    fn ends_without(&mut self, call: &Call, keeps_place: bool) {
        if keeps_place {
            self.has_no_ticket(&call.asked);
        }
        let Call { asked, place_us, .. } = call;
        // If this owner holds the lock, the node may have reported the hold on this connection too, without the client reading it.
        for key in &asked.keys {
            if let Some(hold) = self.locks.get_mut(key).and_then(|lock| lock.hold.as_mut()) {
                hold.is_shared |= hold.mark.owner() == asked.owner;
            }
        }
        let ended = Ended { at_us: self.now_us, place_us: *place_us, level: asked.level, keeps_place };
        let is_recent = |ended: &Ended| self.now_us < ended.at_us + PLACE_KEPT_US;
        let has_left_before = self.ended.iter().any(|((keys, owner), all)| {
            let is_same = *owner == asked.owner && keys.iter().any(|key| asked.keys.contains(key));
            is_same && keeps_place && all.iter().any(|ended| ended.keeps_place && is_recent(ended))
        });
        let all = self.ended.entry((asked.keys.clone(), asked.owner.clone())).or_default();
        all.retain(is_recent);
        all.push(ended);
        // If an owner abandons a call on one node and its retry on another, neither node knows whether the other delivered the grant.
        if has_left_before {
            self.is_unknown(&call.asked);
        }
    }

    pub(super) fn is_unknown(&mut self, asked: &Asked) {
        for key in &asked.keys {
            self.unknown.insert((key.clone(), asked.owner.clone()));
        }
    }

    /// Records that this owner may have received the lock without knowing it.
    pub fn knows_nothing_of(&mut self, key: &[u8], owner: &[u8]) {
        self.unknown.insert((key.to_vec(), owner.to_vec()));
    }

    /// Checks that the hold no longer exists after RELEASE returned 1.
    pub fn released(&mut self, key: &[u8], owner: &[u8], fence: u64) {
        let mark = Mark::Fenced(owner.to_vec(), fence);
        if self.locks.get(key).and_then(|lock| lock.hold.as_ref()).is_some_and(|hold| hold.mark == mark) {
            self.wrong(format!("{mark} was told that {} is released, and still holds it", key.escape_ascii()));
        }
    }

    /// Checks a reply that says the owner does not hold the lock with this fence.
    pub fn told_to_hold_nothing(&mut self, key: &[u8], owner: &[u8], fence: u64) {
        let mark = Mark::Fenced(owner.to_vec(), fence);
        let holds = |hold: &Hold| hold.mark == mark && hold.is_told;
        if self.locks.get(key).and_then(|lock| lock.hold.as_ref()).is_some_and(holds) {
            self.wrong(format!("{mark} holds {} and was told that it does not", key.escape_ascii()));
        }
    }

    pub(super) fn had_trouble_since(&self, us: u64) -> bool {
        self.is_troubled || self.trouble_us + CALMS_DOWN_US > us
    }
}
