//! Reads the state of keys with plain commands: one `EXISTS` for those that should be absent, and `MGET` and `PTTL` for the others.
//! `MGET` alone proves no absence, because it gives nil for a key of another type too.

use lockgate_core::fair::KeyKind;
use lockgate_resp::protocol::args::encode_command;

use super::read::KeyContent;
use crate::reply::Reply;

/// What a key is expected to have after a write. If it has something else, the read fails as incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadForm {
    Absent,
    /// A string or nothing.
    String,
    /// This takes a script, which costs the upstream several times as much.
    Any,
}

/// Appends the commands to `requests`, and returns their number.
pub(super) fn encode<'a>(keys: impl Iterator<Item = (&'a [u8], ReadForm)> + Clone, requests: &mut Vec<u8>) -> usize {
    let names = |is_absent: bool| {
        keys.clone().filter(move |(_, form)| (*form == ReadForm::Absent) == is_absent).map(|(name, _)| name)
    };
    let mut count = 0;
    for (command, is_absent) in [(&b"EXISTS"[..], true), (b"MGET", false)] {
        if names(is_absent).next().is_some() {
            encode_command(&[command].into_iter().chain(names(is_absent)).collect::<Vec<_>>(), requests);
            count += 1;
        }
    }
    count + names(false).map(|name| encode_command(&[b"PTTL", name], requests)).count()
}

/// The content of each key, or `None` where the replies do not show it.
pub(super) fn parse<'a>(
    forms: impl Iterator<Item = ReadForm> + Clone + 'a,
    mut raw: &'a [u8],
) -> impl Iterator<Item = Option<KeyContent>> + 'a {
    let has = |is_absent: bool| forms.clone().any(|form| (form == ReadForm::Absent) == is_absent);
    let are_absent = has(true) && matches!(Reply::parse_next(&mut raw), Some(Reply::Integer(0)));
    let mut values = match has(false).then(|| Reply::parse_next(&mut raw)).flatten() {
        Some(Reply::Array(values)) => values.into_iter(),
        _ => Vec::new().into_iter(),
    };
    forms.map(move |form| {
        if form == ReadForm::Absent {
            return are_absent.then(KeyContent::default);
        }
        match (values.next(), Reply::parse_next(&mut raw)) {
            (_, Some(Reply::Integer(-2))) => Some(KeyContent::default()),
            (Some(Reply::Text(bytes)), Some(Reply::Integer(pttl))) => {
                Some(KeyContent { kind: KeyKind::String, left_ms: u64::try_from(pttl).ok(), bytes, is_complete: true })
            }
            _ => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::ReadForm::{Absent, String};
    use super::*;

    /// Each key's lease, `Some(None)` if it is absent, and `None` if it must be read again.
    fn leases(forms: &[ReadForm], raw: &str) -> Vec<Option<Option<u64>>> {
        parse(forms.iter().copied(), raw.as_bytes()).map(|content| Some(content?.left_ms)).collect()
    }

    #[test]
    fn absent_keys_and_strings_are_read_by_their_own_commands() {
        let keys = [(&b"a"[..], Absent), (b"b", String), (b"c", Absent)];
        let mut requests = Vec::new();
        let mut expected = Vec::new();
        assert_eq!(encode(keys.into_iter(), &mut requests), 3);
        for command in [&[&b"EXISTS"[..], b"a", b"c"][..], &[b"MGET", b"b"], &[b"PTTL", b"b"]] {
            encode_command(command, &mut expected);
        }
        assert_eq!(requests, expected);
        let replies = ":0\r\n*1\r\n$1\r\nv\r\n:70\r\n";
        assert_eq!(leases(&[Absent, String, Absent], replies), [Some(None), Some(Some(70)), Some(None)]);
    }

    #[test]
    fn a_key_that_another_client_has_taken_as_a_hash_is_not_absent() {
        assert_eq!(leases(&[Absent], ":1\r\n"), [None]);
        assert_eq!(leases(&[String, String], "*2\r\n$-1\r\n$-1\r\n:70\r\n:-2\r\n"), [None, Some(None)]);
    }

    #[test]
    fn a_refused_command_leaves_only_its_own_keys_unread() {
        assert_eq!(leases(&[Absent, String], "-NOPERM\r\n*1\r\n$1\r\nv\r\n:70\r\n"), [None, Some(Some(70))]);
        assert_eq!(leases(&[Absent, String], ":0\r\n-NOPERM\r\n:70\r\n"), [Some(None), None]);
    }
}
