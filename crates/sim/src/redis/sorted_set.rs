//! The sorted-set commands, in the forms that Lockgate's scripts use.

use std::collections::BTreeSet;

use super::reply::Reply;

/// Returns `None` for a form that the model lacks.
pub fn execute(members: &mut BTreeSet<Vec<u8>>, name: &[u8], args: &[&[u8]]) -> Option<Reply> {
    let count = |changes: &mut dyn Iterator<Item = bool>| Reply::Integer(changes.map(i64::from).sum());
    Some(match (name, args) {
        (b"ZCARD", []) => Reply::Integer(members.len() as i64),
        (b"ZADD", pairs) if pairs.chunks(2).all(|pair| matches!(pair, [b"0", _])) => {
            count(&mut pairs.chunks(2).map(|pair| members.insert(pair[1].to_vec())))
        }
        (b"ZREM", removed) => count(&mut removed.iter().map(|member| members.remove(*member))),
        (b"ZRANGE", [min, max, b"BYLEX", b"LIMIT", b"0", limit]) => range(members.iter(), min, max, limit)?,
        (b"ZRANGE", [max, min, b"BYLEX", b"REV", b"LIMIT", b"0", limit]) => {
            range(members.iter().rev(), min, max, limit)?
        }
        _ => return None,
    })
}

fn range<'a>(members: impl Iterator<Item = &'a Vec<u8>>, min: &[u8], max: &[u8], limit: &[u8]) -> Option<Reply> {
    let ((b'[', min), (b'(', max)) = (min.split_first()?, max.split_first()?) else { return None };
    let limit: i64 = std::str::from_utf8(limit).ok()?.parse().ok()?;
    let found = members.filter(|member| (min..max).contains(&member.as_slice()));
    Some(Reply::Array(found.take(usize::try_from(limit).unwrap_or(usize::MAX)).cloned().map(Reply::Bulk).collect()))
}
