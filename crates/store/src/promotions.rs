//! Stores the priorities that `LOCK.PROMOTE` has given to waiters in the hash `lockgate:promotions`, so that they outlive a node.
//!
//! A field has the database, the owner and the key, separated by 0x1F. Its value has the level, a space, and its expiry in Unix ms.

use lockgate_core::decimal::parse_decimal;
use lockgate_core::domain::{LockKey, OwnerId, PriorityLevel};
use lockgate_upstream::call::caller::LinkCaller;

use crate::companion::PROMOTIONS_KEY;
use crate::error::Result;
use crate::plain::call;
use crate::reply::Reply;

/// How long a promotion is kept after it was last written.
pub const PROMOTION_LIFETIME_MS: u64 = 60_000;

const SEPARATOR: u8 = 0x1F;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct WaiterName {
    pub key: LockKey,
    pub owner: OwnerId,
}

pub type Promotion = (WaiterName, PriorityLevel);

/// Removes `ended` and writes `current`. `caller` must be in the database of the URL.
pub async fn write_promotions(
    caller: &LinkCaller,
    ended: &[WaiterName],
    current: &[Promotion],
    now_ms: u64,
) -> Result<()> {
    for waiter in ended {
        call(caller, &[b"HDEL", PROMOTIONS_KEY, &to_field(waiter)]).await?;
    }
    for (waiter, level) in current {
        let value = format!("{} {}", level.number(), now_ms + PROMOTION_LIFETIME_MS);
        call(caller, &[b"HSET", PROMOTIONS_KEY, &to_field(waiter), value.as_bytes()]).await?;
    }
    if !current.is_empty() {
        call(caller, &[b"PEXPIRE", PROMOTIONS_KEY, PROMOTION_LIFETIME_MS.to_string().as_bytes()]).await?;
    }
    Ok(())
}

/// Returns all promotions, and removes those that have expired. `caller` must be in the database of the URL.
pub async fn read_promotions(caller: &LinkCaller, now_ms: u64) -> Result<Vec<Promotion>> {
    let mut promotions = Vec::new();
    for pair in call(caller, &[b"HGETALL", PROMOTIONS_KEY]).await?.as_array()?.chunks(2) {
        let [Reply::Text(field), Reply::Text(value)] = pair else { continue };
        match parse_field(field).zip(parse_value(value, now_ms)) {
            Some(promotion) => promotions.push(promotion),
            None => _ = call(caller, &[b"HDEL", PROMOTIONS_KEY, field]).await?,
        }
    }
    Ok(promotions)
}

fn to_field(WaiterName { key, owner }: &WaiterName) -> Vec<u8> {
    [key.db.to_string().as_bytes(), owner.as_bytes(), &key.name].join(&SEPARATOR)
}

fn parse_field(field: &[u8]) -> Option<WaiterName> {
    let mut parts = field.splitn(3, |byte| *byte == SEPARATOR);
    let db = parse_decimal(parts.next()?)?.try_into().ok()?;
    let owner = OwnerId::new(parts.next()?)?;
    Some(WaiterName { key: LockKey::new(db, parts.next()?), owner })
}

/// `None` if the promotion has expired.
fn parse_value(value: &[u8], now_ms: u64) -> Option<PriorityLevel> {
    let [level, b' ', expiry @ ..] = value else { return None };
    PriorityLevel::parse(&[*level]).filter(|_| parse_decimal(expiry).is_some_and(|at_ms| at_ms > now_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_can_contain_the_separator() {
        let waiter = WaiterName { key: LockKey::new(3, b"a\x1fb"), owner: OwnerId::new(b"ann").unwrap() };
        assert_eq!(parse_field(&to_field(&waiter)), Some(waiter));
    }

    #[test]
    fn an_expired_promotion_has_no_level() {
        assert_eq!(parse_value(b"3 1000", 999), Some(PriorityLevel::Critical));
        assert_eq!(parse_value(b"3 1000", 1000), None);
    }
}
