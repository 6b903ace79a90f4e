//! The commands that read a hash.

use super::data::Field;
use super::reply::Reply;
use super::server::parse_integer;

pub fn value<'a>(fields: &'a [Field], name: &[u8]) -> Option<&'a [u8]> {
    fields.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_slice())
}

/// Returns `None` for a form that the model lacks.
pub fn read(fields: &[Field], name: &[u8], args: &[&[u8]]) -> Option<Reply> {
    let pair = |(name, value): &Field| [Reply::Bulk(name.clone()), Reply::Bulk(value.clone())];
    let first = |count| Some(fields.iter().take(usize::try_from(parse_integer(count)?).ok()?));
    Some(match (name, args) {
        (b"HGET", [field]) => Reply::bulk_or_nil(value(fields, field)),
        (b"HEXISTS", [field]) => Reply::Integer(value(fields, field).is_some().into()),
        (b"HLEN", []) => Reply::Integer(fields.len() as i64),
        (b"HGETALL", []) => Reply::Map(fields.iter().flat_map(pair).collect()),
        (b"HRANDFIELD", [count]) => Reply::Array(first(count)?.map(|(name, _)| Reply::Bulk(name.clone())).collect()),
        (b"HRANDFIELD", [count, b"WITHVALUES"]) => Reply::Array(first(count)?.flat_map(pair).collect()),
        _ => return None,
    })
}
