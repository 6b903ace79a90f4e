//! An application that keeps data and a library's locks under a rule that detects. Only its own commands may change the data, each at most
//! once, and a recovery may delete a lock only if the application has released it with its token.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use fastrand::Rng;

use super::World;
use super::faults::ms;
use crate::redis::server::{Change, ChangeCause};
use lockgate_resp::protocol::args::{args, encode_command};
use lockgate_store::is_restore_script_call;

/// The prefix of the application's keys, which the checker of locks ignores.
pub const APPLICATION_PREFIX: &str = "app:";
const LOCK_PREFIX: &str = "app:order:";

const RELEASE_SCRIPT: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";
const COMPARE_AND_SET_SCRIPT: &str = "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3]) return 1";

/// What the application has sent.
#[derive(Default)]
pub struct ApplicationLog {
    /// The commands on data that have not had their effect yet. Equal ones are told apart by a number.
    unapplied: BTreeSet<(Vec<u8>, u64)>,
    released_tokens: BTreeSet<Vec<u8>>,
    /// The tokens that a failover has lost and no recovery has restored. If older data brings one back, a later lock may replace it.
    lost_tokens: BTreeSet<Vec<u8>>,
    /// The tokens that a node has written as locks. The others have not waited for a recovery (`Limit::KeyTakenAround`).
    detected_tokens: BTreeSet<Vec<u8>>,
    /// The order in which the tokens were first written.
    write_order: BTreeMap<Vec<u8>, usize>,
    sent_count: u64,
}

impl ApplicationLog {
    /// Returns what is wrong with `change` to one of the application's keys.
    pub fn check(&mut self, change: &Change) -> Result<(), String> {
        let key = change.key.escape_ascii();
        let argv = args(&change.request).collect::<Vec<_>>();
        if change.key.starts_with(LOCK_PREFIX.as_bytes()) {
            // A script takes a detected lock.
            if matches!((change.cause, &argv[..]), (ChangeCause::Client(_), [b"EVAL" | b"EVALSHA", ..])) {
                self.detected_tokens.extend(change.after.clone());
            }
            return self.check_lock(change, is_restore_script_call(&argv));
        }
        if !matches!(change.cause, ChangeCause::Client(_)) {
            return Ok(());
        }
        let sent = self.unapplied.iter().find(|(request, _)| *request == change.request).cloned();
        match sent.is_some_and(|sent| self.unapplied.remove(&sent)) {
            true => Ok(()),
            false => Err(format!("the data in {key} is changed by {}", change.request.escape_ascii())),
        }
    }

    fn check_lock(&mut self, change: &Change, is_recovery: bool) -> Result<(), String> {
        if let Some(token) = &change.after {
            let position = self.write_order.len();
            self.write_order.entry(token.clone()).or_insert(position);
        }
        let removed = change.before.as_ref().filter(|_| change.before != change.after);
        match change.cause {
            ChangeCause::DataLoss => self.lost_tokens.extend(removed.cloned()),
            ChangeCause::Client(_) if is_recovery => {
                let may_go = |token: &Vec<u8>| {
                    self.released_tokens.contains(token)
                        || change.after.as_ref().is_some_and(|restored| self.may_replace(restored, token))
                };
                if let Some(token) = removed.filter(|token| !may_go(token)) {
                    return Err(format!(
                        "a recovery takes {} from {}",
                        change.key.escape_ascii(),
                        token.escape_ascii()
                    ));
                }
                self.lost_tokens.retain(|token| Some(token) != change.after.as_ref());
            }
            _ => {}
        }
        Ok(())
    }

    /// An undetected lock may be replaced only by one that had the key before it.
    fn may_replace(&self, restored: &[u8], token: &[u8]) -> bool {
        let was_taken_later = self.write_order.get(restored) < self.write_order.get(token);
        self.lost_tokens.contains(token) || (was_taken_later && !self.detected_tokens.contains(token))
    }

    fn record(&mut self, command: &[String]) {
        let mut request = Vec::new();
        encode_command(command, &mut request);
        self.sent_count += 1;
        self.unapplied.insert((request, self.sent_count));
    }
}

pub async fn run_application(world: Rc<World>, seed: u64) {
    let rng = &mut Rng::with_seed(seed);
    while !world.is_finished() {
        ms(rng.u64(20..400)).await;
        let commands = if rng.u8(..3) == 0 { lock_commands(rng) } else { data_commands(rng) };
        for command in commands {
            // Each command may go through another node.
            let Some(mut connection) = world.connect_to_random_node(rng) else { break };
            match command.as_slice() {
                [_, script, _, _, token] if script == RELEASE_SCRIPT => {
                    world.application.borrow_mut().released_tokens.insert(token.clone().into_bytes());
                }
                _ => world.application.borrow_mut().record(&command),
            }
            connection.call(&command).await;
            ms(rng.u64(..200)).await;
        }
    }
}

fn random_token(rng: &mut Rng) -> String {
    format!("{:032x}", rng.u128(..))
}

fn to_commands(commands: &[&[&str]]) -> Vec<Vec<String>> {
    commands.iter().map(|command| command.iter().map(|arg| (*arg).to_owned()).collect()).collect()
}

fn lock_commands(rng: &mut Rng) -> Vec<Vec<String>> {
    let key = &format!("{LOCK_PREFIX}{}", rng.u8(..3));
    let token = &random_token(rng);
    let take: &[&str] = &["SET", key, token, "NX", "PX", "3000"];
    match rng.u8(..6) {
        0 => to_commands(&[take]),
        _ => to_commands(&[take, &["EVAL", RELEASE_SCRIPT, "1", key, token]]),
    }
}

/// Commands that look much like those of a lock.
fn data_commands(rng: &mut Rng) -> Vec<Vec<String>> {
    let id = rng.u8(..3);
    let first = &random_token(rng);
    let second = &random_token(rng);
    let [marker, session, version] =
        &["paid", "session", "version"].map(|name| format!("{APPLICATION_PREFIX}{name}:{id}"));
    match rng.u8(..3) {
        0 => to_commands(&[&["SET", marker, "1", "NX", "PX", "4000"], &["PEXPIRE", marker, "2000"]]),
        1 => to_commands(&[&["SET", session, first, "NX", "PX", "4000"], &["DEL", session]]),
        _ => to_commands(&[
            &["SET", version, first, "NX", "PX", "1500"],
            &["EVAL", COMPARE_AND_SET_SCRIPT, "1", version, first, second, "1500"],
            &["EVAL", COMPARE_AND_SET_SCRIPT, "1", version, first, second, "1500"],
        ]),
    }
}

#[test]
fn a_recovery_may_replace_an_undetected_lock_only_by_an_earlier_one() {
    let change = |cause, before: Option<&str>, after: Option<&str>| Change {
        at_us: 0,
        db: 0,
        key: LOCK_PREFIX.into(),
        before: before.map(Into::into),
        after: after.map(Into::into),
        expires_at_ms: None,
        cause,
        node_index: None,
        request: Vec::new(),
    };
    let client = ChangeCause::Client(1);
    let loss = ChangeCause::DataLoss;
    let recover_after = |history: &[Change]| {
        let mut log = ApplicationLog::default();
        for change in history {
            assert_eq!(log.check_lock(change, false), Ok(()));
        }
        log.check_lock(&change(client, Some("undetected"), Some("restored")), true)
    };
    let [take, lose] = [change(client, None, Some("restored")), change(loss, Some("restored"), None)];
    assert_eq!(recover_after(&[take, lose, change(client, None, Some("undetected"))]), Ok(()));
    let take = change(client, None, Some("undetected"));
    let overwrite = change(client, Some("undetected"), Some("restored"));
    let lose = change(loss, Some("restored"), Some("undetected"));
    assert!(recover_after(&[take, overwrite, lose]).is_err());
}
