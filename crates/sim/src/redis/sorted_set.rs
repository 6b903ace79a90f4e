//! The sorted-set commands, in the forms that Lockgate and the simulated clients use.

use super::data::Members;
use super::reply::Reply;
use super::server::parse_integer;

/// Returns `None` for a form that the model lacks.
pub fn execute(members: &mut Members, name: &[u8], args: &[&[u8]]) -> Option<Reply> {
    let count = |changes: &mut dyn Iterator<Item = bool>| Reply::Integer(changes.map(i64::from).sum());
    Some(match (name, args) {
        (b"ZCARD", []) => Reply::Integer(members.len() as i64),
        (b"ZSCORE", [member]) => members.get(*member).map_or(Reply::Nil, |score| score_reply(*score)),
        (b"ZADD", pairs @ [_, _, ..]) => {
            let parse = |pair: &[&[u8]]| Some((pair.get(1)?.to_vec(), parse_integer(pair[0])?));
            let added: Vec<_> = pairs.chunks(2).map(parse).collect::<Option<_>>()?;
            count(&mut added.into_iter().map(|(member, score)| members.insert(member, score).is_none()))
        }
        (b"ZREM", removed) => count(&mut removed.iter().map(|member| members.remove(*member).is_some())),
        (b"ZRANGE", [min, max, b"BYLEX", b"LIMIT", b"0", limit]) => range_by_name(members.keys(), min, max, limit)?,
        (b"ZRANGE", [max, min, b"BYLEX", b"REV", b"LIMIT", b"0", limit]) => {
            range_by_name(members.keys().rev(), min, max, limit)?
        }
        (b"ZRANGE", [b"0", last]) => first_by_score(members, last, false)?,
        (b"ZRANGE", [b"0", last, b"WITHSCORES"]) => first_by_score(members, last, true)?,
        _ => return None,
    })
}

fn score_reply(score: i64) -> Reply {
    Reply::Bulk(score.to_string().into_bytes())
}

fn first_by_score(members: &Members, last: &[u8], has_scores: bool) -> Option<Reply> {
    let count = usize::try_from(parse_integer(last)?).map_or(usize::MAX, |last| last + 1);
    let mut sorted: Vec<_> = members.iter().collect();
    sorted.sort_by_key(|(_, score)| **score);
    let replies = sorted.into_iter().take(count).flat_map(|(member, score)| {
        std::iter::once(Reply::Bulk(member.clone())).chain(has_scores.then(|| score_reply(*score)))
    });
    Some(Reply::Array(replies.collect()))
}

fn range_by_name<'a>(
    members: impl Iterator<Item = &'a Vec<u8>>,
    min: &[u8],
    max: &[u8],
    limit: &[u8],
) -> Option<Reply> {
    let ((b'[', min), (b'(', max)) = (min.split_first()?, max.split_first()?) else { return None };
    let limit = usize::try_from(parse_integer(limit)?).unwrap_or(usize::MAX);
    let found = members.filter(|member| (min..max).contains(&member.as_slice()));
    Some(Reply::Array(found.take(limit).cloned().map(Reply::Bulk).collect()))
}
