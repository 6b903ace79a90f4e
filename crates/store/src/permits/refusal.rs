//! The reasons for which a lease gets no permit.

use lockgate_core::recovery::{EVICTION_ADVICE, GrantStop};

use super::gate::NO_PERMIT_REASON;

/// Why the register lets no lease be acknowledged.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum NoPermit {
    #[error(
        "the restart guard lasts another {} s, as the master may have lost locks that no running node knows",
        .left_ms.div_ceil(1000)
    )]
    RestartGuard { left_ms: u64 },
    #[error("the master evicts keys, which would give a lock a second holder; {EVICTION_ADVICE}")]
    Eviction,
    #[error("{}", NO_PERMIT_REASON)]
    NoGrantor,
}

impl From<GrantStop> for NoPermit {
    fn from(stop: GrantStop) -> NoPermit {
        match stop {
            GrantStop::RestartGuard { left_ms } => NoPermit::RestartGuard { left_ms },
            GrantStop::Eviction => NoPermit::Eviction,
        }
    }
}
