//! Generates a random conversation from a seed, deterministically.

use std::collections::{HashMap, HashSet};

use fastrand::Rng;

use super::conversation::{Act, BOSS, Command, Conversation, Step};
use super::vocabulary::{CHANNELS, DATABASES, KEYS, LISTS, LOCK_KEY_NAMES, NAMES, Topic, USERS};
use lockgate_testkit::{ServerKind, words};

const SESSIONS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Raw input that is not a complete array of bulk strings.
const RAW: [&str; 9] = [
    "PING\r\n",
    "SET k1 inline\r\nGET k1\r\n",
    "*2\r\n$3\r\nGET\r\n$2\r\nk",
    "*3\r\n$3\r\nSET\r\n$2\r\nk1\r\n$5\r\nab",
    "\r\n\r\nPING\r\n",
    "*0\r\nECHO x\r\n",
    "POST / HTTP/1.1\r\n",
    "*1\r\n:5\r\n",
    "GET \"k1\r\n",
];

/// The generator's estimate of a session's state, used to produce mostly meaningful commands.
#[derive(Clone, Copy, Default)]
struct Mood {
    is_queueing: bool,
    is_silent: bool,
    is_subscribed: bool,
    is_blocked: bool,
    /// The session has sent commands since it blocked, which run when it is unblocked.
    has_more_to_say: bool,
    /// The session has sent commands since writes were paused. They may still be pending, because an `UNPAUSE` can be refused.
    has_spoken_in_pause: bool,
}

struct Generator {
    rng: Rng,
    topics: Vec<(Topic, u32)>,
    left_out: &'static [&'static str],
    kind: ServerKind,
    sessions: usize,
    moods: [Mood; SESSIONS.len()],
    is_paused: bool,
    /// The only session that may write lock keys during the current pause.
    writes_locks: Option<usize>,
    /// Writes have been paused at some point. Permissions and transactions make it unknown whether the pause has ended.
    was_paused: bool,
    /// The conversation uses write pauses that last until `CLIENT UNPAUSE`. It then has no short `ALL` pauses, which would inherit that
    /// duration and block everything.
    has_long_pauses: bool,
    /// The conversation uses `CLIENT TRACKING … BCAST`. The server sends those invalidations after each batch of input, so each command is
    /// sent in a separate write.
    has_broadcasts: bool,
    /// New connections must authenticate.
    wants_password: bool,
    steps: Vec<Step>,
}

/// Users that can always authenticate with their password.
const SURE_USERS: [&str; 10] = ["u1", "u3", "u4", "u5", "u7", "u8", "u9", "ua", "uc", "default"];

/// Generates the conversation of `seed` for this kind of server, excluding the topics in `without`.
pub fn conversation(seed: u64, kind: ServerKind, without: Option<&[Topic]>) -> Conversation {
    let topics: Vec<_> =
        Topic::ALL.into_iter().filter(|(topic, _)| !without.is_some_and(|without| without.contains(topic))).collect();
    let left_out = if without.is_some() { &[] } else { Topic::OPEN };
    let mut rng = Rng::with_seed(seed);
    let sessions = rng.usize(1..=SESSIONS.len());
    let (has_long_pauses, has_broadcasts) = (rng.bool(), rng.u8(0..4) == 0);
    let begins_with_password = rng.u8(0..12) == 0;
    let topics = if rng.u8(0..4) == 0 { some_of(topics, &mut rng) } else { topics };
    let mut generator = Generator {
        rng,
        topics,
        left_out,
        kind,
        sessions,
        moods: Default::default(),
        is_paused: false,
        writes_locks: None,
        was_paused: false,
        has_long_pauses,
        has_broadcasts,
        wants_password: false,
        steps: prologue(),
    };
    if begins_with_password {
        generator.changes_password();
    }
    for who in 0..sessions {
        generator.begins(who);
    }
    for _ in 0..generator.rng.usize(5..25) {
        generator.goes_on();
    }
    let mut steps = without_order_in_transactions(ending_alone(generator.steps));
    if kind == ServerKind::Redis82 {
        steps.iter_mut().for_each(without_silent_refusals);
        steps = without_errors_behind_a_wait(steps);
    }
    Conversation { only_on: Vec::new(), steps }
}

/// Picks a few topics with equal weights. Bugs that need several related commands in sequence are rarely hit when drawing from all topics.
fn some_of(mut topics: Vec<(Topic, u32)>, rng: &mut Rng) -> Vec<(Topic, u32)> {
    topics.retain(|(_, weight)| *weight > 0);
    rng.shuffle(&mut topics);
    topics.truncate(rng.usize(2..=4));
    topics.iter_mut().for_each(|(_, weight)| *weight = 1);
    topics
}

/// Replaces each `AUTH` that may fail with `PING`. Redis 8.2 sends no reply to a failed `AUTH` in a pipeline or transaction, which
/// misaligns the later replies.
fn without_silent_refusals(step: &mut Step) {
    let Act::Commands(commands) = &mut step.act else { return };
    for command in commands {
        let named = command.iter().position(|word| word.eq_ignore_ascii_case(b"auth")).map(|at| &command[at + 1..]);
        let is_refused = match named {
            Some([user, password, ..]) => {
                let is_sure = SURE_USERS.iter().any(|sure| sure.as_bytes() == user);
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

/// Removes raw input from sessions that may be blocked. Redis 8.2 reports a protocol error in such input only when more bytes arrive.
fn without_errors_behind_a_wait(steps: Vec<Step>) -> Vec<Step> {
    const WAITS: [&str; 5] = ["blpop", "brpop", "blmove", "bzpopmin", "xread"];
    let waits = |command: &Command| {
        command.first().is_some_and(|name| WAITS.iter().any(|wait| name.eq_ignore_ascii_case(wait.as_bytes())))
    };
    let mut have_waited = HashSet::new();
    let is_told = |step: &Step| {
        match &step.act {
            Act::Close => drop(have_waited.remove(&step.who)),
            Act::Commands(commands) if commands.iter().any(waits) => drop(have_waited.insert(step.who.clone())),
            _ => {}
        }
        !matches!(step.act, Act::Raw(_)) || !have_waited.contains(&step.who)
    };
    steps.into_iter().filter(is_told).collect()
}

/// In conversations that use `CLIENT REPLY`, sends each `QUIT` and `CLIENT KILL` in a separate write. With replies off, a server closes a
/// connection only if it has other output pending for it.
fn ending_alone(steps: Vec<Step>) -> Vec<Step> {
    let says = |command: &Command, at: usize, word: &str| {
        command.get(at).is_some_and(|is| is.eq_ignore_ascii_case(word.as_bytes()))
    };
    let ends = |command: &Command| says(command, 0, "quit") || says(command, 1, "kill");
    if !steps.iter().flat_map(Step::sent).any(|command| says(command, 1, "reply")) {
        return steps;
    }
    // A command in a transaction cannot be isolated in this way, so replace it.
    let mut steps = without_in_transactions(steps, |command, _| is(command, 1, "kill"));
    // Also replace `MONITOR`, whose own line is suppressed along with its reply, and `ACL DELUSER`, because a client that deletes its own
    // user stays connected until it gets a reply.
    for step in &mut steps {
        if let Act::Commands(commands) = &mut step.act {
            commands
                .iter_mut()
                .filter(|command| says(command, 0, "monitor") || (says(command, 1, "deluser") && step.who != BOSS))
                .for_each(|it| *it = vec![b"PING".to_vec()]);
        }
    }
    let mut alone = Vec::new();
    for step in steps {
        match &step.act {
            // Servers disagree on whether an empty line or a malformed command uses up `CLIENT REPLY SKIP`.
            Act::Raw(bytes) if !bytes.ends_with(b"\n") || bytes.starts_with(b"\r\n") || bytes.starts_with(b"*0") => {}
            Act::Commands(commands) if commands.iter().any(ends) => {
                let writes = commands.chunk_by(|one, next| !ends(one) && !ends(next));
                alone.extend(writes.map(|commands| Step::commands(&step.who, commands.to_vec())));
            }
            _ => alone.push(step),
        }
    }
    alone
}

/// Replaces the commands in transactions that match the predicate with `PING`. The predicate's second argument says whether a `CLIENT KILL`
/// precedes the command.
fn without_in_transactions(mut steps: Vec<Step>, is_wrong: impl Fn(&Command, bool) -> bool) -> Vec<Step> {
    let mut have_killed = HashMap::new();
    for step in &mut steps {
        let Act::Commands(commands) = &mut step.act else { continue };
        for command in commands {
            if is(command, 0, "multi") {
                have_killed.insert(step.who.clone(), false);
            } else if is(command, 0, "exec") || is(command, 0, "discard") {
                have_killed.remove(&step.who);
            } else if let Some(has_killed) = have_killed.get_mut(&step.who) {
                if is_wrong(command, *has_killed) {
                    *command = vec![b"PING".to_vec()];
                }
                *has_killed |= is(command, 1, "kill");
            }
        }
    }
    steps
}

/// Avoids a known difference: Lockgate runs a transaction's `CLIENT KILL` and `CLIENT LIST` after `EXEC`. A later `PUBSUB` would still
/// count the killed client's channels, and the list would show watched keys as already changed.
fn without_order_in_transactions(steps: Vec<Step>) -> Vec<Step> {
    let somebody_watches = steps.iter().flat_map(Step::sent).any(|command| is(command, 0, "watch"));
    without_in_transactions(steps, |command, has_killed| {
        (has_killed && is(command, 0, "pubsub")) || (somebody_watches && is(command, 1, "list"))
    })
}

fn is(command: &Command, at: usize, word: &str) -> bool {
    command.get(at).is_some_and(|is| is.eq_ignore_ascii_case(word.as_bytes()))
}

/// Returns the setup steps, which create the users and store each database's number in its key `db`.
fn prologue() -> Vec<Step> {
    let marks = "EVAL \"for i = 0, 15 do redis.call('SELECT', i) redis.call('SET', 'db', i) end\" 0".to_owned();
    let users = USERS.iter().map(|(name, rights)| format!("ACL SETUSER {name} reset {rights}"));
    let lines = users.chain(["ACL DELUSER ub".to_owned(), marks]);
    lines.map(|line| Step::commands(BOSS, words::commands(&line))).collect()
}

impl Generator {
    /// Resets the state of a newly connected session, and possibly adds a handshake.
    fn begins(&mut self, who: usize) {
        self.moods[who] = Mood::default();
        if !self.talks_of(Topic::Connection) {
            return;
        }
        let lines: &[&str] = match self.rng.u32(0..10) {
            0 => &["AUTH %u pw"],
            1 => &["HELLO 3 AUTH %u pw SETNAME %N"],
            2 => &["HELLO 3", "SELECT %d"],
            3 => &["SELECT %d"],
            4 => &["AUTH %u pw", "CLIENT SETNAME ann", "SELECT %d"],
            5 => &["HELLO 3", "CLIENT SETINFO LIB-NAME lib", "CLIENT SETINFO LIB-VER 1"],
            6 => &["CLIENT SETNAME bob"],
            _ => return,
        };
        let commands = lines.iter().map(|line| self.filled(line)).collect();
        self.says(who, commands);
    }

    fn talks_of(&self, topic: Topic) -> bool {
        self.topics.iter().any(|(known, _)| *known == topic)
    }

    fn goes_on(&mut self) {
        let who = self.rng.usize(0..self.sessions);
        match self.rng.u32(0..100) {
            0..=4 => {
                self.steps.push(Step { who: SESSIONS[who].to_owned(), act: Act::Close });
                self.begins(who);
            }
            5..=6 if self.talks_of(Topic::Half) && !self.has_broadcasts => {
                let bytes = RAW[self.rng.usize(..RAW.len())].into();
                self.steps.push(Step { who: SESSIONS[who].to_owned(), act: Act::Raw(bytes) });
            }
            7..=23 if self.talks_of(Topic::Transaction) => self.transaction(who),
            24 if self.talks_of(Topic::Pause) && !self.has_long_pauses => {
                // Combine a write pause with a full pause, which blocks everything for the longer duration.
                let pauses = ["CLIENT PAUSE 30 WRITE", "CLIENT PAUSE 3 ALL"].map(|line| self.filled(line));
                self.says(who, pauses.into());
            }
            25..=31 if self.talks_of(Topic::Itself) => {
                let probe = ["ACL WHOAMI", "CLIENT GETNAME", "GET db"].map(|line| self.filled(line));
                self.says(who, probe.into());
            }
            32..=41 if self.talks_of(Topic::Connection) => self.comes_back(who),
            42 if self.talks_of(Topic::Connection) => self.changes_password(),
            _ => {
                let count = self.rng.usize(1..=8).min(self.rng.usize(1..=8)).min(self.rng.usize(1..=8));
                let commands = (0..count).map(|_| self.command(who)).collect();
                self.says(who, commands);
            }
        }
    }

    /// Disconnects all sessions and toggles `requirepass`.
    fn changes_password(&mut self) {
        for who in &SESSIONS[..self.sessions] {
            self.steps.push(Step { who: (*who).to_owned(), act: Act::Close });
        }
        self.moods = Default::default();
        self.wants_password = !self.wants_password;
        let password = if self.wants_password { "pw" } else { "\"\"" };
        self.steps.push(Step::commands(BOSS, words::commands(&format!("CONFIG SET requirepass {password}"))));
    }

    /// Adds a transaction with random commands, in one write or in several.
    fn transaction(&mut self, who: usize) {
        let mut commands = vec![self.filled("MULTI")];
        for _ in 0..self.rng.usize(1..=4) {
            commands.push(self.command(who));
        }
        match self.rng.u32(0..8) {
            0 => {}
            1 => commands.push(self.filled("DISCARD")),
            _ => commands.push(self.filled("EXEC")),
        }
        if self.rng.bool() {
            return self.says(who, commands);
        }
        for command in commands {
            self.says(who, vec![command]);
        }
    }

    /// Adds a command that ends the session's current state, so that its dedicated link is reused.
    fn comes_back(&mut self, who: usize) {
        let mood = self.moods[who];
        let line = match self.rng.u32(0..4) {
            _ if mood.is_silent => "CLIENT REPLY ON",
            _ if mood.is_queueing => "EXEC",
            _ if mood.is_subscribed => "UNSUBSCRIBE",
            _ if mood.is_blocked => {
                let other = (who + 1) % self.sessions;
                let line = ["LPUSH q1 x", "LPUSH app:q x", "CLIENT UNBLOCK %b"][self.rng.usize(..3)];
                let line = line.replace("%b", &format!("{{{}}}", SESSIONS[who]));
                let command = self.filled(&line);
                let command = if self.may_pause(&command) { command } else { self.filled("PING") };
                return self.says(other, vec![command]);
            }
            0 if self.is_paused => "CLIENT UNPAUSE",
            1 => "CLIENT TRACKING OFF",
            2 => "RESET",
            _ => "UNWATCH",
        };
        let command = self.filled(line);
        self.says(who, vec![command]);
    }

    fn command(&mut self, who: usize) -> Command {
        let total: u32 = self.topics.iter().map(|(_, weight)| weight).sum();
        let mut drawn = self.rng.u32(0..total);
        let topic = self.topics.iter().find(|(_, weight)| {
            let is_it = drawn < *weight;
            drawn = drawn.saturating_sub(*weight);
            is_it
        });
        let topic = topic.map_or(Topic::Data, |(topic, _)| *topic);
        // The direct server has no `LOCK.*` commands, so the two sides would differ during a write pause and in the invalidations for lock
        // keys.
        if topic == Topic::Locks && (self.was_paused || self.has_broadcasts) {
            return self.filled("PING");
        }
        let templates = topic.templates();
        let template = templates[self.rng.usize(..templates.len())];
        let template = if self.left_out.contains(&template) { "PING" } else { template };
        if template.contains("BCAST") && !self.has_broadcasts {
            return self.filled("PING");
        }
        // Occasionally add or remove an argument.
        let mut command = self.filled(template);
        match self.rng.u32(0..60) {
            // Not for `HELLO`: Redis 7.0 applies the options before the bad one, which sets the name on the upstream connection.
            0 if command[0] != b"HELLO" => command.push(b"extra".to_vec()),
            // Not where dropping an argument could block the server for long.
            1 if command.len() > 1 && !matches!(topic, Topic::Blocking | Topic::Pause) => {
                drop(command.pop());
            }
            _ => {}
        }
        // A pause that is delayed by another pause would start at an unpredictable time.
        let is_pause = command.get(1).is_some_and(|word| word.eq_ignore_ascii_case(b"pause"));
        if !self.may_pause(&command) || (is_pause && self.moods[who].has_spoken_in_pause) {
            return self.filled("PING");
        }
        self.note(who, &command);
        command
    }

    /// Returns false for pause-related commands that this conversation must not contain.
    fn may_pause(&self, command: &Command) -> bool {
        let words: Vec<_> = command.iter().map(|word| String::from_utf8_lossy(word)).collect();
        let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
        match words[..] {
            // With an extra argument, Valkey ignores the mode and pauses everything.
            ["CLIENT", "PAUSE", _, _, _, ..] if self.kind == ServerKind::Valkey91 => false,
            // Redis 7.0 crashes when a paused client is unblocked.
            ["CLIENT", "UNBLOCK", ..] => self.kind != ServerKind::Redis70 || !self.has_long_pauses,
            ["CLIENT", "PAUSE", ms, "WRITE", ..] => ms == "0" || self.has_long_pauses,
            ["CLIENT", "PAUSE", ms, ..] if ms.parse::<u32>().is_ok_and(|ms| ms < 100_000) => !self.has_long_pauses,
            _ => true,
        }
    }

    /// Updates the session's estimated state, assuming that the command succeeds.
    fn note(&mut self, who: usize, command: &Command) {
        let mood = &mut self.moods[who];
        mood.has_more_to_say |= mood.is_blocked;
        mood.has_spoken_in_pause |= self.was_paused;
        let text =
            command.iter().map(|w| String::from_utf8_lossy(w).to_ascii_uppercase()).collect::<Vec<_>>().join(" ");
        match text.split(' ').next().unwrap_or_default() {
            "MULTI" => mood.is_queueing = true,
            "EXEC" | "DISCARD" => mood.is_queueing = false,
            "RESET" | "QUIT" => *mood = Mood::default(),
            "SUBSCRIBE" | "PSUBSCRIBE" | "SSUBSCRIBE" => mood.is_subscribed = true,
            "UNSUBSCRIBE" | "PUNSUBSCRIBE" => mood.is_subscribed = false,
            "BLPOP" | "BLMOVE" | "XREAD" | "BZPOPMIN" => mood.is_blocked = true,
            _ => {}
        }
        match text.as_str() {
            "CLIENT REPLY OFF" => mood.is_silent = true,
            "CLIENT REPLY ON" => mood.is_silent = false,
            "CLIENT PAUSE 100000 WRITE" => (self.is_paused, self.was_paused) = (true, true),
            "CLIENT UNPAUSE" => self.is_paused = false,
            _ => {}
        }
    }

    fn says(&mut self, who: usize, mut commands: Vec<Command>) {
        // Avoid two blocked sessions with pending commands. If they wake each other, a server lets one finish first, which Lockgate cannot
        // guarantee.
        let others_wait = self.moods.iter().enumerate().any(|(at, mood)| at != who && mood.has_more_to_say);
        if self.moods[who].is_blocked && others_wait {
            return;
        }
        for command in &commands {
            self.note(who, command);
        }
        // A `SET NX` that Lockgate handles takes an extra round trip, in which an unblocked client's pending commands can run.
        let asks_for_lock = |command: &Command| {
            command.len() > 2 && LOCK_KEY_NAMES.iter().any(|name| command[1] == name.as_bytes()) && command[0] != b"GET"
        };
        // Allow one writer of lock keys per pause. A server resumes paused clients in arrival order, but Lockgate's own calls run last.
        if self.is_paused {
            let writes_lock = |command: &Command| {
                command[0] != b"GET"
                    && command[1..].iter().any(|word| LOCK_KEY_NAMES.iter().any(|name| word == name.as_bytes()))
            };
            if self.writes_locks.is_none() && commands.iter().any(writes_lock) {
                self.writes_locks = Some(who);
            }
            let writer = self.writes_locks.unwrap_or(who);
            let wrong = commands.iter_mut().filter(|command| writer != who && writes_lock(command));
            wrong.for_each(|command| *command = vec![b"PING".to_vec()]);
        } else {
            self.writes_locks = None;
        }
        let somebody_waits = self.is_paused || self.moods.iter().any(|mood| mood.is_blocked);
        // A server processes a whole write before it resumes the clients that the write unblocked.
        let somebody_goes_on = self.moods.iter().any(|mood| mood.has_more_to_say);
        // After `RESET` the limits for unauthenticated clients apply, even to pending output and to input that was read with it.
        let becomes_nobody =
            self.wants_password && commands.iter().any(|command| command[0].eq_ignore_ascii_case(b"reset"));
        // Paused clients resume only after all commands that were sent together with the `UNPAUSE`.
        let ends_pause = self.was_paused && commands.iter().any(|command| is(command, 1, "unpause"));
        if self.has_broadcasts
            || somebody_goes_on
            || ends_pause
            || becomes_nobody
            || (somebody_waits && commands.iter().any(asks_for_lock))
        {
            return self.steps.extend(commands.into_iter().map(|one| Step::commands(SESSIONS[who], vec![one])));
        }
        self.steps.push(Step::commands(SESSIONS[who], commands));
    }

    fn filled(&mut self, template: &str) -> Command {
        let mut line = String::new();
        let mut letters = template.chars();
        while let Some(letter) = letters.next() {
            match (letter, letter == '%') {
                (_, true) => line.push_str(&self.drawn(letters.next().unwrap_or('%'))),
                (other, false) => line.push(other),
            }
        }
        words::words(&line)
    }

    fn drawn(&mut self, kind: char) -> String {
        let rng = &mut self.rng;
        let mut of = |list: &[&str]| list[rng.usize(..list.len())].to_owned();
        match kind {
            'k' => of(&KEYS),
            'l' => of(&LOCK_KEY_NAMES),
            'q' => of(&LISTS),
            'v' => of(&["v", "w", "value"]),
            'n' => of(&["1", "2", "7"]),
            'd' => of(&DATABASES),
            'c' => of(&CHANNELS),
            'N' => of(&NAMES),
            'u' | 'w' => of(&["u1", "u1", "u2", "u3", "u4", "u5", "u6", "u7", "u8", "u9", "ua", "uc", "u0", "default"]),
            's' => format!("{{{}}}", SESSIONS[self.rng.usize(..self.sessions)]),
            'a' => format!("{{{}.addr}}", SESSIONS[self.rng.usize(..self.sessions)]),
            other => panic!("no such placeholder: %{other}"),
        }
    }
}
