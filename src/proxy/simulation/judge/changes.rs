//! Checks that each change to a lock on the upstream is allowed.

use super::mark::{Held, Hold, Lock, Mark};
use super::{Judge, Wish};
use crate::protocol::args::args;
use crate::proxy::simulation::plan::PRIVATE_PREFIX;
use crate::store::value::Fields;
use crate::store::{BRIDGE, is_renewal, is_transfer, releases_of};
use crate::upstream::simulated::server::{Cause, Change};

impl Judge {
    /// Checks and records a change to a key. `via_lockgate` is false for commands sent directly to the upstream.
    pub fn changed(&mut self, change: &Change, is_ours: bool) {
        if change.key.starts_with(b"lockgate:") || change.key.starts_with(PRIVATE_PREFIX.as_bytes()) {
            return;
        }
        self.now(change.at_us);
        if let Some(lock) = change.key.strip_prefix(b"data:") {
            if change.cause != Cause::Disaster {
                self.counts.writes += 1;
                self.is_written(change, lock);
            }
            return;
        }
        self.counts.changes += 1;
        let after = change.after.as_deref().map(Mark::of);
        self.say(|| {
            let shown = after.as_ref().map_or("nobody".into(), |(mark, is_claim)| {
                format!("{mark}{}", if *is_claim { " (claim)" } else { "" })
            });
            format!("{} -> {shown} by {:?}", change.key.escape_ascii(), change.cause)
        });
        let mut lock = self.locks.remove(&change.key).unwrap_or_default();
        self.leases_keep(change, &lock);
        lock.story.push(Held { since_us: change.at_us, value: change.after.clone(), until_ms: change.until_ms });
        let before = lock.hold.take();
        match (before, after) {
            (Some(mut hold), Some((mark, is_claim))) if hold.mark == mark => {
                if is_claim && !hold.is_claim && change.cause != Cause::Disaster {
                    self.wrong(format!("{mark} held {} and has but a claim now", change.key.escape_ascii()));
                }
                hold.is_claim = is_claim;
                hold.is_bridge &= is_bridge(change.after.as_deref());
                lock.hold = Some(hold);
            }
            (before, after) => {
                // The owner retried, possibly on another node. The node that made the claim has no registered waiter until it notices.
                let takes_own_claim = before.as_ref().zip(after.as_ref()).is_some_and(|(hold, (mark, is_claim))| {
                    self.plan.nodes > 1 && hold.is_claim && !is_claim && hold.mark.owner() == mark.owner()
                });
                // The grant order was decided and checked when the claim was made, so it is not checked again.
                if takes_own_claim {
                    lock.rough_us = Some(self.now_us);
                }
                if let Some(hold) = before {
                    self.ends(change, hold, &mut lock, is_ours);
                }
                match after {
                    None => lock.free_since_us = change.at_us,
                    Some((mark, is_claim)) => {
                        let is_bridge = is_bridge(change.after.as_deref());
                        lock.hold = Some(self.begins(change, mark, (is_claim, is_bridge), &mut lock));
                    }
                }
            }
        }
        self.locks.insert(change.key.clone(), lock);
        self.cycles();
    }

    /// Checks that a new fence is issued only over a link that has identified its master, since any other link may have missed a failover.
    /// The simulated masters share a clock, so the fence's value would rarely reveal that.
    pub fn checks_origin_of_fence(&mut self, change: &Change, is_master_unknown: bool) {
        let Some((mark @ Mark::Fenced(_, fence), _)) = &change.after.as_deref().map(Mark::of) else { return };
        if self.fences_written.insert(*fence) && is_master_unknown {
            self.now(change.at_us);
            self.wrong(format!("{mark} gets {} over a link that has not met its master", change.key.escape_ascii()));
        }
    }

    /// Records an attempt to free the key by FORCE or DEL, without its holder.
    pub fn is_rough_with(&mut self, key: &[u8]) {
        self.locks.entry(key.to_vec()).or_default().rough_us = Some(self.now_us);
    }

    /// Checks that a claim is never extended, and that a renewal never shortens a lease.
    fn leases_keep(&self, change: &Change, lock: &Lock) {
        let Some(before) = lock.story.last().filter(|before| before.value == change.after && before.value.is_some())
        else {
            return;
        };
        let (until_ms, key) = (change.until_ms, change.key.escape_ascii());
        // An owner whose claim is released may still be the next waiter, and then gets a new claim.
        let is_taken = |owner: &[u8]| self.wishes.iter().any(|wish| wish.key == change.key && wish.owner == owner);
        if before.fields().is_some_and(|fields| fields.is_claim && !is_taken(fields.owner))
            && until_ms > before.until_ms
        {
            self.wrong(format!("the claim of {key} is lengthened, to {until_ms:?}"));
        }
        let words: Vec<&[u8]> = args(&change.request).collect();
        if is_renewal(&words) && before.until_ms.is_some_and(|before| until_ms.is_some_and(|until| until < before)) {
            self.wrong(format!("a renewal shortens the lease of {key} from {:?} to {until_ms:?}", before.until_ms));
        }
    }

    fn ends(&mut self, change: &Change, mut hold: Hold, lock: &mut Lock, is_ours: bool) {
        let owner = hold.mark.owner();
        // A hold that data loss may have restored continues with a new fence when its owner acquires again.
        let next = change.after.as_deref().map(Mark::of).filter(|_| self.had_disaster);
        let goes_on = next.is_some_and(|(mark, is_claim)| !is_claim && mark.owner() == owner);
        if is_ours && matches!(change.cause, Cause::Client(_)) && !hold.is_claim && !hold.is_bridge && !goes_on {
            let fence = match hold.mark {
                Mark::Fenced(_, fence) => Some(fence),
                _ => None,
            };
            let words: Vec<&[u8]> = args(&change.request).collect();
            let is_given_back = words.get(8) == Some(&&b"back"[..]);
            // If a batch has several releases of this key, the first that matches the hold ended it.
            let releases = releases_of(&words, &change.key);
            let named = releases
                .iter()
                .find(|(by, under)| by.is_none_or(|by| by == owner) && (under.is_none() || *under == fence));
            let release = named.or(releases.first()).copied();
            let fits = |wish: &Wish| {
                wish.key == change.key
                    && match release {
                        Some((None, _)) => wish.owner.is_empty(),
                        Some((Some(owner), fence)) => wish.owner == owner && wish.fence == fence,
                        // A node may undo a grant without a client's intent, but must not report that grant afterwards.
                        None if is_given_back => wish.is_tie && wish.owner == owner,
                        None => wish.owner == owner && wish.fence.is_none_or(|wished| Some(wished) == fence),
                    }
            };
            match self.wishes.iter().position(fits) {
                Some(at) => self.used.push(self.wishes.remove(at)),
                None if hold.is_told => {
                    let (key, request) = (change.key.escape_ascii(), words.join(&b' '));
                    self.wrong(format!(
                        "{} holds {key} and it was taken from it by {}",
                        hold.mark,
                        request.escape_ascii()
                    ));
                }
                None => hold.taken_back_us = Some(self.now_us),
            }
        }
        lock.past.push(hold);
    }

    fn begins(&mut self, change: &Change, mark: Mark, (is_claim, is_bridge): (bool, bool), lock: &mut Lock) -> Hold {
        let (key, cause) = (&change.key[..], change.cause);
        if let Some(at) = lock.past.iter().position(|past| past.mark == mark) {
            let past = lock.past.remove(at);
            // After data loss, an owner may rewrite a lost hold, and a stale replica may restore an ended one.
            let is_excused = cause == Cause::Disaster || self.had_disaster;
            if !is_excused && matches!(mark, Mark::Fenced(..)) {
                self.wrong(format!("{mark} holds {} once more, after it had ended", key.escape_ascii()));
            }
            return Hold { is_claim, is_bridge, begun_us: self.now_us, taken_back_us: None, ..past };
        }
        if let Mark::Fenced(_, fence) = mark
            && cause != Cause::Disaster
            && fence <= self.fence_told
        {
            self.wrong(format!("{mark} begins to hold {}, but {} has been told", key.escape_ascii(), self.fence_told));
        }
        // TRANSFER is allowed to overtake waiters.
        let is_given = is_transfer(&args(&change.request).collect::<Vec<_>>());
        if cause != Cause::Disaster && !is_bridge && !is_given {
            self.nobody_is_passed(key, &mark, lock);
        }
        let begun_us = self.now_us;
        Hold {
            mark,
            is_claim,
            is_bridge,
            begun_us,
            is_told: false,
            told_on: None,
            is_shared: false,
            taken_back_us: None,
        }
    }

    /// Checks that guarded data is written only while the lock is held with the writer's fence.
    fn is_written(&self, change: &Change, lock: &[u8]) {
        let hold = self.locks.get(lock).and_then(|lock| lock.hold.as_ref()).filter(|hold| !hold.is_claim);
        let fence = match hold.map(|hold| &hold.mark) {
            Some(Mark::Fenced(_, fence)) => fence.to_string(),
            _ => String::new(),
        };
        if change.after.as_deref() != Some(fence.as_bytes()) {
            let written = change.after.as_deref().unwrap_or_default().escape_ascii();
            self.wrong(format!("{written} wrote what {} guards, whose fence is '{fence}'", lock.escape_ascii()));
        }
    }
}

fn is_bridge(value: Option<&[u8]>) -> bool {
    value.and_then(Fields::read).is_some_and(|fields| fields.meta == BRIDGE)
}
