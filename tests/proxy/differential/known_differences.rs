//! Removes from a generated conversation what is documented to differ through Lockgate, and what a server itself answers unreliably.

use std::collections::{HashMap, HashSet};

use super::conversation::{ADMIN, Action, Command, Step};
use super::vocabulary::{KEYS, LISTS, LOCK_KEY_NAMES};
use lockgate_testkit::ServerKind;

/// Users that can always authenticate with their password.
const VALID_USERS: [&str; 10] = ["u1", "u3", "u4", "u5", "u7", "u8", "u9", "ua", "uc", "default"];

pub fn remove_known_differences(steps: Vec<Step>, kind: ServerKind) -> Vec<Step> {
    let steps = avoid_known_transaction_differences(isolate_disconnects(steps));
    let mut steps = avoid_monitors_that_unpause(avoid_races_after_a_pause(steps));
    avoid_broadcasts_within_resumed_input(&mut steps);
    if kind == ServerKind::Valkey91 {
        steps = steps.into_iter().flat_map(split_before_big_values).collect();
    }
    if kind == ServerKind::Redis70 {
        remove_late_names_without_login(&mut steps);
    }
    if kind == ServerKind::Redis86 {
        steps.iter_mut().for_each(remove_failing_auth);
        steps = remove_raw_input_while_blocked(steps);
    }
    steps
}

/// Replaces each `AUTH` that may fail with `PING`. Redis 8.2 sends no reply to a failed `AUTH` in a pipeline or transaction, which
/// misaligns the later replies.
fn remove_failing_auth(step: &mut Step) {
    let Action::Commands(commands) = &mut step.action else { return };
    for command in commands {
        let named = command.iter().position(|arg| arg.eq_ignore_ascii_case(b"auth")).map(|at| &command[at + 1..]);
        let is_refused = match named {
            Some([user, password, ..]) => {
                let is_sure = VALID_USERS.iter().any(|sure| sure.as_bytes() == user);
                !is_sure || password != b"pw"
            }
            // The single-argument form authenticates the default user.
            Some([password]) => password != b"pw",
            _ => false,
        };
        if is_refused {
            *command = vec![b"PING".to_vec()];
        }
    }
}

/// Redis 7.0 names a client although it answers its `HELLO` with `-NOAUTH`. Lockgate cannot see that name on a dedicated link, which a
/// session may have after its first step.
fn remove_late_names_without_login(steps: &mut [Step]) {
    if !steps.iter().flat_map(Step::sent).any(|command| has_arg(command, "requirepass")) {
        return;
    }
    let mut connected = HashSet::new();
    for step in steps {
        match &mut step.action {
            Action::Close => drop(connected.remove(&step.session_name)),
            Action::Commands(commands) if !connected.insert(step.session_name.clone()) => commands
                .iter_mut()
                .filter(|command| has_arg(command, "hello") && has_arg(command, "setname") && !has_arg(command, "auth"))
                .for_each(|command| command.truncate(2)),
            _ => {}
        }
    }
}

/// Removes raw input from sessions that may be blocked. Redis 8.2 reports a protocol error in such input only when more bytes arrive.
fn remove_raw_input_while_blocked(steps: Vec<Step>) -> Vec<Step> {
    let mut have_waited = HashSet::new();
    let should_keep = |step: &Step| {
        match &step.action {
            Action::Close => {
                have_waited.remove(&step.session_name);
            }
            Action::Commands(commands) if commands.iter().any(may_block) => {
                have_waited.insert(step.session_name.clone());
            }
            _ => {}
        }
        !matches!(step.action, Action::Raw(_)) || !have_waited.contains(&step.session_name)
    };
    steps.into_iter().filter(should_keep).collect()
}

/// Starts a new write at each big value, if the step may block. Valkey 9.1 runs a command whose end it has read while the client was blocked
/// only when more bytes arrive.
fn split_before_big_values(step: Step) -> Vec<Step> {
    if !step.sent().iter().any(may_block) {
        return vec![step];
    }
    let writes = step.sent().chunk_by(|_, next| !has_arg(next, "{big}"));
    writes.map(|commands| Step::commands(&step.session_name, commands.to_vec())).collect()
}

/// In conversations with `BCAST`, replaces a blocking command if a later one of its session is sent only after its reply. A server would
/// resume both in one batch, and it broadcasts once per batch.
fn avoid_broadcasts_within_resumed_input(steps: &mut [Step]) {
    const SERIAL: [&str; 5] = ["select", "auth", "hello", "reset", "client"];
    if !steps.iter().flat_map(Step::sent).any(|command| has_arg(command, "bcast")) {
        return;
    }
    let mut with_later_serial = HashSet::new();
    for step in steps.iter_mut().rev() {
        let Action::Commands(commands) = &mut step.action else { continue };
        for command in commands.iter_mut().rev() {
            if SERIAL.iter().any(|name| arg_equals(command, 0, name)) {
                with_later_serial.insert(step.session_name.clone());
            } else if may_block(command) && with_later_serial.contains(&step.session_name) {
                *command = vec![b"PING".to_vec()];
            }
        }
    }
}

/// In conversations that use `CLIENT REPLY`, sends each `QUIT` and `CLIENT KILL` in a separate write. With replies off, a server closes a
/// connection only if it has other output pending for it.
fn isolate_disconnects(steps: Vec<Step>) -> Vec<Step> {
    let ends = |command: &Command| arg_equals(command, 0, "quit") || arg_equals(command, 1, "kill");
    if !steps.iter().flat_map(Step::sent).any(|command| arg_equals(command, 1, "reply")) {
        return steps;
    }
    // A command in a transaction cannot be isolated in this way, so replace it.
    let mut steps = replace_in_transactions(steps, |command, _| arg_equals(command, 1, "kill"));
    // Also replace `MONITOR`, whose own line is suppressed along with its reply, and `ACL DELUSER`, because a client that deletes its own
    // user stays connected until it gets a reply.
    for step in &mut steps {
        if let Action::Commands(commands) = &mut step.action {
            commands
                .iter_mut()
                .filter(|command| {
                    arg_equals(command, 0, "monitor")
                        || (arg_equals(command, 1, "deluser") && step.session_name != ADMIN)
                })
                .for_each(|it| *it = vec![b"PING".to_vec()]);
        }
    }
    let mut alone = Vec::new();
    for step in steps {
        match &step.action {
            // Servers disagree on whether an empty line or a malformed command uses up `CLIENT REPLY SKIP`.
            Action::Raw(bytes) if !bytes.ends_with(b"\n") || bytes.starts_with(b"\r\n") || bytes.starts_with(b"*0") => {
            }
            Action::Commands(commands) if commands.iter().any(ends) => {
                let writes = commands.chunk_by(|one, next| !ends(one) && !ends(next));
                alone.extend(writes.map(|commands| Step::commands(&step.session_name, commands.to_vec())));
            }
            _ => alone.push(step),
        }
    }
    alone
}

/// Replaces the commands in transactions that match the predicate with `PING`. It also gets the transaction's earlier commands.
fn replace_in_transactions(mut steps: Vec<Step>, is_wrong: impl Fn(&Command, &[Command]) -> bool) -> Vec<Step> {
    let mut transactions: HashMap<String, Vec<Command>> = HashMap::new();
    for step in &mut steps {
        let Action::Commands(commands) = &mut step.action else { continue };
        for command in commands {
            if arg_equals(command, 0, "multi") {
                transactions.entry(step.session_name.clone()).or_default();
            } else if arg_equals(command, 0, "exec") || arg_equals(command, 0, "discard") {
                transactions.remove(&step.session_name);
            } else if let Some(earlier) = transactions.get_mut(&step.session_name) {
                if is_wrong(command, earlier) {
                    *command = vec![b"PING".to_vec()];
                }
                earlier.push(command.clone());
            }
        }
    }
    steps
}

/// Avoids a known difference: Lockgate runs a transaction's `CLIENT KILL` and `CLIENT LIST`, and reads its locks, after `EXEC`. A later
/// `PUBSUB` or `PUBLISH` would still count the killed client, the list would show watched keys as changed and blocked clients as served,
/// and a pause would block the reads.
fn avoid_known_transaction_differences(steps: Vec<Step>) -> Vec<Step> {
    let is_sent = |name: &str| steps.iter().flat_map(Step::sent).any(|command| arg_equals(command, 0, name));
    let may_list_differ = ["watch", "blpop", "blmove", "xread", "bzpopmin"].into_iter().any(is_sent);
    let counts_subscribers =
        |command: &Command| ["pubsub", "publish", "spublish"].iter().any(|name| arg_equals(command, 0, name));
    replace_in_transactions(steps, |command, earlier| {
        (counts_subscribers(command) && earlier.iter().any(|command| arg_equals(command, 1, "kill")))
            || (may_list_differ && arg_equals(command, 1, "list"))
            || (is_long_pause(command) && earlier.iter().any(writes_lock))
            || (writes_lock(command) && earlier.iter().any(is_long_pause))
    })
}

/// A command that a pause may hold back.
struct PausedCommand {
    session_name: String,
    keys: Vec<Vec<u8>>,
    /// An earlier command of its session is held back too.
    is_queued: bool,
}

/// The end of a pause resumes all clients together, and Lockgate keeps the order only within a connection. So a command that is queued
/// behind a paused one shares no key with the paused commands of other sessions.
fn avoid_races_after_a_pause(mut steps: Vec<Step>) -> Vec<Step> {
    let is_key = |arg: &&Vec<u8>| KEYS.iter().chain(&LISTS).chain(&["h", "big"]).any(|key| key.as_bytes() == *arg);
    let mut paused: Option<Vec<PausedCommand>> = None;
    for step in &mut steps {
        let Action::Commands(commands) = &mut step.action else { continue };
        for command in commands {
            let is_queued = paused.iter().flatten().any(|earlier| earlier.session_name == step.session_name);
            if is_long_pause(command) {
                paused.get_or_insert_default();
            } else if is_unpause(command) && !is_queued {
                paused = None;
            }
            let Some(paused) = &mut paused else { continue };
            let keys: Vec<_> = command.iter().filter(is_key).cloned().collect();
            let may_wait = is_queued || writes_lock(command) || !(keys.is_empty() || arg_equals(command, 0, "get"));
            let races = |earlier: &PausedCommand| {
                earlier.session_name != step.session_name
                    && (is_queued || earlier.is_queued)
                    && earlier.keys.iter().any(|key| keys.contains(key))
            };
            if may_wait && paused.iter().any(races) {
                *command = vec![b"PING".to_vec()];
            } else if may_wait {
                paused.push(PausedCommand { session_name: step.session_name.clone(), keys, is_queued });
            }
        }
    }
    steps
}

/// Replaces the `MONITOR` of a session that ends a pause. The lines of the resumed commands can come before the reply to its `UNPAUSE`.
fn avoid_monitors_that_unpause(mut steps: Vec<Step>) -> Vec<Step> {
    let unpausing: HashSet<String> =
        steps.iter().filter(|step| step.sent().iter().any(is_unpause)).map(|step| step.session_name.clone()).collect();
    let has_long_pause = steps.iter().flat_map(Step::sent).any(is_long_pause);
    for step in steps.iter_mut().filter(|step| has_long_pause && unpausing.contains(&step.session_name)) {
        let Action::Commands(commands) = &mut step.action else { continue };
        for command in commands.iter_mut().filter(|command| arg_equals(command, 0, "monitor")) {
            *command = vec![b"PING".to_vec()];
        }
    }
    steps
}

fn may_block(command: &Command) -> bool {
    ["blpop", "brpop", "blmove", "bzpopmin", "xread"].iter().any(|name| arg_equals(command, 0, name))
}

fn has_arg(command: &Command, arg: &str) -> bool {
    (0..command.len()).any(|at| arg_equals(command, at, arg))
}

fn is_long_pause(command: &Command) -> bool {
    arg_equals(command, 1, "pause") && arg_equals(command, 2, "100000")
}

fn is_unpause(command: &Command) -> bool {
    command.len() == 2 && arg_equals(command, 1, "unpause")
}

pub fn writes_lock(command: &Command) -> bool {
    command[0] != b"GET" && command[1..].iter().any(|arg| LOCK_KEY_NAMES.iter().any(|name| arg == name.as_bytes()))
}

pub fn arg_equals(command: &Command, at: usize, arg: &str) -> bool {
    command.get(at).is_some_and(|actual| actual.eq_ignore_ascii_case(arg.as_bytes()))
}
