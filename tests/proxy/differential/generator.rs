//! Generates a random conversation from a seed, deterministically.

use fastrand::Rng;

use super::conversation::{ADMIN, Action, Command, Conversation, Step};
use super::known_differences::{arg_equals, remove_known_differences, writes_lock};
use super::vocabulary::{CHANNELS, DATABASES, KEYS, LISTS, LOCK_KEY_NAMES, NAMES, Topic, USERS};
use lockgate_testkit::{ServerKind, cli_syntax};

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
struct SessionState {
    is_queueing: bool,
    is_silent: bool,
    is_subscribed: bool,
    is_blocked: bool,
    /// The session has sent commands since it blocked, which run when it is unblocked.
    has_pending_commands: bool,
    /// The session has sent commands since writes were paused. They may still be pending, because an `UNPAUSE` can be refused.
    has_sent_during_pause: bool,
}

struct Generator {
    rng: Rng,
    topics: Vec<(Topic, u32)>,
    excluded: &'static [&'static str],
    kind: ServerKind,
    sessions: usize,
    session_states: [SessionState; SESSIONS.len()],
    is_paused: bool,
    /// The only session that may write lock keys during the current pause.
    lock_writer: Option<usize>,
    /// Writes have been paused at some point. Permissions and transactions make it unknown whether the pause has ended.
    was_paused: bool,
    /// The conversation uses write pauses that last until `CLIENT UNPAUSE`. It then has no short `ALL` pauses, which would inherit that
    /// duration and block everything.
    has_long_pauses: bool,
    /// The conversation uses `CLIENT TRACKING … BCAST`. The server sends those invalidations after each batch of input, so each command is
    /// sent in a separate write.
    has_broadcasts: bool,
    /// New connections must authenticate.
    requires_password: bool,
    steps: Vec<Step>,
}

/// Generates the conversation of `seed` for this kind of server, excluding the topics in `without`.
pub fn conversation(seed: u64, kind: ServerKind, without: Option<&[Topic]>) -> Conversation {
    let topics: Vec<_> =
        Topic::ALL.into_iter().filter(|(topic, _)| !without.is_some_and(|without| without.contains(topic))).collect();
    let excluded = if without.is_some() { &[] } else { Topic::KNOWN_DIFFERENCES };
    let mut rng = Rng::with_seed(seed);
    let sessions = rng.usize(1..=SESSIONS.len());
    let has_long_pauses = rng.bool();
    let has_broadcasts = rng.u8(0..4) == 0;
    let begins_with_password = rng.u8(0..12) == 0;
    let topics = if rng.u8(0..4) == 0 { pick_few_topics(topics, &mut rng) } else { topics };
    let mut generator = Generator {
        rng,
        topics,
        excluded,
        kind,
        sessions,
        session_states: Default::default(),
        is_paused: false,
        lock_writer: None,
        was_paused: false,
        has_long_pauses,
        has_broadcasts,
        requires_password: false,
        steps: prologue(),
    };
    if begins_with_password {
        generator.toggle_password();
    }
    for session in 0..sessions {
        generator.start_session(session);
    }
    for _ in 0..generator.rng.usize(5..25) {
        generator.add_random_step();
    }
    let steps = remove_known_differences(generator.steps, kind);
    Conversation { only_on: Vec::new(), steps }
}

/// Picks a few topics with equal weights. Bugs that need several related commands in sequence are rarely hit when drawing from all topics.
fn pick_few_topics(mut topics: Vec<(Topic, u32)>, rng: &mut Rng) -> Vec<(Topic, u32)> {
    topics.retain(|(_, weight)| *weight > 0);
    rng.shuffle(&mut topics);
    topics.truncate(rng.usize(2..=4));
    topics.iter_mut().for_each(|(_, weight)| *weight = 1);
    topics
}

/// Returns the setup steps, which create the users and store each database's number in its key `db`.
fn prologue() -> Vec<Step> {
    let marks = "EVAL \"for i = 0, 15 do redis.call('SELECT', i) redis.call('SET', 'db', i) end\" 0".to_owned();
    let users = USERS.iter().map(|(name, rights)| format!("ACL SETUSER {name} reset {rights}"));
    let lines = users.chain(["ACL DELUSER ub".to_owned(), marks]);
    lines.map(|line| Step::commands(ADMIN, cli_syntax::split_commands(&line))).collect()
}

impl Generator {
    /// Resets the state of a newly connected session, and possibly adds a handshake.
    fn start_session(&mut self, session: usize) {
        self.session_states[session] = SessionState::default();
        if !self.has_topic(Topic::Connection) {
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
        let commands = lines.iter().map(|line| self.expand_template(line)).collect();
        self.add_commands(session, commands);
    }

    fn has_topic(&self, topic: Topic) -> bool {
        self.topics.iter().any(|(known, _)| *known == topic)
    }

    fn add_random_step(&mut self) {
        let session = self.rng.usize(0..self.sessions);
        match self.rng.u32(0..100) {
            0..=4 => {
                self.steps.push(Step { session_name: SESSIONS[session].to_owned(), action: Action::Close });
                self.start_session(session);
            }
            5..=6 if self.has_topic(Topic::Half) && !self.has_broadcasts => {
                let bytes = RAW[self.rng.usize(..RAW.len())].into();
                self.steps.push(Step { session_name: SESSIONS[session].to_owned(), action: Action::Raw(bytes) });
            }
            7..=23 if self.has_topic(Topic::Transaction) => self.add_transaction(session),
            24 if self.has_topic(Topic::Pause) && !self.has_long_pauses => {
                // Combine a write pause with a full pause, which blocks everything for the longer duration.
                let pauses = ["CLIENT PAUSE 30 WRITE", "CLIENT PAUSE 3 ALL"].map(|line| self.expand_template(line));
                self.add_commands(session, pauses.into());
            }
            25..=31 if self.has_topic(Topic::Itself) => {
                let probe = ["ACL WHOAMI", "CLIENT GETNAME", "GET db"].map(|line| self.expand_template(line));
                self.add_commands(session, probe.into());
            }
            32..=41 if self.has_topic(Topic::Connection) => self.add_state_reset(session),
            42 if self.has_topic(Topic::Connection) => self.toggle_password(),
            43..=48 if self.has_topic(Topic::LockKeys) && self.may_poll(session) => self.add_pollers(session),
            _ => {
                let count = self.rng.usize(1..=8).min(self.rng.usize(1..=8)).min(self.rng.usize(1..=8));
                let commands = (0..count).map(|_| self.command(session)).collect();
                self.add_commands(session, commands);
            }
        }
    }

    /// Whether the session's commands are likely to run at once. The special cases of pauses and broadcasts know only [`LOCK_KEY_NAMES`].
    fn may_poll(&self, session: usize) -> bool {
        let is_waiting = |state: &SessionState| state.is_blocked || state.is_queueing;
        !(self.was_paused || self.has_broadcasts || is_waiting(&self.session_states[session]))
    }

    /// Adds two pollers of a held lock under a fair rule, and then pipelines in which the node answers a call itself. The lock is new and is
    /// never released, because a fair rule may keep a free lock where Redis grants it.
    fn add_pollers(&mut self, session: usize) {
        let key = format!("lock:polled:{}", self.rng.u64(..));
        let attempt = |owner: &str| format!("SET {key} {owner}-0123456789abcdef NX PX 100000");
        for owner in ["holder", "ann", "bob", "ann", "bob"] {
            self.add_commands(session, cli_syntax::split_commands(&attempt(owner)));
        }
        let long_owner = format!("LOCK.ACQUIRE held:1 {}", "x".repeat(1100));
        for line in [&attempt("bob"), &long_owner, "LOCK.ACQUIRE held:1 me PRIORITY critical"] {
            if self.rng.bool() {
                let commands = ["GET db", line, "INCR n1"].map(|line| self.expand_template(line));
                self.add_commands(session, commands.into());
            }
        }
    }

    /// Disconnects all sessions and toggles `requirepass`.
    fn toggle_password(&mut self) {
        for session in &SESSIONS[..self.sessions] {
            self.steps.push(Step { session_name: (*session).to_owned(), action: Action::Close });
        }
        self.session_states = Default::default();
        self.requires_password = !self.requires_password;
        let password = if self.requires_password { "pw" } else { "\"\"" };
        self.steps
            .push(Step::commands(ADMIN, cli_syntax::split_commands(&format!("CONFIG SET requirepass {password}"))));
    }

    /// Adds a transaction with random commands, in one write or in several.
    fn add_transaction(&mut self, session: usize) {
        let mut commands = vec![self.expand_template("MULTI")];
        for _ in 0..self.rng.usize(1..=4) {
            commands.push(self.command(session));
        }
        match self.rng.u32(0..8) {
            0 => {}
            1 => commands.push(self.expand_template("DISCARD")),
            _ => commands.push(self.expand_template("EXEC")),
        }
        if self.rng.bool() {
            return self.add_commands(session, commands);
        }
        for command in commands {
            self.add_commands(session, vec![command]);
        }
    }

    /// Adds a command that ends the session's current state, so that its dedicated link is reused.
    fn add_state_reset(&mut self, session: usize) {
        let state = self.session_states[session];
        let line = match self.rng.u32(0..4) {
            _ if state.is_silent => "CLIENT REPLY ON",
            _ if state.is_queueing => "EXEC",
            _ if state.is_subscribed => "UNSUBSCRIBE",
            _ if state.is_blocked => {
                let other = (session + 1) % self.sessions;
                let line = ["LPUSH q1 x", "LPUSH app:q x", "CLIENT UNBLOCK %b"][self.rng.usize(..3)];
                let line = line.replace("%b", &format!("{{{}}}", SESSIONS[session]));
                let command = self.expand_template(&line);
                let command = if self.may_pause(&command) { command } else { self.expand_template("PING") };
                return self.add_commands(other, vec![command]);
            }
            0 if self.is_paused => "CLIENT UNPAUSE",
            1 => "CLIENT TRACKING OFF",
            2 => "RESET",
            _ => "UNWATCH",
        };
        let command = self.expand_template(line);
        self.add_commands(session, vec![command]);
    }

    fn command(&mut self, session: usize) -> Command {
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
            return self.expand_template("PING");
        }
        let templates = topic.templates();
        let template = templates[self.rng.usize(..templates.len())];
        let template = if self.excluded.contains(&template) { "PING" } else { template };
        if template.contains("BCAST") && !self.has_broadcasts {
            return self.expand_template("PING");
        }
        // Occasionally add or remove an argument.
        let mut command = self.expand_template(template);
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
        let is_pause = command.get(1).is_some_and(|arg| arg.eq_ignore_ascii_case(b"pause"));
        if !self.may_pause(&command) || (is_pause && self.session_states[session].has_sent_during_pause) {
            return self.expand_template("PING");
        }
        self.update_state(session, &command);
        command
    }

    /// Returns false for pause-related commands that this conversation must not contain.
    fn may_pause(&self, command: &Command) -> bool {
        let args: Vec<_> = command.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
        let args: Vec<&str> = args.iter().map(AsRef::as_ref).collect();
        match args[..] {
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
    fn update_state(&mut self, session: usize, command: &Command) {
        let state = &mut self.session_states[session];
        state.has_pending_commands |= state.is_blocked;
        state.has_sent_during_pause |= self.was_paused;
        let text =
            command.iter().map(|w| String::from_utf8_lossy(w).to_ascii_uppercase()).collect::<Vec<_>>().join(" ");
        match text.split(' ').next().unwrap_or_default() {
            "MULTI" => state.is_queueing = true,
            "EXEC" | "DISCARD" => state.is_queueing = false,
            "RESET" | "QUIT" => *state = SessionState::default(),
            "SUBSCRIBE" | "PSUBSCRIBE" | "SSUBSCRIBE" => state.is_subscribed = true,
            "UNSUBSCRIBE" | "PUNSUBSCRIBE" => state.is_subscribed = false,
            "BLPOP" | "BLMOVE" | "XREAD" | "BZPOPMIN" => state.is_blocked = true,
            _ => {}
        }
        match text.as_str() {
            "CLIENT REPLY OFF" => state.is_silent = true,
            "CLIENT REPLY ON" => state.is_silent = false,
            "CLIENT PAUSE 100000 WRITE" => (self.is_paused, self.was_paused) = (true, true),
            "CLIENT UNPAUSE" => self.is_paused = false,
            _ => {}
        }
    }

    fn add_commands(&mut self, session: usize, mut commands: Vec<Command>) {
        // Avoid two blocked sessions with pending commands. If they wake each other, a server lets one finish first, which Lockgate cannot
        // guarantee.
        let others_wait =
            self.session_states.iter().enumerate().any(|(at, state)| at != session && state.has_pending_commands);
        if self.session_states[session].is_blocked && others_wait {
            return;
        }
        for command in &commands {
            self.update_state(session, command);
        }
        // A `SET NX` that Lockgate handles takes an extra round trip, in which an unblocked client's pending commands can run.
        let asks_for_lock = |command: &Command| {
            command.len() > 2 && LOCK_KEY_NAMES.iter().any(|name| command[1] == name.as_bytes()) && command[0] != b"GET"
        };
        // Allow one writer of lock keys per pause. A server resumes paused clients in arrival order, but Lockgate's own calls run last.
        if self.is_paused {
            if self.lock_writer.is_none() && commands.iter().any(writes_lock) {
                self.lock_writer = Some(session);
            }
            let writer = self.lock_writer.unwrap_or(session);
            let wrong = commands.iter_mut().filter(|command| writer != session && writes_lock(command));
            wrong.for_each(|command| *command = vec![b"PING".to_vec()]);
        } else {
            self.lock_writer = None;
        }
        let somebody_waits = self.is_paused || self.session_states.iter().any(|state| state.is_blocked);
        // A server processes a whole write before it resumes the clients that the write unblocked.
        let somebody_goes_on = self.session_states.iter().any(|state| state.has_pending_commands);
        // After `RESET` the limits for unauthenticated clients apply, even to pending output and to input that was read with it.
        let becomes_nobody =
            self.requires_password && commands.iter().any(|command| command[0].eq_ignore_ascii_case(b"reset"));
        // Paused clients resume only after all commands that were sent together with the `UNPAUSE`.
        let ends_pause = self.was_paused && commands.iter().any(|command| arg_equals(command, 1, "unpause"));
        if self.has_broadcasts
            || somebody_goes_on
            || ends_pause
            || becomes_nobody
            || (somebody_waits && commands.iter().any(asks_for_lock))
        {
            return self.steps.extend(commands.into_iter().map(|one| Step::commands(SESSIONS[session], vec![one])));
        }
        self.steps.push(Step::commands(SESSIONS[session], commands));
    }

    fn expand_template(&mut self, template: &str) -> Command {
        let mut line = String::new();
        let mut letters = template.chars();
        while let Some(letter) = letters.next() {
            match (letter, letter == '%') {
                (_, true) => line.push_str(&self.random_placeholder(letters.next().unwrap_or('%'))),
                (other, false) => line.push(other),
            }
        }
        cli_syntax::split_args(&line)
    }

    fn random_placeholder(&mut self, kind: char) -> String {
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
