//! Data losses of the server, and which anomalies they excuse.
//!
//! A lock is a key, so it can be lost with the server's data. Only the keys and grants that a loss can have affected are excused. Fence
//! violations are never excused.
//!
//! - *Everything* (the server restarted empty or was flushed): whatever was written before the fault ended may be gone from its start.
//! - *Newest* (a replica took over): writes from before the fault survive, and those during it may be undone. A grant, extension or data
//!   write can vanish, and a released lock can reappear with its old owner and fence until its lease ends.
//! - *Unconfirmed* (a failover with `wait_replicas`): like *Newest*, but grants that a client received survive.

use crate::history::record::{Loss, Record};

/// The data losses in a history.
pub struct Losses(Vec<LossInterval>);

struct LossInterval {
    from_us: u64,
    until_us: u64,
    kind: Loss,
}

impl Losses {
    pub fn of(history: &[Record]) -> Self {
        let span = |record: &Record| match record {
            Record::Fault(fault) => {
                fault.loses.map(|what| LossInterval { from_us: fault.from_us, until_us: fault.until_us, kind: what })
            }
            _ => None,
        };
        Self(history.iter().filter_map(span).collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns until when a write made in this interval certainly survives.
    pub fn survives_until(&self, written_us: (u64, u64)) -> u64 {
        self.first_loss(written_us, false)
    }

    /// Returns until when a grant that was made in this interval, and that its client received, certainly survives.
    pub fn grant_survives_until(&self, written_us: (u64, u64)) -> u64 {
        self.first_loss(written_us, true)
    }

    fn first_loss(&self, (from_us, until_us): (u64, u64), is_confirmed: bool) -> u64 {
        let takes = |span: &&LossInterval| {
            from_us < span.until_us
                && match span.kind {
                    Loss::Everything => true,
                    Loss::Unconfirmed if is_confirmed => false,
                    Loss::Newest | Loss::Unconfirmed => until_us >= span.from_us,
                }
        };
        self.0.iter().filter(takes).map(|span| span.from_us).min().unwrap_or(u64::MAX)
    }

    /// Returns true if a failover may have rolled back an operation that ran in this interval.
    pub fn may_undo(&self, from_us: u64, until_us: u64) -> bool {
        let undoes =
            |span: &LossInterval| span.kind != Loss::Everything && from_us < span.until_us && until_us >= span.from_us;
        self.0.iter().any(undoes)
    }
}
