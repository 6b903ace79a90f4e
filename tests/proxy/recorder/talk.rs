//! The text format of scripted conversations, with one step per line:
//!
//! ```text
//! == A title that is a sentence        starts a conversation, on fresh servers
//! server: --requirepass secret         arguments for the server
//! lockgate: max_queue = 3              a line for Lockgate's configuration
//! only on: redis-8.6 valkey-9.1        the servers on which it runs
//! whole: because …                     does not run with split streams, for this reason
//! # a comment
//! a: SET k "v\r\n"                     client a sends a command and reads one frame
//! a:3 SUBSCRIBE x y z                  … and reads three; `a:0` reads none
//! a:~ TIME                             … and every number in the frames is masked
//! a:% CLIENT LIST                      … and only the fields about a client's identity and state are kept
//! a: SET k v ; GET k ; BOGUS           a pipeline in one write, one frame per command (`;` alone is the separator)
//! a> "PING\r\n"                        sends raw bytes
//! a< 2                                 reads two more frames (`a<` one, `a< ~2` masked)
//! a<until text                         discards frames until one contains `text`
//! a=id CLIENT ID                       stores the integer reply, for use as {id}
//! a? :1 :: PUBSUB NUMPAT               repeats the command until the frame contains `:1`
//! a.finish                             shuts down the write half of the connection
//! a.close                              closes the connection
//! a.closed                             reads until the server closes
//! blocked 2                            waits until two clients are blocked in the server
//! ```
//!
//! Arguments use the quoting rules of redis-cli.

use super::mask::Mask;
use lockgate_testkit::ServerKind;
use lockgate_testkit::cli_syntax::{split_args, split_commands};

pub struct Conversation {
    pub title: String,
    pub server_arguments: Vec<String>,
    pub lockgate_config: String,
    only_on: Vec<ServerKind>,
    /// The conversation must not run with split streams, because even a direct server's replies depend on the splits.
    pub needs_unsplit_streams: bool,
    pub steps: Vec<(String, Step)>,
}

pub enum Step {
    /// Sends commands in one write, then reads `frames` frames and applies `mask` to them.
    Call {
        client_name: String,
        commands: Vec<Vec<Vec<u8>>>,
        frames: usize,
        mask: Mask,
    },
    Raw {
        client_name: String,
        bytes: Vec<u8>,
    },
    Read {
        client_name: String,
        frames: usize,
        mask: Mask,
    },
    ReadUntil {
        client_name: String,
        text: String,
    },
    Keep {
        client_name: String,
        name: String,
        command: Vec<Vec<u8>>,
    },
    AskUntil {
        client_name: String,
        text: String,
        command: Vec<Vec<u8>>,
    },
    Finish {
        client_name: String,
    },
    Close {
        client_name: String,
    },
    Closed {
        client_name: String,
    },
    Blocked {
        clients: usize,
    },
}

impl Conversation {
    pub fn is_for(&self, kind: ServerKind) -> bool {
        self.only_on.is_empty() || self.only_on.contains(&kind)
    }
}

#[track_caller]
pub fn parse(text: &str) -> Vec<Conversation> {
    let mut conversations: Vec<Conversation> = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(title) = line.strip_prefix("== ") {
            conversations.push(Conversation {
                title: title.to_owned(),
                server_arguments: Vec::new(),
                lockgate_config: String::new(),
                only_on: Vec::new(),
                needs_unsplit_streams: false,
                steps: Vec::new(),
            });
            continue;
        }
        let conversation = conversations.last_mut().expect("a conversation begins with a title");
        if let Some(arguments) = line.strip_prefix("server: ") {
            conversation
                .server_arguments
                .extend(split_args(arguments).into_iter().map(|arg| String::from_utf8(arg).unwrap()));
        } else if let Some(setting) = line.strip_prefix("lockgate: ") {
            conversation.lockgate_config.push_str(setting);
            conversation.lockgate_config.push('\n');
        } else if let Some(names) = line.strip_prefix("only on: ") {
            conversation.only_on.extend(names.split_whitespace().map(ServerKind::from_name));
        } else if line.starts_with("whole: ") {
            conversation.needs_unsplit_streams = true;
        } else {
            conversation.steps.push((line.to_owned(), step(line)));
        }
    }
    conversations
}

fn step(line: &str) -> Step {
    if let Some(count) = line.strip_prefix("blocked ") {
        return Step::Blocked { clients: count.trim().parse().unwrap() };
    }
    let name_end = line.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or_else(|| panic!("no step: {line}"));
    let client_name = line[..name_end].to_owned();
    let (sign, rest) = line[name_end..].split_at(1);
    match sign {
        ":" => {
            let (head, tail) = rest.split_once(' ').unwrap_or((rest, ""));
            let commands = split_commands(tail);
            let (frames, mask) = count(head, commands.len());
            Step::Call { client_name, commands, frames, mask }
        }
        ">" => Step::Raw { client_name, bytes: split_args(rest).concat() },
        "<" => match rest.strip_prefix("until ") {
            Some(text) => Step::ReadUntil { client_name, text: text.to_owned() },
            None => {
                let (frames, mask) = count(rest.trim(), 1);
                Step::Read { client_name, frames, mask }
            }
        },
        "=" => {
            let (name, command) = rest.split_once(' ').unwrap_or_else(|| panic!("no command: {line}"));
            Step::Keep { client_name, name: name.to_owned(), command: split_args(command) }
        }
        "?" => {
            let (text, command) = rest.split_once(" :: ").unwrap_or_else(|| panic!("no `::`: {line}"));
            Step::AskUntil { client_name, text: text.trim().to_owned(), command: split_args(command) }
        }
        "." => match rest {
            "finish" => Step::Finish { client_name },
            "close" => Step::Close { client_name },
            "closed" => Step::Closed { client_name },
            _ => panic!("no step: {line}"),
        },
        _ => panic!("no step: {line}"),
    }
}

/// Parses a frame count with an optional mask prefix. `~3` means three frames with numbers masked.
fn count(head: &str, default: usize) -> (usize, Mask) {
    let (digits, mask) = match head.split_at_checked(1) {
        Some(("~", digits)) => (digits, Mask::Digits),
        Some(("%", digits)) => (digits, Mask::ClientFields),
        _ => (head, Mask::Always),
    };
    (if digits.is_empty() { default } else { digits.parse().unwrap_or_else(|_| panic!("no number: {head}")) }, mask)
}
