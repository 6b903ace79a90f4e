//! Rechecks a connection's subscriptions when its user's permissions change.

use crate::rules::user::User;
use lockgate_resp::protocol::request::RESERVED_PREFIX;

/// Whether a connection may keep its subscriptions after its user changes from `before` to `after`. As in Redis, the subscriptions are not
/// checked if all previous channel rules still exist. Lockgate's own channels also depend on the user's keys.
pub fn may_stay_subscribed<'a>(
    before: &User,
    after: &User,
    channels: impl Iterator<Item = &'a [u8]>,
    patterns: impl Iterator<Item = &'a [u8]>,
) -> bool {
    let channels = Vec::from_iter(channels);
    let patterns = Vec::from_iter(patterns);
    let has_lost_all_keys = before.can_access_all_keys(false) && !after.can_access_all_keys(false);
    if !channels.iter().all(|channel| after.can_read_channel(channel))
        || (has_lost_all_keys && patterns.iter().any(|pattern| pattern.starts_with(RESERVED_PREFIX)))
    {
        return false;
    }
    if after.selectors.iter().any(|selector| selector.all_channels) {
        return true;
    }
    let allowed = || after.selectors.iter().flat_map(|selector| &selector.channels);
    let keeps_all_rules = before.selectors.iter().all(|selector| {
        !selector.all_channels && selector.channels.iter().all(|known| allowed().any(|rule| rule == known))
    });
    keeps_all_rules
        || channels.iter().all(|channel| allowed().any(|rule| rule.matches(channel)))
            && patterns.iter().all(|pattern| allowed().any(|rule| rule.text() == *pattern))
}
