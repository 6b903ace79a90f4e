//! Runs a scripted conversation and records the frames that each client receives.

use super::mask::{self, Mask};
use super::talk::{Conversation, Step};
use lockgate_testkit::wire::ReadError;
use lockgate_testkit::{RedisServer, Wire, command, poll_until};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

/// How long a client waits for an expected frame.
const FRAME_TIMEOUT: Duration = Duration::from_secs(10);

/// The record of a conversation, with one line per step and per frame.
#[derive(Default)]
pub struct Transcript {
    lines: Vec<String>,
    /// The reason why the conversation was aborted, if it was.
    pub abort_reason: Option<String>,
}

struct Player<'a> {
    server: &'a RedisServer,
    addr: SocketAddr,
    clients: HashMap<String, Wire>,
    /// The clients' names in order of first use, which is also the order of the final check.
    names: Vec<String>,
    variables: HashMap<String, String>,
    transcript: Transcript,
}

pub fn play(conversation: &Conversation, server: &RedisServer, addr: SocketAddr) -> Transcript {
    let mut player = Player {
        server,
        addr,
        clients: HashMap::new(),
        names: Vec::new(),
        variables: HashMap::new(),
        transcript: Transcript::default(),
    };
    for (line, step) in &conversation.steps {
        player.transcript.lines.push(line.clone());
        if let Err(reason) = player.run_step(step) {
            player.transcript.lines.push(format!("    !! {reason}"));
            player.transcript.abort_reason = Some(reason);
            return player.transcript;
        }
    }
    player.record_leftovers();
    player.transcript
}

impl Player<'_> {
    fn run_step(&mut self, step: &Step) -> Result<(), String> {
        match step {
            Step::Call { client_name, commands, frames, mask } => {
                let bytes = commands.iter().map(|args| command(&self.fill_in(args))).collect::<Vec<_>>().concat();
                self.client(client_name).send(&bytes);
                self.read(client_name, *frames, *mask)
            }
            Step::Raw { client_name, bytes } => {
                let filled = self.fill_in(std::slice::from_ref(bytes)).concat();
                self.client(client_name).send(&filled);
                Ok(())
            }
            Step::Read { client_name, frames, mask } => self.read(client_name, *frames, *mask),
            Step::ReadUntil { client_name, text } => loop {
                let frame = self.frame(client_name)?;
                if String::from_utf8_lossy(&frame).contains(text) {
                    self.record_frame(client_name, &mask::always(&frame));
                    return Ok(());
                }
            },
            Step::Keep { client_name, name, command: args } => {
                let bytes = command(&self.fill_in(args));
                self.client(client_name).send(&bytes);
                let frame = self.frame(client_name)?;
                let text = String::from_utf8_lossy(&frame).into_owned();
                let number = text.strip_prefix(':').map(|number| number.trim().to_owned());
                self.record_frame(client_name, &mask::digits(&frame));
                self.variables
                    .insert(name.clone(), number.ok_or_else(|| format!("an integer was expected, not {text:?}"))?);
                Ok(())
            }
            Step::AskUntil { client_name, text, command: args } => {
                let bytes = command(&self.fill_in(args));
                self.ask_until(client_name, text, &bytes)
            }
            Step::Finish { client_name } => {
                self.client(client_name).shutdown_write();
                Ok(())
            }
            Step::Close { client_name } => {
                self.clients.remove(client_name);
                Ok(())
            }
            Step::Closed { client_name } => {
                let rest = self.client(client_name).read_until_closed(FRAME_TIMEOUT);
                match rest {
                    Ok(rest) => {
                        self.record_frame(client_name, &rest);
                        self.transcript.lines.push(format!("    {client_name} is closed"));
                        self.clients.remove(client_name);
                        Ok(())
                    }
                    Err(rest) => Err(format!("{client_name} stays open; it got \"{}\"", rest.escape_ascii())),
                }
            }
            Step::Blocked { clients } => {
                let mut side = self.server.side_wire();
                let line = format!("blocked_clients:{clients}\r\n");
                poll_until(FRAME_TIMEOUT, || {
                    let info = side.call(&["INFO", "clients"]);
                    String::from_utf8_lossy(&info).contains(&line).then_some(())
                })
                .ok_or_else(|| format!("there never were {clients} blocked clients"))
            }
        }
    }

    fn ask_until(&mut self, client_name: &str, text: &str, question: &[u8]) -> Result<(), String> {
        let mut outcome = Err(String::new());
        let found = poll_until(FRAME_TIMEOUT, || {
            self.client(client_name).send(question);
            outcome = self.frame(client_name);
            let seen = outcome.as_ref().is_ok_and(|frame| String::from_utf8_lossy(frame).contains(text));
            (seen || outcome.is_err()).then_some(())
        });
        let frame = outcome?;
        self.record_frame(client_name, &mask::always(&frame));
        found.ok_or_else(|| format!("{text:?} never came"))
    }

    fn client(&mut self, client_name: &str) -> &mut Wire {
        if !self.clients.contains_key(client_name) {
            self.clients.insert(client_name.to_owned(), Wire::connect(self.addr));
            if !self.names.iter().any(|name| name == client_name) {
                self.names.push(client_name.to_owned());
            }
        }
        self.clients.get_mut(client_name).unwrap()
    }

    fn read(&mut self, client_name: &str, frames: usize, mask: Mask) -> Result<(), String> {
        for _ in 0..frames {
            let frame = self.frame(client_name)?;
            self.record_frame(client_name, &mask.apply(&frame));
        }
        Ok(())
    }

    fn frame(&mut self, client_name: &str) -> Result<Vec<u8>, String> {
        self.client(client_name).try_frame(FRAME_TIMEOUT).map_err(|error| match error {
            ReadError::Closed(part) => format!("{client_name} was closed instead; it got \"{}\"", part.escape_ascii()),
            ReadError::TimedOut(part) => format!("{client_name} got nothing whole, only \"{}\"", part.escape_ascii()),
        })
    }

    fn record_frame(&mut self, client_name: &str, frame: &[u8]) {
        self.transcript.lines.push(format!("    {client_name} got \"{}\"", frame.escape_ascii()));
    }

    fn fill_in(&self, args: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let fill = |arg: &Vec<u8>| {
            let Ok(mut text) = String::from_utf8(arg.clone()) else { return arg.clone() };
            for (name, value) in &self.variables {
                text = text.replace(&format!("{{{name}}}"), value);
            }
            text.into_bytes()
        };
        args.iter().map(fill).collect()
    }

    /// Half-closes each client and records what still arrives, so that an extra reply or a connection that stays open is a difference.
    fn record_leftovers(&mut self) {
        for name in self.names.clone() {
            let Some(mut client) = self.clients.remove(&name) else { continue };
            client.shutdown_write();
            let end = match client.read_until_closed(FRAME_TIMEOUT) {
                Ok(rest) if mask::has_only_heartbeats(&rest) => format!("{name} ends"),
                Ok(rest) => format!("{name} ends with more: \"{}\"", rest.escape_ascii()),
                Err(rest) => format!("{name} stays open, with more: \"{}\"", rest.escape_ascii()),
            };
            self.transcript.lines.push(end);
        }
    }
}

impl Transcript {
    pub fn text(&self) -> String {
        self.lines.join("\n")
    }

    /// Describes the first difference between two transcripts, with the preceding lines. Returns `None` if they are equal.
    pub fn difference(&self, other: &Self) -> Option<String> {
        let length = self.lines.len().max(other.lines.len());
        let at = (0..length).find(|&i| self.lines.get(i) != other.lines.get(i))?;
        let before = self.lines[at.saturating_sub(6)..at].join("\n");
        let line = |transcript: &Self| transcript.lines.get(at).map_or("(nothing)", |line| line.trim()).to_owned();
        Some(format!("{before}\n--- expected: {}\n+++ got:      {}", line(self), line(other)))
    }
}
