//! Authorizes the commands of one connection. Errors have Redis' wording and precedence: unknown command, wrong arity, `NOAUTH`, `NOPERM`.

use std::sync::Arc;

use super::beginning::judge_beginning;
use super::catalog::{Beyond, Catalog, Command, Found};
use super::log::Reason;
use super::user::User;
use super::users::{Users, one_line};
use super::verdict::{Denied, Request, judge, may_all};
use crate::domain::Db;
use crate::protocol::args::args;

/// Commands with up to this many arguments are authorized without allocating.
const INLINE: usize = 16;

/// Commands that need no permission and that older servers omit from `COMMAND`: `QUIT`, and the HTTP keywords that close the connection.
const OUTSIDE: [&[u8]; 3] = [b"quit", b"post", b"host:"];

const NOAUTH: &str = "NOAUTH Authentication required.";

/// The permissions of one connection: its user, its authentication state and a snapshot of all users.
#[derive(Clone, Debug)]
pub struct Rights {
    users: Arc<Users>,
    user: Arc<User>,
    is_authenticated: bool,
    may_all: bool,
    databases: u32,
    scripts: Scripts,
}

/// Whether a connection may run scripts, whose commands Lockgate cannot check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Scripts {
    /// Scripts need no check, or the upstream checks them under the connection's upstream identity.
    Judged,
    /// Scripts cannot be checked, so they are rejected with this reason.
    Refused(Arc<str>),
}

/// The reason why a command is rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// The error text for the client, without the leading `-`.
    pub line: Vec<u8>,
    /// The reason and object (command, key, channel or database) to record in `ACL LOG`, if any.
    pub noted: Option<(Reason, Vec<u8>)>,
    /// The error text to use if the command was permitted when it was queued and is rejected at `EXEC`.
    pub at_exec: String,
}

/// The authorization decision for a partially received command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Begun<T> {
    /// The command is permitted, whatever its remaining arguments are.
    Permitted(T),
    Refused(Box<Refusal>),
    /// The decision depends on arguments that have not arrived yet.
    Unclear,
}

impl<T> Begun<T> {
    pub(super) fn map<U>(self, make: impl FnOnce(T) -> U) -> Begun<U> {
        match self {
            Begun::Permitted(value) => Begun::Permitted(make(value)),
            Begun::Refused(refusal) => Begun::Refused(refusal),
            Begun::Unclear => Begun::Unclear,
        }
    }
}

fn refusal(line: impl Into<Vec<u8>>) -> Box<Refusal> {
    Box::new(Refusal { line: one_line(line.into()), noted: None, at_exec: String::new() })
}

impl Rights {
    /// `is_authenticated` is also `true` for a connection that does not need to authenticate.
    pub fn new(users: Arc<Users>, user: Arc<User>, is_authenticated: bool, databases: u32) -> Rights {
        let may_all = may_all(&user);
        Rights { users, user, is_authenticated, may_all, databases, scripts: Scripts::Judged }
    }

    #[must_use]
    pub fn with_scripts(self, scripts: Scripts) -> Rights {
        Rights { scripts, ..self }
    }

    pub fn user(&self) -> &Arc<User> {
        &self.user
    }

    /// The snapshot of all users from when these permissions were created.
    pub fn users(&self) -> &Arc<Users> {
        &self.users
    }

    /// The number of databases on the upstream.
    pub fn databases(&self) -> u32 {
        self.databases
    }

    /// Whether the connection has authenticated or does not need to.
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated
    }

    pub fn scripts(&self) -> &Scripts {
        &self.scripts
    }

    /// Authorizes a complete multibulk command in the database `db`.
    pub(super) fn judge(&self, command: &[u8], db: Db) -> Result<(), Box<Refusal>> {
        if self.may_all && self.is_authenticated {
            return Ok(());
        }
        let (mut inline, mut count) = ([&[][..]; INLINE], 0);
        let mut words = args(command);
        for word in words.by_ref().take(INLINE) {
            inline[count] = word;
            count += 1;
        }
        match words.next() {
            None => self.judge_words(&inline[..count], db),
            Some(next) => {
                let all: Vec<&[u8]> = inline.into_iter().chain([next]).chain(words).collect();
                self.judge_words(&all, db)
            }
        }
    }

    fn judge_words(&self, words: &[&[u8]], db: Db) -> Result<(), Box<Refusal>> {
        let catalog = self.users.catalog();
        let is_outside =
            || words.first().is_some_and(|name| OUTSIDE.iter().any(|known| name.eq_ignore_ascii_case(known)));
        let found = catalog.find(words);
        let is_free = matches!(found, Found::Command(id) if catalog.command(id).is_free);
        if !self.is_authenticated && self.users.dialect().hides_commands && !is_free && !is_outside() {
            return Err(refusal(NOAUTH));
        }
        let Found::Command(id) = found else {
            if is_outside() {
                return Ok(());
            }
            return if self.may_all && self.is_authenticated { Ok(()) } else { Err(refusal(unknown(words, catalog))) };
        };
        let command = catalog.command(id);
        self.judge_form(command, words.len())?;
        let request = Request { command: id, args: words, db, databases: self.databases };
        judge(&self.user, catalog, request).map_err(|denied| self.refuses(denied, words))?;
        self.judge_beyond(command, words)?;
        let Some(inner) = command.inner_at.and_then(|at| words.get(at..)) else { return Ok(()) };
        match catalog.find(inner) {
            Found::Command(id) => self.judge_beyond(catalog.command(id), inner),
            _ => Ok(()),
        }
    }

    /// Whether `command` runs a script or function.
    pub(super) fn runs_script(&self, command: &[u8]) -> bool {
        let (words, catalog) = (args(command).take(2).collect::<Vec<_>>(), self.users.catalog());
        matches!(catalog.find(&words), Found::Command(id) if catalog.command(id).beyond == Beyond::Script)
    }

    /// Checks the arity, then that the connection is authenticated if the command requires it.
    fn judge_form(&self, command: &Command, words: usize) -> Result<(), Box<Refusal>> {
        if !command.takes(words) {
            return Err(refusal(format!("ERR wrong number of arguments for '{}' command", command.name)));
        }
        if !self.is_authenticated && !command.is_free {
            return Err(refusal(NOAUTH));
        }
        Ok(())
    }

    fn refuses(&self, denied: Denied, words: &[&[u8]]) -> Box<Refusal> {
        let (catalog, dialect) = (self.users.catalog(), self.users.dialect());
        Box::new(Refusal {
            line: denied.noperm(&self.user, catalog, dialect),
            noted: Some((denied.reason(), denied.object(catalog, words).to_vec())),
            at_exec: denied.at_exec(),
        })
    }

    /// Checks access to keys that the arguments do not name: by scripts, and by `SORT … BY` or `GET`.
    fn judge_beyond(&self, command: &Command, words: &[&[u8]]) -> Result<(), Box<Refusal>> {
        match command.beyond {
            Beyond::Nothing => Ok(()),
            Beyond::Script => match &self.scripts {
                Scripts::Judged => Ok(()),
                Scripts::Refused(why) => Err(refusal(format!("NOPERM {why}"))),
            },
            Beyond::KeysByPattern => match read_by_pattern(words) {
                Some(option) if !self.user.reads_all_keys(words, self.users.catalog()) => {
                    Err(refusal(format!("ERR {option} option of SORT denied due to insufficient ACL permissions.")))
                }
                _ => Ok(()),
            },
        }
    }

    pub(super) fn judge_beginning(&self, bytes: &[u8], count: usize, db: Db) -> Begun<()> {
        if self.may_all && self.is_authenticated {
            return Begun::Permitted(());
        }
        let seen: Vec<&[u8]> = args(bytes).collect();
        let catalog = self.users.catalog();
        let id = match catalog.find(&seen) {
            // The subcommand may not have arrived yet.
            _ if seen.len() < 2 && seen.len() < count => return Begun::Unclear,
            Found::Command(id) => id,
            _ => return Begun::Refused(refusal(unknown(&seen, catalog))),
        };
        let command = catalog.command(id);
        if let Err(refusal) = self.judge_form(command, count) {
            return Begun::Refused(refusal);
        }
        if command.beyond != Beyond::Nothing && self.judge_beyond(command, &seen).is_err() {
            return Begun::Unclear;
        }
        let request = Request { command: id, args: &seen, db, databases: self.databases };
        match judge_beginning(&self.user, catalog, request, count) {
            Some(Ok(())) => Begun::Permitted(()),
            Some(Err(denied)) => Begun::Refused(self.refuses(denied, &seen)),
            None => Begun::Unclear,
        }
    }
}

/// Redis' error for an unknown command or subcommand.
fn unknown(words: &[&[u8]], catalog: &Catalog) -> Vec<u8> {
    const SHOWN_MAX: usize = 128;
    let cut = |word: &[u8], most: usize| word[..word.len().min(most)].to_vec();
    let name = words.first().copied().unwrap_or_default();
    if let Found::NoSubcommand(_) = catalog.find(words) {
        let word = cut(words.get(1).copied().unwrap_or_default(), SHOWN_MAX);
        return [b"ERR unknown subcommand '", word.as_slice(), b"'. Try ", &name.to_ascii_uppercase(), b" HELP."]
            .concat();
    }
    let mut shown = Vec::new();
    for word in words.iter().skip(1) {
        if shown.len() >= SHOWN_MAX {
            break;
        }
        let word = cut(word, SHOWN_MAX - shown.len());
        shown.extend([b"'", word.as_slice(), b"' "].concat());
    }
    [b"ERR unknown command '", cut(name, SHOWN_MAX).as_slice(), b"', with args beginning with: ", &shown].concat()
}

/// Returns the first `SORT` option, `BY` or `GET`, that reads other keys by pattern.
fn read_by_pattern(words: &[&[u8]]) -> Option<&'static str> {
    let is = |at: usize, word: &str| words.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()));
    let mut at = 2;
    while at < words.len() {
        let left = words.len() - at - 1;
        if is(at, "limit") && left >= 2 {
            at += 2;
        } else if is(at, "store") && left >= 1 {
            at += 1;
        } else if is(at, "by") && left >= 1 {
            if words[at + 1].contains(&b'*') {
                return Some("BY");
            }
            at += 1;
        } else if is(at, "get") && left >= 1 {
            return Some("GET");
        }
        at += 1;
    }
    None
}
