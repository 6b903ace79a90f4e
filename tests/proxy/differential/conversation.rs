//! The text format of a differential test case, with one step per line:
//!
//! ```text
//! # a comment
//! only on: redis-8.6 valkey-9.1        the servers on which it runs
//! boss: ACL SETUSER u1 on >p1          sent directly to the server by an administrator
//! a: MULTI ; CLIENT KILL ID {b} ; EXEC session a sends commands in one write; {b} is b's client ID, {b.addr} its address
//! a> "*2\r\n$3\r\nGET"                 session a sends raw bytes
//! a.close                              session a disconnects; its next step reconnects
//! reset                                all sessions disconnect, and the server is reset
//! ```
//!
//! A session connects with its first step, and again after its connection has closed. `{big}` is a 100 KB value.

use std::fmt;

use lockgate_testkit::ServerKind;
use lockgate_testkit::cli_syntax::{self, quoted};

/// The name for steps that an administrator sends directly to the server.
pub const ADMIN: &str = "boss";

#[derive(Clone, PartialEq, Debug)]
pub struct Step {
    pub session_name: String,
    pub action: Action,
}

#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    Commands(Vec<Command>),
    Raw(Vec<u8>),
    Close,
    Reset,
}

/// The arguments of a command, starting with its name.
pub type Command = Vec<Vec<u8>>;

#[derive(Clone, PartialEq, Debug, Default)]
pub struct Conversation {
    pub only_on: Vec<String>,
    pub steps: Vec<Step>,
}

impl Step {
    pub fn commands(session_name: &str, commands: Vec<Command>) -> Self {
        Self { session_name: session_name.to_owned(), action: Action::Commands(commands) }
    }

    /// Returns the step's commands, if it has any.
    pub fn sent(&self) -> &[Command] {
        match &self.action {
            Action::Commands(commands) => commands,
            _ => &[],
        }
    }
}

impl Conversation {
    #[track_caller]
    pub fn parse(text: &str) -> Self {
        let mut conversation = Self::default();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if let Some(names) = line.strip_prefix("only on: ") {
                conversation.only_on = names.split_whitespace().map(str::to_owned).collect();
                continue;
            }
            conversation.steps.push(step(line));
        }
        conversation
    }

    pub fn is_for(&self, kind: ServerKind) -> bool {
        self.only_on.is_empty() || self.only_on.iter().any(|name| ServerKind::from_name(name) == kind)
    }
}

#[track_caller]
fn step(line: &str) -> Step {
    if line == "reset" {
        return Step { session_name: String::new(), action: Action::Reset };
    }
    let end = line.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or_else(|| panic!("no step: {line}"));
    let (session_name, rest) = line.split_at(end);
    let action = match (rest.strip_prefix(": "), rest.strip_prefix("> ")) {
        (Some(text), _) => Action::Commands(cli_syntax::split_commands(text)),
        (_, Some(text)) => Action::Raw(cli_syntax::split_args(text).concat()),
        _ if rest == ".close" => Action::Close,
        _ => panic!("no step: {line}"),
    };
    Step { session_name: session_name.to_owned(), action }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let session_name = &self.session_name;
        match &self.action {
            Action::Reset => write!(f, "reset"),
            Action::Close => write!(f, "{session_name}.close"),
            Action::Raw(bytes) => write!(f, "{session_name}> {}", quoted(bytes)),
            Action::Commands(commands) => {
                let line = |command: &Command| command.iter().map(|arg| quoted(arg)).collect::<Vec<_>>().join(" ");
                write!(f, "{session_name}: {}", commands.iter().map(line).collect::<Vec<_>>().join(" ; "))
            }
        }
    }
}

impl fmt::Display for Conversation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.only_on.is_empty() {
            writeln!(f, "only on: {}", self.only_on.join(" "))?;
        }
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}
