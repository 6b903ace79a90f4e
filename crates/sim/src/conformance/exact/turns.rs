//! The specification of `lua/lib/turns.lua`, the part of a ballot that orders the nodes, and a generator of its inputs.

use fastrand::Rng;

use super::super::generate::one_of;
use super::harness::any_expiry;
use super::keyspace::{ExpectedReply, KeyContent, KeyExpiry, KeyspaceModel, decimal};

pub const TURN_KEY: &str = "lockgate:turn:job";
/// How long a registration lasts, in ms.
const TURN_MS: u64 = 1500;
const NODES: [&str; 4] = ["n", "n1", "m", "web-1.x"];
/// Ranks have equal lengths, and compare as text.
const RANKS: [&str; 4] = ["010", "011", "100", "900"];

#[derive(Debug, Clone)]
pub struct BallotTurn {
    pub node: &'static str,
    /// `None` if the ballot yields to nobody.
    pub rank: Option<&'static str>,
    pub next_if_written: Option<&'static str>,
    pub next_otherwise: Option<&'static str>,
    pub clock_us: u64,
}

impl BallotTurn {
    pub fn random(rng: &mut Rng) -> BallotTurn {
        let [rank, next_if_written, next_otherwise] = [(); 3].map(|()| (rng.u8(..3) > 0).then(|| one_of(rng, &RANKS)));
        BallotTurn { node: one_of(rng, &NODES), rank, next_if_written, next_otherwise, clock_us: rng.u64(..1 << 53) }
    }

    pub fn arguments(&self) -> [String; 5] {
        let [rank, written, otherwise] =
            [self.rank, self.next_if_written, self.next_otherwise].map(|rank| rank.unwrap_or_default().to_owned());
        [self.node.into(), rank, written, otherwise, self.clock_us.to_string()]
    }
}

struct Registration {
    node: String,
    rank: String,
    clock_us: u64,
    expires_at_ms: u64,
}

impl Registration {
    fn parse(line: &str) -> Option<Registration> {
        let [node, rank, clock, expiry] = line.strip_suffix('\n')?.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        decimal(rank)?;
        Some(Registration {
            node: node.into(),
            rank: rank.into(),
            clock_us: decimal(clock)?,
            expires_at_ms: decimal(expiry)?,
        })
    }

    fn line(&self) -> String {
        format!("{} {} {} {}\n", self.node, self.rank, self.clock_us, self.expires_at_ms)
    }
}

/// The registrations as a ballot finds them.
pub struct Registrations<'a> {
    turn: &'a BallotTurn,
    /// Those of other nodes that are in force.
    others: Vec<Registration>,
    has_own: bool,
}

impl<'a> Registrations<'a> {
    pub fn read(model: &mut KeyspaceModel, turn: &'a BallotTurn) -> Registrations<'a> {
        let text = model.check_permission("time", "").and_then(|()| model.get(TURN_KEY)).ok().flatten();
        let all = text.iter().flat_map(|text| text.split_inclusive('\n')).filter_map(Registration::parse);
        let (own, mut others): (Vec<_>, Vec<_>) = all.partition(|registration| registration.node == turn.node);
        let in_force = model.now_ms() + 1..=model.now_ms() + TURN_MS;
        let count = others.len();
        others.retain(|registration| in_force.contains(&registration.expires_at_ms));
        model.cover_if(others.len() < count, "turn: a registration is not in force");
        Registrations { turn, others, has_own: !own.is_empty() }
    }

    fn rival(&self) -> Option<&Registration> {
        self.others.iter().min_by_key(|registration| &registration.rank)
    }

    pub fn must_yield(&self) -> bool {
        self.rival().zip(self.turn.rank).is_some_and(|(rival, rank)| rival.rank.as_str() < rank)
    }

    /// Updates the node's registration, and returns what is appended to the reply. Failures are not reported.
    pub fn update(&self, model: &mut KeyspaceModel, is_written: bool) -> Vec<ExpectedReply> {
        let BallotTurn { node, rank, next_if_written, next_otherwise, clock_us } = *self.turn;
        let next = if is_written { next_if_written } else { next_otherwise };
        let expires_at_ms = model.now_ms() + TURN_MS;
        let own = next.filter(|_| model.check_permission("time", "").is_ok());
        let own = own.map(|rank| Registration { node: node.into(), rank: rank.into(), clock_us, expires_at_ms });
        let text: String = self.others.iter().chain(&own).map(Registration::line).collect();
        let (outcome, branch) = match (&own, self.has_own) {
            (None, false) => (Ok(()), "turn: nothing to register"),
            (None, true) if text.is_empty() => (model.delete(&[TURN_KEY]), "turn: the last one withdraws"),
            (None, true) => (model.set(TURN_KEY, text, KeyExpiry::After(TURN_MS)), "turn: withdraws"),
            (Some(_), _) => (model.set(TURN_KEY, text, KeyExpiry::After(TURN_MS)), "turn: registers"),
        };
        model.cover(if outcome.is_ok() { branch } else { "turn: cannot be written" });
        let Some(rival) = self.rival() else { return Vec::new() };
        model.cover_if(rank == Some(&rival.rank), "turn: equal ranks");
        let goes_first = u64::from(rank.is_none() || self.must_yield());
        vec![
            ExpectedReply::Text(rival.node.clone()),
            ExpectedReply::Text(rival.clock_us.to_string()),
            goes_first.into(),
        ]
    }
}

/// Replaces the registrations, or keeps them. Their key gets an expiry that the test does not reach.
pub fn mutate_registrations(model: &mut KeyspaceModel, rng: &mut Rng) {
    let now_ms = model.now_ms();
    let mut text = String::new();
    match rng.u8(..12) {
        0 => drop(model.keys.remove(TURN_KEY)),
        1 => drop(model.keys.insert(TURN_KEY.into(), (KeyContent::List, KeyExpiry::Never))),
        2 => model.put(TURN_KEY, one_of(rng, &["", "m\n", "m 0 0\n", "m x 1 1\n", "m 0 1 1"]), KeyExpiry::Never),
        3..=6 => {
            for node in NODES {
                let expires_at_ms = now_ms + one_of(rng, &[0, 1, 700, 700, TURN_MS, TURN_MS + 1]);
                let rank = one_of(rng, &RANKS).into();
                let clock_us = rng.u64(..1 << 53);
                text.extend(
                    rng.bool().then(|| Registration { node: node.into(), rank, clock_us, expires_at_ms }.line()),
                );
            }
            model.put(TURN_KEY, text, KeyExpiry::Never);
        }
        _ => {}
    }
    if let Some((_, expiry)) = model.keys.get_mut(TURN_KEY) {
        *expiry = any_expiry(rng);
    }
}
