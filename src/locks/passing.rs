//! The fast path for a non-waiting call on a key that has no other calls on this node. The call's attempt decides the result, and no
//! `WaitQueue` is created. As soon as another call is involved, the state is converted into an equivalent queue.

use super::event::{Answer, AskedFor, Event, Standing, Tried, Turn};
use super::line::{Line, LineRules};
use crate::domain::{CallId, Moment};

/// A fast-path call whose attempt is in flight.
#[derive(Debug)]
pub struct Passing {
    asked: AskedFor,
    since: Moment,
    /// The ID that the queue gets if the call is converted into one.
    line: u64,
}

impl Passing {
    /// Returns `None` for a call that may have to be queued.
    pub fn new(asked: &AskedFor, line: u64, now: Moment) -> Option<Passing> {
        let may_stay = asked.may_wait || asked.ticket_ms > 0 || asked.place.is_some();
        (!may_stay).then(|| Passing { asked: asked.clone(), since: now, line })
    }

    pub fn call(&self) -> CallId {
        self.asked.call
    }

    /// The arguments for the call's acquire script.
    pub fn first_try(&self, rules: &LineRules) -> (Standing, Turn) {
        let standing = Standing {
            first_call: self.asked.call,
            arrival_us: None,
            promote_after_us: rules.promote_after_us,
            waits: false,
            claim_ms: rules.claim_ms,
        };
        (standing, Turn { at: self.since, knows_until: self.since, line: self.line, ..Turn::default() })
    }

    /// Converts the call into a queue in which its attempt is in flight. Used when another call touches the key.
    pub fn into_line(self, rules: LineRules) -> Line {
        let mut line = Line::numbered(rules, self.line, self.since);
        line.step(Event::Asks(self.asked), self.since);
        line
    }
}

impl Tried {
    /// The result of a fast-path call, if this outcome affects no other call. Otherwise returns the outcome, which a queue must handle.
    pub fn alone(self) -> Result<Answer, Tried> {
        match self {
            Tried::Granted { grant, registered: None } => Ok(Answer::Granted { grant, is_new: true }),
            Tried::Refused { seen, registered: None, .. } if seen.ours.is_none() => Ok(Answer::NotGranted),
            Tried::NotSet => Ok(Answer::NotGranted),
            Tried::Failed { line, .. } => Ok(Answer::Failed(line)),
            others_concern => Err(others_concern),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::{Fence, Level, OwnerId};
    use crate::locks::{Action, Actor, Form, Grant, Named, Seen};

    const RULES: LineRules = LineRules {
        promote_after_us: 7,
        waiting_max: 10,
        place_kept_ms: 5000,
        look_every_ms: 1000,
        retry_base_ms: 50,
        retry_max_ms: 2000,
        claim_ms: 900,
        queue_kept_ms: 1000,
    };
    const NOW: Moment = Moment(5_000_000);

    fn asked() -> AskedFor {
        let owner = OwnerId::new(b"ann").expect("a plain name");
        AskedFor {
            call: CallId(3),
            actor: Actor::Owner(owner.clone()),
            form: Form::Lock { owner, lease_ms: 1000, meta: b""[..].into() },
            level: Level::High,
            may_wait: false,
            ticket_ms: 0,
            queue_max: None,
            place: None,
            deadline: None,
        }
    }

    fn seen(ours: Option<Named>) -> Seen {
        Seen { value: b"bob"[..].into(), left_ms: Some(9000), ours, by: None }
    }

    #[test]
    fn a_passing_call_tries_and_ends_as_it_would_in_a_line_of_its_own() {
        let grant = Grant { fence: Fence(7), value: b"ann\x1f7"[..].into() };
        let others = [
            Tried::Granted { grant, registered: None },
            Tried::Refused { seen: seen(None), registered: None, arrival_us: 1 },
            Tried::NotSet,
            Tried::Failed { line: "LOADING".into(), passes: true },
        ];
        for outcome in others {
            let mut line = Line::numbered(RULES, 4, NOW);
            let Some(Action::Try { standing, turn, .. }) = line.step(Event::Asks(asked()), NOW).pop() else {
                panic!("no attempt was sent");
            };
            let passing = Passing::new(&asked(), 4, NOW).expect("it does not wait");
            assert_eq!(format!("{:?}", passing.first_try(&RULES)), format!("{:?}", (standing, &turn)));
            let event = Event::Tried { call: CallId(3), sent: turn.sent(), outcome: outcome.clone() };
            let mut told = line.step(event, NOW.plus_ms(1));
            let Some(Action::Answer { answer, .. }) = told.pop() else { panic!("the call was not answered") };
            assert!(told.is_empty() && line.is_idle() && !line.needs_timer(), "nothing is left: {line:?}");
            assert_eq!(outcome.alone().ok(), Some(answer));
        }
    }

    #[test]
    fn what_concerns_others_is_told_to_a_line() {
        let named = Named { call: CallId(1), fence: Fence(7), is_repeat: false, is_claim: true };
        for outcome in [
            Tried::Refused { seen: seen(Some(named)), registered: None, arrival_us: 1 },
            Tried::Refused { seen: seen(None), registered: Some(None), arrival_us: 1 },
            Tried::Lost("it broke".into()),
            Tried::NotReached("it is away".into()),
        ] {
            assert!(outcome.alone().is_err());
        }
        let waits = AskedFor { may_wait: true, ..asked() };
        assert!(Passing::new(&waits, 4, NOW).is_none());
    }

    #[test]
    fn a_passing_call_that_stands_in_line_after_all_is_answered_there() {
        let passing = Passing::new(&asked(), 4, NOW).expect("it does not wait");
        let (_, turn) = passing.first_try(&RULES);
        let mut line = passing.into_line(RULES);
        assert_eq!(line.number(), 4);
        let told = line.step(Event::Tried { call: CallId(3), sent: turn.sent(), outcome: Tried::NotSet }, NOW);
        assert!(matches!(told[..], [Action::Answer { call: CallId(3), answer: Answer::NotGranted }]), "{told:?}");
    }
}
