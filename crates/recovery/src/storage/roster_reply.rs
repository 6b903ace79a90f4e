//! Turns a reply into a roster.

use lockgate_store::reply::Reply;

use crate::logic::Roster;

/// Parses the fields and values of the roster's hash.
pub(super) fn parse_roster(fields: &[Reply]) -> Roster {
    let pair = |pair: &[Reply]| match pair {
        [Reply::Text(field), Reply::Text(value)] => Some((field.clone(), value.clone())),
        _ => None,
    };
    fields.chunks(2).filter_map(pair).collect()
}
