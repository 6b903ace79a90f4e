//! Whether a master deletes keys when it is full. No recovery restores a lock that was evicted, because that looks like its release.

use crate::decimal::parse_decimal;

/// What an operator can do about a master on which [`Eviction::stops_grants`].
pub const EVICTION_ADVICE: &str =
    "set its maxmemory-policy to noeviction, or set allow_eviction = true to grant all the same";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Eviction {
    #[default]
    Impossible,
    /// It has a memory limit and a policy that evicts, and has evicted nothing so far.
    Possible,
    /// It has evicted keys, and still can.
    Observed,
}

impl Eviction {
    /// `field` returns a value from the sections `memory` and `stats` of `INFO`.
    pub fn from_info<'a>(field: impl Fn(&str) -> Option<&'a [u8]>) -> Eviction {
        let is_positive = |name| field(name).and_then(parse_decimal).is_some_and(|number| number > 0);
        match field("maxmemory_policy") {
            None | Some(b"noeviction") => Eviction::Impossible,
            Some(_) if !is_positive("maxmemory") => Eviction::Impossible,
            Some(_) if is_positive("evicted_keys") => Eviction::Observed,
            Some(_) => Eviction::Possible,
        }
    }

    /// Whether no `LOCK.*` lock is granted on such a master, unless `allow_eviction` is set.
    pub fn stops_grants(self, is_strict: bool) -> bool {
        self >= if is_strict { Eviction::Possible } else { Eviction::Observed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_master_with_a_limit_and_such_a_policy_evicts() {
        for (policy, limit, evicted, expected) in [
            ("noeviction", "100", "7", Eviction::Impossible),
            ("allkeys-lru", "0", "7", Eviction::Impossible),
            ("volatile-lru", "100", "0", Eviction::Possible),
            ("volatile-ttl", "100", "7", Eviction::Observed),
        ] {
            let fields = [("maxmemory_policy", policy), ("maxmemory", limit), ("evicted_keys", evicted)];
            let field = |name: &str| fields.iter().find(|(known, _)| *known == name).map(|(_, value)| value.as_bytes());
            assert_eq!(Eviction::from_info(field), expected, "{fields:?}");
        }
        assert_eq!(Eviction::from_info(|_| None), Eviction::Impossible);
    }
}
