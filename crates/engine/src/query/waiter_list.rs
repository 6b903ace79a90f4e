//! The RPC response that lists the waiters of one key.

use lockgate_core::domain::PriorityLevel;
use lockgate_core::locks::Waiter;
use lockgate_core::locks::rank::Rank;

use crate::peers::{RESPONSE_BYTES_MAX, parse_number};

/// Most waiters in one RPC response.
pub const LISTED_MAX: usize = 10_000;
/// RPC arguments per waiter: rank, owner, level, time waited, time left, meta.
const ARGS_PER_WAITER: usize = 6;
/// Encodes a flag for whether the size limits truncated the list, followed by the waiters.
pub fn encode_waiters(waiters: &[Waiter], count: usize) -> Vec<Vec<u8>> {
    let mut args = vec![Vec::new()];
    let mut bytes = 0;
    for waiter in waiters {
        bytes += waiter.owner.len() + waiter.meta.len();
        if bytes > RESPONSE_BYTES_MAX && args.len() > 1 {
            break;
        }
        let left = waiter.remaining_ms.map(|left_ms| left_ms.to_string()).unwrap_or_default();
        args.extend([waiter.rank.encode().into_bytes(), waiter.owner.to_vec()]);
        args.extend([waiter.level.number().to_string(), waiter.waited_ms.to_string(), left].map(String::into_bytes));
        args.push(waiter.meta.to_vec());
    }
    let listed = args.len() / ARGS_PER_WAITER;
    let is_truncated = listed < waiters.len() || (waiters.len() == LISTED_MAX && count > LISTED_MAX);
    args[0] = if is_truncated { b"1".to_vec() } else { b"0".to_vec() };
    args
}

pub fn decode_waiters(args: &[Vec<u8>]) -> Option<(Vec<Waiter>, bool)> {
    let (is_truncated, waiters) = args.split_first()?;
    let read = |args: &[Vec<u8>]| {
        let [rank, owner, level, waited, left, meta] = args else { return None };
        Some(Waiter {
            rank: Rank::parse(rank)?,
            owner: owner.as_slice().into(),
            level: PriorityLevel::parse(level)?,
            waited_ms: parse_number(waited)?,
            remaining_ms: parse_number(left),
            meta: meta.as_slice().into(),
        })
    };
    Some((waiters.chunks(ARGS_PER_WAITER).map(read).collect::<Option<_>>()?, is_truncated == b"1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(number: u8, owner: &[u8]) -> Waiter {
        let rank = Rank::parse(format!("{number:042}").as_bytes()).unwrap();
        let (left_ms, meta) = ((number > 1).then_some(9), owner.into());
        Waiter { rank, owner: owner.into(), level: PriorityLevel::High, waited_ms: 7, remaining_ms: left_ms, meta }
    }

    #[test]
    fn a_waiter_list_round_trips() {
        let waiters = vec![waiter(1, b"ann"), waiter(2, b""), waiter(3, b"\r\n\xff")];
        assert_eq!(decode_waiters(&encode_waiters(&waiters, 3)), Some((waiters, false)));
        assert_eq!(decode_waiters(&encode_waiters(&[], 3)), Some((vec![], false)));
        assert_eq!(decode_waiters(&[]), None);
        assert_eq!(decode_waiters(&[b"0".to_vec(), b"odd".to_vec()]), None);
    }

    #[test]
    fn a_list_is_cut_where_more_were_asked_for_than_it_may_hold() {
        let waiters: Vec<Waiter> = (0..LISTED_MAX).map(|_| waiter(1, b"x")).collect();
        let is_truncated =
            |waiters: &[Waiter], count| decode_waiters(&encode_waiters(waiters, count)).expect("it reads back").1;
        assert!(!is_truncated(&waiters, LISTED_MAX), "the request was satisfied");
        assert!(is_truncated(&waiters, LISTED_MAX + 1), "there may be more");
        assert!(!is_truncated(&waiters[1..], LISTED_MAX + 1), "there are no more");
    }

    #[test]
    fn a_list_of_long_names_is_cut_and_says_so() {
        let waiters: Vec<Waiter> = (1..=3).map(|number| waiter(number, &vec![b'x'; RESPONSE_BYTES_MAX / 4])).collect();
        assert_eq!(decode_waiters(&encode_waiters(&waiters, 9)), Some((waiters[..2].to_vec(), true)));
        let giant = [waiter(1, &vec![b'x'; 2 * RESPONSE_BYTES_MAX])];
        assert_eq!(decode_waiters(&encode_waiters(&giant, 9)), Some((giant.to_vec(), false)));
    }
}
