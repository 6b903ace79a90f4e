//! What a call asks for.

use std::str::FromStr;
use std::time::Duration;

use crate::error::{Error, ErrorKind};

/// The server takes no time of 2^53 ms or more.
const TIME_MAX: Duration = Duration::from_millis(1 << 52);

/// Waiters with a higher priority are served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    Low,
    Normal,
    High,
    Critical,
}

impl FromStr for Priority {
    type Err = Error;

    /// Takes the names and the numbers that `LOCK.ACQUIRE` takes.
    fn from_str(level: &str) -> Result<Self, Error> {
        match level.to_ascii_lowercase().as_str() {
            "low" | "0" => Ok(Priority::Low),
            "normal" | "1" => Ok(Priority::Normal),
            "high" | "2" => Ok(Priority::High),
            "critical" | "3" => Ok(Priority::Critical),
            _ => Err(Error::new(ErrorKind::Invalid, "the priority must be low, normal, high or critical")),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mode {
    pub is_shared: bool,
    pub limit: Option<u32>,
    pub permits: Option<u32>,
}

impl Mode {
    pub fn is_exclusive(self) -> bool {
        !self.is_shared && self.limit.is_none()
    }

    /// Whether a hold in this mode gives all that `other` asks for.
    pub fn covers(self, other: Mode) -> bool {
        let normalized = |mode: Mode| (mode.is_shared, mode.limit, mode.permits.unwrap_or(1));
        self.is_exclusive() || normalized(self) == normalized(other)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Options {
    pub wait: Duration,
    pub ttl: Duration,
    pub max_hold: Option<Duration>,
    pub at_least: Duration,
    pub renew_every: Duration,
    pub check_every: Option<Duration>,
    pub priority: Option<Priority>,
    pub mode: Mode,
    pub meta: Option<String>,
    pub owner: Option<String>,
    pub supersede: Option<u64>,
    /// The call asks for one of its keys, and not for all.
    pub is_any: bool,
    pub is_ephemeral: bool,
    /// The wait is a candidate's, and the lock lasts only for as long as this process renews it.
    pub is_leadership: bool,
    /// The call has one key, and an owner that nothing else uses.
    pub is_standalone: bool,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            wait: Duration::from_secs(30),
            ttl: Duration::from_secs(30),
            max_hold: None,
            at_least: Duration::ZERO,
            renew_every: Duration::from_secs(5),
            check_every: None,
            priority: None,
            mode: Mode::default(),
            meta: None,
            owner: None,
            supersede: None,
            is_any: false,
            is_ephemeral: false,
            is_leadership: false,
            is_standalone: false,
        }
    }
}

impl Options {
    /// Whether the node renews the lock for a connection. It ends such a lock at that connection's `MAXHOLD` even after the holder has
    /// moved to another, so a leadership is bound only if it is to end with its connection anyway.
    pub fn is_bound(&self) -> bool {
        self.is_ephemeral || !self.is_leadership
    }

    /// Whether a grant for these options, with its owner, can serve a call with `other` instead.
    pub fn can_serve(&self, other: &Options) -> bool {
        let is_alike = *self == Options { wait: self.wait, ..other.clone() };
        is_alike && self.is_standalone && self.mode.is_exclusive() && !self.is_leadership
    }

    /// The time from the start of a lease to its renewal. A leader's leaves room for a pause of a third of the lease, and to reconnect.
    pub fn renewal_delay(&self, lease: Duration) -> Duration {
        self.renew_every.min(lease / if self.is_leadership { 5 } else { 3 })
    }

    /// Checks the times that the package computes with, and which options go together. The server checks the other values.
    pub fn validate(&self) -> Result<(), Error> {
        if self.is_any && (self.mode != Mode::default() || self.supersede.is_some()) {
            return Err(Error::new(
                ErrorKind::Invalid,
                "acquire_any takes none of shared, limit, permits and supersede",
            ));
        }
        let times = [
            ("ttl", Some(self.ttl)),
            ("max_hold", self.max_hold),
            ("at_least", Some(self.at_least).filter(|time| !time.is_zero())),
            ("renew_every", Some(self.renew_every)),
            ("check_every", self.check_every),
        ];
        match times.iter().find(|(_, time)| time.is_some_and(|time| time.is_zero() || time > TIME_MAX)) {
            Some((name, _)) => Err(Error::new(ErrorKind::Invalid, format!("{name} must be above zero and finite"))),
            None => Ok(()),
        }
    }
}
