//! `LOCK.GUARD key fence command …`: watches and reads the lock, then runs the command in a transaction that aborts if the lock changes. A
//! script could not return the command's reply byte for byte.

use std::io;
use std::task::Poll;

use super::{Gone, HELD_REQUEST_MAX, Session};
use crate::commands::lock_args::GuardArgs;
use crate::commands::{CommandTable, Effect, Treatment, Why, resolve};
use crate::coordinator::OWN_KEYS;
use crate::domain::{Fence, LockKey};
use crate::protocol::args::encode_command;
use crate::protocol::frame::{self, Value};
use crate::protocol::unavailable::{self, Upshot};
use crate::proxy::registry::Wish;
use crate::store::StoreError;
use crate::store::companion;
use crate::store::value::Fields;
use crate::upstream::dial::{Identity, LinkKey};
use crate::upstream::link::Sink;
use crate::upstream::own::OwnLink;

/// Maximum attempts. A command is retried if the lock changes (for example, by a renewal) or the link breaks before it ran.
const TRIES_MAX: u32 = 8;

/// Connection commands that change no state, but still cannot be guarded.
const ABOUT_THE_CONNECTION: [&str; 3] = ["echo", "ping", "readwrite"];

/// The dedicated link borrowed for one attempt, with its read buffer.
struct GuardTalk {
    link: OwnLink,
    came: Vec<u8>,
    /// The link has no transaction, watched keys or pending replies.
    is_as_new: bool,
}

/// A connection failure during a guarded command.
enum Broken {
    /// The client disconnected.
    Gone(Gone),
    /// The upstream link failed.
    Link(io::Error),
}

impl From<Gone> for Broken {
    fn from(gone: Gone) -> Self {
        Broken::Gone(gone)
    }
}

/// The result of one attempt.
enum GuardOutcome {
    Answered,
    /// The lock changed before `EXEC`, so the command did not run.
    Changed,
}

impl Session {
    pub(super) async fn guarded(&mut self, guard: GuardArgs) -> Result<(), Gone> {
        if companion::is_own(&guard.key) {
            self.answer_line(&format!("-{OWN_KEYS}"));
            return Ok(());
        }
        if let Some(says) = refusal(&self.worker.links().facts().table, &guard.command) {
            self.answer_line(&format!("-{says}"));
            return Ok(());
        }
        let table = &self.worker.links().facts().table;
        let entry = guard.command.first().and_then(|name| table.find(name));
        let is_script = entry.is_some_and(|entry| entry.treatment == Treatment::Script);
        // The upstream authorizes a script's commands as the mirror user. Any other command was authorized locally.
        let key = match self.is_mirrored() && !is_script {
            true => LinkKey { identity: Identity::Service, ..self.key.clone() },
            false => self.key.clone(),
        };
        let mut trouble = "the lock changed during every attempt";
        for _ in 0..TRIES_MAX {
            let links = self.worker.links();
            let link = match self.guard(links.take_own_now(&key)).await? {
                Ok(link) => link,
                Err(error) => {
                    self.answer_line(&format!("-{error}"));
                    return Ok(());
                }
            };
            self.worker.registry().took_own_link(Why::Watch);
            let mut talk = GuardTalk { link, came: Vec::new(), is_as_new: false };
            let mut was_sent = false;
            let outcome = self.try_guarded(&mut talk, &guard, &mut was_sent).await;
            if talk.is_as_new && talk.came.is_empty() && talk.link.scanner.is_at_boundary() {
                links.give_back(talk.link);
            }
            match outcome {
                Ok(GuardOutcome::Answered) => return Ok(()),
                Ok(GuardOutcome::Changed) => trouble = "the lock changed during every attempt",
                Err(Broken::Gone(gone)) => return Err(gone),
                Err(Broken::Link(error)) if was_sent => {
                    self.answer_line(&format!(
                        "-{}",
                        unavailable::because(
                            format_args!("the link to the upstream broke: {error}"),
                            Upshot::PerhapsRun
                        )
                    ));
                    return Ok(());
                }
                // The upstream may have closed the link while it was idle.
                Err(Broken::Link(_)) => trouble = "the link to the upstream broke",
            }
        }
        self.answer_line(&format!("-{}", unavailable::because(trouble, Upshot::NotRun)));
        Ok(())
    }

    async fn try_guarded(
        &mut self,
        talk: &mut GuardTalk,
        guard: &GuardArgs,
        was_sent: &mut bool,
    ) -> Result<GuardOutcome, Broken> {
        // Read enough for any owner name but no more, because the key may be a large data value.
        let end = HELD_REQUEST_MAX.to_string();
        talk.send(&[&b"WATCH"[..], &guard.key]);
        talk.send(&[&b"GETRANGE"[..], &guard.key, b"0", end.as_bytes()]);
        talk.send(&[&b"PTTL"[..], &guard.key]);
        // Check the reply to `MULTI` before sending the command, which would run unguarded if `MULTI` were denied.
        talk.send(&[&b"MULTI"[..]]);
        let mut first = Vec::with_capacity(4);
        for _ in 0..4 {
            first.push(self.frame(talk).await?);
        }
        if let Some(error) = first.iter().find(|reply| is_error(reply)) {
            // The link's state is unknown, so it is not reused.
            self.answer(error);
            return Ok(GuardOutcome::Answered);
        }
        if let Some(says) = self.why_not_held(guard, &first[1], &first[2]) {
            self.answer_line(&format!("-{says}"));
            talk.send(&[&b"DISCARD"[..]]);
            talk.is_as_new = self.frame(talk).await.is_ok_and(|reply| !is_error(&reply));
            return Ok(GuardOutcome::Answered);
        }
        talk.send(&guard.command);
        talk.send(&[&b"EXEC"[..]]);
        *was_sent = true;
        let queued = self.frame(talk).await?;
        let came = self.reply_of_exec(talk).await?;
        let is_known = self.worker.links().facts().table.find(&guard.command[0]).is_some();
        // An `EXEC` error other than `EXECABORT` leaves the transaction open.
        let refused_exec = came.as_ref().is_some_and(|reply| is_error(reply) && !reply.starts_with(b"-EXECABORT"));
        match came {
            // The command was rejected when queued. Return that error, because `EXECABORT` does not give the cause.
            Some(_) if is_error(&queued) => self.answer(&queued),
            Some(reply) if is_nil(&reply) => {
                *was_sent = false;
                talk.is_as_new = is_known;
                return Ok(GuardOutcome::Changed);
            }
            Some(reply) => self.answer(&reply),
            None => {}
        }
        // An unknown command may have left state on the link.
        talk.is_as_new = is_known && !refused_exec;
        Ok(GuardOutcome::Answered)
    }

    /// The error line if the lock is not held under the given fence.
    fn why_not_held(&self, guard: &GuardArgs, value: &[u8], left: &[u8]) -> Option<String> {
        let GuardArgs { key, fence: Fence(wanted), .. } = guard;
        let key = LockKey::at(self.key.db, key.clone());
        let (Ok(Value::Bulk(value)), Ok(Value::Integer(left))) = (frame::decode(value), frame::decode(left)) else {
            return Some("ERR invalid GETRANGE reply from the upstream".into());
        };
        if left == -2 {
            return Some(format!("FENCED stale token {wanted}: '{key}' is not held"));
        }
        match Fields::read(value) {
            // An unconfirmed claim does not count as a hold.
            Some(fields) if fields.fence.0 == *wanted && !fields.is_claim => None,
            Some(_) => Some(format!("FENCED invalid token {wanted}: '{key}' is not held under it")),
            None if left == -1 && !self.worker.coordinator().is_lock_key(&key) => {
                Some(StoreError::NotALock(key).to_string())
            }
            None => Some(format!("FENCED stale token {wanted}: '{key}' is held without a fence")),
        }
    }

    /// Reads the reply to `EXEC`. If the command ran, streams its reply to the client and returns `None`. Otherwise returns the whole
    /// reply.
    async fn reply_of_exec(&mut self, talk: &mut GuardTalk) -> Result<Option<Vec<u8>>, Broken> {
        const ONE: &[u8] = b"*1\r\n";
        while !talk.came.starts_with(ONE) {
            if !ONE.starts_with(&talk.came[..talk.came.len().min(ONE.len())]) {
                return self.frame(talk).await.map(Some);
            }
            self.more(talk, false).await?;
        }
        talk.link.scanner.next(ONE).map_err(io::Error::other).map_err(Broken::Link)?;
        talk.came.drain(..ONE.len());
        let is_heard = self.may_answer();
        let mut has_begun = false;
        loop {
            if !talk.came.is_empty() {
                let (used, head) =
                    talk.link.scanner.next(&talk.came).map_err(io::Error::other).map_err(Broken::Link)?;
                if is_heard {
                    self.io.push(&talk.came[..used]);
                    self.io.flush();
                }
                has_begun = true;
                talk.came.drain(..used);
                if head.is_some() {
                    return Ok(None);
                }
            }
            match self.more(talk, has_begun).await {
                // Part of the reply was already sent, so the client could not parse anything after it.
                Err(Broken::Link(_)) if has_begun && is_heard => return Err(Broken::Gone(Gone)),
                more => more?,
            }
        }
    }

    /// Reads the next complete reply.
    async fn frame(&mut self, talk: &mut GuardTalk) -> Result<Vec<u8>, Broken> {
        let mut frame = Vec::new();
        loop {
            if !talk.came.is_empty() {
                let (used, head) =
                    talk.link.scanner.next(&talk.came).map_err(io::Error::other).map_err(Broken::Link)?;
                frame.extend(talk.came.drain(..used));
                match head {
                    // Skip pushes: this link has no subscriptions or tracking.
                    Some(head) if head.kind == b'>' => frame.clear(),
                    Some(_) => return Ok(frame),
                    None => {}
                }
                continue;
            }
            self.more(talk, false).await?;
        }
    }

    /// Flushes the link and reads more bytes. Waits while the client is not keeping up with its output.
    async fn more(&mut self, talk: &mut GuardTalk, is_mid_reply: bool) -> Result<(), Broken> {
        let scratch = self.worker.router().scratch().clone();
        std::future::poll_fn(|cx| {
            if !is_mid_reply {
                self.tell_lost();
            }
            self.io.poll_flush(cx);
            if self.io.is_broken() || self.card().wished() == Wish::Kill {
                return Poll::Ready(Err(Broken::Gone(Gone)));
            }
            if !self.io.client_keeps_up() {
                return Poll::Pending;
            }
            talk.link.poll_flush(cx);
            let mut scratch = scratch.borrow_mut();
            match talk.link.poll_read(cx, &mut scratch) {
                Poll::Pending => Poll::Pending,
                Poll::Ready(Ok(0)) => Poll::Ready(Err(Broken::Link(io::ErrorKind::UnexpectedEof.into()))),
                Poll::Ready(Ok(n)) => {
                    talk.came.extend_from_slice(&scratch[..n]);
                    Poll::Ready(Ok(()))
                }
                Poll::Ready(Err(error)) => Poll::Ready(Err(Broken::Link(error))),
            }
        })
        .await
    }
}

impl GuardTalk {
    fn send<W: AsRef<[u8]>>(&mut self, words: &[W]) {
        let mut request = Vec::new();
        encode_command(words, &mut request);
        self.link.push(&request);
    }
}

/// The error line if `command` cannot be guarded. Unknown commands are left to the upstream.
fn refusal(table: &CommandTable, command: &[Vec<u8>]) -> Option<String> {
    let words: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
    let entry = table.find(words.first()?)?;
    let (treatment, effect) = match entry.treatment {
        Treatment::Look(look) => resolve(look, &words),
        treatment => (treatment, entry.effect),
    };
    let leaves_nothing = matches!(treatment, Treatment::Share | Treatment::Script) && effect == Effect::None;
    let is_fit = leaves_nothing && !ABOUT_THE_CONNECTION.contains(&&*entry.name);
    (!is_fit).then(|| {
        format!(
            "ERR Command '{}' not allowed under LOCK.GUARD; only non-blocking data commands can be guarded",
            entry.name
        )
    })
}

fn is_error(reply: &[u8]) -> bool {
    matches!(reply.first(), Some(b'-' | b'!'))
}

fn is_nil(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"_\r\n" | b"$-1\r\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_refused(line: &str) -> bool {
        let command: Vec<Vec<u8>> = line.split(' ').map(|word| word.as_bytes().to_vec()).collect();
        refusal(&CommandTable::builtin(), &command).is_some()
    }

    #[test]
    fn what_blocks_subscribes_or_is_about_the_connection_is_not_guarded() {
        for line in [
            "BLPOP k 0",
            "XREAD BLOCK 0 STREAMS s $",
            "SUBSCRIBE c",
            "SSUBSCRIBE c",
            "MONITOR",
            "MULTI",
            "EXEC",
            "discard",
            "WATCH k",
            "UNWATCH",
            "SELECT 1",
            "AUTH x",
            "HELLO 3",
            "CLIENT ID",
            "QUIT",
            "RESET",
            "PING",
            "READONLY",
            "LOCK.INFO k",
            "lock.guard k 1 GET x",
            "WAIT 0 0",
            "SYNC",
            "FLUSHALL",
            "SCRIPT KILL",
            "DEBUG SLEEP 1",
            "SHUTDOWN",
        ] {
            assert!(is_refused(line), "{line}");
        }
    }

    #[test]
    fn what_works_on_data_is() {
        for line in [
            "GET k",
            "SET k v",
            "set k v nx px 5",
            "DEL a b",
            "EVAL x 0",
            "XREAD STREAMS s 0",
            "FCALL f 0",
            "PUBLISH c m",
            "NOSUCH",
            "GET",
            "FLUSHALL ASYNC",
            "KEYS *",
        ] {
            assert!(!is_refused(line), "{line}");
        }
    }
}
