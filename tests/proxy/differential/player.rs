//! Runs a conversation on one side, step by step: after each write, all connections read the resulting frames.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use super::connection::{Connection, NoReply, field, wait_for_any};
use super::conversation::{ADMIN, Action, Command, Conversation, Step};
use super::links;
use super::mask::{self, Ids};
use super::side::Side;
use lockgate_testkit::command;

/// How long `BRPOP … 0.01` takes to time out on a server whose cron runs every 2 ms.
const BRPOP_TIMEOUT: Duration = Duration::from_millis(12);

/// The minimum number of clients that the server's cron processes per run.
const CLIENTS_PER_CRON_RUN: usize = 5;

/// The state after a step: each connection's frame count, and whether it is closed.
type Checkpoint = Vec<(usize, bool)>;

/// The frames that the direct side received.
pub struct Transcript {
    /// The conversation's steps, plus a final `ECHO` per session that shows that no other reply was pending.
    pub steps: Vec<Step>,
    labels: Vec<String>,
    frames: Vec<Vec<Vec<u8>>>,
    checkpoints: Vec<Checkpoint>,
    /// For each connection, whether it was killed while a reply may have been pending, which a direct server discards.
    may_have_more: Vec<bool>,
}

/// The first difference between the two sides.
pub struct Difference {
    /// The index of the step.
    pub step: usize,
    pub description: String,
}

struct Player<'a> {
    side: &'a mut Side,
    connections: Vec<Connection>,
    /// The index of each session's current or last connection.
    current: HashMap<String, usize>,
    ids: Ids,
    /// The number of commands sent that block until a short timeout. They may run one after another.
    timed_commands: u32,
    /// Whether the conversation pauses the server indefinitely.
    has_long_pauses: bool,
    /// A client redirects the invalidations of all keys. If its target is gone, a write to Lockgate's own keys tells it so too.
    has_redirected_broadcasts: bool,
    /// For each connection, its masked frames and the number of raw frames processed.
    seen: Vec<(Vec<Vec<u8>>, usize)>,
}

/// Runs the conversation on the direct side and records its transcript.
pub fn record_transcript(conversation: &Conversation, side: &mut Side) -> Result<Transcript, NoReply> {
    let mut player = Player::new(side, &conversation.steps);
    let mut steps = conversation.steps.clone();
    let mut checkpoints = Vec::new();
    let mut at = 0;
    while at < steps.len() || player.add_final_echo(&mut steps, conversation.steps.len()) {
        player.run_step(&steps[at])?;
        player.settle(&steps[at])?;
        checkpoints.push(player.checkpoint());
        at += 1;
    }
    let labels: Vec<String> = player.connections.iter().map(|c| c.label.clone()).collect();
    let frames = player.seen.iter().map(|(frames, _)| frames.clone()).collect();
    player.disconnect_all()?;
    let may_have_more =
        labels.iter().enumerate().map(|(at, label)| may_have_more(at, label, &steps, &checkpoints)).collect();
    Ok(Transcript { steps, labels, frames, checkpoints, may_have_more })
}

/// Returns true if the connection was killed while a reply may have been pending: by a multi-command step of another session, or by a
/// client that one of its own steps unblocked.
fn may_have_more(at: usize, label: &str, steps: &[Step], checkpoints: &[Checkpoint]) -> bool {
    let ends = checkpoints.iter().position(|checkpoint| checkpoint.get(at).is_some_and(|(_, is_ended)| *is_ended));
    let Some(step) = ends.map(|ends| &steps[ends]) else { return false };
    let arg_is =
        |args: &Command, at: usize, arg: &str| args.get(at).is_some_and(|is| is.eq_ignore_ascii_case(arg.as_bytes()));
    let runs_several = step.sent().iter().any(|args| arg_is(args, 0, "exec"));
    let ends_somebody = |args: &Command| arg_is(args, 1, "kill") || arg_is(args, 0, "quit");
    match label.trim_end_matches(char::is_numeric) == step.session_name {
        // Commands that the session queued earlier count as part of this step.
        true => {
            let own = || steps[..=ends.unwrap_or(0)].iter().rev().filter(|own| own.session_name == step.session_name);
            let queued = own().take_while(|own| !own.sent().iter().any(|args| arg_is(args, 0, "multi")));
            !step.sent().iter().any(ends_somebody) && (!runs_several || !queued.flat_map(Step::sent).any(ends_somebody))
        }
        false => runs_several || step.sent().len() > 1,
    }
}

/// Replays the transcript's steps on the other side, and returns the first difference.
pub fn compare(transcript: &Transcript, side: &mut Side, timeout: Duration) -> Option<Difference> {
    let mut player = Player::new(side, &transcript.steps);
    for (at, step) in transcript.steps.iter().enumerate() {
        let outcome = player.run_step(step).and_then(|()| player.await_and_compare(transcript, at, timeout));
        let description = match outcome {
            Ok(None) if step.action == Action::Reset => links::find_leaked_state(player.side, timeout),
            Ok(description) => description,
            Err(NoReply(why)) => Some(format!("the one who looks on is not answered: {why}")),
        };
        if let Some(description) = description {
            return Some(Difference { step: at, description });
        }
    }
    let step = transcript.steps.len();
    let description = match player.disconnect_all() {
        Ok(left) if left.is_empty() => links::find_leaked_state(player.side, timeout),
        Ok(left) => Some(format!("connections are listed that their clients have closed: {left:#?}")),
        Err(NoReply(why)) => Some(format!("the one who looks on is not answered in the end: {why}")),
    };
    description.map(|description| Difference { step, description })
}

impl<'a> Player<'a> {
    fn new(side: &'a mut Side, steps: &[Step]) -> Self {
        let sessions: HashSet<&str> =
            steps.iter().map(|step| &*step.session_name).filter(|who| *who != ADMIN).collect();
        // Add one for the control connection.
        let are_turned = sessions.len() + 1 > CLIENTS_PER_CRON_RUN;
        Self {
            side,
            connections: Vec::new(),
            current: HashMap::new(),
            ids: Ids::new(are_turned),
            timed_commands: 0,
            has_long_pauses: steps.iter().flat_map(Step::sent).any(is_long_pause),
            has_redirected_broadcasts: steps.iter().flat_map(Step::sent).any(is_redirected_broadcast),
            seen: Vec::new(),
        }
    }

    fn run_step(&mut self, step: &Step) -> Result<(), NoReply> {
        match &step.action {
            Action::Reset => {
                self.disconnect_all()?;
                self.side.reset(&[])?;
            }
            Action::Commands(commands) if step.session_name == ADMIN => {
                for args in commands {
                    let args = self.filled_in(args);
                    self.side.control.call(&args)?;
                }
            }
            Action::Commands(commands) => {
                let bytes = commands.iter().map(|args| command(&self.filled_in(args))).collect::<Vec<_>>().concat();
                self.session(&step.session_name)?.send(&bytes);
            }
            Action::Raw(bytes) => self.session(&step.session_name)?.send(bytes),
            Action::Close => {
                if let Some(&at) = self.current.get(&step.session_name) {
                    self.connections[at].close();
                    self.connections[at].await_fin_acknowledged();
                }
            }
        }
        Ok(())
    }

    /// Returns a session's connection, and opens one if it has none.
    fn session(&mut self, who: &str) -> Result<&mut Connection, NoReply> {
        let at = match self.current.get(who) {
            Some(&at) if !self.connections[at].is_closed => at,
            _ => {
                if self.connections.is_empty() {
                    // Make sure that the setup steps have taken effect everywhere.
                    self.side.barrier(true)?;
                }
                let count =
                    self.connections.iter().filter(|c| c.label.trim_end_matches(char::is_numeric) == who).count();
                let connection = Connection::open(self.side.addr(), format!("{who}{}", count + 1));
                self.ids.insert(self.side.id_of(&connection.addr_text)?, connection.label.clone());
                self.connections.push(connection);
                self.seen.push((Vec::new(), 0));
                self.current.insert(who.to_owned(), self.connections.len() - 1);
                self.connections.len() - 1
            }
        };
        Ok(&mut self.connections[at])
    }

    fn filled_in(&self, args: &Command) -> Command {
        args.iter().map(|arg| self.filled_in_word(arg)).collect()
    }

    fn filled_in_word(&self, arg: &[u8]) -> Vec<u8> {
        let Some(inner) = arg.strip_prefix(b"{").and_then(|rest| rest.strip_suffix(b"}")) else {
            return arg.to_vec();
        };
        let name = String::from_utf8_lossy(inner).into_owned();
        if name == "big" {
            return vec![b'x'; 99_991];
        }
        let (who, is_addr) = name.strip_suffix(".addr").map_or((name.as_str(), false), |who| (who, true));
        let connection = self.current.get(who).map(|&at| &self.connections[at]);
        match connection {
            Some(connection) if is_addr => connection.addr_text.clone().into_bytes(),
            Some(connection) => self.ids.id(&connection.label).unwrap_or(0).to_string().into_bytes(),
            None => b"0".to_vec(),
        }
    }

    /// Reads all available frames. Returns true if anything arrived that is compared.
    fn read_available(&mut self) -> bool {
        let mut any = false;
        for (connection, (shown, count)) in self.connections.iter_mut().zip(&mut self.seen) {
            let before = (shown.len(), connection.rest().len(), connection.is_closed);
            connection.read_available();
            let is_compared = |frame: &&Vec<u8>| !(self.has_redirected_broadcasts && mask::is_broken_redirect(frame));
            for frame in connection.frames[*count..].iter().filter(is_compared) {
                shown.extend(mask::masked(frame, &self.ids));
            }
            *count = connection.frames.len();
            any |= before != (shown.len(), connection.rest().len(), connection.is_closed);
        }
        any
    }

    /// Waits until the server has sent everything that the step causes. Used on the direct side, where the expected frames are unknown.
    fn settle(&mut self, step: &Step) -> Result<(), NoReply> {
        if self.connections.is_empty() {
            return Ok(());
        }
        let bytes: usize =
            step.sent().iter().flatten().map(|arg| if arg == b"{big}" { 99_991 } else { arg.len() }).sum();
        self.timed_commands += timed(step);
        // The server reads 16 KB per connection and event loop iteration.
        for _ in 0..bytes / 16_384 {
            self.side.barrier(true)?;
            self.await_timeouts()?;
        }
        self.await_timeouts()?;
        let mut quiet = 0;
        while quiet < 2 {
            self.side.barrier(true)?;
            quiet = if self.read_available() { 0 } else { quiet + 1 };
        }
        Ok(())
    }

    /// Waits until no client is blocked in a command that times out by itself. Checks twice, because Lockgate may be about to send the next
    /// one.
    fn await_timeouts(&mut self) -> Result<(), NoReply> {
        let is_timed = |line: &String| {
            field(line, "cmd").is_some_and(|name| name == "brpop" || is_flush(name))
                && field(line, "flags").is_some_and(|flags| flags.contains('b'))
        };
        // A command that a long pause blocks looks the same but never times out, so wait only once per command.
        let mut waits_left = if self.has_long_pauses { self.timed_commands } else { u32::MAX };
        let mut clear = 0;
        while self.timed_commands > 0 && clear < 2 {
            self.side.barrier(true)?;
            clear += 1;
            if waits_left > 0 && self.side.control.clients()?.iter().any(is_timed) {
                std::thread::sleep(BRPOP_TIMEOUT);
                (waits_left, clear) = (waits_left - 1, 0);
            }
        }
        Ok(())
    }

    fn checkpoint(&self) -> Checkpoint {
        self.connections.iter().zip(&self.seen).map(|(c, (frames, _))| (frames.len(), c.is_closed)).collect()
    }

    /// Waits for the frames that the step produced on the direct side, and describes any difference.
    fn await_and_compare(
        &mut self,
        transcript: &Transcript,
        at: usize,
        timeout: Duration,
    ) -> Result<Option<String>, NoReply> {
        if self.connections.is_empty() {
            return Ok(None);
        }
        let checkpoint = &transcript.checkpoints[at];
        let end = Instant::now() + timeout;
        loop {
            self.read_available();
            let has_come =
                self.checkpoint().iter().zip(checkpoint).all(|(is, expected)| is.0 >= expected.0 && is.1 >= expected.1);
            if has_come || Instant::now() >= end || self.find_mismatch(transcript, checkpoint).is_some() {
                break;
            }
            wait_for_any(self.connections.iter(), Duration::from_millis(20));
        }
        let step = &transcript.steps[at];
        self.timed_commands += timed(step);
        let is_silent = is_silent(step, transcript, at);
        if is_silent {
            self.await_timeouts()?;
        }
        self.side.barrier(is_silent)?;
        self.read_available();
        let description =
            self.find_mismatch(transcript, checkpoint).or_else(|| self.find_missing(transcript, checkpoint));
        Ok(description)
    }

    /// Describes a different frame, an extra frame or an unexpected close, if there is one.
    fn find_mismatch(&self, transcript: &Transcript, checkpoint: &Checkpoint) -> Option<String> {
        for (at, (connection, (shown, _))) in self.connections.iter().zip(&self.seen).enumerate() {
            let (count, is_ended) = checkpoint[at];
            let direct = &transcript.frames[at][..count];
            let label = &connection.label;
            for (number, through) in shown.iter().enumerate() {
                match direct.get(number) {
                    // A connection that another client killed may have received fewer frames on the direct side.
                    None if is_ended && (transcript.may_have_more[at] || mask::is_out_of_band(through)) => {}
                    None => return Some(format!("{label} gets one frame more:\n  through  {}", readable(through))),
                    Some(direct) if !mask::are_equal(direct, through) => {
                        let both = format!("  direct   {}\n  through  {}", readable(direct), readable(through));
                        return Some(format!("{label} gets another frame (its number {}):\n{both}", number + 1));
                    }
                    Some(_) => {}
                }
            }
            if connection.is_closed && !is_ended {
                return Some(format!("{label} is closed; directly it stays open"));
            }
        }
        None
    }

    /// Describes a missing frame or a missing close, if there is one.
    fn find_missing(&self, transcript: &Transcript, checkpoint: &Checkpoint) -> Option<String> {
        for (at, connection) in self.connections.iter().enumerate() {
            let (shown, _) = &self.seen[at];
            let (count, is_ended) = checkpoint[at];
            if shown.len() < count {
                let frame = readable(&transcript.frames[at][shown.len()]);
                let rest = readable(connection.rest());
                let label = &transcript.labels[at];
                return Some(format!("{label} gets no frame:\n  direct   {frame}\n  through  nothing whole: {rest}"));
            }
            if is_ended && !connection.is_closed {
                return Some(format!("{} stays open; directly it is closed", connection.label));
            }
        }
        None
    }

    /// Appends a final `ECHO` for each session that is still connected. Returns false if nothing was added.
    fn add_final_echo(&self, steps: &mut Vec<Step>, played: usize) -> bool {
        if steps.len() > played {
            return false;
        }
        let mut open: Vec<&String> =
            self.current.iter().filter(|(_, at)| !self.connections[**at].is_closed).map(|(who, _)| who).collect();
        open.sort();
        let farewell = vec![b"ECHO".to_vec(), b"farewell".to_vec()];
        steps.extend(open.iter().map(|who| Step::commands(who, vec![farewell.clone()])));
        !open.is_empty()
    }

    /// Closes all connections, and returns the clients that are still listed after a timeout.
    fn disconnect_all(&mut self) -> Result<Vec<String>, NoReply> {
        // The server does not read from paused clients, so it would not notice their close.
        self.side.front_control().call(&["CLIENT", "UNPAUSE"])?;
        for connection in &mut self.connections {
            connection.close();
        }
        self.side.await_disconnects()
    }
}

/// Counts the step's commands that block briefly. That includes flushes: Redis 8.2 blocks the client while a thread frees the memory.
fn timed(step: &Step) -> u32 {
    let is_timed = |args: &&Command| {
        args.iter().any(|arg| arg == b"0.01")
            || args.first().is_some_and(|name| is_flush(&String::from_utf8_lossy(name)))
    };
    u32::try_from(step.sent().iter().filter(is_timed).count()).unwrap_or(0)
}

/// Returns true for a `CLIENT PAUSE` of a second or more.
fn is_long_pause(args: &Command) -> bool {
    matches!(&args[..], [_, pause, ms, ..] if pause.eq_ignore_ascii_case(b"pause") && ms.len() > 3)
}

fn is_redirected_broadcast(args: &Command) -> bool {
    let has = |option: &[u8]| args.iter().any(|arg| arg.eq_ignore_ascii_case(option));
    has(b"redirect") && has(b"bcast") && !has(b"prefix")
}

fn is_flush(name: &str) -> bool {
    name.eq_ignore_ascii_case("flushdb") || name.eq_ignore_ascii_case("flushall")
}

/// Returns true if the step may have effects that no reply confirms.
fn is_silent(step: &Step, transcript: &Transcript, at: usize) -> bool {
    let total = |checkpoint: Option<&Checkpoint>| {
        checkpoint.map_or(0, |checkpoint| checkpoint.iter().map(|(frames, _)| frames).sum())
    };
    let before = at.checked_sub(1).map_or(0, |before| total(transcript.checkpoints.get(before)));
    match &step.action {
        Action::Commands(commands) => total(transcript.checkpoints.get(at)) - before < commands.len(),
        _ => true,
    }
}

/// Escapes and truncates a frame for display.
pub fn readable(frame: &[u8]) -> String {
    let text = frame.escape_ascii().to_string();
    match text.char_indices().nth(1500) {
        Some((end, _)) => format!("{}… ({} bytes)", &text[..end], frame.len()),
        None => text,
    }
}
