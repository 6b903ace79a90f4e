//! The reads that show what a client's command has done to the holders of its keys. They have no number, and go into no ledger.

use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::fair::{KeyKind, KeyProbe, TOKEN_BYTES_MAX};
use lockgate_resp::protocol::args::encode_command;
use lockgate_upstream::call::caller::LinkCaller;
use tokio::time::Instant;

use crate::error::ErrorKind;
use crate::probe::{NO_WRITES_PROBE_SCRIPT, PROBE_SCRIPT, encode_probe, parse_probe_reply};
use crate::reply::Reply;

/// How much of a key is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyRead {
    Nothing,
    Expiry,
    /// Also as much of a string as a token can have. For a key that may hold a large value.
    ValueStart,
    /// Also the whole string.
    Value,
    /// The type and size of any key, the tokens in it, and up to this many members.
    Content(usize),
}

/// The replies to the reads on one side of the command. One that is missing is `None`.
#[derive(Default)]
pub struct ReadReplies {
    pub(super) replies: Vec<Option<Reply>>,
    /// `None` if the reads were sent together with the command.
    pub(super) sent_at: Option<Instant>,
}

/// A bit for each of `tokens` that `is_stored` selects.
pub(super) fn token_mask(tokens: &[Arc<[u8]>], is_stored: impl Fn(&[u8]) -> bool) -> u32 {
    tokens.iter().enumerate().filter(|(_, token)| is_stored(token)).map(|(index, _)| 1 << index).sum()
}

impl KeyRead {
    fn command_count(self) -> usize {
        match self {
            KeyRead::Nothing => 0,
            KeyRead::Expiry | KeyRead::Content(_) => 1,
            KeyRead::ValueStart | KeyRead::Value => 2,
        }
    }

    /// Appends the commands that read the key `name`, and returns their number.
    pub(super) fn encode(
        self,
        name: &[u8],
        tokens: &[Arc<[u8]>],
        service: &LinkCaller,
        requests: &mut Vec<u8>,
    ) -> usize {
        if let KeyRead::Content(members_max) = self {
            let script = if service.has_script_flags() { &NO_WRITES_PROBE_SCRIPT } else { &PROBE_SCRIPT };
            requests.extend(encode_probe(script, name, tokens.iter().map(|token| &**token), members_max));
        } else if self > KeyRead::Nothing {
            encode_command(&[b"PTTL", name], requests);
        }
        match self {
            KeyRead::ValueStart => {
                encode_command(&[b"GETRANGE", name, b"0", TOKEN_BYTES_MAX.to_string().as_bytes()], requests)
            }
            KeyRead::Value => encode_command(&[b"GET", name], requests),
            _ => {}
        }
        self.command_count()
    }

    /// Takes the replies to this read from `replies`.
    pub(super) fn parse(
        self,
        tokens: &[Arc<[u8]>],
        replies: &mut impl Iterator<Item = Option<Reply>>,
        denial: &mut Option<String>,
    ) -> Option<KeyProbe> {
        let [first, value] =
            [1, 2].map(|number| (number <= self.command_count()).then(|| replies.next().flatten()).flatten());
        for reply in [&first, &value] {
            if let Some(Reply::Error(line)) = reply
                && ErrorKind::from_line(line.as_bytes()).is_permission_denied()
            {
                *denial = Some(line.clone());
            }
        }
        let pttl = match (self, first?) {
            (KeyRead::Content(_), reply) => return parse_probe_reply(reply).ok(),
            (_, Reply::Integer(pttl)) => pttl,
            _ => return None,
        };
        let mut probe =
            KeyProbe { kind: KeyKind::Unknown, size: 1, left_ms: u64::try_from(pttl).ok(), ..KeyProbe::default() };
        match value {
            _ if pttl == -2 => return Some(KeyProbe::default()),
            Some(Reply::Nil) => return Some(KeyProbe::default()),
            Some(Reply::Text(value)) => {
                probe.stored_mask = token_mask(tokens, |token| token == value);
                probe.kind = KeyKind::String;
                probe.value = Some(value);
            }
            Some(Reply::Error(line)) if ErrorKind::from_line(line.as_bytes()) == ErrorKind::WrongType => {
                probe.kind = KeyKind::Other;
            }
            _ => {}
        }
        Some(probe)
    }
}

/// Sends each command of `requests` through `caller`.
pub(super) async fn read_separately(mut requests: &[u8], caller: &LinkCaller) -> ReadReplies {
    let sent_at = Some(Instant::now());
    let calls = std::iter::from_fn(|| split_first_command(&mut requests)).map(|request| caller.call(request.to_vec()));
    ReadReplies { replies: join_all(calls).await.into_iter().map(|raw| Reply::parse(&raw.ok()?)).collect(), sent_at }
}

fn split_first_command<'a>(requests: &mut &'a [u8]) -> Option<&'a [u8]> {
    let all = *requests;
    Reply::parse_next(requests)?;
    Some(&all[..all.len() - requests.len()])
}
