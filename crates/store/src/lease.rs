//! Encodes a lease as a script argument. A `LOCK.*` lease is `L<ms>`. A `SET NX` lease is `P<ms>`, `A<Unix ms>`, or `N` for no expiry.

use std::time::Duration;

use lockgate_core::decimal;
use lockgate_core::domain::SetNxExpiry;
use lockgate_core::locks::ValueSpec;

/// Fixed allowance for clock drift during a lease, in addition to 1 % of the lease.
const CLOCK_DRIFT_MARGIN_MS: u64 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lease {
    LockMs(u64),
    SetNx(SetNxExpiry),
}

impl Lease {
    pub fn of(spec: &ValueSpec) -> Lease {
        match spec {
            ValueSpec::Lock { lease_ms, .. } => Lease::LockMs(*lease_ms),
            ValueSpec::SetNx { lease, .. } => Lease::SetNx(*lease),
        }
    }

    /// Creates a lease of `left_ms` (at least 1 ms), or a lease without expiry for `None`.
    pub fn from_remaining_ms(left_ms: Option<u64>) -> Lease {
        left_ms.map_or(Lease::SetNx(SetNxExpiry::Never), |ms| Lease::LockMs(ms.max(1)))
    }

    pub fn write(self, out: &mut Vec<u8>) {
        let (kind, ms) = match self {
            Lease::LockMs(ms) => (b'L', ms),
            Lease::SetNx(SetNxExpiry::AfterMs(ms)) => (b'P', ms),
            Lease::SetNx(SetNxExpiry::AtUnixMs(at)) => (b'A', at),
            Lease::SetNx(SetNxExpiry::Never) => return out.push(b'N'),
        };
        out.push(kind);
        decimal::write(ms, out);
    }

    /// The duration of the lease in ms; `None` if the lease never expires or ends at an absolute time.
    pub fn duration_ms(self) -> Option<u64> {
        match self {
            Lease::LockMs(ms) | Lease::SetNx(SetNxExpiry::AfterMs(ms)) => Some(ms),
            Lease::SetNx(_) => None,
        }
    }

    /// Whether this is an absolute expiry that has passed at `now_ms`.
    pub fn is_past_deadline(self, now_ms: u64) -> bool {
        matches!(self, Lease::SetNx(SetNxExpiry::AtUnixMs(at)) if at <= now_ms)
    }

    /// Whether the lease still has time left at `now_ms`, `elapsed` after it was requested. A margin for clock drift is deducted.
    pub fn has_time_left(self, elapsed: Duration, now_ms: u64) -> bool {
        let elapsed_ms = u64::try_from(elapsed.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
        let lease_ms = match self {
            Lease::LockMs(ms) | Lease::SetNx(SetNxExpiry::AfterMs(ms)) => ms,
            Lease::SetNx(SetNxExpiry::AtUnixMs(at)) => at.saturating_sub(now_ms).saturating_add(elapsed_ms),
            Lease::SetNx(SetNxExpiry::Never) => return true,
        };
        elapsed_ms.saturating_add(lease_ms / 100).saturating_add(CLOCK_DRIFT_MARGIN_MS) < lease_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use SetNxExpiry::{AfterMs, AtUnixMs, Never};

    #[test]
    fn lease_validity_deducts_elapsed_time_and_clock_drift() {
        let valid = |lease: Lease, ms| lease.has_time_left(Duration::from_millis(ms), 1000);
        assert!(valid(Lease::LockMs(1000), 987));
        assert!(!valid(Lease::LockMs(1000), 988), "1 % and 2 ms are deducted for drift");
        assert!(!valid(Lease::LockMs(2), 0));
        assert!(valid(Lease::SetNx(Never), 1_000_000));
        assert!(valid(Lease::SetNx(AtUnixMs(1100)), 50) && !valid(Lease::SetNx(AtUnixMs(1001)), 50));
        assert_eq!(Lease::LockMs(500).duration_ms(), Some(500));
        assert_eq!(
            [AfterMs(70), Never, AtUnixMs(1100)].map(|expiry| Lease::SetNx(expiry).duration_ms()),
            [Some(70), None, None]
        );
    }
}
