//! Rechecks a connection's subscriptions when its user's permissions change.

use crate::rules::user::User;

/// Whether a connection may keep its subscriptions after its user changes from `before` to `after`. As in Redis, the subscriptions are not
/// checked if all previous channel rules still exist.
pub fn may_stay_subscribed<'a>(
    before: &User,
    after: &User,
    mut channels: impl Iterator<Item = &'a [u8]>,
    mut patterns: impl Iterator<Item = &'a [u8]>,
) -> bool {
    if after.selectors.iter().any(|selector| selector.all_channels) {
        return true;
    }
    let allowed = || after.selectors.iter().flat_map(|selector| &selector.channels);
    let keeps_all_rules = before.selectors.iter().all(|selector| {
        !selector.all_channels && selector.channels.iter().all(|known| allowed().any(|rule| rule == known))
    });
    keeps_all_rules
        || channels.all(|channel| allowed().any(|rule| rule.matches(channel)))
            && patterns.all(|pattern| allowed().any(|rule| rule.text() == pattern))
}
